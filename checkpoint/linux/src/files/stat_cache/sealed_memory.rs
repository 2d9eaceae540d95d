//! Memory of a fixed length that this process writes, and others can only read.

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use std::ffi::CStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::AtomicU64;

/// A memfd full of zeros, and this process' writable mapping of it.
#[derive(Debug)]
pub struct SealedMemory {
    file: File,
    at: usize,
    len: usize,
}

impl SealedMemory {
    /// Makes and maps the memory. The seal against writing does not act on this mapping.
    pub fn new(name: &CStr, len: usize) -> io::Result<SealedMemory> {
        let file = File::from(memfd_create(name, MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?);
        file.set_len(len as u64)?;
        let rights = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping where the kernel finds room: no memory of ours is touched.
        let at =
            unsafe { libc::mmap(std::ptr::null_mut(), len, rights, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        if at == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let memory = SealedMemory { file, at: at as usize, len };
        fcntl(
            &memory,
            FcntlArg::F_ADD_SEALS(
                SealFlag::F_SEAL_FUTURE_WRITE | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW,
            ),
        )?;
        Ok(memory)
    }

    /// The memory as words.
    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned, lives as long as `self`, and cannot shrink. Atomic words may change at any time.
        unsafe { std::slice::from_raw_parts(self.at as *const AtomicU64, self.len / 8) }
    }
}

impl AsFd for SealedMemory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for SealedMemory {
    fn drop(&mut self) {
        // SAFETY: mapped by `new`, and no reference into it outlives `self`.
        unsafe { libc::munmap(self.at as *mut libc::c_void, self.len) };
    }
}
