//! The process that moves: memory, threads that write to it at a steady rate, and a clock that is read all the time.
//!
//! The victim prints a line `ready PID` when its memory is filled. On SIGUSR1 it changes 5 % of its pages, and prints
//! `changed`. On SIGTERM it checks every page, and prints `record` with a [`Record`] as JSON. It prints nothing in
//! between: away from home, a line would have to travel home, and would be a gap of its own.
//!
//! The clock is `CLOCK_REALTIME`. The monotonic clock is shifted on the host so that it does not jump, which would hide
//! the freeze. The victim reads the clock every 200 µs, and after each write. A thread that spins would see gaps to the
//! microsecond, but would take a core from the mover; a sleep of 1 ms would add up to 1 ms. The twin sleeps in the same
//! way, and has the same error.

use super::memory::{Kind, PAGE, Share};
use super::record::{Record, Sample};
use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::time::{ClockId, clock_gettime};
use std::io::Write;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Interval at which the first thread looks for signals and takes samples.
const LOOK_NS: u64 = 5_000_000;
/// Interval at which the other threads write.
const HELPER_TICK: Duration = Duration::from_millis(1);
/// Time after which a victim ends by itself.
const LONGEST_LIFE_NS: u64 = 1800 * 1_000_000_000;
/// SIGUSR1 changes one of so many pages.
const ONE_OF: usize = 20;
/// Number of steps in one unit of work, which takes some microseconds.
const UNIT_STEPS: u32 = 4000;
/// A unit of work that takes longer was interrupted.
const LONGEST_UNIT_NS: u64 = 100_000;

/// `moslab __victim MIB KIND`
#[derive(Debug, clap::Args)]
pub struct Victim {
    mib: u64,
    kind: Kind,
    /// Pages written to a second, by all threads together
    #[arg(long, default_value_t = 0)]
    dirty: u64,
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: u32,
    /// The first thread computes instead of sleeping
    #[arg(long)]
    busy: bool,
    /// How long the first thread sleeps, µs
    #[arg(long, default_value_t = 200)]
    tick: u64,
    /// No two victims have the same pages
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// Runs until a signal ends the victim.
pub fn victim(arguments: &Victim) -> Result<u8> {
    let signals = crate::wait::signals(&[Signal::SIGTERM, Signal::SIGUSR1], SfdFlags::SFD_NONBLOCK)?;
    let bytes = usize::try_from(arguments.mib << 20)?;
    let mut memory = vec![0u8; bytes + PAGE];
    let aligned = memory.as_ptr().align_offset(PAGE);
    let threads = arguments.threads as usize;
    let share_bytes = (bytes / PAGE / threads).max(1) * PAGE;
    let mut parts = memory[aligned..aligned + bytes].chunks_exact_mut(share_bytes).take(threads);
    let own = parts.next().context("a victim has at least one page")?;
    let shared = &Shared {
        kind: arguments.kind,
        seed: arguments.seed,
        rate: arguments.dirty / u64::from(arguments.threads),
        filled: Barrier::new(threads),
        ended: AtomicBool::new(false),
    };
    let record = std::thread::scope(|scope| -> Result<Record> {
        let helpers = (1..).zip(parts).map(|(n, part)| scope.spawn(move || helper(part, shared, n)));
        let helpers = Vec::from_iter(helpers);
        let record = first_thread(own, shared, arguments, &signals);
        shared.ended.store(true, Ordering::Relaxed);
        let mut record = record?;
        for helper in helpers {
            let (pages_per_s, wrong) = helper.join().unwrap_or((0.0, Some("a thread has ended".into())));
            record.pages_per_s += pages_per_s;
            record.wrong = record.wrong.or(wrong);
        }
        Ok(record)
    })?;
    say(&format!("record {}", serde_json::to_string(&record)?))?;
    Ok(u8::from(record.wrong.is_some()))
}

/// Values that all threads share.
struct Shared {
    kind: Kind,
    seed: u64,
    /// Pages that each thread writes to in a second.
    rate: u64,
    filled: Barrier,
    ended: AtomicBool,
}

fn say(line: &str) -> Result<()> {
    Ok(writeln!(std::io::stdout(), "{line}")?)
}

/// Unix time in nanoseconds.
pub fn unix_ns() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64)
}

/// Writes to its share of the memory until the first thread ends. Returns the rate that it reached, and the fault in
/// its memory.
fn helper(part: &mut [u8], shared: &Shared, number: u64) -> (f64, Option<String>) {
    let mut share = Share::new(part, shared.kind, shared.seed ^ (number << 48));
    shared.filled.wait();
    let started_ns = unix_ns();
    let mut pacer = Pacer::new(shared.rate, started_ns);
    while !shared.ended.load(Ordering::Relaxed) {
        (0..pacer.due(unix_ns())).for_each(|_| share.write());
        std::thread::sleep(HELPER_TICK);
    }
    let pages_per_s = pacer.reached(share.written(), started_ns, unix_ns());
    let wrong = share.wrong_page().map(|page| format!("page {page} of thread {number}"));
    (pages_per_s, wrong)
}

