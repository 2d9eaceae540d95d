//! Makes the mappings of a process, and places their contents.
//!
//! A mapping is made with its final protection at once. Memory that cannot be written through process_vm_writev(2) is
//! written through `/proc/PID/mem`, which the kernel allows a tracer for private memory of any protection.

use super::layout::is_special;
use super::objects::Source;
use super::pkeys::Keys;
use super::{aio, huge};
use crate::image::objects::ObjectKey;
use crate::image::{Backing, MappedFile, MmImage, Vma, VmaFlags};
use crate::restore::{FileSource, RestoreError};
use crate::tracee::{Call, Tracee, TraceeError};
use linux::process_vm;
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet};

/// A kind of mapping beside private and shared (Linux 6.11, mmap(2)).
const MAP_DROPPABLE: libc::c_int = 8;
/// Most files that are open at a time while mappings of them are made.
pub(crate) const OPEN_FILES: usize = 64;
/// Most zeros that are written at once over private copies of a file's pages, bytes.
const ZEROS: u64 = 64 << 10;

/// Most ranges of one call that drops pages: a page of them.
const VECTOR: usize = 256;
/// With fewer ranges than this a call for each is as fast.
const FEW: usize = 16;
/// The calling thread's process (Linux 6.14, include/uapi/linux/pidfd.h).
const PIDFD_SELF: i64 = -10_000;

/// Places the contents of mappings, and then sets what had to wait for the contents.
#[derive(Default)]
pub struct Contents {
    vmas: Vec<Vma>,
    guards: Vec<(u64, u64)>,
    keys: Keys,
}

/// Drops pages. Fresh memory, or the file's pages, are there instead.
pub fn drop_pages(
    tracee: &mut Tracee,
    ranges: impl IntoIterator<Item = (u64, u64)>,
) -> Result<(), RestoreError> {
    let ranges: Vec<(u64, u64)> = ranges.into_iter().collect();
    let many: Vec<&[(u64, u64)]> = ranges.chunks(VECTOR).collect();
    // One call for many ranges takes half the time of a call for each. Kernels that do not know it, or do not allow it,
    // drop nothing.
    let replies = if ranges.len() >= FEW {
        tracee.batch(0, &many.iter().map(|ranges| drop_many(ranges)).collect::<Vec<Call>>())?
    } else {
        Vec::new()
    };
    let is_done = |at: usize| {
        let len: u64 = many[at].iter().map(|(start, end)| end - start).sum();
        replies.get(at).is_some_and(|reply| reply.value == len as i64)
    };
    let left = (0..many.len()).filter(|&at| !is_done(at)).flat_map(|at| many[at].iter().copied());
    let drop = |(start, end): (u64, u64)| {
        let args = [start, end - start, libc::MADV_DONTNEED as u64, 0, 0, 0];
        Call::must("dropping pages", libc::SYS_madvise, args)
    };
    tracee.must_all(0, &left.map(drop).collect::<Vec<Call>>())?;
    Ok(())
}

/// Drops the pages of many ranges by one call: process_madvise(2) of the caller's own memory takes any advice since
/// Linux 6.13 (mm/madvise.c).
fn drop_many(ranges: &[(u64, u64)]) -> Call {
    let vector = ranges.iter().flat_map(|&(start, end)| [start, end - start]);
    let vector: Vec<u8> = vector.flat_map(u64::to_le_bytes).collect();
    let args = [PIDFD_SELF as u64, 0, ranges.len() as u64, libc::MADV_DONTNEED as u64, 0, 0];
    Call::may("dropping pages", libc::SYS_process_madvise, args).input(1, &vector)
}

