//! The sending side of a link.
//!
//! A sender writes its frame to the socket, as far as the socket takes it at once. The rest, and frames that are sent
//! meanwhile, are left to the link's own thread. So are frames that were held back, if no other one follows them in time.

use super::byte_stream::ByteStream;
use super::{Channel, header_of};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often a frame is sent even if there is nothing to say.
pub const ALIVE_EVERY: Duration = Duration::from_millis(500);

/// Frames that wait to be sent, before a sender has to wait.
const MOST_WAITING: usize = 64;

/// How much the link's own thread writes at once, bytes.
const AT_ONCE: usize = 512 << 10;

/// Largest frame that is joined with its header, bytes.
const SMALL: usize = 4096;

/// Most bytes of frames that are held back, and for how long.
const MOST_HELD: usize = 16 << 10;

const HELD_FOR: Duration = Duration::from_millis(1);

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
    /// Frames with their headers that are held back, and since when. They come before those of the queue.
    held: Vec<u8>,
    held_since: Option<Instant>,
    /// The socket did not take all encrypted bytes at once.
    has_rest: bool,
    /// The link's own thread is writing, so everything else has to wait.
    is_writing: bool,
    last: Option<Instant>,
    /// A frame was held since the link's own thread last looked, so that thread looks again soon.
    is_watched: bool,
    /// The link's own thread sleeps for longer than a frame may be held.
    sleeps_long: bool,
    /// Nothing more may be sent.
    is_closed: bool,
    /// The peer has closed too, or is lost.
    is_over: bool,
}

impl State {
    fn waits(&self) -> bool {
        !self.queue.is_empty() || self.has_rest
    }

    fn may_hold(&self, bytes: &[u8]) -> bool {
        !self.is_closed && self.queue.is_empty() && self.held.len() + bytes.len() <= MOST_HELD
    }

    fn take_held(&mut self) -> Vec<u8> {
        self.held_since = None;
        std::mem::take(&mut self.held)
    }

    /// The time until the link's own thread has to write something.
    fn rest_time(&self) -> Duration {
        let left = |since: Instant, limit: Duration| limit.saturating_sub(since.elapsed());
        match self.held_since {
            _ if self.waits() || self.is_closed => Duration::ZERO,
            Some(since) => left(since, HELD_FOR),
            // While frames are held often, this thread looks by itself: waking it would cost what holding saves.
            None if self.is_watched => HELD_FOR,
            None => self.last.map_or(ALIVE_EVERY, |last| left(last, ALIVE_EVERY)),
        }
    }
}

/// The sending end of a connection.
pub struct Outgoing {
    byte_stream: ByteStream,
    tls: Arc<Mutex<rustls::Connection>>,
    state: Mutex<State>,
    changed: Condvar,
}

impl Outgoing {
    pub fn new(byte_stream: ByteStream, tls: Arc<Mutex<rustls::Connection>>) -> Arc<Outgoing> {
        Arc::new(Outgoing { byte_stream, tls, state: Mutex::default(), changed: Condvar::new() })
    }

    pub fn byte_stream(&self) -> &ByteStream {
        &self.byte_stream
    }

    /// A frame that shows that this end is alive, and how far it has read.
    fn alive(&self) -> (Channel, Vec<u8>) {
        (Channel::Alive, self.byte_stream.position().to_le_bytes().to_vec())
    }

    /// Tells the peer how far its stream has come.
    pub fn confirm(&self) {
        let (channel, body) = self.alive();
        // The peer of a closed link sends no more for long.
        let _ = self.send(channel, body);
    }

    /// Has the link's own thread write on a new connection. The peer takes any frame for the end of the cut.
    pub fn speak_now(&self) {
        let alive = self.alive();
        let mut state = self.state.lock();
        state.has_rest = true;
        if !state.is_closed {
            state.queue.push_back(alive);
        }
        self.changed.notify_all();
    }

    /// See [`super::Link::under_way`].
    pub fn under_way(&self) -> usize {
        let queued: usize = self.state.lock().queue.iter().map(|(_, body)| body.len()).sum();
        queued + self.byte_stream.under_way()
    }

    /// Holds a frame back. `false`: it has to be sent.
    pub fn hold(&self, channel: Channel, body: &[u8]) -> bool {
        let mut state = self.state.lock();
        if !state.may_hold(body) {
            return false;
        }

        state.held.extend(header_of(channel, body));
        state.held.extend(body);
        state.held_since.get_or_insert_with(Instant::now);
        state.is_watched = true;
        if std::mem::take(&mut state.sleeps_long) {
            self.changed.notify_all();
        }
        true
    }

