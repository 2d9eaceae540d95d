//! Lets a guest that appends line after line to a file do that without requests.
//!
//! The host opens a log in the writer's [tray](super::trays), and sends the appends home as early writes: each millisecond, and before it
//! serves any request or tells home anything. So they keep their order with all that guests do. For that, a house has one log at a time.
//! Any request about the file closes it.
//!
//! A write at the file's end counts as an append, with `O_APPEND` or without. The kernel hears nothing of these. It asks for the length before a
//! read, but not before its next write with that flag, which would leave the descriptor at a wrong position. So that call is repeated when
//! the kernel has the length.

use std::io;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use linux::statx::{Statx, statx_fd};
use linux::tray::{LONGEST_APPEND, Tray};

use super::HostView;
use super::ahead::Early;
use super::chores::Chores;
use super::places::{node_of_file, place_behind};
use crate::abi::{IN_HEADER, InHeader, Reader, WRITE_LOCKOWNER, op};
use crate::appends::{GOES_ON, size_limit};

/// A log is opened after so many short appends within this time.
const IN_A_ROW: u32 = 16;
const ROW_LASTS: Duration = Duration::from_millis(5);
/// Such rows after which a tray is offered.
const OFTEN: u32 = 2;
const SEND_EVERY: Duration = Duration::from_millis(1);
/// Time without an append after which a log is closed.
const IDLE: Duration = Duration::from_millis(20);
/// The least time from one log's start to the next, in renewals of a length. Other writes may close each log at once, and a renewal
/// also slows the next requests down.
const REST: u32 = 100;
const LONGEST_REST: Duration = Duration::from_millis(200);
const WRITES: [libc::c_long; 2] = [libc::SYS_write, libc::SYS_writev];
/// A bit in the numbers of a log's writes, which those of the kernel's requests never reach.
const OURS: u64 = 1 << 55;

/// A WRITE that may be an append (`struct fuse_write_in`).
#[derive(Clone, Copy)]
struct Append {
    handle: u64,
    offset: u64,
    size: u32,
    write_flags: u32,
    flags: u32,
}

impl Append {
    fn read(header: &InHeader, body: &[u8]) -> Option<Append> {
        let mut r = Reader(Some(body).filter(|_| header.opcode == op::WRITE)?);
        let (handle, offset, size, write_flags) =
            (r.u64().ok()?, r.u64().ok()?, r.u32().ok()?, r.u32().ok()?);
        let flags = r.u64().and_then(|_owner| r.u32()).ok()?;
        Some(Append { handle, offset, size, write_flags, flags })
    }

    fn has_flag(&self) -> bool {
        self.flags as i32 & libc::O_APPEND != 0
    }

    fn end(&self) -> u64 {
        self.offset.saturating_add(self.size.into())
    }

    /// The request that appends these bytes in the same way, behind this one.
    fn next(&mut self, header: &InHeader, bytes: &[u8]) -> (InHeader, Vec<u8>) {
        (self.offset, self.size) = (self.end(), bytes.len() as u32);
        let size_and_flags = u64::from(self.size) | u64::from(self.write_flags & WRITE_LOCKOWNER) << 32;
        let words = [self.handle, self.offset, size_and_flags, 0, self.flags.into()].map(u64::to_le_bytes);
        let header = InHeader { len: (IN_HEADER + size_of_val(&words) + bytes.len()) as u32, ..*header };
        (header, [&header.to_bytes(), words.as_flattened(), bytes].concat())
    }
}

/// A thread, a handle and a position.
type Place = (u32, u64, u64);

struct Log {
    tray: Arc<Tray>,
    /// The request that has opened the log, and the last append that has gone home.
    header: InHeader,
    last: Append,
    sent: Instant,
    is_used: bool,
    /// A change of the file that counts as long as the log is open, so that nothing known of the file is used.
    under_way: Early,
}

