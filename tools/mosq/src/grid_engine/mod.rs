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
