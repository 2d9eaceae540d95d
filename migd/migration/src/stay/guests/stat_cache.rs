//! Gives guests that call stat(2) often the stat cache (`homefs/src/client/cache/stat_cache.rs`), and takes it away before they
//! are read for a move or a checkpoint.

use super::Guests;
use checkpoint::tracee::{TraceeError, stat_cache};
use linux::proc::status::Status;

/// Most looks for children that were forked with the stat cache while their parents lost it.
const MOST_LOOKS: usize = 20;

impl Guests {
    /// Gives the stat cache to the process of a thread, whose calls end at the address `behind`.
    pub fn give_stat_cache(&self, tid: i32, behind: u64) {
        let pid = Status::read(tid).ok().and_then(|status| status.decimal("Tgid"));
        // Its memory would take room that the program may need.
        let is_limited = linux::rlimit::soft(tid, libc::RLIMIT_AS).is_some();
        let view = self.stay.view.get().filter(|_| self.may_act() && !is_limited && self.stay.is_guest(tid));
        let Some((pid, view)) = pid.zip(view) else { return };
        let stat_cache = view.stat_cache(|| homefs::device_of(tid)).map_err(anyhow::Error::from);
        let given = stat_cache.and_then(|stat_cache| {
            Ok(self.act_in(pid as i32, |tracee| stat_cache::give(tracee, behind, &stat_cache))?)
        });
        tracing::debug!(pid, ?given, "the stat cache was offered");
    }

    /// Takes the stat cache away from all guests. What one of them keeps is closed, and travels like other shared memory.
    pub fn take_stat_cache(&mut self) {
        if !self.stay.view.get().is_some_and(|view| view.end_stat_cache()) {
            return;
        }
        for _ in 0..MOST_LOOKS {
            let all = self.pids().into_iter();
            let holders: Vec<i32> = all.filter(|&pid| stat_cache::has(pid)).collect();
            if holders.is_empty() {
                return;
            }
            for pid in holders {
                match self.act_in(pid, stat_cache::take) {
                    Ok(()) | Err(TraceeError::Died { .. }) => {}
                    Err(error) => return tracing::warn!(pid, %error, "a guest keeps its stat cache"),
                }
            }
        }
    }
}
