//! Gives a rank the variable with its own PID, which nobody knows before it has started: it begins as this program.

use crate::stop::tell;
use queue_api::Text;
use queue_api::variables::OWN_PID;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The name by which this program is called for that.
pub const NAME: &str = "mosq-rank";

/// The command that runs its arguments with the variable.
pub fn command() -> Command {
    // That path leads to the program even if an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(NAME);
    command
}

/// Becomes the rank's program. Returns the status for one that cannot be started.
pub fn main(mut words: impl Iterator<Item = Text>) -> u8 {
    let program = words.next().unwrap_or_default();
    let error = Command::new(program.os())
        .args(words.map(|word| word.os().to_owned()))
        .env(OWN_PID.trim_end_matches('='), std::process::id().to_string())
        .exec();
    tell(format!("mosq: cannot run {program}: {error}"));
    status_of(&error)
}

/// The status that a shell has for a program that cannot be started.
pub fn status_of(error: &io::Error) -> u8 {
    if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 }
}
