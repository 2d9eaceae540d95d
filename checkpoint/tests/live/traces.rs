//! Nothing may be left in a process that was tracked. Meanwhile nothing may be seen in it but the flags of its
//! mappings.

use super::harness::{Case, Running, victim};
use super::model::Model;
use super::victims::can_track;
use crate::common::wait::{await_call, await_state, comes_true, tracer};
use checkpoint::live::Tracker;
use linux::userfaultfd;
use linux::wait::kill;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Asserts that a process has no traces of tracking: registered mappings, armed pages, descriptors, a tracer.
pub fn assert_none(pid: i32) {
    // A process that another test is just starting may have a copy of a descriptor that is open here, until it executes
    // its program. A copy that stays is an error.
    assert!(comes_true(|| registered(pid) == 0), "mappings of {pid} are registered");
    assert_eq!(armed(pid), 0, "pages of {pid} are armed");
    assert_eq!(descriptors(pid), 0, "a userfaultfd is open in {pid}");
    assert_eq!(tracer(pid), Some(0), "it is traced");
}

/// Number of mappings that are registered with a userfaultfd.
pub fn registered(pid: i32) -> usize {
    let smaps = fs::read_to_string(format!("/proc/{pid}/smaps")).expect("smaps");
    let flags = smaps.lines().filter(|line| line.starts_with("VmFlags:"));
    flags.filter(|line| line.split(' ').any(|flag| matches!(flag, "um" | "uw" | "ui"))).count()
}

/// Number of pages that are write-protected for a userfaultfd (bit 57, Documentation/admin-guide/mm/pagemap.rst).
fn armed(pid: i32) -> usize {
    let pagemap = File::open(format!("/proc/{pid}/pagemap")).expect("pagemap");
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps");
    let mut count = 0;
    for line in maps.lines().filter(|line| !line.ends_with("[vsyscall]")) {
        let (start, end) = line.split_once(' ').expect("a range").0.split_once('-').expect("a range");
        let hex = |text| u64::from_str_radix(text, 16).expect("hexadecimal");
        let mut words = vec![0; ((hex(end) - hex(start)) / 4096 * 8) as usize];
        let _ = pagemap.read_at(&mut words, hex(start) / 4096 * 8);
        count += words.as_chunks::<8>().0.iter().filter(|word| word[7] >> 1 & 1 == 1).count();
    }
    count
}

fn descriptors(pid: i32) -> usize {
    let dir = fs::read_dir(format!("/proc/{pid}/fd")).expect("fd");
    let links = dir.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    links.filter(|target| target.to_string_lossy().contains("userfaultfd")).count()
}

/// Everything that the program can see of itself: mappings, signals, descriptors.
fn visible(pid: i32) -> (String, String, usize) {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).expect("maps");
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("status");
    // The line with the number of queued signals is left out: it counts those of all of the user's processes.
    let masks = ["SigPnd", "ShdPnd", "SigBlk", "SigIgn", "SigCgt"];
    let signals = status.lines().filter(|line| masks.iter().any(|mask| line.starts_with(mask)));
    (maps, signals.collect(), fs::read_dir(format!("/proc/{pid}/fd")).expect("fd").count())
}

#[test]
fn a_waiting_process_is_as_it_was() {
    if !can_track() {
        return;
    }
    /// The time left of a sleep includes the slack of its timer (PR_SET_TIMERSLACK, prctl(2)).
    const TIMER_SLACK: Duration = Duration::from_millis(1);
    let (case, begun) = (Case::new(), Instant::now());
    let sleep = case.start_victim("sleeper");
    await_call(sleep.pid(), libc::SYS_clock_nanosleep);
    let asleep = Instant::now();
    let before = visible(sleep.pid());
    for n in 0..20 {
        let mut tracker = Tracker::start(sleep.pid()).expect("tracks");
        let mut model = Model::default();
        // On the way back into the call, the kernel writes down on which CPU the thread runs (rseq(2)).
        await_state(sleep.pid(), 'S');
        model.round(&mut tracker).expect("a round");
        assert_eq!(registered(sleep.pid()) > 0, userfaultfd::can_track());
        let written = model.round(&mut tracker).expect("a round").data_pages;
        // If the process is stopped for each round, the kernel writes down that it goes on, and on which CPU (rseq(2)).
        let is_quiet = written <= if userfaultfd::can_track() { 0 } else { 2 };
        // Private pages of files count as written while they are in swap.
        assert!(is_quiet || std::env::var_os("RESTLESS").is_some(), "it does nothing: {written} pages");
        assert_eq!(visible(sleep.pid()), before, "while it is tracked");
        model.compare_frozen(&mut tracker).expect("the last pages");
        match n % 2 {
            0 => tracker.stop(),
            _ => drop(tracker),
        }
        assert_none(sleep.pid());
        assert_eq!(visible(sleep.pid()), before);
    }
    // Until the thread is back in its call, a signal ends that with the time that was left at the last stop.
    await_state(sleep.pid(), 'S');
    // A sleep that had begun anew would have counted less than this.
    let least = asleep.elapsed().saturating_sub(TIMER_SLACK);
    kill(sleep.pid(), libc::SIGUSR1).expect("wakes it");
    let output = case.finish(sleep);
    let slept = Duration::from_nanos(output.lines().next().expect("a line").parse().expect("a time"));
    assert!((least..=begun.elapsed()).contains(&slept), "it has slept for {slept:?}, not {least:?}");
}

