//! Stands in a pipe of a job that has started again from a checkpoint, so that the other end notices nothing.
//!
//! The relay copies its standard input to its standard output, and ends with either. Descriptor 2 is a file with the bytes
//! that had passed since the checkpoint. It is a process of its own, as it has to outlive the job by its last bytes.

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Most bytes that are moved at once.
const STEP: usize = 64 << 10;

/// A line of which the end differs is written again whole, unless it is longer than this.
const LONGEST_LINE: usize = 4096;

/// A relay's treatment of the bytes that had passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Way {
    /// The job had read them, and gets them again.
    Replay,
    /// The job had written them. They are left out for as long as it writes the same.
    Skip,
}

/// `migd shepherd relay`.
#[derive(Debug, Clone, clap::Args)]
pub struct RelayArgs {
    #[arg(value_enum)]
    way: Way,
}

pub(crate) fn start(way: Way, from: OwnedFd, to: OwnedFd, passed: File) -> io::Result<()> {
    let way = if way == Way::Replay { "replay" } else { "skip" };
    let mut command = Command::new("/proc/self/exe");
    // The shepherd ends in a moment, and leaves the relay to init.
    command.arg0("migd").args(["shepherd", "relay", way]).stdin(from).stdout(to).stderr(passed);
    linux::next_pid::unchosen(|| command.spawn()).map(drop)
}

/// Runs a relay until one of its ends is closed.
pub fn main(args: &RelayArgs) -> anyhow::Result<()> {
    let own = |fd: &dyn AsFd| fd.as_fd().try_clone_to_owned().map(File::from);
    let (from, to, passed) = (own(&io::stdin())?, own(&io::stdout())?, own(&io::stderr())?);
    // An error means that the reader has gone. The writer learns that from the end of this process.
    let _ = relay(args.way, &mut Source { from, to: &to }, &mut Sink(&to), passed);
    Ok(())
}

fn relay(way: Way, from: &mut dyn Read, to: &mut dyn Write, mut passed: impl Read) -> io::Result<()> {
    match way {
        Way::Replay => io::copy(&mut passed, to).map(drop)?,
        Way::Skip => skip(from, to, &mut passed).map(drop)?,
    }
    io::copy(from, to).map(drop)
}

/// Leaves out what had `passed`, and writes the first bytes that are new. Returns whether the input has ended before any.
pub(crate) fn skip(from: &mut dyn Read, to: &mut dyn Write, passed: &mut dyn Read) -> io::Result<bool> {
    let (mut new, mut old, mut line) = (vec![0; STEP], Vec::new(), Vec::new());
    loop {
        let read = from.read(&mut new)?;
        old.clear();
        passed.take(read as u64).read_to_end(&mut old)?;
        let same = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
        line.extend_from_slice(&new[..same]);
        line.drain(..line.iter().rposition(|&byte| byte == b'\n').map_or(0, |end| end + 1));
        line.truncate(LONGEST_LINE + 1);
        if same < old.len() && line.len() <= LONGEST_LINE {
            to.write_all(&line)?;
        }
        if same < read || read == 0 {
            return to.write_all(&new[same..read]).map(|()| read == 0);
        }
    }
}

/// The input. Its description may be shared, and so may not wait. It ends when nobody reads the output any more.
struct Source<'a> {
    from: File,
    to: &'a File,
}

impl Read for Source<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            let mut ends = [
                PollFd::new(self.from.as_fd(), PollFlags::POLLIN),
                PollFd::new(self.to.as_fd(), PollFlags::empty()),
            ];
            poll(&mut ends, PollTimeout::NONE)?;
            if ends[1].any() == Some(true) {
                return Err(Errno::EPIPE.into());
            }
            match self.from.read(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
    }
}

/// The output, whose description may not wait either.
pub(crate) struct Sink<'a>(pub &'a File);

impl Write for Sink<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.0.write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLOUT)], PollTimeout::NONE)?;
                }
                written => return written,
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_lost_and_only_what_differs_comes_twice() {
        for (way, passed, comes, wanted) in [
            (Way::Replay, "ab", ["c", "d"], "abcd"),
            (Way::Skip, "1\n2\n3", ["1\n2", "\n34\n"], "4\n"),
            (Way::Skip, "1\n2\n", ["1\n", ""], ""),
            (Way::Skip, "a\nat 10\nat 11\n", ["a\nat", " 20\nend\n"], "at 20\nend\n"),
            (Way::Skip, "", ["a", "b"], "ab"),
        ] {
            let (mut from, mut got) = (comes[0].as_bytes().chain(comes[1].as_bytes()), Vec::new());
            relay(way, &mut from, &mut got, passed.as_bytes()).expect("is relayed");
            assert_eq!(String::from_utf8_lossy(&got), wanted, "{way:?} after {passed:?}");
        }
    }
}
