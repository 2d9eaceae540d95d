//! Semaphores, message queues and segments of System V (sysvipc(7)).
//!
//! Any process may use such an object by its number, so the objects stay at home, and the caller's deputy makes each call.
//! The kernel there notes the right PID, and undoes `SEM_UNDO` when the process ends, wherever that is.

use super::messages::Question;
use super::segment_calls;
use super::system_v::{IpcCall, MOST, TYPE};
use crate::syscalls::deputy_calls::{DEPUTY_LIMIT, inside, retreat};
use crate::syscalls::sleep::{Sleep, Wakeup};
use crate::syscalls::{Outcome, Supervision, errno_of};
use libc::IPC_STAT;
use linux::process_vm as memory;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use parking_lot::Mutex;
use std::io;
use std::time::{Duration, Instant};
use wire::session::{AT_HOME_ONLY, NO_DEPUTY, Reply};

/// Time after which a guest goes home if others wait for its semaphore too. The kernel serves those first.
const OVERTAKEN_FOR: Duration = Duration::from_secs(2);

/// A job goes home that spends more than one of so many parts of its time in these calls, and [`CREDIT`] besides.
const PARTS: u32 = 5;

const CREDIT: Duration = Duration::from_secs(3);

/// Most time that counts for one call, which a cut may have held up. A new deputy on a busy home can take that long.
const LONGEST: Duration = Duration::from_millis(250);

/// Least time that counts for a call that needs a new deputy, so that a script of short programs is home within a second.
const NEW_DEPUTY: Duration = Duration::from_millis(150);

/// The wake-ups of queues and of semaphore sets, which objects share by their numbers.
static WAKEUPS: [[Wakeup; 16]; 2] = [const { [const { Wakeup::new() }; 16] }; 2];

/// Has the caller's deputy make a call, as often as it would have to wait.
pub fn ipc(calls: &Supervision, call: &Call) -> Outcome {
    let Some(mut wanted) = wanted_by(call) else { return retreat(call) };
    let is_queue = [libc::SYS_msgsnd, libc::SYS_msgrcv, libc::SYS_msgctl].contains(&call.nr);
    let wakeups = &WAKEUPS[usize::from(is_queue)];
    let wakeup = &wakeups[call.args[0] as usize % wakeups.len()];
    let (owner, begun, mut sleep) = (inside(call.tid), Instant::now(), Sleep::new(calls, call, Some(wakeup)));
    let mut least = Duration::ZERO;
    loop {
        let Some(pinned) = calls.pin(call) else { return Outcome::Nothing };
        let result = match attempt(calls, call.tid, owner, &mut wanted) {
            Ok(result) => result,
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return retreat(call),
            Err(_) => return Outcome::Again,
        };
        if result >= 0 {
            pinned.answer(Answer::Value(result));
            wakeup.ring();
            count_ipc(calls, begun.elapsed().saturating_sub(sleep.time().unwrap_or_default()).max(least));
            return Outcome::Answered;
        }
        drop(pinned);
        match errno_of(result) {
            NO_DEPUTY if begun.elapsed() < DEPUTY_LIMIT => {
                least = NEW_DEPUTY;
                calls.hooks.wants_deputies();
            }
            // Home moves the guests at this moment, or the deputy is stopped.
            Errno::EINTR => {}
            NO_DEPUTY | AT_HOME_ONLY | Errno::ENOSYS => return retreat(call),
            Errno::E2BIG if wanted.args[2] != call.args[2] => return retreat(call),
            Errno::EAGAIN | Errno::ENOMSG if wanted.waits() != Some(false) => {
                if wanted.waits().is_none()
                    || sleep.time() > Some(OVERTAKEN_FOR) && is_overtaken(calls, owner, &wanted)
                {
                    return retreat(call);
                }
                match sleep.nap(Answer::InterruptedForGood) {
                    Ok(()) => continue,
                    Err(outcome) => return outcome,
                }
            }
            Errno::EINVAL if sleep.time().is_some() => return Outcome::error(Errno::EIDRM),
            errno => return Outcome::error(errno),
        }
        sleep.pause();
    }
}

/// Counts the time of a call on a semaphore or a queue, and brings guests home that do little else.
pub fn count_ipc(calls: &Supervision, took: Duration) {
    if is_too_dear(took) {
        calls.hooks.retreat("many calls on semaphores or message queues".into());
    }
}

fn ask_deputy(calls: &Supervision, owner: i32, wanted: IpcCall) -> io::Result<Reply> {
    calls.hooks.ask(Question::SystemV(owner, wanted))
}

