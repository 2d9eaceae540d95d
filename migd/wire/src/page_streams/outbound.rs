//! The source's end of the page streams. The reader of the process gathers pages, and one thread for each
//! page stream compresses, encrypts and sends them.
//!
//! A round may contain a page twice, as it was and as it is. A page therefore always takes the same page stream.

use super::compression::{Compressor, Traffic};
use super::delta::{Changed, Sent};
use super::frame::{self, CONTENTS, Pages};
use super::{PAGE, TlsStream};
use checkpoint::live::Contents;
use machine::priority;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// How many frames may wait for a page stream.
const WAITING: usize = 4;

/// Address bits within which pages take the same page stream: a frame's worth.
const TOGETHER: u32 = CONTENTS.trailing_zeros();

/// A page stream that takes less than this has time for digests of what it sends ([`super::delta`]), bytes a second.
const SLOW: f64 = 150e6;

/// How often the caller attends to something else while it waits.
const ATTEND_EVERY: Duration = Duration::from_millis(2);

/// How long the other node may take nothing before it is given up. Longer than a cut that is to do no harm.
const STALL_LIMIT: Duration = Duration::from_secs(15);

/// Limits how fast a link is used, bytes a second.
#[derive(Debug)]
pub struct Pace {
    bytes_per_sec: u64,
    next: Mutex<Instant>,
}

impl Pace {
    /// A limit in bytes a second; 0: as much as the link takes.
    pub fn new(bytes_per_sec: u64) -> Pace {
        Pace { bytes_per_sec, next: Mutex::new(Instant::now()) }
    }

    /// Waits until so many more bytes may be sent. Returns how long that was.
    fn wait(&self, bytes: usize) -> Duration {
        if self.bytes_per_sec == 0 {
            return Duration::ZERO;
        }
        let takes = Duration::from_secs_f64(bytes as f64 / self.bytes_per_sec as f64);
        let turn = {
            let mut next = self.next.lock();
            let turn = (*next).max(Instant::now());
            *next = turn + takes;
            turn
        };
        let waits = turn.saturating_duration_since(Instant::now());
        std::thread::sleep(waits);
        waits
    }
}

/// The page streams of the last move have failed. The target may not have had the pages that the digests
/// told, so the next move does without digests.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

#[derive(Default)]
struct State {
    /// Frames that wait, for each page stream.
    queues: Vec<VecDeque<Pages>>,
    /// Frames that were sent, whose buffers are to be filled again.
    spare: Vec<Pages>,
    /// No more pages come of the rounds up to this one.
    ended: u32,
    /// Why the page streams cannot go on.
    failed: Option<String>,
    over: bool,
    wire_bytes: u64,
    moved: Option<Instant>,
}

pub struct Shared {
    state: Mutex<State>,
    changed: Condvar,
    pace: Pace,
    traffic: Arc<Traffic>,
    /// Nobody waits for what is sent.
    behind: AtomicBool,
    /// The link is slow.
    slow: AtomicBool,
}

impl Shared {
    fn fail(&self, why: &io::Error) {
        HAS_FAILED.store(true, Relaxed);
        self.state.lock().failed.get_or_insert_with(|| why.to_string());
        self.changed.notify_all();
    }
}

/// Sends pages by all page streams of a move.
pub struct Outbound {
    shared: Arc<Shared>,
    /// Frames that are being gathered, one for each page stream.
    pages: Vec<Pages>,
    round: u32,
    sockets: Vec<TcpStream>,
    /// Digests of what the target has. `None`: all pages are sent whole.
    sent: Option<Sent>,
}

/// The next task of a page stream's thread.
enum Work {
    Send(Pages),
    End(u32),
    Stop,
}

