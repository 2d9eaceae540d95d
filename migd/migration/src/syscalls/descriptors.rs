//! Calls that are native for pipes and memory of the host, and concern home if a descriptor is one of its files:
//! splice(2) and its like, capacities of pipes, seals.

use super::{Outcome, SupervisorHooks, device, person_of, shared_files, table_of};
use crate::messages::session::Question;
use linux::apart;
use linux::fd::{copy_of, pidfd_getfd};
use linux::seccomp::{self, Answer, Call};
use linux::{file_identity, proc};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// An open file of home's.
pub struct Open {
    pub handle: u64,
    /// The file is a pipe or a terminal.
    pub is_stream: bool,
}

/// Calls `act` with a copy of a guest's descriptor.
pub fn with_copy<T: Send>(
    guest: BorrowedFd<'_>,
    descriptor: u64,
    act: impl FnOnce(&OwnedFd) -> Result<T, Errno> + Send,
) -> Result<T, Errno> {
    // Questions about the copy and its closing are requests that this process serves itself.
    apart::ask(|| {
        let guest = copy_of(std::process::id() as i32, guest.as_raw_fd())?;
        act(&pidfd_getfd(guest.as_fd(), descriptor as i32)?)
    })
}

/// The open file behind a guest's descriptor, or the outcome of a call that does not concern home.
pub fn look_at(guest: BorrowedFd<'_>, descriptor: u64) -> Result<Open, Outcome> {
    let found = with_copy(guest, descriptor, |file| {
        let handle = homefs::handle_of(file.as_fd()).map_err(|_| Errno::ENOTTY)?;
        Ok(Open { handle, is_stream: device::is_stream(file) })
    });
    found.map_err(|errno| match errno {
        // This process has reached its own limit of open files.
        Errno::EMFILE | Errno::ENFILE => Outcome::Again,
        _ => Outcome::NATIVE,
    })
}

/// Ends a call with a new descriptor of the handle that has this path. The `flags` are those of open(2).
pub fn give(call: &Call, listener: BorrowedFd<'_>, handle: &[u8], flags: i32) -> Result<(), Errno> {
    with_opened(call, listener, handle, flags, &|listener, file| {
        seccomp::answer_with_file(listener, call.id, file, flags & libc::O_CLOEXEC != 0)
    })
}

/// Like [`give`], but the new descriptor takes the place of the call's first argument, and the call still waits.
pub fn replace(call: &Call, listener: BorrowedFd<'_>, handle: &[u8], flags: i32) -> Result<(), Errno> {
    with_opened(call, listener, handle, flags, &|listener, file| {
        seccomp::replace_file(listener, call.id, file, call.args[0] as u32, flags & libc::O_CLOEXEC != 0)
    })
}

fn with_opened(
    call: &Call,
    listener: BorrowedFd<'_>,
    handle: &[u8],
    flags: i32,
    act: &(dyn Fn(BorrowedFd<'_>, BorrowedFd<'_>) -> Result<(), Errno> + Sync),
) -> Result<(), Errno> {
    let path = [format!("/proc/{}/root", call.tid).as_bytes(), handle].concat();
    apart::ask(|| {
        let listener = copy_of(std::process::id() as i32, listener.as_raw_fd())?;
        let file = open(path.as_slice(), OFlag::from_bits_retain(flags) | OFlag::O_CLOEXEC, Mode::empty())?;
        act(listener.as_fd(), file.as_fd())
    })
}

/// Home's handle of a guest's descriptor, like [`look_at`].
pub fn handle_of(guest: BorrowedFd<'_>, descriptor: u64) -> Result<u64, Outcome> {
    look_at(guest, descriptor).map(|open| open.handle)
}

/// The descriptors among the arguments of a call that are files of home's.
fn of_home(call: &Call) -> impl Iterator<Item = i32> {
    let places: &[usize] = match call.nr {
        libc::SYS_mmap => &[4],
        libc::SYS_splice | libc::SYS_copy_file_range => &[0, 2],
        libc::SYS_sendfile => &[1],
        libc::SYS_tee => &[0, 1],
        _ => &[0],
    };
    let device = |link: &str| {
        file_identity::of(Path::new(&format!("/proc/{}/{link}", call.tid))).ok().map(|found| found.dev)
    };
    let home = device("root");
    places.iter().map(|&place| call.args[place] as i32).filter(move |fd| device(&format!("fd/{fd}")) == home)
}

/// Whether a call names a file of home's. Nobody is asked for that.
pub fn concerns_home(call: &Call) -> bool {
    of_home(call).next().is_some()
}

/// The inode number behind a thread's descriptor. Nobody is asked for that.
pub fn inode_of(tid: i32, fd: i32) -> Option<u64> {
    file_identity::of(format!("/proc/{tid}/fd/{fd}").as_ref()).ok().map(|found| found.ino)
}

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
    let limits = proc::read(call.tid, "limits").unwrap_or_default();
    let is_free = |line: &str| {
        line.strip_prefix("Max file size").is_some_and(|soft| soft.trim_start().starts_with("unlimited"))
    };
    String::from_utf8_lossy(&limits).lines().any(is_free)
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
    hooks.closes_quietly() && pidfd_getfd(guest, fd).is_ok_and(|file| !device::is_stream(&file))
}

/// Whether [`copy`] or [`splice`] would find nothing to do. They need two further threads and a request, which take longer than the
/// copy of a small file.
pub fn is_ready_to_copy(call: &Call, hooks: &dyn SupervisorHooks) -> bool {
    let source = source_of(call);
    let is_target_plain = |fd| table_of(call.tid).is_ok_and(|guest| is_plain(guest.as_fd(), fd, hooks));
    !shared_files::may_share_an_end(call, hooks)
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
        None if call.nr == libc::SYS_copy_file_range => return Outcome::Answer(Answer::Error(Errno::EXDEV)),
        None => return Outcome::Retreat(format!("{name} from a file of home's kernel")),
    };
    let is_pipe = || {
        let size = hooks.ask(Question::PipeSize { handle, wanted: None, person: person_of(call.tid) });
        size.is_ok_and(|size| size.result > 0)
    };
    Outcome::Answer(Answer::Error(match call.nr {
        libc::SYS_copy_file_range => Errno::EINVAL,
        _ if !is_pipe() => return Outcome::Retreat(format!("{name} from a terminal or socket at home")),
        _ if call.args[2] != 0 => Errno::ESPIPE,
        _ => Errno::EINVAL,
    }))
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
