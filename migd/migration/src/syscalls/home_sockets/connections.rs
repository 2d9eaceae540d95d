//! New connections of guests to other machines, and to programs at home.
//!
//! Only the call that connects tells that a socket leads out of the job. Home then makes a socket like it, which takes the
//! place of the guest's own.

use super::super::sleep::Sleep;
use super::super::{Outcome, Shared, descriptors, own_locks, person_of};
use super::NewSocket;
use crate::messages::session::Question;
use checkpoint::dump::sockets::options::{self, SO_BUF_LOCK};
use checkpoint::image::sockets::SocketOption;
use linux::fd::pidfd_getfd;
use linux::seccomp::Call;
use linux::{proc, socket, socket_address as address};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;

impl Shared {
    /// Makes a call that reaches out of the job through a new socket at home. `None`: the job must go home for it.
    pub(in super::super) fn connect_through_home(
        &self,
        call: &Call,
        name: &str,
        guest: BorrowedFd<'_>,
    ) -> Option<Outcome> {
        let fd = call.args[0] as i32;
        // Another thread may wait for the answer to a datagram already, and would never hear of the new socket.
        let is_alone = call.nr == libc::SYS_connect || proc::thread_count(call.tid) == 1;
        let wanted = describe(call.tid, pidfd_getfd(guest, fd).ok()?.as_fd())
            .filter(|_| is_alone && self.is_only_descriptor(call.tid, fd))?;
        let flags = own_locks::info_of(call.tid, fd)?.flags as i32 & (libc::O_NONBLOCK | libc::O_CLOEXEC)
            | libc::O_RDWR;
        let mut sleep = Sleep::new(self, call, None);
        loop {
            let Some(pinned) = self.pin(call) else { return Some(Outcome::Nothing) };
            let Ok(reply) = self.hooks.ask(Question::NewSocket(wanted.clone())) else {
                return Some(Outcome::Again);
            };
            if reply.result == 0 {
                break descriptors::replace(call, self.listener.as_fd(), &reply.bytes, flags).ok()?;
            } else if reply.result != -(Errno::EINTR as i64) {
                return None;
            }
            drop(pinned);
            sleep.pause();
        }
        Some(self.on_home_socket(call, name, guest))
    }

    /// Whether no other descriptor and no epoll has the file of this descriptor. These would keep the old socket.
    fn is_only_descriptor(&self, tid: i32, fd: i32) -> bool {
        let link = |pid, fd: i32| proc::link(pid, &format!("fd/{fd}")).ok();
        let (own, ino) = (link(tid, fd), own_locks::info_of(tid, fd).and_then(|info| info.number("ino", 10)));
        let has_it = |pid: i32, fd: i32| match link(pid, fd) {
            Some(link) if link == b"anon_inode:[eventpoll]" => own_locks::info_of(pid, fd)
                .is_some_and(|info| info.epoll_targets().iter().any(|(_, target)| Some(*target) == ino)),
            other => other == own,
        };
        let guests = self.hooks.all_guests().into_iter();
        let holders = guests.flat_map(|pid| proc::fds(pid).into_iter().filter(move |&fd| has_it(pid, fd)));
        own.is_some() && holders.count() == 1
    }
}

/// Describes a socket. `None`: it has an address already, or is no plain one of TCP or UDP.
fn describe(tid: i32, copy: BorrowedFd<'_>) -> Option<NewSocket> {
    let number = |name| socket::number(copy, libc::SOL_SOCKET, name).ok();
    let (family, kind) = (number(libc::SO_DOMAIN)?, number(libc::SO_TYPE)?);
    let is_plain = matches!(number(libc::SO_PROTOCOL)?, libc::IPPROTO_TCP | libc::IPPROTO_UDP);
    address::read(&socket::name(copy).ok()?)
        .filter(|own| is_plain && own.port() == 0 && own.ip().is_unspecified())?;
    let usual = usual_options(tid, family, kind)?;
    let mut options = options::of_internet(copy, family, kind);
    options.retain(|one| !usual.contains(one) && (one.level, one.name) != (libc::SOL_SOCKET, SO_BUF_LOCK));
    for one in options
        .iter_mut()
        .filter(|one| matches!((one.level, one.name), (libc::SOL_SOCKET, libc::SO_SNDBUF | libc::SO_RCVBUF)))
    {
        // The kernel doubles these sizes when they are set (socket(7)).
        one.value = (u32::from_ne_bytes(*one.value.first_chunk()?) / 2).to_ne_bytes().into();
    }
    Some(NewSocket { family, kind, options, person: person_of(tid) })
}

/// The options of a new socket in the house. Each network namespace has values of its own.
fn usual_options(tid: i32, family: i32, kind: i32) -> Option<&'static Vec<SocketOption>> {
    static KNOWN: [OnceLock<Vec<SocketOption>>; 4] = [const { OnceLock::new() }; 4];
    let known = &KNOWN[2 * usize::from(family == libc::AF_INET) + usize::from(kind == libc::SOCK_STREAM)];
    let look = || {
        setns(File::open(format!("/proc/{tid}/ns/net")).ok()?, CloneFlags::CLONE_NEWNET).ok()?;
        let new = socket::make(family, kind, 0).ok()?;
        Some(known.get_or_init(|| options::of_internet(new.as_fd(), family, kind)))
    };
    // The network of this thread stays what it is.
    known.get().or_else(|| std::thread::scope(|scope| scope.spawn(look).join().ok()?))
}
