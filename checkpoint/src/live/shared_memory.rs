//! Follows the shared memory of several running processes.
//!
//! A write shows in the page table of the writer only. So each page is armed in the page tables of all processes that
//! map the memory, and counts as dirty if it is not armed in one of them. For this, each process first gets all pages
//! of the memory into its page table: a page that is not there afterwards was written and dropped again.
//!
//! Page tables do not tell everything: a process may have written to the memory, and have ended, have unmapped it, or
//! not be followed yet. The kernel reports forks ([`TaskEvents`]), and the mappings are compared with those of the last
//! look. If anybody may have written unseen, the look says so ([`Seen::is_sure`]), and the caller compares the contents.
//!
//! Memory that has a descriptor (memfds, deleted files) may also be changed by write(2), which nothing reports. So the last
//! look at it is never sure. It is given up when its length changes.
//!
//! A page that is removed (`MADV_REMOVE`) and read again is zero, and still armed. The shepherd maps the memory too, and
//! finds such pages missing in its own page table. So the memory counts in its RSS during the move.

use super::tracker::SharedMapping;
use super::{LiveError, Tracker, in_flight};
use crate::image::Vma;
use crate::image::objects::ObjectKey;
use crate::inspect::tree;
use crate::ranges::Ranges;
use linux::mapping::PAGE;
use linux::pagemap_scan::Scanner;
use linux::shared_memory::Unread;
use linux::task_events::TaskEvents;
use linux::{proc, sched};
use nix::errno::Errno;
use nix::sys::stat::fstat;
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::thread;

/// Smaller memory is not worth following, bytes.
const SMALLEST: u64 = 256 << 10;
/// Memory from this length on is looked at by several threads, bytes: each process has a page table of it.
const SIDE_BY_SIDE: u64 = 64 << 20;
const MOST_THREADS: usize = 4;
/// Largest number of memories that are followed.
const MOST: usize = 64;

/// A look at one memory.
#[derive(Debug)]
pub struct Seen<'a> {
    /// Device and inode number; the device is 0 for anonymous memory.
    pub id: ObjectKey,
    /// The kernel's file with the contents.
    pub file: &'a File,
    /// Length, bytes.
    pub size: u64,
    /// Offsets of pages that may have changed since the last look.
    pub dirty: Ranges,
    /// Offsets of pages that were dropped since the last look, and are zero.
    pub gone: Ranges,
    /// Whether no other pages have changed. If not, `dirty` has all pages.
    pub is_sure: bool,
}

/// The shared memory of the processes that several trackers follow.
#[derive(Debug, Default)]
pub struct SharedMemory {
    memories: BTreeMap<ObjectKey, Memory>,
    /// Memfds and deleted files are followed too.
    with_files: bool,
    /// Memory whose length has changed, or that nobody had mapped at a look: pages may have gone unseen since then.
    given_up: BTreeSet<ObjectKey>,
    /// `None`: the kernel does not report forks.
    forks: Option<TaskEvents>,
    /// Processes that may have the memory, and are not followed.
    strangers: BTreeSet<i32>,
    has_begun: bool,
}

#[derive(Debug)]
struct Memory {
    file: File,
    size: u64,
    /// A mapping in this process, with all pages of the last look. `None`: the memory is a memfd or a deleted file.
    own: Option<Unread>,
    /// Mappings of the memory in the last look, each with its process' PID, in rising order.
    mappings: Vec<(i32, SharedMapping)>,
    /// Offsets of the pages that existed in the last look.
    data: Ranges,
    /// Offsets of armed pages that a read may still fill ([`in_flight`]).
    unsettled: Ranges,
}

impl SharedMemory {
    /// Follows memfds and deleted files too, if they are mapped shared and lie in memory.
    pub fn follow_files(&mut self) {
        self.with_files = true;
    }

