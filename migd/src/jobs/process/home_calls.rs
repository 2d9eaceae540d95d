//! Estimates how much a process needs its home: file calls and bytes for each second of CPU time.
//!
//! Home makes these calls for a guest, and counts them. Calls on names (open, stat, unlink) of a process at home are
//! not counted anywhere, as that would take a tracer. But the kernel reports the process' CPU time in system calls,
//! its reads and writes, and its page faults. Time that these do not explain went into other calls, a few
//! microseconds each. A process that computes has next to none; `find`, `tar`, `cp` and `grep -r` spend most of their
//! time so. Programs that a process starts and waits for count as its own, and each start as some calls more: its files
//! have to be opened.

use crate::node::processes::{Reading, Stat};
use std::time::Instant;

/// The most CPU time that a page fault takes, µs: a page is cleared, and perhaps given back. In virtual machines it
/// takes this long.
const FAULT_US: f64 = 4.0;
/// Bytes that the kernel copies in a microsecond for a read or a write.
const COPIED_PER_US: f64 = 4000.0;
/// CPU time of a read or a write beside the copying, µs.
const TRANSFER_US: f64 = 0.5;
/// CPU time of a read or a write of a pipe, which wakes the other end, µs.
const PIPE_US: f64 = 10.0;
/// The fewest processes of a family with a pipeline: a shell and two programs.
const PIPELINE: usize = 3;
/// CPU time of a call on a name, µs. With a smaller value, a walk through files would look as if it made
/// more such calls.
const NAME_US: f64 = 3.0;
/// The part of the CPU time that the kernel may spend on other things than calls for home: timers and signals.
const OTHERWISE: f64 = 0.1;
/// That part for a process with several threads, which wait for each other in the kernel as well.
const OTHERWISE_THREADED: f64 = 0.3;
/// The least CPU time for an estimate, µs. With less, the kernel's ticks say nothing.
const LEAST_US: f64 = 50_000.0;
/// Calls on names of each program that is started: it takes so much longer away than at home.
const START: f64 = 8.0;
/// CPU time that the kernel needs for the start of a program, µs.
const START_US: f64 = 300.0;
/// Bytes of a file that come with one call, as its pages are read ahead.
const READ_AHEAD: f64 = 131_072.0;
/// CPU time after which older counts weigh half, µs.
const HALF_US: f64 = 500_000.0;
/// The part of the latest counts that remains at each look.
const LOOK_KEEPS: f64 = 0.4;

/// The counters of a process on the node where it runs.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Totals {
    cpu_ms: u64,
    system_ms: u64,
    faults: u64,
    reading: Reading,
    /// Calls that home has made for the process.
    made: u64,
}

/// Counts in which the past weighs less.
#[derive(Debug, Clone, Copy, Default)]
struct Sums {
    cpu_us: f64,
    calls: f64,
    bytes: f64,
    /// CPU time in the kernel that nothing explains, µs.
    unexplained_us: f64,
    /// The part of the calls that are reads and writes.
    transfers: f64,
    /// The bytes that were read, and those that were written elsewhere than to a disk.
    read: f64,
    streamed: f64,
}

impl Sums {
    /// These counts, and the part `keep` of the others.
    fn and(self, other: Sums, keep: f64) -> Sums {
        Sums {
            cpu_us: self.cpu_us + other.cpu_us * keep,
            calls: self.calls + other.calls * keep,
            bytes: self.bytes + other.bytes * keep,
            unexplained_us: self.unexplained_us + other.unexplained_us * keep,
            transfers: self.transfers + other.transfers * keep,
            read: self.read + other.read * keep,
            streamed: self.streamed + other.streamed * keep,
        }
    }

    /// Leaves out what a family seems to pass through its own pipes, which go along with it. The kernel counts for no single
    /// descriptor, so that is what the family both streams and reads. If it is wrong, the host's counts bring the family home.
    fn without_own_pipes(self) -> Sums {
        let passed = self.streamed.min(self.read);
        let transfers = self.transfers * 2.0 * passed / self.bytes.max(1.0);
        Sums {
            calls: (self.calls - transfers).max(0.0),
            bytes: (self.bytes - 2.0 * passed).max(0.0),
            unexplained_us: self.unexplained_us - transfers * PIPE_US,
            ..self
        }
    }
}

