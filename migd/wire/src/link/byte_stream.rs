//! The bytes of a link, which outlive the TCP connection that carries them.
//!
//! Each end keeps what it has sent until the peer confirms it. When a connection breaks or falls silent, home dials a
//! new one ([`super::reconnect`]), and both ends go on at the byte that the other has reached. TLS lies above this and
//! notices nothing.
//!
//! | the connection | meaning |
//! |---|---|
//! | ends in order | the other shepherd has ended |
//! | is reset | the same, unless a new connection is made within [`RESET_LIMIT`] |
//! | is silent, or fails otherwise | a cut: the link waits for as long as its patience lasts |

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::socket::{MsgFlags, send};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the reader looks whether a silent peer is lost.
pub const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Silence after a reset from which on the peer counts as ended. A firewall may reset the connection of a living peer,
/// whose guests have been paused by then.
pub const RESET_LIMIT: Duration = Duration::from_secs(3);

/// How often a writer that waits for room looks whether there is a new connection, ms.
const WRITER_LOOKS_MS: u8 = 50;

/// Most room that the backlog keeps while the link is idle, bytes.
const IDLE_ROOM: usize = 64 << 10;

/// Most replaced connections that are kept open.
const MOST_REPLACED: usize = 16;

/// How many bytes an end has written and read.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counts {
    pub written: u64,
    pub read: u64,
}

struct Sending {
    socket: Arc<TcpStream>,
    /// The bytes that the peer may still need.
    backlog: VecDeque<u8>,
    /// Positions in the stream: of the backlog's first byte, and of the first one that the socket has not taken.
    first: u64,
    written: u64,
    /// The error with which the socket has refused bytes.
    failure: Option<Errno>,
    /// The stream ends behind the backlog.
    is_finished: bool,
}

struct Receiving {
    socket: Arc<TcpStream>,
    /// Bytes of the stream that have come.
    read: u64,
    /// Bytes that this connection brings for the second time.
    repeated: u64,
    heard: Instant,
    /// A read has waited in vain since something was heard.
    has_waited: bool,
    /// The peer has sent something on this connection. The end of any other one says nothing: home may have given it
    /// up before it was taken here.
    is_proven: bool,
    failure: Option<Errno>,
    /// Connections that the peer may still use, and whose end it would take for the end of this shepherd.
    replaced: VecDeque<Arc<TcpStream>>,
    patience: Duration,
    /// Why nothing more will come.
    end: Option<String>,
}

/// Both directions of a link's bytes.
pub struct ByteStream {
    sending: Mutex<Sending>,
    receiving: Mutex<Receiving>,
    resumed: Condvar,
    /// Wakes a reader that is on standby ([`super::readers`]).
    wakeup: Epoll,
}

impl Sending {
    fn end(&self) -> u64 {
        self.first + self.backlog.len() as u64
    }

    fn drop_before(&mut self, position: u64) {
        let position = position.clamp(self.first, self.written);
        self.backlog.drain(..(position - self.first) as usize);
        self.first = position;
    }

    /// Gives the socket what it takes at once.
    fn write(&mut self) {
        while self.failure.is_none() && self.written < self.end() {
            let (at, (front, back)) = ((self.written - self.first) as usize, self.backlog.as_slices());
            let bytes = if at < front.len() { &front[at..] } else { &back[at - front.len()..] };
            match send(self.socket.as_raw_fd(), bytes, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL) {
                Ok(sent) => self.written += sent as u64,
                Err(Errno::EAGAIN | Errno::EINTR | Errno::ENOBUFS) => return,
                Err(errno) => self.failure = Some(errno),
            }
        }
        if self.is_finished && self.failure.is_none() {
            let _ = self.socket.shutdown(Shutdown::Write);
        }
    }
}

