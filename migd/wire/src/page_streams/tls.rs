//! TLS over a blocking socket, for much data in one direction.
//!
//! When rustls reads a socket itself, it does so in pieces of 4 KiB. Here it gets what a large buffer has,
//! and nothing is copied that need not be.

use crate::link::{HANDSHAKE_LIMIT, endure};
use linux::socket;
use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;

/// How much is read from the socket at once, bytes.
const INCOMING: usize = 256 << 10;

/// How much is encrypted at once, bytes: it stays in the cache until it is written.
const OUTGOING: usize = 64 << 10;

/// A writer waits while more than this has not been sent, bytes (`TCP_NOTSENT_LOWAT`: not in tcp(7), but in
/// the kernel's ip-sysctl.rst). Otherwise megabytes are in the kernel's buffer before anybody notices that
/// the link is slow.
const UNSENT: u32 = 256 << 10;

/// Largest content of a record (RFC 8446, 5.1).
const RECORD: usize = 16 << 10;

/// More than the header, type and tag of a record take.
const AROUND: usize = 64;

enum Session {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// One end of a TLS connection.
pub struct TlsStream {
    socket: TcpStream,
    session: Session,
    incoming: Vec<u8>,
    /// The part of `incoming` that is not read yet: from here to `to`.
    from: usize,
    to: usize,
    outgoing: Vec<u8>,
    /// Bytes of `outgoing` that wait to be written.
    queued: usize,
    /// Contents of a record that did not fit into the reader's buffer.
    rest: Vec<u8>,
    taken: usize,
}

/// Where the contents of records go: into `out`, and what does not fit into `rest`.
struct Wanted<'a> {
    out: &'a mut [u8],
    filled: usize,
    rest: &'a mut Vec<u8>,
}

impl Wanted<'_> {
    fn take(&mut self, bytes: &[u8]) {
        let n = bytes.len().min(self.out.len() - self.filled);
        self.out[self.filled..self.filled + n].copy_from_slice(&bytes[..n]);
        self.filled += n;
        self.rest.extend_from_slice(&bytes[n..]);
    }
}

/// The next step of a session.
enum Next {
    Again,
    /// The session needs more from the peer to go on.
    Read,
    /// Data can be sent, and everything that has come is dealt with.
    Open,
    Closed,
}

impl TlsStream {
    /// Makes a connection as the side that dials.
    pub fn connect(
        socket: TcpStream,
        config: Arc<rustls::ClientConfig>,
        name: ServerName<'static>,
    ) -> io::Result<TlsStream> {
        let session = UnbufferedClientConnection::new(config, name).map_err(io::Error::other)?;
        TlsStream::shake(socket, Session::Client(session))
    }

    /// Makes a connection as the side that accepts.
    pub fn accept(socket: TcpStream, config: Arc<rustls::ServerConfig>) -> io::Result<TlsStream> {
        let session = UnbufferedServerConnection::new(config).map_err(io::Error::other)?;
        TlsStream::shake(socket, Session::Server(session))
    }

    fn shake(socket: TcpStream, session: Session) -> io::Result<TlsStream> {
        socket.set_nonblocking(false)?;
        socket.set_nodelay(true)?;
        endure(socket.as_fd());
        let most = UNSENT.to_ne_bytes();
        socket::set_option(socket.as_fd(), libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, &most)?;
        socket.set_read_timeout(Some(HANDSHAKE_LIMIT))?;
        socket.set_write_timeout(Some(HANDSHAKE_LIMIT))?;
        let mut stream = TlsStream {
            socket,
            session,
            incoming: vec![0; INCOMING],
            from: 0,
            to: 0,
            outgoing: vec![0; OUTGOING + (OUTGOING / RECORD + 1) * AROUND],
            queued: 0,
            rest: Vec::new(),
            taken: 0,
        };
        loop {
            let mut nothing = Vec::new();
            let mut wanted = Wanted { out: &mut [], filled: 0, rest: &mut nothing };
            let next = stream.step(&mut wanted)?;
            // Some contents may have come with the end of the handshake.
            stream.rest.append(&mut nothing);
            match next {
                Next::Again => {}
                Next::Read if stream.fill()? > 0 => {}
                Next::Read | Next::Closed => return Err(io::ErrorKind::UnexpectedEof.into()),
                Next::Open => break,
            }
        }
        stream.socket.set_read_timeout(None)?;
        stream.socket.set_write_timeout(None)?;
        Ok(stream)
    }

    /// Another handle of the socket, by which the connection can be ended.
    pub fn socket(&self) -> io::Result<TcpStream> {
        self.socket.try_clone()
    }

    /// Bytes written that the link has not taken yet.
    pub fn unsent(&self) -> io::Result<usize> {
        Ok(socket::unsent(self.socket.as_fd())?)
    }

    /// How much the peer gets by this connection when there is something to send, bytes a second, if that is known.
    pub fn delivered_per_sec(&self) -> Option<f64> {
        socket::delivered_per_sec(self.socket.as_fd()).map(|rate| rate as f64)
    }

    fn step(&mut self, wanted: &mut Wanted<'_>) -> io::Result<Next> {
        let bytes = &mut self.incoming[self.from..self.to];
        let (discard, next) = match &mut self.session {
            Session::Client(session) => {
                let UnbufferedStatus { discard, state, .. } = session.process_tls_records(bytes);
                let state = state.map_err(io::Error::other)?;
                (discard, follow(state, &mut self.socket, &mut self.outgoing, &mut self.queued, wanted))
            }
            Session::Server(session) => {
                let UnbufferedStatus { discard, state, .. } = session.process_tls_records(bytes);
                let state = state.map_err(io::Error::other)?;
                (discard, follow(state, &mut self.socket, &mut self.outgoing, &mut self.queued, wanted))
            }
        };
        self.from += discard;
        next
    }

