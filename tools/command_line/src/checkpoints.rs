//! Code for checkpoints that the commands share: the folder, and the way to `migckpt`, which reads them.

use crate::output;
use api::{ApiError, ErrorKind};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The absolute path of the folder for checkpoints: the one that the user has named, or the usual one.
pub fn folder(named: Option<&Path>) -> Result<String, ApiError> {
    let wrong = |why: &str| {
        let next = "name a folder; checkpoints outlive this machine in one that is mounted from another";
        output::error(ErrorKind::Usage, "there is no folder for checkpoints", why, next)
    };
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let state = || variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
    let usual = || Some(state()?.join("mos/checkpoints"));
    let path = named.map(Path::to_path_buf).or_else(usual).ok_or_else(|| wrong("HOME is not set"))?;
    if path.to_string_lossy().contains("://") {
        return Err(wrong(&format!("{} is a URL, and this version writes only to folders", path.display())));
    }
    let path = std::path::absolute(path).map_err(|error| wrong(&error.to_string()))?;
    path.into_os_string().into_string().map_err(|_| wrong("its name is not UTF-8"))
}

/// The `migckpt` beside this program, or else the one on `PATH`.
pub fn migckpt() -> OsString {
    let beside = std::env::current_exe().ok().map(|ours| ours.with_file_name("migckpt"));
    beside.filter(|path| path.exists()).map_or("migckpt".into(), PathBuf::into_os_string)
}
