//! Reads one TCP connection in a closed namespace, and rebuilds it in another (`TCP_REPAIR`, net/ipv4/tcp.c).
//!
//! Repair mode sets the numbers and queues of an established connection. The rest is reached as the kernel would reach it, by
//! segments that seem to come from the peer: the states of a close, and a round-trip time. Without that time, the first packet that is
//! lost after a move would be sent again after three seconds (`tcp_init_metrics`).

use super::segments::{Ends, Injector};
use checkpoint::dump::sockets::options::{self, SO_BUF_LOCK};
use checkpoint::image::own_address::{Connection, Stream, Terms, Window};
use checkpoint::image::sockets::SocketOption;
use checkpoint::inspect::sockets::internet::state;
use etherparse::TcpOptionElement::{Noop, Timestamp};
use linux::socket_message::send;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::socket::{MsgFlags, recv};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::Duration;

/// The queues of `TCP_REPAIR_QUEUE`.
const NO_QUEUE: i32 = 0;
const RECEIVE_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
/// `TCP_REPAIR_OFF_NO_WP`: repair mode ends without a probe to the peer.
const OFF_QUIETLY: i32 = -1;
/// The longest wait for the kernel to take a segment that was sent through the loopback device.
const LIMIT: Duration = Duration::from_secs(1);
/// A peer within this round-trip time counts as near, µs.
const NEAR_US: u32 = 10_000;

/// Waits until the kernel has done what a segment asks of it, which it mostly has at once.
pub fn settle(is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    super::wait_until(LIMIT, is_done)
}

pub fn ends_of(connection: &Connection) -> Ends {
    Ends { local: connection.local, remote: connection.remote }
}

/// The peer's window as the header of a segment tells it.
pub fn told_window(connection: &Connection) -> u16 {
    let shift = connection.terms.scales.map_or(0, |(shift, _)| shift.min(14));
    u16::try_from(connection.window.snd_wnd >> shift).unwrap_or(u16::MAX)
}

/// The options that new sockets have, which an image leaves out.
pub struct Defaults([Vec<SocketOption>; 2]);

impl Defaults {
    pub fn read() -> Defaults {
        let of = |family| {
            socket::make(family, libc::SOCK_STREAM, 0)
                .map(|new| options::of_internet(new.as_fd(), family, libc::SOCK_STREAM))
        };
        Defaults([libc::AF_INET, libc::AF_INET6].map(|family| of(family).unwrap_or_default()))
    }

    fn differences(&self, copy: BorrowedFd<'_>, family: i32) -> Vec<SocketOption> {
        let usual = &self.0[usize::from(family == libc::AF_INET6)];
        let is_needed = |(place, option): &(usize, SocketOption)| match (option.level, option.name) {
            // A repair changes these.
            (libc::SOL_SOCKET, libc::SO_SNDBUF | libc::SO_RCVBUF | SO_BUF_LOCK | libc::SO_REUSEADDR) => true,
            // These count only for the handshake.
            (libc::IPPROTO_TCP, libc::TCP_MAXSEG | libc::TCP_FASTOPEN_CONNECT) => false,
            _ => usual.get(*place) != Some(option),
        };
        let all = options::of_internet(copy, family, libc::SOCK_STREAM).into_iter().enumerate();
        all.filter(is_needed).map(|(_, option)| option).collect()
    }
}

/// A TCP socket.
#[derive(Clone, Copy)]
pub struct Tcp<'a>(pub BorrowedFd<'a>);

