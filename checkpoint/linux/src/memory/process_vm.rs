//! process_vm_readv(2) and process_vm_writev(2).

use crate::memory::own_mapping::OwnMapping;
use nix::errno::Errno;
use parking_lot::{Mutex, MutexGuard};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

/// The numbers of read(2) and its family.
pub const READS: [libc::c_long; 5] =
    [libc::SYS_read, libc::SYS_pread64, libc::SYS_readv, libc::SYS_preadv, libc::SYS_preadv2];

fn writes() -> MutexGuard<'static, Vec<(u64, u64)>> {
    static WRITES: Mutex<Vec<(u64, u64)>> = Mutex::new(Vec::new());
    WRITES.lock()
}

/// Address and length of each write that a thread of this program is making to the memory of any process. The kernel takes hold of the pages
/// first and fills them afterwards (`process_vm_rw_single_vec`, mm/process_vm_access.c), which no page table shows.
pub fn writes_under_way() -> Vec<(u64, u64)> {
    writes().clone()
}

/// Makes a write that is among [`writes_under_way`] meanwhile.
fn noting<T>(addr: u64, buf: &[u8], write: impl FnOnce() -> T) -> T {
    let range = (addr, buf.len() as u64);
    writes().push(range);
    let (result, mut all) = (write(), writes());
    if let Some(at) = all.iter().position(|&other| other == range) {
        all.swap_remove(at);
    }
    result
}

/// Writes `buf` through an open `/proc/PID/mem`.
pub fn write_through(mem: &File, addr: u64, buf: &[u8]) -> std::io::Result<()> {
    noting(addr, buf, || mem.write_all_at(buf, addr))
}

/// Reads memory of another process into `buf`. Fails if a part of it cannot be read.
pub fn read(pid: i32, addr: u64, buf: &mut [u8]) -> Result<(), Errno> {
    let local = libc::iovec { iov_base: buf.as_mut_ptr().cast(), iov_len: buf.len() };
    let remote = libc::iovec { iov_base: addr as *mut _, iov_len: buf.len() };
    // SAFETY: `local` describes `buf`; the remote address is checked by the kernel.
    let got = unsafe { libc::process_vm_readv(pid, &raw const local, 1, &raw const remote, 1, 0) };
    match Errno::result(got)? {
        n if n as usize == buf.len() => Ok(()),
        _ => Err(Errno::EFAULT),
    }
}

/// Address and length of each buffer that a thread has named in a call of the families of read(2) and write(2), given the call's number,
/// and its second and third arguments. `None`: it is another call, or its vector cannot be read.
pub fn buffers_of(tid: i32, number: libc::c_long, address: u64, count: u64) -> Option<Vec<(u64, u64)>> {
    match number {
        libc::SYS_read | libc::SYS_pread64 | libc::SYS_write | libc::SYS_pwrite64 => {
            Some(vec![(address, count)])
        }
        libc::SYS_readv
        | libc::SYS_preadv
        | libc::SYS_preadv2
        | libc::SYS_writev
        | libc::SYS_pwritev
        | libc::SYS_pwritev2 => {
            let mut vector = vec![[[0; 8]; 2]; count.min(libc::UIO_MAXIOV as u64) as usize];
            read(tid, address, vector.as_flattened_mut().as_flattened_mut()).ok()?;
            Some(vector.iter().map(|entry| entry.map(u64::from_ne_bytes).into()).collect())
        }
        _ => None,
    }
}

/// Writes `buf` into the memory of another process. Fails if a part cannot be written, though the rest may have been.
pub fn write(pid: i32, addr: u64, buf: &[u8]) -> Result<(), Errno> {
    let local = libc::iovec { iov_base: buf.as_ptr().cast_mut().cast(), iov_len: buf.len() };
    let remote = libc::iovec { iov_base: addr as *mut _, iov_len: buf.len() };
    // SAFETY: `local` describes `buf`, which is only read; the remote address is checked by the kernel.
    let call = || unsafe { libc::process_vm_writev(pid, &raw const local, 1, &raw const remote, 1, 0) };
    match noting(addr, buf, || Errno::result(call()))? {
        n if n as usize == buf.len() => Ok(()),
        _ => Err(Errno::EFAULT),
    }
}

/// Whether `/proc/PID/mem` reaches memory against its protection only for the thread that traces the process
/// (`CONFIG_PROC_MEM_FORCE_PTRACE`, `proc_mem_foll_force` in fs/proc/base.c).
pub fn only_tracers_force() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| {
        let Ok(closed) = OwnMapping::new(None, 4096, libc::PROT_NONE, libc::MAP_PRIVATE) else { return true };
        File::open("/proc/self/mem")
            .and_then(|mem| mem.read_exact_at(&mut [0], closed.start() as u64))
            .is_err()
    })
}

/// Reads several ranges of another process' memory into `buf`, one behind the other. A range is an address and a
/// length; there may be 1024, with the total length of `buf`. Fails if a part cannot be read.
pub fn read_ranges(pid: i32, ranges: &[(u64, usize)], buf: &mut [u8]) -> Result<(), Errno> {
    let local = libc::iovec { iov_base: buf.as_mut_ptr().cast(), iov_len: buf.len() };
    let range = |&(addr, length): &(u64, usize)| libc::iovec { iov_base: addr as *mut _, iov_len: length };
    let remote: Vec<libc::iovec> = ranges.iter().map(range).collect();
    let (at, count) = (remote.as_ptr(), remote.len() as libc::c_ulong);
    // SAFETY: `local` describes `buf`, of which the kernel fills no more than there is; `remote` outlives
    // the call, and the kernel checks the addresses in it.
    let got = unsafe { libc::process_vm_readv(pid, &raw const local, 1, at, count, 0) };
    match Errno::result(got)? {
        n if n as usize == buf.len() => Ok(()),
        _ => Err(Errno::EFAULT),
    }
}

/// Makes sure that pages of mapped files are in memory, if the process may read them.
///
/// No signal ends the wait for such a page in `/proc/PID/mem`, not even SIGKILL (`get_user_pages_remote` without a way
/// to release the lock, mm/gup.c). If this process serves the file itself, by FUSE, it would never end, and so never
/// close the file system.
pub fn fault_in(pid: i32, addr: u64, len: u64) {
    const PAGE: usize = 4096;
    /// `IOV_MAX`.
    const AT_ONCE: usize = 1024;
    let mut bytes = [0; AT_ONCE];
    let pages: Vec<(u64, usize)> = (addr..addr.saturating_add(len)).step_by(PAGE).map(|at| (at, 1)).collect();
    for some in pages.chunks(AT_ONCE) {
        // A page that cannot be read needs no wait.
        let _ = read_ranges(pid, some, &mut bytes[..some.len()]);
    }
}