    /// Looks at all shared memory after a round of each tracker, and arms its pages again. If the processes are frozen
    /// (`frozen`: the PIDs of all of them), nothing is armed.
    pub fn look(
        &mut self,
        trackers: &mut [&mut Tracker],
        frozen: Option<&[i32]>,
    ) -> Result<Vec<Seen<'_>>, LiveError> {
        let has_strangers = self.has_strangers(trackers, frozen);
        let is_resized = |memory: &Memory| memory.file.metadata().is_ok_and(|meta| meta.len() != memory.size);
        self.given_up
            .extend(self.memories.iter().filter(|(_, memory)| is_resized(memory)).map(|(id, _)| *id));
        let is_wanted =
            |it: &&SharedMapping| (it.id.0 == 0 || self.with_files) && !self.given_up.contains(&it.id);
        let mut mappings: BTreeMap<ObjectKey, Vec<(i32, SharedMapping)>> = BTreeMap::new();
        for tracker in trackers.iter() {
            for mapping in tracker.shared_mappings().iter().filter(is_wanted) {
                mappings.entry(mapping.id).or_default().push((tracker.pid(), *mapping));
            }
        }
        self.given_up.extend(self.memories.keys().filter(|id| !mappings.contains_key(id)));
        self.memories.retain(|id, _| mappings.contains_key(id));
        for (id, now) in &mappings {
            if !self.memories.contains_key(id) && self.memories.len() < MOST && frozen.is_none() {
                self.memories.extend(Memory::open(*id, now).map(|memory| (*id, memory)));
            }
        }
        let mut seen = Vec::with_capacity(self.memories.len());
        for (&id, memory) in &mut self.memories {
            let now = mappings.remove(&id).unwrap_or_default();
            let is_known = std::mem::replace(&mut memory.mappings, now) == memory.mappings;
            let data =
                data_of(&memory.file, memory.size, &memory.data).map_err(|errno| failed(trackers, errno))?;
            let (mut dirty, is_whole) = memory.written(trackers, &data, frozen.is_some());
            let is_whole = memory.add_removed(&data, frozen.is_some(), &mut dirty).is_some() && is_whole;
            dirty.extend(memory.unsettled.iter().flat_map(|(start, end)| data.parts(start, end)));
            if frozen.is_none() {
                memory.note_in_flight();
            }
            let is_sure =
                is_whole && is_known && !has_strangers && (memory.own.is_some() || frozen.is_none());
            if !is_sure {
                dirty = data.clone();
            }
            let before = std::mem::replace(&mut memory.data, data);
            // Pages that are new, and that nobody has mapped any more.
            dirty.extend(memory.data.iter().flat_map(|(start, end)| others(&before, start, end)));
            let gone = before.iter().flat_map(|(start, end)| others(&memory.data, start, end)).collect();
            seen.push(Seen { id, file: &memory.file, size: memory.size, dirty, gone, is_sure });
        }
        Ok(seen)
    }

    /// Whether a mapping is of memory that is followed.
    pub fn follows(&self, pid: i32, start: u64) -> bool {
        let is_it = |(of, mapping): &(i32, SharedMapping)| {
            *of == pid && mapping.start <= start && start < mapping.end
        };
        self.memories.values().any(|memory| memory.mappings.iter().any(is_it))
    }

    /// Approximate number of pages that were written since the last look. Arms nothing.
    pub fn dirty_pages(&self, trackers: &mut [&mut Tracker]) -> u64 {
        let dirty = |memory: &Memory| memory.written(trackers, &memory.data, true).0;
        let ranges = self.memories.values().map(dirty).flat_map(Ranges::into_iter);
        ranges.map(|(start, end)| (end - start) / PAGE).sum()
    }

    /// Whether a process that is not followed may have written to the memory since the last look.
    fn has_strangers(&mut self, trackers: &[&mut Tracker], frozen: Option<&[i32]>) -> bool {
        let followed: BTreeSet<i32> = trackers.iter().map(|tracker| tracker.pid()).collect();
        if !std::mem::replace(&mut self.has_begun, true) {
            self.forks = TaskEvents::open().and_then(|events| events.listen(true).map(|()| events)).ok();
            // Children that were born before the kernel began to report forks are found among the descendants.
            let all = followed.iter().flat_map(|&pid| tree::descendants(pid));
            self.strangers.extend(all.filter(|pid| !followed.contains(pid)));
        }
        let Some(forks) = &mut self.forks else { return true };
        let born = forks.take();
        for fork in born.forks {
            if followed.contains(&fork.parent) || self.strangers.contains(&fork.parent) {
                self.strangers.insert(fork.child);
            }
        }
        self.strangers.extend(frozen.into_iter().flatten().filter(|pid| !followed.contains(pid)));
        let has_some = born.lost || !self.strangers.is_empty();
        // A process that has ended by now, or runs another program, writes nothing more.
        let memories = &self.memories;
        self.strangers.retain(|&pid| tree::lives(pid) && may_have(pid, memories));
        has_some
    }
}

