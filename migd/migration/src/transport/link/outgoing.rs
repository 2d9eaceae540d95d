//! The sending side of a link.
//!
//! A sender writes its frame to the socket, as far as the socket takes it at once. The rest, and frames that are sent
//! meanwhile, are left to the link's own thread.

use super::{Channel, header_of};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, send};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How often a frame is sent even if there is nothing to say.
pub const ALIVE_EVERY: Duration = Duration::from_millis(500);
/// Frames that wait to be sent, before a sender has to wait.
const MOST_WAITING: usize = 64;
/// How much the link's own thread writes at once, bytes.
const AT_ONCE: usize = 512 << 10;
/// Largest frame that is joined with its header, bytes.
const SMALL: usize = 4096;
/// How long to wait for the peer's last words when nothing more can be sent.
const LAST_WORDS_LIMIT: Duration = Duration::from_secs(2);

thread_local! {
    static NEVER_WAITS: Cell<bool> = const { Cell::new(false) };
}

/// Sets whether the calling thread sends without waiting for others. A thread that reads a link must not wait for the peer
/// to read: the peer's thread may be waiting for this one.
pub fn set_never_waits(never: bool) {
    NEVER_WAITS.set(never);
}

#[derive(Default)]
struct State {
    queue: VecDeque<(Channel, Vec<u8>)>,
    /// Encrypted bytes that the socket did not take at once.
    rest: Vec<u8>,
    /// The link's own thread is writing, so everything else has to wait.
    is_writing: bool,
    last: Option<Instant>,
    /// Nothing more may be sent.
    is_closed: bool,
    /// The peer has closed too, or is lost.
    is_over: bool,
}

impl State {
    fn waits(&self) -> bool {
        !self.queue.is_empty() || !self.rest.is_empty()
    }
}

/// The sending end of a connection.
pub struct Outgoing {
    socket: TcpStream,
    tls: Arc<Mutex<rustls::Connection>>,
    state: Mutex<State>,
    changed: Condvar,
}

impl Outgoing {
    pub fn new(socket: TcpStream, tls: Arc<Mutex<rustls::Connection>>) -> Arc<Outgoing> {
        Arc::new(Outgoing { socket, tls, state: Mutex::default(), changed: Condvar::new() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends one frame; waits while too many wait to be sent.
    pub fn send(&self, channel: Channel, body: Vec<u8>) -> io::Result<()> {
        let full =
            |state: &mut State| state.queue.len() >= MOST_WAITING && !state.is_closed && !NEVER_WAITS.get();
        let state = self.changed.wait_while(self.lock(), full);
        let mut state = state.unwrap_or_else(PoisonError::into_inner);
        if state.is_closed {
            return Err(io::ErrorKind::NotConnected.into());
        }
        if state.is_writing || state.waits() {
            state.queue.push_back((channel, body));
            return Ok(());
        }
        let mut bytes = std::mem::take(&mut state.rest);
        self.encrypt(&(channel, body), &mut bytes)?;
        state.last = Some(Instant::now());
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        let sent = match send(self.socket.as_raw_fd(), &bytes, flags) {
            Ok(sent) => sent,
            Err(Errno::EAGAIN | Errno::EINTR | Errno::ENOBUFS) => 0,
            Err(errno) => return Err(errno.into()),
        };
        if sent == bytes.len() {
            bytes.clear();
            state.rest = bytes;
        } else {
            state.rest = bytes.split_off(sent);
            self.changed.notify_all();
        }
        Ok(())
    }

    /// Appends the TLS records of a frame to `bytes`.
    fn encrypt(&self, (channel, body): &(Channel, Vec<u8>), bytes: &mut Vec<u8>) -> io::Result<()> {
        let mut tls = self.tls.lock().unwrap_or_else(PoisonError::into_inner);
        let frame = [&header_of(*channel, body)[..], body];
        let mut writer = tls.writer();
        // Each write makes a record of its own, which costs more than to copy a small frame.
        match body.len() <= SMALL {
            true => writer.write_all(&frame.concat())?,
            false => frame.iter().try_for_each(|part| writer.write_all(part))?,
        }
        while tls.wants_write() {
            tls.write_tls(bytes)?;
        }
        Ok(())
    }

    /// Closes the link after everything that waits has been sent.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Whether the link was closed at this end.
    pub fn is_closed(&self) -> bool {
        self.lock().is_closed
    }

    /// Notes that nothing more comes from the peer.
    pub fn end(&self) {
        let mut state = self.lock();
        (state.is_closed, state.is_over) = (true, true);
        drop(state);
        self.changed.notify_all();
        // The link's own thread may be in a write that the peer will never take.
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    /// Waits until nothing more can come from the peer. Returns whether it is so.
    pub fn await_end(&self, limit: Duration) -> bool {
        let waited = self.changed.wait_timeout_while(self.lock(), limit, |state| !state.is_over);
        waited.unwrap_or_else(PoisonError::into_inner).0.is_over
    }

    /// The link's own thread.
    pub fn run(&self) {
        if let Err(error) = self.write_on() {
            tracing::debug!(%error, "a link takes no more");
            self.lock().is_closed = true;
            self.changed.notify_all();
        }
        // A peer that has said everything closes, and nothing can be sent to it any more: its last words are still to
        // be read. And if the link was closed here, the peer's close means that it has read everything.
        if !self.await_end(LAST_WORDS_LIMIT) {
            let _ = self.socket.shutdown(Shutdown::Both);
        }
    }

    fn write_on(&self) -> io::Result<()> {
        let mut bytes = Vec::new();
        loop {
            let mut state = self.lock();
            let quiet = state.last.map_or(Duration::ZERO, |last| last.elapsed());
            let idle = |state: &mut State| !state.waits() && !state.is_closed;
            let waited = self.changed.wait_timeout_while(state, ALIVE_EVERY.saturating_sub(quiet), idle);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            if state.is_over {
                return Ok(());
            }
            if !state.waits() {
                match (state.is_closed, state.last) {
                    (true, _) => break,
                    (false, Some(last)) if last.elapsed() < ALIVE_EVERY => continue,
                    _ => state.queue.push_back((Channel::Alive, Vec::new())),
                }
            }
            std::mem::swap(&mut bytes, &mut state.rest);
            let mut frames = Vec::new();
            let mut size = bytes.len();
            while size < AT_ONCE
                && let Some(frame) = state.queue.pop_front()
            {
                size += frame.1.len();
                frames.push(frame);
            }
            (state.is_writing, state.last) = (true, Some(Instant::now()));
            drop(state);
            frames.iter().try_for_each(|frame| self.encrypt(frame, &mut bytes))?;
            (&self.socket).write_all(&bytes)?;
            bytes.clear();
            self.lock().is_writing = false;
            self.changed.notify_all();
        }
        let mut tls = self.tls.lock().unwrap_or_else(PoisonError::into_inner);
        tls.send_close_notify();
        while tls.wants_write() {
            tls.write_tls(&mut bytes)?;
        }
        drop(tls);
        (&self.socket).write_all(&bytes)?;
        self.socket.shutdown(Shutdown::Write)
    }
}
