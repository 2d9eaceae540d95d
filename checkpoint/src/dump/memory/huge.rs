//! Files of explicit huge pages (hugetlb): memory without a name, memfds, System V segments.
//!
//! lseek(2) does not show holes in such files, and a page fault in a hole would take a page that is reserved for
//! another user. read(2) allocates no page, and userfaultfd(2) tells which pages exist ([`linux::userfaultfd`]).

use super::{RUN, unread};
use crate::dump::DumpError;
use crate::image::PAGE_SHIFT;
use linux::userfaultfd;
use nix::sys::statfs::{HUGETLBFS_MAGIC, fstatfs};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};

/// The page size of a file, as a power of two.
pub fn page_shift(file: &File) -> io::Result<u8> {
    let found = fstatfs(file)?;
    if found.filesystem_type() != HUGETLBFS_MAGIC {
        return Ok(PAGE_SHIFT);
    }
    // The file system's block size is its page size (hugetlbfs_statfs in fs/hugetlbfs/inode.c).
    u8::try_from(found.block_size().trailing_zeros()).map_err(io::Error::other)
}

/// Calls `each` with offset and contents of all existing pages, in parts of [`RUN`].
pub fn for_each_run<E: From<DumpError>>(
    file: &File,
    page_shift: u8,
    mut each: impl FnMut(u64, &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let meta = file.metadata().map_err(unread)?;
    let page = 1u64 << page_shift;
    let (pages, there) = (meta.len() >> page_shift, (meta.blocks() * 512) >> page_shift);
    let present = match there {
        0 => return Ok(()),
        all if all == pages => Some((0..pages).collect()),
        _ => userfaultfd::present_pages(file.as_fd(), page_shift, pages, there).ok(),
    };
    let mut buffer = vec![0; RUN];
    match present {
        Some(present) => {
            for number in present {
                let start = number << page_shift;
                for offset in (start..start + page).step_by(RUN) {
                    file.read_exact_at(&mut buffer, offset).map_err(unread)?;
                    each(offset, &buffer)?;
                }
            }
        }
        // The kernel does not tell which pages exist. A part that is zero may be a hole, and becomes one.
        None => {
            for offset in (0..pages << page_shift).step_by(RUN) {
                file.read_exact_at(&mut buffer, offset).map_err(unread)?;
                if buffer.iter().any(|&byte| byte != 0) {
                    each(offset, &buffer)?;
                }
            }
        }
    }
    Ok(())
}
