//! Interval timers and POSIX timers: whether they fire, when, how often, and with which value.

use crate::calls::{block, millis, now, ok, take_signal};
use crate::deadlines::{MILLISECOND, SECOND, set, times};
use crate::{Meeting, fail, same};
use std::mem::zeroed;
use std::ptr::null_mut;

fn create(clock: i32, notify: i32, signal: i32, value: usize) -> libc::timer_t {
    // SAFETY: both structures outlive the call.
    unsafe {
        let mut event: libc::sigevent = zeroed();
        event.sigev_notify = notify;
        event.sigev_signo = signal;
        event.sigev_value.sival_ptr = value as *mut _;
        event.sigev_notify_thread_id = libc::gettid();
        let mut timer: libc::timer_t = null_mut();
        ok("timer_create", libc::timer_create(clock, &raw mut event, &raw mut timer));
        timer
    }
}

pub fn run(meeting: &Meeting) {
    let rt = libc::SIGRTMIN();
    let signals = block(&[libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF, rt + 1, rt + 2, rt + 3]);
    let early = create(libc::CLOCK_MONOTONIC, libc::SIGEV_SIGNAL, rt + 1, 1);
    let once = create(libc::CLOCK_MONOTONIC, libc::SIGEV_SIGNAL, rt + 1, 0x7777_1234_5678);
    let often = create(libc::CLOCK_REALTIME, libc::SIGEV_THREAD_ID, rt + 2, 22);
    let idle = create(libc::CLOCK_BOOTTIME, libc::SIGEV_NONE, 0, 0);
    let busy = create(libc::CLOCK_PROCESS_CPUTIME_ID, libc::SIGEV_SIGNAL, rt + 3, 33);
    // The deletion leaves a gap in the numbers.
    // SAFETY: made above.
    ok("timer_delete", unsafe { libc::timer_delete(early) });
    let begun = now();
    set(once, 0, 4 * SECOND, 0);
    set(often, 0, 3 * SECOND, 200 * MILLISECOND);
    set(idle, 0, 1000 * SECOND, 0);
    set(busy, 0, 200 * MILLISECOND, 0);
    let real = libc::itimerval {
        it_interval: libc::timeval { tv_sec: 0, tv_usec: 0 },
        it_value: libc::timeval { tv_sec: 3, tv_usec: 500_000 },
    };
    // SAFETY: `real` outlives the call.
    ok("setitimer", unsafe { libc::setitimer(libc::ITIMER_REAL, &raw const real, null_mut()) });
    meeting.pause();
    // Frozen time does not count for a timer that was saved with its remainder.
    let (left, interval) = times(often);
    if left > 3 * SECOND || interval != 200 * MILLISECOND {
        fail(&format!("a timer with interval has {left} ns left, interval {interval}"));
    }
    let (left, _) = times(idle);
    if !(900 * SECOND..1000 * SECOND).contains(&left) {
        fail(&format!("a timer without signal has {left} ns left"));
    }
    let mut seen = Vec::new();
    while now() - begun < 120.0 {
        // The CPU-time timer needs some CPU time.
        let busy_until = now() + 0.02;
        while now() < busy_until {}
        if let Some(info) = take_signal(&signals, millis(20)) {
            // SAFETY: the value is plain data, whoever has sent the signal.
            seen.push((info.si_signo, unsafe { info.si_value() }.sival_ptr as usize));
        }
        let enough = |signal: i32, times: usize| seen.iter().filter(|got| got.0 == signal).count() >= times;
        if enough(libc::SIGALRM, 1) && enough(rt + 1, 1) && enough(rt + 2, 3) && enough(rt + 3, 1) {
            break;
        }
    }
    let count = |wanted: (i32, usize)| seen.iter().filter(|&&got| got == wanted).count();
    same("SIGALRM", seen.iter().filter(|got| got.0 == libc::SIGALRM).count(), 1);
    same("a timer's signal", count((rt + 1, 0x7777_1234_5678)), 1);
    same("the CPU timer's signal", count((rt + 3, 33)), 1);
    if count((rt + 2, 22)) < 3 {
        fail(&format!("the timer with interval has fired {} times", count((rt + 2, 22))));
    }
    if now() - begun < 3.9 {
        fail("a timer has fired early");
    }
    // The number that was given back can be used again.
    // SAFETY: made above.
    unsafe { libc::timer_delete(once) };
    create(libc::CLOCK_MONOTONIC, libc::SIGEV_SIGNAL, rt + 1, 1);
}
