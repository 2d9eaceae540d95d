//! Keeps a deputy and its guest stopped together, whichever of them stops or goes on first.
//!
//! A host's report of a stop may cross a signal from home, and then tells of the past. So each signal that stops or
//! continues is followed by a question with a new number, and only reports with the newest number count.

use super::Member;
use crate::job::host_link::HostLink;
use checkpoint::deputy::{SigInfo, signal_number};
use wire::session::ToHost;

impl Member {
    /// Stops the guest of a deputy that was stopped by somebody at home, and not by us for its guest.
    pub fn stopped(&mut self, host: &HostLink, signal: u8) {
        if self.stopping != Some(signal) {
            let pid = Some(self.inner_pid());
            let _ = host.tell(&ToHost::Kill { pid, signal: libc::SIGSTOP });
            self.stopping = Some(signal);
        }
    }

    /// Continues the deputy of a guest that goes on, unless the guest goes on because its deputy does.
    pub fn continue_deputy(&mut self) {
        if self.stopping.take().is_some() {
            self.continued = true;
            self.deputy.kill(libc::SIGCONT);
        }
    }

    /// Whether a signal is the SIGCONT that was sent to continue the deputy after its guest.
    pub fn is_own(&mut self, info: &SigInfo) -> bool {
        // siginfo_t: si_signo, si_errno, si_code, padding, si_pid.
        // A sender outside of the deputy's PID namespace has the number 0.
        let own = if self.inner_pid() == self.deputy.pid() { std::process::id() } else { 0 };
        let is_ours = info[16..20] == own.to_le_bytes();
        signal_number(info) == libc::SIGCONT && is_ours && std::mem::take(&mut self.continued)
    }

    pub fn stop_deputy(&mut self, signal: u8) -> anyhow::Result<()> {
        // Somebody at home has continued the process since, and the guest is about to get that signal.
        let is_over = !self.continued && checkpoint::tracee::is_continued(self.deputy.pid());
        if self.stopping.is_none() && !is_over {
            self.stopping = Some(signal);
            self.deputy.stop(signal)?;
        }
        Ok(())
    }
}
