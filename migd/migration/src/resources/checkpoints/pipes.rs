//! Pipes of a job that starts again. What has passed through them since the checkpoint cannot be taken back. So a relay
//! gives the job again what it had read, and leaves out what it had written ([`super::relay`]).

use super::closes::Held;
use super::pins::{Pin, Pins};
use super::relay::{self, Way};
use checkpoint::series::journal::{FileId, Passed, PipeLog, Undone};
use homefs::{HandleKind, HomeView};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::fstat;
use nix::unistd::fchown;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::OwnedFd;

/// The pipes that a job gets for the ones that it had.
#[derive(Default)]
pub struct Pipes {
    /// New handles for old ones.
    pub handles: BTreeMap<u64, u64>,
    /// New pipes for old ones.
    pub replaced: BTreeMap<FileId, FileId>,
    /// Pipes that were filled again. They keep their contents only while somebody has them open.
    _filled: Vec<File>,
}

impl Pipes {
    pub fn set_back((view, held): (&HomeView, &Held), pins: &Pins, undone: &mut Undone) -> io::Result<Pipes> {
        let mut all: BTreeMap<FileId, Vec<(u64, &Pin)>> = BTreeMap::new();
        for (pipe, end) in pins.open.iter().filter_map(|(&handle, pin)| Some((pin.pipe()?, (handle, pin)))) {
            all.entry(pipe).or_default().push(end);
        }
        let mut pipes = Pipes::default();
        for (pipe, ends) in all {
            let log = undone.pipes.remove(&pipe).unwrap_or_default();
            let has_other = |access: i32| ends.iter().any(|(_, pin)| pin.flags & libc::O_ACCMODE != access);
            match (has_other(libc::O_WRONLY), has_other(libc::O_RDONLY)) {
                (true, true) => {
                    pipes._filled.push(fill_again(ends[0].1.open(libc::O_RDWR, &pins.owner, undone)?, &log)?)
                }
                (true, false) => pipes.relay((view, held), pipe, &ends, Way::Replay, &log.read)?,
                (false, _) => pipes.relay((view, held), pipe, &ends, Way::Skip, &log.written)?,
            }
        }
        Ok(pipes)
    }

    fn relay(
        &mut self,
        (view, held): (&HomeView, &Held),
        pipe: FileId,
        ends: &[(u64, &Pin)],
        way: Way,
        passed: &Passed,
    ) -> io::Result<()> {
        let mut open: Vec<OwnedFd> = ends.iter().filter_map(|(handle, _)| held.file(view, *handle)).collect();
        if passed.bytes() == 0 && open.len() == ends.len() {
            return Ok(());
        }
        // A job that has closed its end had read or written all that it ever would.
        let null = || File::options().read(true).write(true).open("/dev/null").map(OwnedFd::from);
        let outer = open.pop().map_or_else(null, Ok)?;
        let mut copy = File::from(memfd_create("passed", MFdFlags::MFD_CLOEXEC)?);
        passed.copy_to(&mut copy)?;
        copy.rewind()?;
        let (reader, writer) = io::pipe()?;
        let (inner, from, to): (OwnedFd, _, _) = match way {
            Way::Replay => (reader.into(), outer, writer.into()),
            Way::Skip => (writer.into(), reader.into(), outer),
        };
        // A pipe's owner can open it as `/dev/stdout`.
        let (user, group) = ends[0].1.found.owner;
        fchown(&inner, Some(user.into()), Some(group.into()))?;
        relay::start(way, from, to, copy)?;
        self.replaced.insert(pipe, fstat(&inner).map(|found| (found.st_dev, found.st_ino))?);
        let new = view.add_handle(inner, HandleKind::Stream)?;
        self.handles.extend(ends.iter().map(|(old, _)| (*old, new)));
        Ok(())
    }
}

/// Gives a pipe of which the job has both ends the contents that it had: all that came out of it, without what went in.
fn fill_again(pipe: OwnedFd, log: &PipeLog) -> io::Result<File> {
    let (mut pipe, mut contents) = (File::from(pipe), Vec::new());
    log.read.copy_to(&mut contents)?;
    match pipe.read_to_end(&mut contents) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
        _ => contents.truncate(contents.len().saturating_sub(log.written.bytes() as usize)),
    }
    pipe.write_all(&contents).map(|()| pipe)
}