impl Tcp<'_> {
    pub fn set(self, name: i32, value: i32) -> io::Result<()> {
        Ok(socket::set_option(self.0, libc::IPPROTO_TCP, name, &value.to_ne_bytes())?)
    }

    pub fn get(self, name: i32) -> io::Result<i32> {
        Ok(socket::number(self.0, libc::IPPROTO_TCP, name)?)
    }

    pub fn set_general(self, name: i32, value: i32) -> io::Result<()> {
        Ok(socket::set_option(self.0, libc::SOL_SOCKET, name, &value.to_ne_bytes())?)
    }

    fn set_words(self, name: i32, words: &[u32]) -> io::Result<()> {
        let bytes = Vec::from_iter(words.iter().flat_map(|word| word.to_ne_bytes()));
        Ok(socket::set_option(self.0, libc::IPPROTO_TCP, name, &bytes)?)
    }

    /// The first `N` words of an option.
    pub fn words<const N: usize>(self, name: i32) -> io::Result<[u32; N]> {
        let bytes = socket::option(self.0, libc::IPPROTO_TCP, name, 4 * N)?;
        let words = Vec::from_iter(bytes.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word)));
        Ok(words.try_into().map_err(|_| Errno::EPROTO)?)
    }

    pub fn state(self) -> io::Result<u8> {
        self.words(libc::TCP_INFO).map(|[first]| first.to_ne_bytes()[0])
    }

    fn family(self) -> io::Result<i32> {
        Ok(socket::number(self.0, libc::SOL_SOCKET, libc::SO_DOMAIN)?)
    }

    pub fn begin_repair(self) -> io::Result<()> {
        self.set(libc::TCP_REPAIR, 1)
    }

    /// Ends repair mode, which switches `SO_REUSEADDR` off.
    pub fn end_repair(self) -> io::Result<()> {
        self.set(libc::TCP_REPAIR, OFF_QUIETLY)
    }

    /// Chooses a queue. Returns the sequence number behind it.
    fn choose(self, queue: i32) -> io::Result<u32> {
        self.set(libc::TCP_REPAIR_QUEUE, queue)?;
        self.get(libc::TCP_QUEUE_SEQ).map(|number| number as u32)
    }

    /// The last bytes of the chosen queue.
    fn peek(self, length: usize, before: usize) -> io::Result<Vec<u8>> {
        if length == 0 {
            return Ok(Vec::new());
        }
        let mut data = vec![0; before + length];
        let found = recv(self.0.as_raw_fd(), &mut data, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT)?;
        Ok(data[found.checked_sub(length).ok_or(Errno::EPROTO)?..found].into())
    }

    /// Reads the connection, and leaves it as it is. `is_deaf`: it was shut down for receiving.
    pub fn read(self, ends: Ends, is_deaf: bool, defaults: &Defaults) -> io::Result<Connection> {
        let (options, filter) = (defaults.differences(self.0, self.family()?), socket::filter(self.0)?);
        let is_changed = |option: &&SocketOption| {
            option.level == libc::SOL_SOCKET && matches!(option.name, libc::SO_PEEK_OFF | libc::SO_REUSEADDR)
        };
        if options.iter().filter(is_changed).any(|option| option.name == libc::SO_PEEK_OFF) {
            self.set_general(libc::SO_PEEK_OFF, -1)?;
        }
        self.begin_repair()?;
        let read = self.read_in_repair(ends);
        self.set(libc::TCP_REPAIR_QUEUE, NO_QUEUE).and(self.end_repair())?;
        options.iter().filter(is_changed).try_for_each(|option| self.set_option(option))?;
        Ok(Connection { is_deaf, options, filter, ..read? })
    }

    fn read_in_repair(self, Ends { local, remote }: Ends) -> io::Result<Connection> {
        /// The first segment of the send queue is there as a whole, even if a part of it was acknowledged.
        const SEGMENT: usize = 512 << 10;
        // `struct tcp_info`. `TCPI_OPT_*` has bits for time stamps, selective acknowledgements and scales.
        let info: [u32; 18] = self.words(libc::TCP_INFO)?;
        let (now, [_, agreed, shifts, _]) = (info[0].to_ne_bytes()[0], info[1].to_ne_bytes());
        if now == state::CLOSE {
            // One of its timers has ended it just now.
            return Err(Errno::ENOTCONN.into());
        }
        let terms = Terms {
            mss: self.get(libc::TCP_MAXSEG)? as u16,
            scales: (agreed & 4 != 0).then_some((shifts & 15, shifts >> 4)),
            has_sack: agreed & 2 != 0,
            timestamp: (agreed & 1 != 0)
                .then(|| self.get(libc::TCP_TIMESTAMP))
                .transpose()?
                .map(|now| now as u32),
        };
        let stream = |next: u32, data: Vec<u8>, is_ended: bool| Stream {
            first: next.wrapping_sub(data.len() as u32 + u32::from(is_ended)),
            data,
            is_ended,
        };

        let next = self.choose(RECEIVE_QUEUE)?;
        let has_heard_end = matches!(now, state::CLOSE_WAIT | state::LAST_ACK | state::CLOSING);
        let incoming = stream(next, self.peek(socket::queued(self.0, false)?, 0)?, has_heard_end);

        let (is_opening, is_end_acknowledged) = (now == state::SYN_SENT, now == state::FIN_WAIT2);
        let is_ending = matches!(now, state::FIN_WAIT1 | state::LAST_ACK | state::CLOSING);
        let (length, unsent) = (socket::queued(self.0, true)?, socket::unsent(self.0)? as u32);
        // While the send queue is chosen, a timer would take unsent data for sent.
        let next = self.choose(SEND_QUEUE)?;
        let data = self.peek(length.saturating_sub(is_ending.into()), SEGMENT)?;
        let outgoing = stream(next, data, is_ending || is_end_acknowledged);

        let [snd_wl1, snd_wnd, max_window, rcv_wnd, rcv_wup] = self.words(libc::TCP_REPAIR_WINDOW)?;
        let window = Window { snd_wl1, snd_wnd, max_window, rcv_wnd, rcv_wup };
        let (rtt_us, is_deaf, options, filter) = (info[17], false, Vec::new(), Vec::new());
        Ok(Connection {
            local,
            remote,
            is_opening,
            outgoing,
            unsent,
            is_end_acknowledged,
            incoming,
            is_deaf,
            terms,
            window,
            rtt_us,
            options,
            filter,
        })
    }

    fn set_option(self, SocketOption { level, name, value }: &SocketOption) -> io::Result<()> {
        let size = value.first_chunk().map(|size| i32::from_ne_bytes(*size));
        // The kernel tells twice the size that was asked for (socket(7)).
        match (*level, *name, size) {
            (libc::SOL_SOCKET, libc::SO_SNDBUF, Some(size)) => {
                self.set_general(libc::SO_SNDBUFFORCE, size / 2)
            }
            (libc::SOL_SOCKET, libc::SO_RCVBUF, Some(size)) => {
                self.set_general(libc::SO_RCVBUFFORCE, size / 2)
            }
            _ => Ok(socket::set_option(self.0, *level, *name, value)?),
        }
    }

    pub fn set_window(
        self,
        Window { snd_wl1, snd_wnd, max_window, rcv_wnd, rcv_wup }: Window,
    ) -> io::Result<()> {
        self.set_words(
            libc::TCP_REPAIR_WINDOW,
            &[snd_wl1, snd_wnd, max_window.max(snd_wnd), rcv_wnd, rcv_wup],
        )
    }

    /// Begins the repair of a new socket: it gets its address, and the next sequence numbers that it sends and receives.
    pub fn bind(self, ends: Ends, [sent, received]: [u32; 2]) -> io::Result<()> {
        self.begin_repair()?;
        socket::bind(self.0, &address::write(self.family()?, ends.local).ok_or(Errno::EAFNOSUPPORT)?)?;
        for (queue, next) in [(RECEIVE_QUEUE, received), (SEND_QUEUE, sent)] {
            self.set(libc::TCP_REPAIR_QUEUE, queue)?;
            self.set(libc::TCP_QUEUE_SEQ, next as i32)?;
        }
        Ok(())
    }

    pub fn connect(self, ends: Ends) -> io::Result<()> {
        Ok(socket::connect(self.0, &address::write(self.family()?, ends.remote).ok_or(Errno::EAFNOSUPPORT)?)?)
    }

    fn write(self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            data = &data[send(self.0, data, &[], &[], None)?..];
        }
        Ok(())
    }

    /// Makes a new socket this connection. What it has never sent waits for [`wake`].
    pub fn rebuild(self, connection: &Connection, peer: &Injector) -> io::Result<()> {
        let is_early =
            |option: &&SocketOption| (option.level, option.name) == (libc::IPPROTO_IPV6, libc::IPV6_V6ONLY);
        connection.options.iter().filter(is_early).try_for_each(|option| self.set_option(option))?;
        if connection.is_opening {
            self.bind(ends_of(connection), [connection.outgoing.first.wrapping_sub(1), 0])?;
            self.end_repair()?;
        } else {
            self.establish(connection, peer)?;
            self.fill(connection, peer)?;
        }
        connection
            .options
            .iter()
            .filter(|option| !is_early(option))
            .try_for_each(|option| self.set_option(option))?;
        if !connection.filter.is_empty() {
            socket::attach_filter(self.0, &connection.filter)?;
        }
        Ok(())
    }

    /// Makes the connection with all that it has received. The peer acknowledges one byte that is made up, and so gives it a round-trip time.
    fn establish(self, connection: &Connection, peer: &Injector) -> io::Result<()> {
        /// The kinds of TCP's options, and the largest value of `TCP_MAXSEG`.
        const MSS: u32 = 2;
        const SCALES: u32 = 3;
        const SACK: u32 = 4;
        const TIMESTAMPS: u32 = 8;
        const LARGEST_MSS: u16 = 32_767;
        let Connection { outgoing, incoming, terms, .. } = connection;
        let (ends, room) =
            (ends_of(connection), |data: &[u8]| (data.len() + (256 << 10)).min(1 << 29) as i32);
        // Without time stamps the kernel measures the time itself, and would take a far peer for a near one.
        let made_up: &[u8] =
            if terms.timestamp.is_some() || connection.rtt_us < NEAR_US { &[0] } else { &[] };
        self.set_general(libc::SO_SNDBUFFORCE, room(&outgoing.data))?;
        self.set_general(libc::SO_RCVBUFFORCE, room(&incoming.data))?;
        self.bind(ends, [outgoing.first.wrapping_sub(made_up.len() as u32), incoming.first])?;
        // The kernel computes the size of its segments when it connects.
        self.set(libc::TCP_MAXSEG, terms.mss.clamp(88, LARGEST_MSS).into())?;
        self.connect(ends)?;
        self.set(libc::TCP_MAXSEG, 0)?;
        let (theirs, ours) = terms.scales.unwrap_or_default();
        let mut agreed = vec![MSS, terms.mss.into(), SCALES, u32::from(theirs) | u32::from(ours) << 16];
        agreed.extend(terms.has_sack.then_some([SACK, 0]).into_iter().flatten());
        agreed.extend(terms.timestamp.map(|_| [TIMESTAMPS, 0]).into_iter().flatten());
        self.set_words(libc::TCP_REPAIR_OPTIONS, &agreed)?;
        // The lowest bit chooses the clock's unit, and the clock must not go back.
        let clock = terms.timestamp.map(|then| then.wrapping_add(2) & !1);
        clock.map(|clock| self.set(libc::TCP_TIMESTAMP, clock as i32)).transpose()?;

        let next = incoming.behind_data();
        if !incoming.data.is_empty() {
            self.set(libc::TCP_REPAIR_QUEUE, RECEIVE_QUEUE)?;
            self.write(&incoming.data)?;
            self.set(libc::TCP_REPAIR_QUEUE, SEND_QUEUE)?;
        }
        self.set_window(Window {
            snd_wl1: next,
            snd_wnd: 1,
            rcv_wnd: 1,
            rcv_wup: next,
            ..connection.window
        })?;
        let mut answer = ends.header(next, Some(outgoing.first), 0);
        answer.fin = incoming.is_ended;
        match clock {
            Some(clock) => {
                // The kernel takes any later time stamp after one of 0 (`tcp_paws_check`).
                let sent = clock.wrapping_sub(connection.rtt_us / 1000);
                answer.set_options(&[Noop, Noop, Timestamp(0, sent)]).map_err(io::Error::other)?;
                self.write(made_up)?;
            }
            None => {
                self.end_repair().and_then(|()| self.write(made_up)).and_then(|()| self.begin_repair())?
            }
        }
        peer.send(ends, answer, &[])?;
        settle(|| {
            Ok(socket::queued(self.0, true)? == 0
                && (!incoming.is_ended || self.state()? == state::CLOSE_WAIT))
        })
    }

    /// Fills the send queue, and ends the repair. The peer's window ends where the unsent data begins.
    fn fill(self, connection: &Connection, peer: &Injector) -> io::Result<()> {
        let Connection { outgoing, incoming, unsent, .. } = connection;
        let in_flight =
            outgoing.next().wrapping_sub(outgoing.first).checked_sub(*unsent).ok_or(Errno::EINVAL)?;
        let (sent, waiting) = outgoing.data.split_at(outgoing.data.len().min(in_flight as usize));
        let window = Window { snd_wl1: incoming.next(), ..connection.window };
        self.set_window(Window { snd_wnd: in_flight, ..window })?;
        self.write(sent)?;
        if outgoing.is_ended && *unsent == 0 {
            socket::shutdown(self.0, libc::SHUT_WR)?;
        }
        if *unsent == 0 {
            self.set_window(Window { snd_wnd: window.snd_wnd.max(in_flight), ..window })?;
        }
        self.set(libc::TCP_REPAIR_QUEUE, NO_QUEUE).and(self.end_repair())?;
        self.write(waiting)?;
        if outgoing.is_ended && *unsent > 0 {
            socket::shutdown(self.0, libc::SHUT_WR)?;
        }
        if connection.is_end_acknowledged {
            let ends = ends_of(connection);
            peer.send(
                ends,
                ends.header(incoming.next(), Some(outgoing.next()), told_window(connection)),
                &[],
            )?;
            settle(|| Ok(self.state()? == state::FIN_WAIT2))?;
        }
        if connection.is_deaf && !incoming.is_ended {
            socket::shutdown(self.0, libc::SHUT_RD)?;
        }
        Ok(())
    }

    /// Has a rebuilt socket that was connecting send its SYN again.
    pub fn connect_again(self, ends: Ends) -> io::Result<()> {
        let flags = OFlag::from_bits_retain(fcntl(self.0, FcntlArg::F_GETFL)?);
        fcntl(self.0, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK))?;
        let begun = self.connect(ends);
        fcntl(self.0, FcntlArg::F_SETFL(flags))?;
        begun.or_else(
            |error| if error.raw_os_error() == Some(libc::EINPROGRESS) { Ok(()) } else { Err(error) },
        )
    }
}

/// The segment that gives a rebuilt connection the peer's whole window, if it has something to send.
pub fn wake(connection: &Connection) -> Option<(Ends, etherparse::TcpHeader)> {
    let (ends, Connection { incoming, outgoing, .. }) = (ends_of(connection), connection);
    (connection.unsent > 0)
        .then(|| (ends, ends.header(incoming.next(), Some(outgoing.first), told_window(connection))))
}