/// The first thread: reads the clock, writes, works and handles signals.
fn first_thread(part: &mut [u8], shared: &Shared, arguments: &Victim, signals: &SignalFd) -> Result<Record> {
    let mut share = Share::new(part, shared.kind, shared.seed);
    shared.filled.wait();
    say(&format!("ready {}", std::process::id()))?;
    let started_ns = unix_ns();
    let mut pacer = Pacer::new(shared.rate, started_ns);
    let mut record = Record::default();
    let (mut last_ns, mut looked_ns, mut work, mut worked_ns) = (started_ns, started_ns, 0u64, 0);
    while last_ns.saturating_sub(started_ns) < LONGEST_LIFE_NS {
        let now_ns = unix_ns();
        record.note_readings(last_ns, now_ns);
        last_ns = now_ns;
        for _ in 0..pacer.due(now_ns) {
            share.write();
            let written_ns = unix_ns();
            record.note_readings(last_ns, written_ns);
            last_ns = written_ns;
        }
        if now_ns.saturating_sub(looked_ns) >= LOOK_NS {
            looked_ns = now_ns;
            record.note_sample(Sample { at_ns: now_ns, work, cpu_ns: own_cpu_ns()?, worked_ns });
            match signals.read_signal()?.map(|info| info.ssi_signo as i32) {
                Some(number) if number == Signal::SIGTERM as i32 => break,
                Some(_) => change(&mut share)?,
                None => {}
            }
        }
        if arguments.busy {
            work += unit_of_work(work);
            worked_ns += unix_ns().checked_sub(last_ns).filter(|&ns| ns <= LONGEST_UNIT_NS).unwrap_or(0);
        } else {
            std::thread::sleep(Duration::from_micros(arguments.tick));
        }
    }
    record.pages_per_s = pacer.reached(share.written(), started_ns, last_ns);
    record.wrong = share.wrong_page().map(|page| format!("page {page}"));
    Ok(record)
}

fn change(share: &mut Share<'_>) -> Result<()> {
    (0..share.count() / ONE_OF).for_each(|_| share.write());
    say("changed")
}

/// Does one unit of work, which always has the same length.
fn unit_of_work(seed: u64) -> u64 {
    let mixed = (0..UNIT_STEPS).fold(seed | 1, |mixed, step| mixed.rotate_left(5) ^ u64::from(step));
    std::hint::black_box(mixed);
    1
}

fn own_cpu_ns() -> Result<u64> {
    let time = clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID)?;
    Ok(time.tv_sec() as u64 * 1_000_000_000 + time.tv_nsec() as u64)
}

/// Spreads writes over time. Writes that were not done within 10 ms (because of a freeze) are not made up for, as no
/// job does that.
#[derive(Debug)]
struct Pacer {
    rate: u64,
    since_ns: u64,
    done: u64,
    /// Total time of the freezes.
    frozen_ns: u64,
}

/// A delay longer than this is a freeze, and not only a wait for a CPU.
const FREEZE_NS: u64 = 50_000_000;

impl Pacer {
    fn new(rate: u64, now_ns: u64) -> Pacer {
        Pacer { rate, since_ns: now_ns, done: 0, frozen_ns: 0 }
    }

    /// Number of writes that are due at this moment.
    fn due(&mut self, now_ns: u64) -> u64 {
        let passed_ns = u128::from(now_ns.saturating_sub(self.since_ns));
        let owed = (passed_ns * u128::from(self.rate) / 1_000_000_000) as u64;
        let due = owed.saturating_sub(self.done);
        let most = self.rate / 100 + 1;
        if due > most {
            let late_ns = u128::from(due - most) * 1_000_000_000 / u128::from(self.rate.max(1));
            self.frozen_ns += if late_ns > FREEZE_NS.into() { late_ns as u64 } else { 0 };
            (self.since_ns, self.done) = (now_ns, 0);
            return most;
        }
        self.done += due;
        due
    }

    /// Writes a second, without the time of the freezes.
    fn reached(&self, writes: u64, started_ns: u64, now_ns: u64) -> f64 {
        let ran_ns = now_ns.saturating_sub(started_ns).saturating_sub(self.frozen_ns);
        writes as f64 * 1e9 / ran_ns.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_keep_their_rate_and_a_freeze_is_not_made_up_for() {
        let mut pacer = Pacer::new(12_207, 0);
        let done: u64 = (1..=4000).map(|tick| pacer.due(tick * 250_000)).sum();
        assert_eq!(done, 12_207);
        assert_eq!(pacer.due(9_000_000_000), 123);
        assert_eq!(pacer.due(9_000_250_000), 3);
        let reached = pacer.reached(12_207 + 123 + 3, 0, 9_000_250_000);
        assert!((reached - 12_207.0).abs() < 100.0, "{reached}");
        assert_eq!(Pacer::new(0, 0).due(u64::MAX), 0);
    }
}
