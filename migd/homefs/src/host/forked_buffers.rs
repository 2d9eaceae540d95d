//! Brings the bytes of a read to a process that may have forked meanwhile, on kernels before Linux 6.9.
//!
//! A read without a cache, as of a pipe or a terminal, takes hold of its buffer's pages when it begins. These kernels do not pin them
//! (`fuse_get_user_pages`, fs/fuse/file.c). If another thread forks and then writes to such a page, the process gets a copy, and the
//! answer fills the page that it has left. So the bytes are also written to the buffer's address, while the reader still waits.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use linux::proc::{self, fdinfo::FdInfo};
use linux::process_vm;

use super::HostView;
use super::changing::bytes_of;
use super::chores::Chores;
use super::delegated::fills_pages;
use super::stat::is_own_thread;
use crate::abi::{InHeader, OUT_HEADER, OutHeader, op};
use crate::positions::{READS_AT, named_offsets};

/// The reads whose buffers a fork may take away.
#[derive(Default)]
pub struct ForkedBuffers {
    /// The reader and the offset in the file, by the number of the request.
    reads: Mutex<BTreeMap<u64, (i32, u64)>>,
    /// A write to a guest's memory may wait for further answers, so the link's reader must not make it.
    writer: Chores,
}

fn kernel_pins() -> bool {
    linux::kernel::version() >= (6, 9)
}

impl ForkedBuffers {
    fn reads(&self) -> MutexGuard<'_, BTreeMap<u64, (i32, u64)>> {
        self.reads.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a request of the kernel's.
    pub fn asked(&self, header: &InHeader, body: &[u8]) {
        let tid = header.pid as i32;
        // The folder has two links, and one for each thread.
        let has_siblings = || std::fs::metadata(format!("/proc/{tid}/task")).is_ok_and(|it| it.nlink() > 3);
        if header.opcode == op::READ
            && !kernel_pins()
            && !fills_pages(body)
            && has_siblings()
            && !is_own_thread(tid)
        {
            self.reads().insert(header.unique, (tid, bytes_of(body).unwrap_or_default().start));
        }
    }
}

impl HostView {
    /// Has the answer to such a read written twice: to its buffer, and then to the kernel. `None`: the frame is left to the caller.
    pub(super) fn answer_forked(&self, frame: &[u8]) -> Option<()> {
        let (header, bytes) = OutHeader::parse(frame).filter(|_| !kernel_pins())?;
        let (tid, offset) =
            self.forked_buffers.reads().remove(&header.unique).filter(|_| !bytes.is_empty())?;
        let (view, frame) = (self.weak.upgrade()?, frame.to_vec());
        let answer = move || {
            fill(tid, offset, &frame[OUT_HEADER..]);
            if let Err(error) = view.write(&frame) {
                tracing::error!(%error, "an answer to the kernel was refused");
            }
        };
        self.forked_buffers.writer.soon(Box::new(answer)).then_some(())
    }
}

/// Writes a file's bytes from `offset` on to their place in the buffers of a waiting reader.
fn fill(tid: i32, offset: u64, mut bytes: &[u8]) -> Option<()> {
    let (number, arguments @ [fd, address, count, named, ..]) =
        proc::call_of_asker(tid).filter(|(number, _)| process_vm::READS.contains(number))?;
    // A large read has several requests. Its descriptor's position moves when all are answered, and that of a stream stays 0.
    let start = match offset {
        0 => 0,
        _ if named_offsets(number, arguments) == READS_AT => named,
        _ => FdInfo::parse(&proc::read(tid, &format!("fdinfo/{}", fd as i32)).ok()?)?.pos,
    };
    let mut before = offset.checked_sub(start)?;
    for (at, length) in process_vm::buffers_of(tid, number, address, count)? {
        let filled = before.min(length);
        before -= filled;
        let part = bytes.split_off(..bytes.len().min((length - filled) as usize))?;
        process_vm::write(tid, at.checked_add(filled)?, part).ok()?;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{IoSliceMut, Read};

    #[test]
    fn later_bytes_of_a_read_reach_their_buffers() {
        let (mut reader, writer) = std::io::pipe().expect("a pipe");
        let (tell, told) = std::sync::mpsc::channel();
        let reading = std::thread::spawn(move || {
            let mut buffers = ["--", "---", "", "----"].map(Vec::from);
            tell.send(nix::unistd::gettid().as_raw()).expect("told");
            let got = reader.read_vectored(&mut buffers.each_mut().map(|buffer| IoSliceMut::new(buffer)));
            (got.expect("the end"), buffers.concat())
        });
        let tid = told.recv().expect("a thread");
        while !proc::waits_in(tid, &process_vm::READS) {}
        fill(tid, 3, b"abcd").expect("written");
        drop(writer);
        assert_eq!(reading.join().expect("it reads"), (0, b"---abcd--".to_vec()));
    }
}
