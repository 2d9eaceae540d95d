//! Chooses the guests whose memory is sent ahead.
//!
//! At home it is placed in their deputies. So a guest that was born here needs a deputy first, which runs its program.

use super::{Guest, Host};
use crate::preflight;
use crate::sandbox::Kin;
use crate::source::candidates::Candidate;
use std::io;
use std::time::{Duration, Instant};

/// Memory of natives without a deputy for which a move waits for these, bytes.
const WORTH_DEPUTIES: u64 = 32 << 20;
/// Longest such wait.
const DEPUTIES_WITHIN: Duration = Duration::from_secs(1);

impl Host {
    /// Has the deputies of guests that were born here run their programs before any memory comes.
    pub(super) fn name_programs(&mut self) -> io::Result<()> {
        self.named.clear();
        if self.manner.stop {
            return Ok(());
        }
        let young = self.natives().into_iter().filter_map(|found| preflight::usage(found.pid));
        if young.map(|usage| usage.rss_bytes).sum::<u64>() >= WORTH_DEPUTIES {
            self.tell_natives(true);
            let deadline = Instant::now() + DEPUTIES_WITHIN;
            while self.awaits_deputies() && Instant::now() < deadline {
                self.inbox.wait(Instant::now() + Duration::from_millis(2), &[])?;
                self.attend_while_copying()?;
                self.take_in_deputies();
            }
        }
        self.tell_appearances();
        self.named.clone_from(&self.appearances);
        self.telling.take().map_or(Ok(()), |telling| self.attend_until_closed(&telling))
    }

    /// The guests that can be followed, parents first.
    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let all = self.candidates_but(&[]);
        // The target would take the leader of such an orphan's session for gone, and give its number to another process.
        let comes_later = |sid: i32| all.iter().all(|one| one.kin.pid != sid) && self.wiring.is_relative(sid);
        let orphans = all.iter().filter(|one| one.parent.is_none() && comes_later(one.kin.sid));
        let orphans: Vec<i32> = orphans.map(|one| one.pid).collect();
        if orphans.is_empty() { all } else { self.candidates_but(&orphans) }
    }

    fn candidates_but(&self, left_out: &[i32]) -> Vec<Candidate> {
        let mut all: Vec<Candidate> = Vec::new();
        for guest in
            self.guests.iter().filter(|guest| self.may_follow(guest) && !left_out.contains(&guest.pid))
        {
            let parent =
                preflight::parent(guest.pid).filter(|&parent| !guest.top && self.is_of_the_job(parent));
            // The target makes each task as a child of its parent's.
            let ppid = parent.map_or(Some(0), |parent| Some(all.iter().find(|up| up.pid == parent)?.kin.pid));
            let (pgid, sid) = self.relation_at_home(guest.pid, guest.inside);
            let kin = ppid.map(|ppid| Kin { pid: guest.inside, ppid, pgid, sid });
            all.extend(kin.map(|kin| Candidate { pid: guest.pid, kin, parent }));
        }
        all
    }

    fn is_of_the_job(&self, pid: i32) -> bool {
        !self.wiring.staff.lock().pids.contains(&pid)
    }

    fn may_follow(&self, guest: &Guest) -> bool {
        // A deputy that still has the memory of the old program executes no new one.
        let has_program = self.named.contains_key(&guest.pid) && !self.known.contains(&guest.inside);
        // A process whose first thread has ended goes whole, in the freeze.
        (!guest.born || has_program) && linux::proc::face(guest.pid) == guest.pid
    }

    /// The group and session at home of a guest, which is given by its PIDs here and there.
    pub(super) fn relation_at_home(&self, pid: i32, inside: i32) -> (i32, i32) {
        let is_from_home = self.guests.iter().any(|guest| guest.inside == inside && !guest.born);
        let is_unchanged = is_from_home && !self.wiring.staff.lock().regrouped.contains(&inside);
        self.relations.get(&inside).copied().filter(|_| is_unchanged).unwrap_or_else(|| self.relation_of(pid))
    }
}
