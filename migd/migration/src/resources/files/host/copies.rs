//! splice(2) and its like, capacities of pipes, seals. These calls are native for pipes and memory of the host, and concern home if a
//! descriptor is one of its files.

use super::shared::{self, OnHost};
use crate::resources::files::messages::Question;
use crate::syscalls::Outcome;
use crate::syscalls::caller::{person_of, table_of};
use crate::syscalls::descriptors::{self, Open, concerns_home, handle_of, look_at, of_home};
use crate::syscalls::hooks::SupervisorHooks;
use linux::fd::pidfd_getfd;
use linux::proc;
use linux::seccomp::Call;
use nix::errno::Errno;
use std::os::fd::{AsFd, BorrowedFd};

/// Decides about splice(2), tee(2) and vmsplice(2). The kernel here does not know that a stream of home's is a pipe.
pub fn splice(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let source = renew_source(call, guest, hooks);
    if has_made_up_source(call, guest, hooks) {
        return Outcome::Retreat(format!("{name} from a file of home's kernel"));
    }
    let is_file = |fd| Some(fd) == source || look_at(guest, fd as u64).is_ok_and(|open| !open.is_stream);
    match of_home(call).all(is_file) || has_private_pipe(call, hooks) {
        true => Outcome::NATIVE,
        false => Outcome::Retreat(format!("{name} with a pipe at home")),
    }
}

/// Whether a splice(2) that may wait empties a pipe that only its thread can use, as those of `cat` do.
///
/// The kernel here takes home's pipe for a file. It locks the other pipe while it waits for home, so no other user of that
/// could be frozen, and it applies `ulimit -f`. In the other direction it may read through the page cache.
fn has_private_pipe(call: &Call, hooks: &dyn SupervisorHooks) -> bool {
    let [from, from_offset, _, to_offset, _, flags] = call.args;
    let is_plain = from_offset | to_offset == 0 && flags as u32 & libc::SPLICE_F_NONBLOCK == 0;
    if call.nr != libc::SYS_splice || !is_plain || proc::thread_count(call.tid) != 1 {
        return false;
    }
    let name = |pid, fd: i32| proc::link(pid, &format!("fd/{fd}")).ok();
    let Some(pipe) = name(call.tid, from as i32).filter(|name| name.starts_with(b"pipe:")) else {
        return false;
    };
    let has_it = |&pid: &i32| proc::fds(pid).into_iter().any(|fd| name(pid, fd).as_ref() == Some(&pipe));
    proc::limits::of(call.tid, libc::RLIMIT_FSIZE).is_some_and(|(soft, _)| soft == libc::RLIM_INFINITY)
        && hooks.all_guests().into_iter().filter(has_it).eq([call.tid])
}

/// The descriptor from which a call copies, if that is a file of home's whose length the kernel here takes for 0.
fn empty_source(call: &Call) -> Option<i32> {
    let fd = source_of(call);
    let link = std::ffi::CString::new(format!("/proc/{}/fd/{fd}", call.tid)).ok()?;
    let found =
        linux::statx::statx(nix::fcntl::AT_FDCWD, &link, libc::AT_STATX_DONT_SYNC, libc::STATX_SIZE).ok()?;
    (found.stx_size == 0 && of_home(call).any(|other| other == fd)).then_some(fd)
}

/// Whether a call copies from a file that has contents but no length, like those of `/proc`. The kernel here would copy nothing.
fn has_made_up_source(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> bool {
    const BLOCKS_AT: usize = std::mem::offset_of!(libc::statfs, f_blocks);
    let source = empty_source(call).and_then(|fd| look_at(guest, fd as u64).ok());
    source.filter(|open| !open.is_stream).is_some_and(|open| {
        let told = hooks.ask(Question::FileSystem(open.handle));
        told.map_or(true, |told| told.bytes.get(BLOCKS_AT..BLOCKS_AT + 8) == Some(&[0; 8]))
    })
}

/// Has the kernel check its length and its pages of the file from which a call copies, as it does only for read(2). Returns the
/// descriptor, if it is of a plain file of home's.
fn renew_source(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Option<i32> {
    let fd = source_of(call);
    (of_home(call).any(|other| other == fd) && look_at(guest, fd as u64).is_ok_and(|open| !open.is_stream))
        .then_some(())?;
    hooks.view().inspect(|view| view.renew_pages_of(call.tid, fd));
    Some(fd)
}

fn source_of(call: &Call) -> i32 {
    call.args[usize::from(call.nr == libc::SYS_sendfile)] as i32
}

/// Whether a descriptor is known to be no stream. This look costs no request.
fn is_plain(guest: BorrowedFd<'_>, fd: i32, hooks: &dyn SupervisorHooks) -> bool {
    hooks.closes_quietly() && pidfd_getfd(guest, fd).is_ok_and(|file| !descriptors::is_stream(&file))
}

/// Whether [`copy`] or [`splice`] would find nothing to do. They need two further threads and a request, which take longer than the
/// copy of a small file.
pub fn is_ready_to_copy(call: &Call, hooks: &dyn SupervisorHooks, files: &OnHost) -> bool {
    let source = source_of(call);
    let is_target_plain = |fd| table_of(call.tid).is_ok_and(|guest| is_plain(guest.as_fd(), fd, hooks));
    !shared::may_share_an_end(call, files)
        && hooks.has_right_pages(call.tid, source)
        && of_home(call).filter(|&fd| fd != source).all(is_target_plain)
}

/// Decides about sendfile(2) and copy_file_range(2). Programs try these with any input, and go on with read(2) after an
/// error. The kernel here would take a stream of home's for an empty file, and tell them that the input has ended.
pub fn copy(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let source = renew_source(call, guest, hooks);
    let is_unknown = |&fd: &i32| Some(fd) != source && !is_plain(guest, fd, hooks);
    let mut files = of_home(call).filter(is_unknown).map(|fd| look_at(guest, fd as u64));
    let handle = match files.find(|open| !matches!(open, Ok(Open { is_stream: false, .. }))) {
        Some(Ok(stream)) => stream.handle,
        Some(Err(outcome)) => return outcome,
        None if !has_made_up_source(call, guest, hooks) => return Outcome::NATIVE,
        None if call.nr == libc::SYS_copy_file_range => return Outcome::error(Errno::EXDEV),
        None => return Outcome::Retreat(format!("{name} from a file of home's kernel")),
    };
    let is_pipe = || {
        let size = hooks.ask(Question::PipeSize { handle, wanted: None, person: person_of(call.tid) });
        size.is_ok_and(|size| size.result > 0)
    };
    Outcome::error(match call.nr {
        libc::SYS_copy_file_range => Errno::EINVAL,
        _ if !is_pipe() => return Outcome::Retreat(format!("{name} from a terminal or socket at home")),
        _ if call.args[2] != 0 => Errno::ESPIPE,
        _ => Errno::EINVAL,
    })
}

/// Decides about the commands of fcntl(2) that are no locks.
pub fn control(call: &Call, name: &str, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let wanted = match call.args[1] as i32 {
        libc::F_GETPIPE_SZ => None,
        libc::F_SETPIPE_SZ => Some(call.args[2] as i32),
        libc::F_ADD_SEALS if !concerns_home(call) => return Outcome::NATIVE,
        _ => return Outcome::Retreat(name.into()),
    };
    match handle_of(guest, call.args[0]) {
        Ok(handle) => {
            Outcome::of(hooks.ask(Question::PipeSize { handle, wanted, person: person_of(call.tid) }))
        }
        Err(outcome) => outcome,
    }
}
