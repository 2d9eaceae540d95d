//! Reads and makes an io_uring(7) in which no request is under way.
//!
//! libuv has such a ring for each event loop since version 1.45, to change an epoll in batches. Node.js and CMake are
//! among its users. Only rings of libuv's sizes are known here. The `io-uring` crate hides the layout that this needs.

pub mod polled;

use crate::fd;
use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use nix::errno::Errno;
use nix::sys::memfd::{MFdFlags, memfd_create};
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

/// Number of requests that a ring holds. It holds twice as many results.
pub const ENTRIES: u32 = 256;
/// `IORING_SETUP_NO_SQARRAY`. Such a ring acts like one whose array names each request by its own index.
pub const WITHOUT_ARRAY: u32 = 1 << 16;
/// Offset and length of the mapping with counters, results and array, bytes.
pub const QUEUES: (u64, usize) = (0, 3 * 4096);
/// Offset and length of the mapping with the requests, bytes.
pub const REQUESTS: (u64, usize) = (0x1000_0000, ENTRIES as usize * REQUEST);
/// Length of `struct io_uring_sqe`, which begins with the opcode and the flags.
const REQUEST: usize = 64;
const OP_NOP: u8 = 0;
const OP_EPOLL_CTL: u8 = 29;
const REGISTER_EVENTFD: u32 = 4;
/// Most requests that a ring may have seen. A new ring gets its counters by as many empty ones, which take about a second.
const MOST_SEEN: u32 = 1 << 22;

/// Offsets in the mapping of [`QUEUES`]. Kernels differ in them, and a program keeps pointers there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// `struct io_sqring_offsets`: head, tail, ring_mask, ring_entries, flags, dropped, array.
    requests: [u32; 7],
    /// `struct io_cqring_offsets`: head, tail, ring_mask, ring_entries, overflow, cqes, flags.
    results: [u32; 7],
}

const HEAD: usize = 0;
const TAIL: usize = 1;
const ARRAY: usize = 6;

/// `struct io_uring_params`.
#[repr(C)]
#[derive(Default)]
struct Parameters {
    settings: [u32; 10],
    requests: [u32; 7],
    unused: [u32; 3],
    results: [u32; 7],
    also_unused: [u32; 3],
}

/// Length of `struct io_uring_params`.
pub const PARAMETERS: usize = size_of::<Parameters>();

impl Layout {
    /// The layout of this kernel. Fails where io_uring is turned off.
    pub fn here() -> Result<Layout, Errno> {
        static HERE: OnceLock<Layout> = OnceLock::new();
        match HERE.get() {
            Some(known) => Ok(*known),
            None => Layout::of_new_ring().map(|found| *HERE.get_or_init(|| found)),
        }
    }

    /// Like [`Layout::here`], if this thread may make a ring now.
    pub fn of_new_ring() -> Result<Layout, Errno> {
        set_up().map(|(_, layout)| layout)
    }
}

/// The memory of a ring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uring {
    /// The layout of the kernel that made the ring.
    pub layout: Layout,
    queues: Vec<u8>,
    requests: Vec<u8>,
}

impl Uring {
    /// Reads a ring of [`ENTRIES`] requests. `EOPNOTSUPP`: the file is no ring.
    pub fn read(ring: BorrowedFd<'_>) -> Result<Uring, Errno> {
        enter(ring, 0)?;
        let read = |part| Mapped::of(ring, part)?.read();
        Ok(Uring { layout: Layout::here()?, queues: read(QUEUES)?, requests: read(REQUESTS)? })
    }

    fn word(&self, at: u32) -> u32 {
        let bytes = self.queues.get(at as usize..).and_then(<[u8]>::first_chunk);
        bytes.map_or(u32::MAX, |bytes| u32::from_ne_bytes(*bytes))
    }

    /// Number of requests that the kernel has taken.
    fn seen(&self) -> u32 {
        self.word(self.layout.requests[HEAD])
    }

