//! Tells signals to a process group from signals to one of its processes.
//!
//! Both kinds have the same siginfo. So a *witness* stands in the group: a parked process without memory, files or
//! terminal, to which nobody sends a signal by its PID. A signal that a deputy and the witness have both got was sent
//! to the group. A group can be joined only from within its session (setpgid(2)), so a deputy makes the witness.

use super::{Deputy, DeputyEvent, SigInfo, children, signal_number};
use crate::restore::RestoreError;
use crate::tracee::{Call, Tracee, TraceeError};
use linux::proc::status::Status;

use nix::unistd::{Pid, setpgid};
use std::time::{Duration, Instant};

/// The name and the command line of a witness.
pub const WITNESS_NAME: &str = "mos-witness";
/// Programs of which a witness executes the first that there is, so that `pidof` does not take it for the job's program.
/// No instruction of them is run.
const PROGRAMS: [&[u8]; 3] = [b"/bin/true", b"/usr/bin/true", b"/proc/self/exe"];
/// How long a parked process may take to report the signals that it has got.
const GATHER_LIMIT: Duration = Duration::from_secs(1);
/// Most signals that are taken from a process at a time, and that a witness remembers.
const MOST_SIGNALS: usize = 4096;

/// A witness, traced by this OS thread. It ends with its tracer.
pub struct Witness {
    parked: Deputy,
    /// Signals that the witness has got, and that nobody has claimed.
    seen: Vec<SigInfo>,
    is_dead: bool,
}

impl Witness {
    /// Makes a witness in the group of a frozen deputy. It is a child of the process that takes orphans.
    pub fn make(deputy: &mut Tracee) -> Result<Witness, RestoreError> {
        let mut tracee = children::fork_child_passing(deputy)?;
        let mut executed = Ok(());
        for program in PROGRAMS {
            (tracee, executed) = tracee.execute_as(program, WITNESS_NAME.as_bytes());
            if executed.is_ok() {
                break;
            }
        }
        if let Err(error) = executed.and_then(|()| strip(&mut tracee)) {
            crate::restore::finish_off(tracee, libc::SIGKILL)?;
            return Err(error.into());
        }
        Ok(Witness { parked: Deputy::park_prefilled(tracee, Vec::new())?, seen: Vec::new(), is_dead: false })
    }

    /// PID of the witness.
    pub fn pid(&self) -> i32 {
        self.parked.pid
    }

    /// The PID by which its group knows the witness.
    pub fn inner_pid(&self) -> i32 {
        self.parked.inner_pid
    }

    /// Takes in what the witness has reported so far. This never blocks.
    pub fn listen(&mut self) {
        while !self.is_dead && self.seen.len() < MOST_SIGNALS {
            match self.parked.poll() {
                Ok(None) => return,
                Ok(Some(DeputyEvent::Signal(info))) => {
                    self.seen.push(*info);
                    self.is_dead = self.parked.resume().is_err();
                }
                Ok(Some(DeputyEvent::Stopped(_) | DeputyEvent::Continued)) => {}
                Ok(Some(DeputyEvent::Died(_))) | Err(_) => self.is_dead = true,
            }
        }
        if self.is_dead {
            self.parked.traced.let_end();
        }
    }

    /// Takes in every signal that has reached any member of the group by now. Afterwards, all members have got these.
    pub fn catch_up(&mut self) {
        // The sender walks through the group under `tasklist_lock` (`kill_something_info`, kernel/signal.c). This call
        // waits for that lock before it fails, as the witness is no child of the caller.
        let _ = setpgid(Pid::from_raw(self.pid()), Pid::from_raw(0));
        self.is_dead = self.is_dead || self.parked.gather().is_err();
        self.listen();
    }

    /// The signals that nobody has claimed, oldest first.
    pub fn seen(&self) -> &[SigInfo] {
        &self.seen
    }

    /// Whether the witness has got this signal too. Each signal can be claimed once.
    pub fn claim(&mut self, info: &SigInfo) -> bool {
        self.seen.iter().position(|seen| seen == info).map(|at| self.seen.remove(at)).is_some()
    }

    /// Forgets the signals for which `keep` is false.
    pub fn retain(&mut self, keep: impl FnMut(&SigInfo) -> bool) {
        self.seen.retain(keep);
    }

    /// Whether SIGSTOP has stopped the witness.
    pub fn is_stopped(&self) -> bool {
        self.parked.stopped
    }

    /// Whether the witness was killed.
    pub fn is_dead(&self) -> bool {
        self.is_dead
    }

