//! System calls that the freeze interrupts: each must end as if nothing had happened.

use crate::calls::{handle, millis, now, pipe, read, set_of, tid, time_on, write};
use crate::{Meeting, fail, join, same, wait_until};
use nix::errno::Errno;
use std::mem::zeroed;
use std::ptr::{null, null_mut};
use std::sync::atomic::{AtomicI32, AtomicU32, Ordering};
use std::thread::JoinHandle;

/// Length of each wait, ms: whole seconds.
pub const WAIT: i64 = 4_000;
/// Longest delay that is not due to the freeze, s: on a busy machine a thread waits for its turn.
const LATE: f64 = 0.3;

pub static UP: AtomicI32 = AtomicI32::new(0);
/// Time in which nothing has run, ms: no time-out may take longer by more than that.
static FROZEN: AtomicI32 = AtomicI32::new(0);
/// Number of looks at the clock whose gaps are in [`FROZEN`].
static LOOKS: AtomicU32 = AtomicU32::new(0);

/// Adds up the gaps in which nothing has run.
pub fn watch_gaps() {
    let mut last = now();
    std::thread::spawn(move || {
        loop {
            std::thread::sleep(std::time::Duration::from_millis(2));
            let time = now();
            let gap = (time - last) * 1000.0;
            if gap > 20.0 {
                FROZEN.fetch_add(gap as i32, Ordering::SeqCst);
            }
            LOOKS.fetch_add(1, Ordering::SeqCst);
            last = time;
        }
    });
}

/// The time on a clock at which a wait that begins at this moment is to end.
pub fn end_on(clock: i32) -> libc::timespec {
    let mut end = time_on(clock);
    end.tv_sec += WAIT / 1000;
    end
}

/// Runs a call in a thread, and checks its duration and its result.
pub fn waits(
    name: &'static str,
    wanted: (i64, i32),
    call: impl FnOnce() -> i64 + Send + 'static,
) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let begun = now();
        UP.fetch_add(1, Ordering::SeqCst);
        let got = call();
        let errno = if got < 0 { Errno::last_raw() } else { 0 };
        let took = now() - begun;
        same(name, (got, errno), wanted);
        // The call may have ended in a gap that is not counted yet. The next look may have begun before that gap.
        let looks = LOOKS.load(Ordering::SeqCst);
        wait_until("the gaps are not watched", || LOOKS.load(Ordering::SeqCst) >= looks + 2);
        let frozen = f64::from(FROZEN.load(Ordering::SeqCst)) / 1000.0;
        let wait = WAIT as f64 / 1000.0;
        if !(wait - 0.003..wait + frozen + LATE).contains(&took) {
            fail(&format!("{name} has taken {took:.3} s, of which {frozen:.3} s were a freeze"));
        }
    })
}

/// Like [`waits`], but the wait only must not end early: its clock goes on while nothing runs, or another thread ends it.
pub fn waits_at_least(
    clock: i32,
    name: &'static str,
    wanted: (i64, i32),
    call: impl FnOnce() -> i64 + Send + 'static,
) -> JoinHandle<()> {
    std::thread::spawn(move || {
        let end = end_on(clock);
        UP.fetch_add(1, Ordering::SeqCst);
        let got = call();
        let errno = if got < 0 { Errno::last_raw() } else { 0 };
        same(name, (got, errno), wanted);
        let time = time_on(clock);
        if (time.tv_sec, time.tv_nsec) < (end.tv_sec, end.tv_nsec) {
            fail(&format!("{name} has ended early"));
        }
    })
}

