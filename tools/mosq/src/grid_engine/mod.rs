//! Grid Engine's commands.

pub mod control;
pub mod job;
pub mod qacct;
pub mod qrsh;
pub mod qstat;
pub mod qsub;

use crate::draft::Draft;
use crate::input::options::Line;
use queue_api::Text;
use std::path::PathBuf;

/// `SGE_ROOT` within a folder of links. MPI libraries look for `qrsh` in its `bin/$ARC`.
pub const ROOT_BESIDE: &str = ".gridengine";
/// `SGE_ROOT` of the Debian package.
const ROOT_OF_PACKAGE: &str = "/usr/lib/mosq/gridengine";

/// The `SGE_ROOT` and the folder of the links by which this program was called, or else of those in `PATH`.
fn folders() -> (PathBuf, PathBuf) {
    let called = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    let own = called.parent().filter(|folder| !folder.as_os_str().is_empty()).map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders =
        own.into_iter().chain(std::env::split_paths(&path)).filter_map(|folder| folder.canonicalize().ok());
    folders
        .map(|folder| (folder.join(ROOT_BESIDE), folder))
        .find(|(root, _)| root.is_dir())
        .unwrap_or((ROOT_OF_PACKAGE.into(), "/usr/bin".into()))
}

/// Gives a job what it has without options: the caller's home as its folder, and few variables.
fn begin_at_home(line: &Line, draft: &mut Draft) {
    if !line.has("V") {
        draft.keep_few_variables();
    }
    let of_account = || Some(nix::unistd::User::from_uid(nix::unistd::getuid()).ok()??.dir.into_os_string());
    if let Some(home) = std::env::var_os("HOME").or_else(of_account) {
        draft.work_in(&home.into());
    }
}

/// The command that has a shell read these words as one line.
fn by_shell(shell: Option<Text>, words: &[Text]) -> Vec<Text> {
    let line = Vec::from_iter(words.iter().map(|word| &word.0[..])).join(&b' ');
    vec![shell.unwrap_or("/bin/sh".into()), "-c".into(), Text(line)]
}