/// Makes the mappings `vmas` of the memory `mm`: all of them, or those that are not there already.
pub fn map_all(
    tracee: &mut Tracee,
    vmas: &[Vma],
    mm: &MmImage,
    files: &mut dyn FileSource,
    keys: Keys,
) -> Result<Contents, RestoreError> {
    let mut open = OpenFiles::new();
    let mut objects: BTreeMap<(ObjectKey, bool), i32> = BTreeMap::new();
    let mut shared: BTreeMap<u64, Vec<&Vma>> = BTreeMap::new();
    let mut rings: Vec<&Vma> = Vec::new();
    let mut plan = Plan::default();
    for (at, vma) in vmas.iter().enumerate() {
        // A mapping to which its protection alone would give another key is made without access, and protected
        // afterwards.
        let late = huge::is_protected_late(vma);
        let later = !late && keys.come_later(vma) && !is_placed_late(vma);
        let prot = match (late, later) {
            (true, _) => (libc::PROT_READ | libc::PROT_WRITE) as u32,
            (_, true) => 0,
            _ => vma.prot,
        };
        match &vma.backing {
            Backing::Anon => {
                let droppable = vma.flags.contains(VmaFlags::DROPPABLE);
                let kind = if droppable { MAP_DROPPABLE } else { libc::MAP_PRIVATE };
                plan.map(vma, prot, kind | libc::MAP_ANONYMOUS | huge::flags_of(vma), None);
            }
            Backing::SharedAnon { id, .. } => {
                // A placeholder takes the mapping's place. The memory itself comes when all places are taken.
                plan.map(vma, 0, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE, None);
                shared.entry(*id).or_default().push(vma);
            }
            Backing::Aio { .. } => {
                plan.map(vma, 0, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE, None);
                rings.push(vma);
            }
            // The ring takes this place when the task has its descriptors.
            Backing::Uring { .. } => plan.map(vma, prot, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS, None),
            Backing::File(file) => {
                let key = key_of(file, vma);
                if !open.contains_key(&key) {
                    plan.run_and_close(
                        tracee,
                        std::mem::take(&mut open).into_values().filter(|&fd| !files.is_lent(fd)),
                    )?;
                    open = open_next(tracee, &vmas[at..], files)?;
                }
                let fd = open.get(&key).copied().expect("the first of those that are opened");
                let kind = if vma.shared { libc::MAP_SHARED } else { libc::MAP_PRIVATE };
                plan.map(vma, prot, kind, Some((fd, file.offset)));
            }
            Backing::Object { key, offset, may_write } => match files.object(*key)? {
                Source::Segment(id) => plan.attach(vma, id),
                Source::File(ours) => {
                    let key = (*key, vma.shared && *may_write);
                    if objects.len() >= OPEN_FILES && !objects.contains_key(&key) {
                        plan.run_and_close(tracee, std::mem::take(&mut objects).into_values())?;
                    }
                    let fd = match (objects.get(&key), key.1) {
                        (Some(&fd), _) => fd,
                        (None, true) => files.take_in(tracee, ours)?,
                        (None, false) => files.take_in_to_read(tracee, ours)?,
                    };
                    objects.insert(key, fd);
                    let kind = if vma.shared { libc::MAP_SHARED } else { libc::MAP_PRIVATE };
                    plan.map(vma, prot, kind, Some((fd, *offset)));
                }
            },
            Backing::Vdso | Backing::Vvar | Backing::Vsyscall => continue,
        }
        if later {
            plan.push(vma, keys.protect(vma));
        }
        // A mapping that is made later gets this advice later too.
        if !is_placed_late(vma) && vma.flags.contains(VmaFlags::HUGEPAGE) {
            plan.push(vma, advise(vma, libc::MADV_HUGEPAGE));
        }
    }
    plan.run_and_close(
        tracee,
        open.into_values().filter(|&fd| !files.is_lent(fd)).chain(objects.into_values()),
    )?;
    for group in shared.values() {
        map_shared(tracee, group)?;
    }
    rings.into_iter().try_for_each(|vma| aio::make(tracee, mm, vma))?;
    Ok(Contents { vmas: mm.vmas.clone(), guards: mm.guards.clone(), keys })
}

/// Whether a placeholder takes the mapping's place first. The mapping itself is made when all places are taken, and
/// protected at the end.
fn is_placed_late(vma: &Vma) -> bool {
    matches!(vma.backing, Backing::SharedAnon { .. } | Backing::Aio { .. })
}

