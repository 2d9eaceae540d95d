//! The deputy: the original process, emptied and parked while its guest runs elsewhere.
//!
//! Its PID, parent, descriptors, terminal and command line stay. Its memory is given back. All
//! signals are blocked, its leader waits for them in `rt_sigtimedwait` in the [`stub`], and its other
//! threads wait in `pause`, untraced. The tracer of the leader sees each signal, with all its
//! siginfo, as the exit of that call. When the tracer dies, the deputy stays parked and
//! signals queue in the kernel, so that nothing is lost; a later tracer finds the last one in the slot.
//!
//! Only the leader waits for signals: with several threads waiting, real-time signals came out of
//! order. What is sent to another thread alone is collected by [`Deputy::thread_signals`].

mod appearance;
pub mod children;

pub mod groups;
mod home_coming;
mod killed;
mod locks;
mod park;
pub mod program;
mod program_hold;
mod proxy_calls;
pub mod refork;
pub mod rights;
pub mod segments;
mod taken;
mod witness;

pub use crate::tracee::fds::{install_fds, pass_directly, pass_fds, pass_one, set_cloexec};
pub use crate::tracee::siginfo::{SigInfo, requeue_signal, signal_number};
pub use appearance::Appearance;
pub use home_coming::{
    drain_pending, drop_settings, drop_thread_signals, raise_own_limits, reap_ended_children,
    reconcile_threads, take_slot,
};
pub use locks::{Locks, copy_locks, locks_of_description, set_locks_of_description};
pub use park::pages_of_command;
pub use program_hold::{HOLDER_NAME, ProgramHold};
pub use taken::not_taken;
pub use witness::{WITNESS_NAME, Witness, is_pending};

use crate::patches::stub;
use crate::tracee::backoff::Backoff;
use crate::tracee::{ALL_SIGNALS, STOP_LIMIT, Tracee, TraceeError, is_continued, is_overdue, set_call};
use linux::file_lock::RANGE_BYTES;
use linux::ptrace::{self, Regs, SIGINFO_LEN, Stop, SyscallSide};
use nix::errno::Errno;
use nix::sys::resource::Resource;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::VecDeque;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

/// An event of a deputy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DeputyEvent {
    /// A signal was sent to the process. The caller passes it on, and then calls [`Deputy::resume`].
    Signal(Box<SigInfo>),
    /// The process was stopped by this signal (by `kill -STOP`, or by [`Deputy::stop`]). Each parking reports a stop again.
    Stopped(u8),
    /// The process goes on after a stop.
    Continued,
    /// Somebody has killed the process, which ends with this wait status when the [`Deputy`] is dropped.
    Died(i32),
}

/// A parked process, its leader traced by this OS thread.
pub struct Deputy {
    pid: i32,
    inner_pid: i32,
    tids: Vec<i32>,
    stub: u64,
    mem: std::fs::File,
    /// A signal is in the slot, and was not passed on yet.
    holding: bool,
    /// Signals caught while something else was done with the leader. The next calls of [`Deputy::poll`] report them.
    caught: VecDeque<SigInfo>,
    /// Other events that [`Deputy::gather`] has met. They are reported before these signals.
    noted: VecDeque<DeputyEvent>,
    stopped: bool,
    /// The descriptor of the last call of [`Deputy::lock`].
    last_locked: Option<i32>,
    /// The wait status of a deputy that stands in front of its end.
    held_end: Option<i32>,
    traced: killed::Traced,
}

/// How a process ended, for [`Deputy::end`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The process called `exit` with this code.
    Exited(u8),
    /// The process was ended by this signal, with or without a core.
    Signalled {
        /// Number of the signal.
        signal: u8,
        /// The core flag of the wait status.
        core: bool,
    },
}

impl End {
    /// The end that a raw wait status reports; `None` if it reports something else.
    pub fn from_status(status: i32) -> Option<End> {
        if libc::WIFEXITED(status) {
            Some(End::Exited(libc::WEXITSTATUS(status) as u8))
        } else if libc::WIFSIGNALED(status) {
            Some(End::Signalled { signal: libc::WTERMSIG(status) as u8, core: libc::WCOREDUMP(status) })
        } else {
            None
        }
    }
}

impl Deputy {
    /// PID of the deputy.
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// The PID by which the deputy knows itself, and which its guest has.
    pub fn inner_pid(&self) -> i32 {
        self.inner_pid
    }