#[derive(Default)]
struct State {
    log: Option<Log>,
    /// The place behind the last short appends, their number, and the time of the first.
    row: Option<(Place, u32, Instant)>,
    /// Files that the kernel may take for shorter than they are, with their lengths.
    longer: HashMap<u64, u64>,
    writes: u64,
    /// When the last log was opened, and the time from then on in which none is.
    opened: Option<Instant>,
    rest: Duration,
}

/// The log of a house.
#[derive(Default)]
pub struct Logs {
    /// Locked while appends are sent, so the thread that reads the link must not wait for it.
    state: Mutex<State>,
    /// Whether a log is open, or any file is longer.
    matters: AtomicBool,
    renewing: Mutex<()>,
    sender: Chores,
}

impl Logs {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_if_it_matters(&self) -> Option<MutexGuard<'_, State>> {
        self.matters.load(SeqCst).then(|| self.lock())
    }

    /// Forgets a file whose length the kernel has, or that it has forgotten.
    pub fn forget(&self, node: u64) {
        if let Some(mut state) = self.lock_if_it_matters() {
            state.longer.remove(&node);
            self.matters.store(state.log.is_some() || !state.longer.is_empty(), SeqCst);
        }
    }
}

impl HostView {
    /// Counts a WRITE that has gone home and is about to be answered early, and opens a log for its file if that is due.
    pub(super) fn consider_log(&self, header: &InHeader, body: &[u8]) -> Option<()> {
        let is_short = |it: &Append| it.size as usize <= LONGEST_APPEND && it.write_flags & GOES_ON == 0;
        // A descriptor that can read may have a mapping, which has to show each write.
        let is_plain = |it: &Append| it.flags as i32 & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_WRONLY;
        let last = Append::read(header, body).filter(is_short).filter(is_plain)?;
        let (place, now, mut state) = (|at| (header.pid, last.handle, at), Instant::now(), self.logs.lock());
        // Others may append to the same file, and so move the place.
        let goes_on = |next: Place| next == place(if last.has_flag() { next.2 } else { last.offset });
        let row = state.row.take().filter(|(next, _, began)| goes_on(*next) && now - *began < ROW_LASTS);
        let (count, began) = row.map_or((0, now), |(_, count, began)| (count, began));
        if count < IN_A_ROW {
            state.row = Some((place(last.end()), count + 1, began));
            return None;
        }
        let has_rested = state.opened.is_none_or(|opened| now - opened >= state.rest);
        (has_rested && !state.longer.contains_key(&header.nodeid)).then_some(())?;
        drop(state);
        let is_alone = self.passthrough.opens(header.nodeid) == 1;
        (is_alone && self.ahead.allows(last.handle) && self.hooks.may_remember()).then_some(())?;
        self.count_spared(header, libc::SYS_write, OFTEN);
        let tray = self.trays.of(header).filter(|_| size_limit(header.pid as i32).is_none())?;
        let file = file_of_write(header).filter(|file| last.has_flag() || file.stx_size <= last.offset)?;
        let (mut state, view) = (self.logs.lock(), self.weak.clone());
        (state.log.is_none() && self.logs.sender.soon(Box::new(move || send_now_and_then(&view))))
            .then_some(())?;
        self.logs.matters.store(true, SeqCst);
        let under_way = self.ahead.change(header.nodeid);
        self.answers.hide(header.nodeid);
        tray.open_log(&file, last.end());
        (state.opened, state.rest) = (Some(now), Duration::ZERO);
        state.log = Some(Log { tray, header: *header, last, sent: now, is_used: false, under_way });
        Some(())
    }

