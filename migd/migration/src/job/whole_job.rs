//! Ends the rest of a job that has lost a process. A pipeline without its producer would end with half a result, and status 0.

use checkpoint::deputy::Deputy;
use checkpoint::inspect::tree::descendants;
use checkpoint::tracee::Tracee;
use linux::wait::kill;
use std::collections::BTreeSet;

/// The first process of a job whose others are dead. It ends with [`api::LOST`] when this is dropped.
pub struct LostJob(i32, Option<Tracee>);

/// Kills the processes of the job that begins with `first`, except for the lost ones. To be called before their files are closed.
pub fn end(first: Option<i32>, lost: &[i32]) -> Option<LostJob> {
    let first = first.filter(|first| !lost.contains(first))?;
    let frozen = Tracee::freeze(first).ok();
    // None may react to the end of another, or start a further one.
    let mut stopped: BTreeSet<i32> = lost.iter().copied().chain([first]).collect();
    let mut others = Vec::new();
    while let found = Vec::from_iter(descendants(first).into_iter().filter(|pid| stopped.insert(*pid)))
        && !found.is_empty()
    {
        found.iter().for_each(|pid| _ = kill(*pid, libc::SIGSTOP));
        others.extend(found);
    }
    others.into_iter().for_each(|pid| _ = kill(pid, libc::SIGKILL));
    Some(LostJob(first, frozen))
}

impl Drop for LostJob {
    fn drop(&mut self) {
        if self.1.take().is_none_or(|frozen| Deputy::end_frozen(frozen, api::LOST).is_err()) {
            // The process may have ended.
            let _ = kill(self.0, libc::SIGKILL);
        }
    }
}
