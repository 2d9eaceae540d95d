//! Keeps a write to a full pipe of home's from holding other calls up for ever.
//!
//! To the kernel here the pipe is a file, whose lock the writer has while it waits (`fuse_direct_write_iter`, fs/fuse/file.c). So an
//! `rm` of a FIFO would wait for the FIFO's reader, which may be the script's next command. Before Linux 6.2, each other writer waits
//! in the same way, deaf to signals. The kernel tells nobody of such a wait.

use super::Guests;
use checkpoint::tracee::{cannot_be_woken, repeat_call, stop_soon};
use linux::proc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A write that has waited for less may be answered soon.
const LONG: Duration = Duration::from_millis(100);

impl Guests {
    /// Has writers that wait give their lock up for a moment, if a thread of these processes may want it.
    pub fn let_writers_yield(&self, pids: impl Iterator<Item = i32>) {
        // The rest of a write is noted on its thread's stack, whose pages have to be here.
        let may = self.pause.is_empty() && !self.stay.lacks_memory.load(Ordering::Acquire);
        let Some(view) = self.stay.view.get().filter(|_| may) else { return };
        let writers = view.waiting_writers(LONG);
        let mut threads = pids.flat_map(|pid| proc::tids(pid).unwrap_or_default());
        if writers.is_empty() || !threads.any(cannot_be_woken) {
            return;
        }
        for tid in writers {
            if let Err(error) = repeat_call(tid) {
                tracing::debug!(tid, %error, "a writer keeps its lock for now");
            }
        }
    }

    /// Stops all writers that have or may want such a lock, for a freeze of the process `pid`. A thread of that process could not stop behind them.
    pub fn stop_writers(&self, pid: i32) {
        let writers =
            || self.stay.view.get().map(|view| view.waiting_writers(Duration::ZERO)).unwrap_or_default();
        let waits_for_lock = |tid: &i32| cannot_be_woken(*tid) && !proc::is_in_vfork(*tid);
        let waiters = |pid| proc::tids(pid).unwrap_or_default().into_iter().filter(waits_for_lock);
        if writers().is_empty() || waiters(pid).next().is_none() {
            return;
        }
        self.pids().into_iter().flat_map(waiters).for_each(stop_soon);
        writers().into_iter().for_each(stop_soon);
    }
}