impl Outbound {
    /// Starts a thread for each page stream.
    pub fn start(page_streams: Vec<TlsStream>, pace: Pace) -> io::Result<Outbound> {
        let queues = page_streams.iter().map(|_| VecDeque::new()).collect();
        let state = Mutex::new(State { queues, ..State::default() });
        let (traffic, changed) = (Traffic::of(page_streams.len()), Condvar::new());
        let (behind, slow) = (AtomicBool::new(false), AtomicBool::new(false));
        let shared = Arc::new(Shared { state, changed, pace, traffic, behind, slow });
        let sockets = page_streams.iter().map(TlsStream::socket).collect::<io::Result<_>>()?;
        let pages = page_streams.iter().map(|_| Pages::of(1)).collect();
        let sent = (!HAS_FAILED.swap(false, Relaxed)).then(Sent::default);
        let outbound = Outbound { shared, pages, round: 1, sockets, sent };
        for (number, page_stream) in page_streams.into_iter().enumerate() {
            let shared = Arc::clone(&outbound.shared);
            linux::threads::spawn("pages-out", move || {
                if let Err(error) = send(&shared, number, page_stream) {
                    shared.fail(&error);
                }
            })?;
        }
        Ok(outbound)
    }

    /// Sends contents of whole pages of a process (by its PID at home). `attend` is called while the caller
    /// has to wait.
    pub fn data(
        &mut self,
        pid: i32,
        addr: u64,
        bytes: Contents<'_>,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        let changed = self.changed(pid, addr, &bytes);
        let bytes = match bytes {
            Contents::Whole(buffer) if changed.iter().all(Option::is_none) => {
                let page_stream = self.page_stream_of(addr);
                if !self.pages[page_stream].ranges.is_empty() {
                    self.hand_over(page_stream, attend)?;
                }
                self.pages[page_stream].take(pid, addr, buffer);
                return Ok(());
            }
            bytes => bytes,
        };
        let mut changed = changed.into_iter();
        for (at, page) in (addr..).step_by(PAGE).zip(bytes.as_chunks::<PAGE>().0) {
            let page_stream = self.page_stream_of(at);
            if self.pages[page_stream].is_full() {
                self.hand_over(page_stream, attend)?;
            }
            match changed.next().flatten() {
                Some(changed) => self.pages[page_stream].push_changed(pid, at, page, changed),
                None => self.pages[page_stream].push(pid, at, page),
            }
        }
        Ok(())
    }

    /// Tells that pages of a process are like those of another one at the same addresses, as they were sent last.
    pub fn common(
        &mut self,
        pid: i32,
        other: i32,
        (start, end): (u64, u64),
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        self.forget(pid, start, end);
        let mut at = start;
        while at < end {
            let until = end.min((at + 1).next_multiple_of(1 << TOGETHER));
            let page_stream = self.page_stream_of(at);
            if self.pages[page_stream].is_full() {
                self.hand_over(page_stream, attend)?;
            }
            self.pages[page_stream].push_common(pid, other, at, ((until - at) / PAGE as u64) as u32);
            at = until;
        }
        Ok(())
    }

    /// The parts of these pages that the target lacks. Pages without an entry, or with `None`, are to be sent whole.
    fn changed(&mut self, pid: i32, addr: u64, bytes: &[u8]) -> Vec<Option<Changed>> {
        let Some(sent) = &mut self.sent else { return Vec::new() };
        if !self.shared.slow.load(Relaxed) {
            sent.forget(pid, addr, addr + bytes.len() as u64);
            return Vec::new();
        }
        let pages = (addr..).step_by(PAGE).zip(bytes.as_chunks::<PAGE>().0);
        pages.map(|(at, page)| sent.note(pid, at, page)).collect()
    }

    /// Forgets what was sent for this range of a process: the target has something else there, or nothing.
    pub fn forget(&mut self, pid: i32, start: u64, end: u64) {
        if let Some(sent) = &mut self.sent {
            sent.forget(pid, start, end);
        }
    }

    /// Sends pages whole from here on: some come by another way too, or their process runs already.
    pub fn send_whole(&mut self) {
        self.sent = None;
    }

    fn page_stream_of(&self, addr: u64) -> usize {
        (addr >> TOGETHER) as usize % self.pages.len()
    }

    /// Ends a round, of which all pages have been told. Returns its number. The next round begins.
    pub fn end_round(&mut self, attend: &mut dyn FnMut() -> io::Result<()>) -> io::Result<u32> {
        for page_stream in 0..self.pages.len() {
            if !self.pages[page_stream].ranges.is_empty() {
                self.hand_over(page_stream, attend)?;
            }
        }
        let round = self.round;
        self.shared.state.lock().ended = round;
        self.shared.changed.notify_all();
        self.round += 1;
        self.pages.iter_mut().for_each(|pages| pages.round = self.round);
        Ok(round)
    }