fn timeouts() -> Vec<JoinHandle<()>> {
    vec![
        waits("nanosleep", (0, 0), || {
            // SAFETY: the time outlives the call; a null remainder is allowed.
            unsafe { libc::nanosleep(&millis(WAIT), null_mut()) }.into()
        }),
        waits("nanosleep with remainder", (0, 0), || {
            let mut left = millis(0);
            // SAFETY: as above.
            unsafe { libc::nanosleep(&millis(WAIT), &raw mut left) }.into()
        }),
        waits("clock_nanosleep to a time", (0, 0), || {
            let end = end_on(libc::CLOCK_MONOTONIC);
            // SAFETY: as above.
            unsafe { libc::clock_nanosleep(libc::CLOCK_MONOTONIC, libc::TIMER_ABSTIME, &end, null_mut()) }
                .into()
        }),
        // SAFETY: as above.
        waits("poll", (0, 0), || unsafe { libc::poll(null_mut(), 0, WAIT as i32) }.into()),
        waits("select", (0, 0), || {
            let mut limit = libc::timeval { tv_sec: WAIT / 1000, tv_usec: WAIT % 1000 * 1000 };
            // SAFETY: as above.
            unsafe { libc::select(0, null_mut(), null_mut(), null_mut(), &raw mut limit) }.into()
        }),
        waits("futex", (-1, libc::ETIMEDOUT), || {
            let word = AtomicU32::new(5);
            // SAFETY: as above.
            unsafe { libc::syscall(libc::SYS_futex, word.as_ptr(), libc::FUTEX_WAIT, 5, &millis(WAIT)) }
        }),
        waits("epoll_wait", (0, 0), || {
            let mut event = libc::epoll_event { events: 0, u64: 0 };
            // SAFETY: as above.
            unsafe {
                let epoll = libc::epoll_create1(0);
                i64::from(libc::epoll_wait(epoll, &raw mut event, 1, WAIT as i32))
            }
        }),
        waits("epoll_pwait2", (0, 0), || {
            let mut event = libc::epoll_event { events: 0, u64: 0 };
            // SAFETY: as above.
            unsafe {
                let epoll = libc::epoll_create1(0);
                libc::syscall(libc::SYS_epoll_pwait2, epoll, &raw mut event, 1, &millis(WAIT), 0, 8)
            }
        }),
        // SAFETY: as above.
        waits("ppoll", (0, 0), || unsafe { libc::ppoll(null_mut(), 0, &millis(WAIT), null()) }.into()),
        waits("pselect", (0, 0), || {
            // SAFETY: as above.
            unsafe { libc::pselect(0, null_mut(), null_mut(), null_mut(), &millis(WAIT), null()) }.into()
        }),
        waits("clock_nanosleep on another clock", (0, 0), || {
            // SAFETY: as above.
            unsafe { libc::clock_nanosleep(libc::CLOCK_BOOTTIME, 0, &millis(WAIT), null_mut()) }.into()
        }),
        waits("futex until a time", (-1, libc::ETIMEDOUT), || {
            let word = AtomicU32::new(5);
            let end = end_on(libc::CLOCK_MONOTONIC);
            // SAFETY: as above.
            unsafe {
                libc::syscall(libc::SYS_futex, word.as_ptr(), libc::FUTEX_WAIT_BITSET, 5, &end, 0, u32::MAX)
            }
        }),
        waits("sigtimedwait", (-1, libc::EAGAIN), || {
            // SAFETY: as above.
            unsafe { libc::sigtimedwait(&set_of(&[libc::SIGUSR1]), null_mut(), &millis(WAIT)) }.into()
        }),
    ]
}

/// Sleeps with a bad address for the remainder. The kernel writes the remainder only when a sleep is interrupted, so
/// the address does no harm until then.
fn sleeps_with_nowhere_to_write() -> JoinHandle<()> {
    std::thread::spawn(|| {
        let begun = now();
        UP.fetch_add(1, Ordering::SeqCst);
        while now() - begun < WAIT as f64 / 1000.0 {
            let clock = libc::CLOCK_MONOTONIC;
            // SAFETY: the time outlives the call; the kernel checks the other address.
            let got = unsafe { libc::clock_nanosleep(clock, 0, &millis(100), std::ptr::dangling_mut()) };
            same("a sleep whose remainder cannot be written", got, 0);
        }
    })
}

