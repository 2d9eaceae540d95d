//! Semaphores, message queues and segments of System V (sysvipc(7)).
//!
//! Any process may use such an object by its number, so the objects stay at home, and the caller's deputy makes each call.
//! The kernel there notes the right PID, and undoes `SEM_UNDO` when the process ends, wherever that is.

use super::errands::{AT_HOME_ONLY, DEPUTY_LIMIT, Errand, NO_DEPUTY, inside, retreat};
use super::sleep::{Bell, Sleep};
use super::{Outcome, Shared, errno_of, memory};
use crate::messages::session::{Question, Reply};
use checkpoint::tracee::Tracee;
use libc::{IPC_NOWAIT, IPC_RMID, IPC_SET, IPC_STAT};
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::{Duration, Instant};

/// Length of the type in front of a message's text.
const TYPE: usize = size_of::<libc::c_long>();
/// Most bytes that a deputy takes or gives in one call.
const MOST: usize = Tracee::SCRATCH_LEN;
/// `struct sembuf`: the semaphore, the change, flags.
const OPERATION: usize = 6;
/// Time after which a guest goes home if others wait for its semaphore too. The kernel serves those first.
const OVERTAKEN_FOR: Duration = Duration::from_secs(2);
/// A job goes home that spends more than one of so many parts of its time in these calls, and [`CREDIT`] besides.
const PARTS: u32 = 5;
const CREDIT: Duration = Duration::from_secs(3);
/// Most time that counts for one call, which a cut may have held up. A new deputy on a busy home can take that long.
const LONGEST: Duration = Duration::from_millis(250);
/// Least time that counts for a call that needs a new deputy, so that a script of short programs is home within a second.
const BIRTH: Duration = Duration::from_millis(150);

/// The bells of queues and of semaphore sets, which objects share by their numbers.
static BELLS: [[Bell; 16]; 2] = [const { [const { Bell::new() }; 16] }; 2];

/// A call with the memory that it names.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IpcCall {
    /// The call's number.
    pub nr: i64,
    /// The arguments.
    pub args: [u64; 6],
    /// The bytes that the call reads.
    pub bytes: Vec<u8>,
    /// The number of semaphores, for a call that names all of a set.
    count: u16,
}

/// The memory that a call names.
#[derive(Debug, Default, Clone, Copy)]
pub struct Buffer {
    /// The argument that has the address.
    pub argument: Option<usize>,
    /// The number of bytes that the call reads.
    pub reads: usize,
    /// The number of bytes that the call writes at most.
    pub writes: usize,
}

impl IpcCall {
    /// The memory that the call names. `None`: no deputy makes this call.
    fn buffer(&self) -> Option<Buffer> {
        let read = |at, reads| Buffer { argument: Some(at), reads, writes: 0 };
        let written = |at, writes| Buffer { argument: Some(at), reads: 0, writes };
        let (length, values) = (self.args[2] as usize, 2 * usize::from(self.count));
        let buffer = match (self.nr, self.command()) {
            (libc::SYS_semget | libc::SYS_msgget | libc::SYS_shmget, _)
            | (libc::SYS_msgctl | libc::SYS_semctl | libc::SYS_shmctl, IPC_RMID)
            | (
                libc::SYS_semctl,
                libc::GETVAL | libc::SETVAL | libc::GETPID | libc::GETNCNT | libc::GETZCNT,
            ) => Buffer::default(),
            (libc::SYS_semop, _) => read(1, length as u32 as usize * OPERATION),
            (libc::SYS_msgsnd, _) => read(1, length.checked_add(TYPE)?),
            (libc::SYS_msgrcv, _) => written(1, length.checked_add(TYPE)?),
            (libc::SYS_msgctl, IPC_SET) => read(2, size_of::<libc::msqid_ds>()),
            (libc::SYS_msgctl, IPC_STAT) => written(2, size_of::<libc::msqid_ds>()),
            (libc::SYS_shmctl, IPC_STAT) => written(2, size_of::<libc::shmid_ds>()),
            (libc::SYS_semctl, IPC_SET) => read(3, size_of::<libc::semid_ds>()),
            (libc::SYS_semctl, IPC_STAT) => written(3, size_of::<libc::semid_ds>()),
            (libc::SYS_semctl, libc::SETALL) => read(3, values),
            (libc::SYS_semctl, libc::GETALL) => written(3, values),
            _ => return None,
        };
        (buffer.reads.max(buffer.writes) <= MOST).then_some(buffer)
    }

