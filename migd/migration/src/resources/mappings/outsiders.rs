//! Finds processes that have begun to share memory or a mapped file with a subtree while its memory was copied.
//!
//! Each side would go on with pages of its own. A look at all processes of a machine is too slow for a freeze, so it is made
//! before the copying. The freeze then looks only at new processes and at those that have left the subtree, unless the subtree
//! has mapped something else, or somebody has opened one of its files.

use super::home::AtHome;
use crate::error::MoveError;
use crate::job::Job;
use crate::preflight;
use crate::preflight::shareable::{Cleared, Shareable};
use checkpoint::inspect::family::Family;
use checkpoint::inspect::mapped_files::named_and_written;
use checkpoint::inspect::objects::writes_to_deleted;
use checkpoint::inspect::tree;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::{Mode, fstat};
use std::collections::BTreeSet;
use std::os::fd::AsFd;

impl AtHome {
    /// Looks at all other processes, while the subtree runs.
    pub fn clear_outsiders(&mut self, job: &Job, mut shareable: Shareable) -> Result<Cleared, MoveError> {
        let semaphores = shareable.take_common_semaphores(job.top.pid, &Cleared::default());
        if !semaphores.is_empty() {
            super::semaphores::check_semaphores(job)?;
        }
        Ok(Cleared { semaphores, ..self.find_cleared(job, shareable).unwrap_or_default() })
    }

    /// The processes that have nothing of `shareable`. `None`: the look spares the freeze nothing.
    fn find_cleared(&mut self, job: &Job, shareable: Shareable) -> Option<Cleared> {
        (!shareable.is_empty()).then_some(())?;
        for (pid, vmas, _) in &shareable.holders {
            for vma in vmas.iter().filter(|vma| named_and_written(vma).is_some() || writes_to_deleted(vma)) {
                let link = format!("/proc/{pid}/map_files/{:x}-{:x}", vma.start, vma.end);
                let file = open(link.as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty()).ok()?;
                if fstat(&file).ok()?.st_nlink > 0 {
                    self.guard_mapped(job, file.as_fd(), true).ok()?;
                }
            }
        }
        let (rivals, family) = (self.early_rivals(), Family::of(tree::descendants(job.top.pid)));
        let pids = family.outsiders().collect();
        let is_clear = shareable.blockers(&family).next().is_none();
        is_clear.then_some(Cleared { keys: shareable.keys, pids, rivals, semaphores: Vec::new() })
    }

    /// Refuses the move of frozen processes that share something with others. Their mapped files must be guarded by now.
    pub fn check_outsiders(&self, job: &Job, pids: Vec<i32>) -> Result<(), MoveError> {
        let (now, cleared) = (&self.shareable, &self.cleared);
        let holds = now.keys.is_subset(&cleared.keys) && cleared.rivals == self.early_rivals();
        let family =
            Family::of(pids).with_cleared(if holds { cleared.pids.clone() } else { BTreeSet::new() });
        let blockers = preflight::of_each(job.top.pid, now.blockers(&family));
        if blockers.is_empty() { Ok(()) } else { Err(MoveError::Blocked(blockers)) }
    }
}
