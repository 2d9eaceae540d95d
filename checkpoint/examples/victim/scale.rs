//! Many of one thing: threads, mappings, processes. All threads and processes block while they wait, so that a
//! measurement beside them is not disturbed.

use crate::calls::{PRIVATE, RW, at, end_of, fill, fork, is_filled, map, ok, pipe, protect, tid};
use crate::{Meeting, same};
use std::io::Read;
use std::os::fd::FromRawFd;
use std::sync::{Arc, Condvar, Mutex};

/// Runs the case `KIND-NUMBER`. False if the case is none of these.
pub fn run(case: &str, meeting: &Meeting) -> bool {
    let Some((name, number)) = case.rsplit_once('-') else { return false };
    let Ok(number) = number.parse() else { return false };
    match name {
        "threads" => threads(number, meeting),
        "mappings" => mappings(number, meeting),
        "processes" => processes(number, meeting),
        _ => return false,
    }
    true
}

/// Threads that each find their number, their name, their stack and their floating-point registers unchanged.
fn threads(number: u64, meeting: &Meeting) {
    const STACK: usize = 64 << 10;
    let gate = Arc::new((Mutex::new(0u64), Condvar::new()));
    let all: Vec<_> = (1..number)
        .map(|n| {
            let gate = gate.clone();
            let body = move || {
                let (own, mark) = (tid(), std::hint::black_box([n ^ 0xfeed_f00d; 32]));
                let part = std::hint::black_box(1.0 / (n + 1) as f64);
                let (state, changed) = &*gate;
                let mut state = state.lock().expect("no thread panics with it");
                *state += 1;
                changed.notify_all();
                let go = changed.wait_while(state, |state| *state < u64::MAX);
                drop(go.expect("no thread panics with it"));
                let name = std::fs::read_to_string("/proc/thread-self/comm").unwrap_or_default();
                let is_same = tid() == own
                    && std::hint::black_box(mark) == [n ^ 0xfeed_f00d; 32]
                    && part.to_bits() == (1.0 / (n + 1) as f64).to_bits()
                    && name.trim() == format!("thread {n}");
                u64::from(is_same)
            };
            let name = format!("thread {n}");
            std::thread::Builder::new().name(name).stack_size(STACK).spawn(body).expect("a thread")
        })
        .collect();
    let (state, changed) = &*gate;
    let up = changed.wait_while(state.lock().expect("no thread panics with it"), |up| *up < number - 1);
    drop(up.expect("no thread panics with it"));
    meeting.pause();
    *state.lock().expect("no thread panics with it") = u64::MAX;
    changed.notify_all();
    let unchanged: u64 = all.into_iter().map(|thread| thread.join().unwrap_or(0)).sum();
    same("threads that found all as it was", unchanged, number - 1);
}

/// A range in which every second page has another protection, and each page has its own contents.
fn mappings(number: u64, meeting: &Meeting) {
    let number = number as usize;
    // The range lies between two pages with which nothing merges.
    let whole = map(0, number + 2, libc::PROT_NONE, PRIVATE, -1);
    let range = at(whole, 1);
    protect(range, number, RW);
    for n in 0..number {
        let page = at(range, n);
        fill(page, 64, n as u64);
        if n % 2 == 1 {
            protect(page, 1, libc::PROT_READ);
        }
    }
    let count = || {
        let maps = std::fs::read_to_string("/proc/self/maps").expect("maps");
        let inside = |line: &&str| {
            let start = line.split('-').next().and_then(|text| usize::from_str_radix(text, 16).ok());
            start.is_some_and(|start| (range as usize..at(range, number) as usize).contains(&start))
        };
        let lines: Vec<&str> = maps.lines().filter(inside).collect();
        (lines.len(), lines.iter().filter(|line| line.contains(" r--p ")).count())
    };
    let before = count();
    same("mappings made", before, (number, number / 2));
    meeting.pause();
    same("mappings", count(), before);
    let changed = (0..number).filter(|&n| !is_filled(at(range, n), 64, n as u64)).count();
    same("pages that are not as they were", changed, 0);
}

/// Children with children of their own. All wait at the same pipe, and each one's exit status tells whether it found
/// itself unchanged.
fn processes(number: u64, meeting: &Meeting) {
    const BRANCHES: u64 = 20;
    let (pipe, up) = (pipe(0), pipe(0));
    let branches = BRANCHES.min(number - 1);
    let mut children = Vec::new();
    for n in 0..branches {
        // Number of processes in this branch: the child and those below it.
        let below = (number - 1) / branches + u64::from(n < (number - 1) % branches);
        children.push(fork(move || {
            let leaves: Vec<i32> =
                (1..below).map(|leaf| fork(move || wait_at(pipe, up, n << 32 | leaf))).collect();
            let unchanged = wait_at(pipe, up, n << 32);
            leaves.into_iter().all(ends_well) && unchanged
        }));
    }
    // SAFETY: nobody else in this process has the numbers.
    let (mut up, ours) = unsafe { (std::fs::File::from_raw_fd(up[0]), std::fs::File::from_raw_fd(up[1])) };
    drop(ours);
    let mut all = vec![0; number as usize - 1];
    up.read_exact(&mut all).expect("every process says that it is there");
    drop(up);
    meeting.pause();
    // SAFETY: the write end is this process' own number.
    ok("close", unsafe { libc::close(pipe[1]) });
    let well = children.into_iter().filter(|&pid| ends_well(pid)).count();
    same("branches that ended well", well as u64, branches);
}

fn ends_well(pid: i32) -> bool {
    end_of(pid) == 0
}

/// Tells that the process is there, and blocks until nobody can write to the pipe any more. True if the process is what
/// it was before.
fn wait_at(pipe: [i32; 2], up: [i32; 2], mark: u64) -> bool {
    // SAFETY: this process' own copies of the numbers; one byte is read.
    unsafe {
        ok("write", libc::write(up[1], [0u8].as_ptr().cast(), 1) as i64);
        for number in [pipe[1], up[0], up[1]] {
            libc::close(number);
        }
    }
    let me = || (std::process::id(), std::os::unix::process::parent_id(), tid());
    let (before, memory) = (me(), std::hint::black_box(vec![mark; 600]));
    // SAFETY: nobody else in this process has the number.
    let mut reading = unsafe { std::fs::File::from_raw_fd(pipe[0]) };
    let end = reading.read(&mut [0; 1]);
    matches!(end, Ok(0)) && me() == before && std::hint::black_box(memory) == vec![mark; 600]
}