    /// Reads what the socket has; 0: the peer has closed.
    fn fill(&mut self) -> io::Result<usize> {
        if self.from == self.to {
            (self.from, self.to) = (0, 0);
        } else if self.to == self.incoming.len() {
            self.incoming.copy_within(self.from..self.to, 0);
            (self.from, self.to) = (0, self.to - self.from);
        }
        loop {
            match self.socket.read(&mut self.incoming[self.to..]) {
                Ok(n) => {
                    self.to += n;
                    return Ok(n);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

/// Does what the session's state asks for.
fn follow<Data>(
    state: ConnectionState<'_, '_, Data>,
    socket: &mut TcpStream,
    outgoing: &mut Vec<u8>,
    queued: &mut usize,
    wanted: &mut Wanted<'_>,
) -> io::Result<Next> {
    match state {
        ConnectionState::ReadTraffic(mut traffic) => {
            while let Some(record) = traffic.next_record() {
                wanted.take(record.map_err(io::Error::other)?.payload);
            }
            Ok(Next::Again)
        }
        ConnectionState::EncodeTlsData(mut data) => loop {
            match data.encode(&mut outgoing[*queued..]) {
                Ok(n) => {
                    *queued += n;
                    return Ok(Next::Again);
                }
                Err(EncodeError::InsufficientSize(size)) => {
                    outgoing.resize(*queued + size.required_size, 0);
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        },
        ConnectionState::TransmitTlsData(data) => {
            socket.write_all(&outgoing[..*queued])?;
            *queued = 0;
            data.done();
            Ok(Next::Again)
        }
        ConnectionState::BlockedHandshake => Ok(Next::Read),
        ConnectionState::WriteTraffic(_) => Ok(Next::Open),
        ConnectionState::PeerClosed | ConnectionState::Closed => Ok(Next::Closed),
        _ => Err(io::Error::other("the peer sends what was not agreed on")),
    }
}

impl Read for TlsStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.taken < self.rest.len() {
            let n = out.len().min(self.rest.len() - self.taken);
            out[..n].copy_from_slice(&self.rest[self.taken..self.taken + n]);
            self.taken += n;
            return Ok(n);
        }
        let mut rest = std::mem::take(&mut self.rest);
        rest.clear();
        self.taken = 0;
        let mut wanted = Wanted { out, filled: 0, rest: &mut rest };
        let result = loop {
            match self.step(&mut wanted) {
                Ok(Next::Again) if wanted.filled > 0 => break Ok(wanted.filled),
                Ok(Next::Again) => {}
                Ok(Next::Closed) => break Ok(0),
                Ok(Next::Read | Next::Open) => match self.fill() {
                    Ok(0) => break Ok(0),
                    Ok(_) => {}
                    Err(error) => break Err(error),
                },
                Err(error) => break Err(error),
            }
        };
        self.rest = rest;
        result
    }
}

impl Write for TlsStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(OUTGOING)];
        let encrypted = match &mut self.session {
            Session::Client(session) => {
                encrypt(session.process_tls_records(&mut []), part, &mut self.outgoing)
            }
            Session::Server(session) => {
                encrypt(session.process_tls_records(&mut []), part, &mut self.outgoing)
            }
        };
        self.socket.write_all(&self.outgoing[..encrypted?])?;
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn encrypt<Data>(
    status: UnbufferedStatus<'_, '_, Data>,
    part: &[u8],
    outgoing: &mut [u8],
) -> io::Result<usize> {
    match status.state.map_err(io::Error::other)? {
        ConnectionState::WriteTraffic(mut traffic) => {
            traffic.encrypt(part, outgoing).map_err(io::Error::other)
        }
        _ => Err(io::ErrorKind::NotConnected.into()),
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::link::tests::{configs, connection};

    /// Both ends of a connection, the dialling one first.
    pub fn pair() -> (TlsStream, TlsStream) {
        let ((client, server), (socket, accepted)) = (configs(), connection());
        let accepted = std::thread::spawn(move || TlsStream::accept(accepted, server).expect("shakes hands"));
        let dialled = TlsStream::connect(socket, client, cluster_key::server_name()).expect("shakes hands");
        (dialled, accepted.join().expect("accepts"))
    }

    #[test]
    fn what_is_written_is_read_in_both_directions() {
        let (mut dialled, mut accepted) = pair();
        let bytes: Vec<u8> = (0..3_000_001u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        for _ in 0..2 {
            let sent = bytes.clone();
            let writing = std::thread::spawn(move || {
                dialled.write_all(&sent[..77]).expect("written");
                dialled.write_all(&sent[77..]).expect("written");
                dialled
            });
            let mut got = vec![0; bytes.len()];
            let (first, second) = got.split_at_mut(1000);
            accepted.read_exact(first).expect("read");
            accepted.read_exact(second).expect("read");
            assert!(got == bytes);
            (dialled, accepted) = (accepted, writing.join().expect("ends"));
        }
        drop(dialled);
        assert_eq!(accepted.read(&mut [0; 8]).expect("an end"), 0);
    }
}