impl Memory {
    /// Opens the kernel's file behind the mappings. `None`: the memory is small, or cannot be opened.
    fn open(id: ObjectKey, mappings: &[(i32, SharedMapping)]) -> Option<Memory> {
        let (pid, mapping) = mappings.first()?;
        let link = format!("/proc/{pid}/map_files/{:x}-{:x}", mapping.start, mapping.end);
        // A file with another name stays where it is, and to open one of home's would ask there.
        if id.0 != 0
            && (statfs(link.as_str()).ok()?.filesystem_type() != TMPFS_MAGIC
                || fs::metadata(&link).ok()?.nlink() > 0)
        {
            return None;
        }
        // This neither waits for a lease, nor changes the file's times.
        let file =
            File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOATIME).open(link).ok()?;
        let meta = file.metadata().ok().filter(|meta| meta.ino() == id.1 && meta.len() >= SMALLEST)?;
        let own =
            (id.0 == 0).then(|| Unread::of(&file, meta.len().next_multiple_of(PAGE))).transpose().ok()?;
        let (mappings, data, unsettled) = Default::default();
        Some(Memory { file, own, size: meta.len(), mappings, data, unsettled })
    }

    /// Notes the buffers of reads under way. This has to happen after pages were armed, and before they are read.
    fn note_in_flight(&mut self) {
        self.unsettled = Ranges::default();
        for of_one in self.mappings.chunk_by(|a, b| a.0 == b.0) {
            let buffers: Ranges = in_flight::ranges(of_one[0].0).into_iter().collect();
            for &(_, SharedMapping { start, end, offset, .. }) in of_one {
                for (from, to) in buffers.parts(start, end) {
                    self.unsettled.add(from - start + offset, to - start + offset);
                }
            }
        }
    }

    /// Adds the offsets of pages that may have been removed since the last look (`MADV_REMOVE`). A process that reads such a
    /// page gets one of zeros, armed like the old one. It stays missing only in the page table of a process that reads nothing.
    fn add_removed(&self, data: &Ranges, only_looks: bool, dirty: &mut Ranges) -> Option<()> {
        /// The range of one page table, within which the kernel maps a page's neighbours (`do_fault_around`, mm/memory.c).
        const TABLE: u64 = 2 << 20;
        let Some(own) = &self.own else { return Some(()) };
        let base = own.start();
        let mut scanner = Scanner::open(std::process::id() as i32).ok()?;
        let missing = scanner.not_present(base, base + self.size.next_multiple_of(PAGE)).ok()?;
        let mut doubtful = Ranges::default();
        for (start, end) in missing.iter().flat_map(|(start, end)| data.parts(start - base, end - base)) {
            if only_looks {
                doubtful.add(start, end);
            } else {
                own.populate(start, end);
                doubtful.add(start.saturating_sub(TABLE), end + TABLE);
            }
        }
        dirty.extend(doubtful.iter().flat_map(|(start, end)| data.parts(start, end)));
        Some(())
    }

    /// Offsets of pages that the processes may have written since they were armed, and whether the page tables tell of
    /// all writes.
    fn written(&self, trackers: &mut [&mut Tracker], data: &Ranges, only_looks: bool) -> (Ranges, bool) {
        let threads =
            if self.size < SIDE_BY_SIDE { 1 } else { sched::cpus().min(MOST_THREADS).min(trackers.len()) };
        let left = Mutex::new(trackers.iter_mut());
        let look = || {
            let (mut dirty, mut is_whole) = (Ranges::default(), true);
            for tracker in std::iter::from_fn(|| left.lock().next()) {
                let pid = tracker.pid();
                for (_, mapping) in self.mappings.iter().filter(|(of, _)| *of == pid) {
                    is_whole &= tracker.written_to(mapping, data, only_looks, &mut dirty);
                }
            }
            (dirty, is_whole)
        };
        let here = sched::current_cpu();
        let help = || {
            // A new thread may stay for milliseconds on the CPU on which it was made.
            sched::leave(here);
            look()
        };
        thread::scope(|scope| {
            // Without helpers, this thread looks at all.
            let helpers: Vec<_> =
                (1..threads).flat_map(|_| thread::Builder::new().spawn_scoped(scope, help)).collect();
            let (mut dirty, mut is_whole) = look();
            for helper in helpers {
                let (theirs, are_whole) =
                    helper.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                dirty.extend(theirs);
                is_whole &= are_whole;
            }
            (dirty, is_whole)
        })
    }
}

