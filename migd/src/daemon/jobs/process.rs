//! One process of a job: its identity, its place, and its averages.

use super::super::processes::Stat;
use super::children::Children;
use super::effort::Effort;
use super::growth::Growth;
use super::home_calls::HomeCalls;
use loadsched::{Average, Habits, Returns};
use migration::messages::session::RoundFigures;
use serde::{Deserialize, Serialize};
use std::time::Instant;

/// The size of a page in [`RoundFigures::pages`], bytes.
const PAGE: f64 = 4096.0;

/// The part of a [`Process`] that outlives the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Kept {
    /// The PID.
    pub pid: i32,
    /// Clock ticks after boot at which it started.
    pub start_time: u64,
    /// The number of the process' job.
    pub job: u64,
    /// The owner's user id.
    pub uid: u32,
    /// Nodes visited, in order, home first.
    pub visited: Vec<String>,
    /// How often the process has moved.
    pub migrations: u32,
    /// The process is pinned to its node.
    pub locked: bool,
    /// Freeze time of the last move, ms.
    pub last_freeze_ms: Option<f64>,
    /// Cost of the last move, ms: the freeze, and the CPU time of copying.
    #[serde(default)]
    pub last_move_ms: Option<f64>,
    /// CPU time that the process has used away, for `ulimit -t`.
    #[serde(default)]
    pub elsewhere: migration::cpu_limit::Elsewhere,
}

/// The time that a move has taken, ms.
#[derive(Debug, Clone, Copy)]
pub struct Took {
    /// Time in which no thread of the process ran.
    pub freeze_ms: f64,
    /// The freeze time, and the CPU time of copying.
    pub cost_ms: f64,
}

/// A process of a job.
#[derive(Debug, Clone)]
pub struct Process {
    /// The part that outlives the daemon.
    pub kept: Kept,
    /// The node on which the process runs.
    pub node: String,
    /// The owner's name.
    pub user: String,
    /// The command line.
    pub command: String,
    /// The last look has found no command line, as in the middle of an exec, or while a deputy gets its guest's.
    pub lacks_command: bool,
    /// The name of the program. A change of it shows an exec.
    pub comm: String,
    /// The state, as a letter of `/proc/PID/stat`.
    pub state: char,
    /// CPU time used so far on the present node, ms.
    pub cpu_ms: u64,
    /// CPU use, per cent of one CPU, decayed.
    pub cpu_pct: f64,
    /// Resident memory where the process runs, bytes.
    pub rss_bytes: u64,
    /// The part of it that the parent has too, on the same node.
    pub common_bytes: u64,
    /// While it is away: it shares writable memory with another process.
    pub is_joined: bool,
    /// The process' present program has read much from a pipe ([`migration::preflight::is_fed`]).
    pub is_fed: bool,
    /// The age, ms.
    pub age_ms: u64,
    /// The parent at home.
    pub parent: i32,
    /// While the process is away: the first process of the subtree with which it moved, perhaps itself. The subtree's
    /// shepherd has that PID as its number.
    pub with: Option<i32>,
    /// The number of the migration that the process is in.
    pub moving: Option<u64>,
    /// The process is paused, as its host and its home do not hear each other.
    pub is_cut_off: bool,
    /// When a checkpoint of the process' subtree has ended last, or the process was first seen.
    pub checkpointed: Instant,
    /// The process is still `mosrun`, with its connection to the daemon, and not yet the program of the job.
    pub starting: bool,
    /// The reason why the process cannot move, as last found.
    pub cantmove: Option<String>,
    /// The time at which the process last arrived on a node.
    pub moved_at: Option<Instant>,
    /// The process' part of its home's average of runnable threads.
    pub shown: Average,
    /// The node from which the process made its first move.
    pub first_node: Option<String>,
    /// The balancer leaves the process alone until then.
    pub stay_until: Option<Instant>,
    /// The process has asked to come home since its last move.
    pub is_retreating: bool,
    /// The process is home, or on its way there, only to get a client's filter. It need not stay.
    pub is_passing: bool,
    /// The number of its ways home that calls have asked for.
    pub served_retreats: u32,
    /// How often the process came home for a call. After a long time away, the count begins anew.
    pub retreats: u32,
    /// Number of threads that want to run, decayed.
    pub demand: Average,
    demand_seen: Option<Instant>,
    /// CPU time used so far on all nodes, ms of a standard CPU.
    pub total_cpu_ms: u64,
    /// CPU time that the process needs in all, if earlier runs of its command agree, ms of a standard CPU.
    pub expected_cpu_ms: Option<u64>,
    /// Whether [`Process::total_cpu_ms`] is complete: the daemon was there all the time.
    pub is_counted: bool,
    /// Whether a look at `/proc` was taken in since the process was registered. The first such look may have begun
    /// before that.
    pub was_looked_for: bool,
    /// The speed of the CPUs where the process runs: 1 is the standard node's.
    pub speed: f64,
    /// How many of the balancer's moves have failed in a row.
    pub refusals: u32,
    /// How much home does for the process, or would do if it were away.
    pub home_calls: HomeCalls,
    /// While it is the first process of a subtree that is away: the figures of all of them.
    pub effort: Effort,
    /// The times at which the process came home for a call.
    pub returns: Returns,
    /// The children that the process has waited for while both were at home.
    pub children: Children,
    /// The present program of the process was seen with a child. A look may well find a script between two of its programs.
    pub was_parent: bool,
    /// CPU use of short-lived children at home, per cent of one CPU, decayed.
    children_pct: f64,
    /// Number of threads of the process and of its descendants at home that want to run, decayed. Programs that end
    /// before anybody has looked at them count too.
    pub family_demand: Average,
    /// The time for which several of these threads have wanted to run, ms.
    pub wide_ms: u64,
    /// The growth of the process' memory.
    pub growth: Growth,
    /// The share of a standard CPU that processes like this one got away from home, if they had more at home.
    pub like_away_rate: Option<f64>,
    /// The balancer has sent the process to its present node.
    pub is_sent: bool,
    /// CPU time that the subtree of this process has used on hosts, ms. Unlike samples, it includes the last moments.
    pub away_ms: u64,
    /// Number of processes that wanted to run when its host last told of it: itself, and descendants without a deputy.
    pub runnable: u32,
    /// Until when the balancer leaves the process alone, as it or a descendant was placed at its start.
    pub spread_until: Option<Instant>,
    /// Memory that the process writes to, bytes a second, as its last live move has found; 0: there was none.
    pub dirty_bytes_per_sec: u64,
    /// The process is the shell in which its user types.
    pub leads_terminal: bool,
    /// Time since the terminal last had input while the process was in the foreground, ms.
    pub terminal_ms: Option<u64>,
    /// The time of the last look at the CPU time, and the CPU time found, ms.
    sampled: Option<(Instant, u64)>,
}

