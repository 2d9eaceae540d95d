//! Makes the pipes and FIFOs that the processes of an image have among themselves, filled with what was in them.

use super::nameless::with_free_name;
use crate::image::{FileKind, FilesImage, OpenFile, PipeImage};
use crate::inspect::pipes::identity;
use crate::restore::RestoreError;
use linux::pipe;
use linux::proc::status::Owner;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, open};
use nix::sys::stat::{Mode, fstat, lstat};
use nix::unistd::{mkfifo, unlink};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

/// Flags that an open file description of a pipe can have.
const PIPE_FLAGS: i32 = libc::O_ACCMODE | libc::O_NONBLOCK | libc::O_DIRECT;

/// The pipes of an image, by what identifies their ends.
#[derive(Default)]
pub struct Pipes(BTreeMap<(u64, u64), Made>);

struct Made {
    /// A read end and a write end. A FIFO has one open file description for both.
    ends: [OwnedFd; 2],
    /// Whether the pipe's own description of each end is still to be given.
    fresh: [bool; 2],
}

impl Pipes {
    /// Makes the pipes that the tables of a family have the contents of. Each table comes with the user of its process,
    /// who gets the pipes: only their owner can open them as `/dev/stdout` or `/dev/fd/N`.
    pub fn make<'a>(
        tables: impl Iterator<Item = (&'a FilesImage, Owner)> + Clone,
    ) -> Result<Pipes, RestoreError> {
        let mut made = BTreeMap::new();
        for (pipe, owner) in
            tables.clone().flat_map(|(files, owner)| files.pipes.iter().map(move |pipe| (pipe, owner)))
        {
            let ends: Vec<&OpenFile> = tables
                .clone()
                .flat_map(|(files, _)| files.files.iter().chain(&files.in_flight))
                .filter(|file| matches!(file.kind, FileKind::Pipe { .. }) && identity(file) == pipe.id)
                .collect();
            let named = ends.iter().find(|file| file.link.first() == Some(&b'/'));
            let fresh = match named {
                Some(file) => Made { ends: open_fifo(file, pipe, &ends)?, fresh: [false; 2] },
                None => {
                    let ends = make_pipe()?;
                    // An ordinary user cannot give the pipe away, and does not need to.
                    let _ = std::os::unix::fs::fchown(&ends[0], Some(owner.0), Some(owner.1));
                    Made { ends, fresh: [true; 2] }
                }
            };
            fill(&fresh.ends[1], pipe)?;
            made.insert(pipe.id, fresh);
        }
        Ok(Pipes(made))
    }

    /// Gives an end like the recorded one, with an open file description of its own.
    pub fn open(&mut self, file: &OpenFile) -> Result<OwnedFd, RestoreError> {
        let failed = |errno| RestoreError::file("opening a pipe", errno);
        let lacks = || RestoreError::Unfit("the image lacks the contents of a pipe".into());
        let made = self.0.get_mut(&identity(file)).ok_or_else(lacks)?;
        let flags = file.flags as i32 & PIPE_FLAGS;
        let writes = flags & libc::O_ACCMODE == libc::O_WRONLY;
        let end = &made.ends[usize::from(writes)];
        let fresh = std::mem::replace(&mut made.fresh[usize::from(writes)], false);
        // These flags are set later: open(2) does not accept the one for packets, and could wait for a FIFO's other
        // end.
        let later = OFlag::from_bits_retain(flags & !libc::O_ACCMODE);
        if fresh && flags & libc::O_ACCMODE != libc::O_RDWR {
            fcntl(end, FcntlArg::F_SETFL(later)).map_err(failed)?;
            return end.try_clone().map_err(|source| RestoreError::file("a pipe", source));
        }
        // The end is opened anew, as it needs an open file description of its own.
        let path = format!("/proc/self/fd/{}", end.as_raw_fd());
        let access = OFlag::from_bits_retain(flags & libc::O_ACCMODE);
        let opened = open(path.as_str(), access | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC, Mode::empty());
        let opened = opened.map_err(failed)?;
        fcntl(&opened, FcntlArg::F_SETFL(later)).map_err(failed)?;
        Ok(opened)
    }
}

