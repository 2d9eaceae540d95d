//! The image of a move on a link. Credits hold it back, because the home view must never wait behind it: building the
//! guest itself opens files there.

use super::outgoing::ALIVE_EVERY;
use super::{Channel, Link};
use crate::shared_memory::SharedAhead;
use checkpoint::inspect::files;
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Most image bytes that may be under way.
const IMAGE_WINDOW: usize = 16 << 20;

/// Size of an image frame's body.
pub const IMAGE_FRAME: usize = 256 << 10;

/// How long a writer that has other work waits at a time.
const ATTEND_EVERY: Duration = Duration::from_millis(2);

/// Length of the move's number at the beginning of each frame, bytes.
const EPOCH: usize = 8;

/// Counts how many image bytes may still be sent.
#[derive(Default)]
pub struct Credits {
    state: Mutex<CreditState>,
    changed: Condvar,
}

#[derive(Default)]
struct CreditState {
    epoch: u64,
    under_way: usize,
    ended: bool,
    /// Move and round of the last pages that have been placed.
    placed: (u64, u32),
}

impl Credits {
    /// Begins a transfer: nothing is under way.
    fn reset(&self, epoch: u64) {
        *self.state.lock() = CreditState { epoch, ..CreditState::default() };
    }

    /// Notes that the peer has taken so many bytes (the body of a [`super::Channel::Credit`] frame).
    pub fn taken(&self, body: &[u8]) {
        let Ok(bytes) = body.try_into().map(u32::from_le_bytes) else { return };
        let mut state = self.state.lock();
        state.under_way = state.under_way.saturating_sub(bytes as usize);
        self.changed.notify_all();
    }

    /// Notes that the peer has placed a round (the body of a [`super::Channel::Placed`] frame).
    pub fn placed(&self, body: &[u8]) {
        let Some((epoch, round)) = body.split_first_chunk::<8>() else { return };
        let Ok(round) = round.try_into().map(u32::from_le_bytes) else { return };
        let mut state = self.state.lock();
        state.placed = (u64::from_le_bytes(*epoch), round);
        self.changed.notify_all();
    }

    /// Waits up to `limit` until `is_so`. Returns the locked state if it is so, and an error if the transfer has ended.
    fn await_state(
        &self,
        limit: Duration,
        is_so: impl Fn(&CreditState) -> bool,
    ) -> io::Result<Option<MutexGuard<'_, CreditState>>> {
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, |state| !state.ended && !is_so(state), limit);
        match state.ended {
            true => Err(io::Error::new(io::ErrorKind::BrokenPipe, "the transfer was given up")),
            false => Ok(is_so(&state).then_some(state)),
        }
    }

    /// Waits up to `limit` until the peer has placed a round. Returns whether it has.
    fn await_placed(&self, epoch: u64, round: u32, limit: Duration) -> io::Result<bool> {
        Ok(self.await_state(limit, |state| state.placed >= (epoch, round))?.is_some())
    }

    /// Ends the transfer: everybody who waits gets an error.
    pub fn end(&self) {
        self.give_up(u64::MAX);
    }

    /// Ends the transfer, unless it is that of a later move than `epoch`.
    pub fn give_up(&self, epoch: u64) {
        let mut state = self.state.lock();
        state.ended |= state.epoch <= epoch;
        self.changed.notify_all();
    }

    /// Waits up to `limit` for room, and takes it. Returns whether it has.
    fn take(&self, bytes: usize, limit: Duration) -> io::Result<bool> {
        let has_room = |state: &CreditState| state.under_way + bytes <= IMAGE_WINDOW;
        let Some(mut state) = self.await_state(limit, has_room)? else { return Ok(false) };
        state.under_way += bytes;
        Ok(true)
    }
}

/// Writes an image stream into a link. Each frame begins with the number of its move. So a frame that is
/// still under way when its move is given up is not taken for one of the next move.
pub struct ImageWriter {
    link: Link,
    credits: Arc<Credits>,
    stall_limit: Duration,
    epoch: u64,
    buffer: Vec<u8>,
    pub sent: u64,
}

impl ImageWriter {
    /// Makes a writer that gives up when the peer takes nothing for `stall_limit`.
    pub fn new(link: Link, credits: Arc<Credits>, epoch: u64, stall_limit: Duration) -> ImageWriter {
        credits.reset(epoch);
        ImageWriter { link, credits, stall_limit, epoch, buffer: frame_of(epoch), sent: 0 }
    }

    /// Sets after how long the writer gives up when the peer takes nothing.
    pub fn set_stall_limit(&mut self, limit: Duration) {
        self.stall_limit = limit;
    }

    /// Gives the peer so much more time in which it takes nothing.
    pub fn extend_stall_limit(&mut self, more: Duration) {
        self.stall_limit += more;
    }