impl Process {
    /// The resident memory that it adds to its parent's, bytes.
    pub fn own_bytes(&self) -> u64 {
        self.rss_bytes.saturating_sub(self.common_bytes)
    }

    /// The age, ms. A program may be placed before any look at `/proc` has told that.
    pub fn least_age_ms(&self) -> u64 {
        self.age_ms.max(self.moved_at.map_or(0, |at| at.elapsed().as_millis() as u64 + 1))
    }

    /// Whether the process was born on the host where it runs. Home hears of such starts and ends only now and then, so they
    /// say nothing of that node's load.
    pub fn is_native(&self) -> bool {
        self.with.is_some() && self.kept.migrations == 0
    }

    /// Whether the process or a descendant was placed a moment ago.
    pub fn is_being_spread(&self) -> bool {
        self.spread_until.is_some_and(|until| Instant::now() < until)
    }

    pub(super) fn new(kept: Kept, home: &str, user: String, stat: &Stat, command: String) -> Process {
        // CPU time that was used on other nodes before this daemon started is not known.
        let is_counted = kept.migrations == 0;
        Process {
            kept,
            node: home.to_string(),
            user,
            command,
            lacks_command: false,
            comm: stat.comm.clone(),
            state: stat.state,
            cpu_ms: stat.cpu_ms,
            cpu_pct: 0.0,
            rss_bytes: stat.rss_bytes,
            is_joined: false,
            is_fed: false,
            common_bytes: stat.common_bytes,
            age_ms: 0,
            parent: stat.parent,
            with: None,
            moving: None,
            is_cut_off: false,
            checkpointed: Instant::now(),
            starting: false,
            cantmove: None,
            moved_at: None,
            first_node: None,
            shown: Average::of_nothing(),
            stay_until: None,
            is_retreating: false,
            served_retreats: 0,
            is_passing: false,
            retreats: 0,
            demand: Average::default(),
            demand_seen: None,
            total_cpu_ms: stat.cpu_ms,
            expected_cpu_ms: None,
            is_counted,
            was_looked_for: false,
            speed: 1.0,
            refusals: 0,
            home_calls: HomeCalls::since_start(),
            effort: Effort::default(),
            returns: Returns::default(),
            children: Children::default(),
            was_parent: false,
            children_pct: 0.0,
            family_demand: Average::default(),
            wide_ms: 0,
            growth: Growth::default(),
            like_away_rate: None,
            is_sent: false,
            away_ms: 0,
            runnable: 0,
            spread_until: None,
            dirty_bytes_per_sec: 0,
            leads_terminal: false,
            terminal_ms: None,
            sampled: None,
        }
    }

    /// The key by which another run of the same command is recognized: the owner's id and the whole command line.
    pub(super) fn work(&self) -> String {
        format!("{} {}", self.kept.uid, self.command)
    }

