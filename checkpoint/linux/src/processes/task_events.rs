//! Reports which process has made which: the kernel's own record of each fork (perf_event_open(2), `PERF_RECORD_FORK`).
//!
//! A process may end soon after it has started another one. It appears in no later look at `/proc`, and the parent of
//! its child is then PID 1. These records name the true parent. The kernel writes them into one buffer for each CPU
//! while somebody has asked for them. The processes themselves are not touched, and show no difference. PIDs are those
//! of the reader's PID namespace.

use crate::memory::own_mapping::{OwnMapping, READ_WRITE};
use nix::errno::Errno;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::{read_volatile, write_volatile};
use std::sync::atomic::{Ordering, fence};

/// Length of one buffer's data in pages, a power of two. It has room for some 4,000 beginnings and ends of threads.
const DATA_PAGES: usize = 32;
const PAGE: usize = 4096;
const DATA: usize = DATA_PAGES * PAGE;

const PERF_TYPE_SOFTWARE: u32 = 1;
const PERF_COUNT_SW_DUMMY: u64 = 9;
const PERF_FLAG_FD_CLOEXEC: libc::c_ulong = 8;
/// Bits of the attributes' flags (`struct perf_event_attr`).
const DISABLED: u64 = 1;
const TASK: u64 = 1 << 13;
const USE_CLOCKID: u64 = 1 << 25;
/// `_IO('$', 0)` and `_IO('$', 1)`.
const PERF_EVENT_IOC_ENABLE: libc::c_ulong = 0x2400;
const PERF_EVENT_IOC_DISABLE: libc::c_ulong = 0x2401;
const PERF_RECORD_LOST: u32 = 2;
const PERF_RECORD_FORK: u32 = 7;

/// `struct perf_event_attr`, in the size that all kernels with a clock id support.
#[repr(C)]
#[derive(Default)]
struct Attributes {
    kind: u32,
    size: u32,
    config: u64,
    sample_period: u64,
    sample_type: u64,
    read_format: u64,
    flags: u64,
    wakeup_events: u32,
    bp_type: u32,
    config1: u64,
    config2: u64,
    branch_sample_type: u64,
    sample_regs_user: u64,
    sample_stack_user: u32,
    clockid: i32,
    sample_regs_intr: u64,
}

const _: () = assert!(size_of::<Attributes>() == 104);
/// Offsets of the fields `data_head` and `data_tail` in `struct perf_event_mmap_page`.
const DATA_HEAD: usize = 1024;
const DATA_TAIL: usize = 1032;

/// The birth of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fork {
    /// Time of the fork, ns of CLOCK_MONOTONIC.
    pub at: u64,
    /// PID of the parent.
    pub parent: i32,
    /// PID of the child.
    pub child: i32,
}

/// The forks of a period.
#[derive(Debug, Default)]
pub struct Forks {
    /// The forks in the order in which they happened.
    pub forks: Vec<Fork>,
    /// Whether there were more forks than the buffers could hold.
    pub lost: bool,
}

/// The kernel's records of all forks on this machine, with one buffer for each CPU.
#[derive(Debug)]
pub struct TaskEvents {
    buffers: Vec<Buffer>,
    /// Forks that were read already. Forks that came before them may still be missing.
    early: Vec<Fork>,
}

#[derive(Debug)]
struct Buffer {
    mapping: OwnMapping,
    event: OwnedFd,
}

impl TaskEvents {
    /// Prepares the buffers. Nothing is recorded before [`TaskEvents::listen`].
    ///
    /// # Errors
    /// The errors of perf_event_open(2): the kernel does not have it, or this process may not watch others.
    pub fn open() -> io::Result<TaskEvents> {
        let text = std::fs::read_to_string("/sys/devices/system/cpu/online")?;
        let buffers = cpus(&text).into_iter().map(Buffer::open).collect::<io::Result<Vec<_>>>()?;
        if buffers.is_empty() {
            return Err(io::Error::other("no CPU is online"));
        }
        Ok(TaskEvents { buffers, early: Vec::new() })
    }

    /// Begins or ends recording.
    ///
    /// # Errors
    /// The errors of ioctl(2).
    pub fn listen(&self, on: bool) -> io::Result<()> {
        let order = if on { PERF_EVENT_IOC_ENABLE } else { PERF_EVENT_IOC_DISABLE };
        for buffer in &self.buffers {
            // SAFETY: an open event, and an order without an argument.
            Errno::result(unsafe { libc::ioctl(buffer.event.as_raw_fd(), order, 0) })?;
        }
        Ok(())
    }

    /// The descriptors that poll(2) finds ready each time that half a buffer has been filled.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.buffers.iter().map(|buffer| buffer.event.as_fd())
    }

    /// All forks that happened before this call, and were not returned yet.
    pub fn take(&mut self) -> Forks {
        // A fork that is recorded on one CPU while another CPU's buffer is read may follow from a fork that is not read
        // yet. So it waits for the next call.
        let until = now_ns();
        let mut found = Forks { forks: std::mem::take(&mut self.early), lost: false };
        for buffer in &mut self.buffers {
            found.lost |= buffer.take(&mut found.forks);
        }
        found.forks.sort_unstable();
        self.early = found.forks.split_off(found.forks.partition_point(|fork| fork.at <= until));
        found
    }
}