    /// Waits until so many bytes may be sent. The peer may need an answer first that travels behind the whole window, so on a slow
    /// link it takes nothing for long. That is no stall while the network's backlog shrinks.
    fn await_credit(&self, bytes: usize) -> io::Result<()> {
        let (mut since, mut backlog) = (Instant::now(), None);
        while !self.credits.take(bytes, ALIVE_EVERY)? {
            let now = self.link.under_way();
            if now + IMAGE_FRAME / 4 <= *backlog.get_or_insert(now) {
                (since, backlog) = (Instant::now(), Some(now));
            } else if since.elapsed() >= self.stall_limit {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the other node takes no data"));
            }
        }
        Ok(())
    }

    /// Whether the peer still takes what is sent.
    pub fn works(&self) -> io::Result<()> {
        self.credits.await_placed(self.epoch, 0, Duration::ZERO).map(drop)
    }

    /// Tells the peer that the stream goes on, until the result is dropped. Reading the state of frozen
    /// processes takes longer the more files they have open. `None`: they have few.
    pub fn pulse_while_reading(&self, pids: &[i32]) -> Option<Beating> {
        /// The state of fewer files is read before the first beat would come.
        const MANY: usize = 2000;
        let count: usize = pids.iter().map(|&pid| files::count(pid)).sum();
        (count >= MANY).then(|| self.pulse().keep())
    }

    /// Makes a pulse, which tells the peer now and then that the stream goes on.
    pub fn pulse(&self) -> Pulse {
        Pulse { link: self.link.clone(), epoch: self.epoch, last: Cell::new(Instant::now()) }
    }

    /// Whether the network has work left from before the last frame. No write waits for that until the whole window is full.
    pub fn is_behind(&self) -> bool {
        self.link.under_way() > IMAGE_FRAME + IMAGE_FRAME / 8
    }

    /// Whether writing so many bytes sends a frame.
    pub fn is_filled_by(&self, bytes: usize) -> bool {
        self.buffer.len() + bytes >= IMAGE_FRAME
    }

    /// Waits a moment until at most so many bytes are under way. Returns whether they are.
    pub fn await_room(&self, most: usize) -> io::Result<bool> {
        Ok(self.credits.await_state(ATTEND_EVERY, |state| state.under_way <= most)?.is_some())
    }

    /// Waits until the peer has placed a round; `attend` is called meanwhile.
    pub fn await_placed(&self, round: u32, attend: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        while !self.credits.await_placed(self.epoch, round, ATTEND_EVERY)? {
            attend()?;
        }
        Ok(())
    }
}

/// Tells the peer that a stream goes on although nothing is written into it. Page contents go over page
/// streams, which may take minutes.
pub struct Pulse {
    link: Link,
    epoch: u64,
    last: Cell<Instant>,
}

impl Pulse {
    /// Sends an empty frame if the last one was half a second ago. To be called often.
    pub fn beat(&self) -> io::Result<()> {
        if self.last.get().elapsed() < ALIVE_EVERY {
            return Ok(());
        }
        self.last.set(Instant::now());
        self.link.send(Channel::Image, self.epoch.to_le_bytes().to_vec())
    }

    /// Beats by itself, in a thread, until the result is dropped.
    pub fn keep(self) -> Beating {
        let (end, ended) = channel::<()>();
        let beat = move || {
            while ended.recv_timeout(ALIVE_EVERY) == Err(RecvTimeoutError::Timeout) && self.beat().is_ok() {}
        };
        if let Err(error) = linux::threads::spawn("pulse", beat) {
            tracing::warn!(%error, "the other node may take a long silence for the end");
        }
        Beating(end)
    }
}

/// Keeps the thread of [`Pulse::keep`] going until this is dropped.
#[must_use = "it beats only as long as this lives"]
pub struct Beating(#[expect(dead_code, reason = "dropped, it ends the thread")] Sender<()>);

/// An empty frame of a move.
fn frame_of(epoch: u64) -> Vec<u8> {
    let mut frame = Vec::with_capacity(IMAGE_FRAME);
    frame.extend_from_slice(&epoch.to_le_bytes());
    frame
}

impl Write for ImageWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let room = IMAGE_FRAME - self.buffer.len();
        let n = bytes.len().min(room);
        self.buffer.extend_from_slice(&bytes[..n]);
        if self.buffer.len() == IMAGE_FRAME {
            self.flush()?;
        }
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.len() == EPOCH {
            return Ok(());
        }
        let body = std::mem::replace(&mut self.buffer, frame_of(self.epoch));
        self.await_credit(body.len())?;
        self.sent += body.len() as u64;
        self.link.send(Channel::Image, body)
    }
}

