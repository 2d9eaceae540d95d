//! Classifies mappings, names those that cannot be carried, and counts their memory.

use super::mapped_files::blocker;
use super::objects::is_of_memory;
use crate::image::{Backing, HUGE_PAGE_SHIFTS, MappedFile, Vma, VmaFlags};
use crate::inspect::descriptors::file_names::named_lately;
use crate::inspect::{Blocker, GPU, Rules, is_gpu_file};
use linux::pagemap_scan::{IS_FILE, Scanner};
use linux::proc::{self, maps};
use linux::{bpf, private_fds, vm_flags};
use std::io;

/// From this length of `maps` on (some 600 mappings), learning what the kernel's flags mean takes less time than
/// `smaps`.
const LONG: usize = 48 << 10;
/// From this much resident memory on (pages), it takes less time as well: for `smaps` the kernel looks at every page,
/// 10 ms for 256 MiB.
const LARGE: u64 = 32 << 10;

/// Reads the mappings of a process. A file counts as deleted if its name does not lead to it.
pub fn read(pid: i32) -> io::Result<Vec<Vma>> {
    read_knowing(pid, &proc::read(pid, "maps")?)
}

/// Whether reading the kernel's structures takes less time than `smaps`.
fn asks_shortly(pid: i32, maps: &[u8]) -> bool {
    let pages = || {
        let text = proc::read(pid, "statm").unwrap_or_default();
        let resident =
            text.split(|&byte| byte == b' ').nth(1).and_then(|word| std::str::from_utf8(word).ok());
        resident.and_then(|word| word.parse::<u64>().ok()).unwrap_or(0)
    };
    bpf::is_prepared() || maps.len() >= LONG || pages() >= LARGE
}

/// Reads the mappings of a process from its `maps`, which must have been read after the process was stopped, if it
/// was. `smaps` is not needed if the kernel tells the flags directly ([`vm_flags`]).
pub fn read_knowing(pid: i32, maps: &[u8]) -> io::Result<Vec<Vma>> {
    let mut vmas = maps::parse(maps);
    match asks_shortly(pid, maps) && vm_flags::complete(pid, &mut vmas) {
        true => knowing_files(pid, vmas),
        false => of_text(pid, &proc::read(pid, "smaps")?),
    }
}

/// Reads the mappings of a process that runs. Flags that the kernel tells directly may be those of a moment later.
pub(crate) fn read_passing(pid: i32, maps: &[u8]) -> io::Result<Vec<Vma>> {
    let mut vmas = maps::parse(maps);
    if bpf::is_prepared() {
        vm_flags::hint(pid, &mut vmas);
    } else {
        let slowly = maps::parse(&proc::read(pid, "smaps")?);
        // An empty `smaps` means that the process is executing another program.
        vmas = if slowly.is_empty() { vmas } else { slowly };
    }
    knowing_files(pid, vmas)
}

/// Reads mappings without flags and protection keys. These take the kernel ten times as long, as it goes through the
/// page tables for them.
pub fn read_quickly(pid: i32) -> io::Result<Vec<Vma>> {
    let text = proc::read(pid, "maps")?;
    match memchr::memmem::find(&text, b"/SYSV") {
        // The length of a System V segment depends on the size of its pages.
        Some(_) => read(pid),
        None => of_text(pid, &text),
    }
}

/// Reads mappings from the text of `maps` or `smaps`.
pub fn of_text(pid: i32, text: &[u8]) -> io::Result<Vec<Vma>> {
    knowing_files(pid, maps::parse(text))
}

/// Finds out whether the names of mapped files still lead to them. Names of a guest's files lead home, by way of this
/// process.
fn knowing_files(pid: i32, mut vmas: Vec<Vma>) -> io::Result<Vec<Vma>> {
    private_fds::ask(|| know_files(pid, &mut vmas));
    Ok(vmas)
}

