//! Calls about whole file systems of home's.

use crate::resources::files::messages::Question;
use crate::syscalls::deputy_calls::retreat;
use crate::syscalls::hooks::SupervisorHooks;
use crate::syscalls::{Outcome, descriptors, errno_of, program};
use linux::path_call::path_at;
use linux::seccomp::Call;
use parking_lot::Mutex;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};
use wire::session::AT_HOME_ONLY;

/// How long an answer counts. A program that watches the free room needs no message to learn of a change.
const LASTS: Duration = Duration::from_millis(10);

/// Home's last answer, if it holds for all folders of a file system. No lease covers the free room, so the next message ends it.
struct Described {
    file_system: u64,
    bytes: Vec<u8>,
    /// See [`homefs::HostView::messages`].
    messages: u64,
    asked: Instant,
}

static LAST: Mutex<Option<Described>> = Mutex::new(None);

/// Has home answer for a file of its own. The kernel here answers for all others, and gives the errors.
///
/// That kernel would say that home's file system is FUSE, and programs treat that as one whose files others change unseen:
/// `tail -F` gives such a file up.
pub fn describe(call: &Call, hooks: &dyn SupervisorHooks) -> Outcome {
    let Some(place) = place_of(call) else { return Outcome::NATIVE };
    let (messages, asked) = (hooks.view().map(|view| view.messages()), Instant::now());
    let Ok(reply) = hooks.ask(Question::FileSystem(place)) else { return Outcome::Again };
    if reply.result < 0 {
        return Outcome::NATIVE;
    }
    if let (1, Some(before), Some(file_system)) = (reply.result, messages, file_system_of(call)) {
        // The reply is a message too.
        *LAST.lock() =
            Some(Described { file_system, bytes: reply.bytes.clone(), messages: before + 1, asked });
    }
    Outcome::Filled { address: call.args[1], bytes: reply.bytes, value: 0 }
}

/// Answers an fstatfs(2) as home has just done.
pub fn describe_again(call: &Call, hooks: &dyn SupervisorHooks) -> Option<Outcome> {
    let (file_system, last) = (file_system_of(call)?, LAST.lock());
    let last =
        last.as_ref().filter(|last| last.file_system == file_system && last.asked.elapsed() < LASTS)?;
    let filled = || Outcome::Filled { address: call.args[1], bytes: last.bytes.clone(), value: 0 };
    (hooks.view()?.messages() == last.messages).then(filled)
}

/// The number of the file system of home's that an fstatfs(2) names.
fn file_system_of(call: &Call) -> Option<u64> {
    (call.nr == libc::SYS_fstatfs && descriptors::concerns_home(call)).then_some(())?;
    Some(descriptors::inode_of(call.tid, call.args[0] as i32)? >> homefs::INODE_BITS)
}

/// Whether a call is sure to fail. `sed`, `ls`, `cp` and many more look for the file system of SELinux twice at their start.
pub fn names_nothing(call: &Call) -> bool {
    call.nr == libc::SYS_statfs
        && path_at(call.tid, None, call.args[0])
            .is_some_and(|path| program::is_known_as_missing(call.tid, &path))
}

/// Has home write a file system, or all of them, to its disks.
pub fn flush(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let handle = match call.nr {
        libc::SYS_sync => None,
        _ => match descriptors::handle_of(guest, call.args[0]) {
            Ok(handle) => Some(handle),
            Err(outcome) => return outcome,
        },
    };
    match hooks.ask(Question::Flush(handle)) {
        Ok(reply) if errno_of(reply.result) != AT_HOME_ONLY => Outcome::of(Ok(reply)),
        _ => retreat(call),
    }
}

/// Home's handle of the file in the arguments of a call.
fn place_of(call: &Call) -> Option<u64> {
    let tid = call.tid;
    if call.nr == libc::SYS_fstatfs {
        return homefs::client::place_of(tid, call.args[0] as i32).ok()?;
    }
    let path = path_at(tid, None, call.args[0])?;
    program::place_of(tid, &path, true).ok()?
}
