//! Writes and other changes that are answered before home has made them.
//!
//! Home makes them in their order, and before anything that is sent later, so nobody can see that they were answered
//! early. Home allows it for a file only where there is room, and where no user has a limit. A write that fails all the
//! same is reported by the next write or fsync(2).

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::abi::{Reader, WRITE_CACHE};

/// Largest write that is answered early, bytes.
const LARGEST: u32 = 1 << 20;
/// Most bytes that may be on their way.
const MOST: usize = 3 << 20;
/// Bytes for which a change counts that has no contents.
const CHANGE: u32 = 128;

#[derive(Default)]
struct State {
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

    /// Whether the WRITE with this body (`struct fuse_write_in`) may be answered now: gives the number of its bytes, which
    /// count as under way. An error is that of an earlier write.
    pub fn begin(&self, node: u64, body: &[u8]) -> Result<Option<u32>, i32> {
        let mut r = Reader(body);
        let (Ok(handle), Ok(_offset), Ok(size), Ok(flags)) = (r.u64(), r.u64(), r.u32(), r.u32()) else {
            return Ok(None);
        };
        let mut state = self.lock();
        if let Some(error) = state.failed.remove(&handle) {
            return Err(error);
        }
        let is_small = size <= LARGEST && self.under_way.load(Ordering::SeqCst) + size as usize <= MOST;
        if !is_small || flags & WRITE_CACHE != 0 || !state.allowed.contains(&handle) {
            return Ok(None);
        }
        self.count(&mut state, node, size);
        Ok(Some(size))
    }

    fn count(&self, state: &mut State, node: u64, size: u32) {
        self.under_way.fetch_add(size as usize, Ordering::SeqCst);
        *state.written.entry(node).or_default() += 1;
    }

    /// Whether there is room for one more change without contents.
    pub fn has_room(&self) -> bool {
        self.under_way.load(Ordering::SeqCst) < MOST
    }

    /// Notes a change without contents, which is answered before home has made it. Gives the bytes for which it counts.
    pub fn change(&self, node: u64) -> u32 {
        self.count(&mut self.lock(), node, CHANGE);
        CHANGE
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
        self.under_way.fetch_sub(size as usize, Ordering::SeqCst);
    }

    /// Allows early answers to the writes of a new file.
    pub fn allow(&self, handle: u64) {
        self.lock().allowed.insert(handle);
    }

    /// Whether home has not made all changes of a file yet: what it has told of the file before is out of date.
    pub fn is_behind(&self, node: u64) -> bool {
        self.under_way.load(Ordering::SeqCst) > 0 && self.lock().written.contains_key(&node)
    }

    /// Notes home's answer to a write (`struct fuse_write_out`, and whether further ones may be answered early).
    /// `ahead`: the bytes of a write that was answered before.
    pub fn written(&self, (node, handle): (u64, u64), ahead: Option<u32>, error: i32, body: &[u8]) {
        let mut r = Reader(body);
        let (written, may) = (r.u32().unwrap_or(0), r.u32() == Ok(1));
        let mut state = self.lock();
        match error == 0 && may {
            true => state.allowed.insert(handle),
            false => state.allowed.remove(&handle),
        };
        if let Some(size) = ahead {
            self.discount(&mut state, node, size);
            if error != 0 || written != size {
                let error = if error == 0 { -libc::ENOSPC } else { error };
                state.failed.entry(handle).or_insert(error);
            }
        }
    }

    /// Takes the error of an earlier write.
    pub fn failure(&self, handle: u64) -> Option<i32> {
        self.lock().failed.remove(&handle)
    }

    /// Forgets a file that is closed.
    pub fn close(&self, handle: u64) {
        let mut state = self.lock();
        state.allowed.remove(&handle);
        if let Some(error) = state.failed.remove(&handle) {
            tracing::warn!(error, "the last write of a guest to a file has failed, and it was not told");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert_eq!(ahead.begin(7, &write(10, 0)), Ok(Some(10)));
        assert!(ahead.is_behind(7) && !ahead.is_behind(8));
        assert_eq!(ahead.begin(7, &write(10, WRITE_CACHE)), Ok(None));
        assert_eq!(ahead.begin(7, &write(LARGEST + 1, 0)), Ok(None));
        for _ in 0..2 {
            assert_eq!(ahead.begin(7, &write(LARGEST, 0)), Ok(Some(LARGEST)));
        }
        assert_eq!(ahead.begin(7, &write(LARGEST, 0)), Ok(None), "too much is under way");
        ahead.written((7, 5), Some(LARGEST), -libc::EDQUOT, &[]);
        assert_eq!(ahead.begin(7, &write(10, 0)), Err(-libc::EDQUOT));
        assert_eq!(ahead.begin(7, &write(10, 0)), Ok(None), "home does not allow it any more");
        ahead.written((7, 5), Some(10), 0, &answer(4, 1));
        assert_eq!(ahead.failure(5), Some(-libc::ENOSPC));
    }
}
