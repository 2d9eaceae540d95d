//! One real socket while its mirror is on a host.

use super::overrides::Overrides;
use super::peeking::Peeking;
use crate::mirror::direct::Origins;
use crate::mirror::options::{self, set_number};
use crate::mirror::packets::{Description, Ends, Id, PART, Stage, ToHome, ToHost};
use crate::mirror::repair;
use crate::mirror::unwritten::Unwritten;
use checkpoint::dump::sockets::options::SO_BUF_LOCK;
use checkpoint::inspect::sockets::internet::{state, tcp_state};
use checkpoint::inspect::sockets::pending_error;
use homefs::HomeView;
use libc::{IPPROTO_TCP, SOL_SOCKET};
use linux::fd::events_now;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{MsgFlags, send};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// The host hears of written bytes in steps of this size. It is a fraction of what the host may send ahead.
const CONFIRM_EVERY: u64 = 128 << 10;

/// How long a peer may leave the last bytes of an ended job unread, if the kernel grants no larger buffer, ms.
const LAST_BYTES_WITHIN_MS: u16 = 30_000;

/// The state of the attempt to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The host has yet to hear of the result.
    Pending,
    /// The pump has seen the connection being made, so a mirror may still be waiting for that.
    JustMade,
    Made,
    /// The attempt has failed with this error, which the pump has taken from the socket.
    Failed {
        errno: i32,
        is_told: bool,
    },
    /// The guest has taken that error.
    Over,
}

/// What the guest has done with its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Open,
    /// The guest sends no more. The socket is shut down behind the last byte.
    Shut {
        is_done: bool,
    },
    Closed {
        resets: bool,
    },
}

