//! userfaultfd(2) (Documentation/admin-guide/mm/userfaultfd.rst), for four purposes:
//! - [`present_pages`] finds the pages that a file of huge pages has. `UFFDIO_CONTINUE` maps a page of the file, and
//!   does not make a missing one (minor faults).
//! - [`Tracking`] finds the pages that a process writes, by asynchronous write protection. The kernel itself lets a
//!   write to an armed page through, and disarms the page. [`crate::pagemap_scan`] reports which pages are disarmed.
//! - [`Filling`] makes pages with contents that come from elsewhere (`UFFDIO_COPY`). A write to a missing page would
//!   first make a page of zeros, which costs as much again.
//! - [`Faults`] reports the missing pages that a process touches, and makes them.

use crate::huge_pages::Window;
use nix::errno::Errno;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

#[repr(C)]
struct Api {
    api: u64,
    features: u64,
    ioctls: u64,
}

#[repr(C)]
struct Register {
    start: u64,
    len: u64,
    mode: u64,
    ioctls: u64,
}

#[repr(C)]
struct Continue {
    start: u64,
    len: u64,
    mode: u64,
    mapped: i64,
}

const _: () = assert!(size_of::<Api>() == 24 && size_of::<Register>() == 32 && size_of::<Continue>() == 32);
const UFFD_API: u64 = 0xaa;
const UFFD_USER_MODE_ONLY: libc::c_int = 1;
const UFFD_FEATURE_MINOR_HUGETLBFS: u64 = 1 << 9;
const UFFDIO_REGISTER_MODE_MINOR: u64 = 1 << 2;
const UFFDIO_CONTINUE_MODE_DONTWAKE: u64 = 1;
/// `_IOWR(0xaa, 0x3f, struct uffdio_api)`.
const UFFDIO_API: libc::c_ulong = 0xc018_aa3f;
/// `_IOWR(0xaa, 0x00, struct uffdio_register)`.
const UFFDIO_REGISTER: libc::c_ulong = 0xc020_aa00;
/// `_IOWR(0xaa, 0x07, struct uffdio_continue)`.
const UFFDIO_CONTINUE: libc::c_ulong = 0xc020_aa07;
/// Asynchronous write protection: the kernel itself lets writes to armed pages through (Linux 6.7).
const UFFD_FEATURE_WP_ASYNC: u64 = 1 << 15;
/// Missing pages can be armed. Without this feature, the scan refuses anonymous memory (`userfaultfd_wp_use_markers`).
const UFFD_FEATURE_WP_UNPOPULATED: u64 = 1 << 13;
const UFFD_FEATURE_WP_HUGETLBFS_SHMEM: u64 = 1 << 12;
const UFFDIO_REGISTER_MODE_WP: u64 = 1 << 1;
/// `_IOWR(0xaa, 0x06, struct uffdio_writeprotect)`.
const UFFDIO_WRITEPROTECT: libc::c_ulong = 0xc018_aa06;
/// Flags of the call that makes a userfaultfd for [`Tracking`]. User mode is enough, and needs no privilege: the
/// page-fault handler lets the kernel's writes for the process through before it would report them to anybody.
pub const TRACKING_FLAGS: libc::c_int = libc::O_CLOEXEC | libc::O_NONBLOCK | UFFD_USER_MODE_ONLY;
/// Length of the part of a file that is mapped at a time, bytes.
const WINDOW: u64 = 64 << 30;

/// Numbers of the existing pages in a file of `pages` huge pages. `there` is how many exist.
pub fn present_pages(
    file: BorrowedFd<'_>,
    page_shift: u8,
    pages: u64,
    there: u64,
) -> Result<Vec<u64>, Errno> {
    let uffd = set_up(make(libc::O_CLOEXEC | UFFD_USER_MODE_ONLY)?, UFFD_FEATURE_MINOR_HUGETLBFS)?;
    let mut found = Vec::new();
    let in_window = WINDOW >> page_shift;
    let mut first = 0;
    while first < pages && (found.len() as u64) < there {
        let count = (pages - first).min(in_window);
        // A private mapping needs no right to write, and does not change the file.
        let window = Window::private(file, first << page_shift, count << page_shift)?;
        let start = window.address();
        register(&uffd, start, start + (count << page_shift), UFFDIO_REGISTER_MODE_MINOR)?;
        for number in 0..count {
            if is_there(&uffd, start + (number << page_shift), 1 << page_shift)? {
                found.push(first + number);
            }
        }
        first += count;
    }
    Ok(found)
}

