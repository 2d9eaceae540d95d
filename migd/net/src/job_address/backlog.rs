//! Connections from others that wait to be accepted.
//!
//! Such connections can be read only after accept(2), and get into a listener's queue only by a handshake. So the handshake is played again in the
//! closed namespace, with the data behind it. The listener has to choose the sequence number that the peer knows. It does so if the
//! SYN meets a socket in `TIME_WAIT`, whose last number it then goes on from (`tcp_timewait_state_process`, net/ipv4/tcp_minisocks.c).
//! Nothing sets the listener's clock, so such a connection goes on without time stamps.

use super::repair::{Defaults, Tcp, ends_of, settle, told_window};
use super::segments::{Ends, Injector};
use checkpoint::dump::sockets::options::SO_BUF_LOCK;
use checkpoint::image::own_address::{Connection, Window};
use checkpoint::inspect::sockets::internet::{events, state};
use etherparse::TcpOptionElement::{MaximumSegmentSize, SelectiveAcknowledgementPermitted, WindowScale};
use linux::{sock_diag, socket, socket_address as address};
use nix::errno::Errno;
use nix::poll::PollFlags;
use nix::sys::socket::{MsgFlags, recv};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

/// The distance from the last sequence number of a socket in `TIME_WAIT` to the first one of its successor.
const BEHIND_TIME_WAIT: u32 = 65_535 + 2;
/// The most data in one segment that is played again, bytes. With its headers, the kernel needs just 16 KiB for it.
const SEGMENT: usize = 15 << 10;

/// Listeners that take any handshake at once. Dropped, they are as they were.
pub struct Listeners(Vec<Listener>);

struct Listener {
    socket: OwnedFd,
    backlog: u32,
    /// `TCP_DEFER_ACCEPT`.
    deferral: i32,
    /// `SO_RCVBUF` and `SO_BUF_LOCK`.
    buffer: [i32; 2],
}

impl Listener {
    fn set(&self, backlog: u32, deferral: i32, buffer: i32) -> io::Result<()> {
        let socket = Tcp(self.socket.as_fd());
        socket.set(libc::TCP_DEFER_ACCEPT, deferral)?;
        // The kernel doubles the size (socket(7)).
        socket.set_general(libc::SO_RCVBUFFORCE, buffer / 2)?;
        socket.set_general(SO_BUF_LOCK, self.buffer[1])?;
        Ok(socket::listen(socket.0, backlog)?)
    }
}

impl Listeners {
    pub fn widen(sockets: Vec<OwnedFd>) -> io::Result<Listeners> {
        let mut all = Listeners(Vec::new());
        for socket in sockets {
            // A listener tells its backlog as `tcpi_sacked`.
            let [.., backlog] = Tcp(socket.as_fd()).words::<8>(libc::TCP_INFO)?;
            let deferral = Tcp(socket.as_fd()).get(libc::TCP_DEFER_ACCEPT)?;
            let [size, locks] = [libc::SO_RCVBUF, SO_BUF_LOCK]
                .map(|name| socket::number(socket.as_fd(), libc::SOL_SOCKET, name));
            let listener = all.0.push_mut(Listener { socket, backlog, deferral, buffer: [size?, locks?] });
            // Data that has filled a buffer may need more room in other segments.
            listener.set(u32::MAX, 0, size?.saturating_mul(4))?;
        }
        Ok(all)
    }

    /// Accepts and reads all connections, which end here in silence. `opening`: those whose peers have not finished the handshake.
    pub fn take(
        &self,
        opening: &BTreeSet<Ends>,
        defaults: &Defaults,
        taken: &mut Vec<Connection>,
    ) -> io::Result<()> {
        for Listener { socket, .. } in &self.0 {
            while events(socket.as_fd()).contains(PollFlags::POLLIN) {
                let accepted = socket::accept(socket.as_fd())?;
                let read = |name: Result<Vec<u8>, Errno>| address::read(&name.ok()?);
                // A connection that its peer has reset has none.
                let Some((local, remote)) =
                    read(socket::name(accepted.as_fd())).zip(read(socket::peer_name(accepted.as_fd())))
                else {
                    continue;
                };
                let (ends, accepted) = (Ends { local, remote }, Tcp(accepted.as_fd()));
                // An urgent byte can be refused no more, so it stays in its place among the others.
                socket::set_option(accepted.0, libc::SOL_SOCKET, libc::SO_OOBINLINE, &1i32.to_ne_bytes())?;
                let mut connection = accepted.read_consuming(ends, defaults)?;
                (connection.is_opening, connection.options) = (opening.contains(&ends), Vec::new());
                taken.push(connection);
                accepted.begin_repair()?;
            }
        }
        Ok(())
    }

    /// Plays the handshakes and the data of connections again.
    pub fn put(&self, connections: &[Connection], peer: &Injector) -> io::Result<()> {
        connections.iter().try_for_each(|connection| shake_hands(connection, peer))?;
        let mut missing = BTreeMap::from_iter(
            connections.iter().filter(|one| !one.is_opening).map(|one| (ends_of(one), (one, 0))),
        );
        // A socket takes only as much as its window, which grows with what it has got.
        settle(|| {
            for (connection, arrived) in missing.values() {
                send_data(connection, *arrived, peer)?;
            }
            for socket in sock_diag::tcp_sockets(1 << state::ESTABLISHED | 1 << state::CLOSE_WAIT)? {
                let ends = Ends { local: socket.local(), remote: socket.remote() };
                let Some((connection, arrived)) = missing.get_mut(&ends) else { continue };
                *arrived = socket.incoming;
                if connection.incoming.first.wrapping_add(socket.incoming) == connection.incoming.next() {
                    missing.remove(&ends);
                }
            }
            Ok(missing.is_empty())
        })
    }
}

