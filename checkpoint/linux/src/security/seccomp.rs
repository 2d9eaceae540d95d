//! User notifications of seccomp(2), seen from the supervisor.
//!
//! A filtered call waits in the kernel until its notification is answered. A signal, a freeze or a death ends the wait
//! without an answer. Then the call is repeated, or not (`seccomp_do_user_notification`, kernel/seccomp.c).

use nix::errno::Errno;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

/// `SECCOMP_SET_MODE_FILTER`.
pub const SET_MODE_FILTER: u64 = 1;
/// `SECCOMP_FILTER_FLAG_TSYNC`: the filter applies to all threads.
pub const FLAG_TSYNC: u64 = 1;
/// `SECCOMP_FILTER_FLAG_SPEC_ALLOW`: memory accesses of a filtered process do not become slower.
pub const FLAG_SPEC_ALLOW: u64 = 4;
/// `SECCOMP_FILTER_FLAG_NEW_LISTENER`: the call returns a descriptor for notifications.
pub const FLAG_NEW_LISTENER: u64 = 8;
/// `SECCOMP_FILTER_FLAG_TSYNC_ESRCH`: needed to combine [`FLAG_TSYNC`] and [`FLAG_NEW_LISTENER`].
pub const FLAG_TSYNC_ESRCH: u64 = 16;

/// `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV` (5.19): once its notification is received, a call waits on through signals
/// that do not kill. A tracer's interrupt does not end the wait either: see [`Answer::Repeat`].
pub const FLAG_WAIT_KILLABLE: u64 = 32;

/// `AUDIT_ARCH_X86_64`.
pub const ARCH_X86_64: u32 = 0xc000_003e;

const IOCTL_RECV: libc::c_ulong = 0xc050_2100;
const IOCTL_SEND: libc::c_ulong = 0xc018_2101;
const IOCTL_ID_VALID: libc::c_ulong = 0x4008_2102;
/// `SECCOMP_IOCTL_NOTIF_SET_FLAGS`.
const IOCTL_SET_FLAGS: libc::c_ulong = 0x4008_2104;
/// `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`.
const SYNC_WAKE_UP: u64 = 1;
const CONTINUE: u32 = 1;

/// `struct seccomp_notif`, with its `struct seccomp_data` laid out.
#[repr(C)]
#[derive(Default)]
struct Notification {
    id: u64,
    pid: u32,
    flags: u32,
    nr: i32,
    arch: u32,
    instruction_pointer: u64,
    args: [u64; 6],
}
const _: () = assert!(size_of::<Notification>() == 80);

/// `struct seccomp_notif_resp`.
#[repr(C)]
struct Response {
    id: u64,
    val: i64,
    error: i32,
    flags: u32,
}
const _: () = assert!(size_of::<Response>() == 24);

/// A system call that waits for an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Call {
    /// Number of the notification.
    pub id: u64,
    /// TID of the calling thread in the receiver's PID namespace.
    pub tid: i32,
    /// The number of the system call.
    pub nr: i64,
    /// Architecture that defines the call's number (`AUDIT_ARCH_*`).
    pub arch: u32,
    /// Arguments of the system call.
    pub args: [u64; 6],
    /// The address behind the `syscall` instruction.
    pub behind: u64,
}

/// An answer, which ends a waiting call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The call returns this result.
    Value(i64),
    /// The call returns this error.
    Error(Errno),
    /// The kernel executes the call after all.
    Continue,
    /// The thread makes the call again (`ERESTARTNOINTR`). This is only for a thread that its tracer has interrupted,
    /// and that has not stopped yet. On the way to that stop, the kernel arranges the repetition. Any other thread
    /// would see a strange error.
    Repeat,
    /// A signal ends the call (`ERESTARTSYS`): if its handler has `SA_RESTART`, the thread makes the call again,
    /// otherwise it gets `EINTR`. Only for a thread that has such a signal.
    Interrupted,
    /// Like [`Answer::Interrupted`], for a call that is never made again after a handler (`ERESTARTNOHAND`).
    InterruptedForGood,
}

/// Receives the next notification, and waits for one if there is none. `ENOENT`: the call went away meanwhile, and the
/// caller should ask again.
pub fn receive(listener: BorrowedFd<'_>) -> Result<Call, Errno> {
    // The kernel demands a structure of zeros.
    let mut got = Notification::default();
    // SAFETY: the request fills a `struct seccomp_notif`, which `got` is, and which outlives it.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_RECV, &raw mut got) })?;
    Ok(Call {
        id: got.id,
        tid: got.pid as i32,
        nr: got.nr.into(),
        arch: got.arch,
        args: got.args,
        behind: got.instruction_pointer,
    })
}