fn set_up(uffd: OwnedFd, features: u64) -> Result<OwnedFd, Errno> {
    let mut api = Api { api: UFFD_API, features, ioctls: 0 };
    // SAFETY: the structure outlives the call.
    Errno::result(unsafe { libc::ioctl(uffd.as_raw_fd(), UFFDIO_API, &raw mut api) })?;
    Ok(uffd)
}

fn register(uffd: &OwnedFd, start: u64, end: u64, mode: u64) -> Result<(), Errno> {
    let mut range = Register { start, len: end - start, mode, ioctls: 0 };
    // SAFETY: the structure outlives the call, which changes no contents. Writes go through as before, missing pages are made
    // by whoever has the descriptor, and a window is not touched while it is registered.
    Errno::result(unsafe { libc::ioctl(uffd.as_raw_fd(), UFFDIO_REGISTER, &raw mut range) })?;
    Ok(())
}

fn is_there(uffd: &OwnedFd, start: u64, len: u64) -> Result<bool, Errno> {
    let mut page = Continue { start, len, mode: UFFDIO_CONTINUE_MODE_DONTWAKE, mapped: 0 };
    // SAFETY: the structure outlives the call; the window is nobody's memory.
    let done = Errno::result(unsafe { libc::ioctl(uffd.as_raw_fd(), UFFDIO_CONTINUE, &raw mut page) });
    match done {
        Ok(_) => Ok(true),
        // The file does not have this page (hugetlb_mfill_atomic_pte in mm/hugetlb.c).
        Err(Errno::EFAULT) => Ok(false),
        Err(errno) => Err(errno),
    }
}

/// Tracks the writes to another process' memory. When its last descriptor is closed, for whatever reason, the kernel
/// disarms and unregisters all memory (`userfaultfd_release`, fs/userfaultfd.c).
#[derive(Debug)]
pub struct Tracking(OwnedFd);

#[repr(C)]
struct WriteProtect {
    start: u64,
    len: u64,
    mode: u64,
}

const _: () = assert!(size_of::<WriteProtect>() == 24);

/// Makes a userfaultfd for this process, and does not set it up.
pub fn make(flags: libc::c_int) -> Result<OwnedFd, Errno> {
    // SAFETY: no pointers; what is returned is a descriptor of ours alone.
    let uffd = Errno::result(unsafe { libc::syscall(libc::SYS_userfaultfd, flags) })?;
    Ok(crate::fd::own(uffd as i32))
}

impl Tracking {
    /// Takes a userfaultfd that the process has made with [`TRACKING_FLAGS`], and that is not set up yet. `EINVAL`: the
    /// kernel cannot track (before Linux 6.7).
    pub fn with(uffd: OwnedFd) -> Result<Tracking, Errno> {
        let features = UFFD_FEATURE_WP_ASYNC | UFFD_FEATURE_WP_UNPOPULATED | UFFD_FEATURE_WP_HUGETLBFS_SHMEM;
        set_up(uffd, features).map(Tracking)
    }

    /// Registers the mappings in a range. Nothing is armed yet. `EINVAL` or `ENOMEM`: nothing is mapped there. `EBUSY`:
    /// a part belongs to another userfaultfd. `EPERM`: a shared mapping cannot be written. `ESRCH`: the last process
    /// with this memory has ended, or runs another program.
    pub fn register(&self, start: u64, end: u64) -> Result<(), Errno> {
        register(&self.0, start, end, UFFDIO_REGISTER_MODE_WP)
    }

    /// Disarms the pages of a registered range.
    pub fn disarm(&self, start: u64, end: u64) -> Result<(), Errno> {
        let mut range = WriteProtect { start, len: end - start, mode: 0 };
        // SAFETY: the structure outlives the call.
        Errno::result(unsafe { libc::ioctl(self.0.as_raw_fd(), UFFDIO_WRITEPROTECT, &raw mut range) })?;
        Ok(())
    }

    /// Number of the descriptor, for comparing it with others.
    pub fn number(&self) -> i32 {
        self.0.as_raw_fd()
    }