    /// Sends the appends that any request has to follow. Answers the request if it is an append that has to be repeated.
    pub(super) fn heed_log(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        let (mut state, node) = (self.logs.lock_if_it_matters()?, header.nodeid);
        let is_meant = |log: &Log| log.header.nodeid == header.changed_file(body).unwrap_or(node);
        let closes = state.log.as_ref().is_some_and(is_meant);
        self.empty_log(&mut state, closes);
        let (append, length) = (Append::read(header, body)?, *state.longer.get(&node)?);
        drop(state);
        if append.offset >= length {
            self.logs.forget(node);
            return None;
        }
        append.has_flag().then_some(())?;
        // Each append that ends has the kernel discard the length, even a refused one. So other threads wait here with theirs.
        let renew = || {
            let _turn = self.logs.renewing.lock().unwrap_or_else(PoisonError::into_inner);
            let (begun, length) = (Instant::now(), self.logs.lock().longer.get(&node).copied());
            if let Some(length) = length {
                self.lengthen(node, length);
                self.logs.lock().rest = LONGEST_REST.min(REST * begun.elapsed());
                self.logs.forget(node);
            }
        };
        // Other calls move no position, or cannot be repeated.
        let is_write =
            linux::proc::call_of_asker(header.pid as i32).is_some_and(|(call, _)| WRITES.contains(&call));
        is_write.then(|| self.repeat_after(header, &renew)).flatten().or_else(|| {
            tracing::debug!(header.pid, is_write, "an append leaves its descriptor at a wrong position");
            *self.logs.lock().longer.get_mut(&node)? += u64::from(append.size);
            None
        })
    }

    /// Sends home what guests have appended without a request. To be called before any other word about them.
    pub fn send_appends(&self) {
        if let Some(mut state) = self.logs.lock_if_it_matters() {
            self.empty_log(&mut state, false);
        }
    }

    /// Has each append make a request, for the time being.
    pub fn close_log(&self) {
        if let Some(mut state) = self.logs.lock_if_it_matters() {
            self.empty_log(&mut state, true);
        }
    }

    /// Sends the log's appends. The log is closed if the caller says so, or if further ones would have to wait for home.
    fn empty_log(&self, state: &mut State, closes: bool) {
        let Some(log) = &mut state.log else { return };
        let (node, handle) = (log.header.nodeid, log.last.handle);
        let may_go_on = || self.ahead.allows(handle) && self.ahead.has_room() && !self.refusing.load(SeqCst);
        let closes = closes || !may_go_on() || !log.tray.has_room();
        let bytes = if closes { log.tray.close_log() } else { log.tray.take_appends() };
        if !bytes.is_empty() {
            state.writes += 2;
            let (header, frame) =
                log.last.next(&InHeader { unique: OURS | state.writes, ..log.header }, &bytes);
            (log.sent, log.is_used) = (Instant::now(), true);
            self.owned.written(node, log.last.end());
            // The guest learns of a lost link with its next request.
            let _ = self.send_early(&header, &frame, (handle, self.ahead.write(node, log.last.size)), &[]);
        }
        if let Some(log) = state.log.take_if(|_| closes) {
            if log.is_used {
                self.changing.distrust(node);
                state.longer.insert(node, log.last.end());
            }
            self.ahead.made(node, log.under_way.size);
            self.logs.matters.store(!state.longer.is_empty(), SeqCst);
        }
    }
}

/// The kernel's attributes of the file that a thread is writing. No request is made.
fn file_of_write(header: &InHeader) -> Option<Statx> {
    let (_, [fd, ..]) =
        linux::proc::call_of(header.pid as i32).filter(|(call, _)| *call == libc::SYS_write)?;
    let file = place_behind(header.pid as i32, &format!("fd/{}", fd as i32)).ok()??;
    // Another thread may have given the descriptor to another file.
    (node_of_file(file.as_fd()).ok()? == header.nodeid).then_some(())?;
    statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok()
}

/// Empties the log as long as there is one.
fn send_now_and_then(view: &Weak<HostView>) {
    loop {
        std::thread::sleep(SEND_EVERY);
        let Some(view) = view.upgrade() else { return };
        let mut state = view.logs.lock();
        let Some(log) = &state.log else { return };
        let is_idle = log.sent.elapsed() > IDLE;
        view.empty_log(&mut state, is_idle);
    }
}