/// How much a process needs its home, as the module estimates it.
#[derive(Debug, Clone, Copy, Default)]
pub struct HomeCalls {
    /// The counters at the last look. Absent: the process has just arrived, and what was counted there before is not
    /// its own.
    before: Option<Totals>,
    /// Counts that fade as the process runs.
    sums: Sums,
    /// Counts that fade with each look, also while the process waits.
    lately: Sums,
    is_threaded: bool,
    is_away: bool,
    /// While the process is away: its calls for each second of real time, and when they were last counted.
    per_sec: f64,
    counted: Option<Instant>,
}

impl HomeCalls {
    /// The counts of a process that has run at home since its start.
    pub fn since_start() -> HomeCalls {
        HomeCalls { before: Some(Totals::default()), ..HomeCalls::default() }
    }

    /// The number of reads at the last look; 0 before the first one.
    pub fn reads(&self) -> u64 {
        self.before.map_or(0, |before| before.reading.reads)
    }

    /// Whether the process was at home and worked in a shared folder at the last look.
    pub fn works_in_shared(&self) -> bool {
        self.before.is_some_and(|before| before.reading.works_in_shared)
    }

    /// Takes in what `/proc` tells of a process at home, and how many processes it has started since the last look.
    pub fn at_home(&mut self, stat: &Stat, reading: Reading, starts: u64) {
        let cpu_ms = stat.cpu_ms + stat.children_ms;
        let system_ms = stat.system_ms + stat.children_system_ms;
        let faults = stat.faults + stat.children_faults;
        let now = Totals { cpu_ms, system_ms, faults, reading, made: 0 };
        let Some(before) = self.before.replace(now) else { return };
        let since = |now: u64, before: u64| now.saturating_sub(before) as f64;
        let (was, is) = (before.reading, reading);
        let (reads, writes) = (since(is.reads, was.reads), since(is.writes, was.writes));
        let (read, written) =
            (since(is.read_bytes, was.read_bytes), since(is.written_bytes, was.written_bytes));
        // Reads that move no file's position forward are from pipes and sockets. Each of them needs home.
        let from_files = !is.has_streams || since(is.positions, was.positions) > read / 2.0;
        self.is_threaded = stat.threads > 1;
        let transfers = writes + if from_files { read / READ_AHEAD } else { reads };
        let calls = transfers + starts as f64 * START;
        let streamed = (written - since(is.stored_bytes, was.stored_bytes)).max(0.0);
        let unexplained_us = since(system_ms, before.system_ms) * 1000.0
            - since(faults, before.faults) * FAULT_US
            - (read + written) / COPIED_PER_US
            - (reads + writes) * TRANSFER_US
            - starts as f64 * START_US;
        self.add(Sums {
            cpu_us: since(cpu_ms, before.cpu_ms) * 1000.0,
            calls,
            bytes: read + written,
            unexplained_us,
            transfers,
            read,
            streamed,
        });
    }

    /// Takes in the counters of a process that is away: calls that home has made for it, and bytes sent and received
    /// for them.
    pub fn away(&mut self, now: Instant, cpu_ms: u64, calls: u64, bytes: u64) {
        self.is_away = true;
        let reading = Reading { read_bytes: bytes, ..Reading::default() };
        let Some(before) = self.before.replace(Totals { cpu_ms, reading, made: calls, ..Totals::default() })
        else {
            return;
        };
        let made = calls.saturating_sub(before.made) as f64;
        let since = self.counted.replace(now).map(|at| now.saturating_duration_since(at).as_secs_f64());
        if let Some(secs) = since.filter(|secs| *secs > 0.1) {
            self.per_sec = (self.per_sec + made / secs) / 2.0;
        }
        let cpu_us = cpu_ms.saturating_sub(before.cpu_ms) as f64 * 1000.0;
        let bytes = bytes.saturating_sub(before.reading.read_bytes) as f64;
        self.add(Sums { cpu_us, calls: made, bytes, ..Sums::default() });
    }

    /// The counts of both processes together.
    pub fn and(self, other: HomeCalls) -> HomeCalls {
        HomeCalls {
            sums: self.sums.and(other.sums, 1.0),
            lately: self.lately.and(other.lately, 1.0),
            is_threaded: self.is_threaded || other.is_threaded,
            is_away: self.is_away || other.is_away,
            ..self
        }
    }