    /// The call in a form that cannot wait, whatever a host has sent, and its memory. `None`: no deputy makes it.
    pub fn for_deputy(mut self) -> Option<(IpcCall, Buffer)> {
        let buffer = self.buffer().filter(|buffer| buffer.reads == self.bytes.len())?;
        match self.nr {
            libc::SYS_msgsnd => self.args[3] |= IPC_NOWAIT as u64,
            libc::SYS_msgrcv => self.args[4] |= IPC_NOWAIT as u64,
            libc::SYS_semop => {
                self.bytes.chunks_mut(OPERATION).for_each(|one| one[5] |= (IPC_NOWAIT >> 8) as u8)
            }
            _ => {}
        }
        Some((self, buffer))
    }

    /// The number of bytes that the call has written if this is its result.
    pub fn written(&self, buffer: Buffer, result: i64) -> usize {
        match usize::try_from(result) {
            Ok(length) if self.nr == libc::SYS_msgrcv => buffer.writes.min(TYPE + length),
            Ok(_) => buffer.writes,
            Err(_) => 0,
        }
    }

    /// The command of semctl(2), msgctl(2) or shmctl(2).
    fn command(&self) -> i32 {
        self.args[if self.nr == libc::SYS_semctl { 2 } else { 1 }] as i32
    }

    fn operations(&self) -> impl Iterator<Item = [i16; 3]> {
        let bytes = if self.nr == libc::SYS_semop { &self.bytes[..] } else { &[] };
        bytes.chunks(OPERATION).map(|one| [0, 2, 4].map(|at| i16::from_le_bytes([one[at], one[at + 1]])))
    }

    /// Whether the caller wants to wait. `None`: only the kernel at home can wait rightly.
    fn waits(&self) -> Option<bool> {
        let waits = |flags: i32| flags & IPC_NOWAIT == 0;
        if self.nr != libc::SYS_semop {
            return Some(waits(self.args[if self.nr == libc::SYS_msgsnd { 3 } else { 4 }] as i32));
        }
        let wishes = || self.operations().filter(|one| one[1] <= 0).map(|one| waits(one[2].into()));
        if !wishes().any(|waits| waits) {
            return Some(false);
        }
        // A barrier may be zero only for a moment between two questions, and each freeze would begin a time-out anew.
        let (is_barrier, has_time_out) = (self.operations().all(|one| one[1] == 0), self.args[3] != 0);
        (wishes().all(|waits| waits) && !is_barrier && !has_time_out).then_some(true)
    }

    /// A question about the semaphore set of this call.
    fn about_set(&self, semaphore: i16, command: i32) -> IpcCall {
        let args = [self.args[0], semaphore as u64, command as u64, 0, 0, 0];
        IpcCall { nr: libc::SYS_semctl, args, bytes: Vec::new(), count: 0 }
    }
}