/// Descriptor numbers inside the task, by path and whether the file can be written.
type OpenFiles = BTreeMap<(Vec<u8>, bool), i32>;

fn key_of(file: &MappedFile, vma: &Vma) -> (Vec<u8>, bool) {
    (file.path.clone(), vma.shared && file.may_write)
}

/// Opens the files of the mappings that come next, as many as may be open.
fn open_next(
    tracee: &mut Tracee,
    vmas: &[Vma],
    files: &mut dyn FileSource,
) -> Result<OpenFiles, RestoreError> {
    let mut wanted: Vec<(&MappedFile, bool)> = Vec::new();
    let mut keys = BTreeSet::new();
    for vma in vmas {
        let Backing::File(file) = &vma.backing else { continue };
        let key = key_of(file, vma);
        if !keys.contains(&key) {
            if wanted.len() == OPEN_FILES {
                break;
            }
            wanted.push((file, key.1));
            keys.insert(key);
        }
    }
    let opened = files.open_all_mapped(tracee, &wanted)?;
    let key = |(file, writable): (&MappedFile, bool)| (file.path.clone(), writable);
    Ok(wanted.into_iter().map(key).zip(opened).collect())
}

/// Calls about mappings, to be run in one batch.
#[derive(Default)]
struct Plan<'a> {
    calls: Vec<Call>,
    /// The mapping that each call is about.
    about: Vec<&'a Vma>,
}

impl<'a> Plan<'a> {
    fn push(&mut self, vma: &'a Vma, call: Call) {
        self.calls.push(call);
        self.about.push(vma);
    }

    fn map(&mut self, vma: &'a Vma, prot: u32, kind: libc::c_int, file: Option<(i32, u64)>) {
        let mut flags = kind | libc::MAP_FIXED;
        if vma.flags.contains(VmaFlags::GROWSDOWN) {
            flags |= libc::MAP_GROWSDOWN;
        }
        if vma.flags.contains(VmaFlags::NORESERVE) {
            flags |= libc::MAP_NORESERVE;
        }
        let (fd, offset) = file.map_or((u64::MAX, 0), |(fd, offset)| (fd as u64, offset));
        let args = [vma.start, vma.end - vma.start, prot.into(), flags as u64, fd, offset];
        self.push(vma, Call::must(MAPPING, libc::SYS_mmap, args));
    }

    /// Attaches a System V segment.
    fn attach(&mut self, vma: &'a Vma, id: i32) {
        let has = |bit: libc::c_int| vma.prot & bit as u32 != 0;
        let flags = libc::SHM_REMAP
            | if has(libc::PROT_WRITE) { 0 } else { libc::SHM_RDONLY }
            | if has(libc::PROT_EXEC) { libc::SHM_EXEC } else { 0 };
        let args = [id as u64, vma.start, flags as u64, 0, 0, 0];
        self.push(vma, Call::must(ATTACHING, libc::SYS_shmat, args));
    }

    /// Runs the calls, and closes files in the same batch.
    fn run_and_close(
        &mut self,
        tracee: &mut Tracee,
        open: impl Iterator<Item = i32>,
    ) -> Result<(), RestoreError> {
        // A descriptor is gone whatever close(2) returns.
        let close = |fd: i32| Call::may("closing a file", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0]);
        self.calls.extend(open.map(close));
        self.run(tracee)
    }

    /// Runs the calls, and forgets them.
    fn run(&mut self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        let replies = tracee.batch(0, &self.calls)?;
        for ((call, vma), reply) in self.calls.iter().zip(&self.about).zip(&replies) {
            if let Some(errno) = reply.errno().filter(|_| call.is_must()) {
                let what = format!("{} {:x}-{:x} {}", call.operation(), vma.start, vma.end, name(vma));
                return Err(for_want_of_pages(RestoreError::file(what, errno), vma));
            }
            if matches!(call.operation(), MAPPING | ATTACHING) && reply.value as u64 != vma.start {
                return Err(RestoreError::Unfit(format!(
                    "a mapping came to {:#x} instead of {:#x}",
                    reply.value, vma.start
                )));
            }
        }
        self.calls.clear();
        self.about.clear();
        Ok(())
    }
}

