//! A call of System V IPC as a deputy makes it, with the memory that it names.

use checkpoint::tracee::Tracee;
use libc::{IPC_NOWAIT, IPC_RMID, IPC_SET, IPC_STAT};
use serde::{Deserialize, Serialize};

/// Length of the type in front of a message's text.
pub const TYPE: usize = size_of::<libc::c_long>();

/// Most bytes that a deputy takes or gives in one call.
pub const MOST: usize = Tracee::SCRATCH_LEN;

/// `struct sembuf`: the semaphore, the change, flags.
const OPERATION: usize = 6;

/// A call with the memory that it names.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct IpcCall {
    pub nr: i64,
    pub args: [u64; 6],
    /// The bytes that the call reads.
    pub bytes: Vec<u8>,
    /// The number of semaphores, for a call that names all of a set.
    pub count: u16,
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
    pub fn buffer(&self) -> Option<Buffer> {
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
    pub fn command(&self) -> i32 {
        self.args[if self.nr == libc::SYS_semctl { 2 } else { 1 }] as i32
    }

    pub fn operations(&self) -> impl Iterator<Item = [i16; 3]> {
        let bytes = if self.nr == libc::SYS_semop { &self.bytes[..] } else { &[] };
        bytes.chunks(OPERATION).map(|one| [0, 2, 4].map(|at| i16::from_le_bytes([one[at], one[at + 1]])))
    }

    /// Whether the caller wants to wait. `None`: only the kernel at home can wait rightly.
    pub fn waits(&self) -> Option<bool> {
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
    pub fn about_set(&self, semaphore: i16, command: i32) -> IpcCall {
        let args = [self.args[0], semaphore as u64, command as u64, 0, 0, 0];
        IpcCall { nr: libc::SYS_semctl, args, bytes: Vec::new(), count: 0 }
    }
}