/// Makes a notifying thread go to sleep before the supervisor is woken, on the same CPU. So the notification is
/// received sooner, and only until then a signal can end the call with `EINTR`. Kernels before 6.6 answer `EINVAL`
/// (`ENOTTY` on some).
pub fn wake_in_turn(listener: BorrowedFd<'_>) -> Result<(), Errno> {
    // SAFETY: the request takes a number.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_SET_FLAGS, SYNC_WAKE_UP) }).map(drop)
}

/// Answers a waiting call. `ENOENT`: the wait has ended by itself.
pub fn answer(listener: BorrowedFd<'_>, id: u64, answer: Answer) -> Result<(), Errno> {
    let (val, error, flags) = match answer {
        Answer::Value(val) => (val, 0, 0),
        Answer::Error(errno) => (0, -(errno as i32), 0),
        Answer::Continue => (0, 0, CONTINUE),
        Answer::Repeat => (0, -513, 0),
        Answer::Interrupted => (0, -512, 0),
        Answer::InterruptedForGood => (0, -514, 0),
    };
    let response = Response { id, val, error, flags };
    // SAFETY: the request reads a `struct seccomp_notif_resp`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_SEND, &raw const response) }).map(drop)
}

/// Ends a waiting call with a new descriptor of `file` as its result (`SECCOMP_IOCTL_NOTIF_ADDFD`). After an error such
/// as `EMFILE`, the call still waits.
pub fn answer_with_file(
    listener: BorrowedFd<'_>,
    id: u64,
    file: BorrowedFd<'_>,
    cloexec: bool,
) -> Result<(), Errno> {
    add_file(listener, id, file, (libc::SECCOMP_ADDFD_FLAG_SEND, 0), cloexec).map(drop)
}

/// Gives a waiting call's thread a new descriptor of `file`, and returns its number. The call still waits, so the thread's
/// close is the file's last.
pub fn hand_over(listener: BorrowedFd<'_>, id: u64, file: OwnedFd, cloexec: bool) -> Result<i32, Errno> {
    add_file(listener, id, file.as_fd(), (0, 0), cloexec)
}

/// Puts `file` in the place of the descriptor `fd` of a waiting call's thread, as dup3(2) would. The call still waits.
pub fn replace_file(
    listener: BorrowedFd<'_>,
    id: u64,
    file: BorrowedFd<'_>,
    fd: u32,
    cloexec: bool,
) -> Result<(), Errno> {
    add_file(listener, id, file, (libc::SECCOMP_ADDFD_FLAG_SETFD, fd), cloexec).map(drop)
}

/// Makes sure that a waiting call gets its answer. Before Linux 6.18, a signal or a tracer's stop that crosses the answer has
/// the kernel drop it and repeat the call (`should_sleep_killable`, kernel/seccomp.c). A thread that has been woken once sleeps
/// on in a way that only a kill ends, so it is woken for a descriptor that it cannot take.
pub fn deepen_sleep(listener: BorrowedFd<'_>, id: u64) {
    // No limit of descriptors allows this number.
    while replace_file(listener, id, listener, i32::MAX as u32, false) == Err(Errno::EINTR) {}
}

fn add_file(
    listener: BorrowedFd<'_>,
    id: u64,
    file: BorrowedFd<'_>,
    (flags, newfd): (libc::c_ulong, u32),
    cloexec: bool,
) -> Result<i32, Errno> {
    const IOCTL_ADDFD: libc::c_ulong = 0x4018_2103;
    let (flags, srcfd) = (flags as u32, file.as_raw_fd() as u32);
    let newfd_flags = if cloexec { libc::O_CLOEXEC as u32 } else { 0 };
    let request = libc::seccomp_notif_addfd { id, flags, srcfd, newfd, newfd_flags };
    // SAFETY: the request reads a `struct seccomp_notif_addfd`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_ADDFD, &raw const request) })
}

/// Whether a call still waits. Only then does memory that was read before belong to this call.
pub fn is_waiting(listener: BorrowedFd<'_>, id: u64) -> bool {
    // SAFETY: the request reads a 64-bit number, which outlives the call.
    unsafe { libc::ioctl(listener.as_raw_fd(), IOCTL_ID_VALID, &raw const id) == 0 }
}