fn make_pipe() -> Result<[OwnedFd; 2], RestoreError> {
    let made = nix::unistd::pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK);
    made.map(<[OwnedFd; 2]>::from).map_err(|errno| RestoreError::file("making a pipe", errno))
}

/// Opens the FIFO by its name, or makes a new one that loses its name again.
fn open_fifo(file: &OpenFile, image: &PipeImage, ends: &[&OpenFile]) -> Result<[OwnedFd; 2], RestoreError> {
    let name = String::from_utf8_lossy(&file.link);
    let failed = |errno| RestoreError::file(format!("opening the FIFO {name}"), errno);
    let writers = ends.iter().any(|end| end.flags as i32 & libc::O_ACCMODE != libc::O_RDONLY);
    // A reader that waits for its first writer must not be told that a writer has gone.
    let waits = !writers && !image.hangup && image.data.is_empty();
    let access = if waits { OFlag::O_RDONLY } else { OFlag::O_RDWR };
    let open_it = |path: &OsStr| {
        open(path, access | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC | OFlag::O_NOFOLLOW, Mode::empty())
    };
    let path = OsStr::from_bytes(&file.link);
    let is_it = |errno: Result<libc::stat, Errno>| {
        errno.is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFIFO && found.st_ino == file.stat.1)
    };
    let opened = if is_it(lstat(path)) {
        let opened = open_it(path).map_err(failed)?;
        if !is_it(fstat(&opened)) {
            return Err(RestoreError::Unfit(format!("the FIFO {name} has been replaced")));
        }
        if pipe::filled(opened.as_fd()).map_err(failed)? > 0 {
            return Err(RestoreError::Unfit(format!("somebody else has written to the FIFO {name}")));
        }
        opened
    } else {
        let Some(base) = file.link.strip_suffix(b" (deleted)") else {
            return Err(RestoreError::Unfit(format!("the FIFO {name} is not there any more")));
        };
        let mode = Mode::from_bits_truncate(file.stat.2);
        let (path, ()) = with_free_name(base, |name| mkfifo(name, mode)).map_err(failed)?;
        let opened = open_it(&path);
        unlink(path.as_os_str()).map_err(failed)?;
        opened.map_err(failed)?
    };
    let other = opened.try_clone().map_err(|source| RestoreError::file(name.into_owned(), source))?;
    Ok([opened, other])
}

fn fill(writing: &OwnedFd, image: &PipeImage) -> Result<(), RestoreError> {
    let failed = |errno| RestoreError::file("filling a pipe", errno);
    // This is refused to users beyond their limits. The pipe then has the usual size.
    let _ = pipe::set_capacity(writing.as_fd(), image.capacity);
    let whole = [(image.data.len() as u32, false)];
    let pieces = if image.pieces.is_empty() { &whole[..] } else { &image.pieces[..] };
    let mut rest = image.data.as_slice();
    for &(length, packet) in pieces {
        let Some((piece, after)) = rest.split_at_checked(length as usize) else {
            return Err(RestoreError::inconsistent("contents of a pipe"));
        };
        rest = after;
        if image.pieces.is_empty() {
            write_all(writing, piece).map_err(failed)?;
        } else if packet {
            let flags = OFlag::O_NONBLOCK | OFlag::O_DIRECT;
            fcntl(writing, FcntlArg::F_SETFL(flags)).map_err(failed)?;
            write_all(writing, piece).map_err(failed)?;
        } else {
            // The piece goes through another pipe. Otherwise a packet written behind it would be merged with it.
            let [out, aside] = make_pipe()?;
            write_all(&aside, piece).map_err(failed)?;
            let mut left = piece.len();
            while left > 0 {
                left -= pipe::splice(out.as_fd(), writing.as_fd(), left).map_err(failed)?.max(1).min(left);
            }
        }
    }
    if !image.pieces.is_empty() {
        fcntl(writing, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).map_err(failed)?;
    }
    Ok(())
}

fn write_all(to: &OwnedFd, mut bytes: &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        let n = nix::unistd::write(to, bytes)?;
        bytes = bytes.get(n..).unwrap_or_default();
    }
    Ok(())
}
