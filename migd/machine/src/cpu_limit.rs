//! `ulimit -t` for a process that has moved.
//!
//! The kernel compares `RLIMIT_CPU` with what the task has used, and no interface adds to that. A lower limit would show
//! in getrlimit(2), and go to children, which begin at 0. So the host shepherd and home's daemon send the kernel's
//! signals themselves, by the whole time (getrlimit(2)): SIGXCPU each second from the soft limit on, SIGKILL at the hard one.

use crate::process;
use checkpoint::image::ProcessImage;
use linux::proc::limits;
use serde::{Deserialize, Serialize};

/// The CPU time that a process has used in other tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Elsewhere {
    ms: u64,
    /// The whole time at which the process was last sent SIGXCPU, s.
    warned_s: u64,
}

impl Elsewhere {
    /// The time that the process in an image has used more than its new task `pid`.
    pub fn of(pid: i32, image: &ProcessImage) -> Elsewhere {
        let here_ms = process::usage(pid).map_or(0, |usage| usage.cpu_ms);
        let ms = (image.supplement.cpu_times.process_ns / 1_000_000).saturating_sub(here_ms);
        Elsewhere { ms, warned_s: 0 }
    }

    /// Signals the process `pid` if it has reached a limit. To be called about once a second.
    pub fn enforce_limit(&mut self, pid: i32) {
        let limits = (self.ms > 0).then(|| limits::of(pid, libc::RLIMIT_CPU)).flatten();
        let Some(limits) = limits.filter(|(soft, _)| *soft != libc::RLIM_INFINITY) else { return };
        if let Some(signal) = process::usage(pid).and_then(|usage| self.signal(usage.cpu_ms, limits)) {
            // The process may have ended.
            let _ = linux::wait::kill(pid, signal);
        }
    }

    fn signal(&mut self, here_ms: u64, (soft_s, hard_s): (u64, u64)) -> Option<i32> {
        let whole_s = self.ms.saturating_add(here_ms) / 1000;
        if whole_s >= hard_s {
            return Some(libc::SIGKILL);
        }
        (whole_s >= soft_s && std::mem::replace(&mut self.warned_s, whole_s) < whole_s)
            .then_some(libc::SIGXCPU)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_warned_each_second_and_then_killed() {
        let mut elsewhere = Elsewhere { ms: 2500, warned_s: 0 };
        let signals = [400, 500, 1400, 1500, 2500].map(|here_ms| elsewhere.signal(here_ms, (3, 5)));
        assert_eq!(signals, [None, Some(libc::SIGXCPU), None, Some(libc::SIGXCPU), Some(libc::SIGKILL)]);
    }
}