/// Has the call made once, with the memory of thread `tid`, and returns the kernel's result.
fn attempt(calls: &Supervision, tid: i32, owner: i32, wanted: &mut IpcCall) -> io::Result<i64> {
    let refused = |errno| Ok(Reply::refused(errno).result);
    if wanted.nr == libc::SYS_semctl && [libc::GETALL, libc::SETALL].contains(&wanted.command()) {
        let set = ask_deputy(calls, owner, wanted.about_set(0, IPC_STAT))?;
        let count = set.bytes.get(std::mem::offset_of!(libc::semid_ds, sem_nsems)..);
        match count.and_then(<[u8]>::first_chunk) {
            Some(&count) => wanted.count = u32::from_le_bytes(count).try_into().unwrap_or(u16::MAX),
            None if errno_of(set.result) == Errno::EACCES => return refused(AT_HOME_ONLY),
            None => return refused(errno_of(set.result)),
        }
    }
    let Some(buffer) = wanted.buffer() else { return refused(AT_HOME_ONLY) };
    let address = buffer.argument.map_or(0, |at| wanted.args[at]);
    wanted.bytes.resize(buffer.reads, 0);
    if memory::read(tid, address, &mut wanted.bytes).is_err() {
        return refused(Errno::EFAULT);
    }
    let mut reply = ask_deputy(calls, owner, wanted.clone())?;
    if reply.bytes.len() != wanted.written(buffer, reply.result) {
        return refused(Errno::EIO);
    }
    let tells_of_segment = wanted.nr == libc::SYS_shmctl && !reply.bytes.is_empty();
    if tells_of_segment && !segment_calls::count_attachments(calls, wanted.args[0] as i32, &mut reply.bytes)?
    {
        return refused(AT_HOME_ONLY);
    }
    memory::write(tid, address, &reply.bytes).map_or(refused(Errno::EFAULT), |()| Ok(reply.result))
}

/// Whether processes at home wait for one of the semaphores too.
fn is_overtaken(calls: &Supervision, owner: i32, wanted: &IpcCall) -> bool {
    wanted.operations().filter(|one| one[1] <= 0).any(|[semaphore, change, _]| {
        let waiters = wanted.about_set(semaphore, if change == 0 { libc::GETZCNT } else { libc::GETNCNT });
        ask_deputy(calls, owner, waiters).is_ok_and(|reply| reply.result > 0)
    })
}

/// Counts the time of a call, and tells whether the guests are better off at home. The balancer cannot see these calls there.
fn is_too_dear(took: Duration) -> bool {
    static PAID_AT: Mutex<Option<Instant>> = Mutex::new(None);
    let (mut paid_at, now) = (PAID_AT.lock(), Instant::now());
    *paid_at = Some(paid_at.unwrap_or(now).max(now) + took.min(LONGEST) * PARTS);
    paid_at.take_if(|at| *at > now + CREDIT * PARTS).is_some()
}

/// The call that a deputy is to make. `None`: its answer would be wrong.
fn wanted_by(call: &Call) -> Option<IpcCall> {
    let mut wanted = IpcCall { nr: call.nr, args: call.args, bytes: Vec::new(), count: 0 };
    match call.nr {
        // The fourth argument tells of a time-out.
        libc::SYS_semop => wanted.args[3] = 0,
        libc::SYS_semtimedop => wanted.nr = libc::SYS_semop,
        // Few messages need all the room that a program offers. Those that do stay in the queue.
        libc::SYS_msgrcv if call.args[2] as i64 > (MOST - TYPE) as i64 => {
            wanted.args[2] = (MOST - TYPE) as u64;
            wanted.args[4] &= !(libc::MSG_NOERROR as u64);
        }
        // The kernel at home does not count guests that wait.
        libc::SYS_semctl if [libc::GETNCNT, libc::GETZCNT].contains(&wanted.command()) => return None,
        _ => {}
    }
    Some(wanted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_host_makes_a_deputy_wait_or_do_other_things() {
        let made = |nr, length, bytes: &[u8]| {
            let call = IpcCall { nr, args: [1, 0, length, 0, 0, 0], bytes: bytes.to_vec(), count: 0 };
            call.for_deputy().map(|(call, _)| call.waits())
        };
        let down = [0, 0, 255, 255, 0, 0];
        assert_eq!(
            [
                made(libc::SYS_semop, 1, &down),
                made(libc::SYS_msgrcv, 9, &[]),
                made(libc::SYS_msgsnd, 0, &[1; 8])
            ],
            [Some(Some(false)); 3]
        );
        assert_eq!(
            [
                made(libc::SYS_semop, 2, &down),
                made(libc::SYS_msgrcv, u64::MAX, &[]),
                made(libc::SYS_pause, 0, &[])
            ],
            [None; 3]
        );
    }
}