fn now_ns() -> u64 {
    let now = nix::time::clock_gettime(nix::time::ClockId::CLOCK_MONOTONIC);
    now.map_or(u64::MAX, |now| now.tv_sec() as u64 * 1_000_000_000 + now.tv_nsec() as u64)
}

/// The numbers in a list such as `0-3,5`.
fn cpus(text: &str) -> Vec<i32> {
    let ranges = text.trim().split(',').filter_map(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(first.parse::<i32>().ok()?..=last.parse::<i32>().ok()?)
    });
    ranges.flatten().collect()
}

impl Buffer {
    fn open(cpu: i32) -> io::Result<Buffer> {
        let attributes = Attributes {
            kind: PERF_TYPE_SOFTWARE,
            size: size_of::<Attributes>() as u32,
            config: PERF_COUNT_SW_DUMMY,
            flags: DISABLED | TASK | USE_CLOCKID,
            clockid: libc::CLOCK_MONOTONIC,
            ..Attributes::default()
        };
        // SAFETY: the attributes outlive the call, which only reads them: all processes, one CPU, no group.
        let event = Errno::result(unsafe {
            libc::syscall(libc::SYS_perf_event_open, &attributes, -1, cpu, -1, PERF_FLAG_FD_CLOEXEC)
        })?;
        let event = crate::fd::own(event as i32);
        let mapping = OwnMapping::new(Some((event.as_fd(), 0)), PAGE + DATA, READ_WRITE, libc::MAP_SHARED)?;
        Ok(Buffer { mapping, event })
    }

    /// Moves the recorded forks into `forks`. Returns whether some were lost.
    fn take(&mut self, forks: &mut Vec<Fork>) -> bool {
        let start = self.mapping.start();
        // SAFETY: both words lie in the first page of the mapping, aligned; the kernel writes the head.
        let (head, mut tail) = unsafe {
            (
                read_volatile(start.add(DATA_HEAD).cast::<u64>()),
                read_volatile(start.add(DATA_TAIL).cast::<u64>()),
            )
        };
        // The data must be read after the head that announces them (perf_event_open(2)).
        fence(Ordering::Acquire);
        let mut lost = false;
        while tail < head {
            // SAFETY: the offset is below `DATA`, aligned, and in the mapping behind its first page. Records are
            // multiples of eight bytes, so that no word lies across the buffer's end.
            let word = |at: u64| unsafe {
                let offset = PAGE + ((tail + at * 8) % DATA as u64) as usize;
                read_volatile(start.add(offset).cast::<u64>())
            };
            let header = word(0);
            let (kind, size) = (header as u32, header >> 48);
            if size < 8 || size % 8 != 0 {
                // The length is wrong, so the following records cannot be found.
                (tail, lost) = (head, true);
                break;
            }
            lost |= kind == PERF_RECORD_LOST;
            if kind == PERF_RECORD_FORK && size >= 32 {
                let (child, parent) = (word(1) as u32 as i32, (word(1) >> 32) as i32);
                // Threads, and processes of another PID namespace, have no parent here.
                if child > 0 && child != parent {
                    forks.push(Fork { at: word(3), parent, child });
                }
            }
            tail += size;
        }
        // The room is returned after it has been read.
        fence(Ordering::Release);
        // SAFETY: as above; the tail is ours to write.
        unsafe { write_volatile(start.add(DATA_TAIL).cast::<u64>(), tail) };
        lost
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn lists_of_cpus() {
        assert_eq!(cpus("0-2,5\n"), [0, 1, 2, 5]);
        assert_eq!(cpus("0\n"), [0]);
        assert!(cpus("").is_empty());
    }

    #[test]
    fn a_grandchild_is_known_though_its_parent_is_gone() {
        let mut events = match TaskEvents::open() {
            Ok(events) => events,
            Err(error) => return skips::skip_this(&error.to_string()),
        };
        events.listen(true).expect("listens");
        let output = Command::new("sh").args(["-c", "echo $$; sleep 0 & echo $!"]).output().expect("sh runs");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let pids: Vec<i32> = text.lines().map(|line| line.parse().expect("a number")).collect();
        let forks = events.take();
        let parent_of =
            |pid: i32| forks.forks.iter().rev().find(|fork| fork.child == pid).map(|fork| fork.parent);
        assert_eq!(parent_of(pids[1]), Some(pids[0]));
        assert_eq!(parent_of(pids[0]), Some(std::process::id() as i32));
        assert!(forks.forks.is_sorted());
        events.listen(false).expect("stops");
        events.take();
        assert!(Command::new("true").status().expect("runs").success());
        assert!(events.take().forks.is_empty());
    }
}
