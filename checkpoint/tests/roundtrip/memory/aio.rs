//! Asynchronous I/O contexts (io_setup(2)): they are saved with the events that nobody has taken, and only if no
//! request is in flight.

use crate::common::wait::{tracer, until};
use crate::harness::{Case, can_run, descendants, migckpt};
use crate::victims::{survives_saved, survives_times};
use checkpoint::image::{Backing, ContextImage, ProcessImage, Vma};
use checkpoint::inspect::{Rules, inspect};
use linux::wait::kill;
use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Saves a process without ending it. An error holds the text of a refusal.
fn left_running(case: &Case, pid: i32) -> Result<(), String> {
    let (code, said) = case.try_save(pid, &["--leave-running"]);
    assert!(matches!(code, Some(0 | 4)) && !said.contains("panicked"), "{code:?}: {said}");
    if code == Some(0) { Ok(()) } else { Err(said) }
}

#[test]
fn contexts() {
    survives_times("aio", 2);
}

#[test]
fn contexts_of_a_family() {
    survives_saved("aio-family", 2, &["--tree"]);
}

/// The victim compares heads, tails and events with what they were before, and the number of requests for which there
/// is room.
#[test]
fn a_look_at_contexts_leaves_no_trace() {
    let Some(case) = Case::begin() else { return };
    let running = case.start_victim("aio");
    let allowed = || {
        let status = fs::read_to_string(format!("/proc/{}/status", running.pid())).expect("status");
        status.lines().find(|line| line.starts_with("Cpus_allowed:")).map(str::to_string)
    };
    let before = allowed();
    for _ in 0..20 {
        assert_eq!(left_running(&case, running.pid()), Ok(()));
    }
    assert_eq!(allowed(), before);
    case.passes(running, "aio");
}

/// Requests that are in flight when the process is stopped are finished before it is saved.
#[test]
fn direct_requests_under_way() {
    let Some(case) = Case::begin() else { return };
    let running = case.start_victim("aio-busy");
    for _ in 0..20 {
        assert_eq!(left_running(&case, running.pid()), Ok(()));
    }
    case.passes(running, "aio-busy");
    survives_times("aio-busy", 3);
}

/// Whether a poll of an eventfd stays in flight through a dump.
fn can_poll() -> bool {
    if linux::kernel::version() < (6, 5) {
        skips::skip_this("before Linux 6.5 a dump wakes whoever polls an eventfd");
        return false;
    }
    can_run()
}

#[test]
fn requests_in_flight() {
    if !can_poll() {
        return;
    }
    let case = Case::new();
    let running = case.start_victim("aio-in-flight");
    for _ in 0..2 {
        let said = left_running(&case, running.pid()).expect_err("one is in flight");
        let named = "an asynchronous I/O context with requests in flight (1 or less)";
        assert!(said.contains(named) && said.contains("it runs on as before"), "{said}");
    }
    case.go();
    case.await_file("idle");
    assert_eq!(left_running(&case, running.pid()), Ok(()));
    fs::write(case.path("end"), b"").expect("lets it end");
    case.passes(running, "aio-in-flight");
}

/// The thread's call would end with EINTR, so the process is not stopped.
#[test]
fn a_request_that_is_being_submitted() {
    let Some(case) = Case::begin() else { return };
    let running = case.start_victim("aio-submitting");
    let submits = |tid: i32| linux::proc::waits_in(tid, &[libc::SYS_io_submit]);
    until("the call", || linux::proc::tids(running.pid()).expect("threads").into_iter().any(submits));
    let said = left_running(&case, running.pid()).expect_err("a thread waits");
    assert!(said.contains("waits in io_submit(2)") && said.contains("it was not stopped"), "{said}");
    case.passes(running, "aio-submitting");
}

/// The header of `struct aio_ring` up to the events, from the first ring of a process.
fn ends(pid: i32) -> [u8; 16] {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps");
    let line = maps.lines().find(|line| line.contains("/[aio]")).expect("a ring");
    let start = u64::from_str_radix(line.split_once('-').expect("a range").0, 16).expect("an address");
    let mut bytes = [0; 16];
    let memory = fs::File::open(format!("/proc/{pid}/mem")).expect("its memory");
    memory.read_exact_at(&mut bytes, start).expect("the ring");
    bytes
}

