//! One mirror, as the shepherd knows it by its far end.
//!
//! The shepherd has no descriptor of the mirror itself, which would keep it open. It asks sock_diag(7) how much the guest has read.

mod direct;
mod making;
mod positions;

pub use direct::Surroundings;

use super::forged::Verdict;
use super::network::Network;
use crate::mirror::options::{self, set_number};
use crate::mirror::packets::{Ends, Id, PART, Part, ToHome};
use crate::mirror::unwritten::Unwritten;
use checkpoint::image::sockets::SocketOption;
use checkpoint::inspect::sockets::internet::{state, tcp_state};
use direct::Path;
use libc::{IPPROTO_TCP, SOL_SOCKET};
use linux::fd::events_now;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, UnixCredentials, recvmsg, send};
use positions::Positions;
use std::io::IoSliceMut;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// The most bytes that home has got and not written.
const MOST_AHEAD: u64 = 1 << 20;

/// So many bytes that the guest may have read can fill the smallest buffer at home, and hold the peer up.
const PRESSING: u64 = 1024;

/// The first and the longest pause between two looks at a mirror: if somebody waits for the result, and otherwise.
const SOON: [Duration; 2] = [Duration::from_micros(200), Duration::from_millis(10)];
const LATER: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(1)];

/// How long a frozen guest's socket may take to send what it has.
const FLUSH_LIMIT: Duration = Duration::from_secs(5);

/// The state of the attempt to connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// The mirror has sent the SYN before this sequence number.
    Pending(u32),
    Made,
    Failed,
}

/// The end of one direction at the peer. It is passed on behind the last byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeersEnd {
    None,
    Due,
    Passed,
}

/// What the guest has written.
#[derive(Default)]
struct Outbound {
    sent: u64,
    /// The bytes that home has written.
    confirmed: u64,
    /// The far end may have bytes.
    is_readable: bool,
    has_ended: bool,
    /// The mirror has been closed with bytes unread, or has given its connection up.
    is_reset: bool,
    /// The PID on this node of the last writer of a Unix stream, and its PID at home.
    writer: (i32, i32),
}

pub struct Mirror {
    /// The inode number of the guest's socket.
    pub inode: u64,
    /// The addresses in the sandbox. `None` for a Unix stream.
    pub ends: Option<Ends>,
    /// The names of the socket are not those of the real one.
    pub has_other_names: bool,
    /// `None`: the socket is not connected, or talks directly with its peer.
    far_end: Option<OwnedFd>,
    attempt: Attempt,
    /// All events that the far end has had.
    events: EpollFlags,
    /// The mirror holds small segments back until earlier ones are acknowledged.
    waits_for_acks: bool,
    outbound: Outbound,
    unwritten: Unwritten,
    /// The bytes that the far end has taken, and those of which home knows that the guest has read them.
    written: u64,
    read: u64,
    positions: Positions,
    /// The direct path, from the pairing of the connection until the host is done with that.
    path: Option<Box<Path>>,
    /// The peer sends no more, and takes no more.
    end: PeersEnd,
    reset: PeersEnd,
    /// The time of the next look, and the pause before it.
    pub look: Option<Instant>,
    pub pause: Duration,
    /// The pump's list of work has the mirror.
    pub is_listed: bool,
}

fn tune(far_end: BorrowedFd<'_>, is_tcp: bool) {
    set_number(far_end, SOL_SOCKET, libc::SO_OOBINLINE, 1);
    if is_tcp {
        set_number(far_end, IPPROTO_TCP, libc::TCP_NODELAY, 1);
        set_number(far_end, SOL_SOCKET, libc::SO_REUSEADDR, 1);
    }
}