    /// The present counts of a family. A shell that has unpacked files keeps these counts while it waits for the next program, so
    /// those of the last looks are taken, if they have enough CPU time.
    pub fn of_family(members: &[HomeCalls]) -> HomeCalls {
        let all = members.iter().copied().reduce(HomeCalls::and).unwrap_or_default();
        let sums = if all.lately.cpu_us >= LEAST_US { all.lately } else { all.sums };
        HomeCalls { sums: if members.len() >= PIPELINE { sums.without_own_pipes() } else { sums }, ..all }
    }

    /// Takes in the counts since the last look.
    fn add(&mut self, new: Sums) {
        self.sums = new.and(self.sums, 0.5_f64.powf(new.cpu_us / HALF_US));
        self.lately = new.and(self.lately, LOOK_KEEPS);
        // On a crowded home, half a second of CPU time takes many looks, and an interpreter would be held by the files of its start.
        if !self.is_away && (LEAST_US..self.sums.cpu_us).contains(&self.lately.cpu_us) {
            self.sums = self.lately;
        }
    }

    /// Whether the process has run for long enough on its node to show what it does.
    pub fn is_known(&self) -> bool {
        self.sums.cpu_us >= LEAST_US
    }

    /// Calls that home makes for the process in a second while it is away.
    pub fn calls_per_sec(&self) -> f64 {
        self.per_sec
    }

    /// Calls for each second of CPU time.
    pub fn calls_per_cpu_sec(&self) -> f64 {
        let otherwise = if self.is_threaded { OTHERWISE_THREADED } else { OTHERWISE };
        let unexplained_us = match self.is_known() {
            true => (self.sums.unexplained_us - self.sums.cpu_us * otherwise).max(0.0),
            false => 0.0,
        };
        self.per_cpu_sec(self.sums.calls + unexplained_us / NAME_US)
    }

    /// Bytes for each second of CPU time.
    pub fn bytes_per_cpu_sec(&self) -> u64 {
        self.per_cpu_sec(self.sums.bytes) as u64
    }