    /// The next event, if there is one. This never blocks. A SIGCHLD tells that there may be an event.
    pub fn poll(&mut self) -> Result<Option<DeputyEvent>, TraceeError> {
        if let Some(event) = self.noted.pop_front() {
            return Ok(Some(event));
        }
        if let Some(info) = self.caught.pop_front() {
            return Ok(Some(DeputyEvent::Signal(Box::new(info))));
        }
        // Stops that mean nothing to the caller are passed over. They cannot come without end, because each is caused
        // by one of the caller's own actions or by one signal.
        for _ in 0..64 {
            let Some(stop) = self.next_stop(false)? else {
                return Ok(None);
            };
            if let Some(event) = self.handle(stop)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    fn handle(&mut self, stop: Stop) -> Result<Option<DeputyEvent>, TraceeError> {
        match stop {
            Stop::Gone(status) => return Ok(Some(DeputyEvent::Died(status))),
            Stop::Syscall => {
                if let Some(info) = self.caught()? {
                    self.holding = true;
                    return Ok(Some(DeputyEvent::Signal(Box::new(info))));
                }
                self.go(0)?;
            }
            Stop::Group(signal) => {
                // All signals are blocked again, as `stop` had let this one through.
                self.set_sigmask(ALL_SIGNALS)?;
                ptrace::listen(self.pid).map_err(|e| self.kernel("PTRACE_LISTEN", e))?;
                if !std::mem::replace(&mut self.stopped, true) {
                    return Ok(Some(DeputyEvent::Stopped(signal)));
                }
            }
            Stop::Event => {
                self.go(0)?;
                if std::mem::replace(&mut self.stopped, false) {
                    return Ok(Some(DeputyEvent::Continued));
                }
            }
            Stop::Signal(signal) => self.go(signal)?,
            Stop::Clone | Stop::Ending => self.go(0)?,
        }
        Ok(None)
    }

    /// The signal that the park loop has caught, if the leader is at the exit of its call.
    fn caught(&self) -> Result<Option<SigInfo>, TraceeError> {
        let side = self.side()?;
        let regs = self.regs()?;
        let parked = regs.rip() == self.stub + stub::CODE_PARKED;
        if side != SyscallSide::Exit || !parked || regs.rax() as i64 <= 0 {
            return Ok(None);
        }
        self.slot()
    }

    fn side(&self) -> Result<SyscallSide, TraceeError> {
        ptrace::syscall_side(self.pid).map_err(|e| self.kernel("PTRACE_GET_SYSCALL_INFO", e))
    }

    fn slot(&self) -> Result<Option<SigInfo>, TraceeError> {
        let mut info = [0; SIGINFO_LEN];
        self.read(stub::SLOT, &mut info)?;
        Ok((signal_number(&info) != 0).then_some(info))
    }

    /// Waits for the next signal. The one reported last has been passed on.
    pub fn resume(&mut self) -> Result<(), TraceeError> {
        if !std::mem::replace(&mut self.holding, false) {
            return Ok(());
        }
        let emptied = self.write(stub::SLOT, &[0; SIGINFO_LEN]);
        self.park_after(emptied)
    }

    /// Lets the leader wait for signals again after a step. A kill is no error: [`Deputy::poll`] reports it.
    fn park_after(&mut self, step: Result<(), TraceeError>) -> Result<(), TraceeError> {
        match step.and_then(|()| self.enter_park_loop()).and_then(|()| self.go(0)) {
            Err(_) if !crate::tracee::goes_on(self.pid) => Ok(()),
            result => result,
        }
    }

    /// Stops the deputy as the guest was stopped, so that the parent sees it.
    pub fn stop(&mut self, signal: u8) -> Result<(), TraceeError> {
        if i32::from(signal) == libc::SIGSTOP {
            self.kill(libc::SIGSTOP);
            return Ok(());
        }
        let sent = self.interrupted().and_then(|()| self.let_through(signal));
        self.park_after(sent)
    }

    /// Ends the deputy as the guest has ended, which is just what the parent sees.
    pub fn end(mut self, end: End) -> Result<(), TraceeError> {
        if matches!(end, End::Signalled { signal, .. } if i32::from(signal) == libc::SIGKILL) {
            self.kill_and_reap();
            return Ok(());
        }
        if self.stopped {
            // A stopped process would not run the following calls.
            self.kill(libc::SIGCONT);
        }
        if let End::Signalled { core: true, .. } = end {
            let (mut tracee, _) = self.freeze()?;
            crate::restore::prepare_core_flag(&mut tracee, true)?;
            self = Deputy::park_prefilled(tracee, Vec::new())?;
        }
        self.interrupted()?;
        match end {
            End::Exited(code) => {
                let mut regs = self.regs_at(stub::CODE_SYSCALL)?;
                regs.set_rax(libc::SYS_exit_group as u64);
                regs.set_rdi(code.into());
                self.set_regs(&regs)?;
            }
            End::Signalled { signal, core } => {
                if !core {
                    // This leaves no core file.
                    let _ = linux::rlimit::lower_soft(self.pid, Resource::RLIMIT_CORE, 0);
                }
                self.let_through(signal)?;
                self.enter_park_loop()?;
            }
        }
        self.detach()
    }

    fn detach(&mut self) -> Result<(), TraceeError> {
        ptrace::detach(self.pid, 0).map_err(|e| self.kernel("PTRACE_DETACH", e))?;
        self.traced.0 = None;
        Ok(())
    }

    /// Ends any frozen process with this exit code.
    pub fn end_frozen(mut tracee: Tracee, code: u8) -> Result<(), TraceeError> {
        tracee.install_stub(&[])?;
        Deputy::park_prefilled(tracee, Vec::new())?.end(End::Exited(code))
    }

    /// Sends a signal to the deputy by kill(2).
    pub fn kill(&self, signal: i32) {
        let _ = kill(Pid::from_raw(self.pid), Signal::try_from(signal).ok());
    }

    /// Kills the process, and waits for its end as its tracer, so that its parent hears of it at once.
    pub fn kill_and_reap(self) {
        self.kill(libc::SIGKILL);
        let (deadline, mut backoff) = (Instant::now() + STOP_LIMIT, Backoff::default());
        while !is_overdue(self.pid, deadline) {
            // The only stop that is left is the one in front of its end.
            let _ = ptrace::cont(self.pid, 0);
            match ptrace::wait(self.pid, false) {
                Ok(Some(Stop::Gone(_))) | Err(_) => return,
                Ok(_) => backoff.pause(),
            }
        }
    }

    /// Freezes the deputy for the home-coming. Returns a [`Tracee`] with the stub in place, and the signals that were
    /// caught but not reported yet. After an error the deputy is killed, as nobody would ever end it.
    pub fn freeze(mut self) -> Result<(Tracee, Vec<SigInfo>), TraceeError> {
        /// A deputy runs only the stub, so it stops as soon as it gets a CPU.
        const PATIENCE: Duration = Duration::from_hours(8760);
        let mut freeze = || {
            self.interrupted()?;
            self.enter_park_loop()?;
            self.detach()?;
            let mut tracee = Tracee::freeze_within(self.pid, PATIENCE, &mut |_| {})?;
            // The leader has run its park loop untraced for a moment, and may have caught one more.
            self.caught.extend(take_slot(&mut tracee)?);
            Ok(tracee)
        };
        match freeze() {
            Ok(tracee) => Ok((tracee, self.caught.into())),
            Err(error @ TraceeError::Died { .. }) => Err(error),
            Err(error) => {
                self.kill_and_reap();
                Err(error)
            }
        }
    }

    /// Brings the leader to a stop. A signal that it catches on the way is kept for later.
    ///
    /// The wait has no limit. The leader runs only the stub, so it stops as soon as it gets a CPU, and a niced job on a crowded
    /// node waits many seconds for one.
    fn interrupted(&mut self) -> Result<(), TraceeError> {
        if self.holding {
            return self.keep_caught();
        }
        let mut backoff = Backoff::default();
        ptrace::interrupt(self.pid).map_err(|e| self.kernel("PTRACE_INTERRUPT", e))?;
        loop {
            // A step that has failed may have left the leader in a stop whose report is taken.
            let stands = !backoff.is_eager() && ptrace::regs(self.pid).is_ok();
            let signal = match self.next_stop(false)? {
                None if stands => return Ok(()),
                None => {
                    backoff.pause();
                    continue;
                }
                Some(Stop::Event) => return Ok(()),
                Some(Stop::Group(signal)) => {
                    if !std::mem::replace(&mut self.stopped, true) {
                        self.noted.push_back(DeputyEvent::Stopped(signal));
                    }
                    return Ok(());
                }
                Some(Stop::Syscall) if self.caught()?.is_some() => return self.keep_caught(),
                Some(Stop::Syscall) if self.side()? == SyscallSide::Exit => return Ok(()),
                Some(Stop::Gone(_)) => return Err(TraceeError::Died { tid: self.pid }),
                Some(Stop::Signal(signal)) => signal,
                Some(Stop::Syscall | Stop::Clone | Stop::Ending) => 0,
            };
            // Any stop takes the place of the interrupt (kernel/signal.c, `ptrace_stop`), so it is asked for again.
            self.go(signal)?;
            ptrace::interrupt(self.pid).map_err(|e| self.kernel("PTRACE_INTERRUPT", e))?;
        }
    }

    fn keep_caught(&mut self) -> Result<(), TraceeError> {
        self.caught.extend(self.slot()?);
        self.write(stub::SLOT, &[0; SIGINFO_LEN])?;
        self.holding = false;
        Ok(())
    }

    /// Closes descriptors that the guest has closed. At home, somebody may wait for the close of that end.
    pub fn close_fds(&mut self, fds: &[i32]) -> Result<(), TraceeError> {
        // The home-coming closes the descriptors of a stopped process.
        self.make_calls(fds.iter().map(|&fd| (libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0])).collect(), &[])
    }

    /// Makes calls whose results do not matter, with these bytes in the scratch area. A stopped process makes none.
    fn make_calls(
        &mut self,
        calls: Vec<(libc::c_long, [u64; 6])>,
        scratch: &[u8],
    ) -> Result<(), TraceeError> {
        if calls.is_empty() {
            return Ok(());
        }
        let make = |deputy: &mut Deputy, _| {
            calls.into_iter().try_for_each(|(nr, args)| deputy.inject(nr, args).map(drop))
        };
        self.outside_park_loop(scratch, make).map(drop)
    }

    /// Takes the leader out of its park loop for `calls`, which get the address of a copy of `bytes`. `None`: a stopped
    /// process makes no calls.
    fn outside_park_loop<T>(
        &mut self,
        bytes: &[u8],
        calls: impl FnOnce(&mut Deputy, u64) -> Result<T, TraceeError>,
    ) -> Result<Option<T>, TraceeError> {
        if self.stopped {
            return Ok(None);
        }
        self.interrupted()?;
        self.write(stub::SCRATCH, bytes)?;
        let result = calls(self, self.stub + stub::SCRATCH)?;
        self.enter_park_loop()?;
        self.go(0)?;
        Ok(Some(result))
    }

    /// Sets, clears or asks for a lock of the process itself (fcntl(2), `F_SETLK` or `F_GETLK`). The deputy has the file
    /// open under the number that the guest uses, and keeps that descriptor open through execve(2), as the lock ends with
    /// it. Returns the call's result. `None`: a stopped process makes no calls.
    pub fn lock(
        &mut self,
        fd: i32,
        command: i32,
        range: &mut [u8; RANGE_BYTES],
    ) -> Result<Option<i64>, TraceeError> {
        let asked = *range;
        self.outside_park_loop(&asked, |deputy, at| {
            if deputy.last_locked.replace(fd) != Some(fd) {
                deputy.inject(libc::SYS_fcntl, [fd as u64, libc::F_SETFD as u64, 0, 0, 0, 0])?;
            }
            let done = deputy.inject(libc::SYS_fcntl, [fd as u64, command as u64, at, 0, 0, 0])?;
            deputy.read(stub::SCRATCH, range).map(|()| done)
        })
    }

    /// Sets the default action of `signal`, sends it to the leader, and unblocks only this signal.
    fn let_through(&mut self, signal: u8) -> Result<(), TraceeError> {
        let number = u64::from(signal);
        self.write(stub::SCRATCH, &[0; 32])?;
        let scratch = self.stub + stub::SCRATCH;
        self.inject(libc::SYS_rt_sigaction, [number, scratch, 0, 8, 0, 0])?;
        // The deputy may know itself by another number.
        let tid = self.inject(libc::SYS_getpid, [0; 6])? as u64;
        self.inject(libc::SYS_tgkill, [tid, tid, number, 0, 0, 0])?;
        self.set_sigmask(ALL_SIGNALS & !(1 << (number - 1)))
    }

    fn inject(&mut self, nr: libc::c_long, args: [u64; 6]) -> Result<i64, TraceeError> {
        let mut regs = self.regs_at(stub::CODE_SYSCALL)?;
        set_call(&mut regs, self.stub + stub::CODE_SYSCALL, nr, args);
        self.set_regs(&regs)?;
        let (mut entered, mut owes_stop) = (false, false);
        for _ in 0..64 {
            self.go(0)?;
            match self.next_stop(true)? {
                Some(Stop::Syscall) if entered => {
                    if owes_stop && !is_continued(self.pid) {
                        self.kill(libc::SIGSTOP);
                    }
                    return Ok(self.regs()?.rax() as i64);
                }
                Some(Stop::Syscall) => entered = true,
                // No mask keeps this signal out. It is dropped here, and sent again behind the call.
                Some(Stop::Signal(signal)) => owes_stop |= i32::from(signal) == libc::SIGSTOP,
                Some(Stop::Gone(_)) => return Err(TraceeError::Died { tid: self.pid }),
                _ => {}
            }
        }
        Err(TraceeError::Runaway { tid: self.pid, nr, stops: 64 })
    }

    fn enter_park_loop(&mut self) -> Result<(), TraceeError> {
        let mut regs = self.regs_at(stub::CODE_PARK)?;
        regs.set_r12(self.stub + stub::SLOT);
        regs.set_r13(self.stub + stub::SIGSET);
        self.set_regs(&regs)
    }

    fn regs(&self) -> Result<Regs, TraceeError> {
        ptrace::regs(self.pid).map_err(|e| self.kernel("reading registers", e))
    }

    fn regs_at(&self, offset: u64) -> Result<Regs, TraceeError> {
        let mut regs = self.regs()?;
        regs.set_rip(self.stub + offset);
        regs.set_orig_rax(u64::MAX);
        regs.set_rax(0);
        Ok(regs)
    }

    fn set_regs(&self, regs: &Regs) -> Result<(), TraceeError> {
        ptrace::set_regs(self.pid, regs).map_err(|e| self.kernel("setting registers", e))
    }

    fn set_sigmask(&self, mask: u64) -> Result<(), TraceeError> {
        ptrace::set_sigmask(self.pid, mask).map_err(|e| self.kernel("setting the signal mask", e))
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), TraceeError> {
        self.mem.read_exact_at(buf, self.stub + offset).map_err(|e| self.io("reading memory", &e))
    }

    fn write(&self, offset: u64, buf: &[u8]) -> Result<(), TraceeError> {
        self.mem.write_all_at(buf, self.stub + offset).map_err(|e| self.io("writing memory", &e))
    }

    fn kernel(&self, operation: &'static str, errno: Errno) -> TraceeError {
        TraceeError::kernel(operation, self.pid, errno)
    }

    fn io(&self, operation: &'static str, error: &std::io::Error) -> TraceeError {
        self.kernel(operation, error.raw_os_error().map_or(Errno::EFAULT, Errno::from_raw))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inspect::tree::children;
    use std::process::{Child, Command};

    /// A deputy that stands in a stop whose report is taken.
    fn standing() -> (Child, Deputy) {
        let child = Command::new("sleep").arg("1000").spawn().expect("sleep starts");
        let mut tracee = Tracee::freeze(child.id() as i32).expect("it freezes");
        tracee.install_stub(&[]).expect("it gets a stub");
        let mut deputy = Deputy::park_prefilled(tracee, Vec::new()).expect("it is parked");
        deputy.interrupted().expect("it stops");
        (child, deputy)
    }

    fn freeze_and_end(mut child: Child, deputy: Deputy) {
        let (tracee, _) = deputy.freeze().expect("it freezes");
        Deputy::park_prefilled(tracee, Vec::new()).and_then(|it| it.end(End::Exited(7))).expect("it ends");
        assert_eq!(child.wait().expect("it has ended").code(), Some(7));
    }

    #[test]
    fn a_deputy_that_was_left_standing_freezes() {
        let (child, deputy) = standing();
        freeze_and_end(child, deputy);
    }

    #[test]
    fn a_deputy_that_cannot_run_for_long_freezes() {
        let (child, deputy) = standing();
        // The leader cannot run until its child of vfork(2) ends, which sleeps in the hold loop.
        let (pid, mut regs) = (deputy.pid, deputy.regs_at(stub::CODE_SYSCALL).expect("registers"));
        let flags = (libc::CLONE_VFORK | libc::SIGCHLD) as u64;
        set_call(&mut regs, deputy.stub + stub::CODE_SYSCALL, libc::SYS_clone, [flags, 0, 0, 0, 0, 0]);
        deputy.set_regs(&regs).expect("it stands");
        let holder = loop {
            // An interrupt that has come during another stop makes a stop of its own.
            let _ = ptrace::cont(pid, 0);
            if let Some(child) = children(pid).pop() {
                break child;
            }
        };
        std::thread::spawn(move || {
            std::thread::sleep(STOP_LIMIT + Duration::from_millis(300));
            linux::wait::kill(holder, libc::SIGKILL)
        });
        freeze_and_end(child, deputy);
    }
}
