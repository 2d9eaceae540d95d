//! ioctl(2) requests of a guest. Home answers those for its own files.

use super::messages::{DESPITE_BACKGROUND, Question};
use crate::resources::interface::HostSide;
use crate::syscalls::caller::{array_at, table_of};
use crate::syscalls::deputy_calls::{answer_of, inside};
use crate::syscalls::descriptors::{Open, concerns_home, is_stream, look_at};
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::policy::{Rule, What};
use crate::syscalls::{Handler, Outcome, Supervision, Verdict, errno_of};
use homefs::IS_TERMINAL;
use linux::fd::pidfd_getfd;
use linux::proc::status::Status;
use linux::process_vm as memory;
use linux::seccomp::{Answer, Call};
use linux::statx::statx_fd;
use linux::terminal_ioctl::{Argument, argument, needs_foreground};
use machine::process::info_of;
use nix::errno::Errno;
use nix::unistd::{Whence, lseek};
use parking_lot::Mutex;
use std::os::fd::{AsFd, BorrowedFd};
use wire::session::{IN_BACKGROUND, Reply};

/// Most streams of which it is remembered that they are no terminals.
const MOST_NO_TERMINALS: usize = 16;

/// What a host knows of home's streams.
#[derive(Default)]
pub struct OnHost {
    /// Handles of streams that are no terminals. Each program of a script asks that again.
    no_terminals: Mutex<Vec<u64>>,
}

impl HostSide for OnHost {}

impl Handler for OnHost {
    fn screen(&self, calls: &Supervision, call: &Call, rule: &Rule) -> Option<Verdict> {
        (rule.what == What::Ioctl).then_some(())?;
        if call.args[1] as u32 == libc::FIOASYNC as u32 {
            return Some(Verdict::Now(Outcome::Retreat("signal-driven input (FIOASYNC)".into())));
        }
        Some(match answer_for_plain_file(call, calls.hooks.closes_quietly()) {
            Some(answer) => Verdict::Now(Outcome::Answer(answer)),
            None if !concerns_home(call) => Verdict::NATIVE,
            None => Verdict::Ask(What::Ioctl),
        })
    }

    fn decide(&self, calls: &Supervision, call: &Call, _: What) -> Outcome {
        calls.on_descriptor(call, |_, guest| request(self, calls, call, guest))
    }
}

impl OnHost {
    /// Has home make a request for a thread, unless its answer is known.
    fn ask_home(
        &self,
        hooks: &dyn SupervisorHooks,
        call: &Call,
        handle: u64,
        request: u64,
        bytes: &[u8],
    ) -> std::io::Result<Reply> {
        // bash asks for the foreground at each fork.
        let tests = IS_TERMINAL.contains(&request) || request == libc::TIOCGPGRP;
        if tests && self.no_terminals.lock().contains(&handle) {
            return Ok(Reply::refused(Errno::ENOTTY));
        }
        let (value, caller) = (call.args[2], hooks.place_at_home(call.tid));
        let reply = hooks.ask(Question::Ioctl { handle, request, value, bytes: bytes.to_vec(), caller })?;
        let is_none = reply.result == -i64::from(libc::ENOTTY);
        if is_none && request == libc::TIOCGPGRP {
            // The terminal of another session answers so too.
            self.ask_home(hooks, call, handle, libc::TCGETS, &[])?;
        } else if is_none && tests {
            let mut known = self.no_terminals.lock();
            known.insert(0, handle);
            known.truncate(MOST_NO_TERMINALS);
        }
        Ok(reply)
    }
}

/// Type of terminal requests (bits 8 to 15).
const TERMINAL: u32 = 0x5400;

/// Decides what becomes of the request.
pub fn request(streams: &OnHost, shared: &Supervision, call: &Call, guest: BorrowedFd<'_>) -> Outcome {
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
            set_foreground(shared, call, handle, libc::TIOCSPGRP | despite)
        }
        (true, true) => match argument(request) {
            Some(argument) => ask(streams, shared, call, handle, argument),
            None => Outcome::Retreat(format!("the terminal request {request:#x}")),
        },
        (false, _) => Outcome::Retreat(format!("the file request {request:#x}")),
    }
}

/// The answer to a terminal's request for a plain file. The kernel knows that answer.
/// Nobody is asked for that: to close the copy of a file that is only read concerns nobody else, nor of any other file if
/// `closes_quietly`.
fn answer_for_plain_file(call: &Call, closes_quietly: bool) -> Option<Answer> {
    let descriptor = call.args[0] as i32;
    let reads_only = || {
        let flags = info_of(call.tid, descriptor)?.flags as i32;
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

fn ask(streams: &OnHost, calls: &Supervision, call: &Call, handle: u64, argument: Argument) -> Outcome {
    let mut request = u64::from(call.args[1] as u32);
    let address = call.args[2];
    let mut bytes = Vec::new();
    if let Argument::In(len) = argument {
        bytes = vec![0; len];
        let read = memory::read(call.tid, address, &mut bytes);
        // Only the memory of a call that still waits can be trusted.
        if !linux::seccomp::is_waiting(calls.listener.as_fd(), call.id) {
            return Outcome::Nothing;
        }
        if read.is_err() {
            return Outcome::error(Errno::EFAULT);
        }
    }
    if needs_foreground(request as u32) && unmoved_by_ttou(call.tid) {
        request |= DESPITE_BACKGROUND;
    }
    let Ok(reply) = streams.ask_home(&*calls.hooks, call, handle, request, &bytes) else {
        return Outcome::Again;
    };
    if reply.result == IN_BACKGROUND {
        return Outcome::Again;
    }
    if reply.result < 0 {
        return Outcome::error(errno_of(reply.result));
    }
    if let Argument::Out(len) = argument {
        // Home is trusted only so far: no more is written than the program expects.
        if reply.bytes.len() != len {
            return Outcome::error(Errno::EIO);
        }
        return Outcome::Filled { address, bytes: reply.bytes, value: reply.result };
    }
    Outcome::Answer(Answer::Value(reply.result))
}

/// Whether the thread has SIGTTOU blocked or ignored (`tty_check_change`).
fn unmoved_by_ttou(tid: i32) -> bool {
    let Ok(status) = Status::read(tid) else { return false };
    let set = status.mask("SigBlk").unwrap_or(0) | status.mask("SigIgn").unwrap_or(0);
    set >> (libc::SIGTTOU - 1) & 1 == 1
}

/// Decides about tcsetpgrp(3) on home's open file `handle`.
pub fn set_foreground(calls: &Supervision, call: &Call, handle: u64, request: u64) -> Outcome {
    let Ok(group) = array_at(call, call.args[2]).map(i32::from_le_bytes) else {
        return Outcome::error(Errno::EFAULT);
    };
    let caller = calls.hooks.place_at_home(call.tid);
    let question = Question::Foreground { owner: inside(call.tid), handle, group, request, caller };
    calls.run(call, question.into(), |result| match errno_of(result) {
        // The group was made here, and its deputies are still to come.
        Errno::ESRCH | Errno::EPERM if calls.hooks.has_group(group) => None,
        // The group's processes have ended, and none of them can use the terminal.
        Errno::ESRCH | Errno::EPERM if calls.hooks.is_relative(group) => Some(Answer::Value(0)),
        _ => answer_of(result),
    })
}