    fn per_cpu_sec(&self, sum: f64) -> f64 {
        // A process that waits for its home has used next to no CPU time, and that is what counts. At home, a single
        // tick may say anything.
        let least_us = if self.is_away { 10_000.0 } else { LEAST_US };
        sum * 1e6 / self.sums.cpu_us.max(least_us)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn a_family_is_not_held_by_what_its_waiting_parent_has_done() {
        let (mut shell, mut program) = (HomeCalls::since_start(), HomeCalls::since_start());
        let unpacked = Stat { children_ms: 2000, children_system_ms: 1800, ..Stat::default() };
        let mut look = |second: u64| {
            shell.at_home(&unpacked, Reading::default(), 0);
            program.at_home(&Stat { cpu_ms: second * 500, ..Stat::default() }, Reading::default(), 0);
            HomeCalls::of_family(&[shell, program]).calls_per_cpu_sec()
        };
        let calls = [0, 1, 2, 3, 4].map(&mut look);
        assert!(calls[0] > 100_000.0 && calls[4] == 0.0, "{calls:?}");
    }

    #[test]
    fn a_start_is_forgotten_within_seconds_on_a_crowded_home_but_not_in_a_sleep() {
        let after_start = |ms_a_second: u64| {
            let mut calls = HomeCalls::since_start();
            for second in 0..5 {
                let stat = Stat { cpu_ms: 100 + second * ms_a_second, system_ms: 90, ..Stat::default() };
                calls.at_home(&stat, Reading::default(), 0);
            }
            (calls.is_known(), calls.calls_per_cpu_sec() > 0.0)
        };
        assert_eq!([100, 0].map(after_start), [(true, false), (true, true)]);
    }

    #[test]
    fn the_pipes_within_a_family_need_no_home() {
        let stage = |reads: u64, writes: u64, stored: u64| {
            let [read_bytes, written_bytes, stored_bytes] = [reads, writes, stored].map(|pages| pages * 4096);
            let reading = Reading {
                reads,
                writes,
                read_bytes,
                written_bytes,
                stored_bytes,
                has_streams: true,
                positions: 0,
                works_in_shared: false,
            };
            let mut calls = HomeCalls::since_start();
            calls.at_home(&Stat { cpu_ms: 500, system_ms: 80, ..Stat::default() }, reading, 0);
            calls
        };
        let ending_in =
            |last| HomeCalls::of_family(&[HomeCalls::default(), stage(0, 5000, 0), last]).calls_per_cpu_sec();
        assert_eq!(ending_in(stage(5000, 0, 0)), 0.0);
        assert_eq!(ending_in(stage(5000, 3000, 3000)), 3000.0, "it writes a file");
        assert_eq!(ending_in(stage(5000, 3000, 0)), 3000.0, "it writes to a pipe of home's");
    }

    /// The calls for each second of CPU time, from counters as they were measured of real programs.
    fn calls(system_ms: u64, faults: u64, reads: u64, writes: u64, mb: (u64, u64)) -> f64 {
        let mut home = HomeCalls::since_start();
        for second in 1..=4 {
            let reading = Reading {
                reads: reads * second,
                writes: writes * second,
                read_bytes: mb.0 * second * 1_000_000,
                written_bytes: mb.1 * second * 1_000_000,
                ..Reading::default()
            };
            let stat = Stat {
                cpu_ms: 1000 * second,
                system_ms: system_ms * second,
                faults: faults * second,
                threads: 1,
                ..Stat::default()
            };
            home.at_home(&stat, reading, 0);
        }
        home.calls_per_cpu_sec()
    }

    #[test]
    fn who_walks_through_files_is_told_from_who_computes() {
        for (name, calls) in [
            ("cp -a", calls(882, 384, 15_990, 15_950, (48, 48))),
            ("tar", calls(789, 1474, 75_137, 21_911, (179, 224))),
            ("find", calls(855, 1871, 47, 0, (0, 0))),
            ("grep -r", calls(698, 760, 67_574, 0, (189, 0))),
            ("du", calls(939, 1491, 64, 46_885, (0, 2))),
            ("small writes", calls(62, 4294, 317, 15_952, (2, 0))),
        ] {
            assert!(calls > 10_000.0, "{name}: {calls}");
        }
        for (name, calls) in [
            ("xz -6", calls(60, 22_638, 350, 224, (2, 1))),
            ("xz -9", calls(190, 82_531, 252, 143, (1, 1))),
            ("gzip", calls(0, 671, 494, 42, (15, 10))),
            ("a loop", calls(0, 4564, 324, 0, (3, 0))),
            ("fresh memory", calls(362, 110_909, 311, 0, (2, 0))),
            ("sort", calls(275, 57_649, 47, 0, (159, 0))),
        ] {
            assert!(calls < 1500.0, "{name}: {calls}");
        }
    }

    #[test]
    fn a_script_is_known_by_what_it_starts() {
        let script = |starts: u64, faults: u64| {
            let mut home = HomeCalls::since_start();
            let (children_ms, children_system_ms, children_faults) = (2000, 400, faults);
            let stat =
                Stat { cpu_ms: 50, children_ms, children_system_ms, children_faults, ..Stat::default() };
            home.at_home(&stat, Reading::default(), starts);
            assert!(home.is_known());
            home.calls_per_cpu_sec()
        };
        assert!(script(2700, 130_000) > 8_000.0, "/bin/true");
        assert!(script(30, 98_000) < 500.0, "compiles");
    }

    #[test]
    fn away_each_call_counts_at_once() {
        let mut home = HomeCalls::default();
        let start = Instant::now();
        home.away(start, 40, 100, 0);
        assert_eq!(home.calls_per_cpu_sec(), 0.0, "that may have been before");
        assert!(!home.is_known());
        home.away(start + Duration::from_secs(1), 90, 3100, 1 << 20);
        home.away(start + Duration::from_secs(2), 90, 3100, 1 << 20);
        assert_eq!(home.calls_per_sec(), 0.0, "the first look at the clock tells nothing");
        assert_eq!(home.calls_per_cpu_sec().round(), 60_000.0);
        assert!(home.bytes_per_cpu_sec() > 19 << 20);
    }

    #[test]
    fn a_pipe_is_read_at_home_and_a_file_in_large_pieces() {
        let calls = |positions: u64| {
            let mut home = HomeCalls::since_start();
            let reading = Reading {
                reads: 10_000,
                read_bytes: 40_960_000,
                has_streams: true,
                positions,
                ..Reading::default()
            };
            home.at_home(&Stat { cpu_ms: 1000, ..Stat::default() }, reading, 0);
            home.calls_per_cpu_sec()
        };
        assert!(calls(0) > 9_000.0 && calls(40_960_000) < 500.0);
    }
}