impl ByteStream {
    /// Goes on with a connection on which so many bytes have gone already.
    pub fn new(socket: TcpStream, so_far: Counts, patience: Duration) -> io::Result<ByteStream> {
        let (socket, wakeup) = (Arc::new(socket), Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?);
        socket.set_read_timeout(Some(LOOK_EVERY))?;
        wakeup.add(&socket, EpollEvent::new(EpollFlags::EPOLLONESHOT, 0))?;
        let sending = Sending {
            socket: Arc::clone(&socket),
            backlog: VecDeque::new(),
            first: so_far.written,
            written: so_far.written,
            failure: None,
            is_finished: false,
        };
        let receiving = Receiving {
            socket,
            read: so_far.read,
            repeated: 0,
            heard: Instant::now(),
            has_waited: false,
            is_proven: true,
            failure: None,
            replaced: VecDeque::new(),
            patience,
            end: None,
        };
        let (sending, receiving) = (Mutex::new(sending), Mutex::new(receiving));
        Ok(ByteStream { sending, receiving, resumed: Condvar::new(), wakeup })
    }

    /// Lets `add` append to the stream, and sends as much as goes without waiting. Returns whether all has gone.
    pub fn send(&self, add: impl FnOnce(&mut VecDeque<u8>) -> io::Result<()>) -> io::Result<bool> {
        let mut sending = self.sending.lock();
        add(&mut sending.backlog)?;
        sending.write();
        Ok(sending.written == sending.end())
    }

