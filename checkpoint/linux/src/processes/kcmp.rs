//! kcmp(2): whether two tasks share a resource.

use nix::errno::Errno;
use std::cmp::Ordering;

/// The resource that is compared (`KCMP_*`).
#[derive(Debug, Clone, Copy)]
pub enum Shared {
    /// The address space.
    Memory = 1,
    /// The descriptor table.
    Files = 2,
    /// Working directory and umask.
    Fs = 3,
    /// Signal handlers.
    Handlers = 4,
    /// The list of what is undone on semaphores at the end (`SEM_UNDO`). Two tasks without one are equal.
    Undo = 6,
}

/// `struct kcmp_epoll_slot`.
#[repr(C)]
struct EpollSlot {
    epoll: u32,
    target: u32,
    which: u32,
}

const _: () = assert!(size_of::<EpollSlot>() == 12);

/// Whether descriptor `fd` of process `of` is the file that the epoll `epoll` of process `pid` watches under the number
/// `target`. `which` selects one of several files with the same number.
pub fn same_epoll_target(
    (of, fd): (i32, i32),
    (pid, epoll): (i32, i32),
    target: i32,
    which: u32,
) -> Result<bool, Errno> {
    const KCMP_EPOLL_TFD: i32 = 7;
    let slot = EpollSlot { epoll: epoll as u32, target: target as u32, which };
    let at = &raw const slot;
    // SAFETY: the kernel reads the structure, which outlives the call.
    let got = unsafe { libc::syscall(libc::SYS_kcmp, of, pid, KCMP_EPOLL_TFD, fd as u64, at) };
    Errno::result(got).map(|order| order == 0)
}

/// Whether both tasks share the resource.
pub fn shared(a: i32, b: i32, what: Shared) -> Result<bool, Errno> {
    order(a, b, what).map(|order| order == Ordering::Equal)
}

/// Order of the resources of two tasks. It stays the same until the next boot.
pub fn order(a: i32, b: i32, what: Shared) -> Result<Ordering, Errno> {
    // SAFETY: no pointers.
    let got = unsafe { libc::syscall(libc::SYS_kcmp, a, b, what as i32, 0, 0) };
    ordering(got)
}

/// Whether two descriptors refer to the same open file description.
pub fn same_file(a: i32, fd_a: i32, b: i32, fd_b: i32) -> Result<bool, Errno> {
    order_of_files((a, fd_a), (b, fd_b)).map(|order| order == Ordering::Equal)
}

/// Order of the open file descriptions of two descriptors, each given with its process.
pub fn order_of_files(a: (i32, i32), b: (i32, i32)) -> Result<Ordering, Errno> {
    const KCMP_FILE: i32 = 0;
    // SAFETY: no pointers.
    let got = unsafe { libc::syscall(libc::SYS_kcmp, a.0, b.0, KCMP_FILE, a.1 as u64, b.1 as u64) };
    ordering(got)
}

/// A value for each of many open file descriptions. A description is given by a process and a descriptor. The list has
/// the kernel's order, so that one description of thousands is found by a dozen comparisons.
#[derive(Debug)]
pub struct Descriptions<T>(Vec<((i32, i32), T)>);

impl<T> Default for Descriptions<T> {
    fn default() -> Self {
        Descriptions(Vec::new())
    }
}

impl<T> Descriptions<T> {
    /// The value for the open file description of this descriptor. If there is none yet, `new` makes it. If the kernel
    /// cannot compare, each descriptor has a value of its own.
    pub fn of(&mut self, descriptor: (i32, i32), new: impl FnOnce() -> T) -> &mut T {
        let order = |(known, _): &((i32, i32), T)| order_of_files(*known, descriptor);
        let found = self.0.binary_search_by(|known| order(known).unwrap_or(Ordering::Less));
        let at = found.unwrap_or_else(|at| {
            self.0.insert(at, (descriptor, new()));
            at
        });
        &mut self.0[at].1
    }

    /// All values.
    pub fn into_all(self) -> impl Iterator<Item = T> {
        self.0.into_iter().map(|(_, about)| about)
    }
}

/// The result of kcmp(2): 0 equal, 1 less, 2 greater, 3 not equal without an order.
fn ordering(got: libc::c_long) -> Result<Ordering, Errno> {
    match Errno::result(got)? {
        0 => Ok(Ordering::Equal),
        1 => Ok(Ordering::Less),
        2 => Ok(Ordering::Greater),
        _ => Err(Errno::ENOTSUP),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::fd::AsRawFd;

    #[test]
    fn copies_of_a_descriptor_are_found_among_many() {
        let us = std::process::id() as i32;
        let files: Vec<File> = (0..200).map(|_| File::open("/dev/null").expect("opens")).collect();
        let copies: Vec<File> = files.iter().rev().map(|file| file.try_clone().expect("a copy")).collect();
        let mut known = Descriptions::default();
        for file in files.iter().chain(&copies) {
            known.of((us, file.as_raw_fd()), Vec::new).push(file.as_raw_fd());
        }
        let pairs: Vec<Vec<i32>> = known.into_all().collect();
        assert_eq!(pairs.len(), files.len());
        for (file, copy) in files.iter().zip(copies.iter().rev()) {
            assert!(pairs.contains(&vec![file.as_raw_fd(), copy.as_raw_fd()]));
        }
        // Descriptors of a process that does not exist cannot be compared.
        let mut known = Descriptions::default();
        *known.of((i32::MAX, 1), || 0) += 1;
        assert_eq!(*known.of((i32::MAX, 1), || 0), 0);
    }
}