impl Mirror {
    /// `far_end`: `None` for a socket that was never connected.
    fn new(inode: u64, ends: Option<Ends>, far_end: Option<OwnedFd>) -> Mirror {
        far_end.as_ref().inspect(|far_end| tune(far_end.as_fd(), ends.is_some()));
        Mirror {
            inode,
            ends,
            has_other_names: ends.is_none(),
            attempt: if far_end.is_some() { Attempt::Made } else { Attempt::Failed },
            far_end,
            events: EpollFlags::empty(),
            waits_for_acks: ends.is_some(),
            outbound: Outbound::default(),
            unwritten: Unwritten::default(),
            written: 0,
            read: 0,
            positions: Positions::default(),
            path: None,
            end: PeersEnd::None,
            reset: PeersEnd::None,
            look: None,
            pause: Duration::ZERO,
            is_listed: false,
        }
    }

    pub fn far_end(&self) -> Option<BorrowedFd<'_>> {
        self.far_end.as_ref().map(AsFd::as_fd)
    }

    /// Notes an option of the guest's socket.
    pub fn note_option(&mut self, option: &SocketOption) {
        if options::is(option, IPPROTO_TCP, libc::TCP_NODELAY) {
            self.waits_for_acks = option.value.iter().all(|&byte| byte == 0);
        }
    }

    pub fn note(&mut self, events: EpollFlags) {
        self.events |= events;
        self.outbound.is_readable |= events != EpollFlags::EPOLLOUT;
    }

    /// Passes on the result of the real socket's attempt to connect.
    pub fn connected(&mut self, errno: i32, network: &Network) {
        let (Attempt::Pending(next), Some(ends)) = (self.attempt, self.ends) else { return };
        if let Some(Err(error)) = Verdict::of(errno).map(|verdict| network.answer(ends, next, verdict)) {
            tracing::warn!(%error, "a guest does not learn of its connection");
        }
        self.attempt = if errno == 0 { Attempt::Made } else { Attempt::Failed };
    }

    pub fn push(&mut self, bytes: Vec<u8>) {
        self.unwritten.push(Part { bytes, ..Part::default() });
    }

    pub fn peer_sends_no_more(&mut self) {
        self.end = PeersEnd::Due;
    }

    pub fn peer_takes_no_more(&mut self) {
        self.reset = PeersEnd::Due;
    }

    pub fn confirm(&mut self, written: u64) {
        self.outbound.confirmed = written;
    }

    /// Gives the guest what the peer has sent, as far as there is room.
    pub fn write(&mut self, id: Id, outbox: &mut Vec<ToHome>) {
        let Some(far_end) = self.far_end.as_ref().map(AsFd::as_fd) else { return };
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        let written = self.unwritten.write(|_, rest| {
            let taken =
                self.positions.skip(rest.len()).map_or_else(|| send(far_end.as_raw_fd(), rest, flags), Ok);
            taken.inspect(|&count| self.written += count as u64)
        });
        match (written, self.ends) {
            (Ok(_), _) => {}
            (Err(_), None) => outbox.push(ToHome::ReadsNoMore(id)),
            // A send takes the error of a reset away.
            (Err(_), Some(_)) => self.outbound.is_reset = true,
        }
        if self.unwritten.is_empty() && self.end == PeersEnd::Due {
            let _ = socket::shutdown(far_end, libc::SHUT_WR);
            self.end = PeersEnd::Passed;
        }
        if self.reset == PeersEnd::Due {
            // The bytes before a reset can still be read, so they must be in the mirror. A guest that only writes would never learn of it.
            let has_arrived = || self.unwritten.is_empty() && socket::queued(far_end, true) == Ok(0);
            let is_ignored = self.outbound.sent > self.outbound.confirmed + MOST_AHEAD / 2;
            let passed = match self.ends {
                None => socket::shutdown(far_end, libc::SHUT_RD),
                Some(_) if has_arrived() || is_ignored => socket::connect(far_end, &address::UNSPECIFIED),
                Some(_) => return,
            };
            self.reset = passed.map_or(PeersEnd::Due, |()| PeersEnd::Passed);
        }
    }

    /// Whether the far end may have bytes for which home has room.
    pub fn may_read(&self) -> bool {
        let Outbound { is_readable, has_ended, sent, confirmed, .. } = self.outbound;
        is_readable && !has_ended && (sent < confirmed + MOST_AHEAD || self.reset == PeersEnd::Due)
    }

    /// Whether the guest may have closed the mirror without home knowing all. Bytes may wait for room there.
    pub fn may_hold_last_bytes(&self) -> bool {
        self.outbound.is_readable && !self.may_read() || self.may_be_closed()
    }

    /// Passes on the next bytes that the guest has written, or their end. Returns their number.
    pub fn read(&mut self, id: Id, room: &mut [u8], outbox: &mut Vec<ToHome>) -> usize {
        let is_connected =
            self.attempt == Attempt::Made && (self.ends.is_none() || self.reset != PeersEnd::Passed);
        let (Some(far_end), true) =
            (self.far_end.as_ref().map(AsFd::as_fd), is_connected && !self.outbound.has_ended)
        else {
            self.outbound.is_readable = false;
            return 0;
        };
        // A read ends before an urgent byte.
        let is_urgent = self.events.contains(EpollFlags::EPOLLPRI) && socket::is_at_mark(far_end);
        let (most, mut control) = (if is_urgent { 1 } else { PART }, nix::cmsg_space!(UnixCredentials));
        let mut parts = [IoSliceMut::new(&mut room[..most])];
        let got = recvmsg::<()>(far_end.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_DONTWAIT)
            .map(|got| {
                let writer = got.cmsgs().ok().and_then(|mut all| all.next());
                (
                    got.bytes,
                    if let Some(ControlMessageOwned::ScmCredentials(writer)) = writer {
                        Some(writer)
                    } else {
                        None
                    },
                )
            });
        let (count, writer) = match got {
            Ok(got @ (1.., _)) => got,
            Err(Errno::EAGAIN) => {
                self.outbound.is_readable = false;
                return 0;
            }
            ended => {
                self.outbound.has_ended = true;
                self.outbound.is_reset |= ended.is_err();
                // The far end of a Unix stream also ends when the peer takes no more.
                outbox.extend(
                    (!self.outbound.is_reset && self.reset == PeersEnd::None).then_some(ToHome::End(id)),
                );
                return 0;
            }
        };
        if self.waits_for_acks {
            // The far end would delay its acknowledgement, as most writes fill none of its large segments.
            set_number(far_end, IPPROTO_TCP, libc::TCP_QUICKACK, 1);
        }
        // A short read of TCP has taken all, and each further byte brings an event.
        let is_special =
            self.events.intersects(EpollFlags::EPOLLPRI | EpollFlags::EPOLLRDHUP | EpollFlags::EPOLLERR);
        self.outbound.is_readable = count == PART || is_special || self.ends.is_none();
        self.outbound.sent += count as u64;
        let writer = writer.map(|writer| (self.pid_at_home(writer.pid()), (writer.uid(), writer.gid())));
        if self.reset == PeersEnd::None {
            outbox.push(ToHome::Data(id, Part { bytes: room[..count].to_vec(), is_urgent, writer }));
        }
        count
    }

    fn pid_at_home(&mut self, pid: i32) -> i32 {
        if self.outbound.writer.0 != pid {
            self.outbound.writer = (pid, linux::namespaces::inner_id(pid).unwrap_or(0));
        }
        self.outbound.writer.1
    }

    /// Whether the guest may have closed the mirror, of which no further event would tell.
    pub fn may_be_closed(&self) -> bool {
        self.outbound.has_ended
            || self.attempt != Attempt::Made
            || self.ends.is_some() && self.reset == PeersEnd::Passed
    }

    /// Whether the mirror has reset its connection, and home has all bytes before that.
    pub fn is_reset(&self) -> bool {
        self.outbound.has_ended && self.outbound.is_reset
    }

    /// The first and the longest pause before the next look. `None`: no look is needed.
    pub fn pauses(&self) -> Option<[Duration; 2]> {
        let unread = self.given() - self.read;
        if unread >= PRESSING && self.reset != PeersEnd::Passed || self.reset == PeersEnd::Due {
            return Some(SOON);
        }
        // A close is seen in two steps, of which the far end notices only the first.
        self.may_be_closed().then_some([SOON[0], LATER[1]]).or((unread > 0).then_some(LATER))
    }

    /// The bytes from home that the mirror has got, or that are on their way to it.
    fn given(&self) -> u64 {
        self.written + self.positions.ahead
    }

    /// The bytes from home among so many that a mirror's kernel has received. The peer's end is one of the latter, but is never counted as unread.
    fn arrived(&self, counted: u64) -> u64 {
        self.positions.relayed(counted).min(if self.end == PeersEnd::Passed {
            self.given()
        } else {
            u64::MAX
        })
    }

    /// Whether enough bytes are unconfirmed that a look should not wait for its time.
    pub fn is_far_ahead(&self) -> bool {
        self.written - self.read >= PART as u64 / 4
    }

    /// Tells home what the guest has read. `false`: the kernel lists no such socket with a descriptor. A dead one may have one too.
    pub fn look_at(&mut self, id: Id, network: &Network, outbox: &mut Vec<ToHome>) -> bool {
        let is_drained = || self.far_end().is_some_and(|far_end| socket::queued(far_end, true) == Ok(0));
        let (is_open, read) = match self.ends {
            None if is_drained() && !self.events.contains(EpollFlags::EPOLLRDHUP) => {
                (true, Some(self.written))
            }
            None => {
                let found = network.finder.unix(self.inode as u32);
                (found.is_some(), found.map(|found| self.written.saturating_sub(found.incoming.into())))
            }
            Some(Ends { local, peer, .. }) => {
                let find = || {
                    network.finder.tcp(local, peer).filter(|(found, _)| u64::from(found.ino) == self.inode)
                };
                // The kernel takes the two counts at different moments, so the one of the received bytes must be from an earlier answer.
                let received = if is_drained() {
                    Some(self.given())
                } else {
                    find().map(|(_, counts)| self.arrived(counts.received))
                };
                let unread = find().map(|(found, _)| u64::from(found.incoming));
                received.inspect(|&received| self.catch_up_with(received));
                (
                    unread.is_some(),
                    received.zip(unread).map(|(received, unread)| received.saturating_sub(unread)),
                )
            }
        };
        read.inspect(|&read| self.tell_read(id, read, outbox));
        is_open
    }

    fn tell_read(&mut self, id: Id, read: u64, outbox: &mut Vec<ToHome>) {
        if read.min(self.written) > self.read {
            self.read = read.min(self.written);
            outbox.push(ToHome::Read(id, self.read));
            self.pause = Duration::ZERO;
        }
    }

    /// Passes on all that the far end has, whatever room home has.
    fn read_all(&mut self, id: Id, room: &mut [u8], outbox: &mut Vec<ToHome>) -> Result<(), Errno> {
        let wanted = (libc::POLLIN | libc::POLLPRI | libc::POLLRDHUP) as u16;
        if let Some(events @ 1..) = self.far_end().map(|far_end| events_now(far_end, wanted)).transpose()? {
            self.note(EpollFlags::from_bits_truncate(events.into()));
            while self.outbound.is_readable && self.read(id, room, outbox) > 0 {}
        }
        Ok(())
    }

    /// Whether a mirror that was paired may have bytes left to send again. Passes on those that have come.
    pub fn owes_bytes(&mut self, id: Id, room: &mut [u8], outbox: &mut Vec<ToHome>) -> bool {
        self.read_all(id, room, outbox).is_ok() && !self.may_be_closed()
    }

    pub fn was_paired(&self) -> bool {
        self.positions.were_paired
    }

    /// Passes on all that a guest has written, whatever room home has. `mirror`: a descriptor of the frozen guest's socket, or `None` if
    /// it is closed.
    pub fn flush(
        &mut self,
        id: Id,
        mirror: Option<BorrowedFd<'_>>,
        room: &mut [u8],
        outbox: &mut Vec<ToHome>,
    ) -> Result<(), Errno> {
        let begun = Instant::now();
        loop {
            let has_sent_all = match mirror {
                _ if self.ends.is_none() || self.may_be_closed() => true,
                Some(mirror) => socket::queued(mirror, true)? == 0 || tcp_state(mirror) == state::CLOSE,
                None => false,
            };
            self.read_all(id, room, outbox)?;
            if has_sent_all || self.far_end.is_none() {
                return Ok(());
            }
            if begun.elapsed() > FLUSH_LIMIT {
                return Err(Errno::ETIMEDOUT);
            }
            // Each of these options makes the kernel send at once what it holds back.
            self.far_end().inspect(|&far_end| set_number(far_end, IPPROTO_TCP, libc::TCP_QUICKACK, 1));
            if let Some(mirror) = mirror {
                set_number(mirror, IPPROTO_TCP, libc::TCP_NODELAY, 1);
                set_number(mirror, IPPROTO_TCP, libc::TCP_NODELAY, (!self.waits_for_acks).into());
            }
            std::thread::yield_now();
        }
    }

    /// The bytes that a frozen guest has read of this socket.
    fn read_of(&self, mirror: BorrowedFd<'_>) -> Result<u64, Errno> {
        let received = || if self.ends.is_some() { socket::received(mirror) } else { Some(self.written) };
        loop {
            let (before, unread) = (received(), socket::queued(mirror, false)?);
            if received() == before {
                return Ok(self.arrived(before.ok_or(Errno::EPROTO)?).saturating_sub(unread as u64));
            }
        }
    }

    /// Whether the real socket has, or has had, all that a frozen guest has read.
    pub fn is_behind_home(&self, mirror: impl FnOnce() -> Option<OwnedFd>) -> bool {
        let has_all =
            !self.positions.were_paired || self.end != PeersEnd::None || self.reset != PeersEnd::None;
        has_all
            || mirror()
                .is_none_or(|mirror| self.read_of(mirror.as_fd()).is_ok_and(|read| read <= self.written))
    }

    /// Tells home exactly what a frozen guest has read of this socket, and what else it has done with it.
    pub fn report(&mut self, id: Id, mirror: BorrowedFd<'_>, outbox: &mut Vec<ToHome>) -> Result<(), Errno> {
        if self.read < self.written {
            self.tell_read(id, self.read_of(mirror)?, outbox);
        }
        let events = events_now(mirror, libc::POLLRDHUP as u16)?;
        let has = |event: i16| events & event as u16 != 0;
        let was_given_error =
            self.attempt == Attempt::Failed || self.ends.is_some() && self.reset == PeersEnd::Passed;
        if was_given_error && has(libc::POLLHUP) && !has(libc::POLLERR) {
            outbox.push(ToHome::TookError(id));
        } else if !was_given_error && has(libc::POLLRDHUP) && self.end == PeersEnd::None {
            outbox.push(ToHome::ReadsNoMore(id));
        }
        Ok(())
    }

    /// Tells home that the guests have closed the mirror.
    pub fn close(mut self, id: Id, outbox: &mut Vec<ToHome>) {
        let has_error = self
            .far_end()
            .is_some_and(|far_end| events_now(far_end, 0).is_ok_and(|all| all & libc::POLLERR as u16 != 0));
        let resets =
            self.reset == PeersEnd::None && (self.outbound.is_reset || has_error || self.is_bypassing());
        if !resets {
            // A real socket with unread bytes would reset its connection.
            self.tell_read(id, self.written, outbox);
        }
        outbox.push(ToHome::Close { id, resets });
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        // Without a reset, the kernel would keep one of the two ends for a minute.
        if let Some(far_end) = self.far_end().filter(|_| self.ends.is_some()) {
            let _ = socket::connect(far_end, &address::UNSPECIFIED);
        }
    }
}