    /// The key of all processes like this one: the same program of the same user, and the same script if it runs one.
    pub(super) fn like(&self) -> String {
        let mut words = self.command.split(' ');
        let program = words.next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        let mut like = format!("{} {program}", self.kept.uid);
        for word in words {
            like.push(' ');
            like.push_str(word);
            if !word.starts_with('-') {
                break;
            }
        }
        like
    }

    /// Looks up what earlier runs of the command have needed, and what leaving home has meant for processes
    /// like this one.
    pub(super) fn expect(&mut self, habits: &Habits) {
        self.expected_cpu_ms = habits.expect(&self.work()).map(|expected| expected.cpu_ms);
        self.like_away_rate = habits.away_rate(&self.like());
    }

    /// Takes in the `/proc` line of a process at home: the CPU time of its children.
    pub fn looked_at_children(&mut self, stat: &Stat, elapsed_secs: f64) {
        let short_ms = self.children.looked(stat.children_ms);
        self.children_pct = (self.children_pct + short_ms as f64 / 10.0 / elapsed_secs.max(0.1)) / 2.0;
    }

    /// The share of a standard CPU that the process gets at present, with the programs that it has started and that have
    /// ended since.
    pub fn rate(&self) -> f64 {
        (self.cpu_pct + self.children_pct) / 100.0 * self.speed
    }

    /// The share of a standard CPU that each running thread gets. `None`: the process often sleeps, or has not been measured.
    pub fn rate_of_busy_thread(&self) -> Option<f64> {
        const BUSY: f64 = 0.8;
        let threads = self.demand.value();
        (threads >= BUSY && self.cpu_pct > 0.0).then(|| self.cpu_pct / 100.0 * self.speed / threads.max(1.0))
    }

    /// Number of threads that want to run: the process' own ones, or at home those of its whole family.
    pub fn whole_demand(&self) -> f64 {
        self.demand.value().max(self.family_demand.value())
    }

    /// CPU time used so far on all nodes, with that of children that have ended, ms of a standard CPU.
    pub fn whole_cpu_ms(&self) -> u64 {
        self.total_cpu_ms.saturating_add(self.children.total_ms)
    }

    /// Takes in the rounds of a live move, which show how much memory the process writes to: each page that was written
    /// while a round was sent is in the next one.
    pub fn wrote(&mut self, rounds: &[RoundFigures]) {
        let pages: u64 = rounds.iter().skip(1).map(|round| round.pages).sum();
        let us: u64 = rounds.iter().rev().skip(1).map(|round| round.us).sum();
        if us > 0 {
            let bytes_per_sec = (pages as f64 * PAGE * 1e6 / us as f64) as u64;
            // Short rounds may contain the same pages again and again. Within a second they count once, so the whole
            // memory is the limit.
            self.dirty_bytes_per_sec = bytes_per_sec.min(self.rss_bytes);
        }
    }

    /// Records how many threads want to run at this moment.
    pub fn wants(&mut self, threads: f64, now: Instant) {
        let elapsed = self.demand_seen.map_or(1.0, |at| now.saturating_duration_since(at).as_secs_f64());
        self.demand.see(threads, elapsed);
        self.demand_seen = Some(now);
    }

    /// Records how many threads of the process and of its descendants at home want to run.
    pub fn family_wants(&mut self, threads: f64, elapsed_secs: f64) {
        self.family_demand.see(threads, elapsed_secs);
        let is_wide = self.family_demand.value() > 1.5;
        // An idle node is measured seldom.
        self.wide_ms =
            if is_wide { self.wide_ms + super::LOOK_MS.min((elapsed_secs * 1000.0) as u64) } else { 0 };
    }

    /// Begins all counts anew, because the process runs on another node.
    pub(super) fn recount(&mut self) {
        self.sampled = None;
        self.home_calls.recount();
        self.effort = Effort::default();
        (self.family_demand, self.children_pct) = (Average::default(), 0.0);
    }

    /// Takes in the CPU time that the process has used so far on its present node, and its memory.
    pub fn used(&mut self, cpu_ms: u64, now: Instant) {
        if let Some((at, before)) = self.sampled {
            let elapsed = now.saturating_duration_since(at).as_secs_f64() * 1000.0;
            if elapsed < 200.0 {
                return;
            }
            let used = cpu_ms.saturating_sub(before);
            self.total_cpu_ms = self.total_cpu_ms.saturating_add((used as f64 * self.speed) as u64);
            let pct = used as f64 / elapsed * 100.0;
            // The new value counts half each second: that is smooth, but quick to show a change. Before the first look
            // there was no value.
            self.cpu_pct = if self.cpu_pct > 0.0 { (self.cpu_pct + pct) / 2.0 } else { pct };
            self.growth.see(self.rss_bytes, Some(elapsed));
        } else {
            if self.kept.migrations == 0 {
                self.growth.begin(self.own_bytes());
            }
            self.growth.see(self.rss_bytes, None);
        }
        self.cpu_ms = cpu_ms;
        self.sampled = Some((now, cpu_ms));
    }
}