    /// Sends one frame; waits while too many wait to be sent.
    pub fn send(&self, channel: Channel, body: Vec<u8>) -> io::Result<()> {
        let full =
            |state: &mut State| state.queue.len() >= MOST_WAITING && !state.is_closed && !NEVER_WAITS.get();
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, full);
        if state.is_closed {
            return Err(io::ErrorKind::NotConnected.into());
        }
        if state.is_writing || state.waits() {
            state.queue.push_back((channel, body));
            return Ok(());
        }
        state.has_rest = !self.encrypt(state.take_held(), &[(channel, body)])?;
        state.last = Some(Instant::now());
        if state.has_rest {
            self.changed.notify_all();
        }
        // The reader needs this lock for each frame, and a sender that never pauses would take it again at once.
        MutexGuard::unlock_fair(state);
        Ok(())
    }

    /// Sends frames that were `held`, and further ones. Returns whether the socket has taken all of them at once.
    fn encrypt(&self, mut held: Vec<u8>, frames: &[(Channel, Vec<u8>)]) -> io::Result<bool> {
        let mut tls = self.tls.lock();
        let mut writer = tls.writer();
        // Each write makes a record of its own, which costs more than to copy a small frame.
        for (channel, body) in frames {
            held.extend(header_of(*channel, body));
            if body.len() <= SMALL {
                held.extend(body);
            } else {
                writer.write_all(&std::mem::take(&mut held))?;
                writer.write_all(body)?;
            }
        }
        writer.write_all(&held)?;
        self.send_records(tls)
    }

    fn send_records(&self, mut tls: MutexGuard<'_, rustls::Connection>) -> io::Result<bool> {
        // The reader may decrypt again while the socket is written.
        self.byte_stream.send(move |backlog| {
            while tls.wants_write() {
                tls.write_tls(backlog)?;
            }
            Ok(())
        })
    }

    /// Closes the link after everything that waits has been sent.
    pub fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Whether the link was closed at this end.
    pub fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Notes that nothing more comes from the peer.
    pub fn end(&self) {
        let mut state = self.state.lock();
        (state.is_closed, state.is_over) = (true, true);
        drop(state);
        self.changed.notify_all();
        self.byte_stream.end(super::ENDED);
    }

    /// Waits until nothing more can come from the peer. Returns whether it is so.
    pub fn await_end(&self, limit: Duration) -> bool {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !state.is_over, limit);
        state.is_over
    }

    /// The link's own thread.
    pub fn run(&self) {
        if let Err(error) = self.write_on().and_then(|()| self.write_end()) {
            self.byte_stream.end(&error.to_string());
        }
    }

    /// Writes until the link is closed and nothing waits, or until it is over.
    fn write_on(&self) -> io::Result<()> {
        loop {
            let mut state = self.state.lock();
            let rest = state.rest_time();
            if !rest.is_zero() {
                (state.sleeps_long, state.is_watched) = (rest > HELD_FOR, false);
                self.changed.wait_for(&mut state, rest);
                state.sleeps_long = false;
            }
            if state.is_over {
                return Ok(());
            }
            let is_due = state.held_since.is_some_and(|since| state.is_closed || since.elapsed() >= HELD_FOR);
            if !state.waits() && !is_due {
                match (state.is_closed, state.last) {
                    (true, _) => return Ok(()),
                    (false, Some(last)) if last.elapsed() < ALIVE_EVERY => continue,
                    _ => state.queue.push_back(self.alive()),
                }
                self.byte_stream.shrink();
            }
            let (held, mut frames, mut size) = (state.take_held(), Vec::new(), 0);
            while size < AT_ONCE
                && let Some(frame) = state.queue.pop_front()
            {
                size += frame.1.len();
                frames.push(frame);
            }
            (state.is_writing, state.has_rest, state.last) = (true, false, Some(Instant::now()));
            drop(state);
            if !self.encrypt(held, &frames)? && !self.byte_stream.flush() {
                return Ok(());
            }
            self.state.lock().is_writing = false;
            self.changed.notify_all();
        }
    }

    /// Ends the stream. Its last bytes may have to go again on a new connection, until the peer has closed too.
    fn write_end(&self) -> io::Result<()> {
        let mut tls = self.tls.lock();
        tls.send_close_notify();
        self.send_records(tls)?;
        self.byte_stream.finish();
        while self.byte_stream.flush() {
            let is_idle = |state: &mut State| !state.is_over && !std::mem::take(&mut state.has_rest);
            let mut state = self.state.lock();
            self.changed.wait_while(&mut state, is_idle);
            if state.is_over {
                break;
            }
        }
        Ok(())
    }
}
