//! Finds out when the guests have closed a socket whose address home holds for them.
//!
//! close(2) is not told to the supervisor. But an epoll does not keep its targets open, and loses each with its last descriptor
//! (epoll(7), "Will closing a file descriptor…"). So the sockets are added to one, and its `fdinfo` shows those that are left.

use crate::requests::{AddressRequest, Name, Question};
use checkpoint::image::{FileKind, ProcessImage};
use linux::fd::copy_of;
use linux::{socket, socket_address as address};
use machine::process::info_of;
use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

/// Most addresses that are looked at before each message of a guest's.
const MOST_LOOKED_AT: usize = 32;

/// The addresses that home holds for the guests of a sandbox. Those that are files are not among them: a file outlasts its socket.
#[derive(Default)]
pub struct OwnAddresses(Mutex<HeldAddresses>);

/// The addresses. A thread keeps these locked while it has home take one, so that nobody gives the same one up meanwhile.
#[derive(Default)]
pub struct HeldAddresses {
    sockets: Option<Epoll>,
    /// The `fdinfo` of the epoll, and its text at the last look that has found no closed socket.
    seen: Option<(File, Vec<u8>)>,
    /// Each address with the number that its sockets have in the epoll. `None`: one could not be added, so the address stays.
    numbers: BTreeMap<Name, Option<u64>>,
    last_number: u64,
    /// Addresses at which home lets no other program receive, each with its kind of socket.
    served: BTreeSet<(i32, SocketAddr)>,
}

impl OwnAddresses {
    pub fn lock(&self) -> MutexGuard<'_, HeldAddresses> {
        self.0.lock()
    }

    /// Takes in the sockets that processes have brought along, each given with its PID on this node. The addresses of earlier
    /// guests are forgotten.
    pub fn bring<'a>(&self, processes: impl Iterator<Item = (i32, &'a ProcessImage)>) {
        let mut all = self.lock();
        *all = HeldAddresses::default();
        for (pid, ProcessImage { files, .. }) in processes {
            let is_socket = |file: u32| {
                files.files.get(file as usize).is_some_and(|it| it.kind == FileKind::MovingSocket)
            };
            for fd in files.fds.iter().filter(|fd| is_socket(fd.file)) {
                // Home holds the address of a socket that cannot be looked at until the job is back.
                let _ = copy_of(pid, fd.fd).and_then(|it| all.bring(it.as_fd()));
            }
        }
    }

    /// Whether home may hold the address of a closed socket. A look takes time for each socket, so none is made at many.
    pub fn may_be_closed(&self) -> bool {
        self.0.try_lock().is_some_and(|mut all| all.numbers.len() <= MOST_LOOKED_AT && all.has_closed())
    }

    /// Has `tell` give up the addresses of closed sockets, unless another thread sees to that.
    pub fn release_closed(&self, tell: impl FnOnce(Question)) {
        if let Some(mut all) = self.0.try_lock() {
            all.release_closed().map(tell);
        }
    }

    /// Locks the addresses for a bind(2), after home has given up those of closed sockets.
    ///
    /// No closed socket is in the way of a call that takes `any_port`. As a look takes time for each socket, it is then made the
    /// more seldom the more there are.
    pub fn before_bind(&self, any_port: bool, ask: impl FnOnce(Question)) -> MutexGuard<'_, HeldAddresses> {
        let mut all = self.lock();
        if !any_port || all.last_number.is_multiple_of((all.numbers.len() as u64 / 32).next_power_of_two()) {
            all.release_closed().map(ask);
        }
        all
    }
}

impl HeldAddresses {
    fn bring(&mut self, copy: BorrowedFd<'_>) -> Result<(), Errno> {
        let (kind, name) = (socket::number(copy, libc::SOL_SOCKET, libc::SO_TYPE)?, socket::name(copy)?);
        let is_abstract = name.starts_with(&[libc::AF_UNIX as u8, 0, 0]);
        let has_address = is_abstract || address::read(&name).is_some_and(|at| at.port() != 0);
        if has_address && (kind == libc::SOCK_DGRAM || socket::peer_name(copy).is_err()) {
            if socket::number(copy, libc::SOL_SOCKET, libc::SO_ACCEPTCONN)? != 0 {
                self.serve(kind, &name);
            }
            self.add((kind, name), copy);
        }
        Ok(())
    }

