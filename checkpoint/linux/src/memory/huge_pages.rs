//! Explicit huge pages (Documentation/admin-guide/mm/hugetlbpage.rst): the number of free ones, and files of them.
//!
//! A page fault for which no huge page is left raises SIGBUS. So pages are made by `MADV_POPULATE_WRITE` (madvise(2),
//! Linux 5.14) before they are written, which returns an error instead.

use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use nix::errno::Errno;
use std::ffi::c_void;
use std::fs;
use std::os::fd::BorrowedFd;

const MADV_POPULATE_WRITE: libc::c_int = 23;

/// The size of huge pages, as mmap(2), memfd_create(2) and shmget(2) take it beside their flag for huge pages.
pub fn size_flag(page_shift: u8) -> libc::c_int {
    i32::from(page_shift) << libc::MAP_HUGE_SHIFT
}

/// Number of huge pages that can be had and are not reserved. `None` if this kernel has no pages of this size.
pub fn available(page_shift: u8) -> Option<u64> {
    let kilobytes = 1u64.checked_shl(page_shift.checked_sub(10)?.into())?;
    let read = |name: &str| {
        let path = format!("/sys/kernel/mm/hugepages/hugepages-{kilobytes}kB/{name}");
        fs::read_to_string(path).ok()?.trim().parse::<u64>().ok()
    };
    let unreserved = read("free_hugepages")?.saturating_sub(read("resv_hugepages")?);
    // The kernel makes surplus pages on demand, if memory has room.
    let surplus = read("nr_overcommit_hugepages")?.saturating_sub(read("surplus_hugepages")?);
    Some(unreserved + surplus)
}

/// A part of a file of huge pages, mapped in this process. No pages are reserved for it.
#[derive(Debug)]
pub struct Window(OwnMapping);

impl Window {
    /// Maps pages of the file for reading.
    pub fn private(file: BorrowedFd<'_>, offset: u64, length: u64) -> Result<Window, Errno> {
        Window::map(file, offset, length, libc::PROT_READ, libc::MAP_PRIVATE)
    }

    fn shared(file: BorrowedFd<'_>, offset: u64, length: u64) -> Result<Window, Errno> {
        Window::map(file, offset, length, READ_WRITE, libc::MAP_SHARED)
    }

    fn map(file: BorrowedFd<'_>, offset: u64, length: u64, prot: i32, kind: i32) -> Result<Window, Errno> {
        let length = usize::try_from(length).map_err(|_| Errno::EINVAL)?;
        let offset = i64::try_from(offset).map_err(|_| Errno::EINVAL)?;
        OwnMapping::new(Some((file, offset)), length, prot, kind | libc::MAP_NORESERVE).map(Window)
    }

    /// First address of the mapping.
    pub fn address(&self) -> u64 {
        self.0.start() as u64
    }
}

/// Makes the pages of a mapping in this process before it is written.
pub(super) fn populate(at: *mut c_void, length: usize) -> Result<(), Errno> {
    // SAFETY: it changes no contents, and an address that is none is an error.
    Errno::result(unsafe { libc::madvise(at, length, MADV_POPULATE_WRITE) })?;
    Ok(())
}

/// Writes into a file of huge pages, for which there is no write(2). The range must lie within the file.
pub fn write(file: BorrowedFd<'_>, page_shift: u8, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
    let (first, length) = pages_around(page_shift, offset, bytes.len() as u64)?;
    let Window(window) = Window::shared(file, first, length)?;
    populate(window.start().cast(), window.length())?;
    // SAFETY: the window reaches from `first`, at or below `offset`, over all of the bytes; the bytes are of this
    // program, and no reference into the window exists.
    unsafe {
        let to = window.start().add((offset - first) as usize);
        std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len());
    }
    Ok(())
}

/// Makes the pages in a range of a file. Missing pages become pages of zeros.
pub fn make(file: BorrowedFd<'_>, page_shift: u8, offset: u64, length: u64) -> Result<(), Errno> {
    let (first, length) = pages_around(page_shift, offset, length)?;
    for at in (first..first + length).step_by(1 << page_shift) {
        let Window(window) = Window::shared(file, at, 1 << page_shift)?;
        populate(window.start().cast(), window.length())?;
    }
    Ok(())
}

/// Offset and length of the whole pages that contain a range.
pub fn pages_around(page_shift: u8, offset: u64, length: u64) -> Result<(u64, u64), Errno> {
    let page = 1u64.checked_shl(page_shift.into()).ok_or(Errno::EINVAL)?;
    let first = offset & !(page - 1);
    let end = offset.checked_add(length).and_then(|end| end.checked_next_multiple_of(page));
    Ok((first, end.ok_or(Errno::EINVAL)? - first))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_pages() {
        assert_eq!(pages_around(21, 0x30_0000, 0x1000), Ok((0x20_0000, 0x20_0000)));
        assert_eq!(pages_around(21, 0x3f_f000, 0x2000), Ok((0x20_0000, 0x40_0000)));
        assert_eq!(pages_around(21, u64::MAX - 4096, 8192), Err(Errno::EINVAL));
        assert_eq!(pages_around(64, 0, 1), Err(Errno::EINVAL));
    }

    #[test]
    fn sizes_that_no_kernel_has() {
        for page_shift in [0, 9, 12, 13, 63, 80, 255] {
            assert_eq!(available(page_shift), None, "{page_shift}");
        }
    }
}
