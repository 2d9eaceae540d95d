//! Locks on home's files. Those that belong to an open file (flock(2), `F_OFD_*` of fcntl(2)) are held by home, which has
//! the file open. Those that belong to a process (`F_SETLK`) are held by its deputy ([`super::own`]).

use super::leases;
use super::messages::{self, LockRequest, Question};
use super::own::{Holder, OwnLocks};
use crate::resources::interface::HostSide;
use crate::syscalls::caller::{bytes_at, inner_id};
use crate::syscalls::deputy_calls::{DEPUTY_LIMIT, retreat};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::sleep::Sleep;
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, descriptors, errno_of};
use checkpoint::image::ProcessImage;
use linux::file_lock::RANGE_BYTES;
use linux::proc::process_of;
use linux::seccomp::{self, Answer, Call};
use machine::process::info_of;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::parcel::Parcel;
use wire::session::{AT_HOME_ONLY, Reply};

/// The locks of the guests.
#[derive(Default)]
pub struct OnHost {
    pub own: Arc<OwnLocks>,
}

impl HostSide for OnHost {
    fn arrive(&self, guests: &[(i32, &ProcessImage)]) -> anyhow::Result<()> {
        self.own.bring(guests.iter().copied());
        Ok(())
    }

    fn start(&self, hooks: &Arc<dyn SupervisorHooks>) {
        self.own.watch(Arc::clone(hooks));
    }

    fn has_untold_closes(&self) -> bool {
        self.own.have_ended()
    }

    fn await_closes(&self, hooks: &dyn SupervisorHooks, deadline: Instant) {
        if self.own.have_ended() {
            self.own.await_ends(hooks, deadline);
        }
    }

    /// A thread watches the locks of running guests. Their next host would not know of those that have just ended.
    fn report_closes(&self, are_frozen: bool, tell: &dyn Fn(Parcel)) {
        if are_frozen {
            self.own.report(|question| tell(question.into()));
        }
    }
}

impl Handler for OnHost {
    fn screen(&self, _: &Supervision, _: &Call, rule: &Rule) -> Option<Verdict> {
        (rule.what == What::Lock).then_some(Verdict::Ask(What::Lock))
    }

    fn decide(&self, calls: &Supervision, call: &Call, _: What) -> Outcome {
        calls.on_descriptor(call, |name, guest| {
            match call.nr == libc::SYS_fcntl && messages::is_about_lease(call.args[1] as i32) {
                true => leases::lease(calls, call, guest),
                false => lock(calls, &self.own, call, name, guest),
            }
        })
    }
}

/// Asks home for a lock. A file that is closed late would still have its lock, and its close would end the lock that a deputy gets now.
fn ask_home(hooks: &dyn SupervisorHooks, handle: u64, request: &LockRequest) -> std::io::Result<Reply> {
    /// Time in which a reader of the home view hears from the kernel of a close.
    const CLOSE_TOLD_WITHIN: Duration = Duration::from_millis(10);
    let ask = || {
        hooks.close_stale_copies();
        hooks.view().inspect(|view| view.await_closes());
        hooks.ask(Question::Lock { handle, request: request.clone() })
    };
    let reply = ask()?;
    if reply.result != -i64::from(libc::EAGAIN) || !hooks.has_copies() {
        return Ok(reply);
    }
    // The kernel tells of a close in the background, and the question may have overtaken that of a copy.
    std::thread::sleep(CLOSE_TOLD_WITHIN);
    ask()
}

/// Whether a call sets a lock, clears one, or looks for one.
pub fn is_about_locks(call: &Call) -> bool {
    use libc::*;
    call.nr == SYS_flock
        || [F_GETLK, F_SETLK, F_SETLKW, F_OFD_GETLK, F_OFD_SETLK, F_OFD_SETLKW]
            .contains(&(call.args[1] as i32))
}

/// The request of such a call, and whether the caller wants to wait. An error is the outcome of a call whose argument cannot be read.
fn requested(call: &Call) -> Result<(LockRequest, bool), Outcome> {
    if call.nr == libc::SYS_flock {
        let operation = call.args[1] as i32;
        let waits = operation & (libc::LOCK_NB | libc::LOCK_UN) == 0;
        return Ok((LockRequest::Whole(operation | libc::LOCK_NB), waits));
    }
    let command = call.args[1] as i32;
    let is_own = [libc::F_GETLK, libc::F_SETLK, libc::F_SETLKW].contains(&command);
    let bytes = bytes_at(call, call.args[2], RANGE_BYTES).map_err(|_| Outcome::error(Errno::EFAULT))?;
    if is_own {
        let owner = inner_id(process_of(call.tid)).ok_or(Outcome::error(Errno::ENOLCK))?;
        let waits = command == libc::F_SETLKW;
        let command = if waits { libc::F_SETLK } else { command };
        return Ok((LockRequest::Own(owner, call.args[0] as i32, command, bytes), waits));
    }
    let waits = command == libc::F_OFD_SETLKW;
    let command = if waits { libc::F_OFD_SETLK } else { command };
    Ok((LockRequest::Range(command, bytes), waits))
}