/// Operation of mmap(2), as errors name it.
const MAPPING: &str = "mapping";
/// Operation of shmat(2), as errors name it.
const ATTACHING: &str = "attaching";

fn for_want_of_pages(error: RestoreError, vma: &Vma) -> RestoreError {
    match vma.is_huge() {
        true => huge::why(error, vma.page_shift, (vma.end - vma.start) >> vma.page_shift),
        false => error,
    }
}

fn name(vma: &Vma) -> String {
    match &vma.backing {
        Backing::File(file) => format!("of {}", String::from_utf8_lossy(&file.path)),
        Backing::Object { .. } => "of a file without a name".into(),
        _ => "of anonymous memory".into(),
    }
}

/// Makes all mappings of the same shared memory. The memory is made once where there is room. mremap(2) then duplicates
/// it to each place: with an old length of 0, it gives a second mapping of shared memory.
fn map_shared(tracee: &mut Tracee, group: &[&Vma]) -> Result<(), RestoreError> {
    let offset = |vma: &Vma| match vma.backing {
        Backing::SharedAnon { offset, .. } => offset,
        _ => 0,
    };
    let low = group.iter().map(|vma| offset(vma)).min().unwrap_or(0);
    let high = group.iter().map(|vma| offset(vma) + (vma.end - vma.start)).max().unwrap_or(0);
    let prot = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let unreserved = group.iter().all(|vma| vma.flags.contains(VmaFlags::NORESERVE));
    let reserve = if unreserved { libc::MAP_NORESERVE } else { 0 };
    let flags = (libc::MAP_SHARED | libc::MAP_ANONYMOUS | reserve) as u64;
    let args = [0, high - low, prot, flags, u64::MAX, 0];
    let whole = tracee.must(0, "making shared memory", libc::SYS_mmap, args)? as u64;
    let place = |vma: &&Vma| {
        let from = whole + offset(vma) - low;
        let how = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
        let args = [from, 0, vma.end - vma.start, how, vma.start, 0];
        Call::must("mapping shared memory", libc::SYS_mremap, args)
    };
    let mut calls: Vec<Call> = group.iter().map(place).collect();
    calls.push(Call::must("unmapping", libc::SYS_munmap, [whole, high - low, 0, 0, 0, 0]));
    tracee.must_all(0, &calls)?;
    Ok(())
}

pub(crate) fn advise(vma: &Vma, advice: libc::c_int) -> Call {
    let args = [vma.start, vma.end - vma.start, advice as u64, 0, 0, 0];
    Call::must("madvise for", libc::SYS_madvise, args)
}

impl Contents {
    /// Places contents.
    pub fn data(&self, tracee: &Tracee, addr: u64, bytes: &[u8]) -> Result<(), RestoreError> {
        if process_vm::write(tracee.pid(), addr, bytes).is_ok() {
            return Ok(());
        }
        process_vm::fault_in(tracee.pid(), addr, bytes.len() as u64);
        tracee.write_mem(addr, bytes).map_err(|error| self.why_not_written(addr, error))
    }

    fn why_not_written(&self, addr: u64, error: TraceeError) -> RestoreError {
        let vma = self.vmas.get(self.vmas.partition_point(|vma| vma.end <= addr));
        match vma.filter(|vma| vma.is_huge() && vma.start <= addr) {
            Some(vma) => {
                huge::why(RestoreError::file("filling huge pages", Errno::ENOMEM), vma.page_shift, 0)
            }
            None => error.into(),
        }
    }

