//! Stand-ins for Unix sockets whose name is a file. The guest's own bind(2) makes the file through the home view, which
//! has the stand-in bound at that moment: with the guest's rights, and in order with its other changes of the folder.

use super::{Address, Addresses, MAX_HELD};
use crate::requests::Endpoint;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::sys::stat::{FileStat, fstat};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A stand-in whose file a guest is about to make.
pub struct Expected {
    socket: OwnedFd,
    endpoint: Endpoint,
    /// The directory at which the path begins.
    directory: OwnedFd,
}

fn file_of(socket: &OwnedFd) -> Option<FileStat> {
    fstat(socket::file(socket.as_fd()).ok()?).ok()
}

impl Addresses {
    /// Notes that a thread of a guest binds a socket to a path.
    pub fn expect(
        &self,
        thread: u32,
        directory: OwnedFd,
        endpoint: Endpoint,
        user: u32,
    ) -> Result<(), Errno> {
        // Nobody can call at a file that was removed.
        self.held
            .lock()
            .retain(|_, all| all.iter().all(|one| file_of(&one.socket).is_none_or(|file| file.st_nlink > 0)));
        let socket = self.make(&endpoint, user)?;
        let mut expected = self.expected.lock();
        // Binds that fail before they make a file stay here.
        if expected.len() >= MAX_HELD {
            return Err(Errno::ENOBUFS);
        }
        expected.insert(thread, Expected { socket, endpoint, directory });
        Ok(())
    }

    /// Whether a file is that of a socket of the job.
    pub fn has_file(&self, file: &OwnedFd) -> bool {
        let Ok(wanted) = fstat(file) else { return false };
        let is_it = |own: FileStat| (own.st_dev, own.st_ino) == (wanted.st_dev, wanted.st_ino);
        self.sockets().iter().filter_map(|socket| file_of(socket)).any(is_it)
    }
}

impl homefs::StandIns for Addresses {
    fn tell_of_newcomers(&self) {
        self.neighbours.lock().look(|inode| self.has_socket(inode));
    }

    fn bind(&self, thread: u32, name: &[u8], root: BorrowedFd<'_>) -> Option<Result<(), Errno>> {
        let Expected { socket, endpoint, directory } = self.expected.lock().remove(&thread)?;
        (address::path(&endpoint.name)?.rsplit(|&byte| byte == b'/').next() == Some(name)).then(|| {
            socket::bind_within(socket.as_fd(), &endpoint.name, root, directory.as_fd())?;
            linux::rights::with_capabilities(|| self.add_bound(endpoint.kind, socket)).map(drop)
        })
    }

    fn file(&self, number: u32) -> Option<OwnedFd> {
        let held = self.held.lock();
        let (_, all) = held.iter().find(|((.., at), _)| *at == Address::File(number))?;
        socket::file(all.first()?.socket.as_fd()).ok()
    }
}
