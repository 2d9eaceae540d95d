//! Keeps an append in one piece.
//!
//! The host's kernel ends a request behind a page that a write fills only in part (`fuse_fill_write_pages`). Others who append
//! to the same log would get between the two requests. So the host marks the first one, and home holds its bytes back.

use crate::abi::{Answer, IN_HEADER, InHeader, Reader, WRITE_LOCKOWNER, op};
use nix::errno::Errno;
use std::sync::{Mutex, PoisonError};

/// A flag of ours in a WRITE: the next one has further bytes of the same call.
pub const GOES_ON: u32 = 1 << 28;
const PAGE: u64 = 4096;

/// The request with that flag, if it needs it.
pub fn marked(header: &InHeader, frame: &[u8]) -> Option<Vec<u8>> {
    // `struct fuse_write_in` behind its handle.
    let mut r = Reader(frame.get(IN_HEADER + 8..).filter(|_| header.opcode == op::WRITE)?);
    let (offset, size, write_flags) = (r.u64().ok()?, u64::from(r.u32().ok()?), r.u32().ok()?);
    let appends = r.u64().and_then(|_owner| r.u32()).ok()? as i32 & libc::O_APPEND != 0;
    // Only a write through the pages has no lock owner.
    let is_cut =
        write_flags & WRITE_LOCKOWNER == 0 && !offset.is_multiple_of(PAGE) && offset % PAGE + size == PAGE;
    let tid = header.pid as i32;
    (appends && is_cut && length_of_write(tid)? > size && size_limit(tid) != Some(offset + size))
        .then_some(())?;
    let mut frame = frame.to_vec();
    frame[IN_HEADER + 20..][..4].copy_from_slice(&(write_flags | GOES_ON).to_le_bytes());
    Some(frame)
}

/// The number of bytes in the call in which a thread waits.
fn length_of_write(tid: i32) -> Option<u64> {
    let (number, [_, address, count, ..]) = linux::proc::call_of_asker(tid)?;
    let buffers = linux::process_vm::buffers_of(tid, number, address, count)?;
    buffers.iter().try_fold(0, |sum: u64, (_, length)| sum.checked_add(*length))
}

/// The length at which a thread's writes end (`ulimit -f`). prlimit(2) would need a capability that a container may lack.
pub fn size_limit(tid: i32) -> Option<u64> {
    let limits = std::fs::read_to_string(format!("/proc/{tid}/limits")).ok()?;
    limits.split_once("Max file size")?.1.split_whitespace().next()?.parse().ok()
}

/// The bytes that home holds back for an open file.
#[derive(Default)]
pub struct Held(Mutex<Vec<u8>>);

impl Held {
    /// Has `write` write the bytes behind those that are held, unless the call `goes_on`. Returns how many of them are taken.
    pub fn write(
        &self,
        bytes: &[u8],
        goes_on: bool,
        write: impl FnOnce(&[u8]) -> Answer<usize>,
    ) -> Answer<usize> {
        let mut held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if goes_on && held.is_empty() {
            held.extend_from_slice(bytes);
            return Ok(bytes.len());
        }
        let first = std::mem::take(&mut *held);
        drop(held);
        if first.is_empty() {
            return write(bytes);
        }
        write(&[&first, bytes].concat())?.checked_sub(first.len()).filter(|&put| put > 0).ok_or(Errno::ENOSPC)
    }
}
