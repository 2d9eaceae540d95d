//! Keeps the end of a stream behind the signals that home has sent before it (`home/ends.rs`).

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use super::HostView;
use super::stat::Stat;
use crate::abi::bare_reply;

/// Longest wait of an end. The freeze in which guests get a signal may be waiting for this very read.
const LONGEST: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_micros(200);

impl HostView {
    /// Notes that a signal has come from home. To be called in the order of home's words.
    pub fn signal_comes(&self) {
        self.signals.fetch_add(1, SeqCst);
    }

    /// Notes that the guests have got such a signal.
    pub fn signal_is_passed(&self) {
        let _ = self.signals.fetch_update(SeqCst, SeqCst, |count| count.checked_sub(1));
    }

    /// Answers the READ of a thread with the end of its stream, as soon as the thread cannot run on without its signals.
    pub(super) fn answer_end(&self, unique: u64, tid: i32) -> io::Result<()> {
        let end = bare_reply(unique, 0);
        let Some(view) = self.weak.upgrade().filter(|_| self.signals.load(SeqCst) > 0) else {
            return self.write(&end);
        };
        let wait = move || {
            let (begun, reader) = (Instant::now(), Stat::default());
            reader.interrupted();
            while view.signals.load(SeqCst) > 0 && !reader.is_stopped_by_others(tid) {
                if begun.elapsed() > LONGEST {
                    view.signals.store(0, SeqCst);
                }
                std::thread::sleep(LOOK_EVERY);
            }
            view.write(&end)
        };
        linux::threads::spawn("end", wait).map(drop).or_else(|_| self.write(&end))
    }
}
