//! Tells the keeper of a job what it needs to start the job again.
//!
//! The keeper has a file in memory, the ledger, to which the watcher and the
//! shepherds add lines. They find it by its name among the keeper's descriptors, so a keeper that is stopped holds nobody up.
//!
//! The keeper stands in the pipes of the job's output. It moves their bytes into a *spool* with splice(2), which holds the pipe's lock.
//! So the spool's length and the pipe's contents add up to all that the job has written.

use linux::fd::copy_of;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd, AsRawFd, RawFd};

const LEDGER: &str = "mosrun-ledger";
/// The name of a spool goes on with the descriptor of its pipe.
const SPOOL: &str = "mosrun-spool-";

/// A line of the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Line {
    /// A checkpoint with this journal at home is taken. The job has written so many bytes to the pipes with these descriptors.
    Mark { journal: String, written: BTreeMap<RawFd, u64> },
    /// The job is ended, as it has lost a process for this reason.
    Loss(String),
    /// The keeper has got this signal for the job.
    Signal(i32),
}

pub struct Ledger {
    keeper: i32,
    file: File,
}

/// The files in memory of a process whose names begin so, each with the rest of its name.
fn in_memory(pid: i32, prefix: &str) -> impl Iterator<Item = (String, File)> {
    linux::proc::fds(pid).into_iter().filter_map(move |fd| {
        let link = String::from_utf8(linux::proc::link(pid, &format!("fd/{fd}")).ok()?).ok()?;
        let rest = link.strip_prefix("/memfd:")?.strip_prefix(prefix)?.strip_suffix(" (deleted)")?;
        // Any file can have such a path, but only one in memory has seals.
        let file = copy_of(pid, fd).ok().filter(|file| fcntl(file, FcntlArg::F_GET_SEALS).is_ok())?;
        Some((rest.into(), file.into()))
    })
}

/// Makes the spool of a pipe of this process.
pub fn spool(pipe: &impl AsRawFd) -> io::Result<File> {
    Ok(memfd_create(format!("{SPOOL}{}", pipe.as_raw_fd()).as_str(), MFdFlags::MFD_CLOEXEC)?.into())
}

/// All bytes that have gone into a pipe whose writers are frozen.
fn written(pipe: &impl AsFd, spool: &File) -> io::Result<u64> {
    /// A pipe has 16 buffers, of which each splice takes one at least. Its writer may have made it larger.
    const MOST_LOOKS: usize = 1024;
    for _ in 0..MOST_LOOKS {
        let (moved, waiting) = (spool.metadata()?.len(), linux::pipe::filled(pipe.as_fd())?);
        if spool.metadata()?.len() == moved {
            return Ok(moved + waiting as u64);
        }
    }
    Err(io::ErrorKind::ResourceBusy.into())
}

impl Ledger {
    /// Makes this process the keeper of its next child.
    pub fn new() -> io::Result<Ledger> {
        let file = File::from(memfd_create(LEDGER, MFdFlags::MFD_CLOEXEC)?);
        fcntl(&file, FcntlArg::F_SETFL(OFlag::O_APPEND))?;
        Ok(Ledger { keeper: std::process::id() as i32, file })
    }

    /// The ledger of the job that begins with a process, if it has a keeper.
    pub fn of_job(first: i32) -> Option<Ledger> {
        let keeper = machine::process::parent(first)?;
        in_memory(keeper, LEDGER).next().map(|(_, file)| Ledger { keeper, file })
    }

    pub fn keeper(&self) -> i32 {
        self.keeper
    }

    pub fn add(&self, line: &Line) -> io::Result<()> {
        (&self.file).write_all(&[serde_json::to_vec(line)?, vec![b'\n']].concat())
    }

    /// Notes how much the frozen job has written. The keeper uses no checkpoint for which that fails.
    pub fn note_mark(&self, journal: &str) -> io::Result<()> {
        let of_spool = |(fd, spool): (String, File)| {
            let fd = fd.parse().map_err(io::Error::other)?;
            Ok((fd, written(&copy_of(self.keeper, fd)?, &spool)?))
        };
        let written = in_memory(self.keeper, SPOOL).map(of_spool).collect::<io::Result<_>>()?;
        self.add(&Line::Mark { journal: journal.into(), written })
    }

    /// The lines so far, for the keeper.
    pub fn lines(&self) -> io::Result<Vec<Line>> {
        let lines = BufReader::new(File::open(format!("/proc/self/fd/{}", self.file.as_raw_fd()))?).lines();
        // The last line may be just being written.
        Ok(lines.map_while(|line| serde_json::from_str(&line.ok()?).ok()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn a_mark_counts_the_bytes_in_the_spool_and_those_in_the_pipe() {
        let (ledger, (reader, mut writer)) = (Ledger::new().expect("a ledger"), io::pipe().expect("a pipe"));
        let spool = spool(&reader).expect("a spool");
        writer.write_all(b"0123456789").expect("written");
        assert_eq!(linux::pipe::splice(reader.as_fd(), spool.as_fd(), 4), Ok(4));
        let mut job = Command::new("true").spawn().expect("starts");
        let found = Ledger::of_job(job.id() as i32).expect("its keeper");
        job.wait().expect("ends");
        found.note_mark("j").and_then(|()| found.add(&Line::Loss("a\nb".into()))).expect("noted");
        let mark = Line::Mark { journal: "j".into(), written: [(reader.as_raw_fd(), 10)].into() };
        assert_eq!(ledger.lines().expect("read"), [mark, Line::Loss("a\nb".into())]);
        assert!(Ledger::of_job(std::process::id() as i32).is_none());
    }
}
