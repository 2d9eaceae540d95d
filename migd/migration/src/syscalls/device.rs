//! ioctl(2) requests of a guest. Home answers those for its own files.

use super::descriptors::{Open, concerns_home, look_at};
use super::{Outcome, Shared, SupervisorHooks, errno_of, memory, table_of};
use crate::terminal::{DESPITE_BACKGROUND, IN_BACKGROUND};
use homefs::IS_TERMINAL;
use linux::fd::pidfd_getfd;
use linux::seccomp::{Answer, Call};
use linux::statx::statx_fd;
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
    let Open { handle, is_stream } = match look_at(guest, call.args[0]) {
        Ok(open) => open,
        Err(outcome) => return outcome,
    };
    match (request & 0xff00 == TERMINAL, is_stream) {
        (true, false) if u64::from(request) == libc::FIONREAD => {
            shared.hooks.view().inspect(|view| view.renew_pages_of(call.tid, call.args[0] as i32));
            Outcome::NATIVE
        }
        // For a plain file, the kernel answers with ENOTTY.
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

/// The answer to a terminal's request for a plain file. The kernel knows that answer.
/// Nobody is asked for that: to close the copy of a file that is only read concerns nobody else, nor of any other file if
/// `closes_quietly`.
pub fn answer_for_plain_file(call: &Call, closes_quietly: bool) -> Option<Answer> {
    let descriptor = call.args[0] as i32;
    let reads_only = || {
        let text = fs::read_to_string(format!("/proc/{}/fdinfo/{descriptor}", call.tid)).ok()?;
        let flags = text.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = i32::from_str_radix(flags.trim(), 8).ok()?;
        Some(flags & (libc::O_ACCMODE | libc::O_PATH) == libc::O_RDONLY)
    };
    let file = || pidfd_getfd(table_of(call.tid).ok()?.as_fd(), descriptor).ok();
    let request = call.args[1] as u32;
    if u64::from(request) == libc::FIONREAD && concerns_home(call) {
        return None;
    }
    let may_look = request & 0xff00 == TERMINAL && (closes_quietly || reads_only() == Some(true));
    let file = may_look.then(file).flatten().filter(|file| !is_stream(file))?;
    // The kernel would pass the question of isatty(3) on to the file system, which costs a request.
    let is_regular = || {
        let found = statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC);
        found.is_ok_and(|found| u32::from(found.stx_mode) & libc::S_IFMT == libc::S_IFREG)
    };
    // A descriptor of `O_PATH` has no position, and its error is another one.
    let is_none =
        IS_TERMINAL.contains(&request.into()) && is_regular() && lseek(&file, 0, Whence::SeekCur).is_ok();
    Some(if is_none { Answer::Error(Errno::ENOTTY) } else { Answer::Continue })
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
        // Home is trusted only so far: no more is written than the program expects.
        if reply.bytes.len() != len {
            return Outcome::Answer(Answer::Error(Errno::EIO));
        }
        return Outcome::Filled { address, bytes: reply.bytes, value: reply.result };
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