/// When all threads are in their calls, pauses for the dump and the restore, and waits until the time of the calls is
/// over.
pub fn pause_while_all_wait(threads: usize, meeting: &Meeting) {
    while UP.load(Ordering::SeqCst) != threads as i32 {
        std::thread::yield_now();
    }
    let begun = now();
    std::thread::sleep(std::time::Duration::from_millis(200));
    meeting.pause();
    while now() - begun < WAIT as f64 / 1000.0 {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
}

pub fn run(meeting: &Meeting) {
    watch_gaps();
    let mut threads = timeouts();
    threads.push(sleeps_with_nowhere_to_write());
    let [reading, writing] = pipe(0);
    threads.push(waits_at_least(libc::CLOCK_MONOTONIC, "read", (5, 0), move || {
        let bytes = read(reading, 5);
        same("what was read", bytes.as_slice(), b"hello");
        bytes.len() as i64
    }));
    pause_while_all_wait(threads.len(), meeting);
    write(writing, b"hello");
    threads.into_iter().for_each(join);
}

/// Result and errno.
type Found = (i64, i32);
/// Name, signal, wanted result, and the call.
type Interrupted = (&'static str, i32, Found, Box<dyn FnOnce() -> Found + Send>);

static HANDLED: AtomicI32 = AtomicI32::new(0);

extern "C" fn handled(_: i32) {
    HANDLED.fetch_add(1, Ordering::SeqCst);
}

/// Sleeps until SIGUSR1 comes, and prints how much of the sleep's time the kernel has counted, ns.
pub fn sleeper(meeting: &Meeting) {
    const SECONDS: i64 = 10_000;
    // SAFETY: the handler only counts.
    unsafe { libc::signal(libc::SIGUSR1, handled as extern "C" fn(i32) as usize) };
    meeting.tell_ready();
    let mut left = millis(0);
    // SAFETY: both times outlive the call.
    let got =
        unsafe { libc::clock_nanosleep(libc::CLOCK_MONOTONIC, 0, &millis(SECONDS * 1000), &raw mut left) };
    same("the sleep, and signals handled", (got, HANDLED.load(Ordering::SeqCst)), (libc::EINTR, 1));
    println!("{}", (SECONDS - left.tv_sec) * 1_000_000_000 - left.tv_nsec);
}

/// Is frozen in calls while signals with handlers are pending. When the process goes on, the kernel repeats or ends
/// each call as the signal's action says.
pub fn with_handlers(meeting: &Meeting) {
    handle(libc::SIGUSR1, handled, 0, &[]);
    handle(libc::SIGUSR2, handled, libc::SA_RESTART, &[]);
    let [reading, writing] = pipe(0);
    let read_one = move || {
        let mut byte = 0u8;
        // SAFETY: room for one.
        let got = unsafe { libc::read(reading, (&raw mut byte).cast(), 1) };
        (got as i64, if got < 0 { Errno::last_raw() } else { 0 })
    };
    let call = |call: fn() -> i64| move || (call(), Errno::last_raw());
    let calls: Vec<Interrupted> = vec![
        ("read", libc::SIGUSR1, (-1, libc::EINTR), Box::new(read_one)),
        ("read, SA_RESTART", libc::SIGUSR2, (1, 0), Box::new(read_one)),
        // SAFETY: no pointers, or null ones that are allowed, or structures that outlive the calls.
        ("pause", libc::SIGUSR1, (-1, libc::EINTR), Box::new(call(|| unsafe { libc::pause() }.into()))),
        (
            "nanosleep, SA_RESTART",
            libc::SIGUSR2,
            (-1, libc::EINTR),
            // SAFETY: as above.
            Box::new(call(|| unsafe { libc::nanosleep(&millis(100_000), null_mut()) }.into())),
        ),
        (
            "poll, SA_RESTART",
            libc::SIGUSR2,
            (-1, libc::EINTR),
            // SAFETY: as above.
            Box::new(call(|| unsafe { libc::poll(null_mut(), 0, 100_000) }.into())),
        ),
        (
            "epoll_wait, SA_RESTART",
            libc::SIGUSR2,
            (-1, libc::EINTR),
            Box::new(call(|| {
                let mut event = libc::epoll_event { events: 0, u64: 0 };
                // SAFETY: as above.
                unsafe { libc::epoll_wait(libc::epoll_create1(0), &raw mut event, 1, 100_000) }.into()
            })),
        ),
        (
            "sigsuspend",
            libc::SIGUSR1,
            (-1, libc::EINTR),
            Box::new(call(|| {
                // SAFETY: as above.
                unsafe {
                    let mut set: libc::sigset_t = zeroed();
                    libc::sigfillset(&raw mut set);
                    libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, null_mut());
                    libc::sigdelset(&raw mut set, libc::SIGUSR1);
                    let got = libc::sigsuspend(&raw const set);
                    let code = Errno::last_raw();
                    let mut after: libc::sigset_t = zeroed();
                    libc::pthread_sigmask(libc::SIG_SETMASK, null(), &raw mut after);
                    same("blocked after sigsuspend", libc::sigismember(&raw const after, libc::SIGUSR1), 1);
                    Errno::set_raw(code);
                    got.into()
                }
            })),
        ),
    ];
    let count = calls.len() as i32;
    let threads: Vec<_> = calls
        .into_iter()
        .map(|(name, signal, wanted, call)| {
            let (tell, hear) = std::sync::mpsc::channel();
            let thread = std::thread::spawn(move || {
                tell.send(tid()).expect("told");
                same(name, call(), wanted);
            });
            (hear.recv().expect("a TID"), signal, thread)
        })
        .collect();
    for (tid, _, _) in &threads {
        let stat = || std::fs::read_to_string(format!("/proc/self/task/{tid}/stat")).expect("stat");
        wait_until("a thread is not in its call", || stat().contains(") S "));
    }
    let list: Vec<String> = threads.iter().map(|(tid, signal, _)| format!("{tid} {signal}")).collect();
    std::fs::write(meeting.dir.join("threads"), list.join("\n")).expect("written");
    meeting.pause();
    wait_until("a handler has not run", || HANDLED.load(Ordering::SeqCst) >= count);
    std::thread::sleep(std::time::Duration::from_millis(200));
    write(writing, b"x");
    for (_, _, thread) in threads {
        join(thread);
    }
    same("signals handled", HANDLED.load(Ordering::SeqCst), count);
}
