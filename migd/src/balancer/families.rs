//! Tells which processes of the jobs move together, at home and away.

use super::refusals::siblings_of;
use crate::State;
use crate::jobs::{Job, Jobs, Process, batch};
use loadsched::family::{self, Member, Part, Starts};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::Instant;

/// The least demand of a reader that holds its pipeline together. The `tee` behind a build has less.
const AT_WORK: f64 = 0.1;
/// The age and the CPU time from which a child counts as a worker, ms.
const WORKER: (u64, u64) = (3000, 60);
/// A worker's least age away from home, where a family has to come home to part, ms.
const WORKER_AWAY_MS: u64 = 6000;
/// The part of a family's memory that is worth a move of its own. With more, the rest may as well go along.
const SHARE: Range<f64> = 1.0 / 256.0..0.75;
/// The least memory of such a part, bytes. Its shepherd takes some at home.
const LEAST_SHARE: u64 = 16 << 20;
/// While siblings keep ending, a worker has also used so many times as much as the longest of them.
const OUTLASTS: u64 = 4;

/// The processes of the jobs, as members of their families.
pub struct Families {
    members: BTreeMap<i32, Member>,
    parts: BTreeMap<i32, Part>,
    /// The runs of batches.
    runs: BTreeSet<i32>,
    /// The followers that may leave a home that is short of memory.
    shares: BTreeSet<i32>,
    /// The first process of each family and its followers, by the first one.
    groups: HashMap<i32, Vec<i32>>,
}

/// The sums of a process and of its descendants that would move with it.
#[derive(Default)]
struct Branch {
    cpu_ms: u64,
    bytes: u64,
    demand: f64,
}

type Branches = HashMap<i32, Branch>;

fn branches(jobs: &Jobs) -> Branches {
    let mut all = Branches::new();
    for process in jobs.all() {
        for above in jobs.line_of(process).take_while(|above| above.place.root() == process.place.root()) {
            let branch = all.entry(above.kept.pid).or_default();
            branch.cpu_ms += process.whole_cpu_ms();
            branch.bytes += process.memory.own_bytes();
            branch.demand += process.demand.value();
        }
    }
    all
}

impl Families {
    /// Looks at all processes of this home's jobs.
    pub fn of(state: &State) -> Families {
        let (jobs, now) = (&state.jobs, Instant::now());
        let above_checkpoints: Vec<i32> =
            jobs.checkpointed().iter().filter_map(|pid| Some(jobs.get(*pid)?.parent())).collect();
        let joined = jobs.all().filter(|one| one.memory.is_joined() && one.place.root().is_some());
        let fed = jobs.all().filter(|one| one.program.is_fed() && one.demand.value() >= AT_WORK);
        let above_joined: Vec<i32> =
            joined.chain(fed.filter(|one| is_in_pipeline(jobs, one))).map(|one| one.parent()).collect();
        let runs = jobs.all().filter(|one| state.places_batches() && batch::has(jobs, one));
        let runs: BTreeSet<i32> = runs.map(|one| one.kept.pid).collect();
        // Only at home can their ancestors start the next runs for all nodes.
        let mut above_runs = BTreeSet::new();
        for mut pid in runs.iter().copied() {
            while let Some(one) = jobs.get(pid).filter(|one| above_runs.insert(one.parent())) {
                pid = one.parent();
            }
        }
        let enclosing: BTreeSet<i32> =
            jobs.all().filter(|one| one.is_enclosed()).map(Process::parent).collect();
        let branches = branches(jobs);
        let crowds = parents_of_crowds(jobs, &branches);
        let member = |process: &Process| {
            let job = jobs.job(process.kept.job)?;
            let member = Member {
                pid: process.kept.pid,
                parent: process.parent(),
                with: process
                    .place
                    .root()
                    .or((process.place.node() != state.own.name).then_some(process.kept.pid)),
                demand: process.demand.whole().max(branches[&process.kept.pid].demand),
                used_ms: process.whole_cpu_ms(),
                starts: if crowds.contains(&process.kept.pid) { Starts::LongOnes } else { starts(process) },
                longest_child_ms: Some(process.children.longest_ms),
                must_stay: must_stay(state, process, job)
                    || above_checkpoints.contains(&process.kept.pid)
                    || above_runs.contains(&process.kept.pid)
                    || enclosing.contains(&process.kept.pid),
                was_refused: state.policy.refusals.why(&siblings_of(process), now).is_some(),
                must_join: state.policy.refusals.is_group(process.kept.pid)
                    || above_joined.contains(&process.kept.pid)
                    || job.moves_whole(),
            };
            Some((member.pid, member))
        };
        let members: BTreeMap<i32, Member> = jobs.all().filter_map(member).collect();
        let parts = family::parts(&members.values().copied().collect::<Vec<_>>());
        let share = |one: &Process| {
            let &Part::Follows(leader) = parts.get(&one.kept.pid)? else { return None };
            let bytes = branches[&one.kept.pid].bytes;
            let share = bytes as f64 / branches[&leader].bytes as f64;
            let can_part =
                one.place.root().is_none() || !members[&leader].must_join && !one.memory.is_joined();
            let is_free = can_part && !jobs.job(one.kept.job)?.moves_whole();
            (is_free && bytes >= LEAST_SHARE && SHARE.contains(&share)).then_some(one.kept.pid)
        };
        let shares = jobs.all().filter_map(share).collect();
        let mut groups: HashMap<i32, Vec<i32>> = HashMap::new();
        for (&pid, part) in &parts {
            if let &Part::Follows(leader) = part {
                groups.entry(leader).or_insert_with(|| vec![leader]).push(pid);
            }
        }
        Families { members, parts, runs, shares, groups }
    }

