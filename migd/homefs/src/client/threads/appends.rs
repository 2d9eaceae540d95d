//! The position after an append.
//!
//! The kernel takes the end of the file as it knows it, and no reply can tell it another position. If somebody else has appended too,
//! lseek(2) would then tell the program a wrong place of its record.

use super::{at_end_of_call, hold_with_locks, repair, tracer_of};
use crate::client::call::Call;
use crate::client::open_files::OpenFile;
use crate::client::ops::transfers::named_offsets;
use linux::apart;
use linux::proc::{call_of_asker, status::Status};
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

/// Has `answer` give the kernel the result of an append that has ended elsewhere than it thinks, and moves the position there.
pub fn correct_position(call: &Call<'_>, file: &OpenFile, answer: impl FnOnce()) {
    let tid = call.tid();
    let moves_position = |(number, arguments): &(libc::c_long, [u64; 6])| {
        matches!(*number, libc::SYS_write | libc::SYS_writev | libc::SYS_pwritev2)
            && !named_offsets(*number, *arguments).1
    };
    // A large write has several requests. The first one holds the thread, and takes the end of the last one.
    let fd = call_of_asker(tid).filter(moves_position).map(|(_, [fd, ..])| fd as i32);
    let fd = fd.filter(|_| tracer_of(tid) == Some(0) && hold_with_locks(call));
    answer();
    let Some(fd) = fd else { return };
    let seek = |end| {
        let pid = Status::read(tid).ok().and_then(|status| status.decimal("Tgid")).ok_or(Errno::ESRCH)?;
        apart::ask(|| lseek(linux::fd::copy_of(pid as i32, fd)?, end, Whence::SeekSet))
    };
    at_end_of_call(tid, |regs| {
        let end = file.state().append_end;
        end.map(seek).transpose().and_then(|_| repair(tid, regs))
    });
}
