//! Writes and reads the memory of a task from outside.

use super::super::RestoreError;
use super::PAGE;
use crate::tracee::Tracee;
use linux::fd::copy_of;
use linux::process_vm;
use linux::userfaultfd::{Filling, TRACKING_FLAGS};
use nix::errno::Errno;
use std::fs::{File, OpenOptions};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

/// Writes a task's memory, whether it runs or not.
#[derive(Debug)]
pub(super) struct Writer {
    pub pid: i32,
    pub mem: File,
    pub filling: Option<Filling>,
}

/// A part of a range that is to be placed.
pub(super) struct Piece {
    pub start: u64,
    pub end: u64,
    pub before: Before,
}

/// The pages that a task has where others are to be placed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Before {
    Nothing,
    Own,
    /// Its parent has some of them too.
    Inherited,
}

/// Ranges that are not written. Some kernels let only a task's tracer write its read-only pages
/// (`CONFIG_PROC_MEM_FORCE_PTRACE`, `proc_mem_foll_force` in fs/proc/base.c), and that is one thread, at some times.
pub(super) type Refused = Vec<(u64, u64)>;

impl Writer {
    pub fn of(tracee: &mut Tracee, arms: bool) -> Result<Writer, RestoreError> {
        let pid = tracee.pid();
        let mem = OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem"));
        let mem = mem.map_err(|source| RestoreError::file("writing memory", source))?;
        let armed = arms.then(|| filling_of(tracee, Filling::arming).ok()).flatten();
        let filling = armed.map_or_else(|| filling_of(tracee, Filling::with), Ok);
        let filling = filling
            .inspect_err(|error| tracing::debug!(%error, "pages are written, not made with their contents"));
        Ok(Writer { pid, mem, filling: filling.ok() })
    }

    fn place(&self, part: &Piece, bytes: &[u8], refused: &mut Refused) -> Result<(), RestoreError> {
        if part.before == Before::Inherited {
            return self.write_different(part.start, bytes, refused);
        }
        let Some(filling) = self.filling.as_ref().filter(|_| part.before == Before::Nothing) else {
            return self.write(part.start, bytes, refused);
        };
        let page = PAGE as usize;
        let (mut at, mut most) = (0, bytes.len());
        while at < bytes.len() {
            let next = &bytes[at..bytes.len().min(at + most)];
            match filling.copy(part.start + at as u64, next) {
                Ok(done) => (at, most) = (at + done, bytes.len()),
                Err(Errno::EAGAIN) => std::thread::yield_now(),
                // The whole range must be in one of the kernel's mappings (`find_dst_vma`, mm/userfaultfd.c). A mapping
                // of ours may be two of the kernel's that have grown together.
                Err(Errno::ENOENT) if next.len() > page => most = (next.len() / 2).next_multiple_of(page),
                Err(Errno::EEXIST | Errno::ENOENT) => {
                    self.write(part.start + at as u64, &bytes[at..at + page], refused)?;
                    at += page;
                }
                Err(errno) => {
                    return Err(RestoreError::file(format!("making pages at {:#x}", part.start), errno));
                }
            }
        }
        Ok(())
    }

    /// Writes the pages that differ, so that the others stay in common.
    fn write_different(&self, addr: u64, bytes: &[u8], refused: &mut Refused) -> Result<(), RestoreError> {
        let (mut there, page) = (vec![0; bytes.len()], PAGE as usize);
        // For process_vm_readv(2), the kernel would make copies.
        if self.mem.read_exact_at(&mut there, addr).is_err() {
            return self.write(addr, bytes, refused);
        }
        let differs: Vec<bool> =
            there.chunks(page).zip(bytes.chunks(page)).map(|(old, new)| old != new).collect();
        let mut at = 0;
        for run in differs.chunk_by(|one, next| one == next) {
            let end = at + run.len() * page;
            if run[0] {
                self.write(addr + at as u64, &bytes[at..end], refused)?;
            }
            at = end;
        }
        Ok(())
    }

