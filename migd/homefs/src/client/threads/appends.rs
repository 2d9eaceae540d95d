//! The position after an append.
//!
//! The kernel takes the end of the file as it knows it, and no reply can tell it another position. If somebody else has appended too,
//! lseek(2) would then tell the program a wrong place of its record.

use super::named_offsets;
use crate::client::call::Call;
use crate::client::hold::{
    INTERRUPTED_WITHIN, LOOK_AGAIN, at_end_of_call, is_stopped_by_others, repair, tracer_of,
};
use crate::client::open_files::OpenFile;
use checkpoint::tracee::Reserved;
use linux::private_fds;
use linux::proc::{call_of_asker, status::Status};
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Instant;

/// Makes sure that the thread can be held when home has made its append of `size` bytes. If a freeze has come first, the call fails
/// in the way that has it repeated.
pub fn reserve(call: &Call<'_>, size: u32) -> Result<Option<Reserved>, Errno> {
    let (tid, begun) = (call.tid(), Instant::now());
    loop {
        if let Some(reserved) = Reserved::take(tid).filter(|_| tracer_of(tid) == Some(0)) {
            return Ok(Some(reserved));
        }
        if !call.may_wait || length_of_call(tid) != Some(size.into()) || begun.elapsed() > INTERRUPTED_WITHIN
        {
            return Ok(None);
        }
        if is_stopped_by_others(tid, call.waiter.is_interrupted()) {
            return Err(Errno::ENOMEM);
        }
        call.view.readers.pinning.free();
        std::thread::sleep(LOOK_AGAIN);
    }
}

/// The bytes that a thread's write(2) or writev(2) is to write. A call of several requests cannot be called off after the first.
fn length_of_call(tid: i32) -> Option<u64> {
    let (number, [_, address, count, ..]) = call_of_asker(tid)?;
    if number != libc::SYS_writev {
        return (number == libc::SYS_write).then_some(count);
    }
    let mut vectors = vec![0; count.min(libc::UIO_MAXIOV as u64) as usize * size_of::<libc::iovec>()];
    File::open(format!("/proc/{tid}/mem")).ok()?.read_exact_at(&mut vectors, address).ok()?;
    let lengths = vectors.as_chunks::<8>().0.iter().skip(1).step_by(2);
    Some(lengths.map(|length| u64::from_ne_bytes(*length)).fold(0, u64::saturating_add))
}

/// Has `answer` give the kernel the result of an append that has ended elsewhere than it thinks, and moves the position there.
pub fn correct_position(call: &Call<'_>, file: &OpenFile, answer: impl FnOnce()) {
    let tid = call.tid();
    let moves_position = |(number, arguments): &(libc::c_long, [u64; 6])| {
        matches!(*number, libc::SYS_write | libc::SYS_writev | libc::SYS_pwritev2)
            && !named_offsets(*number, *arguments).1
    };
    // A large write has several requests. The first one holds the thread, and takes the end of the last one.
    let fd = call_of_asker(tid).filter(moves_position).map(|(_, [fd, ..])| fd as i32);
    let fd = fd.filter(|_| tracer_of(tid) == Some(0) && call.hold_with_locks());
    answer();
    let Some(fd) = fd else { return };
    let seek = |end| {
        let pid = Status::read(tid).ok().and_then(|status| status.decimal("Tgid")).ok_or(Errno::ESRCH)?;
        private_fds::ask(|| lseek(linux::fd::copy_of(pid as i32, fd)?, end, Whence::SeekSet))
    };
    at_end_of_call(tid, |regs| {
        let end = file.state().append_end;
        end.map(seek).transpose().and_then(|_| repair(tid, regs))
    });
}
