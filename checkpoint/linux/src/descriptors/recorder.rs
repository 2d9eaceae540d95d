//! Reads and writes whose results outlive the process that makes them.
//!
//! A process that is killed in a call never learns its result, although the call may have been carried out. With
//! io_uring(7), the kernel puts the result into shared memory. A process that was forked after [`Recorder::new`] finds
//! it there.

use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use crate::rw_flags::NOWAIT;
use io_uring::{IoUring, opcode, squeue, types};
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Most bytes of one call.
const ROOM: usize = 1 << 20;

/// Numbers by which the caller identifies a call.
pub type Label = [u64; 5];

#[repr(C)]
struct Record {
    label: Label,
    bytes: [u8; ROOM],
}

/// See the module. Only one of the processes that have it may use it at a time.
pub struct Recorder {
    record: OwnMapping,
    ring: IoUring,
    /// A call waits in the ring, which must never be made.
    is_broken: bool,
}

impl Recorder {
    /// Fails where io_uring is turned off.
    pub fn new() -> io::Result<Recorder> {
        let ring = IoUring::new(1)?;
        let record = OwnMapping::new(None, size_of::<Record>(), READ_WRITE, libc::MAP_SHARED)?;
        Ok(Recorder { ring, record, is_broken: false })
    }

    fn record(&mut self) -> &mut Record {
        // SAFETY: the mapping lives as long as `self`, any bytes are a `Record`, and no call is under way.
        unsafe { &mut *self.record.start().cast() }
    }

    /// Reads without waiting. `EOPNOTSUPP`: nothing was done, and the caller has to use another way.
    pub fn read(&mut self, label: Label, file: BorrowedFd<'_>, out: &mut [u8]) -> io::Result<usize> {
        let (to, length) = (self.begin(label).as_mut_ptr(), out.len().min(ROOM) as u32);
        let call = opcode::Read::new(types::Fd(file.as_raw_fd()), to, length);
        let count = self.make(&call.offset(u64::MAX).rw_flags(NOWAIT).build())?;
        out[..count].copy_from_slice(&self.record().bytes[..count]);
        Ok(count)
    }

    /// Writes like [`Recorder::read`].
    pub fn write(&mut self, label: Label, file: BorrowedFd<'_>, data: &[u8]) -> io::Result<usize> {
        let (room, length) = (self.begin(label), data.len().min(ROOM));
        room[..length].copy_from_slice(&data[..length]);
        let call = opcode::Write::new(types::Fd(file.as_raw_fd()), room.as_ptr(), length as u32);
        self.make(&call.offset(u64::MAX).rw_flags(NOWAIT).build())
    }

    /// The label and the bytes of the last call, if it has succeeded.
    pub fn last(&mut self) -> Option<(Label, &[u8])> {
        let count = usize::try_from(self.result()?).ok()?;
        let Record { label, bytes } = self.record();
        Some((*label, bytes.get(..count)?))
    }

    /// Forgets the last call before its record is changed.
    fn begin(&mut self, label: Label) -> &mut [u8] {
        self.ring.completion().for_each(drop);
        let record = self.record();
        record.label = label;
        &mut record.bytes
    }

    fn result(&mut self) -> Option<i32> {
        // The queue would take the result out of the ring when it is dropped.
        std::mem::ManuallyDrop::new(self.ring.completion()).next().map(|done| done.result())
    }

    fn make(&mut self, call: &squeue::Entry) -> io::Result<usize> {
        // SAFETY: the call names the record only, and is over when this function returns, or is never submitted.
        let is_queued = !self.is_broken && unsafe { self.ring.submission().push(call) }.is_ok();
        self.is_broken = !(is_queued && self.ring.submit().is_ok_and(|count| count == 1));
        while !self.is_broken {
            if let Some(result) = self.result() {
                return usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result));
            }
            // A call that does not wait is over when it has been submitted, or a moment later.
            let _ = self.ring.submit_and_wait(1);
        }
        Err(io::Error::from_raw_os_error(libc::EOPNOTSUPP))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;

    #[test]
    fn a_killed_process_leaves_the_result_of_its_call() {
        let (mut reader, mut writer) = io::pipe().expect("a pipe");
        let tried = |mut recorder: Recorder| match recorder.read([0; 5], reader.as_fd(), &mut [0]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Some(recorder),
            _ => None,
        };
        let Some(mut recorder) = Recorder::new().ok().and_then(tried) else {
            return skips::skip("a_killed_process_leaves_the_result_of_its_call", "no io_uring for pipes");
        };
        assert_eq!(recorder.last(), None);
        writer.write_all(b"first").expect("written");
        let mut in_child = |call: &dyn Fn(&mut Recorder)| {
            // SAFETY: the child makes only system calls, and never returns.
            match unsafe { libc::fork() } {
                0 => {
                    call(&mut recorder);
                    crate::fork::die_of(libc::SIGKILL)
                }
                child => assert_eq!(crate::wait::child(child), Ok(libc::SIGKILL)),
            }
            recorder.last().map(|(label, bytes)| (label[0], bytes.to_vec()))
        };
        let read = in_child(&|recorder| drop(recorder.read([1; 5], reader.as_fd(), &mut [0; 9])));
        assert_eq!(read, Some((1, b"first".to_vec())));
        let written = in_child(&|recorder| drop(recorder.write([2; 5], writer.as_fd(), b"second")));
        assert_eq!(written, Some((2, b"second".to_vec())));
        let mut bytes = [0; 9];
        assert_eq!(reader.read(&mut bytes).ok(), Some(6));
    }
}
