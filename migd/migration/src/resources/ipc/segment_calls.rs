//! System V segments that guests have attached already (`checkpoint::deputy::segments`). A further attachment is a further mapping of
//! the segment's file.
//!
//! The first attachment and the end of the last one need the job at home. Others cannot write to a segment while guests have it, and
//! just then a program tells them its number, or that they may use it.

use super::messages::{Question, Segment};
use crate::syscalls::deputy_calls::retreat;
use crate::syscalls::hooks::FrozenCall;
use crate::syscalls::{Outcome, Supervision, vfork};
use checkpoint::image::{Backing, MappedFile, Vma, codec};
use checkpoint::tracee::{Tracee, TraceeError, restart};
use linux::proc::process_of;
use linux::seccomp::{self, Call};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

/// A shmat(2) or shmdt(2) that is to be made by other calls of its frozen thread.
#[derive(Debug)]
pub struct SegmentCall {
    pub call: Call,
    segment: Segment,
    listener: OwnedFd,
}

/// The mappings that a process has of home's file with this inode number.
fn mappings(pid: i32, inode: u64) -> Vec<(u64, u64, u64)> {
    let home = homefs::device_of(pid).ok();
    let of_it = |vma: Vma| match vma.backing {
        Backing::File(MappedFile { dev, ino, offset, .. }) if (Some(dev), ino) == (home, inode) => {
            Some((vma.start, vma.end, offset))
        }
        _ => None,
    };
    let all = linux::proc::maps::parse(&linux::proc::read(pid, "maps").unwrap_or_default());
    all.into_iter().filter_map(of_it).collect()
}

impl Segment {
    /// The ranges that a process' shmdt(2) of this address unmaps (`ksys_shmdt`, ipc/shm.c).
    fn attached_at(&self, pid: i32, address: u64) -> Vec<(u64, u64)> {
        let parts = mappings(pid, self.inode).into_iter();
        let parts = parts.filter(|&(start, _, offset)| start.checked_sub(offset) == Some(address));
        parts.map(|(start, end, _)| (start, end)).collect()
    }
}

fn segments(calls: &Supervision) -> io::Result<Vec<Segment>> {
    // A refusal has no list.
    Ok(codec::decode(&calls.hooks.ask(Question::Segments)?.bytes).unwrap_or_default())
}

fn attachments(calls: &Supervision, segment: &Segment) -> usize {
    calls.hooks.all_guests().into_iter().map(|pid| mappings(pid, segment.inode).len()).sum()
}

/// Decides about shmat(2) and shmdt(2).
pub fn on_segment(calls: &Supervision, call: &Call) -> Outcome {
    let Ok(segments) = segments(calls) else { return Outcome::Again };
    let is_it = |segment: &Segment| match (call.nr, call.args) {
        (libc::SYS_shmat, [id, 0, flags, ..]) => {
            segment.id == id as i32
                && (flags as i32 == libc::SHM_RDONLY || flags as i32 == 0 && segment.path.1)
        }
        (libc::SYS_shmdt, [address, ..]) => {
            (1..attachments(calls, segment)).contains(&segment.attached_at(call.tid, address).len())
        }
        _ => false,
    };
    let may_freeze = || !calls.hooks.is_confined() && !vfork::holds_its_parent(process_of(call.tid));
    match segments.into_iter().find(is_it).filter(|_| may_freeze()) {
        Some(segment) => {
            if let Ok(listener) = calls.listener.try_clone() {
                calls.hooks.make_in_freeze(Box::new(SegmentCall { call: *call, segment, listener }));
            }
            Outcome::Again
        }
        // Another thread's freeze has had the call repeated, and it may be done by now.
        None if !seccomp::is_waiting(calls.listener.as_fd(), call.id) => Outcome::Nothing,
        None => retreat(call),
    }
}

/// Puts the guests' attachments in the place of the shepherd's, in the `struct shmid_ds` of a segment. `false`: the count is not
/// known, as home is about to let go of the segment.
pub fn count_attachments(calls: &Supervision, id: i32, about: &mut [u8]) -> io::Result<bool> {
    const AT: usize = std::mem::offset_of!(libc::shmid_ds, shm_nattch);
    let held = segments(calls)?.into_iter().find(|segment| segment.id == id);
    let (Some(held), Some(count)) = (held, about.get_mut(AT..).and_then(<[u8]>::first_chunk_mut)) else {
        return Ok(true);
    };
    let here = attachments(calls, &held) as u64;
    *count = (u64::from_le_bytes(*count).saturating_sub(1) + here).to_le_bytes();
    Ok(here > 0)
}

impl SegmentCall {
    fn attach(&self, tracee: &mut Tracee) -> Result<i64, TraceeError> {
        let (access, protection) = match self.call.args[2] as i32 {
            libc::SHM_RDONLY => (libc::O_RDONLY, libc::PROT_READ),
            _ => (libc::O_RDWR, libc::PROT_READ | libc::PROT_WRITE),
        };
        let (path, at) = ([&self.segment.path.0[..], &[0]].concat(), tracee.scratch());
        if path.len() > Tracee::SCRATCH_LEN {
            return Ok(-1);
        }
        tracee.write_mem(at, &path)?;
        let opened = tracee.syscall(0, libc::SYS_open, [at, access as u64, 0, 0, 0, 0])?;
        let Ok(fd) = u64::try_from(opened) else { return Ok(opened) };
        let arguments = [0, self.segment.length, protection as u64, libc::MAP_SHARED as u64, fd, 0];
        let address = tracee.syscall(0, libc::SYS_mmap, arguments);
        tracee.syscall(0, libc::SYS_close, [fd, 0, 0, 0, 0, 0]).and(address)
    }

    fn detach(&self, tracee: &mut Tracee) -> Result<i64, TraceeError> {
        let mut result = -1;
        for (start, end) in self.segment.attached_at(self.call.tid, self.call.args[0]) {
            result = tracee.syscall(0, libc::SYS_munmap, [start, end - start, 0, 0, 0, 0])?;
        }
        Ok(result)
    }
}

impl FrozenCall for SegmentCall {
    fn waiting(&self) -> Option<&Call> {
        seccomp::is_waiting(self.listener.as_fd(), self.call.id).then_some(&self.call)
    }

    fn name(&self) -> &'static str {
        "shmat or shmdt"
    }

    fn make(&self, tracee: &mut Tracee) -> Result<bool, TraceeError> {
        let Some(thread) = tracee.index_of(self.call.tid) else { return Ok(true) };
        let mut regs = tracee.original(thread).regs;
        let found = (regs.orig_rax() as i64, [regs.rdi(), regs.rsi(), regs.rdx()]);
        if !restart::is_interrupted(&regs) || found.0 != self.call.nr || found.1 != self.call.args[..3] {
            return Ok(true);
        }
        let result =
            if self.call.nr == libc::SYS_shmat { self.attach(tracee)? } else { self.detach(tracee)? };
        if result >= 0 {
            regs.set_rax(result as u64);
            tracee.amend(thread, regs);
        }
        Ok(result >= 0)
    }
}