    /// Makes a range zero. Fresh anonymous memory is zero already.
    pub fn zero(&self, tracee: &Tracee, addr: u64, len: u64) -> Result<(), RestoreError> {
        let first = self.vmas.partition_point(|vma| vma.end <= addr);
        for vma in self.vmas[first..].iter().take_while(|vma| vma.start < addr + len) {
            // A huge page of zeros is one that the process has made, so it is made here too.
            if !vma.is_huge() && !matches!(vma.backing, Backing::File(_) | Backing::Object { .. }) {
                continue;
            }
            let end = (addr + len).min(vma.end);
            for at in (addr.max(vma.start)..end).step_by(ZEROS as usize) {
                self.data(tracee, at, &vec![0; (end - at).min(ZEROS) as usize])?;
            }
        }
        Ok(())
    }

    /// Sets what had to wait until the contents were there: guard pages, advice, late protection, locks, names and
    /// seals.
    pub fn settle(self, tracee: &mut Tracee) -> Result<(), RestoreError> {
        // Guard pages come before locks: locked memory refuses them (madvise(2)).
        make_guards(tracee, &self.guards)?;
        let mut plan = Plan::default();
        for (flag, advice) in ADVICE {
            // Stacks of many threads stand side by side, so that one call serves them all.
            for run in runs(&self.vmas, flag) {
                let length = run[run.len() - 1].end - run[0].start;
                let args = [run[0].start, length, advice as u64, 0, 0, 0];
                plan.push(&run[0], Call::must("madvise for", libc::SYS_madvise, args));
            }
        }
        for vma in self.vmas.iter().filter(|vma| !is_special(vma)) {
            let length = vma.end - vma.start;
            if is_placed_late(vma) {
                plan.push(vma, self.keys.protect(vma));
                if vma.flags.contains(VmaFlags::HUGEPAGE) {
                    plan.push(vma, advise(vma, libc::MADV_HUGEPAGE));
                }
            }
            if huge::is_protected_late(vma) {
                plan.push(vma, self.keys.protect(vma));
            }
            if vma.flags.contains(VmaFlags::LOCKED) {
                let on_fault = u64::from(vma.flags.contains(VmaFlags::LOCKONFAULT));
                let args = [vma.start, length, on_fault, 0, 0, 0];
                // The limit may be lower on this node: memory that is not locked still works.
                plan.push(vma, Call::may("locking", libc::SYS_mlock2, args));
            }
            if let Some(name) = &vma.name {
                // Kernels without CONFIG_ANON_VMA_NAME refuse; the name is for people only.
                let args = [PR_SET_VMA, 0, vma.start, length, 0, 0];
                plan.push(vma, Call::may("naming", libc::SYS_prctl, args).string(4, name));
            }
        }
        // Seals come last: nothing can be done to sealed mappings (mseal(2)).
        for vma in self.vmas.iter().filter(|vma| vma.flags.contains(VmaFlags::SEALED) && !is_special(vma)) {
            let args = [vma.start, vma.end - vma.start, 0, 0, 0, 0];
            plan.push(vma, Call::must("sealing", libc::SYS_mseal, args));
        }
        plan.run(tracee)?;
        tracee.must_all(0, &self.keys.settle())?;
        Ok(())
    }
}

/// Runs of mappings that have a flag and no gap between them.
fn runs(vmas: &[Vma], flag: VmaFlags) -> impl Iterator<Item = &[Vma]> {
    let has = move |vma: &Vma| !is_special(vma) && vma.flags.contains(flag);
    let runs = vmas.chunk_by(move |one, next| has(one) && has(next) && one.end == next.start);
    runs.filter(move |run| has(&run[0]))
}

fn make_guards(tracee: &mut Tracee, guards: &[(u64, u64)]) -> Result<(), RestoreError> {
    let install = |&(start, end): &(u64, u64)| {
        let args = [start, end - start, MADV_GUARD_INSTALL, 0, 0, 0];
        Call::may("making guard pages", libc::SYS_madvise, args)
    };
    let replies = tracee.batch(0, &guards.iter().map(install).collect::<Vec<Call>>())?;
    // Kernels before 6.13 have no guard pages. To the program, a page without any access is the same.
    let refused = guards.iter().zip(&replies).filter(|(_, reply)| reply.value != 0);
    let calls: Vec<Call> = refused
        .map(|(&(start, end), _)| {
            Call::must("making guard pages", libc::SYS_mprotect, [start, end - start, 0, 0, 0, 0])
        })
        .collect();
    tracee.must_all(0, &calls)?;
    Ok(())
}

