//! Runs the work of a command that freezes processes in a child process.
//!
//! A user who kills the command by its number, as timeout(1) does, kills a program that has nothing frozen. The child
//! gets a signal then (prctl(2), `PR_SET_PDEATHSIG`), lets all processes go, and ends. If the child is killed, as the
//! largest program when memory is short, its parent makes the processes whole.

use super::Failure;
use super::child::exit_status;
use super::interrupt::Held;
use crate::inspect::tree;
use crate::tracee::recover;
use linux::close_range::close_range;
use linux::fork::{Side, fork};
use linux::wait;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::{Pid, getpid, getppid, setpgid};
use std::process::ExitCode;

/// Does `work` on the process `pid` and its descendants. Returns the exit status.
pub fn run(pid: i32, work: impl FnOnce() -> Result<ExitCode, Failure>) -> Result<ExitCode, Failure> {
    let parent = getpid();
    match fork(0, None) {
        // The limit on processes may be reached. The work is done without a child then.
        Err(_) => work(),
        Ok(Side::Child) => {
            // A signal to the whole group, which timeout(1) sends too, would end parent and child.
            let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
            // The child is in the background of its terminal, but may write there all the same (termios(3), TOSTOP).
            let _ = SigSet::from(Signal::SIGTTOU).thread_block();
            let is_told = set_pdeathsig(Signal::SIGTERM).is_ok() && getppid() == parent;
            if is_told { work() } else { Ok(ExitCode::from(super::INTERRUPTED)) }
        }
        // The callers' descriptors are closed by then, so their owners must not be dropped.
        Ok(Side::Parent(child)) => std::process::exit(attend(child, pid).into()),
    }
}

/// Passes signals on to the child until it has ended. Returns the exit status.
fn attend(child: i32, pid: i32) -> u8 {
    // This process does not use its inherited descriptors. To the child, they would look like those of another
    // process.
    let _ = close_range(3, u32::MAX);
    let signals = Held::hold();
    let status = loop {
        match (wait::any_child(libc::__WALL), &signals) {
            (Ok(Some((ended, status))), _) if ended == child => break status,
            (Ok(None), Ok(signals)) => {
                if let Ok(Some((signal, _))) = signals.next() {
                    let _ = wait::kill(child, signal);
                }
            }
            (Ok(None), Err(_)) => {
                if let Ok(status) = wait::child(child) {
                    break status;
                }
            }
            (Ok(Some(_)), _) => {}
            (Err(_), _) => return super::FAILED,
        }
    };
    if libc::WIFSIGNALED(status) {
        if !tree::lives(pid) {
            // A dump ends the processes only after their image has its name.
            eprintln!(
                "migckpt: process {pid} has ended; if the dump ended it, the image is whole: this program was killed later"
            );
            return exit_status(status);
        }
        let whole = tree::descendants(pid).into_iter().all(|one| recover(one).is_ok());
        let then = if whole { "it runs on" } else { "migckpt recover lets it go" };
        eprintln!("migckpt: process {pid} was not saved, as this program was killed; {then}");
    }
    exit_status(status)
}