/// Tracks a process until this one is killed; for [`a_killed_tracker_leaves_nothing`].
#[test]
#[ignore = "run by another test, as a process of its own"]
fn track_for_ever() {
    let pid = std::env::var("LIVE_PID").expect("given").parse().expect("a PID");
    let mut tracker = Tracker::start(pid).expect("tracks");
    loop {
        Model::default().round(&mut tracker).expect("a round");
        fs::write(std::env::var("LIVE_READY").expect("given"), b"").expect("tells");
    }
}

#[test]
fn a_killed_tracker_leaves_nothing() {
    if !can_track() {
        return;
    }
    let place = Case::new();
    let writer = place.start_victim("busy-writer");
    for _ in 0..10 {
        let _ = fs::remove_file(place.path("tracked"));
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--ignored", "--exact", "traces::track_for_ever"]).stdout(Stdio::null());
        command.env("LIVE_PID", writer.pid().to_string()).env("LIVE_READY", place.path("tracked"));
        let tracker = Running(command.spawn().expect("starts"));
        place.await_file("tracked");
        assert_eq!(registered(writer.pid()) > 0, userfaultfd::can_track());
        drop(tracker);
        assert_none(writer.pid());
    }
    place.finish(writer);
}

/// A child that is born while the descriptor is in its parent inherits the descriptor, and must not keep it.
#[test]
fn children_of_other_threads_keep_nothing() {
    if !can_track() {
        return;
    }
    let place = Case::new();
    let forker = place.start_victim("busy-forking");
    for _ in 0..8 {
        let begun = Instant::now();
        let mut tracker = Tracker::start(forker.pid()).expect("tracks");
        let mut model = Model::default();
        while begun.elapsed() < Duration::from_millis(2100) {
            model.round(&mut tracker).expect("a round");
            std::thread::sleep(Duration::from_millis(1));
        }
        drop(tracker);
        assert_none(forker.pid());
    }
    place.finish(forker);
}

/// Tracking needs no privilege of the process' own.
#[test]
fn an_unprivileged_process() {
    if !can_track() {
        return;
    }
    let place = Case::new();
    let mut command = Command::new(victim());
    command.args(["busy-reads", place.dir.path().to_str().expect("UTF-8")]).uid(65534).gid(65534);
    let mut reader = Running(command.stdin(Stdio::null()).spawn().expect("starts"));
    place.await_file("ready");
    let mut tracker = Tracker::start(reader.pid()).expect("tracks");
    let mut model = Model::default();
    for _ in 0..5 {
        model.round(&mut tracker).expect("a round");
        model.compare_frozen(&mut tracker).expect("the last pages");
    }
    tracker.stop();
    assert_none(reader.pid());
    place.go();
    assert!(reader.end().success());
}

#[test]
fn no_room_for_a_descriptor_is_an_error() {
    // No descriptor is needed if the kernel marks pages by itself.
    if !can_track() || !userfaultfd::can_track() {
        return;
    }
    let sleep = Running(Command::new("sleep").arg("60").spawn().expect("starts"));
    await_state(sleep.pid(), 'S');
    let mut limit = Command::new("prlimit");
    let limited = limit.args(["--nofile=0:0", "--pid", &sleep.pid().to_string()]).status().expect("runs");
    assert!(limited.success());
    let before = visible(sleep.pid());
    let may_lift = Command::new("sh")
        .args(["-c", "ulimit -n 20; ulimit -n 30"])
        .output()
        .expect("runs")
        .status
        .success();
    match Tracker::start(sleep.pid()).map(drop).map_err(|error| error.to_string()) {
        Ok(()) => assert!(may_lift, "there is no room"),
        Err(said) => assert!(!may_lift && said.contains("userfaultfd") && said.contains("EMFILE"), "{said}"),
    }
    assert_eq!(visible(sleep.pid()), before);
    assert_none(sleep.pid());
}

#[test]
fn a_stopped_process_stays_stopped() {
    if !can_track() {
        return;
    }
    let sleep = Running(Command::new("sleep").arg("60").spawn().expect("starts"));
    kill(sleep.pid(), libc::SIGSTOP).expect("stops");
    await_state(sleep.pid(), 'T');
    let mut tracker = Tracker::start(sleep.pid()).expect("tracks");
    Model::default().round(&mut tracker).expect("a round");
    drop(tracker);
    assert_none(sleep.pid());
    await_state(sleep.pid(), 'T');
}
