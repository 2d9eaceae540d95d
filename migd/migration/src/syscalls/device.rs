//! ioctl(2) requests of a guest. Home answers those for its own files.

use super::{Outcome, Shared, SupervisorHooks, errno_of, memory, process_of};
use crate::terminal::{DESPITE_BACKGROUND, IN_BACKGROUND};
use homefs;
use linux::fd::{pidfd_getfd, pidfd_open};
use linux::seccomp::{Answer, Call};
use linux::terminal_ioctl::{Argument, argument, needs_foreground};
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use std::fs;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Type of terminal requests (bits 8 to 15).
const TERMINAL: u32 = 0x5400;

/// Decides what becomes of the request. `waits` tells whether the call still waits: only then can memory be
/// trusted that was read before.
pub(super) fn request(
    shared: &Shared,
    call: &Call,
    guest: BorrowedFd<'_>,
    waits: impl Fn() -> bool,
) -> Outcome {
    let request = call.args[1] as u32;
    let file = match pidfd_getfd(guest, call.args[0] as i32) {
        Ok(file) => file,
        // This process has reached its own limit of open files.
        Err(Errno::EMFILE | Errno::ENFILE) => return Outcome::Again,
        Err(_) => return Outcome::NATIVE,
    };
    let Ok(handle) = homefs::handle_of(file.as_fd()) else {
        // The file is not home's, but was made here: the kernel knows the answer.
        return Outcome::NATIVE;
    };
    match (request & 0xff00 == TERMINAL, is_stream(&file)) {
        // For a plain file, the kernel answers what there is to answer (FIONREAD), and otherwise ENOTTY.
        (true, false) => Outcome::NATIVE,
        (true, true) if u64::from(request) == libc::TIOCSPGRP => {
            let despite = if unmoved_by_ttou(call.tid) { DESPITE_BACKGROUND } else { 0 };
            shared.set_foreground(call, handle, libc::TIOCSPGRP | despite)
        }
        (true, true) => match argument(request) {
            Some(argument) => ask(call, handle, argument, &*shared.hooks, waits),
            None => Outcome::Retreat(format!("the terminal request {request:#x}")),
        },
        (false, _) => Outcome::Retreat(format!("the file request {request:#x}")),
    }
}

/// Whether a program asks if a plain file is a terminal. Many do so for each file, and the kernel knows the answer. Nobody
/// is asked for that: to close the copy of a file that is only read concerns nobody else, nor of any other file if
/// `closes_quietly`.
pub fn asks_plain_file(call: &Call, closes_quietly: bool) -> bool {
    let descriptor = call.args[0] as i32;
    let reads_only = || {
        let text = fs::read_to_string(format!("/proc/{}/fdinfo/{descriptor}", call.tid)).ok()?;
        let flags = text.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = i32::from_str_radix(flags.trim(), 8).ok()?;
        Some(flags & (libc::O_ACCMODE | libc::O_PATH) == libc::O_RDONLY)
    };
    let file = || pidfd_getfd(pidfd_open(process_of(call.tid)).ok()?.as_fd(), descriptor).ok();
    call.args[1] as u32 & 0xff00 == TERMINAL
        && (closes_quietly || reads_only() == Some(true))
        && file().is_some_and(|file| !is_stream(&file))
}

/// Whether a file of home's is a pipe or a terminal. These have no position.
pub fn is_stream(file: &OwnedFd) -> bool {
    lseek(file, 0, Whence::SeekCur) == Err(Errno::ESPIPE)
}

fn ask(
    call: &Call,
    handle: u64,
    argument: Argument,
    hooks: &dyn SupervisorHooks,
    waits: impl Fn() -> bool,
) -> Outcome {
    let mut request = u64::from(call.args[1] as u32);
    let address = call.args[2];
    let mut bytes = Vec::new();
    if let Argument::In(len) = argument {
        bytes = vec![0; len];
        let read = memory::read(call.tid, address, &mut bytes);
        if !waits() {
            return Outcome::Nothing;
        }
        if read.is_err() {
            return Outcome::Answer(Answer::Error(Errno::EFAULT));
        }
    }
    if needs_foreground(request as u32) && unmoved_by_ttou(call.tid) {
        request |= DESPITE_BACKGROUND;
    }
    let Ok(reply) = hooks.terminal(call.tid, handle, request, call.args[2], &bytes) else {
        return Outcome::Again;
    };
    if reply.result == IN_BACKGROUND {
        return Outcome::Again;
    }
    if reply.result < 0 {
        return Outcome::Answer(Answer::Error(errno_of(reply.result)));
    }
    if let Argument::Out(len) = argument {
        if !waits() {
            return Outcome::Nothing;
        }
        // Home is trusted only so far: no more is written than the program expects.
        if reply.bytes.len() != len {
            return Outcome::Answer(Answer::Error(Errno::EIO));
        }
        if memory::write(call.tid, address, &reply.bytes).is_err() {
            return Outcome::Answer(Answer::Error(Errno::EFAULT));
        }
    }
    Outcome::Answer(Answer::Value(reply.result))
}

/// Whether the thread has SIGTTOU blocked or ignored (`tty_check_change`).
fn unmoved_by_ttou(tid: i32) -> bool {
    let Ok(status) = fs::read_to_string(format!("/proc/{tid}/status")) else { return false };
    let mask = |key: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(key))?;
        u64::from_str_radix(value.trim(), 16).ok()
    };
    let set = mask("SigBlk:").unwrap_or(0) | mask("SigIgn:").unwrap_or(0);
    set >> (libc::SIGTTOU - 1) & 1 == 1
}
