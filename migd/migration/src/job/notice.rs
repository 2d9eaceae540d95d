//! Tells the user on the job's standard error what no process can tell, such as its loss with its node.
//!
//! A killed process says nothing itself, and a pipeline with a missing member would end as if all were well.

use crate::keeper::ledger::{Ledger, Line};
use linux::fd::copy_of;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{SFlag, fstat};
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Device and inode number of a file.
pub type FileId = (u64, u64);

/// How long to wait for a reader that takes nothing, ms.
const TAKEN_WITHIN_MS: u16 = 1000;

/// Most damaged files that the user is told of.
const LOSSES_TOLD: usize = 3;

/// Parses the `DEV:INO` of a command line.
pub fn parse(text: &str) -> Result<FileId, String> {
    let parts = text.split_once(':').and_then(|(dev, ino)| Some((dev.parse().ok()?, ino.parse().ok()?)));
    parts.ok_or_else(|| "two numbers with a colon between them are wanted".into())
}

/// Tells the user that a guest is lost, and why. Must be called before its deputy is ended, as the message
/// goes to the deputy's descriptor 2. `stderr`: the file that the job began with. Any other file there,
/// unless it is a terminal, may be one that the program has opened itself, and is not written to. The message then goes to
/// `first`, the first process of the job. If the job has a keeper, that one is told.
pub fn lost(pid: i32, first: Option<i32>, stderr: Option<FileId>, why: &str, advice: Option<String>) {
    if first.and_then(Ledger::of_job).is_some_and(|ledger| ledger.add(&Line::Loss(why.into())).is_ok()) {
        return;
    }
    let usual = "start it again; `mosctl nodes` tells which nodes are up; `mosrun -A 30s` keeps a job through such a loss";
    let next = advice.as_deref().unwrap_or(usual);
    tell_through(first, pid, stderr, &format!("is lost, and was ended\n  why:  {why}\n  next: {next}"));
}

/// A function that tells of each file to which a write has failed after its guest had gone on.
pub fn of_lost_data(pid: i32, stderr: Option<FileId>) -> impl Fn(&Path, Errno) + Send + Sync {
    let count = AtomicUsize::new(0);
    move |path, error| {
        tracing::warn!(pid, ?path, %error, "a write is lost");
        if count.fetch_add(1, Ordering::Relaxed) < LOSSES_TOLD {
            let why =
                format!("{}; the job changes no further file, and cannot end with status 0", error.desc());
            let next = "remove the cause, and run the job again; the daemon's log names each such file";
            let news = format!("could not write all of {path:?}\n  why:  {why}\n  next: {next}");
            // The thread acts for a guest.
            linux::rights::with_capabilities(|| tell(pid, stderr, &news));
        }
    }
}

/// Advice for the user of a lost job that has a checkpoint at this path.
pub fn go_on_from(path: &Path) -> String {
    format!("go on from its last checkpoint: mosrun -R {}", path.display())
}

/// Tells the user what has become of a process. Its program is named, as it may be one member of a pipeline.
pub fn tell(pid: i32, stderr: Option<FileId>, news: &str) {
    tell_through(None, pid, stderr, news);
}

fn tell_through(other: Option<i32>, pid: i32, stderr: Option<FileId>, news: &str) {
    let name = linux::proc::read(pid, "comm").unwrap_or_default();
    let name = String::from_utf8_lossy(name.trim_ascii_end()).escape_debug().to_string();
    let write = |through| write(through, stderr, &format!("mosrun: process {pid} ({name}) {news}\n"));
    if let Err(error) = write(pid).or_else(|error| other.map_or(Err(error), write)) {
        tracing::warn!(pid, %error, "its user was not told");
    }
}

fn write(pid: i32, known: Option<FileId>, text: &str) -> io::Result<()> {
    let mut file = File::from(copy_of(pid, 2)?);
    let found = fstat(&file)?;
    let is_terminal = file.is_terminal();
    if !is_terminal && known != Some((found.st_dev, found.st_ino)) {
        return Err(io::Error::other("its standard error is not what it was in the beginning"));
    }
    let kind = SFlag::from_bits_truncate(found.st_mode) & SFlag::S_IFMT;
    if let Some(ledger) = (kind == SFlag::S_IFIFO).then(|| Ledger::of_job(pid)).flatten() {
        // The keeper would take the message for output that the job writes again.
        file = copy_of(ledger.keeper(), 2)?.into();
    }
    if kind != SFlag::S_IFREG {
        // A terminal may be held up (Ctrl-S), and a pipe may be full. The message is short enough to go whole
        // into whatever has room.
        let mut wanted = [PollFd::new(file.as_fd(), PollFlags::POLLOUT)];
        if poll(&mut wanted, PollTimeout::from(TAKEN_WITHIN_MS))? == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
    // A program may have left its terminal in raw mode.
    let text = if is_terminal { format!("\r\n{}", text.replace('\n', "\r\n")) } else { text.to_string() };
    file.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;
    use std::process::{Command, Stdio};

    #[test]
    fn only_the_stderr_of_the_beginning_is_written_to() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("err");
        let file = File::create(&path).expect("a file");
        let id = file.metadata().map(|found| (found.dev(), found.ino())).expect("is there");
        let mut child = Command::new("sleep").arg("60").stderr(Stdio::from(file)).spawn().expect("starts");
        let pid = child.id() as i32;
        // The kernel lets the parent go on before the child has its new name (`begin_new_exec`, fs/exec.c).
        while linux::proc::read(pid, "comm").expect("it runs") != b"sleep\n" {
            std::thread::yield_now();
        }
        assert!(write(pid, None, "x").is_err() && write(pid, Some((id.0, id.1 + 1)), "x").is_err());
        lost(pid, None, Some(id), "n2 was lost", None);
        child.kill().and_then(|()| child.wait()).expect("ends");
        let said = std::fs::read_to_string(&path).expect("is there");
        assert!(
            said.starts_with(&format!("mosrun: process {pid} (sleep) ")) && said.contains("n2 was lost"),
            "{said}"
        );
        assert_eq!(parse(&format!("{}:{}", id.0, id.1)), Ok(id));
        assert!(parse("7").is_err());
    }
}