    /// A process and its followers; empty if it has none.
    pub fn led_by(&self, pid: i32) -> &[i32] {
        self.groups.get(&pid).map_or(&[], Vec::as_slice)
    }

    /// Whether a process that moves with its family may leave by itself if home is short of memory.
    pub fn may_break_away(&self, pid: i32) -> bool {
        self.shares.contains(&pid) && self.members[&pid].with.is_none()
    }

    /// Whether a process leads a family with such members, or with ones that would be such at home.
    pub fn is_divisible(&self, pid: i32) -> bool {
        self.led_by(pid).iter().any(|member| self.shares.contains(member))
    }

    /// Whether runs of a batch are among these processes.
    pub fn has_batch(&self, pids: &[i32]) -> bool {
        pids.iter().any(|pid| self.runs.contains(pid))
    }

    /// The part of a process in the moves of its family.
    pub fn part(&self, pid: i32) -> Part {
        self.parts.get(&pid).copied().unwrap_or(Part::Alone)
    }

    /// Whether a process may end before a move of its own has paid.
    pub fn may_end_soon(&self, pid: i32) -> bool {
        let Some(member) = self.members.get(&pid) else { return false };
        self.members.get(&member.parent).is_some_and(|parent| member.may_end_soon(parent))
    }

    /// The processes of a family that is away that would each move by themselves at home: their number, and the CPU time
    /// that each of them has used at least, ms.
    pub fn movers(&self, pids: &[i32]) -> (u32, u64) {
        let family: Vec<Member> = pids.iter().filter_map(|pid| self.members.get(pid).copied()).collect();
        if family.iter().any(|member| member.with.is_none()) {
            return (0, 0);
        }
        // Each run of a batch stands for those that will follow it.
        if let runs @ 2.. = pids.iter().filter(|pid| self.runs.contains(pid)).count() as u32 {
            return (runs, family.iter().map(|one| one.used_ms).sum::<u64>() / u64::from(runs));
        }
        let movers = family::movers(&family);
        (movers.len() as u32, movers.iter().map(|one| one.used_ms).min().unwrap_or(0))
    }
}

/// Whether a reader has a sibling that could feed it. Workers that their parent feeds are all readers, and have nothing in common.
fn is_in_pipeline(jobs: &Jobs, reader: &Process) -> bool {
    jobs.all().any(|other| other.parent() == reader.parent() && !other.program.is_fed())
}

/// The parents that have several workers. A pool that is sized for the cluster would take long to give each of them
/// the CPU time that otherwise shows a long run.
fn parents_of_crowds(jobs: &Jobs, branches: &Branches) -> BTreeSet<i32> {
    let is_worker = |one: &&Process| {
        let (Some(parent), branch) = (jobs.get(one.parent()), &branches[&one.kept.pid]) else {
            return false;
        };
        let least_ms = if parent.place.root().is_some() { WORKER_AWAY_MS } else { WORKER.0 };
        let is_quiet = parent.age_ms() >= parent.children.last_end_ms + least_ms;
        one.age_ms() >= least_ms
            && one.demand.whole().max(branch.demand) > 0.5
            && branch.cpu_ms >= WORKER.1
            && (is_quiet || branch.cpu_ms >= OUTLASTS * parent.children.longest_ms)
    };
    let (mut seen, mut several) = (BTreeSet::new(), BTreeSet::new());
    several.extend(jobs.all().filter(is_worker).map(|one| one.parent()).filter(|&pid| !seen.insert(pid)));
    several
}

fn starts(process: &Process) -> Starts {
    match (process.children.are_short(), process.children.are_long()) {
        (true, _) => Starts::ShortOnes,
        (_, true) => Starts::LongOnes,
        _ => Starts::Unknown,
    }
}

/// Whether the descendants of a process must leave without it, if they are to leave.
fn must_stay(state: &State, process: &Process, job: &Job) -> bool {
    // A script whose programs are too short to be spread moves as a whole.
    let spreads = job.spec.spread && (process.holds.is_being_spread() || !state.jobs.has(process.parent()));
    process.kept.locked || job.spec.home || spreads || process.leads_terminal()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::processes::Stat;

    /// Whether process 10 has a crowd. Its two busy children have used 0.3 s in 4 s, apart from `change`.
    fn has_crowd(change: fn(&mut Process)) -> bool {
        let mut jobs = Jobs::new("n1");
        jobs.register(&Stat { pid: 10, ..Stat::default() }, 0, Default::default());
        let stat = |(pid, parent)| (pid, Stat { pid, parent, state: 'R', ..Stat::default() });
        jobs.scanned(&[(10, 1), (11, 10), (12, 10)].map(stat).into(), Instant::now());
        for process in jobs.all_mut() {
            process.make_busy(300, 4000);
            change(process);
        }
        parents_of_crowds(&jobs, &branches(&jobs)).contains(&10)
    }

    #[test]
    fn children_that_have_waited_long_for_a_cpu_count_as_workers() {
        assert!(has_crowd(|_| ()));
        assert!(
            !has_crowd(|one| one.make_busy(300, if one.kept.pid == 11 { 900 } else { 4000 })),
            "only one is old"
        );
        assert!(
            !has_crowd(|one| (one.children.longest_ms, one.children.last_end_ms) = (200, 2000)),
            "their like have just ended"
        );
        assert!(has_crowd(|one| one.children.longest_ms = 5000), "that was an earlier step of the script");
        assert!(!has_crowd(|one| one.place.join(Some(10))), "they would have to come home to part");
        assert!(has_crowd(|one| {
            one.place.join(Some(10));
            one.make_busy(300, 7000)
        }));
    }
}
