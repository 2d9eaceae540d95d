//! Code for checkpoints that the commands share: the folder, and the way to `migckpt`, which reads them.

use crate::output;
use api::{ApiError, ErrorKind};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The absolute path of the folder for checkpoints: the one that the user has named, or the usual one.
pub fn folder(named: Option<&Path>) -> Result<String, ApiError> {
    let wrong = |why: &str| {
        let next = "name a folder; checkpoints outlive this machine in one that is mounted from another";
        output::error(ErrorKind::Usage, "there is no folder for checkpoints", why, next)
    };
    let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let of_state = || Some(variable("XDG_STATE_HOME")?.join("mos/checkpoints"));
    let usual = || of_state().or_else(|| Some(variable("HOME")?.join(api::USUAL_CHECKPOINTS)));
    let path = named.map(Path::to_path_buf).or_else(usual).ok_or_else(|| wrong("HOME is not set"))?;
    if path.to_string_lossy().contains("://") {
        return Err(wrong(&format!(
            "{} is a URL: only `mosrun -A` writes to buckets, and only to `s3://` ones",
            path.display()
        )));
    }
    let path = std::path::absolute(path).map_err(|error| wrong(&error.to_string()))?;
    path.into_os_string().into_string().map_err(|_| wrong("its name is not UTF-8"))
}

/// The URL, if a path names a place in a bucket.
pub fn bucket(path: Option<&Path>) -> Option<&str> {
    path?.to_str().filter(|text| text.starts_with("s3://"))
}

/// The `migckpt` beside this program, or else the one on `PATH`.
pub fn migckpt() -> OsString {
    api::beside("migckpt").into()
}

/// A verb of `migd shelf`, which reaches buckets.
pub fn shelf(verb: &str) -> Command {
    let mut command = Command::new(api::beside("migd"));
    command.args(["shelf", verb]);
    command
}