    /// Tracks the memory of this process itself.
    pub fn of_this_process() -> Result<Tracking, Errno> {
        make(TRACKING_FLAGS).and_then(Tracking::with)
    }

    /// Duplicates the descriptor.
    pub fn try_clone(&self) -> std::io::Result<OwnedFd> {
        self.0.try_clone()
    }
}

/// Makes pages with given contents in another process' memory. After it is closed, the memory is like any other.
#[derive(Debug)]
pub struct Filling {
    uffd: OwnedFd,
    /// Whether pages are armed when they are made.
    arms: bool,
}

#[repr(C)]
struct Copy {
    dst: u64,
    src: u64,
    len: u64,
    mode: u64,
    copy: i64,
}

const _: () = assert!(size_of::<Copy>() == 40);
const UFFDIO_REGISTER_MODE_MISSING: u64 = 1;
/// `_IOWR(0xaa, 0x03, struct uffdio_copy)`.
const UFFDIO_COPY: libc::c_ulong = 0xc028_aa03;
/// `_IOR(0xaa, 0x01, struct uffdio_range)`.
const UFFDIO_UNREGISTER: libc::c_ulong = 0x8010_aa01;
/// Wakes no thread, as none waits for the pages.
const UFFDIO_COPY_MODE_DONTWAKE: u64 = 1;
/// Arms the pages.
const UFFDIO_COPY_MODE_WP: u64 = 1 << 1;

fn copy(uffd: &OwnedFd, addr: u64, bytes: &[u8], mode: u64) -> Result<usize, Errno> {
    let (src, len) = (bytes.as_ptr() as u64, bytes.len() as u64);
    let mut pages = Copy { dst: addr, src, len, mode, copy: 0 };
    // SAFETY: the structure and the bytes, which are only read, outlive the call; the address is checked by the kernel.
    let done = Errno::result(unsafe { libc::ioctl(uffd.as_raw_fd(), UFFDIO_COPY, &raw mut pages) });
    match done {
        Ok(_) => Ok(bytes.len()),
        // Some of the pages were made before the error.
        Err(_) if pages.copy > 0 => Ok(pages.copy as usize),
        Err(errno) => Err(errno),
    }
}

impl Filling {
    /// Takes a userfaultfd that the process has made with [`TRACKING_FLAGS`], and that is not set up yet.
    pub fn with(uffd: OwnedFd) -> Result<Filling, Errno> {
        Ok(Filling { uffd: set_up(uffd, 0)?, arms: false })
    }

    /// Takes such a userfaultfd, and arms pages when they are made. So [`Filling::tracking`] can find later which of
    /// them were written. `EINVAL`: the kernel cannot track.
    pub fn arming(uffd: OwnedFd) -> Result<Filling, Errno> {
        let Tracking(uffd) = Tracking::with(uffd)?;
        Ok(Filling { uffd, arms: true })
    }

    /// Registers private anonymous memory. Unless pages are armed, only [`Filling::copy`] makes missing pages from here
    /// on: a thread that touches one waits, and a write from outside fails.
    pub fn register(&self, start: u64, end: u64) -> Result<(), Errno> {
        let mode = if self.arms { UFFDIO_REGISTER_MODE_WP } else { UFFDIO_REGISTER_MODE_MISSING };
        register(&self.uffd, start, end, mode)
    }

    /// Lets missing pages of a range be made as in any other memory again. If pages are armed, this is so already.
    pub fn release(&self, start: u64, end: u64) {
        let mut range = [start, end - start];
        if !self.arms {
            // SAFETY: `struct uffdio_range`, which outlives the call. What is not registered any more needs nothing.
            unsafe { libc::ioctl(self.uffd.as_raw_fd(), UFFDIO_UNREGISTER, range.as_mut_ptr()) };
        }
    }

    /// Tracks the writes to the pages that were made here. `None` if they are not armed.
    pub fn tracking(&self) -> Option<Tracking> {
        self.arms.then(|| self.uffd.try_clone().ok().map(Tracking)).flatten()
    }

    /// Makes pages with these contents, which must be whole pages. Returns the number of bytes that were placed.
    /// `EEXIST`: the first page exists already. `ENOENT`: the memory is not registered.
    pub fn copy(&self, addr: u64, bytes: &[u8]) -> Result<usize, Errno> {
        let arm = if self.arms { UFFDIO_COPY_MODE_WP } else { 0 };
        copy(&self.uffd, addr, bytes, UFFDIO_COPY_MODE_DONTWAKE | arm)
    }
}

