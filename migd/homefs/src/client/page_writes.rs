//! Waits for pages that guests have written through memory, on kernels before Linux 6.16.
//!
//! A mapping's end waits until its pages are written. For these kernels that is when they have made a copy of each
//! (`fuse_writepages_fill`, fs/fuse/file.c), and the requests follow in the background. So a guest's next request, its end or its move
//! would overtake them.

use super::HostView;
use super::tree::AsksHome;
use crate::proto::fuse::ROOT_ID;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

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
pub struct PageWrites {
    state: Mutex<State>,
    skips_the_disk: AtomicBool,
}

impl PageWrites {
    /// `None`: the kernel waits by itself.
    fn state(&self) -> Option<MutexGuard<'_, State>> {
        (linux::kernel::version() < (6, 16)).then(|| self.state.lock())
    }

    pub fn asked(&self, unique: u64) {
        if let Some(mut state) = self.state() {
            state.open.insert(unique);
            state.count += 1;
        }
    }

    /// Notes that the kernel has got the reply to any request. It has queued its next one by then.
    pub fn answered(&self, unique: u64) {
        self.state().map(|mut state| state.open.remove(&unique));
    }

    /// Whether some of the requests that have been read are open, or may have further ones behind them.
    pub fn are_unsettled(&self) -> bool {
        self.state().is_some_and(|state| state.count != state.settled)
    }

    /// Whether an FSYNC comes of [`HostView::without_disk`].
    pub fn skips_the_disk(&self) -> bool {
        self.skips_the_disk.load(Ordering::Acquire)
    }
}

impl HostView {
    /// Runs `sync`, which writes pages of frozen guests back. They have to reach home, but not its disk.
    pub fn without_disk<T>(&self, sync: impl FnOnce() -> T) -> T {
        self.page_writes.skips_the_disk.store(true, Ordering::Release);
        let done = sync();
        self.await_pages(Duration::MAX);
        self.page_writes.skips_the_disk.store(false, Ordering::Release);
        done
    }

    /// Whether the kernel's requests so far have all been noted, after a short wait.
    fn has_read_all(&self) -> bool {
        // A reader may have lost its CPU with the last request in its hands. Only the number of a later one shows that.
        let _ = AsksHome::ask(|| drop(self.tree.open(ROOT_ID)));
        self.await_requests()
    }

    /// Waits until home has the pages of all mappings that have ended, or is lost.
    pub fn await_pages(&self, limit: Duration) {
        let begun = Instant::now();
        let look = || self.page_writes.state().map(|state| (state.count, state.open.is_empty()));
        while let Some((count, are_answered)) = look()
            && begun.elapsed() < limit
            && !self.home.is_given_up()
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