fn know_files(pid: i32, vmas: &mut [Vma]) {
    // A library is mapped in several parts, one after the other.
    let mut last: Option<(Vec<u8>, u64, u64, bool)> = None;
    for vma in vmas {
        if let Backing::File(file) = &mut vma.backing {
            if file.path == crate::inspect::descriptors::urings::NAME && vma.shared {
                vma.backing = Backing::Uring { id: file.ino, offset: file.offset };
                continue;
            }
            let gone = match &last {
                Some((path, dev, ino, gone)) if (path, *dev, *ino) == (&file.path, file.dev, file.ino) => {
                    *gone
                }
                _ => !named_lately(pid, &file.path, file.dev, file.ino),
            };
            last = Some((file.path.clone(), file.dev, file.ino, gone));
            if gone && let Some(path) = file.path.strip_suffix(b" (deleted)") {
                file.path = path.to_vec();
            }
            file.deleted = gone;
            if let Some(ring) = ring(file) {
                vma.backing = ring;
            }
        }
    }
}

/// The ring of an asynchronous I/O context, if the mapping shows it from its beginning. The kernel keeps the rings in
/// a file system of its own, which nobody can mount and which has no device (aio_init_fs_context in fs/aio.c).
fn ring(file: &MappedFile) -> Option<Backing> {
    let is_one = file.deleted && file.path == b"/[aio]" && libc::major(file.dev) == 0 && file.offset == 0;
    is_one.then_some(Backing::Aio { id: file.ino })
}

/// Clears the userfaultfd flag of mappings where somebody only notes which pages are written, as [`crate::live`] does.
/// Such tracking holds nobody up, and is not the process' own. A userfaultfd that the process itself uses stays.
pub(crate) fn forget_tracking(pid: i32, vmas: &mut [Vma]) {
    let is_registered = |vma: &Vma| vma.flags.contains(VmaFlags::USERFAULT);
    if !vmas.iter().any(is_registered) {
        return;
    }
    let Ok(mut scanner) = Scanner::open(pid) else { return };
    let runs = vmas.chunk_by_mut(|one, next| is_registered(one) == is_registered(next));
    for run in runs.filter(|run| is_registered(&run[0])) {
        // Memory whose writes wait for the owner of the userfaultfd does not count as tracked.
        let are_all = scanner.is_tracked(run[0].start, run[run.len() - 1].end);
        for vma in run.iter_mut().filter(|vma| are_all || scanner.is_tracked(vma.start, vma.end)) {
            vma.flags.remove(VmaFlags::USERFAULT);
        }
    }
}

/// Mappings that cannot be carried.
pub fn blockers(vmas: &[Vma], rules: Rules, blockers: &mut Vec<Blocker>) {
    for vma in vmas {
        let Some(why) = why_not(vma, rules) else { continue };
        let name: &[u8] = match &vma.backing {
            Backing::File(file) => &file.path,
            Backing::Aio { .. } => b"/[aio]",
            _ => b"memory",
        };
        let found = blocker(vma, name, why);
        let is_gpu = rules == Rules::Standalone && is_gpu_file(name);
        blockers.push(if is_gpu { Blocker { kind: GPU, ..found } } else { found });
    }
}

fn why_not(vma: &Vma, rules: Rules) -> Option<&'static str> {
    if matches!(vma.backing, Backing::Vvar | Backing::Vdso | Backing::Vsyscall) {
        return None;
    }
    let flags = vma.flags;
    if let (true, Some(why)) = (vma.is_huge(), why_not_huge(vma, rules)) {
        return Some(why);
    }
    // Older kernels map an io_uring like a device.
    if flags.intersects(VmaFlags::IO | VmaFlags::PFNMAP) && !matches!(vma.backing, Backing::Uring { .. }) {
        return Some("memory of a device");
    }
    if flags.contains(VmaFlags::USERFAULT) {
        return Some("registered with the program's own userfaultfd");
    }
    // A process that ends after its dump gives its sealed mappings back that way. A deputy has to be emptied.
    if flags.contains(VmaFlags::SEALED) && rules == Rules::Homed {
        return Some("sealed (mseal): it could not be given back");
    }
    match &vma.backing {
        Backing::File(file) => why_not_file(file),
        // The files that the context reads and writes are at home.
        Backing::Aio { .. } if rules == Rules::Homed => Some("an asynchronous I/O context"),
        Backing::Aio { .. } if vma.prot & libc::PROT_WRITE as u32 == 0 => {
            Some("an asynchronous I/O context whose ring it must not write to")
        }
        _ => None,
    }
}