/// The result of a look at a socket.
pub enum Read {
    /// So many bytes were found, and nothing else is due.
    All(usize),
    Some(usize),
    /// The next bytes have something that a mirror cannot give.
    OnlyAtHome(&'static str),
}

pub struct Connection {
    socket: OwnedFd,
    ends: Option<Ends>,
    owner: (u32, u32),
    options: Overrides,
    attempt: Attempt,
    ending: Ending,
    /// All events that the socket has had since the present host has it.
    events: EpollFlags,
    /// The pump's list of work has the connection.
    is_listed: bool,
    peeking: Peeking,
    /// The peer has sent more than the pump may peek at, so it goes on when the guest has read.
    is_held_up: bool,
    /// Whether the host knows that the peer sends no more, and that it takes no more.
    has_told: [bool; 2],
    /// A write has failed. It may have taken the error of a reset away.
    is_deaf: bool,
    unwritten: Unwritten,
    /// The bytes that have come from the present host, and those of which it knows that they are written.
    received: u64,
    confirmed: u64,
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Connection {
    pub fn new(socket: OwnedFd, Description { ends, options, owner, stage }: Description) -> Connection {
        Connection {
            socket,
            ends,
            owner,
            options: Overrides::of(options),
            attempt: if stage == Stage::Connecting { Attempt::Pending } else { Attempt::Made },
            ending: if stage == Stage::Shut { Ending::Shut { is_done: true } } else { Ending::Open },
            events: EpollFlags::empty(),
            is_listed: false,
            peeking: Peeking::default(),
            is_held_up: false,
            has_told: [false; 2],
            is_deaf: false,
            unwritten: Unwritten::default(),
            received: 0,
            confirmed: 0,
        }
    }

    pub fn describe(&self) -> Description {
        let stage = match (self.attempt, self.ending) {
            (Attempt::Pending | Attempt::Failed { .. }, _) => Stage::Connecting,
            (Attempt::Over, _) => Stage::Unconnected,
            (Attempt::JustMade | Attempt::Made, Ending::Open) => Stage::Open,
            (Attempt::JustMade | Attempt::Made, _) => Stage::Shut,
        };
        Description { ends: self.ends, options: self.options.own().to_vec(), owner: self.owner, stage }
    }

    pub fn ends(&self) -> Option<Ends> {
        self.ends
    }

    /// `None`: the connection is not open both ways, or home may not look at its sequence numbers.
    pub fn origins(&self) -> Option<Origins> {
        let socket = self.socket.as_fd();
        let look = || {
            let written = repair::next_of(socket, repair::SEND_QUEUE)?;
            loop {
                let (next, unread) =
                    (repair::next_of(socket, repair::RECEIVE_QUEUE)?, socket::queued(socket, false)?);
                if repair::next_of(socket, repair::RECEIVE_QUEUE)? == next {
                    return Ok((written, next.wrapping_sub(unread as u32)));
                }
            }
        };
        let (written, taken) = repair::during(socket, look).ok()?;
        // The peer's end takes a number too.
        (self.ending == Ending::Open && tcp_state(socket) == state::ESTABLISHED).then(|| Origins {
            sent: written.wrapping_add(self.unwritten.len() as u32).wrapping_sub(self.received as u32),
            received: taken.wrapping_sub(self.peeking.taken() as u32),
        })
    }

    /// Resets the connection, so that the peer does not take a part of the stream for all of it.
    pub fn abort(&mut self) {
        self.unwritten = Unwritten::default();
        // A disconnection sends a reset (`tcp_disconnect`).
        let _ = socket::connect(self.socket.as_fd(), &address::UNSPECIFIED);
    }

    /// Notes that the mirror waits for the result of the attempt to connect, however quick that has been.
    pub fn await_result(&mut self) {
        if self.ends.is_some() {
            self.attempt = Attempt::Pending;
        }
    }

    /// Begins to serve a new mirror, which knows nothing yet.
    pub fn attach(&mut self) {
        self.peeking.reset(self.socket.as_fd());
        (self.events, self.has_told, self.received, self.confirmed) = (EpollFlags::empty(), [false; 2], 0, 0);
        self.attempt = match self.attempt {
            Attempt::JustMade => Attempt::Pending,
            Attempt::Failed { errno, .. } => Attempt::Failed { errno, is_told: false },
            other => other,
        };
    }

    /// Notes events. `true`: the pump has to put the connection on its list of work.
    pub fn note(&mut self, events: EpollFlags) -> bool {
        self.events |= events;
        !std::mem::replace(&mut self.is_listed, true)
    }

    /// Takes a packet. The result is that of [`Connection::note`].
    pub fn receive(&mut self, packet: ToHome) -> bool {
        let socket = self.socket.as_fd();
        match packet {
            ToHome::Data(_, part) => {
                self.received += part.bytes.len() as u64;
                self.unwritten.push(part);
            }
            ToHome::End(_) if self.ending == Ending::Open => self.ending = Ending::Shut { is_done: false },
            ToHome::Read(_, total) => {
                self.peeking.take(socket, total, self.ends.is_some());
                return std::mem::take(&mut self.is_held_up) && self.note(EpollFlags::empty());
            }
            ToHome::SetOption(_, option) => self.options.set_own(socket, option),
            ToHome::TookError(_) if matches!(self.attempt, Attempt::Failed { .. }) => {
                self.attempt = Attempt::Over
            }
            ToHome::TookError(_) => {
                let _ = socket::number(socket, SOL_SOCKET, libc::SO_ERROR);
                (self.ending, self.is_deaf) = (Ending::Shut { is_done: true }, false);
            }
            ToHome::ReadsNoMore(_) => _ = socket::shutdown(socket, libc::SHUT_RD),
            ToHome::Close { resets, .. } => self.ending = Ending::Closed { resets },
            _ => {}
        }
        false
    }

    /// Tells the host what the peer has done.
    pub fn read(&mut self, id: Id, outbox: &mut Vec<ToHost>) -> Read {
        self.is_listed = false;
        if self.is_closed() || !self.is_made(id, outbox) {
            return Read::All(0);
        }
        if self.events.contains(EpollFlags::EPOLLPRI) {
            return Read::OnlyAtHome("urgent data on a socket");
        }
        let (socket, mut count) = (self.socket.as_fd(), 0);
        let (new, allowed) = self.peeking.news(socket);
        if allowed > 0 {
            self.options.set(socket);
            let Ok(peeked) = self.peeking.next(socket, allowed.min(PART)) else { return Read::All(0) };
            if self.ends.is_none() && !(peeked.descriptors.is_empty() && peeked.other.is_empty()) {
                self.events |= EpollFlags::EPOLLPRI;
                return Read::OnlyAtHome("a descriptor that comes through a socket");
            }
            count = peeked.data.len();
            outbox.push(ToHost::Data(id, peeked.data));
        }
        if (1..allowed).contains(&count) {
            self.is_listed = true;
            return Read::Some(count);
        }
        self.is_held_up = count < new;
        if !self.is_held_up {
            self.tell_ends(id, outbox);
        }
        Read::All(count)
    }

    /// Tells the host the result of the attempt to connect. `true`: the connection is made.
    fn is_made(&mut self, id: Id, outbox: &mut Vec<ToHost>) -> bool {
        let socket = self.socket.as_fd();
        if self.attempt == Attempt::Pending {
            self.attempt = match tcp_state(socket) {
                state::SYN_SENT => return false,
                state::CLOSE if !socket::was_connected(socket) => {
                    let errno =
                        socket::number(socket, SOL_SOCKET, libc::SO_ERROR).ok().filter(|&errno| errno != 0);
                    Attempt::Failed { errno: errno.unwrap_or(libc::ECONNREFUSED), is_told: false }
                }
                _ => {
                    outbox.push(ToHost::Connected(id, 0));
                    Attempt::JustMade
                }
            };
        }
        if let Attempt::Failed { errno, is_told: is_told @ false } = &mut self.attempt {
            outbox.push(ToHost::Connected(id, *errno));
            *is_told = true;
        }
        matches!(self.attempt, Attempt::JustMade | Attempt::Made)
    }

    /// Tells of the end of either direction. All bytes before it have been told.
    fn tell_ends(&mut self, id: Id, outbox: &mut Vec<ToHost>) {
        let (socket, has) = (self.socket.as_fd(), |event| self.events.contains(event));
        let has_ended = || {
            self.peeking.without_offset(socket, || pending_error::has_received_its_end(socket) == Ok(true))
        };
        let ends = match self.ends {
            None => [has(EpollFlags::EPOLLRDHUP), has(EpollFlags::EPOLLHUP) || self.is_deaf],
            Some(_) if has(EpollFlags::EPOLLERR) || self.is_deaf => [!self.has_told[1] && has_ended(), true],
            Some(_) => [has(EpollFlags::EPOLLRDHUP), false],
        };
        for ((is_so, is_told), packet) in
            ends.into_iter().zip(&mut self.has_told).zip([ToHost::End, ToHost::Reset])
        {
            if is_so && !std::mem::replace(is_told, true) {
                outbox.push(packet(id));
            }
        }
    }

    /// Writes as much as the socket takes, and tells the host of the room that this makes.
    pub fn write(&mut self, id: Id, view: &HomeView, outbox: &mut Vec<ToHost>) {
        match self.is_closed() {
            // The kernel goes on sending after the close.
            true => _ = self.write_all(view),
            false => self.write_some(view),
        }
        if self.is_deaf && self.ends.is_none() && !std::mem::replace(&mut self.has_told[1], true) {
            outbox.push(ToHost::Reset(id));
        }
        let written = self.received.saturating_sub(self.unwritten.len() as u64);
        if written < self.confirmed + CONFIRM_EVERY {
            return;
        }
        if !self.is_deaf {
            self.confirmed = written;
            outbox.push(ToHost::Written(id, written));
        } else if self.is_held_up {
            // A guest that only writes would never make room for the bytes before the reset.
            self.tell_ends(id, outbox);
        }
    }

    fn write_some(&mut self, view: &HomeView) {
        let socket = self.socket.as_fd();
        if !self.unwritten.is_empty() {
            self.options.set(socket);
            let written = self.unwritten.write(|part, rest| {
                let urgency = if part.is_urgent { MsgFlags::MSG_OOB } else { MsgFlags::empty() };
                match part.writer {
                    // A send would take the error away, which the program has to find if it comes home.
                    _ if has_error(socket) => Err(Errno::EPIPE),
                    Some((pid, person)) if !part.is_urgent => view.send(socket, rest, pid, person),
                    _ => send(
                        socket.as_raw_fd(),
                        rest,
                        MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL | urgency,
                    ),
                }
            });
            self.is_deaf |= written.is_err();
        }
        if self.unwritten.is_empty() && self.ending == (Ending::Shut { is_done: false }) {
            let _ = socket::shutdown(socket, libc::SHUT_WR);
            self.ending = Ending::Shut { is_done: true };
        }
    }

    /// Writes all, in a buffer that is larger for that moment. The program has been told that these bytes are in its socket.
    pub fn write_all(&mut self, view: &HomeView) -> Result<(), Errno> {
        self.write_some(view);
        if self.unwritten.is_empty() {
            return Ok(());
        }
        let socket = self.socket.try_clone().map_err(|_| Errno::EMFILE)?;
        let (socket, number) = (socket.as_fd(), |name| socket::number(socket.as_fd(), SOL_SOCKET, name));
        let (size, lock) = (number(libc::SO_SNDBUF)?, number(SO_BUF_LOCK)?);
        let low_water = options::read(socket, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT);
        let resize = |size| {
            // The first option needs `CAP_NET_ADMIN` of the machine, and the second one stops at `net.core.wmem_max`.
            if options::set(socket, &options::number(SOL_SOCKET, libc::SO_SNDBUFFORCE, size)).is_err() {
                set_number(socket, SOL_SOCKET, libc::SO_SNDBUF, size);
            }
        };
        resize(i32::MAX / 2);
        set_number(socket, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, -1);
        self.write_some(view);
        resize(size / 2);
        set_number(socket, SOL_SOCKET, SO_BUF_LOCK, lock);
        low_water.inspect(|option| _ = options::set(socket, option));
        if self.unwritten.is_empty() { Ok(()) } else { Err(Errno::ENOBUFS) }
    }

    pub fn is_closed(&self) -> bool {
        matches!(self.ending, Ending::Closed { .. })
    }

    /// Whether the guests have closed the mirror, and all of their bytes are written.
    pub fn is_over(&self) -> bool {
        self.is_closed() && self.unwritten.is_empty()
    }

    /// Ends the connection as the guest has. Deputies may keep the socket open for a moment.
    pub fn close(mut self) {
        self.options.set(self.socket.as_fd());
        if self.ends.is_some()
            && (self.ending == Ending::Closed { resets: true } || !self.unwritten.is_empty())
        {
            self.abort();
        }
    }

    /// Leaves the socket as its program would have. `view`: that of the last host, if there was one.
    pub fn release(mut self, view: Option<&HomeView>) {
        while view.is_some_and(|view| self.write_all(view).is_err()) {
            if poll(&mut [PollFd::new(self.socket.as_fd(), PollFlags::POLLOUT)], LAST_BYTES_WITHIN_MS)
                == Ok(0)
            {
                // The peer must not take a part of the stream for all of it.
                return self.close();
            }
        }
        if self.is_closed() {
            return self.close();
        }
        let socket = self.socket.as_fd();
        self.peeking.reset(socket);
        self.options.restore(socket);
        if let (Attempt::Failed { .. } | Attempt::Over, Some(ends)) = (self.attempt, self.ends) {
            let _ = socket::connect(socket, &address::UNSPECIFIED);
            // No call gives a socket its error back, but a second attempt does.
            if let Some(peer) =
                address::write(ends.family, ends.peer).filter(|_| self.attempt != Attempt::Over)
            {
                let _ = crate::forwarded::connect(socket, &peer);
            }
        }
    }
}

pub(super) fn has_error(socket: BorrowedFd<'_>) -> bool {
    events_now(socket, 0).is_ok_and(|all| all & libc::POLLERR as u16 != 0)
}
