//! Priorities of the daemon and its shepherds. They run before the work of their node: a guest is frozen while
//! they work, and a daemon that is late is taken for dead. A guest does not inherit this priority, as its own
//! scheduling attributes are part of its image.
//!
//! Where the kernel groups processes by their sessions (autogroup, sched(7)), a nice value counts within a session
//! only. Without a priority for the session, a guest with many threads would keep daemons from the CPU for a hundred
//! milliseconds at a time.

use linux::sched;
use nix::errno::Errno;
use std::ops::Range;

/// The nice value of daemons and shepherds: well before ordinary processes, and behind what the system itself
/// puts first.
const NICE: i32 = -10;

/// Offsets in `struct sched_attr` (sched_setattr(2)): `sched_policy`, `sched_flags`, `sched_nice`, `sched_priority`.
const POLICY_AT: Range<usize> = 4..8;

const FLAGS_AT: Range<usize> = 8..16;

const NICE_AT: Range<usize> = 16..20;

const PRIORITY_AT: Range<usize> = 20..24;

/// `SCHED_FLAG_RESET_ON_FORK`.
const RESET_ON_FORK: u64 = 1;

/// The file with the nice value of this process' session (proc(5)).
const AUTOGROUP: &str = "/proc/self/autogroup";

/// Raises the priority of this thread, and of those that it will start.
pub fn raise() {
    // A session that somebody else leads is left as it is.
    let leads = nix::unistd::getsid(None) == Ok(nix::unistd::getpid());
    if leads && let Err(error) = std::fs::write(AUTOGROUP, NICE.to_string()) {
        tracing::debug!(%error, "the session's priority stays as it is");
    }
    heed(set(|attributes| attributes[NICE_AT].copy_from_slice(&NICE.to_ne_bytes())));
}

/// Puts this thread alone before everything that is not of real time. It does little at a time, while a guest
/// waits for it. On a busy node it would otherwise wait for a CPU ten times as long as it works.
pub fn hurry() {
    heed(set(|attributes| {
        attributes[POLICY_AT].copy_from_slice(&libc::SCHED_FIFO.to_ne_bytes());
        attributes[FLAGS_AT].copy_from_slice(&RESET_ON_FORK.to_ne_bytes());
        attributes[NICE_AT].fill(0);
        attributes[PRIORITY_AT].copy_from_slice(&1u32.to_ne_bytes());
    }));
}

/// Gives this thread alone an ordinary priority, beside the work of the node, as nobody waits for it.
pub fn step_back() {
    heed(set(|attributes| attributes[NICE_AT].fill(0)));
}

fn set(change: impl Fn(&mut [u8])) -> Result<(), Errno> {
    let mut attributes = sched::attributes(0)?;
    change(&mut attributes);
    sched::set_attributes(0, &attributes)
}

fn heed(set: Result<(), Errno>) {
    if let Err(errno) = set {
        tracing::debug!(%errno, "the priority stays as it is");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test needs a thread of its own: with `--test-threads=1` all tests share one.
    #[test]
    fn a_thread_has_the_priority_that_it_asked_for() {
        std::thread::spawn(asks_and_has).join().expect("as asked for");
    }

    fn asks_and_has() {
        let of = |at: Range<usize>| {
            let attributes = sched::attributes(0).expect("attributes");
            i32::from_ne_bytes(attributes[at].try_into().expect("four bytes"))
        };
        if set(|attributes| attributes[NICE_AT].copy_from_slice(&NICE.to_ne_bytes())).is_err() {
            return;
        }
        assert_eq!(of(NICE_AT), NICE);
        step_back();
        assert_eq!((of(NICE_AT), of(POLICY_AT)), (0, libc::SCHED_OTHER));
        // Real time is not to be had everywhere: a control group may have no time for it.
        hurry();
        let hurries = of(POLICY_AT) == libc::SCHED_FIFO;
        assert_eq!(of(PRIORITY_AT), i32::from(hurries));
        let child = std::thread::spawn(move || of(POLICY_AT)).join().expect("ends");
        assert_eq!(child, libc::SCHED_OTHER);
    }
}
