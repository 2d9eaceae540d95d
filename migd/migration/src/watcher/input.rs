//! Tells how far a job has read a pipe at its standard input. A pipe has no position, and no time of the last access.

use checkpoint::image::streams::Input;
use linux::{fd, inotify};
use std::ffi::CString;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

/// The pipe at a job's standard input.
pub struct Pipe {
    id: (u64, u64),
    /// This gets an event with the first read.
    reads: Option<OwnedFd>,
}

fn pipe_at(pid: i32, fd: i32) -> Option<(u64, u64)> {
    let found = fs::metadata(format!("/proc/{pid}/fd/{fd}")).ok()?;
    found.file_type().is_fifo().then(|| (found.dev(), found.ino()))
}

impl Pipe {
    pub fn of(pid: i32) -> Option<Pipe> {
        let (id, path) = (pipe_at(pid, 0)?, CString::new(format!("/proc/{pid}/fd/0")).ok()?);
        let is_watched =
            |reads: &OwnedFd| inotify::add(reads.as_fd(), &path, libc::IN_ACCESS | libc::IN_ONESHOT).is_ok();
        Some(Pipe { id, reads: inotify::make(true).ok().filter(is_watched) })
    }

    /// Whether anything may have been read.
    pub fn is_begun(&self) -> bool {
        self.reads.as_ref().is_none_or(|reads| fd::events_now(reads.as_fd(), libc::POLLIN as u16) != Ok(0))
    }

    /// The state of the pipe if it is begun. It does not matter if these processes have closed it.
    pub fn state(&self, pids: &[i32]) -> Input {
        let mut all = pids.iter().flat_map(|&pid| linux::proc::fds(pid).into_iter().map(move |fd| (pid, fd)));
        let Some((pid, fd)) = all.find(|&(pid, fd)| pipe_at(pid, fd) == Some(self.id)) else {
            return Input::Untouched;
        };
        match fd::copy_of(pid, fd).and_then(|pipe| fd::events_now(pipe.as_fd(), libc::POLLIN as u16)) {
            Ok(events) if events == libc::POLLHUP as u16 => Input::Ended,
            _ => Input::Begun,
        }
    }
}