    /// Sends the witness a signal. After SIGKILL, its parent hears of the end when [`Witness::listen`] has seen it.
    pub fn kill(&self, signal: i32) {
        if !self.is_dead {
            self.parked.kill(signal);
        }
    }

    /// The parked process, which is no witness any more.
    pub fn into_parked(self) -> Deputy {
        self.parked
    }

    /// Ends the witness, and waits for that.
    pub fn end(self) {
        if !self.is_dead {
            self.parked.kill_and_reap();
        }
    }
}

/// Gives a new witness its name, and takes from it whatever could keep a file, a folder or a terminal in use.
fn strip(tracee: &mut Tracee) -> Result<(), TraceeError> {
    tracee.end_with_tracer()?;
    tracee.install_stub(&[])?;
    let name = [libc::PR_SET_NAME as u64, 0, 0, 0, 0, 0];
    let open = [0, (libc::O_RDONLY | libc::O_NONBLOCK) as u64, 0, 0, 0, 0];
    let close = || Call::must("closing files", libc::SYS_close_range, [0, u32::MAX.into(), 0, 0, 0, 0]);
    let calls = [
        Call::must("naming a witness", libc::SYS_prctl, name).string(1, WITNESS_NAME.as_bytes()),
        Call::may("leaving its folder", libc::SYS_chdir, [0; 6]).string(0, b"/"),
        close(),
        // A plain `ps` lists the processes of its terminal. The terminal's signals go to the group all the same.
        Call::may("opening its terminal", libc::SYS_open, open).string(0, b"/dev/tty"),
        Call::may("leaving its terminal", libc::SYS_ioctl, [0, libc::TIOCNOTTY, 0, 0, 0, 0]),
        close(),
    ];
    tracee.must_all(0, &calls).map(drop)
}

impl Deputy {
    /// Takes in the signals, stops and the end that the deputy has met so far. The next calls of [`Deputy::poll`] report
    /// them. The signals of a stopped deputy stay in the kernel.
    pub fn gather(&mut self) -> Result<(), TraceeError> {
        let deadline = Instant::now() + GATHER_LIMIT;
        let has_ended = |deputy: &Deputy| matches!(deputy.noted.back(), Some(DeputyEvent::Died(_)));
        while !self.holding
            && !has_ended(self)
            && self.caught.len() < MOST_SIGNALS
            && Instant::now() < deadline
        {
            let is_quiet = Status::read(self.pid).is_ok_and(|status| match status.state() {
                'S' => status.mask("ShdPnd") == Some(0),
                state => state == 't' && self.stopped,
            });
            let Some(stop) = self.next_stop(false)? else {
                if is_quiet {
                    break;
                }
                std::thread::sleep(Duration::from_micros(50));
                continue;
            };
            match self.handle(stop)? {
                Some(DeputyEvent::Signal(info)) => {
                    self.caught.push_back(*info);
                    self.resume()?;
                }
                Some(event) => {
                    // A stop that is over must not be passed on behind the SIGCONT that has ended it.
                    self.noted.retain(|noted| !matches!(noted, DeputyEvent::Stopped(_)));
                    self.noted.push_back(event);
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Removes a gathered signal, and returns those that had come before it. `None`: the deputy has no such signal.
    pub fn take_through(&mut self, info: &SigInfo) -> Option<Vec<SigInfo>> {
        let at = self.caught.iter().position(|caught| caught == info)?;
        let earlier = self.caught.drain(..at).collect();
        self.caught.pop_front();
        Some(earlier)
    }

    /// Whether the deputy has got this signal, and has not reported it yet.
    pub fn has_unreported(&self, info: &SigInfo) -> bool {
        self.caught.contains(info) || is_pending(self.pid, signal_number(info))
    }

    /// Whether [`Deputy::poll`] has something to report that the kernel has told already.
    pub fn has_news(&self) -> bool {
        !self.noted.is_empty() || !self.caught.is_empty()
    }

    /// Has the deputy report a signal as if it had got it.
    pub fn add_signal(&mut self, info: SigInfo) {
        self.caught.push_back(info);
    }

    /// Whether the deputy is stopped.
    pub fn is_stopped(&self) -> bool {
        self.stopped
    }
}

/// Whether a signal waits in the kernel for any thread of a process.
pub fn is_pending(pid: i32, signal: i32) -> bool {
    let pending = Status::read(pid).ok().and_then(|status| status.mask("ShdPnd")).unwrap_or(0);
    (1..=64).contains(&signal) && pending >> (signal - 1) & 1 == 1
}
