//! Keeps a deputy and its guest stopped together, whichever of them stops or goes on first.
//!
//! A host's word about a stop may cross a signal from home, and then tells of the past. So each signal that stops or
//! continues is followed by a question with a new number, and only words with the newest number count.

use super::peer::Host;
use super::{Home, Member, Place};
use crate::messages::session::ToHost;
use checkpoint::deputy::{SigInfo, signal_number};

impl Home {
    /// Takes a host's word that a guest is stopped by a signal, or runs. `asked` is the number of the last question that the
    /// host had heard. `true`: the shepherd's work is done.
    pub(super) fn follow_guest(&mut self, pid: i32, signal: Option<u8>, asked: u64) -> anyhow::Result<bool> {
        let Place::Away(away) = &mut self.place else { return Ok(false) };
        let differs = |member: &&mut Member| member.stopping.is_some() != signal.is_some();
        let Some(member) = away.member(pid).filter(differs) else { return Ok(false) };
        // A signal that the deputy has just caught is newer than the host's word. A deputy that cannot be handled shows that
        // at its turn.
        let _ = member.deputy.gather();
        if self.attend_deputy()? {
            return Ok(true);
        }
        let Place::Away(away) = &mut self.place else { return Ok(false) };
        let is_current = asked == away.host.stops_asked();
        match (away.member(pid).filter(|_| is_current), signal) {
            (Some(member), Some(signal)) => member.stop_deputy(signal)?,
            (Some(member), None) => member.continue_deputy(),
            (None, _) => {}
        }
        Ok(false)
    }
}

impl Member {
    /// Stops the guest of a deputy that was stopped by somebody at home, and not by us for its guest.
    pub(super) fn stopped(&mut self, host: &Host, signal: u8) {
        if self.stopping != Some(signal) {
            let pid = Some(self.deputy.pid());
            let _ = host.tell(&ToHost::Kill { pid, signal: libc::SIGSTOP });
            self.stopping = Some(signal);
        }
    }

    /// Continues the deputy of a guest that goes on, unless the guest goes on because its deputy does.
    pub(super) fn continue_deputy(&mut self) {
        if self.stopping.take().is_some() {
            self.continued = true;
            self.deputy.kill(libc::SIGCONT);
        }
    }

    /// Whether a signal is the SIGCONT that was sent to continue the deputy after its guest.
    pub(super) fn is_own(&mut self, info: &SigInfo) -> bool {
        // siginfo_t: si_signo, si_errno, si_code, padding, si_pid.
        let is_ours = info[16..20] == std::process::id().to_le_bytes();
        signal_number(info) == libc::SIGCONT && is_ours && std::mem::take(&mut self.continued)
    }

    fn stop_deputy(&mut self, signal: u8) -> anyhow::Result<()> {
        // Somebody at home has continued the process since, and the guest is about to get that signal.
        let is_over = !self.continued && checkpoint::tracee::is_continued(self.deputy.pid());
        if self.stopping.is_none() && !is_over {
            self.stopping = Some(signal);
            self.deputy.stop(signal)?;
        }
        Ok(())
    }
}
