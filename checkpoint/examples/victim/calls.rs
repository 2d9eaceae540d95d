//! Calls of the C library with their results checked.

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;
use std::io::Error;
use std::mem::zeroed;
use std::ptr::{null, null_mut};

/// The result of a call, or a panic that names it.
#[track_caller]
pub fn ok<T: Into<i64> + Copy>(what: &str, result: T) -> T {
    assert!(result.into() >= 0, "{what}: {}", Error::last_os_error());
    result
}

/// mmap(2) of `pages` pages.
pub fn map(at: usize, pages: usize, prot: i32, flags: i32, fd: i32) -> *mut u8 {
    // SAFETY: without MAP_FIXED nothing that exists is replaced.
    let got = unsafe { libc::mmap(at as *mut _, pages * PAGE, prot, flags, fd, 0) };
    assert_ne!(got, libc::MAP_FAILED, "mmap: {}", Error::last_os_error());
    got.cast()
}

pub const PAGE: usize = 4096;
pub const RW: i32 = libc::PROT_READ | libc::PROT_WRITE;
pub const PRIVATE: i32 = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
pub const SHARED: i32 = libc::MAP_SHARED | libc::MAP_ANONYMOUS;

/// Maps private memory that can be read and written.
pub fn anonymous(pages: usize) -> *mut u8 {
    map(0, pages, RW, PRIVATE, -1)
}

/// The address of a page of a mapping.
pub fn at(base: *mut u8, page: usize) -> *mut u8 {
    base.wrapping_add(page * PAGE)
}

pub fn unmap(at: *mut u8, pages: usize) {
    // SAFETY: a range that the caller has mapped, and uses no more.
    ok("munmap", unsafe { libc::munmap(at.cast(), pages * PAGE) });
}

pub fn protect(at: *mut u8, pages: usize, prot: i32) {
    // SAFETY: a range that the caller has mapped.
    ok("mprotect", unsafe { libc::mprotect(at.cast(), pages * PAGE, prot) });
}

pub fn advise(at: *mut u8, pages: usize, advice: i32) {
    // SAFETY: a range that the caller has mapped, and to which no reference points.
    ok("madvise", unsafe { libc::madvise(at.cast(), pages * PAGE, advice) });
}

/// The flags of the mapping that begins at an address, as `/proc` tells them.
pub fn flags_of(at: *const u8) -> String {
    let text = std::fs::read_to_string("/proc/self/smaps").expect("smaps");
    let start = format!("{:x}-", at as usize);
    let mut lines = text.lines().skip_while(|line| !line.starts_with(&start));
    lines.find_map(|line| line.strip_prefix("VmFlags:")).unwrap_or_default().trim().to_string()
}

/// Writes a pattern that depends on `seed` and the place.
pub fn fill(at: *mut u8, bytes: usize, seed: u64) {
    for word in 0..bytes / 8 {
        // SAFETY: the caller has mapped `bytes` writable bytes there.
        unsafe { at.cast::<u64>().add(word).write_volatile(pattern(seed, word)) };
    }
}

/// Whether the pattern of `seed` is there.
pub fn is_filled(at: *const u8, bytes: usize, seed: u64) -> bool {
    // SAFETY: the caller has mapped `bytes` readable bytes there.
    (0..bytes / 8).all(|word| unsafe { at.cast::<u64>().add(word).read_volatile() } == pattern(seed, word))
}

/// Describes the faults in a range that should have the pattern of `seed`.
pub fn is_wrong(at: *const u8, bytes: usize, seed: u64) -> String {
    // SAFETY: as above.
    let word = |n: usize| unsafe { at.cast::<u64>().add(n).read_volatile() };
    let wrong: Vec<usize> = (0..bytes / 8).filter(|&n| word(n) != pattern(seed, n)).collect();
    let mut pages: Vec<usize> = wrong.iter().map(|n| n * 8 / PAGE).collect();
    pages.dedup();
    let first = wrong.first().copied().unwrap_or(0);
    format!(
        "{at:?}: pages {pages:?} of {}, the first at word {first} with {:x} (seed and word: {:x?}) instead of that of {seed:x}",
        bytes / PAGE,
        word(first),
        whose(word(first))
    )
}

/// Seed and position to which a word of a pattern belongs.
fn whose(word: u64) -> Option<(u64, u64)> {
    /// Inverse of the factor in [`pattern`].
    const INVERSE: u64 = 0xf1de_83e1_9937_733d;
    let of = |word: u64| {
        let product = (word ^ word >> 32).wrapping_mul(INVERSE);
        (product >> 40, product & ((1 << 40) - 1))
    };
    [word, word & !1].into_iter().map(of).find(|&(_, place)| place < 1 << 20)
}