impl Drop for Listeners {
    fn drop(&mut self) {
        for listener in &self.0 {
            let _ = listener.set(listener.backlog, listener.deferral, listener.buffer[0]);
        }
    }
}

impl Tcp<'_> {
    /// Like [`Tcp::read`], for a socket that nobody else has. Only reading gets past the mark of an urgent byte.
    fn read_consuming(self, ends: Ends, defaults: &Defaults) -> io::Result<Connection> {
        let (mut data, mut room) = (Vec::new(), [0; SEGMENT]);
        while let Ok(length @ 1..) = recv(self.0.as_raw_fd(), &mut room, MsgFlags::MSG_DONTWAIT) {
            data.extend_from_slice(&room[..length]);
        }
        let mut connection = self.read(ends, false, defaults)?;
        connection.incoming.first = connection.incoming.first.wrapping_sub(data.len() as u32);
        connection.incoming.data = data;
        Ok(connection)
    }
}

/// Leaves a socket in `TIME_WAIT` for the connection, and sends its SYN.
fn shake_hands(connection: &Connection, peer: &Injector) -> io::Result<()> {
    let (ends, terms) = (ends_of(connection), connection.terms);
    let (ours, theirs) =
        (connection.outgoing.first.wrapping_sub(1), connection.incoming.first.wrapping_sub(1));
    let (our_end, their_end) = (ours.wrapping_sub(BEHIND_TIME_WAIT + 1), theirs.wrapping_sub(2));
    let earlier = socket::make(address::family(ends.local), libc::SOCK_STREAM, 0)?;
    let earlier = Tcp(earlier.as_fd());
    earlier.bind(ends, [our_end, their_end])?;
    earlier.connect(ends)?;
    earlier.set_window(Window {
        snd_wl1: their_end,
        snd_wnd: 1,
        max_window: 1,
        rcv_wnd: 1,
        rcv_wup: their_end,
    })?;
    socket::shutdown(earlier.0, libc::SHUT_WR)?;
    let mut end = ends.header(their_end, Some(our_end.wrapping_add(1)), 1);
    end.fin = true;
    peer.send(ends, end, &[])?;
    settle(|| Ok(earlier.state()? == state::CLOSE))?;

    let mut options = vec![MaximumSegmentSize(terms.mss)];
    options.extend(terms.scales.map(|(shift, _)| WindowScale(shift)));
    options.extend(terms.has_sack.then_some(SelectiveAcknowledgementPermitted));
    let mut syn = ends.header(theirs, None, u16::try_from(connection.window.snd_wnd).unwrap_or(u16::MAX));
    syn.syn = true;
    syn.set_options(&options).map_err(io::Error::other)?;
    peer.send(ends, syn, &[])
}

/// Ends the handshake, and sends what the peer has sent behind the first `arrived` bytes.
fn send_data(connection: &Connection, arrived: u32, peer: &Injector) -> io::Result<()> {
    let (ends, incoming) = (ends_of(connection), &connection.incoming);
    let header = |offset: usize| {
        ends.header(
            incoming.first.wrapping_add(offset as u32),
            Some(connection.outgoing.first),
            told_window(connection),
        )
    };
    peer.send(ends, header(arrived as usize), &[])?;
    for offset in (arrived as usize..incoming.data.len()).step_by(SEGMENT) {
        peer.send(ends, header(offset), &incoming.data[offset..incoming.data.len().min(offset + SEGMENT)])?;
    }
    let mut end = header(incoming.data.len());
    end.fin = true;
    if incoming.is_ended { peer.send(ends, end, &[]) } else { Ok(()) }
}

/// Finishes handshakes whose last segment has not come, so that their connections can be accepted. The namespace must still send.
///
/// The kernel answers a segment outside of the window with both sequence numbers (`tcp_check_req`), which does the peer no harm.
pub fn finish_handshakes(opening: &BTreeSet<Ends>, peer: &Injector) -> io::Result<()> {
    let sent = socket::make(libc::AF_PACKET, libc::SOCK_DGRAM, (libc::ETH_P_ALL as u16).to_be().into())?;
    let (mut unknown, mut packet) = (opening.clone(), [0; 256]);
    let finished = settle(|| {
        for ends in unknown.clone() {
            // One of the two is outside.
            [0, 1 << 31]
                .into_iter()
                .try_for_each(|sequence| peer.send(ends, ends.header(sequence, None, 0), &[0]))?;
            while let Ok(length) = recv(sent.as_raw_fd(), &mut packet, MsgFlags::MSG_DONTWAIT) {
                if let Some((ends, answer)) = Ends::of_sent(&packet[..length])
                    && unknown.remove(&ends)
                    && !answer.rst
                {
                    let next = answer.sequence_number.wrapping_add(answer.syn.into());
                    peer.send(ends, ends.header(answer.acknowledgment_number, Some(next), u16::MAX), &[])?;
                }
            }
        }
        if !unknown.is_empty() {
            // A handshake may have timed out meanwhile.
            let left = sock_diag::tcp_sockets(1 << state::SYN_RECV)?;
            unknown.retain(|ends| {
                left.iter().any(|one| (one.local(), one.remote()) == (ends.local, ends.remote))
            });
        }
        Ok(unknown.is_empty())
    });
    // Closing a packet socket waits for all CPUs.
    let _ = linux::threads::spawn("tap", move || drop(sent));
    finished
}
