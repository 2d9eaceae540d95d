//! Masks, actions, pending signals and their order, and a handler on an alternate stack.

use crate::calls::{alternate_stack, block, fill, handle, is_filled, millis, ok, raise, set_of, take_signal};
use crate::{Meeting, fail, same};
use std::mem::zeroed;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering};

static SEEN: AtomicI32 = AtomicI32::new(0);

extern "C" fn count(_signal: i32) {
    SEEN.fetch_add(1, Ordering::SeqCst);
}

fn action(signal: i32) -> (usize, i32, bool) {
    // SAFETY: asks only.
    unsafe {
        let mut action: libc::sigaction = zeroed();
        ok("sigaction", libc::sigaction(signal, std::ptr::null(), &raw mut action));
        (
            action.sa_sigaction,
            action.sa_flags,
            libc::sigismember(&raw const action.sa_mask, libc::SIGHUP) == 1,
        )
    }
}

fn queue(signal: i32, value: usize) {
    let value = libc::sigval { sival_ptr: value as *mut _ };
    // SAFETY: to ourselves.
    ok("sigqueue", unsafe { libc::sigqueue(libc::getpid(), signal, value) });
}

/// Takes a pending signal: number, code, value, sender.
fn take(signals: &[i32]) -> Option<(i32, i32, usize, i32)> {
    let info = take_signal(&set_of(signals), millis(0))?;
    // SAFETY: the fields read are those of queued signals.
    Some(unsafe { (info.si_signo, info.si_code, info.si_value().sival_ptr as usize, info.si_pid()) })
}

pub fn run(meeting: &Meeting) {
    let (first, second) = (libc::SIGRTMIN() + 1, libc::SIGRTMIN() + 2);
    block(&[first, second, libc::SIGTERM, libc::SIGUSR2]);
    handle(libc::SIGUSR1, count, libc::SA_RESTART | libc::SA_NODEFER, &[libc::SIGHUP]);
    handle(libc::SIGUSR2, count, 0, &[libc::SIGHUP]);
    // SAFETY: ignoring has no handler.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
    for n in 0..40 {
        queue(if n % 2 == 0 { first } else { second }, n + 100);
    }
    // SAFETY: to ourselves: on the process, and on this thread.
    unsafe {
        libc::kill(libc::getpid(), libc::SIGTERM);
        libc::pthread_kill(libc::pthread_self(), libc::SIGUSR2);
    }
    let before = [libc::SIGUSR1, libc::SIGUSR2, libc::SIGPIPE, libc::SIGHUP].map(action);
    let pid = std::process::id() as i32;
    meeting.pause();
    same("actions", [libc::SIGUSR1, libc::SIGUSR2, libc::SIGPIPE, libc::SIGHUP].map(action), before);
    for (signal, offset) in [(first, 0), (second, 1)] {
        for n in 0..20 {
            same(
                "a queued signal",
                take(&[signal]),
                Some((signal, libc::SI_QUEUE, 100 + 2 * n + offset, pid)),
            );
        }
    }
    same("nothing more", take(&[first, second]), None);
    same("SIGTERM", take(&[libc::SIGTERM]).map(|got| (got.0, got.1, got.3)), Some((15, libc::SI_USER, pid)));
    same("no handler has run", SEEN.load(Ordering::SeqCst), 0);
    let open = set_of(&[libc::SIGUSR2]);
    // SAFETY: `open` outlives the call.
    unsafe { libc::pthread_sigmask(libc::SIG_UNBLOCK, &raw const open, null_mut()) };
    same("one handler has run", SEEN.load(Ordering::SeqCst), 1);
    raise(libc::SIGUSR1);
    same("two handlers have run", SEEN.load(Ordering::SeqCst), 2);
}

static MEETING: AtomicUsize = AtomicUsize::new(0);

extern "C" fn on_stack(_signal: i32) {
    let meeting = MEETING.load(Ordering::SeqCst) as *const Meeting;
    let mut room = [0u64; 1024];
    fill(room.as_mut_ptr().cast(), 8192, 3);
    // SAFETY: raised by ourselves outside any lock, and the meeting outlives it.
    unsafe { (*meeting).pause() };
    if !is_filled(room.as_ptr().cast(), 8192, 3) {
        fail("the alternate stack's contents");
    }
    same("on the alternate stack", alternate_stack().ss_flags, libc::SS_ONSTACK);
    SEEN.fetch_add(10, Ordering::SeqCst);
}

pub fn on_alternate_stack(meeting: &Meeting) {
    MEETING.store(std::ptr::from_ref(meeting) as usize, Ordering::SeqCst);
    let mut room = vec![0u8; 256 << 10];
    let at = room.as_mut_ptr();
    let stack = libc::stack_t { ss_sp: at.cast(), ss_flags: 0, ss_size: room.len() };
    // SAFETY: the stack outlives its use.
    ok("sigaltstack", unsafe { libc::sigaltstack(&raw const stack, null_mut()) });
    handle(libc::SIGUSR1, on_stack, libc::SA_ONSTACK, &[]);
    raise(libc::SIGUSR1);
    let found = alternate_stack();
    same("the alternate stack", (found.ss_sp.cast(), found.ss_size, found.ss_flags), (at, 256 << 10, 0));
    same("the handler has returned", SEEN.load(Ordering::SeqCst), 10);
    handle(libc::SIGUSR2, count, libc::SA_ONSTACK, &[libc::SIGHUP]);
    raise(libc::SIGUSR2);
    same("and runs again", SEEN.load(Ordering::SeqCst), 11);
}
