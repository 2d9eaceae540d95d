//! Facts about the thread that makes a call.

use linux::fd::pidfd_open;
use linux::proc::process_of;
use linux::proc::status::Status;
use linux::process_vm;
use linux::seccomp::Call;
use nix::errno::Errno;
use std::os::fd::OwnedFd;

/// The effective user and group of a thread.
pub fn person_of(tid: i32) -> (u32, u32) {
    let status = Status::read(tid).ok();
    let effective = |key| status.as_ref().and_then(|status| status.numbers(key).get(1).copied());
    (effective("Uid").unwrap_or(u32::MAX), effective("Gid").unwrap_or(u32::MAX))
}

pub use linux::namespaces::inner_id;

/// The bytes at an address of the caller's.
pub fn bytes_at(call: &Call, at: u64, length: usize) -> Result<Vec<u8>, Errno> {
    let mut bytes = vec![0; length];
    process_vm::read(call.tid, at, &mut bytes).map(|()| bytes)
}

/// Like [`bytes_at`], for a fixed length.
pub fn array_at<const N: usize>(call: &Call, at: u64) -> Result<[u8; N], Errno> {
    let mut bytes = [0; N];
    process_vm::read(call.tid, at, &mut bytes).map(|()| bytes)
}

/// Whether a process has a thread with this TID, as it is numbered inside.
pub fn has_thread(pid: i32, inside: i32) -> bool {
    thread_of(pid, inside).is_some()
}

/// This node's number of the thread that a guest knows by `inside`.
pub fn thread_of(pid: i32, inside: i32) -> Option<i32> {
    // The newest thread is the likeliest.
    let mut tids = linux::proc::tids(pid).ok()?.into_iter().rev();
    tids.find(|&tid| inner_id(tid) == Some(inside))
}

/// A pidfd by which a thread's descriptors can be copied. That of its process, the only one before Linux 6.9, does not serve
/// if the first thread has ended.
pub fn table_of(tid: i32) -> Result<OwnedFd, Errno> {
    pidfd_open(tid).or_else(|_| pidfd_open(process_of(tid)))
}
