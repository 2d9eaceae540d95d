//! Waits for pages that guests have written through memory, on kernels before Linux 6.16.
//!
//! A mapping's end waits until its pages are written. For these kernels that is when they have made a copy of each
//! (`fuse_writepages_fill`, fs/fuse/file.c), and the requests follow in the background. So a guest's next word, its end or its move
//! would overtake them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::HostView;
use super::answers::AsksHome;
use crate::abi::{InHeader, OutHeader, ROOT_ID, Reader, WRITE_CACHE, fopen, op};

/// Longest wait while other guests run, which may write further pages all the time.
pub const BESIDE_OTHERS: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_micros(200);

#[derive(Default)]
struct State {
    /// The numbers of the requests whose answers the kernel has not got.
    open: BTreeSet<u64>,
    /// The number of requests so far.
    count: u64,
    /// That number when the kernel was last found to have no further ones.
    settled: u64,
}

/// The requests that write such pages.
#[derive(Default)]
pub struct PageWrites(Mutex<State>);

impl PageWrites {
    /// `None`: the kernel waits by itself.
    fn state(&self) -> Option<MutexGuard<'_, State>> {
        (linux::kernel::version() < (6, 16)).then(|| self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Notes a request of the kernel's. Returns whether it is one of these.
    pub fn asked(&self, header: &InHeader, body: &[u8]) -> bool {
        // The flags follow handle, offset and size.
        let flags = || Reader(body.get(20..).unwrap_or_default()).u32().unwrap_or(0);
        let is_one = header.opcode == op::WRITE && flags() & WRITE_CACHE != 0;
        if is_one && let Some(mut state) = self.state() {
            state.open.insert(header.unique);
            state.count += 1;
        }
        is_one
    }

    /// Notes a frame that the kernel has got. It has queued its next request by then.
    pub fn answered(&self, frame: &[u8]) {
        if let Some(mut state) = self.state()
            && let Some((header, _)) = OutHeader::parse(frame)
        {
            state.open.remove(&header.unique);
        }
    }

    /// Whether some of the requests that have been read are open, or may have further ones behind them.
    pub fn are_unsettled(&self) -> bool {
        self.state().is_some_and(|state| state.count != state.settled)
    }
}

impl HostView {
    /// Whether the kernel's requests so far have all been noted, after a short wait.
    fn has_read_all(&self) -> bool {
        // A reader may have lost its CPU with the last request in its hands. Only the number of a later one shows that, whatever its answer.
        let open = |root| AsksHome::ask(|| drop(self.stale_pages.open(root, ROOT_ID, fopen::KEEP_CACHE)));
        let _ = self.names.root().map(open);
        self.await_requests()
    }

    /// Waits until home has the pages of all mappings that have ended, or is lost.
    pub fn await_pages(&self, limit: Duration) {
        let begun = Instant::now();
        let look = || self.page_writes.state().map(|state| (state.count, state.open.is_empty()));
        while let Some((count, are_answered)) = look()
            && begun.elapsed() < limit
            && !self.refusing.load(Ordering::SeqCst)
        {
            if !are_answered {
                std::thread::sleep(LOOK_EVERY);
            } else if self.has_read_all()
                && let Some(mut state) = self.page_writes.state().filter(|state| state.count == count)
            {
                return state.settled = count;
            }
        }
    }
}