impl Shared {
    /// Has the caller's deputy make a call, as often as it would have to wait.
    pub(super) fn ipc(&self, call: &Call) -> Outcome {
        let Some(mut wanted) = wanted_by(call) else { return retreat(call) };
        let is_queue = [libc::SYS_msgsnd, libc::SYS_msgrcv, libc::SYS_msgctl].contains(&call.nr);
        let bells = &BELLS[usize::from(is_queue)];
        let bell = &bells[call.args[0] as usize % bells.len()];
        let (owner, begun, mut sleep) =
            (inside(call.tid), Instant::now(), Sleep::new(self, call, Some(bell)));
        let mut least = Duration::ZERO;
        loop {
            let Some(pinned) = self.pin(call) else { return Outcome::Nothing };
            let result = match self.attempt(call.tid, owner, &mut wanted) {
                Ok(result) => result,
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return retreat(call),
                Err(_) => return Outcome::Again,
            };
            if result >= 0 {
                pinned.answer(Answer::Value(result));
                bell.ring();
                self.count_ipc(begun.elapsed().saturating_sub(sleep.time().unwrap_or_default()).max(least));
                return Outcome::Answered;
            }
            drop(pinned);
            match errno_of(result) {
                NO_DEPUTY if begun.elapsed() < DEPUTY_LIMIT => {
                    least = BIRTH;
                    self.hooks.wants_deputies();
                }
                // Home moves the guests at this moment, or the deputy is stopped.
                Errno::EINTR => {}
                NO_DEPUTY | AT_HOME_ONLY | Errno::ENOSYS => return retreat(call),
                Errno::E2BIG if wanted.args[2] != call.args[2] => return retreat(call),
                Errno::EAGAIN | Errno::ENOMSG if wanted.waits() != Some(false) => {
                    if wanted.waits().is_none()
                        || sleep.time() > Some(OVERTAKEN_FOR) && self.is_overtaken(owner, &wanted)
                    {
                        return retreat(call);
                    }
                    match sleep.nap(Answer::InterruptedForGood) {
                        Ok(()) => continue,
                        Err(outcome) => return outcome,
                    }
                }
                Errno::EINVAL if sleep.time().is_some() => {
                    return Outcome::Answer(Answer::Error(Errno::EIDRM));
                }
                errno => return Outcome::Answer(Answer::Error(errno)),
            }
            sleep.pause();
        }
    }

    /// Counts the time of a call on a semaphore or a queue, and brings guests home that do little else.
    pub(super) fn count_ipc(&self, took: Duration) {
        if is_too_dear(took) {
            self.hooks.retreat("many calls on semaphores or message queues".into());
        }
    }

    fn ask_deputy(&self, owner: i32, wanted: IpcCall) -> io::Result<Reply> {
        self.hooks.ask(Question::Errand { owner, errand: Errand::Ipc(wanted) })
    }

    /// Has the call made once, with the memory of thread `tid`, and returns the kernel's result.
    fn attempt(&self, tid: i32, owner: i32, wanted: &mut IpcCall) -> io::Result<i64> {
        let refused = |errno| Ok(Reply::refused(errno).result);
        if wanted.nr == libc::SYS_semctl && [libc::GETALL, libc::SETALL].contains(&wanted.command()) {
            let set = self.ask_deputy(owner, wanted.about_set(0, IPC_STAT))?;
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
        let mut reply = self.ask_deputy(owner, wanted.clone())?;
        if reply.bytes.len() != wanted.written(buffer, reply.result) {
            return refused(Errno::EIO);
        }
        let tells_of_segment = wanted.nr == libc::SYS_shmctl && !reply.bytes.is_empty();
        if tells_of_segment && !self.count_attachments(wanted.args[0] as i32, &mut reply.bytes)? {
            return refused(AT_HOME_ONLY);
        }
        memory::write(tid, address, &reply.bytes).map_or(refused(Errno::EFAULT), |()| Ok(reply.result))
    }

    /// Whether processes at home wait for one of the semaphores too.
    fn is_overtaken(&self, owner: i32, wanted: &IpcCall) -> bool {
        wanted.operations().filter(|one| one[1] <= 0).any(|[semaphore, change, _]| {
            let waiters =
                wanted.about_set(semaphore, if change == 0 { libc::GETZCNT } else { libc::GETNCNT });
            self.ask_deputy(owner, waiters).is_ok_and(|reply| reply.result > 0)
        })
    }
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