/// The reason why explicit huge pages cannot be carried. Those of memory can; those of a mounted file system cannot.
fn why_not_huge(vma: &Vma, rules: Rules) -> Option<&'static str> {
    if rules == Rules::Homed {
        return Some("explicit huge pages (hugetlb)");
    }
    if !HUGE_PAGE_SHIFTS.contains(&vma.page_shift) {
        return Some("huge pages of an unknown size");
    }
    match &vma.backing {
        Backing::File(file) if !file.deleted || !is_of_memory(&file.path) => {
            Some("a file of huge pages (hugetlbfs)")
        }
        _ => None,
    }
}

fn why_not_file(file: &MappedFile) -> Option<&'static str> {
    let path = file.path.as_slice();
    let is = |prefix: &[u8]| path.starts_with(prefix);
    // The kernel's names for files without a name are fixed.
    if file.deleted && is_of_memory(path) {
        None
    } else if file.deleted && is(b"/[aio]") {
        // A ring that is mapped whole has a backing of its own (`Backing::Aio`).
        Some("a part of the ring of an asynchronous I/O context")
    } else if file.deleted && is(b"/secretmem") {
        Some("secret memory (memfd_secret)")
    } else if !is(b"/") || file.deleted && is(b"/dmabuf:") {
        Some("a kernel object")
    } else if is(b"/dev/") && !is(b"/dev/shm/") {
        Some("memory of a device")
    } else {
        None
    }
}

/// Bytes that an image would hold: private pages in memory or swap, and shared anonymous ones.
pub fn occupied_bytes(pid: i32, vmas: &[Vma]) -> u64 {
    let Ok(mut scanner) = Scanner::open(pid) else { return 0 };
    let mut bytes = 0;
    for vma in vmas.iter().filter(|vma| !vma.flags.intersects(VmaFlags::IO | VmaFlags::PFNMAP)) {
        let file = match vma.backing {
            Backing::Anon | Backing::SharedAnon { .. } => false,
            Backing::File(_) | Backing::Object { .. } if !vma.shared => true,
            _ => continue,
        };
        let regions = scanner.occupied(vma.start, vma.end, file).unwrap_or_default();
        let own = regions.iter().filter(|region| !file || region.categories & IS_FILE == 0);
        bytes += own.map(|region| region.end - region.start).sum::<u64>();
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &[u8], deleted: bool) -> MappedFile {
        MappedFile { path: path.to_vec(), deleted, dev: 1, ino: 1, offset: 0, may_write: true }
    }

    #[test]
    fn huge_pages_of_memory_only() {
        let why = |backing: Backing, page_shift, rules| {
            let flags = VmaFlags::HUGETLB;
            let (start, end, name) = (0x4000_0000, 0x8000_0000, None);
            let vma = Vma { start, end, prot: 3, backing, shared: true, flags, name, pkey: 0, page_shift };
            why_not(&vma, rules)
        };
        let homed = why(Backing::Anon, 21, Rules::Homed);
        assert_eq!(homed, Some("explicit huge pages (hugetlb)"));
        assert_eq!(why(Backing::Anon, 21, Rules::Standalone), None);
        assert!(why(Backing::Anon, 16, Rules::Standalone).is_some_and(|why| why.contains("size")));
        let of_file = |path: &[u8], deleted| Backing::File(file(path, deleted));
        assert_eq!(why(of_file(b"/memfd:x", true), 30, Rules::Standalone), None);
        assert!(
            why(of_file(b"/mnt/x", true), 21, Rules::Standalone).is_some_and(|why| why.contains("hugetlbfs"))
        );
        assert!(why(of_file(b"/memfd:x", false), 21, Rules::Standalone).is_some());
    }

    #[test]
    fn names_what_it_refuses() {
        let why = |path: &[u8], deleted| why_not_file(&file(path, deleted));
        assert_eq!(why(b"/secretmem", true), Some("secret memory (memfd_secret)"));
        // A user's file with such a name is an ordinary file.
        assert_eq!(why(b"/secretmem", false), None);
        assert_eq!(why(b"/memfd:x", true), None);
        assert_eq!(why(b"anon_inode:[perf_event]", false), Some("a kernel object"));
        assert_eq!(why(b"/dev/shm/x", false), None);
        assert_eq!(why(b"/dev/mem", false), Some("memory of a device"));
        assert_eq!(why(b"/lib/x.so", true), None);
    }
}