/// Tells the source of a move that a round has been placed.
pub fn tell_placed(link: &Link, epoch: u64, round: u32) -> io::Result<()> {
    link.send(Channel::Placed, [&epoch.to_le_bytes()[..], &round.to_le_bytes()].concat())
}

/// Received image frames that wait to be read. The sender's credits bound the queue.
#[derive(Default)]
pub struct ImageQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Default)]
struct QueueState {
    /// How many transfers have begun.
    number: u64,
    frames: VecDeque<Vec<u8>>,
    /// The moves that were given up, in rising order, with the reasons.
    ended: Vec<(u64, String)>,
}

impl QueueState {
    fn why_ended(&self, epoch: u64) -> Option<&String> {
        self.ended.iter().find(|(last, _)| epoch <= *last).map(|(_, why)| why)
    }
}

impl ImageQueue {
    /// Begins a transfer. A reader that still waits for an earlier one is told that it is over.
    pub fn reset(&self) {
        let mut state = self.state.lock();
        *state = QueueState { number: state.number + 1, ..QueueState::default() };
        self.changed.notify_all();
    }

    fn number(&self) -> u64 {
        self.state.lock().number
    }

    /// Takes a frame that has arrived. A frame over the window is dropped, which the stream's checksums detect.
    pub fn push(&self, frame: Vec<u8>) {
        let mut state = self.state.lock();
        if state.frames.len() < 4 * IMAGE_WINDOW / IMAGE_FRAME {
            state.frames.push_back(frame);
        }
        self.changed.notify_all();
    }

    /// Lets the reader fail with this reason.
    pub fn end(&self, why: &str) {
        self.give_up(u64::MAX, why);
    }

    /// Lets the reader fail, unless it is that of a later move than `epoch`. A peer's last message about a move may come when
    /// the next one has begun.
    pub fn give_up(&self, epoch: u64, why: &str) {
        let mut state = self.state.lock();
        // The reader of each move gets the first reason.
        if state.why_ended(epoch).is_none() {
            state.ended.push((epoch, why.to_string()));
        }
        self.changed.notify_all();
    }

    /// Waits for the next frame of this transfer.
    fn pop(&self, number: u64, epoch: u64, limit: Duration) -> io::Result<Vec<u8>> {
        let mut state = self.state.lock();
        let empty = |state: &mut QueueState| {
            state.frames.is_empty() && state.why_ended(epoch).is_none() && state.number == number
        };
        self.changed.wait_while_for(&mut state, empty, limit);
        if state.number != number {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the transfer was given up"));
        }
        if let Some(frame) = state.frames.pop_front() {
            return Ok(frame);
        }
        match state.why_ended(epoch) {
            Some(why) => Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone())),
            None => Err(io::Error::new(io::ErrorKind::TimedOut, "the other node sends no data")),
        }
    }
}

/// Reads an image stream from a queue, and tells the sender what was taken.
pub struct ImageReader {
    link: Link,
    queue: Arc<ImageQueue>,
    /// The number of the transfer that is read.
    number: u64,
    stall_limit: Duration,
    epoch: u64,
    frame: Vec<u8>,
    at: usize,
    shared: Arc<SharedAhead>,
}

impl ImageReader {
    /// Makes a reader that gives up when nothing arrives for `stall_limit`.
    pub fn new(link: Link, queue: Arc<ImageQueue>, epoch: u64, stall_limit: Duration) -> ImageReader {
        let number = queue.number();
        let (frame, at, shared) = (Vec::new(), 0, Arc::default());
        ImageReader { link, queue, number, stall_limit, epoch, frame, at, shared }
    }

    /// Shared memory that has come ahead of the image.
    pub fn shared(&self) -> &Arc<SharedAhead> {
        &self.shared
    }
}

impl Read for ImageReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.at == self.frame.len() {
            self.frame = loop {
                let frame = self.queue.pop(self.number, self.epoch, self.stall_limit)?;
                match frame.first_chunk() {
                    // An empty frame says that the stream goes on ([`Pulse`]).
                    Some(_) if frame.len() == EPOCH => {}
                    Some(&epoch) if u64::from_le_bytes(epoch) == self.epoch => break frame,
                    // The frame is of a move that was given up: its sender counts on no credit for it any more.
                    _ => {}
                }
            };
            self.at = EPOCH;
            // The sender of a small frame is far from waiting for room, and each packet of a freeze takes both nodes' time.
            let send = if self.frame.len() < IMAGE_FRAME / 4 { Link::send_soon } else { Link::send };
            send(&self.link, Channel::Credit, (self.frame.len() as u32).to_le_bytes().to_vec())?;
        }
        let n = out.len().min(self.frame.len() - self.at);
        out[..n].copy_from_slice(&self.frame[self.at..self.at + n]);
        self.at += n;
        Ok(n)
    }
}
