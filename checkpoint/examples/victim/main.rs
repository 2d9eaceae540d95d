//! A process that is saved and restored, and then checks itself. Each case covers one kernel feature.
//!
//! `victim CASE DIR` prepares the case, makes `DIR/ready`, waits for `DIR/go`, checks, prints a line `PASS CASE`, and
//! exits with 0. A failed check is printed as `FAIL …`, and the exit status is 1. Cases `busy-…` never rest, and check
//! themselves when they are let go. Cases `threads-N`, `mappings-N`, `processes-N` have N of these.
//! `victim exec PROGRAM ARG…` runs a program with nothing but the standard streams open.
//!
//! The program calls the C library directly: what is under test is what the kernel does for it.

mod busy;
mod calls;
mod clocks;
mod deadlines;
mod files;
mod identity;
mod memory;
mod restart;
mod scale;
mod seccomp;
mod shares;
mod signals;
mod threads;
mod timers;
mod traits;
mod waits;

use memory::{aio, huge_pages, pkeys, stacks};
use std::ffi::CString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use threads::{futexes, inheritance, schedules};

/// The directory in which the test and this process leave each other messages.
pub struct Meeting {
    pub dir: PathBuf,
}

impl Meeting {
    pub fn tell_ready(&self) {
        std::fs::write(self.dir.join("ready"), b"").expect("tells that it is ready");
    }

    /// Tells the test that all is prepared, and returns when the test lets this process go on.
    pub fn pause(&self) {
        self.tell_ready();
        self.await_go();
    }

    pub fn await_go(&self) {
        wait_until("nobody lets us go", || self.dir.join("go").exists());
    }
}

/// Waits for a condition. The limit only ends a process whose test has failed.
pub fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_mins(5);
    while !holds() {
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

static FAILURES: AtomicU32 = AtomicU32::new(0);

/// Notes a failed check; the others go on.
pub fn fail(what: &str) {
    println!("FAIL {what}");
    FAILURES.fetch_add(1, Ordering::SeqCst);
}

/// Compares two values, and notes a difference as a failed check.
pub fn same<T: PartialEq + std::fmt::Debug>(what: &str, found: T, wanted: T) {
    if found != wanted {
        fail(&format!("{what}: {found:?} instead of {wanted:?}"));
    }
}

/// Compares two lists, element by element.
pub fn same_each<T: PartialEq + std::fmt::Debug>(what: &str, found: Vec<T>, wanted: Vec<T>) {
    found.into_iter().zip(wanted).for_each(|(found, wanted)| same(what, found, wanted));
}

/// Waits for the end of a thread, and notes a panic as a failed check.
pub fn join(thread: std::thread::JoinHandle<()>) {
    if thread.join().is_err() {
        fail("a thread has panicked");
    }
}

fn main() {
    // The process that has started this one may have left descriptors open that no image can hold.
    // SAFETY: nothing of this program is open beyond the standard streams yet.
    unsafe { libc::close_range(3, u32::MAX, 0) };
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let case = arguments.first().and_then(|text| text.to_str()).unwrap_or_default().to_string();
    if case == "exec" {
        let strings: Vec<CString> = arguments[1..]
            .iter()
            .map(|text| CString::new(text.clone().into_vec()).expect("no NUL in arguments"))
            .collect();
        let mut pointers: Vec<_> = strings.iter().map(|text| text.as_ptr()).collect();
        pointers.push(std::ptr::null());
        // SAFETY: NUL-terminated strings and a NULL-terminated array that outlive the call.
        unsafe { libc::execvp(pointers[0], pointers.as_ptr()) };
        panic!("cannot run {strings:?}: {}", std::io::Error::last_os_error());
    }
    let meeting = Meeting { dir: PathBuf::from(arguments.get(1).expect("usage: victim CASE DIR")) };
    match case.as_str() {
        "memory" => memory::run(&meeting),
        "huge-pages" => huge_pages::run(&meeting),
        "huge-family" => huge_pages::family(&meeting),
        "huge-unreserved" => huge_pages::unreserved(&meeting),
        "huge-gigabyte" => huge_pages::gigabyte(&meeting),
        "aio" => aio::run(&meeting),
        "aio-busy" => aio::busy(&meeting),
        "aio-family" => aio::family(&meeting),
        "aio-submitting" => aio::submitting(&meeting),
        "aio-in-flight" => aio::in_flight(&meeting),
        "pkeys" => pkeys::run(&meeting, false),
        "pkeys-family" => pkeys::run(&meeting, true),
        "stacks" => stacks::run(&meeting),
        "traits" => traits::run(&meeting),
        "threads" => threads::run(&meeting),
        "schedules" => schedules::run(&meeting),
        "heirs" => inheritance::run(&meeting, false),
        "heirs-of-another" => inheritance::run(&meeting, true),
        "futexes" => futexes::run(&meeting),
        "membarrier" => threads::membarrier(&meeting),
        "signals" => signals::run(&meeting),
        "altstack" => signals::on_alternate_stack(&meeting),
        "timers" => timers::run(&meeting),
        "clocks" => clocks::run(&meeting),
        "deadlines" => deadlines::run(&meeting),
        "files" => files::run(&meeting),
        "identity" => identity::run(&meeting, false),
        "nobody" => identity::run(&meeting, true),
        "filters" => seccomp::filters(&meeting),
        "strict" => seccomp::strict(&meeting),
        "thread-credentials" => seccomp::credentials(&meeting),
        "shares" => shares::processes(&meeting),
        "apart" => shares::apart(&meeting),
        "leaderless" => shares::leaderless(&meeting),
        "waits" => waits::run(&meeting),
        "cpu-sleep" => waits::on_cpu_time(&meeting),
        "restart" => restart::run(&meeting),
        "sleeper" => restart::sleeper(&meeting),
        "handlers" => restart::with_handlers(&meeting),
        other if busy::run(other, &meeting) => {}
        other if scale::run(other, &meeting) => {}
        other => panic!("there is no case {other}"),
    }
    if FAILURES.load(Ordering::SeqCst) > 0 {
        std::process::exit(1);
    }
    println!("PASS {case}");
}
