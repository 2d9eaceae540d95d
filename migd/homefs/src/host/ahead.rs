//! Writes and other changes that are answered before home has made them.
//!
//! Home makes them in their order, and before anything that is sent later, so nobody can see that they were answered
//! early. Home decides for each file (`home/early_changes.rs`). A write that fails all the same is reported by the next write or
//! fsync(2), or by a close that waits for home.
//!
//! A lost host takes these changes along. So none is answered early while home lacks one that is older than the *write lag*.
//!
//! For a pipe, home tells with each answer how many bytes fit (`home/pipe_room.rs`).

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use crate::abi::{PIPE_ROOM, Reader, WRITE_CACHE};

/// Largest write that is answered early, bytes.
const LARGEST: u32 = 1 << 20;
/// Most bytes that may be on their way.
const MOST: usize = 3 << 20;
/// Bytes for which a change counts that has no contents.
const CHANGE: u32 = 128;
/// The write lag, unless home names another one.
pub const WRITE_LAG: Duration = Duration::from_secs(1);
/// Changes within this time count as old as the first of them.
const TOGETHER: Duration = Duration::from_millis(1);

/// How long the room in a pipe counts. A program that writes less often hardly waits for home, and gets its `SIGPIPE` with the
/// first write after the reader's end.
const ROOM_LASTS: Duration = Duration::from_millis(5);

/// Room in a pipe.
struct Room {
    bytes: u32,
    told: Instant,
    /// Bytes of writes that home has not answered.
    under_way: u32,
}

/// A change that is answered before home has made it.
#[derive(Debug, PartialEq, Eq)]
pub struct Early {
    /// The bytes for which the change counts.
    pub size: u32,
    /// A reader at home may be waiting for the change, so it is not held back to go with others.
    pub is_awaited: bool,
}

/// The ages of the changes that are on their way. Home answers them in their order.
struct Lag {
    most: Duration,
    /// The times of the changes, with their bytes.
    changes: VecDeque<(Instant, u32)>,
}

impl Default for Lag {
    fn default() -> Lag {
        Lag { most: WRITE_LAG, changes: VecDeque::new() }
    }
}

impl Lag {
    fn has_room(&self, now: Instant) -> bool {
        self.changes.front().map_or(Duration::ZERO, |(at, _)| now - *at) < self.most
    }

    fn add(&mut self, now: Instant, size: u32) {
        match self.changes.back_mut() {
            Some((at, bytes)) if now - *at < TOGETHER => *bytes += size,
            _ => self.changes.push_back((now, size)),
        }
    }

    fn remove(&mut self, mut size: u32) {
        while let Some((_, bytes)) = self.changes.front_mut() {
            if *bytes > size {
                return *bytes -= size;
            }
            size -= *bytes;
            self.changes.pop_front();
        }
    }
}

#[derive(Default)]
struct State {
    lag: Lag,
    /// Pipes by their handles. `None`: the last reader has gone.
    pipes: HashMap<u64, Option<Room>>,
    /// Handles for which home allows it.
    allowed: HashSet<u64>,
    /// Files with changes that home has not made yet, and how many these are.
    written: HashMap<u64, u32>,
    /// Errors that no program has heard of, by handle.
    failed: HashMap<u64, i32>,
}

/// The changes that are on their way.
#[derive(Default)]
pub struct Ahead {
    state: Mutex<State>,
    under_way: AtomicUsize,
}

