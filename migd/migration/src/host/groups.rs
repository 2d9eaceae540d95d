//! Gives a signal that was sent to a process group at home to all of the group's processes here.
//!
//! The kernel signals a group in one step, and so must the host. Otherwise a script would start its next program
//! between the signal to its child and its own, or the program that its handler starts would get the signal.

use super::Host;
use checkpoint::deputy::{self, SigInfo, signal_number};
use checkpoint::tracee::TraceeError;
use linux::proc::status::Status;
use std::collections::BTreeSet;

/// Most looks for processes that were born while their parents were killed or stopped.
const MOST_LOOKS: usize = 20;

impl Host {
    /// Signals the processes of a group, except for `spared`. The group and these processes have their numbers at home.
    pub(super) fn signal_group(&mut self, group: i32, info: &[u8], spared: &[i32]) {
        let Ok(info) = SigInfo::try_from(info) else { return };
        let signal = signal_number(&info);
        // The kernel acts on these when they are sent, so they cannot be queued.
        if ![libc::SIGKILL, libc::SIGSTOP, libc::SIGCONT].contains(&signal) {
            let queued = self.queue_in_group(group, &info, spared);
            self.thawed();
            match queued {
                Ok(()) | Err(TraceeError::Died { .. }) => return,
                Err(error) => tracing::warn!(%error, group, "a group gets a signal without its sender"),
            }
        }
        let mut done = BTreeSet::new();
        let looks = if [libc::SIGKILL, libc::SIGSTOP].contains(&signal) { MOST_LOOKS } else { 1 };
        for _ in 0..looks {
            let natives = self.natives().into_iter().map(|found| found.pid);
            let all = self.guests.iter().map(|guest| guest.pid).chain(natives);
            let new: Vec<i32> =
                all.filter(|&pid| self.is_meant(pid, group, spared) && done.insert(pid)).collect();
            if new.is_empty() {
                break;
            }
            new.into_iter().for_each(|pid| self.send_signal(pid, signal));
        }
    }

    /// Queues the signal while all guests stand still. After an error, no process has got it.
    fn queue_in_group(&mut self, group: i32, info: &SigInfo, spared: &[i32]) -> Result<(), TraceeError> {
        let mut tracees = self.freeze_all()?.into_tracees();
        for tracee in &mut tracees {
            if self.is_meant(tracee.process(), group, spared)
                && let Err(error) =
                    tracee.install_stub(&[]).and_then(|()| deputy::requeue_signal(tracee, None, info))
            {
                self.signal_plainly(tracee.process(), info, &error);
            }
        }
        for error in tracees.into_iter().rev().filter_map(|tracee| tracee.thaw().err()) {
            if !matches!(error, TraceeError::Died { .. }) {
                tracing::error!(%error, group, "a guest was not thawed after a signal");
            }
        }
        Ok(())
    }

    /// Whether a process of this node is to get the signal.
    fn is_meant(&self, pid: i32, group: i32, spared: &[i32]) -> bool {
        let inside = || Status::read(pid).ok()?.inner_id();
        self.relation_of(pid).0 == group && inside().is_some_and(|inside| !spared.contains(&inside))
    }
}