/// Undoes what [`Contents::settle`] has done to mappings that are to be used again: the process may have undone it
/// elsewhere.
pub fn forget_marks(mm: &MmImage, is_used: impl Fn(&Vma) -> bool) -> Vec<Call> {
    let used: Vec<&Vma> = mm.vmas.iter().filter(|vma| is_used(vma)).collect();
    let mut calls = Vec::new();
    for &(start, end) in &mm.guards {
        let args = [start, end - start, MADV_GUARD_REMOVE, 0, 0, 0];
        calls.push(Call::may("removing guard pages", libc::SYS_madvise, args));
        // On kernels without guard pages, access was taken away.
        let vma = used.iter().find(|vma| vma.start <= start && end <= vma.end);
        let allow = |vma: &&Vma| {
            Call::may("protecting", libc::SYS_mprotect, [start, end - start, vma.prot.into(), 0, 0, 0])
        };
        calls.extend(vma.map(allow));
    }
    // This ends the locking of future mappings too.
    calls.push(Call::may("unlocking", libc::SYS_munlockall, [0; 6]));
    for vma in used {
        if vma.pkey != 0 {
            let args = [vma.start, vma.end - vma.start, vma.prot.into(), 0, 0, 0];
            calls.push(Call::may("protecting", libc::SYS_pkey_mprotect, args));
        }
        let mut marks = vma.flags;
        if marks.contains(VmaFlags::DROPPABLE) {
            // Such memory has these for good. glibc keeps its random numbers in it since version 2.41.
            marks.remove(VmaFlags::WIPEONFORK | VmaFlags::DONTDUMP);
        }
        let undone = UNDOING.iter().filter(|(flag, _)| marks.intersects(*flag));
        calls.extend(undone.map(|&(_, advice)| advise(vma, advice)));
        if vma.name.is_some() {
            let args = [PR_SET_VMA, 0, vma.start, vma.end - vma.start, 0, 0];
            calls.push(Call::may("naming", libc::SYS_prctl, args));
        }
    }
    calls
}

const PR_SET_VMA: u64 = 0x5356_4d41;
/// Advice that makes guard pages (Linux 6.13).
const MADV_GUARD_INSTALL: u64 = 102;
const MADV_GUARD_REMOVE: u64 = 103;

/// Advice that undoes [`ADVICE`], where there is any.
const UNDOING: [(VmaFlags, libc::c_int); 5] = [
    (VmaFlags::DONTFORK, libc::MADV_DOFORK),
    (VmaFlags::WIPEONFORK, libc::MADV_KEEPONFORK),
    (VmaFlags::DONTDUMP, libc::MADV_DODUMP),
    (VmaFlags::MERGEABLE, libc::MADV_UNMERGEABLE),
    (VmaFlags::SEQ_READ.union(VmaFlags::RAND_READ), libc::MADV_NORMAL),
];

const ADVICE: [(VmaFlags, libc::c_int); 7] = [
    (VmaFlags::NOHUGEPAGE, libc::MADV_NOHUGEPAGE),
    (VmaFlags::DONTFORK, libc::MADV_DONTFORK),
    (VmaFlags::WIPEONFORK, libc::MADV_WIPEONFORK),
    (VmaFlags::DONTDUMP, libc::MADV_DONTDUMP),
    (VmaFlags::MERGEABLE, libc::MADV_MERGEABLE),
    (VmaFlags::SEQ_READ, libc::MADV_SEQUENTIAL),
    (VmaFlags::RAND_READ, libc::MADV_RANDOM),
];

/// Puts a few bytes into the task's scratch area.
pub fn put_bytes(tracee: &mut Tracee, bytes: &[u8]) -> Result<u64, RestoreError> {
    let scratch = tracee.scratch();
    tracee.write_mem(scratch, bytes)?;
    Ok(scratch)
}