    /// Notes that home holds an address for this socket.
    pub fn add(&mut self, name: Name, socket: BorrowedFd<'_>) {
        if name.0 == libc::SOCK_DGRAM {
            self.serve(name.0, &name.1);
        }
        (self.last_number, self.seen) = (self.last_number + 1, None);
        self.sockets = self.sockets.take().or_else(|| Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).ok());
        let number = self.numbers.entry(name).or_insert(Some(self.last_number));
        *number = number.zip(self.sockets.as_ref()).and_then(|(number, sockets)| {
            let mut event = EpollEvent::new(EpollFlags::empty(), number);
            // The socket is there already if several processes have it, or after a bind(2) that has failed.
            sockets.add(socket, event).or_else(|_| sockets.modify(socket, &mut event)).ok().map(|()| number)
        });
    }

    /// Notes that home's socket receives at an address.
    pub fn serve(&mut self, kind: i32, name: &[u8]) {
        self.served.extend(address::read(name).map(|at| (kind, at)));
    }

    /// Whether nobody but the guests can be at an address, if that is one of home's.
    pub fn is_served(&self, kind: i32, at: SocketAddr) -> bool {
        let any = if at.is_ipv4() { [0u8; 4].into() } else { [0u8; 16].into() };
        [at, SocketAddr::new(any, at.port())].iter().any(|&own| self.served.contains(&(kind, own)))
    }

    /// Whether the guests receive at a port, whatever the address.
    pub fn has_port(&self, kind: i32, port: u16) -> bool {
        self.served.iter().any(|(own, at)| (*own, at.port()) == (kind, port))
    }

    /// Like [`HeldAddresses::closed`], but quick as long as nothing changes.
    fn has_closed(&mut self) -> bool {
        let text = |file: &File| {
            let mut room = [0; 4096];
            file.read_at(&mut room, 0)
                .ok()
                .filter(|&length| length < room.len())
                .map(|length| room[..length].to_vec())
        };
        if self.numbers.is_empty()
            || self.seen.as_ref().is_some_and(|(file, seen)| text(file).as_ref() == Some(seen))
        {
            return false;
        }
        let file = self
            .sockets
            .as_ref()
            .and_then(|sockets| File::open(format!("/proc/self/fdinfo/{}", sockets.0.as_raw_fd())).ok());
        let seen = file.and_then(|file| text(&file).map(|text| (file, text)));
        let has_closed = self.closed().is_some();
        self.seen = seen.filter(|_| !has_closed);
        has_closed
    }

    /// The addresses of closed sockets, if there are any.
    fn closed(&self) -> Option<Vec<Name>> {
        let sockets = self.sockets.as_ref().filter(|_| !self.numbers.is_empty())?;
        let left = info_of(std::process::id() as i32, sockets.0.as_raw_fd())?.epoll_targets();
        let left: BTreeSet<u64> = left.into_iter().map(|(target, _)| target.data).collect();
        let is_closed = |number: &Option<u64>| number.is_some_and(|number| !left.contains(&number));
        let closed: Vec<Name> =
            self.numbers.iter().filter(|(_, it)| is_closed(it)).map(|(name, _)| name.clone()).collect();
        (!closed.is_empty()).then_some(closed)
    }

    /// Forgets the addresses of closed sockets. Returns the question by which home gives them up.
    pub fn release_closed(&mut self) -> Option<Question> {
        let closed = self.closed()?;
        for name in &closed {
            self.numbers.remove(name);
            address::read(&name.1).map(|at| self.served.remove(&(name.0, at)));
        }
        Some(Question::Address(AddressRequest::Release(closed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;

    #[test]
    fn an_address_is_given_up_with_the_last_descriptor_of_its_socket() {
        let (mut all, socket) = (HeldAddresses::default(), UdpSocket::bind("127.0.0.1:0").expect("binds"));
        let (at, copy) = (socket.local_addr().expect("an address"), socket.try_clone().expect("copied"));
        all.bring(socket.as_fd()).expect("looked at");
        drop(socket);
        assert!(all.release_closed().is_none() && all.is_served(libc::SOCK_DGRAM, at));
        drop(copy);
        // A child that another test is starting has the socket for a moment.
        let look = |ms| {
            std::thread::sleep(std::time::Duration::from_millis(ms));
            all.release_closed()
        };
        assert!((0..100).find_map(look).is_some());
        assert!(!all.is_served(libc::SOCK_DGRAM, at) && all.release_closed().is_none());
    }
}
