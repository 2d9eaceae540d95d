//! Memory of a fixed length that this process shares with others, for a [board](crate::stat_board) or a [tray](crate::tray).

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
    /// Makes and maps the memory. The further `seals` do not act on this mapping.
    pub fn new(name: &CStr, len: usize, seals: SealFlag) -> io::Result<SealedMemory> {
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
        fcntl(&memory, FcntlArg::F_ADD_SEALS(seals | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW))?;
        Ok(memory)
    }

    /// The memory as words.
    pub fn words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is aligned, lives as long as `self`, and cannot shrink. Atomic words may change at any time.
        unsafe { std::slice::from_raw_parts(self.at as *const AtomicU64, self.len / 8) }
    }

    /// Copies bytes to this place.
    pub fn write(&self, place: usize, bytes: &[u8]) {
        // SAFETY: the target lies in the mapping, to which only references of atomic words lead.
        unsafe { copy(bytes.as_ptr() as usize, self.address(place, bytes.len()), bytes.len()) };
    }

    /// Copies bytes from this place.
    pub fn read(&self, place: usize, bytes: &mut [u8]) {
        // SAFETY: the source lies in the mapping, and the target is borrowed.
        unsafe { copy(self.address(place, bytes.len()), bytes.as_mut_ptr() as usize, bytes.len()) };
    }

    fn address(&self, place: usize, length: usize) -> usize {
        assert!(place <= self.len && length <= self.len - place);
        self.at + place
    }
}

/// Copies bytes that another process may change meanwhile, so the compiler must not see them.
///
/// # Safety
/// Both ranges must be mapped, and the target may be changed.
unsafe fn copy(from: usize, to: usize, length: usize) {
    // SAFETY: see above. The instruction changes only the target and these registers.
    unsafe {
        std::arch::asm!("rep movsb", inout("rsi") from => _, inout("rdi") to => _, inout("rcx") length => _, options(nostack));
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