    fn array(&self) -> impl Iterator<Item = u32> {
        (0..ENTRIES).map(|index| self.word(self.layout.requests[ARRAY] + 4 * index))
    }

    /// The reason why no ring like this one can be made at this moment.
    pub fn why_not(&self) -> Option<&'static str> {
        if self.seen() != self.word(self.layout.results[TAIL]) {
            return Some("with requests under way");
        }
        if self.is_polled() && self.seen() > 0 {
            return Some("whose kernel thread has taken requests");
        }
        (self.seen() > MOST_SEEN).then_some("that has seen more than 4 million requests")
    }

    /// Whether the last requests, and those that wait, do nothing but change epolls.
    pub fn is_for_epoll(&self) -> bool {
        self.requests.chunks(REQUEST).all(|request| matches!(request, [OP_NOP | OP_EPOLL_CTL, 0, ..]))
    }

    /// Whether the requests that wait are through at once, and leave a ring that can be made again.
    pub fn stays_at_rest(&self) -> bool {
        let end = self.word(self.layout.requests[TAIL]);
        let has_room = end.wrapping_sub(self.word(self.layout.results[HEAD])) <= 2 * ENTRIES;
        self.is_for_epoll() && has_room && end <= MOST_SEEN && self.array().all(|index| index < ENTRIES)
    }

    /// Makes a ring with these contents.
    pub fn make(&self) -> Result<OwnedFd, Errno> {
        let (ring, _) = set_up()?;
        self.fill(ring.as_fd(), |count| enter(ring.as_fd(), count).map(drop))?;
        Ok(ring)
    }

    /// Gives these contents to a ring that was just made with [`ENTRIES`] and no flags. `submit` is to call
    /// io_uring_enter(2) for a number of requests. The ring's owner has to do that, as requests have the rights
    /// of the caller. `EINVAL`: the contents are not those of a ring of this kernel.
    pub fn fill(
        &self,
        ring: BorrowedFd<'_>,
        mut submit: impl FnMut(u32) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let layout = Layout::here()?;
        let is_whole = (self.queues.len(), self.requests.len()) == (QUEUES.1, REQUESTS.1);
        if layout != self.layout || !is_whole || self.why_not().is_some() {
            return Err(Errno::EINVAL);
        }
        let mut queues = Mapped::of(ring, QUEUES)?;
        // The kernel has counters of its own, which only requests move. A new ring is full of empty requests.
        let mut seen = 0;
        while seen < self.seen() {
            let count = ENTRIES.min(self.seen() - seen);
            queues.write(layout.requests[TAIL], &(seen + count).to_ne_bytes());
            submit(count)?;
            seen += count;
            queues.write(layout.results[HEAD], &seen.to_ne_bytes());
        }
        queues.write(0, &self.queues);
        if self.array().all(|index| index == 0) {
            // See `WITHOUT_ARRAY`. A program that has an array writes an index before it uses it.
            queues
                .write(layout.requests[ARRAY], &(0..ENTRIES).flat_map(u32::to_ne_bytes).collect::<Vec<u8>>());
        }
        Mapped::of(ring, REQUESTS)?.write(0, &self.requests);
        Ok(())
    }
}

/// Whether a ring has no eventfd, no restrictions, and no single thread that may use it. Each of these gives an error of
/// its own before the kernel looks at the descriptor.
pub fn is_plain(ring: BorrowedFd<'_>) -> bool {
    let none = -1i32;
    // SAFETY: the kernel reads one number.
    let result = unsafe {
        libc::syscall(libc::SYS_io_uring_register, ring.as_raw_fd(), REGISTER_EVENTFD, &raw const none, 1)
    };
    Errno::result(result) == Err(Errno::EBADF)
}

fn set_up() -> Result<(OwnedFd, Layout), Errno> {
    set_up_with(ENTRIES).map(|(ring, told)| (ring, Layout { requests: told.requests, results: told.results }))
}