impl Ahead {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the WRITE with this body (`struct fuse_write_in`) may be answered now. Its bytes then count as under way. An
    /// error is that of an earlier write.
    pub fn begin(&self, node: u64, body: &[u8]) -> Result<Option<Early>, i32> {
        let mut r = Reader(body);
        let (Ok(handle), Ok(_offset), Ok(size), Ok(flags)) = (r.u64(), r.u64(), r.u32(), r.u32()) else {
            return Ok(None);
        };
        let mut state = self.lock();
        if let Some(error) = state.failed.remove(&handle) {
            return Err(error);
        }
        let is_small = size <= LARGEST && self.under_way.load(Ordering::SeqCst) + size as usize <= MOST;
        if !is_small || flags & WRITE_CACHE != 0 || !state.lag.has_room(Instant::now()) {
            return Ok(None);
        }
        let is_allowed = state.allowed.contains(&handle);
        let is_awaited = match state.pipes.get_mut(&handle) {
            Some(Some(room)) if room.under_way + size <= room.bytes && room.told.elapsed() < ROOM_LASTS => {
                room.under_way += size;
                room.under_way == size
            }
            _ if is_allowed => false,
            _ => return Ok(None),
        };
        self.count(&mut state, node, size);
        Ok(Some(Early { size, is_awaited }))
    }

    fn count(&self, state: &mut State, node: u64, size: u32) {
        self.under_way.fetch_add(size as usize, Ordering::SeqCst);
        state.lag.add(Instant::now(), size);
        *state.written.entry(node).or_default() += 1;
    }

    /// Whether there is room for one more change without contents.
    pub fn has_room(&self) -> bool {
        self.under_way.load(Ordering::SeqCst) < MOST && self.lock().lag.has_room(Instant::now())
    }

    /// Sets the write lag.
    pub fn set_lag(&self, most: Duration) {
        self.lock().lag.most = most;
    }

    /// Whether home has made all changes.
    pub fn is_idle(&self) -> bool {
        self.under_way.load(Ordering::SeqCst) == 0
    }

    /// Notes a change without contents, which is answered before home has made it.
    pub fn change(&self, node: u64) -> Early {
        self.write(node, CHANGE)
    }

    /// Notes bytes that a guest has written without a request.
    pub fn write(&self, node: u64, size: u32) -> Early {
        self.count(&mut self.lock(), node, size);
        Early { size, is_awaited: false }
    }

    /// Notes that home has made a change, or could not make it.
    pub fn made(&self, node: u64, size: u32) {
        self.discount(&mut self.lock(), node, size);
    }

    fn discount(&self, state: &mut State, node: u64, size: u32) {
        if let Some(count) = state.written.get_mut(&node) {
            *count -= 1;
            if *count == 0 {
                state.written.remove(&node);
            }
        }
        state.lag.remove(size);
        self.under_way.fetch_sub(size as usize, Ordering::SeqCst);
    }

    /// Allows early answers to the writes of a new or delegated file.
    pub fn allow(&self, handle: u64) {
        self.lock().allowed.insert(handle);
    }

    /// Whether writes to a file are answered early.
    pub fn allows(&self, handle: u64) -> bool {
        self.lock().allowed.contains(&handle)
    }

    /// Whether home has not made all changes of a file yet: what it has told of the file before is out of date.
    pub fn is_behind(&self, node: u64) -> bool {
        self.under_way.load(Ordering::SeqCst) > 0 && self.lock().written.contains_key(&node)
    }

    /// Notes home's answer to a write (`struct fuse_write_out`, and whether further ones may be answered early).
    /// `ahead`: the bytes of a write that was answered before.
    pub fn written(&self, (node, handle): (u64, u64), ahead: Option<u32>, error: i32, body: &[u8]) {
        let mut r = Reader(body);
        let (written, leave) = (r.u32().unwrap_or(0), r.u32().unwrap_or(0));
        let mut state = self.lock();
        let (bytes, told) = (if leave & PIPE_ROOM != 0 { leave & !PIPE_ROOM } else { 0 }, Instant::now());
        // The answer to an early write may come when its file is closed.
        if bytes > 0 && ahead.is_none() {
            state.pipes.entry(handle).or_insert(Some(Room { bytes, told, under_way: 0 }));
        }
        if let Some(Some(room)) = state.pipes.get_mut(&handle) {
            *room = Room { bytes, told, under_way: room.under_way.saturating_sub(ahead.unwrap_or(0)) };
        }
        if error != 0 || leave != 1 {
            state.allowed.remove(&handle);
        } else if ahead.is_none() {
            state.allowed.insert(handle);
        }
        if let Some(size) = ahead {
            self.discount(&mut state, node, size);
            if error != 0 || written != size {
                let error = if error == 0 { -libc::ENOSPC } else { error };
                state.failed.entry(handle).or_insert(error);
            }
        }
    }