    fn hand_over(
        &mut self,
        page_stream: usize,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        attend()?;
        let since = Instant::now();
        self.pages[page_stream].close();
        let mut state = self.shared.state.lock();
        while state.queues[page_stream].len() >= WAITING {
            self.check(&state, since)?;
            if self.shared.changed.wait_for(&mut state, ATTEND_EVERY).timed_out() {
                drop(state);
                attend()?;
                state = self.shared.state.lock();
            }
        }
        self.check(&state, since)?;
        let next = state.spare.pop().unwrap_or_default();
        state.queues[page_stream].push_back(std::mem::replace(&mut self.pages[page_stream], next));
        drop(state);
        self.shared.changed.notify_all();
        self.pages[page_stream].clear();
        self.pages[page_stream].round = self.round;
        Ok(())
    }

    /// Fails if the page streams cannot go on. `since`: when the caller began to wait.
    fn check(&self, state: &State, since: Instant) -> io::Result<()> {
        if let Some(why) = &state.failed {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone()));
        }
        let moved = state.moved.map_or(since, |moved| moved.max(since));
        let stalls = moved.elapsed() > STALL_LIMIT;
        match stalls && self.shared.pace.bytes_per_sec == 0 {
            true => Err(io::Error::new(io::ErrorKind::TimedOut, "the other node takes no data")),
            false => Ok(()),
        }
    }

    /// Fails if the page streams cannot go on.
    pub fn works(&self) -> io::Result<()> {
        self.check(&self.shared.state.lock(), Instant::now())
    }

    /// Lets the threads run beside the work of the node, not before it: nobody waits for what is sent from here on.
    pub fn step_back(&self) {
        self.shared.behind.store(true, Relaxed);
    }

    /// Bytes that were written since the last call.
    pub fn take_wire_bytes(&self) -> u64 {
        std::mem::take(&mut self.shared.state.lock().wire_bytes)
    }
}

impl Drop for Outbound {
    fn drop(&mut self) {
        self.shared.state.lock().over = true;
        self.shared.changed.notify_all();
        for socket in &self.sockets {
            // A thread that writes to the socket stops.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// Runs the thread of one page stream.
fn send(shared: &Shared, number: usize, mut page_stream: TlsStream) -> io::Result<()> {
    let (mut told, mut head) = (0, Vec::new());
    let mut compressor = Compressor::new(Arc::clone(&shared.traffic))?;
    let mut behind = false;
    loop {
        if !behind && shared.behind.load(Relaxed) {
            priority::step_back();
            behind = true;
        }
        match next(shared, number, told) {
            Work::Stop => return Ok(()),
            Work::End(round) => {
                frame::write_end(&mut page_stream, round)?;
                told = round;
            }
            Work::Send(mut pages) => {
                let compressed = compressor.compress(pages.contents(), page_stream.unsent()?)?;
                let length = compressed.map_or(pages.contents().len(), |(_, sent)| sent.len());
                let held = shared.pace.wait(length);
                let before = page_stream.unsent()?;
                let length = pages.write(&mut page_stream, &mut head, compressed)?;
                compressor.wrote(
                    length as usize,
                    held,
                    [before, page_stream.unsent()?],
                    page_stream.delivered_per_sec(),
                );
                shared.slow.store(compressor.link_per_sec().is_some_and(|rate| rate < SLOW), Relaxed);
                pages.clear();
                let mut state = shared.state.lock();
                state.wire_bytes += length;
                state.moved = Some(Instant::now());
                if state.spare.len() < WAITING {
                    state.spare.push(pages);
                }
            }
        }
    }
}

/// Waits for the next task of a page stream that has told the ends of the rounds up to `told`.
fn next(shared: &Shared, number: usize, told: u32) -> Work {
    let mut state = shared.state.lock();
    loop {
        if state.over || state.failed.is_some() {
            return Work::Stop;
        }
        if let Some(pages) = state.queues[number].pop_front() {
            drop(state);
            shared.changed.notify_all();
            return Work::Send(pages);
        }
        if state.ended > told {
            return Work::End(state.ended);
        }
        shared.changed.wait(&mut state);
    }
}
