//! Stands in the pipes of the job's output, and leaves out what a job that has started again writes a second time.

use super::ledger;
use crate::relay::{self, Sink};
use linux::fork::{Side, exit_now, fork};
use linux::{close_range, pipe};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::unistd::{AccessFlags, access};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};

/// Most bytes of one output that are kept since a checkpoint.
const MOST_KEPT: u64 = 256 << 20;

/// The bytes from before the last checkpoint are forgotten whenever so many further ones have passed.
const FORGET_EVERY: u64 = 4 << 20;

/// The keeper's standard output, its standard error, or both, if no restore can take back what was written there. That is a pipe, a
/// socket, or a file that only another user can open.
pub struct Output {
    to: File,
    streams: Vec<RawFd>,
    /// The bytes that the reader has got beyond the job's present state.
    ahead: Box<dyn Read + Send>,
}

/// The pipe into which one run of the job writes, and all that has come out of it.
pub struct Tap {
    /// This is closed first: the [ledger](super::ledger) needs the pipe of each spool.
    spool: File,
    pipe: PipeReader,
    /// The spool's length, and how much of its beginning is forgotten.
    length: u64,
    forgotten: u64,
}

impl Tap {
    /// Returns also the job's end of the pipe.
    pub fn new() -> io::Result<(Tap, PipeWriter)> {
        let (pipe, inlet) = io::pipe()?;
        Ok((Tap { spool: ledger::spool(&pipe)?, pipe, length: 0, forgotten: 0 }, inlet))
    }

    fn forget(&mut self, saved: u64) -> io::Result<()> {
        self.forgotten =
            self.forgotten.max(saved.min(self.length)).max(self.length.saturating_sub(MOST_KEPT));
        let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        if self.forgotten > 0 {
            fallocate(&self.spool, hole, 0, self.forgotten as i64)?;
        }
        Ok(())
    }
}

/// Reads a tap until the job ends, or nobody reads the output any more.
struct Reading<'a> {
    tap: &'a mut Tap,
    to: &'a File,
    end: &'a PipeReader,
    saved: &'a dyn Fn(RawFd) -> Option<u64>,
    /// The length that the spool has with all that the job has written before its end.
    last: Option<u64>,
}

impl Read for Reading<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let tap = &mut *self.tap;
        let wanted = [
            (self.to.as_fd(), PollFlags::empty()),
            (self.end.as_fd(), PollFlags::empty()),
            (tap.pipe.as_fd(), PollFlags::POLLIN),
        ];
        let mut ends = wanted.map(|(fd, events)| PollFd::new(fd, events));
        while poll(&mut ends, PollTimeout::NONE) == Err(Errno::EINTR) {}
        let [is_broken, has_ended, _] = ends.map(|end| end.any() == Some(true));
        if is_broken {
            return Err(Errno::EPIPE.into());
        }
        if has_ended
            && *self.last.get_or_insert(tap.length + pipe::filled(tap.pipe.as_fd())? as u64) <= tap.length
        {
            return Ok(0);
        }
        let (count, at) = (pipe::splice(tap.pipe.as_fd(), tap.spool.as_fd(), bytes.len())?, tap.length);
        tap.spool.read_exact_at(&mut bytes[..count], at)?;
        tap.length += count as u64;
        if tap.length / FORGET_EVERY > at / FORGET_EVERY {
            tap.forget((self.saved)(tap.pipe.as_raw_fd()).unwrap_or(0))?;
        }
        Ok(count)
    }
}

fn identity(file: &File) -> Option<(u64, u64)> {
    file.metadata().ok().map(|found| (found.dev(), found.ino()))
}

impl Output {
    pub fn all() -> io::Result<Vec<Output>> {
        let mut all: Vec<Output> = Vec::new();
        for stream in [io::stdout().as_fd(), io::stderr().as_fd()] {
            let to = File::from(stream.try_clone_to_owned()?);
            let kind = to.metadata()?.file_type();
            let is_closed =
                || access(format!("/proc/self/fd/{}", to.as_raw_fd()).as_str(), AccessFlags::W_OK).is_err();
            match all.iter_mut().find(|known| identity(&known.to) == identity(&to)) {
                Some(known) => known.streams.push(stream.as_raw_fd()),
                None if kind.is_fifo() || kind.is_socket() || kind.is_file() && is_closed() => {
                    all.push(Output { to, streams: vec![stream.as_raw_fd()], ahead: Box::new(io::empty()) })
                }
                None => {}
            }
        }
        Ok(all)
    }

    /// Gives the streams of this process, which is to be the job, the pipe of a tap.
    pub fn lead_into(&self, inlet: &PipeWriter) -> Result<(), Errno> {
        self.streams.iter().try_for_each(|&stream| close_range::place(inlet.as_raw_fd(), stream, false))
    }

    /// Passes on what is new, until `end` is closed. `saved` tells how much a pipe had got at the last checkpoint. `None`: the reader has gone.
    pub fn pass_on(
        &mut self,
        mut tap: Tap,
        end: &PipeReader,
        saved: &dyn Fn(RawFd) -> Option<u64>,
    ) -> Option<Tap> {
        let (mut from, mut to) =
            (Reading { tap: &mut tap, to: &self.to, end, saved, last: None }, Sink(&self.to));
        if !relay::skip(&mut from, &mut to, &mut self.ahead).ok()? {
            self.ahead = Box::new(io::empty());
            io::copy(&mut from, &mut to).ok()?;
        }
        Some(tap)
    }

    /// Expects again what has passed since a checkpoint, at which the pipes had got so many bytes.
    pub fn rewind(&mut self, tap: Option<Tap>, written: &BTreeMap<RawFd, u64>) -> io::Result<()> {
        let Some(Tap { mut spool, pipe, forgotten, .. }) = tap else { return Ok(()) };
        let Some(&at) = written.get(&pipe.as_raw_fd()).filter(|&&at| at >= forgotten) else {
            return Err(io::Error::other(format!(
                "over {} MiB have gone into its output since its checkpoint",
                MOST_KEPT >> 20
            )));
        };
        // The ledger finds spools by their names, and this one is over.
        let mut since = File::from(memfd_create("ahead", MFdFlags::MFD_CLOEXEC)?);
        spool
            .seek(SeekFrom::Start(at))
            .and_then(|_| io::copy(&mut spool.chain(&mut self.ahead), &mut since))?;
        since.rewind()?;
        self.ahead = Box::new(since);
        Ok(())
    }

    /// Leaves a process in the pipe, if programs that the job has left in the background still have it.
    pub fn leave(&self, Tap { spool, mut pipe, .. }: Tap) -> io::Result<()> {
        drop(spool);
        if linux::fd::events_now(pipe.as_fd(), libc::POLLIN as u16)? != libc::POLLHUP as u16
            && let Side::Child = fork(0, None)?
        {
            // The readers of this process' other pipes must not wait for it.
            let kept = [pipe.as_raw_fd(), self.to.as_raw_fd()];
            let others =
                linux::proc::fds(std::process::id() as i32).into_iter().filter(|fd| !kept.contains(fd));
            others.for_each(|fd| _ = close_range::close_range(fd as u32, fd as u32));
            exit_now(io::copy(&mut pipe, &mut Sink(&self.to)).is_err().into());
        }
        Ok(())
    }
}