    /// Notes that a pipe has lost its last reader. An answer with room may still be on its way.
    pub fn has_no_reader(&self, handle: u64) {
        self.lock().pipes.insert(handle, None);
    }

    /// Has the next write to a file report an error, if the file is still open.
    pub fn fail(&self, handle: u64, error: i32) {
        let mut state = self.lock();
        if state.allowed.remove(&handle) {
            state.failed.insert(handle, error);
        }
    }

    /// Takes the error of an earlier write.
    pub fn failure(&self, handle: u64) -> Option<i32> {
        self.lock().failed.remove(&handle)
    }

    /// Forgets a file that is closed. Returns whether its writes could be answered early: a RELEASE has nothing to tell then.
    pub fn close(&self, handle: u64) -> bool {
        let mut state = self.lock();
        state.pipes.remove(&handle);
        if let Some(error) = state.failed.remove(&handle) {
            tracing::warn!(error, "the last write of a guest to a file has failed, and it was not told");
        }
        state.allowed.remove(&handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_change_that_home_lacks_ends_early_answers() {
        let (mut lag, start) = (Lag::default(), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        [(0, 10), (0, 5), (600, 20)].into_iter().for_each(|(ms, size)| lag.add(at(ms), size));
        let mut rooms_after = |made| {
            lag.remove(made);
            [999, 1000, 1600].map(|ms| lag.has_room(at(ms)))
        };
        assert_eq!(rooms_after(10), [true, false, false]);
        assert_eq!(rooms_after(15), [true, true, false]);
        assert_eq!(rooms_after(10), [true; 3]);
        lag.most = Duration::ZERO;
        assert!(!lag.has_room(start));
    }

    #[test]
    fn an_early_answer_needs_leave_and_its_failure_is_told() {
        let write = |size: u32, flags: u32| {
            [&5u64.to_le_bytes()[..], &[0; 8], &size.to_le_bytes(), &flags.to_le_bytes()].concat()
        };
        let answer = |written: u32, may: u32| [written.to_le_bytes(), may.to_le_bytes()].concat();
        let ahead = Ahead::default();
        assert_eq!(ahead.begin(7, &write(10, 0)), Ok(None));
        ahead.written((7, 5), None, 0, &answer(10, 1));
        assert!(!ahead.is_behind(7));
        assert_eq!(ahead.begin(7, &write(10, 0)), Ok(Some(Early { size: 10, is_awaited: false })));
        assert!(ahead.is_behind(7) && !ahead.is_behind(8));
        assert_eq!(ahead.begin(7, &write(10, WRITE_CACHE)), Ok(None));
        assert_eq!(ahead.begin(7, &write(LARGEST + 1, 0)), Ok(None));
        for _ in 0..2 {
            assert_eq!(
                ahead.begin(7, &write(LARGEST, 0)),
                Ok(Some(Early { size: LARGEST, is_awaited: false }))
            );
        }
        assert_eq!(ahead.begin(7, &write(LARGEST, 0)), Ok(None), "too much is under way");
        ahead.written((7, 5), Some(LARGEST), -libc::EDQUOT, &[]);
        assert_eq!(ahead.begin(7, &write(10, 0)), Err(-libc::EDQUOT));
        assert_eq!(ahead.begin(7, &write(10, 0)), Ok(None), "home does not allow it any more");
        ahead.written((7, 5), Some(10), 0, &answer(4, 1));
        assert_eq!(ahead.failure(5), Some(-libc::ENOSPC));
    }
}
