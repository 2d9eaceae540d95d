//! Looks at the sockets of frozen processes. That takes some 25 system calls for each, and is most of a server's freeze.

use super::connection::Connection;
use crate::mirror::options::Defaults;
use checkpoint::inspect::parallel;
use checkpoint::inspect::sockets::staying::Staying;
use linux::fd::{pidfd_getfd, pidfd_open};
use nix::errno::Errno;
use nix::sys::stat::fstat;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;

/// Looks at a socket that could be mirrored a moment ago. `ESTALE`: it cannot be any more.
pub fn at(socket: OwnedFd, defaults: &Defaults) -> Result<Connection, Errno> {
    Some(Connection::of(socket, defaults)?).filter(Connection::is_plain).ok_or(Errno::ESTALE)
}

/// A thread that looks at connections which the processes had before their freeze.
pub struct Looking(JoinHandle<HashMap<u64, Connection>>);

impl Looking {
    pub(super) fn begin(connections: Vec<Staying>, defaults: Arc<Defaults>) -> io::Result<Looking> {
        let of_process = move |own: &[Staying]| {
            let Ok(pidfd) = pidfd_open(own[0].pid) else { return Vec::new() };
            parallel::over(own, |Staying { ino, fd, .. }| {
                let copy = pidfd_getfd(pidfd.as_fd(), fd).ok()?;
                // The process may have given the descriptor to another file since.
                fstat(&copy)
                    .ok()
                    .filter(|it| (it.st_mode & libc::S_IFMT, it.st_ino) == (libc::S_IFSOCK, ino))?;
                Some((ino, at(copy, &defaults).ok()?))
            })
        };
        let look = move || {
            connections.chunk_by(|one, next| one.pid == next.pid).flat_map(of_process).flatten().collect()
        };
        linux::threads::spawn("connections", look).map(Looking)
    }

    /// Those that are still there and fit, by their inode numbers.
    pub fn end(self) -> HashMap<u64, Connection> {
        self.0.join().unwrap_or_default()
    }
}
