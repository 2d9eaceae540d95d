//! Brings the bytes of a read to a process that may have forked meanwhile, on kernels before Linux 6.9.
//!
//! A read without a cache, as of a pipe or a terminal, takes hold of its buffer's pages when it begins. These kernels do not pin them
//! (`fuse_get_user_pages`, fs/fuse/file.c). If another thread forks and then writes to such a page, the process gets a copy, and the
//! answer fills the page that it has left. So the bytes are also written to the buffer's address, while the reader still waits.

use super::named_offsets;
use crate::client::hold::is_own_thread;
use linux::proc::{self, fdinfo::FdInfo};
use linux::process_vm;
use std::os::unix::fs::MetadataExt;

/// Writes a file's bytes from `offset` on to the buffers of a waiting reader, if a fork may have taken them away.
pub fn fill(tid: i32, offset: u64, bytes: &[u8]) {
    // The folder has two links, and one for each thread.
    let has_siblings = || std::fs::metadata(format!("/proc/{tid}/task")).is_ok_and(|it| it.nlink() > 3);
    if linux::kernel::version() < (6, 9) && !bytes.is_empty() && has_siblings() && !is_own_thread(tid) {
        write_buffers(tid, offset, bytes);
    }
}

fn write_buffers(tid: i32, offset: u64, mut bytes: &[u8]) -> Option<()> {
    let (number, arguments @ [fd, address, count, named, ..]) =
        proc::call_of_asker(tid).filter(|(number, _)| process_vm::READS.contains(number))?;
    // A large read has several requests. Its descriptor's position moves when all are answered, and that of a stream stays 0.
    let start = match offset {
        0 => 0,
        _ if named_offsets(number, arguments).0 => named,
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
        write_buffers(tid, 3, b"abcd").expect("written");
        drop(writer);
        assert_eq!(reading.join().expect("it reads"), (0, b"---abcd--".to_vec()));
    }
}
