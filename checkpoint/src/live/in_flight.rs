//! Finds memory that a read under way may still fill.
//!
//! A read past the page cache (O_DIRECT, some files of FUSE servers) takes hold of its pages when it begins, and data
//! reach them by no page table. If a page is armed in between, nothing shows that it changes. Such a read may wait
//! for hours, for example on a terminal of another node. Therefore the tracker checks after arming which threads are
//! in a read, and their buffers stay dirty until they leave it. So does memory into which this program is writing the result of a call.
//!
//! Data that arrive before this check need no more, as the contents of pages are read after it.
//!
//! `/proc` does not tell what a thread does that is on a CPU or waits for one, and on a busy machine it may wait in
//! the middle of a read. The kernel's own structures tell ([`threads`]). Where they are not accessible, the thread is
//! stopped for a moment, which happens only between two calls.

use crate::tracee::{Tracee, TraceeError};
use linux::bpf::threads;
use linux::mapping::PAGE;
use linux::proc::{self, Dir};
use linux::process_vm;

/// Number of looks at threads whose call is not known yet. While other threads end, the kernel's list may lack some.
const LOOKS: u32 = 4;
/// Number of times that a thread is stopped, or found waiting.
const STOPS: u32 = 20;

/// The buffers of reads that are under way, as ranges of whole pages. The buffer of a thread's last read may be among
/// them.
pub fn ranges(pid: i32) -> Vec<(u64, u64)> {
    let live_tid = proc::live_tid(pid);
    let mut tids = proc::tids(live_tid).unwrap_or_default();
    let Ok(tasks) = Dir::open(live_tid, "task") else { return Vec::new() };
    let mut found =
        process_vm::writes_under_way().into_iter().filter_map(|(at, length)| pages(at, length)).collect();
    for _ in 0..LOOKS {
        tids.retain(|tid| note(waits_in(&tasks, *tid), live_tid, &mut found));
        if tids.is_empty() {
            return found;
        }
        let Some(all) = threads::look(pid) else { break };
        tids.retain(|tid| {
            let call = all.iter().find(|thread| thread.tid == *tid).map(threads::Thread::last_call);
            note(call, live_tid, &mut found)
        });
    }
    for tid in tids {
        for _ in 0..STOPS {
            // A thread that cannot be stopped waits in a call, and `/proc` tells in which one.
            let call = match Tracee::hold_one(live_tid, tid).and_then(Tracee::thaw) {
                Err(TraceeError::WontStop { .. }) => waits_in(&tasks, tid),
                // A thread that could be stopped was between two calls. A thread with another tracer keeps the process
                // from moving anyway.
                Ok(()) | Err(_) => break,
            };
            if !note(call, live_tid, &mut found) {
                break;
            }
        }
    }
    found
}

/// Adds the buffers of a call to `found`, given its number and arguments. Returns whether the call is unknown.
fn note(call: Option<[u64; 4]>, pid: i32, found: &mut Vec<(u64, u64)>) -> bool {
    let Some([number, _, buffer, length]) = call else { return true };
    if process_vm::READS.contains(&(number as i64)) {
        let buffers = process_vm::buffers_of(pid, number as i64, buffer, length).unwrap_or_default();
        found.extend(buffers.into_iter().filter_map(|(at, length)| pages(at, length)));
    }
    false
}

/// The call in which a thread waits: its number and first three arguments. `None` if the thread runs.
///
/// The file `/proc/PID/task/TID/syscall` holds number, arguments, stack pointer and program counter. It holds `-1`
/// without arguments if the thread waits outside of calls, and `running` if it does not wait.
fn waits_in(tasks: &Dir, tid: i32) -> Option<[u64; 4]> {
    const NO_CALL: [u64; 4] = [u64::MAX, 0, 0, 0];
    // The thread has ended.
    let Ok(text) = tasks.read(&format!("{tid}/syscall")) else { return Some(NO_CALL) };
    let text = String::from_utf8_lossy(&text);
    let mut words = text.split_ascii_whitespace();
    let number: i64 = words.next()?.parse().ok()?;
    let mut argument =
        || words.next().and_then(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok());
    let mut argument = || argument().unwrap_or(0);
    Some([number as u64, argument(), argument(), argument()])
}

/// The pages of a buffer. The address may be nonsense, which is harmless: only mapped pages are looked at.
fn pages(start: u64, length: u64) -> Option<(u64, u64)> {
    /// Largest number of bytes that one read returns (`MAX_RW_COUNT`, include/linux/fs.h).
    const MOST: u64 = 0x7fff_f000;
    const TOP: u64 = 0x7fff_ffff_f000;
    let end = start.checked_add(length.min(MOST))?.min(TOP);
    (start < end).then(|| (start / PAGE * PAGE, end.next_multiple_of(PAGE)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_whole_pages() {
        assert_eq!(pages(0x1fff, 2), Some((0x1000, 0x3000)));
        assert_eq!(pages(0x1000, 0), None);
        assert_eq!(pages(u64::MAX, 5), None);
        assert_eq!(pages(0x1000, u64::MAX), Some((0x1000, 0x8000_0000)));
        assert_eq!(pages(0x9000_0000_0000, 1), None);
    }

    #[test]
    fn a_waiting_read_is_found() {
        let (reader, _writer) = std::io::pipe().expect("a pipe");
        let buffer = vec![0u8; 8192].leak();
        let start = buffer.as_ptr() as u64;
        std::thread::spawn(move || std::io::Read::read(&mut &reader, buffer));
        patience::until("the read to be found", || {
            let found = ranges(std::process::id() as i32);
            found.iter().any(|&(from, to)| from <= start && to >= start + 8192 && to - from <= 3 * PAGE)
        });
    }

    /// The thread copies zeros all the time, and so never waits for anything.
    #[test]
    fn a_read_on_a_cpu_is_found() {
        if !linux::bpf::prepare() {
            return skips::skip_this("needs BPF");
        }
        let mut zeros = std::fs::File::open("/dev/zero").expect("opens");
        let buffer = vec![0u8; 32 << 20].leak();
        let (start, length) = (buffer.as_ptr() as u64, buffer.len() as u64);
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !stop.load(std::sync::atomic::Ordering::SeqCst) {
                    std::io::Read::read(&mut zeros, buffer).expect("reads");
                }
            });
            let is_found = || {
                let found = ranges(std::process::id() as i32);
                found.iter().any(|&(from, to)| from <= start && to >= start + length)
            };
            let is_found_steadily = patience::comes_true(|| (0..10).all(|_| is_found()));
            stop.store(true, std::sync::atomic::Ordering::SeqCst);
            assert!(is_found_steadily);
        });
    }
}