/// Makes a range that counts from the position here, as those of lockf(3) do, count from the file's start. A shared position and
/// the file's end are known only at home. `false`: the kernel here would have to take such a lock too, and might take another range.
fn settle_range(call: &Call, request: &mut LockRequest, shares_position: bool) -> bool {
    let is_taken_here = matches!(request, LockRequest::Own(_, _, libc::F_SETLK, _));
    let (LockRequest::Range(_, range) | LockRequest::Own(.., range)) = request else { return true };
    // struct flock: l_type, l_whence, padding, l_start.
    let whence = i32::from(i16::from_le_bytes([range[2], range[3]]));
    if whence == libc::SEEK_END || whence == libc::SEEK_CUR && shares_position {
        return !is_taken_here;
    }
    let start = i64::from_le_bytes(range[8..16].try_into().expect("eight bytes"));
    if whence == libc::SEEK_CUR
        && let Some(info) = info_of(call.tid, call.args[0] as i32)
        && let Some(start) = start.checked_add_unsigned(info.pos)
    {
        range[2..4].copy_from_slice(&(libc::SEEK_SET as i16).to_le_bytes());
        range[8..16].copy_from_slice(&start.to_le_bytes());
    }
    true
}

fn is_of_a_memfd(call: &Call) -> bool {
    let link = linux::proc::link(call.tid, &format!("fd/{}", call.args[0] as i32));
    link.is_ok_and(|link| link.starts_with(b"/memfd:"))
}

/// Asks home once. `Ok(None)`: the call waits no more.
fn ask(
    shared: &Supervision,
    locks: &Arc<OwnLocks>,
    call: &Call,
    handle: u64,
    request: &LockRequest,
) -> std::io::Result<Option<Reply>> {
    let hooks = &shared.hooks;

    let (pid, later) = (process_of(call.tid), Ok(Some(Reply::refused(Errno::EINTR))));
    let Some(turn) = locks.turn(call.tid, pid, &**hooks) else { return later };
    let &LockRequest::Own(owner, fd, command, _) = request else {
        return ask_home(&**hooks, handle, request).map(Some);
    };
    let Some(pinned) = shared.pin(call) else { return Ok(None) };
    let file = info_of(pid, fd).and_then(|info| info.number("ino", 10));
    let holder = file.map(|file| Holder { owner, pid, file, fds: [fd].into() });
    let reply = ask_home(&**hooks, handle, request)?;
    let (libc::F_SETLK, 0, Some(holder)) = (command, reply.result, holder) else { return Ok(Some(reply)) };
    turn.granted(call.tid, holder, reply.bytes == [1], || pinned.answer(Answer::Continue));
    locks.watch(Arc::clone(hooks));
    Ok(None)
}

/// Decides what becomes of the call.
pub fn lock(
    shared: &Supervision,
    locks: &Arc<OwnLocks>,
    call: &Call,
    name: &str,
    guest: BorrowedFd<'_>,
) -> Outcome {
    if !is_about_locks(call) {
        return Outcome::Retreat(name.into());
    }
    let handle = match descriptors::handle_of(guest, call.args[0]) {
        Ok(handle) => handle,
        // The guest could not come home with the lock.
        Err(_) if is_of_a_memfd(call) => return Outcome::Retreat("a lock on a memfd".into()),
        Err(outcome) => return outcome,
    };
    let shares_position = shared.hooks.shares_position(call, handle);
    lock_by(shared, call, shares_position, &|request| ask(shared, locks, call, handle, request))
}

/// Has `ask` put a call's request to home, as often as that takes. Its `Ok(None)` means that the call waits no more.
pub fn lock_by(
    shared: &Supervision,
    call: &Call,
    shares_position: bool,
    ask: &dyn Fn(&LockRequest) -> std::io::Result<Option<Reply>>,
) -> Outcome {
    let Supervision { hooks, listener, .. } = shared;
    let (mut request, waits) = match requested(call) {
        Ok(requested) => requested,
        Err(outcome) => return outcome,
    };
    if !settle_range(call, &mut request, shares_position) {
        return Outcome::Retreat(
            "a lock that counts from a file's end, or from a position that others share".into(),
        );
    }
    let (begun, mut sleep) = (Instant::now(), Sleep::new(shared, call, None));
    loop {
        if !seccomp::is_waiting(listener.as_fd(), call.id) {
            return Outcome::Nothing;
        }
        let reply = match ask(&request) {
            Ok(Some(reply)) => reply,
            Ok(None) => return Outcome::Answered,
            Err(_) => return Outcome::Again,
        };
        if reply.result >= 0 {
            if reply.bytes.len() == RANGE_BYTES {
                return Outcome::Filled { address: call.args[2], bytes: reply.bytes, value: reply.result };
            }
            return Outcome::Answer(Answer::Value(reply.result));
        }
        let errno = errno_of(reply.result);
        let is_own = matches!(request, LockRequest::Own(..));
        match errno {
            // The process was forked here, and has no deputy yet.
            Errno::ESRCH if is_own && begun.elapsed() < DEPUTY_LIMIT => hooks.wants_deputies(),
            Errno::ESRCH if is_own => return retreat(call),
            AT_HOME_ONLY => return retreat(call),
            // Home moves the guests at this moment, or the deputy is stopped.
            Errno::EINTR => {}
            Errno::EAGAIN | Errno::EACCES if waits => match sleep.nap(Answer::Interrupted) {
                Ok(()) => continue,
                Err(outcome) => return outcome,
            },
            _ => return Outcome::error(errno),
        }
        sleep.pause();
    }
}