/// One word of the pattern of `seed`. The upper half of the product is mixed into the lower half, or pages would have
/// much in common: as many bytes are to come over a link as were written.
fn pattern(seed: u64, word: usize) -> u64 {
    let product = (seed << 40 ^ word as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (product ^ product >> 32) | 1
}

/// The time on a clock.
pub fn time_on(clock: i32) -> libc::timespec {
    let mut time = millis(0);
    // SAFETY: `time` outlives the call.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time
}

pub fn millis(ms: i64) -> libc::timespec {
    libc::timespec { tv_sec: ms / 1000, tv_nsec: ms % 1000 * 1_000_000 }
}

/// Seconds on CLOCK_MONOTONIC.
pub fn now() -> f64 {
    let time = time_on(libc::CLOCK_MONOTONIC);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

pub fn tid() -> i32 {
    nix::unistd::gettid().as_raw()
}

pub fn pipe(flags: i32) -> [i32; 2] {
    let mut ends = [0; 2];
    // SAFETY: room for two.
    ok("pipe2", unsafe { libc::pipe2(ends.as_mut_ptr(), flags) });
    ends
}

pub fn write(fd: i32, bytes: &[u8]) -> isize {
    // SAFETY: the buffer has the length given.
    unsafe { libc::write(fd, bytes.as_ptr().cast(), bytes.len()) }
}

/// The bytes of one read(2); none after an error.
pub fn read(fd: i32, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    // SAFETY: the buffer has the length given.
    let n = unsafe { libc::read(fd, bytes.as_mut_ptr().cast(), length) };
    bytes.truncate(n.max(0) as usize);
    bytes
}

/// Runs `work` in a child, whose exit status is 0 if `work` returns true.
pub fn fork(work: impl FnOnce() -> bool) -> i32 {
    // SAFETY: no caller has a child take a lock that another thread may hold.
    let child = ok("fork", unsafe { libc::fork() });
    if child == 0 {
        linux::fork::exit_now(i32::from(!work()));
    }
    child
}

/// Waits for the end of a child, and gives its status (wait(2)).
pub fn end_of(child: i32) -> i32 {
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    ok("waitpid", unsafe { libc::waitpid(child, &raw mut status, 0) });
    status
}

pub fn set_of(signals: &[i32]) -> libc::sigset_t {
    // SAFETY: a sigset_t is plain data, made valid by sigemptyset.
    unsafe {
        let mut set = zeroed();
        libc::sigemptyset(&raw mut set);
        for &signal in signals {
            libc::sigaddset(&raw mut set, signal);
        }
        set
    }
}

/// Blocks signals in this thread, and gives their set.
pub fn block(signals: &[i32]) -> libc::sigset_t {
    let set = set_of(signals);
    // SAFETY: `set` outlives the call.
    unsafe { libc::pthread_sigmask(libc::SIG_BLOCK, &raw const set, null_mut()) };
    set
}

/// Takes a signal of the set that is pending, or comes in time.
pub fn take_signal(set: &libc::sigset_t, limit: libc::timespec) -> Option<libc::siginfo_t> {
    // SAFETY: a siginfo_t is plain data; all outlive the call.
    unsafe {
        let mut info = zeroed();
        (libc::sigtimedwait(set, &raw mut info, &raw const limit) > 0).then_some(info)
    }
}

/// Sets the handler of a signal, which runs with the signals of `mask` blocked.
pub fn handle(signal: i32, handler: extern "C" fn(i32), flags: i32, mask: &[i32]) {
    // SAFETY: the action outlives the call; the handlers only count, or their signal is raised outside any lock.
    unsafe {
        let mut action: libc::sigaction = zeroed();
        action.sa_sigaction = handler as usize;
        action.sa_flags = flags;
        action.sa_mask = set_of(mask);
        ok("sigaction", libc::sigaction(signal, &raw const action, null_mut()));
    }
}

pub fn raise(signal: i32) {
    // SAFETY: no pointers.
    unsafe { libc::raise(signal) };
}

/// The alternate signal stack of this thread.
pub fn alternate_stack() -> libc::stack_t {
    let mut stack = libc::stack_t { ss_sp: null_mut(), ss_flags: 0, ss_size: 0 };
    // SAFETY: `stack` outlives the call.
    ok("sigaltstack", unsafe { libc::sigaltstack(null(), &raw mut stack) });
    stack
}

/// The calling thread, for the calls about its CPUs.
pub const THIS_THREAD: Pid = Pid::from_raw(0);

/// Binds this thread to one CPU. False if it may not run there.
pub fn run_on(cpu: usize) -> bool {
    let mut only = CpuSet::new();
    only.set(cpu).and_then(|()| sched_setaffinity(THIS_THREAD, &only)).is_ok()
}

/// prctl(2) with an option that takes no pointer.
pub fn prctl(option: i32, value: u64, more: u64) -> i32 {
    // SAFETY: the callers' options take no pointers.
    unsafe { libc::prctl(option, value, more, 0, 0) }
}

/// The value of a line of the thread's `/proc` status.
pub fn status(key: &str) -> String {
    let text = std::fs::read_to_string("/proc/thread-self/status").expect("status");
    let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    line.unwrap_or_default().trim().to_string()
}
