//! What `migckpt dump` says when a process is not saved.

use super::{DumpArguments, Error, blockers_of, look};
use crate::cli::{FAILED, Failure, INTERRUPTED, NOT_MIGRATABLE, REFUSED, away, gpu, place};
use crate::gpu::GpuError;
use crate::inspect::{self, Blocker, InventoryError, Rules};
use crate::tracee::TraceeError;

/// The failure for a process that could not be examined.
pub fn not_looked_at(pid: i32, error: &InventoryError) -> Failure {
    let what = format!("cannot look at process {pid}");
    match error {
        InventoryError::Gone(_) => Failure::new(FAILED, what, error, "ps lists the processes there are"),
        InventoryError::Io { source, .. } => {
            let next = "become the superuser: another user's process cannot be read";
            Failure::new(place::exit_of(source), what, source, next)
        }
    }
}

pub(super) fn blocked(arguments: &DumpArguments, blockers: &[Blocker]) -> Failure {
    let pid = arguments.pid;
    Failure {
        exit: NOT_MIGRATABLE,
        what: format!("process {pid} cannot be saved; it was not stopped"),
        why: named(blockers),
        // Pipes to its children are among the blockers, but do not count if the children are saved too.
        next: match !arguments.tree && !inspect::tree::children(pid).is_empty() {
            true => "save it with them: --tree".into(),
            false => inspect::advice(blockers.iter().map(|blocker| blocker.kind), Rules::Standalone),
        },
    }
}

/// Describes the first blockers. A large family may have very many, and a screenful is enough to act on.
pub fn named(blockers: &[Blocker]) -> Vec<String> {
    const MOST: usize = 16;
    let mut lines: Vec<String> = blockers.iter().take(MOST).map(Blocker::to_string).collect();
    if blockers.len() > MOST {
        lines.push(format!("and {} more of the kind", blockers.len() - MOST));
    }
    lines
}

pub(super) fn failure(arguments: &DumpArguments, error: &Error) -> Failure {
    let pid = arguments.pid;
    let what = format!("process {pid} was not saved; it runs on as before");
    match error {
        Error::Blocked(blockers) => {
            // These blockers came up after the first look. Another look has better advice for each kind, such as a
            // client of a server.
            let seen = look(arguments).map(|found| blockers_of(pid, &found)).unwrap_or_default();
            let blockers = if seen.is_empty() { blockers } else { &seen };
            Failure { what, ..blocked(arguments, blockers) }
        }
        Error::Unrestorable(obstacles) => Failure {
            exit: NOT_MIGRATABLE,
            what,
            why: named(obstacles),
            next: "see to it that a restore can do that, or save it for another machine: --elsewhere".into(),
        },
        Error::Forsaken(_) => {
            let next = "see that migd runs here, which sees to it within half a minute";
            Failure::new(NOT_MIGRATABLE, format!("process {pid} was not saved"), error, next)
        }
        Error::Gpu(error @ (GpuError::Displaced(_) | GpuError::Lost(..))) => {
            gpu::failure(format!("process {pid} was not saved"), error)
        }
        Error::Gpu(error) => gpu::failure(what, error),
        Error::Stranded(error) => {
            gpu::failure(format!("process {pid} was saved, but does not run on"), error)
        }
        Error::Interrupted => Failure::new(INTERRUPTED, what, error, "start the command again"),
        Error::Tracee(TraceeError::Died { .. }) => {
            let what = format!("process {pid} was not saved");
            Failure::new(FAILED, what, "it ended while it was being saved", "nothing is left to do")
        }
        Error::Tracee(TraceeError::Kernel { errno: nix::errno::Errno::EPERM, .. }) => {
            let next = "become the superuser, and see kernel.yama.ptrace_scope";
            Failure::new(REFUSED, what, error, next)
        }
        Error::Dump(inner) if inner.is_forbidden() => {
            Failure::new(REFUSED, what, error, "become the superuser (CAP_CHECKPOINT_RESTORE)")
        }
        Error::Tracee(TraceeError::Traced { pid: traced, .. }) => match away::Away::of(*traced) {
            // The program has left this node since the look.
            Some(away) => Failure::new(NOT_MIGRATABLE, what, away.why(*traced), away.next(*traced)),
            None => Failure::new(NOT_MIGRATABLE, what, error, "end the debugger, then try again"),
        },
        Error::Tracee(TraceeError::WontStop { .. }) => {
            Failure::new(NOT_MIGRATABLE, what, error, "try again when the wait is over")
        }
        Error::Stream(_) | Error::Commit(_) => {
            Failure::new(FAILED, what, error, "see that there is room where --to points, then try again")
        }
        _ => Failure::new(FAILED, what, error, "try again; migckpt inspect --pid PID tells what it has"),
    }
}
