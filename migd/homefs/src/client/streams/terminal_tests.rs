//! The requests by which a program asks whether a file is a terminal.
//!
//! Interpreters and shells ask that for each file that they open. The host's kernel answers for its own files, and passes the request
//! on for home's. So no seccomp filter has to report it, which costs four times as much.

use crate::client::call::Call;
use crate::proto::Hints;
use crate::proto::fuse::{Answer, IoctlIn, IoctlOut};
use crate::proto::streams::length_of;
use linux::process_vm;
use nix::errno::Errno;
use zerocopy::IntoBytes;

/// Answers an IOCTL on a host. Home is asked if the file may be a terminal.
pub fn answer(call: &Call<'_>, test: IoctlIn) -> Answer<()> {
    let file = call.file().filter(|file| file.is_stream() && !file.state().is_no_terminal);
    let (file, length) = file.zip(length_of(&test)).ok_or(Errno::ENOTTY)?;
    let received = call.exchange(Hints::default());
    let result =
        received.bytes().inspect_err(|errno| file.state().is_no_terminal = *errno == Errno::ENOTTY)?;
    // No more is written than the program expects.
    if result.len() != length {
        return Err(Errno::EIO);
    }
    // The kernel writes the result only if the request's number tells its length.
    if test.out_size == 0 {
        process_vm::write(call.tid(), test.arg, result).map_err(|_| Errno::EFAULT)?;
    }
    call.answer(&[IoctlOut::default().as_bytes(), if test.out_size == 0 { &[] } else { result }].concat())
}