/// Whether a process maps one of the memories, or is still being made.
fn may_have(pid: i32, memories: &BTreeMap<ObjectKey, Memory>) -> bool {
    let Ok(maps) = proc::read(pid, "maps") else { return true };
    let is_one = |vma: &Vma| SharedMapping::of(vma, false).is_some_and(|it| memories.contains_key(&it.id));
    maps.is_empty() || memories.is_empty() || proc::maps::parse(&maps).iter().any(is_one)
}

/// Offsets of the pages that a file in memory has. The search for a hole visits every page, 15 ms a GiB. So the pages that were
/// there `before` are searched only if the file's number of blocks says that some have gone. A page that is taken for present
/// in error is missing in the page tables, and so is sent as zeros.
fn data_of(file: &File, size: u64, before: &Ranges) -> Result<Ranges, Errno> {
    let (mut data, size) = (before.clone(), size.next_multiple_of(PAGE));
    others(before, 0, size).try_for_each(|hole| add_data(file, hole, &mut data))?;
    let bytes: u64 = data.iter().map(|(start, end)| end - start).sum();
    if bytes > fstat(file)?.st_blocks as u64 * 512 {
        data = Ranges::default();
        add_data(file, (0, size), &mut data)?;
    }
    // The file may be growing.
    data.remove(size, u64::MAX);
    Ok(data)
}

/// Adds the runs of pages that begin in a range.
fn add_data(file: &File, (mut at, until): (u64, u64), data: &mut Ranges) -> Result<(), Errno> {
    while at < until {
        let start = match lseek(file, at as i64, Whence::SeekData) {
            Ok(start) if (start as u64) < until => start as u64 / PAGE * PAGE,
            // ENXIO: a hole to the end.
            Ok(_) | Err(Errno::ENXIO) => break,
            Err(errno) => return Err(errno),
        };
        let end = match lseek(file, start as i64, Whence::SeekHole) {
            Ok(end) => (end as u64).next_multiple_of(PAGE),
            // The memory was dropped just now.
            Err(Errno::ENXIO) => break,
            Err(errno) => return Err(errno),
        };
        data.add(start, end);
        at = end.max(start + PAGE);
    }
    Ok(())
}

/// The parts of a range that are not in the set.
fn others(set: &Ranges, start: u64, end: u64) -> impl Iterator<Item = (u64, u64)> + use<> {
    let inside: Vec<(u64, u64)> = set.parts(start, end).collect();
    crate::ranges::without((start, end), &inside).into_iter()
}

fn failed(trackers: &[&mut Tracker], errno: Errno) -> LiveError {
    let pid = trackers.first().map_or(0, |tracker| tracker.pid());
    LiveError::Proc { what: "shared memory", pid, source: errno.into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::fcntl::{FallocateFlags, fallocate};
    use nix::sys::memfd::{MFdFlags, memfd_create};
    use std::os::unix::fs::FileExt;

    #[test]
    fn pages_that_come_and_go_are_found_whatever_was_there_before() {
        let file = File::from(memfd_create("shared", MFdFlags::MFD_CLOEXEC).expect("made"));
        file.set_len(16 * PAGE).expect("sized");
        let punch = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        let (mut data, mut there) = (Ranges::default(), BTreeSet::new());
        for (comes, goes) in [(3, 0), (4, 0), (2, 0), (9, 3), (15, 0), (3, 15)] {
            file.write_all_at(b"x", comes * PAGE).expect("written");
            fallocate(&file, punch, (goes * PAGE) as i64, PAGE as i64).expect("dropped");
            there.insert(comes);
            there.remove(&goes);
            data = data_of(&file, 16 * PAGE, &data).expect("looked at");
            assert_eq!(
                data.iter().flat_map(|(start, end)| start / PAGE..end / PAGE).collect::<BTreeSet<_>>(),
                there
            );
        }
    }
}