    /// Waits until a connection has taken everything. `false`: the link is over.
    pub fn flush(&self) -> bool {
        while !self.send(|_| Ok(())).unwrap_or(false) {
            if self.is_over() {
                return false;
            }
            let sending = self.sending.lock();
            let socket = sending.failure.is_none().then(|| Arc::clone(&sending.socket));
            drop(sending);
            let room = socket.as_ref().map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLOUT));
            let _ = poll(&mut Vec::from_iter(room), PollTimeout::from(WRITER_LOOKS_MS));
        }
        true
    }

    /// The number of bytes that have not reached the peer's node.
    pub fn under_way(&self) -> usize {
        let sending = self.sending.lock();
        (sending.end() - sending.written) as usize
            + linux::socket::queued(sending.socket.as_fd(), true).unwrap_or(0)
    }

    /// Ends the stream behind what has been appended.
    pub fn finish(&self) {
        self.sending.lock().is_finished = true;
    }

    /// Notes that the peer has the stream up to this position.
    pub fn confirm(&self, position: u64) {
        self.sending.lock().drop_before(position);
    }

    /// Gives back the memory that a large transfer has needed.
    pub fn shrink(&self) {
        let backlog = &mut self.sending.lock().backlog;
        if backlog.len() < IDLE_ROOM {
            backlog.shrink_to(IDLE_ROOM);
        }
    }

    /// The position up to which the peer's stream has come.
    pub fn position(&self) -> u64 {
        self.receiving.lock().read
    }

    /// Reads for a moment. Returns the part of `buffer` that has new bytes; an empty one: nothing has come. An error:
    /// nothing will come any more.
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<Range<usize>> {
        let mut state = self.receiving.lock();
        if state.failure.is_some() && state.end.is_none() {
            self.resumed.wait_for(&mut state, LOOK_EVERY);
        }
        if state.failure.is_none() && state.end.is_none() {
            let socket = Arc::clone(&state.socket);
            drop(state);
            let got =
                (&*socket).read(buffer).map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(0)));
            // A write may have taken the socket's error, which leaves the reader a plain end.
            let refused = (got == Ok(0)).then(|| self.sending.lock().failure).flatten();
            state = self.receiving.lock();
            match got {
                // The new connection brings these bytes again.
                _ if !Arc::ptr_eq(&socket, &state.socket) => {}
                Ok(0) if state.is_proven && matches!(refused, None | Some(Errno::EPIPE)) => {
                    state.end.get_or_insert_with(|| super::ENDED.into());
                }
                Ok(0) => state.failure = Some(refused.unwrap_or(Errno::ENOTCONN)),
                Ok(count) => return Ok(state.take(count)),
                Err(Errno::EAGAIN) => {}
                Err(Errno::EINTR) => return Ok(0..0),
                Err(errno) => state.failure = Some(errno),
            }
        }
        state.has_waited = true;
        state.judge();
        state.end.clone().map_or(Ok(0..0), |why| Err(io::Error::other(why)))
    }

    /// For how long the reader has waited in vain.
    pub fn silence(&self) -> Duration {
        let state = self.receiving.lock();
        if state.has_waited { state.heard.elapsed() } else { Duration::ZERO }
    }

    /// Whether the connection has failed, and no other has taken its place.
    pub fn is_broken(&self) -> bool {
        self.receiving.lock().failure.is_some()
    }

    /// Whether the peer's node has reset the connection.
    pub fn is_reset(&self) -> bool {
        self.receiving.lock().is_reset()
    }

    pub fn set_patience(&self, patience: Duration) {
        self.receiving.lock().patience = patience;
    }

    /// Goes on with a new connection. `agree` gets the positions of the backlog's beginning and of the peer's stream
    /// here. It returns the positions from which this end and the peer send.
    pub fn replace(
        &self,
        socket: TcpStream,
        agree: impl FnOnce(&TcpStream, Counts) -> io::Result<Counts>,
    ) -> io::Result<()> {
        socket.set_read_timeout(Some(LOOK_EVERY))?;
        let (mut sending, mut state) = (self.sending.lock(), self.receiving.lock());
        if state.end.is_some() {
            return Err(io::ErrorKind::NotConnected.into());
        }
        let from = agree(&socket, Counts { written: sending.first, read: state.read })?;
        if !(sending.first..=sending.end()).contains(&from.written) || from.read > state.read {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the peer goes on at a wrong place"));
        }
        let socket = Arc::new(socket);
        self.wakeup.add(&socket, EpollEvent::new(EpollFlags::EPOLLONESHOT, 0))?;
        let old = std::mem::replace(&mut state.socket, Arc::clone(&socket));
        // This wakes the reader, and sends nothing.
        let _ = old.shutdown(Shutdown::Read);
        if state.replaced.len() == MOST_REPLACED {
            // The first is the one that the peer has used last.
            state.replaced.pop_back();
        }
        state.replaced.push_back(old);
        (state.repeated, state.is_proven, state.failure) = (state.read - from.read, false, None);
        (sending.socket, sending.written, sending.failure) = (socket, from.written, None);
        self.resumed.notify_all();
        Ok(())
    }

    /// Ends both directions, for this reason unless one is known.
    pub fn end(&self, why: &str) {
        let mut state = self.receiving.lock();
        state.end.get_or_insert_with(|| why.into());
        let _ = state.socket.shutdown(Shutdown::Both);
        state.replaced.clear();
        self.resumed.notify_all();
    }

    pub fn is_over(&self) -> bool {
        self.receiving.lock().end.is_some()
    }

    /// Sets the events of the connection that wake the second reader, once.
    pub fn set_wakeup(&self, events: EpollFlags) {
        let mut event = EpollEvent::new(events | EpollFlags::EPOLLONESHOT, 0);
        // Without the wake-up, the other thread comes at its next look.
        let _ = self.wakeup.modify(&self.receiving.lock().socket, &mut event);
    }

    /// Waits for the wake-up, or until it is time to look for silence.
    pub fn await_wakeup(&self) {
        let limit = EpollTimeout::try_from(LOOK_EVERY).unwrap_or(EpollTimeout::MAX);
        let _ = self.wakeup.wait(&mut [EpollEvent::empty()], limit);
    }
}

impl Receiving {
    /// Counts bytes that have come. Returns the new ones among them.
    fn take(&mut self, count: usize) -> Range<usize> {
        let repeated = self.repeated.min(count as u64);
        self.repeated -= repeated;
        self.read += count as u64 - repeated;
        (self.heard, self.has_waited, self.is_proven) = (Instant::now(), false, true);
        self.replaced.clear();
        repeated as usize..count
    }

    fn is_reset(&self) -> bool {
        self.is_proven && self.failure == Some(Errno::ECONNRESET)
    }

    /// Gives the peer up if it has been waited for long enough.
    fn judge(&mut self) {
        let silence = self.heard.elapsed();
        let why = if self.is_reset() && silence >= RESET_LIMIT {
            super::ENDED.into()
        } else if silence >= self.patience {
            format!("nothing was heard from there for {} s", silence.as_secs())
        } else {
            return;
        };
        self.end.get_or_insert(why);
    }
}