    /// Whether the task has ended. It loses its memory a while before it is a zombie (`do_exit`, kernel/exit.c).
    pub fn has_ended(&self) -> bool {
        let has_no_memory = || process_vm::read(self.pid, 0, &mut [0]) == Err(Errno::ESRCH);
        !crate::inspect::tree::lives(self.pid)
            || matches!(self.mem.read_at(&mut [0], 0), Ok(0)) && has_no_memory()
    }

    pub fn read(&self, addr: u64, buffer: &mut [u8]) -> Result<(), RestoreError> {
        if process_vm::read(self.pid, addr, buffer).is_ok() {
            return Ok(());
        }
        let read = self.mem.read_exact_at(buffer, addr);
        read.map_err(|source| RestoreError::file(format!("reading memory at {addr:#x}"), source))
    }

    fn write(&self, addr: u64, bytes: &[u8], refused: &mut Refused) -> Result<(), RestoreError> {
        if process_vm::write(self.pid, addr, bytes).is_ok() {
            return Ok(());
        }
        process_vm::fault_in(self.pid, addr, bytes.len() as u64);
        // `/proc/PID/mem` writes to read-only pages too (`FOLL_FORCE`, fs/proc/base.c).
        match self.mem.write_all_at(bytes, addr) {
            // The task has ended, as a child may while its family is copied. A step that needs the task finds that out.
            Err(error) if error.kind() == std::io::ErrorKind::WriteZero && self.has_ended() => Ok(()),
            Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                refused.push((addr, addr + bytes.len() as u64));
                Ok(())
            }
            written => {
                written.map_err(|source| RestoreError::file(format!("placing memory at {addr:#x}"), source))
            }
        }
    }
}

/// A userfaultfd for the memory of a task, which stands in its stub.
fn filling_of(
    tracee: &mut Tracee,
    with: fn(OwnedFd) -> Result<Filling, Errno>,
) -> Result<Filling, RestoreError> {
    let args = [TRACKING_FLAGS as u64, 0, 0, 0, 0, 0];
    let inside = tracee.must(0, "userfaultfd", libc::SYS_userfaultfd, args)?;
    let copy = copy_of(tracee.pid(), inside as i32);
    tracee.must(0, "closing a userfaultfd", libc::SYS_close, [inside as u64, 0, 0, 0, 0, 0])?;
    let filling = copy.and_then(with);
    filling.map_err(|errno| RestoreError::file("userfaultfd", errno))
}

/// Places the parts of a range that begins at `addr`.
pub(super) fn write_parts(
    writer: &Writer,
    addr: u64,
    bytes: &[u8],
    parts: &[Piece],
) -> Result<Refused, RestoreError> {
    let mut refused = Refused::new();
    for part in parts {
        writer.place(part, &bytes[(part.start - addr) as usize..(part.end - addr) as usize], &mut refused)?;
    }
    Ok(refused)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::process::Command;
    use std::time::Duration;

    /// The first process of a PID namespace becomes a zombie only when all others there have been waited for.
    #[test]
    fn a_task_has_ended_when_its_memory_is_gone() {
        let start = || {
            unshare(CloneFlags::CLONE_NEWPID).ok()?;
            Some([(); 2].map(|()| Command::new("sleep").arg("60").spawn().expect("starts")))
        };
        let Some([mut first, mut other]) = std::thread::spawn(start).join().expect("no panic") else {
            return skips::skip_this("needs root");
        };
        let pid = first.id() as i32;
        let mem = OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem"));
        let writer = Writer { pid, mem: mem.expect("opens"), filling: None };
        let was_there = !writer.has_ended();
        first.kill().expect("killed");
        let has_ended = (0..1000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            writer.has_ended()
        });
        let is_zombie = !crate::inspect::tree::lives(pid);
        let written = writer.write(4096, &[0; 4096], &mut Refused::new());
        other.wait().and_then(|_| first.wait()).expect("both end");
        assert!(was_there && has_ended && !is_zombie && written.is_ok(), "{written:?}");
    }
}
