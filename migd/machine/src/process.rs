//! Facts about a process of this node, from `/proc`.

use checkpoint::tracee::Tracee;
use linux::proc;
use linux::proc::fdinfo::FdInfo;
use linux::proc::status::{Stat, Status};
use linux::time_namespace::{Offsets, clocks_ns};
use std::fs;
use std::time::Duration;

/// The owner of a process: its real user id.
pub fn owner(pid: i32) -> Option<u32> {
    Status::read(pid).ok()?.numbers("Uid").first().copied()
}

pub fn parent(pid: i32) -> Option<i32> {
    Some(Stat::read(pid).ok()?.number(4)? as i32)
}

pub fn process_group(pid: i32) -> Option<i32> {
    Some(Stat::read(pid).ok()?.number(5)? as i32)
}

pub fn session(pid: i32) -> Option<i32> {
    Some(Stat::read(pid).ok()?.number(6)? as i32)
}

/// The command line of a process, for people.
pub fn command_line(pid: i32) -> String {
    let bytes = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let words: Vec<_> = bytes.split(|&b| b == 0).map(|word| String::from_utf8_lossy(word)).collect();
    words.join(" ").trim_end().to_string()
}

/// Host name and domain name of this node.
pub fn utsname() -> (Vec<u8>, Vec<u8>) {
    let host = nix::unistd::gethostname().map(|name| name.into_encoded_bytes()).unwrap_or_default();
    let domain = fs::read("/proc/sys/kernel/domainname").unwrap_or_default();
    let domain = domain.trim_ascii();
    (host, if domain == b"(none)" { Vec::new() } else { domain.to_vec() })
}

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME, ns, as process `pid` sees them. The process may be in another time
/// namespace than this one.
pub fn clocks_of_ns(pid: i32) -> (u64, u64) {
    let offsets = |pid| Offsets::of(pid).unwrap_or_default();
    let (theirs, ours) = (offsets(pid), offsets(std::process::id() as i32));
    let (monotonic, boottime) = clocks_ns();
    (
        monotonic.saturating_add_signed(theirs.monotonic_ns.saturating_sub(ours.monotonic_ns)),
        boottime.saturating_add_signed(theirs.boottime_ns.saturating_sub(ours.boottime_ns)),
    )
}

/// Waits until a node's clock has reached the time that a process saw when it was frozen (ns), as the
/// process' clock must not go back. The clocks of nodes are compared by a message, and may be apart by as
/// long as that takes.
pub fn await_clock(seen_ns: u64, now_ns: impl Fn() -> u64) {
    const LONGEST: Duration = Duration::from_secs(1);
    let behind = Duration::from_nanos(seen_ns.saturating_sub(now_ns())).min(LONGEST);
    if !behind.is_zero() {
        tracing::debug!(?behind, "a clock has to catch up");
        std::thread::sleep(behind);
    }
}

/// `kernel.pid_max` of this node.
pub fn pid_max() -> i32 {
    let text = fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
    text.trim().parse().unwrap_or(32_768)
}

/// How a zombie has ended: its raw wait status.
pub fn exit_status(pid: i32) -> Option<i32> {
    let stat = Stat::read(pid).ok()?;
    (stat.field(3)? == "Z").then_some(stat.number(52)? as i32)
}

/// CPU time, memory and state of a process.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    pub cpu_ms: u64,
    /// CPU time of children that it has waited for, ms.
    pub children_ms: u64,
    pub rss_bytes: u64,
    pub parent: i32,
    pub stack: u64,
    /// The part of the resident bytes that is counted for a parent too, once somebody has found that out.
    pub common_bytes: u64,
    /// `R`, `S`, `T`, …
    pub state: char,
    /// Number of processes that want to run, counting those that are summed up here.
    pub runnable: u32,
    /// Number of its own threads.
    pub threads: u64,
}

/// Reads the [`Usage`] of a process from `/proc`.
pub fn usage(pid: i32) -> Option<Usage> {
    let stat = Stat::read(pid).ok()?;
    // USER_HZ is 100 on every x86-64 kernel.
    let ms = |first: usize| Some((stat.number(first)? + stat.number(first + 1)?) * 10);
    let state = stat.field(3)?.chars().next()?;
    let (rss_bytes, runnable) = (stat.number(24)? * 4096, u32::from(state == 'R'));
    let (parent, stack) = (stat.number(4)? as i32, stat.number(28)?);
    Some(Usage {
        cpu_ms: ms(14)?,
        children_ms: ms(16)?,
        rss_bytes,
        parent,
        stack,
        common_bytes: 0,
        state,
        runnable,
        threads: stat.number(20)?,
    })
}

/// Counts the threads of a process that want to run, apart from its first one.
pub fn further_runnable(pid: i32) -> u32 {
    /// A look at each thread takes some 10 µs.
    const MOST: usize = 1024;
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let lines = tasks.skip(1).take(MOST).filter_map(|task| std::fs::read(task.path().join("stat")).ok());
    // The state follows the name, which may contain anything.
    lines
        .filter(|line| line.rsplit(|byte| *byte == b')').next().is_some_and(|rest| rest.starts_with(b" R")))
        .count() as u32
}

/// Whether a process reads so often from a pipe on this node that it would mostly wait if the writer were on another one.
pub fn is_fed(pid: i32) -> bool {
    /// CPU time from which on the reads of a program's start do not matter, ms.
    const STARTED_MS: u64 = 200;
    let reads_often = || {
        // The kernel adds the reads of children that have ended.
        let cpu_ms = usage(pid).filter(|it| it.children_ms == 0 && it.cpu_ms >= STARTED_MS)?.cpu_ms;
        Some(Status::parse(&proc::read(pid, "io").ok()?).decimal("syscr")? >= cpu_ms)
    };
    linux::proc::link(pid, "fd/0").is_ok_and(|input| input.starts_with(b"pipe:"))
        && reads_often() == Some(true)
}

/// Index of the thread that has this TID in its own PID namespace.
pub fn index_inside(tracee: &Tracee, tid: i32) -> Option<usize> {
    (0..tracee.thread_count())
        .find(|&i| Status::read(tracee.tid(i)).ok().and_then(|status| status.inner_id()) == Some(tid))
}

/// Whether a process has to be treated as one in a Landlock domain.
pub fn is_confined(pid: i32) -> bool {
    linux::landlock::confines(pid) != Some(false)
}

/// Reads `fdinfo` of a descriptor of a process.
pub fn info_of(pid: i32, fd: i32) -> Option<FdInfo> {
    let read = |tid| proc::read(tid, &format!("fdinfo/{fd}"));
    FdInfo::parse(&read(pid).or_else(|_| read(proc::live_tid(pid))).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::sys::wait::{Id, WaitPidFlag, waitid};

    #[test]
    fn a_zombie_has_its_status() {
        let mut child = std::process::Command::new("sh").args(["-c", "exit 5"]).spawn().expect("sh runs");
        let pid = nix::unistd::Pid::from_raw(child.id() as i32);
        waitid(Id::Pid(pid), WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT).expect("ends");
        assert_eq!(exit_status(pid.as_raw()), Some(5 << 8));
        assert_eq!(exit_status(std::process::id() as i32), None);
        child.wait().expect("ends");
    }
}
