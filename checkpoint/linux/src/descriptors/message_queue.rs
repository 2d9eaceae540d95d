//! POSIX message queues (mq_overview(7)), without waiting. Names lack their first slash, as the kernel takes them.

use crate::fd::own;
use nix::errno::Errno;
use std::ffi::CStr;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::ptr;

/// `struct mq_attr`: flags, most messages, longest message, present messages, and reserved words.
pub type Attributes = [i64; 8];

/// A deadline that has passed. Other processes may share the open file, so its `O_NONBLOCK` is not ours to set.
const LONG_AGO: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 0 };

/// Opens a queue, or makes one.
pub fn open(name: &CStr, flags: i32, mode: u32, attributes: Option<&Attributes>) -> Result<OwnedFd, Errno> {
    let attributes = attributes.map_or(ptr::null(), ptr::from_ref);
    // SAFETY: a NUL-terminated string, and null or a whole structure.
    let opened = unsafe { libc::syscall(libc::SYS_mq_open, name.as_ptr(), flags, mode, attributes) };
    Errno::result(opened as i32).map(own)
}

/// Removes the name of a queue.
pub fn unlink(name: &CStr) -> Result<(), Errno> {
    // SAFETY: a NUL-terminated string.
    Errno::result(unsafe { libc::syscall(libc::SYS_mq_unlink, name.as_ptr()) }).map(drop)
}

/// Adds a message. `EAGAIN`: the queue is full.
pub fn send(queue: BorrowedFd<'_>, text: &[u8], priority: u32) -> Result<(), Errno> {
    let (fd, length) = (queue.as_raw_fd(), text.len());
    // SAFETY: the kernel reads `length` bytes and the deadline.
    at_once(unsafe { libc::syscall(libc::SYS_mq_timedsend, fd, text.as_ptr(), length, priority, &LONG_AGO) })
        .map(drop)
}

/// Takes a message, and returns it with its priority. `EAGAIN`: the queue is empty.
pub fn receive(queue: BorrowedFd<'_>, room: usize) -> Result<(Vec<u8>, u32), Errno> {
    let (fd, mut text, mut priority) = (queue.as_raw_fd(), vec![0_u8; room], 0_u32);
    // SAFETY: the kernel reads the deadline, and writes the priority and at most `room` bytes.
    let length = at_once(unsafe {
        libc::syscall(libc::SYS_mq_timedreceive, fd, text.as_mut_ptr(), room, &raw mut priority, &LONG_AGO)
    })?;
    text.truncate(length);
    Ok((text, priority))
}

/// The attributes of an open queue.
pub fn attributes(queue: BorrowedFd<'_>) -> Result<Attributes, Errno> {
    let mut found = Attributes::default();
    // SAFETY: the kernel writes one structure.
    let result =
        unsafe { libc::syscall(libc::SYS_mq_getsetattr, queue.as_raw_fd(), 0_usize, &raw mut found) };
    Errno::result(result).map(|_| found)
}

fn at_once(result: i64) -> Result<usize, Errno> {
    match Errno::result(result) {
        Err(Errno::ETIMEDOUT) => Err(Errno::EAGAIN),
        result => result.map(|length| length as usize),
    }
}
