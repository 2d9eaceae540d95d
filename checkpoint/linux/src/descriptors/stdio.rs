//! Records which of the standard descriptors were closed at the start of the program.
//!
//! The Rust runtime opens `/dev/null` in place of closed ones before `main`, so that a file that is opened later is not
//! taken for standard output. A program that only executes another one must pass on the descriptors that it got. The
//! loader runs the functions in `.init_array` before the runtime.

use std::os::fd::RawFd;
use std::sync::atomic::{AtomicU8, Ordering};

/// One bit for each standard descriptor that was closed.
static CLOSED: AtomicU8 = AtomicU8::new(0);

#[used]
#[unsafe(link_section = ".init_array")]
static RECORD: extern "C" fn() = record;

extern "C" fn record() {
    for fd in 0..3 {
        // SAFETY: F_GETFD takes any number and changes nothing (fcntl(2)); a closed one gives EBADF.
        if unsafe { libc::fcntl(fd, libc::F_GETFD) } == -1 {
            CLOSED.fetch_or(1 << fd, Ordering::Relaxed);
        }
    }
}

/// Makes the next exec close the descriptors that were closed when the program started. They stay open until then.
pub fn close_again_at_exec() {
    let closed = CLOSED.load(Ordering::Relaxed);
    for fd in (0..3 as RawFd).filter(|fd| closed & (1 << fd) != 0) {
        // SAFETY: sets a flag of the runtime's own `/dev/null`; nobody relies on its being absent.
        unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
    // This keeps the linker from removing the record.
    let _ = std::hint::black_box(&RECORD);
}