fn set_up_with(entries: u32) -> Result<(OwnedFd, Parameters), Errno> {
    let mut told = Parameters::default();
    // SAFETY: the kernel reads and fills the structure.
    let made = Errno::result(unsafe { libc::syscall(libc::SYS_io_uring_setup, entries, &raw mut told) })?;
    Ok((fd::own(made as i32), told))
}

/// Submits empty requests, or none. Returns how many the kernel has taken.
fn enter(ring: BorrowedFd<'_>, count: u32) -> Result<u32, Errno> {
    // SAFETY: empty requests name no memory.
    let taken =
        unsafe { libc::syscall(libc::SYS_io_uring_enter, ring.as_raw_fd(), count, 0, 0, 0usize, 0usize) };
    Errno::result(taken).map(|taken| taken as u32)
}

/// A part of a ring, mapped into this process.
struct Mapped(OwnMapping);

impl Mapped {
    fn of(ring: BorrowedFd<'_>, (offset, length): (u64, usize)) -> Result<Mapped, Errno> {
        OwnMapping::new(Some((ring, offset as i64)), length, READ_WRITE, libc::MAP_SHARED).map(Mapped)
    }

    /// Has the kernel copy the bytes: another process' ring may be smaller than it seemed, and a load would get SIGBUS.
    fn read(&self) -> Result<Vec<u8>, Errno> {
        let (copy, mut bytes) = (memfd_create(c"uring", MFdFlags::MFD_CLOEXEC)?, vec![0; self.0.length()]);
        // SAFETY: the kernel checks the range.
        Errno::result(unsafe { libc::write(copy.as_raw_fd(), self.0.start().cast(), bytes.len()) })?;
        let got = nix::sys::uio::pread(&copy, &mut bytes, 0)?;
        if got == bytes.len() { Ok(bytes) } else { Err(Errno::EFAULT) }
    }

    /// Writes into a ring that was just made.
    fn write(&mut self, at: u32, bytes: &[u8]) {
        assert!(at as usize + bytes.len() <= self.0.length());
        // SAFETY: the range is within the mapping, to which no reference exists.
        unsafe { self.0.start().add(at as usize).copy_from(bytes.as_ptr(), bytes.len()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use io_uring::{IoUring, opcode};
    use nix::sys::eventfd::EventFd;

    fn copy_of(ring: &IoUring) -> OwnedFd {
        fd::copy(ring.as_raw_fd()).expect("a copy")
    }

    #[test]
    fn a_new_ring_goes_on_where_the_old_one_was() {
        let Ok(mut old) = IoUring::new(ENTRIES) else { return skips::skip_this("io_uring is turned off") };
        for number in 0..1000 {
            old.completion().for_each(drop);
            old.submit().expect("submits");
            // SAFETY: an empty request.
            unsafe { old.submission().push(&opcode::Nop::new().build().user_data(number)) }.expect("room");
        }
        let old = copy_of(&old);
        let new = Uring::read(old.as_fd()).and_then(|ring| ring.make()).expect("made");
        assert_eq!([&old, &new].map(|ring| enter(ring.as_fd(), ENTRIES)), [Ok(1); 2]);
        let [old, new] = [old, new].map(|ring| Uring::read(ring.as_fd()).expect("reads"));
        assert!(new.seen() == 1000 && new == old);
    }

    #[test]
    fn other_rings_are_told_apart() {
        let Ok(ring) = IoUring::new(ENTRIES) else { return skips::skip_this("io_uring is turned off") };
        assert!(is_plain(copy_of(&ring).as_fd()));
        let event = EventFd::new().expect("an eventfd");
        ring.submitter().register_eventfd(event.as_raw_fd()).expect("registers");
        assert!(!is_plain(copy_of(&ring).as_fd()));
        assert_eq!(Uring::read(event.as_fd()), Err(Errno::EOPNOTSUPP));
        assert!(Uring::read(copy_of(&IoUring::new(2).expect("a ring")).as_fd()).is_err());
    }
}