/// Reports the missing pages that another process touches, and makes them. After it is closed, pages that are still
/// missing are made of zeros, as in any other memory.
#[derive(Debug)]
pub struct Faults(OwnedFd);

/// An event in registered memory.
#[derive(Debug)]
pub enum Event {
    /// A thread waits for the page at this address.
    Missing(u64),
    /// Pages have moved to another address: from, to, length.
    Moved(u64, u64, u64),
    /// Pages were dropped or unmapped: start and end.
    Dropped(u64, u64),
    /// The process has a child with a copy of its memory, in which the same pages are missing.
    Forked(Faults),
    /// Another event.
    Other,
}

#[repr(C)]
struct Zeropage {
    start: u64,
    len: u64,
    mode: u64,
    zeropage: i64,
}

const _: () = assert!(size_of::<Zeropage>() == 32);
/// Length of a `struct uffd_msg`.
const MESSAGE: usize = 32;
/// Flags of the call that makes a userfaultfd for [`Faults`]. The kernel may also touch the memory for the process,
/// which needs CAP_SYS_PTRACE or `vm.unprivileged_userfaultfd`.
pub const FAULTS_FLAGS: libc::c_int = libc::O_CLOEXEC | libc::O_NONBLOCK;
/// `_IO(0xaa, 0x00)` on [`device`]: makes a userfaultfd, with the flags as its argument.
pub const USERFAULTFD_IOC_NEW: u64 = 0xaa00;
const UFFD_FEATURE_EVENT_FORK: u64 = 1 << 1;
const UFFD_FEATURE_EVENT_REMAP: u64 = 1 << 2;
const UFFD_FEATURE_EVENT_REMOVE: u64 = 1 << 3;
const UFFD_FEATURE_EVENT_UNMAP: u64 = 1 << 6;
/// `_IOR(0xaa, 0x02, struct uffdio_range)`.
const UFFDIO_WAKE: libc::c_ulong = 0x8010_aa02;
/// `_IOWR(0xaa, 0x04, struct uffdio_zeropage)`.
const UFFDIO_ZEROPAGE: libc::c_ulong = 0xc020_aa04;

impl Faults {
    /// Takes a userfaultfd that the process has made with [`FAULTS_FLAGS`], and that is not set up yet. `EPERM`: the
    /// kernel reports children only with CAP_SYS_PTRACE.
    pub fn with(uffd: OwnedFd) -> Result<Faults, Errno> {
        let features = UFFD_FEATURE_EVENT_FORK
            | UFFD_FEATURE_EVENT_REMAP
            | UFFD_FEATURE_EVENT_REMOVE
            | UFFD_FEATURE_EVENT_UNMAP;
        set_up(uffd, features).map(Faults)
    }

    /// Registers private anonymous memory. A thread that touches a missing page waits for it.
    pub fn register(&self, start: u64, end: u64) -> Result<(), Errno> {
        register(&self.0, start, end, UFFDIO_REGISTER_MODE_MISSING)
    }

    /// Makes pages like [`Filling::copy`], and wakes the threads that wait for them. `EAGAIN`: the process is changing
    /// its mappings, which an event reports. `ESRCH`: the process has ended.
    pub fn copy(&self, addr: u64, bytes: &[u8]) -> Result<usize, Errno> {
        copy(&self.0, addr, bytes, 0)
    }

    /// Makes pages of zeros, and wakes the threads that wait for them. The errors are those of [`Faults::copy`].
    pub fn zero(&self, start: u64, len: u64) -> Result<(), Errno> {
        let mut pages = Zeropage { start, len, mode: 0, zeropage: 0 };
        // SAFETY: the structure outlives the call; the address is checked by the kernel.
        Errno::result(unsafe { libc::ioctl(self.0.as_raw_fd(), UFFDIO_ZEROPAGE, &raw mut pages) })?;
        Ok(())
    }

    /// Whether the process forks or changes its mappings, and the event of that has not been read.
    pub fn is_changing(&self) -> bool {
        // The kernel says so before it looks at the range (`userfaultfd_zeropage`, fs/userfaultfd.c).
        self.zero(0, 0) == Err(Errno::EAGAIN)
    }