/// The dump is killed while it waits for requests in flight, when the ring is full of other requests.
#[test]
fn whoever_looks_at_contexts_is_killed() {
    if !can_poll() {
        return;
    }
    let case = Case::new();
    let running = case.start_victim("aio-in-flight");
    let pid = running.pid();
    let state = || {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
        let line = |key: &str| status.lines().find(|line| line.starts_with(key)).map(str::to_string);
        let open = fs::read_dir(format!("/proc/{pid}/fd")).expect("its files").count();
        let mapped = fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps");
        (ends(pid), line("Cpus_allowed:"), open, mapped)
    };
    let before = state();
    // On a busy machine, a dump may give up before this thread has its turn.
    let mut kills = 0;
    until("five dumps to be killed", || {
        let mut dump = migckpt();
        dump.args(["dump", &pid.to_string(), "--to"]).arg(case.path("img")).stderr(Stdio::null());
        let mut dump = dump.spawn().expect("runs");
        while ends(pid) == before.0 && dump.try_wait().expect("waits").is_none() {}
        std::thread::sleep(Duration::from_millis(2));
        // The tracer is killed. Its parent makes the process whole.
        let tracer = tracer(pid).filter(|&tracer| tracer != 0);
        kills += usize::from(tracer.is_some_and(|tracer| kill(tracer, libc::SIGKILL).is_ok()));
        dump.wait().expect("waits");
        assert_eq!(state(), before);
        kills == 5
    });
    fs::write(case.path("end"), b"").expect("lets it end");
    case.passes(running, "aio-in-flight");
}

/// A guest's files are at home, so its contexts cannot be carried. A child's mapping belongs to no context without its
/// parent.
#[test]
fn contexts_that_cannot_be_carried() {
    let Some(case) = Case::begin() else { return };
    let running = case.start_victim("aio-family");
    let found = inspect(running.pid(), Rules::Homed).expect("looks").blockers;
    assert!(found.iter().any(|blocker| blocker.what.ends_with(": an asynchronous I/O context")), "{found:?}");
    let child = *descendants(running.pid()).last().expect("its child");
    // The child has its own ring, and its parent's if the kernel lets a child inherit that.
    let maps = fs::read_to_string(format!("/proc/{child}/maps")).expect("maps");
    if maps.lines().filter(|line| line.ends_with("[aio] (deleted)")).count() > 1 {
        let said = left_running(&case, child).expect_err("its parent's ring");
        assert!(said.contains("the ring of an asynchronous I/O context of another process"), "{said}");
    }
    case.passes(running, "aio-family");
}

type Lie = fn(&mut ProcessImage);

/// The context that has events in it, and whose ring is longer than a page.
fn long(image: &mut ProcessImage) -> &mut ContextImage {
    image.mm.contexts.iter_mut().find(|context| context.events.len() == 50 * 32).expect("the image has one")
}

fn ring(image: &mut ProcessImage) -> &mut Vma {
    let start = long(image).start;
    image.mm.vmas.iter_mut().find(|vma| vma.start == start).expect("its mapping")
}

const LIES: [(&str, Lie); 14] = [
    ("a place behind the last", |image| long(image).head = 2047),
    ("the largest number", |image| long(image).head = u32::MAX),
    ("half an event", |image| long(image).events.truncate(40)),
    ("as many events as there are places", |image| long(image).events = vec![1; 2047 * 32]),
    ("more events than there can be requests", |image| long(image).events = vec![1; 2046 * 32]),
    ("in flight", |image| long(image).in_flight = 1),
    ("elsewhere", |image| long(image).start += 4096),
    ("nowhere", |image| long(image).start = u64::MAX),
    ("twice", |image| {
        let twin = long(image).clone();
        image.mm.contexts.push(twin);
    }),
    ("of nobody", |image| image.mm.contexts.clear()),
    ("private", |image| ring(image).shared = false),
    ("of a file", |image| ring(image).backing = Backing::Anon),
    ("longer than a ring can be", |image| lengthen(image, (256 << 20) + 4096)),
    ("for more requests than the machine has", |image| lengthen(image, 256 << 20)),
];

/// Moves and lengthens the ring, and removes everything that is in its way.
fn lengthen(image: &mut ProcessImage, length: u64) {
    let vma = ring(image);
    (vma.start, vma.end) = (1 << 32, (1 << 32) + length);
    let vma = vma.clone();
    long(image).start = 1 << 32;
    image.mm.contexts.retain(|context| context.start == 1 << 32);
    image.mm.vmas.retain(|other| *other == vma);
}

#[test]
fn contexts_that_lie() {
    let Some(case) = Case::begin() else { return };
    let pid = case.saved_victim("aio");
    fs::create_dir(case.path("lie")).expect("made");
    let in_use = || fs::read_to_string("/proc/sys/fs/aio-nr").expect("told");
    for (what, lie) in LIES {
        case.rewrite("img", "lie", |images| lie(&mut images[0]));
        case.rejects("lie", pid, what);
    }
    // The kernel frees a context some time after its process (free_ioctx).
    let deadline = Instant::now() + Duration::from_secs(10);
    while in_use().trim() != "0" && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
    }
    case.passes(case.restore(), "aio");
}
