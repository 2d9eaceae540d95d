//! POSIX message queues (mq_overview(7)).
//!
//! Any process may open a queue by its name, so queues stay at home. A guest's descriptor is a stream of home's, which it
//! can poll, and home makes each call.

use super::messages::{Question, QueueRequest};
use super::system_v_calls;
use crate::syscalls::caller::{bytes_at, person_of};
use crate::syscalls::deputy_calls::retreat;
use crate::syscalls::sleep::{Sleep, Wakeup};
use crate::syscalls::{Outcome, Supervision, descriptors, errno_of};
use linux::message_queue::Attributes;
use linux::path_call::string_at;
use linux::proc::status::Status;
use linux::process_vm as memory;
use linux::seccomp::{Answer, Call};
use machine::process::info_of;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant, UNIX_EPOCH};
use wire::session::{AT_HOME_ONLY, Reply};

/// Wakes waiting calls when a guest has changed a queue.
static WAKEUP: Wakeup = Wakeup::new();

/// Reads a structure of `long`s. `None`: its address is 0.
fn words<const N: usize>(call: &Call, argument: usize) -> Result<Option<[i64; N]>, Errno> {
    let (address, mut words) = (call.args[argument], [[0; 8]; N]);
    if address == 0 {
        return Ok(None);
    }
    memory::read(call.tid, address, words.as_flattened_mut())?;
    Ok(Some(words.map(i64::from_le_bytes)))
}

/// Writes to where an argument points, unless that is 0.
fn put(call: &Call, argument: usize, bytes: &[u8]) -> Result<(), Errno> {
    match call.args[argument] {
        0 => Ok(()),
        address => memory::write(call.tid, address, bytes),
    }
}

fn requested(call: &Call, guest: BorrowedFd<'_>) -> Result<QueueRequest, Outcome> {
    let name = || string_at(call.tid, call.args[0]).ok_or(Outcome::error(Errno::EFAULT));
    let handle = || descriptors::handle_of(guest, call.args[0]);
    Ok(match call.nr {
        libc::SYS_mq_open => {
            let umask = Status::read(call.tid).ok().and_then(|status| status.umask());
            let mode = call.args[2] as u32 & !umask.ok_or(Outcome::Again)?;
            let attributes = words(call, 3).map_err(Outcome::error)?;
            QueueRequest::Open { name: name()?, flags: call.args[1] as i32, mode, attributes }
        }
        libc::SYS_mq_unlink => QueueRequest::Unlink(name()?),
        libc::SYS_mq_timedsend if call.args[2] > QueueRequest::LONGEST => return Err(retreat(call)),
        libc::SYS_mq_timedsend => {
            let handle = handle()?;
            let text = bytes_at(call, call.args[1], call.args[2] as usize).map_err(Outcome::error)?;
            QueueRequest::Send(handle, text, call.args[3] as u32)
        }
        libc::SYS_mq_timedreceive => QueueRequest::Receive(handle()?, call.args[2]),
        _ => QueueRequest::Attributes(handle()?),
    })
}

/// The time since 1970 at which a call gives up.
fn deadline(call: &Call) -> Result<Duration, Errno> {
    let may_wait = [libc::SYS_mq_timedsend, libc::SYS_mq_timedreceive].contains(&call.nr);
    match if may_wait { words(call, 4)? } else { None } {
        None => Ok(Duration::MAX),
        Some([seconds @ 0..=i64::MAX, nanos @ 0..1_000_000_000]) => {
            Ok(Duration::new(seconds as u64, nanos as u32))
        }
        Some(_) => Err(Errno::EINVAL),
    }
}

/// `O_NONBLOCK`, or 0. The guest's own open file has that flag, as fcntl(2) changes it without a request.
fn flags(call: &Call) -> i64 {
    info_of(call.tid, call.args[0] as i32).map_or(0, |info| i64::from(info.flags & libc::O_NONBLOCK as u32))
}

/// Gives the guest what home has answered, and returns the call's result.
fn deliver(call: &Call, guest: BorrowedFd<'_>, mut reply: Reply) -> Result<i64, Errno> {
    match call.nr {
        libc::SYS_mq_timedreceive => {
            reply.bytes.truncate(call.args[2] as usize);
            put(call, 3, &(reply.result as u32).to_le_bytes())?;
            memory::write(call.tid, call.args[1], &reply.bytes).map(|()| reply.bytes.len() as i64)
        }
        libc::SYS_mq_getsetattr => {
            reply.bytes.resize(size_of::<Attributes>(), 0);
            reply.bytes[..8].copy_from_slice(&flags(call).to_le_bytes());
            if let Some([wanted]) = words(call, 1)? {
                if wanted & !i64::from(libc::O_NONBLOCK) != 0 {
                    return Err(Errno::EINVAL);
                }
                let wanted = OFlag::from_bits_retain(wanted as i32);
                descriptors::with_copy(guest, call.args[0], |file| fcntl(file, FcntlArg::F_SETFL(wanted)))?;
            }
            put(call, 2, &reply.bytes).map(|()| 0)
        }
        _ => Ok(0),
    }
}

/// Has home make a call, as often as it would have to wait.
pub fn on_queue(calls: &Supervision, call: &Call, guest: BorrowedFd<'_>) -> Outcome {
    let begun = Instant::now();
    let (deadline, request) = match (deadline(call).map_err(Outcome::error), requested(call, guest)) {
        (Ok(deadline), Ok(request)) => (deadline, request),
        (Err(outcome), _) | (_, Err(outcome)) => return outcome,
    };
    let question = Question::Queue { request, person: person_of(call.tid) };
    let mut sleep = Sleep::new(calls, call, Some(&WAKEUP));
    loop {
        let Some(pinned) = calls.pin(call) else { return Outcome::Nothing };
        let reply = match calls.hooks.ask(question.clone()) {
            Ok(reply) => reply,
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return retreat(call),
            Err(_) => return Outcome::Again,
        };
        if reply.result >= 0 && call.nr == libc::SYS_mq_open {
            let flags = call.args[1] as i32 & (libc::O_ACCMODE | libc::O_NONBLOCK) | libc::O_CLOEXEC;
            if let Err(errno) = descriptors::give(call, calls.listener.as_fd(), &reply.bytes, flags) {
                pinned.answer(Answer::Error(errno));
            } else {
                pinned.has_ended();
            }
            return Outcome::Answered;
        }
        if reply.result >= 0 {
            pinned.answer(deliver(call, guest, reply).map_or_else(Answer::Error, Answer::Value));
            WAKEUP.ring();
            system_v_calls::count_ipc(
                calls,
                begun.elapsed().saturating_sub(sleep.time().unwrap_or_default()),
            );
            return Outcome::Answered;
        }
        drop(pinned);
        match errno_of(reply.result) {
            // Home moves the guests at this moment.
            Errno::EINTR => sleep.pause(),
            AT_HOME_ONLY => return retreat(call),
            Errno::EAGAIN if sleep.time().is_some() || flags(call) == 0 => {
                if UNIX_EPOCH.elapsed().is_ok_and(|now| now >= deadline) {
                    return Outcome::error(Errno::ETIMEDOUT);
                }
                if let Err(outcome) = sleep.nap(Answer::Interrupted) {
                    return outcome;
                }
            }
            errno => return Outcome::error(errno),
        }
    }
}