    /// Whether the memory is gone, as its process has ended or runs another program.
    pub fn has_ended(&self) -> bool {
        // A range that is in no single mapping gets no page. The kernel finds that out after it has looked for the memory.
        self.zero(1 << 20, (1 << 47) - (2 << 20)) == Err(Errno::ESRCH)
    }

    /// Wakes the threads that wait for pages of a range. They touch the pages again.
    pub fn wake(&self, start: u64, len: u64) -> Result<(), Errno> {
        let mut range = [start, len];
        // SAFETY: `struct uffdio_range`, which outlives the call.
        Errno::result(unsafe { libc::ioctl(self.0.as_raw_fd(), UFFDIO_WAKE, range.as_mut_ptr()) })?;
        Ok(())
    }

    /// The next event, if there is one. A process that changes its mappings goes on when its event is read.
    pub fn next(&self) -> Result<Option<Event>, Errno> {
        let mut bytes = [0; MESSAGE];
        let got = match nix::unistd::read(&self.0, &mut bytes) {
            Err(Errno::EAGAIN) => return Ok(None),
            got => got?,
        };
        if got < bytes.len() {
            return Err(Errno::EIO);
        }
        let word = |n: usize| u64::from_ne_bytes(bytes[n * 8..n * 8 + 8].try_into().expect("eight bytes"));
        // The flags of a page fault come before its address (include/uapi/linux/userfaultfd.h).
        Ok(Some(match bytes[0] {
            0x12 => Event::Missing(word(2)),
            0x13 => Event::Forked(Faults(crate::fd::own(word(1) as u32 as i32))),
            0x14 => Event::Moved(word(1), word(2), word(3)),
            0x15 | 0x16 => Event::Dropped(word(1), word(2)),
            _ => Event::Other,
        }))
    }
}

impl AsFd for Faults {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Opens the device through which a userfaultfd of any kind can be made (Linux 6.1).
pub fn device() -> Result<OwnedFd, Errno> {
    use nix::fcntl::{OFlag, open};
    open("/dev/userfaultfd", OFlag::O_RDWR | OFlag::O_CLOEXEC, nix::sys::stat::Mode::empty())
}

/// Whether this kernel can track writes, as Linux 6.7 and later can.
pub fn can_track() -> bool {
    Tracking::of_this_process().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pagemap_scan::{Part, Scanner};

    const PAGE: u64 = 4096;

    #[test]
    fn a_page_that_was_armed_as_it_was_made_tells_of_a_write() {
        let Ok(filling) = make(TRACKING_FLAGS).and_then(Filling::arming) else {
            return skips::skip_this("this kernel cannot arm pages (6.7), or userfaultfd is not allowed");
        };
        let (prot, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: new memory, which nobody else has, and which is never unmapped.
        let memory = unsafe {
            let at = libc::mmap(std::ptr::null_mut(), 8 * PAGE as usize, prot, flags, -1, 0);
            assert_ne!(at, libc::MAP_FAILED);
            std::slice::from_raw_parts_mut(at.cast::<u8>(), 8 * PAGE as usize)
        };
        let first = memory.as_ptr() as u64;
        filling.register(first, first + 8 * PAGE).expect("registered");
        assert_eq!(filling.copy(first, &[7; 4 * PAGE as usize]), Ok(4 * PAGE as usize));
        let tracking = filling.tracking().expect("armed");
        drop(filling);
        let mut scanner = Scanner::open(std::process::id() as i32).expect("a page table");
        let part = Part { start: first, end: first + 8 * PAGE, own: false };
        let mut written = || -> Vec<(u64, u64)> {
            let (found, until) = scanner.rearm(part).expect("all of it is registered");
            assert_eq!(until, part.end);
            found.iter().map(|region| ((region.start - first) / PAGE, (region.end - first) / PAGE)).collect()
        };
        assert_eq!(written(), [], "to make them is no write");
        assert_eq!(memory[2 * PAGE as usize], 7);
        memory[2 * PAGE as usize] = 9;
        // This page was not made by `copy`.
        memory[6 * PAGE as usize] = 9;
        assert_eq!(written(), [(2, 3), (6, 7)]);
        assert_eq!(written(), []);
        drop(tracking);
        assert!(scanner.rearm(part).is_err(), "nothing is left of it");
    }
}
