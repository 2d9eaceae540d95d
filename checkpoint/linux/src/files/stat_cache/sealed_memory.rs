//! Memory of a fixed length that this process writes, and others can only read.

use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::AtomicU64;

/// A memfd full of zeros, and this process' writable mapping of it.
#[derive(Debug)]
pub struct SealedMemory {
    mapping: OwnMapping,
    file: File,
}

impl SealedMemory {
    /// Makes and maps the memory. The seal against writing does not act on this mapping.
    pub fn new(name: &CStr, len: usize) -> io::Result<SealedMemory> {
        let file = File::from(memfd_create(name, MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
        file.set_len(len as u64)?;
        let mapping = OwnMapping::new(Some((file.as_fd(), 0)), len, READ_WRITE, libc::MAP_SHARED)?;
        let seals = SealFlag::F_SEAL_FUTURE_WRITE | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW;
        fcntl(&file, FcntlArg::F_ADD_SEALS(seals))?;
        Ok(SealedMemory { mapping, file })
    }

    /// The memory as words.
    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned, lives as long as `self`, and cannot shrink. Atomic words may change at any time.
        unsafe { std::slice::from_raw_parts(self.mapping.start().cast(), self.mapping.length() / 8) }
    }
}

impl AsFd for SealedMemory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
