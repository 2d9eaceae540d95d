//! Tells which processes work for themselves, and when each is to be placed. The others start programs, and stay at home.

use super::runs::{File, PARENT_MS, Program, Runs};
use crate::node::processes::{self, Stat};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Instant;

/// Least CPU time until a program is placed again, ms: after no node was better, and after its move has failed.
const AGAIN_MS: u64 = 100;
const RETRY_MS: u64 = 500;
/// CPU time after which a script of a batch is placed, ms. The small helpers of its parent end before that.
const SCRIPT_MS: u64 = 20;

/// The run of a program in a process.
struct Run {
    start_time: u64,
    parent: i32,
    program: Program,
    cpu_ms: u64,
    /// The CPU time at which the process last had a child.
    parent_at_ms: Option<u64>,
    placed: Option<Instant>,
    /// The name that the process had when it was left at home. Another name means another program.
    stays_as: Option<String>,
    /// The CPU time from which on a placed program is looked at again. `None`: it has left, or has not been placed.
    again_at_ms: Option<u64>,
}

impl Run {
    fn has_child(&mut self, runs: &mut Runs) {
        if self.parent_at_ms.replace(self.cpu_ms).is_none() {
            runs.note(self.program.clone(), None);
        }
    }
}

/// The processes that are looked at, by their PIDs, and the earlier runs.
#[derive(Default)]
pub struct Programs {
    seen: HashMap<i32, Run>,
    pub runs: Runs,
}

impl Programs {
    /// Takes in the processes that run here. Returns those that are to be placed now. `ended`: the CPU time that a
    /// process which is not among them has used away, if it has ended.
    pub fn look<'a>(
        &mut self,
        found: &'a BTreeMap<i32, Stat>,
        file_of: impl Fn(i32) -> Option<File>,
        ended: impl Fn(i32) -> Option<u64>,
    ) -> Vec<&'a Stat> {
        self.seen.retain(|&pid, run| {
            let away_ms = match found.get(&pid) {
                Some(stat) => (stat.start_time != run.start_time).then_some(0),
                None => ended(pid),
            };
            if let (Some(away_ms), None) = (away_ms, run.parent_at_ms) {
                self.runs.note(run.program.clone(), Some(run.cpu_ms + away_ms));
            }
            away_ms.is_none()
        });
        let parents = found.values().map(|stat| stat.parent).chain(self.seen.values().map(|run| run.parent));
        let parents: HashSet<i32> = parents.collect();
        let is_ready = |stat: &&Stat| {
            let is_first = !found.contains_key(&stat.parent);
            self.is_ready(stat, (parents.contains(&stat.pid), is_first), &file_of) == Some(true)
        };
        found.values().filter(is_ready).collect()
    }

    fn is_ready(
        &mut self,
        stat: &Stat,
        (has_child, is_first): (bool, bool),
        file_of: impl Fn(i32) -> Option<File>,
    ) -> Option<bool> {
        let &Stat { pid, start_time, parent, cpu_ms, .. } = stat;
        let known = self.seen.get(&pid);
        // The first thread of rustc or java sleeps all the while.
        let works = stat.state == 'R' || stat.threads > 1 && cpu_ms > known.map_or(0, |run| run.cpu_ms);
        let may_be_other = |run: &Run| match run.placed {
            None => works || has_child && run.parent_at_ms.is_none(),
            Some(_) => run.stays_as.as_ref().is_some_and(|name| *name != stat.comm),
        };
        if known.is_none_or(may_be_other) {
            let file = file_of(pid)?;
            if known.is_none_or(|run| run.program.file != file) {
                let program = Program { depth: self.runs_above(parent, &file), file };
                self.seen.insert(
                    pid,
                    Run {
                        start_time,
                        parent,
                        program,
                        cpu_ms,
                        parent_at_ms: None,
                        placed: None,
                        stays_as: None,
                        again_at_ms: None,
                    },
                );
            }
        }
        let run = self.seen.get_mut(&pid)?;
        run.cpu_ms = cpu_ms;
        if run.placed.is_some() {
            return None;
        }
        if has_child {
            run.has_child(&mut self.runs);
        }
        let due_ms = run.parent_at_ms.or(is_first.then_some(0)).map(|ms| ms + PARENT_MS);
        Some(works && cpu_ms >= due_ms.unwrap_or_else(|| self.runs.places_after_ms(&run.program)))
    }

    /// The children of these `parents` that start other programs, and are to be placed with them now.
    pub fn scripts<'a>(&self, found: &'a BTreeMap<i32, Stat>, parents: &[i32]) -> Vec<&'a Stat> {
        if parents.is_empty() {
            return Vec::new();
        }
        let (mut used_ms, mut at_work) = (BTreeMap::<i32, u64>::new(), HashSet::new());
        for stat in found.values() {
            let mut line = processes::line_of(stat, found);
            if let Some(child) = line.find(|stat| parents.contains(&stat.parent)) {
                *used_ms.entry(child.pid).or_default() += stat.cpu_ms + stat.children_ms;
                at_work.extend((stat.state == 'R').then_some(child.pid));
            }
        }
        let waits = |run: &Run| run.placed.is_none() && run.parent_at_ms.is_some();
        used_ms.retain(|pid, ms| {
            *ms >= SCRIPT_MS && at_work.contains(pid) && self.seen.get(pid).is_some_and(waits)
        });
        used_ms.keys().map(|pid| &found[pid]).collect()
    }

    /// Counts the runs of a file among a process and its ancestors.
    fn runs_above(&self, pid: i32, file: &File) -> usize {
        let line = std::iter::successors(self.seen.get(&pid), |run| self.seen.get(&run.parent));
        // PIDs that were used again may make a circle.
        line.take(self.seen.len()).filter(|run| run.program.file == *file).count()
    }

    /// Takes a placed program that `has_stayed` at home for a while: no node was free, or its move has failed. It
    /// counts nowhere until it has been placed again.
    pub fn take_stayer<'a>(
        &mut self,
        found: &'a BTreeMap<i32, Stat>,
        has_stayed: impl Fn(i32) -> bool,
    ) -> Option<&'a Stat> {
        self.seen.iter_mut().find_map(|(&pid, run)| {
            run.again_at_ms.take_if(|due_ms| run.cpu_ms >= *due_ms)?;
            let stat = found
                .get(&pid)
                .filter(|_| has_stayed(pid) && found.values().all(|other| other.parent != pid))?;
            run.placed.take().map(|_| stat)
        })
    }

    /// Whether a process is still to be placed, and has had no child.
    pub fn may_go_soon(&self, pid: i32) -> bool {
        self.seen.get(&pid).is_some_and(|run| run.placed.is_none() && run.parent_at_ms.is_none())
    }

    /// Whether a process has got its node.
    pub fn is_placed(&self, pid: i32) -> bool {
        self.seen.get(&pid).is_some_and(|run| run.placed.is_some())
    }

    /// Notes that a process has got its node, which is home unless it `leaves`.
    pub fn has_placed(&mut self, stat: &Stat, leaves: bool) {
        self.seen.entry(stat.pid).and_modify(|run| {
            run.stays_as = (!leaves).then(|| stat.comm.clone());
            run.placed = Some(Instant::now());
            let pause_ms = if leaves { run.cpu_ms.max(RETRY_MS) } else { (run.cpu_ms / 4).max(AGAIN_MS) };
            run.again_at_ms = Some(run.cpu_ms + pause_ms);
        });
    }

    /// These processes, each with the time.
    pub fn placed(&self) -> impl Iterator<Item = (i32, Instant)> {
        self.seen.iter().filter_map(|(&pid, run)| Some((pid, run.placed?)))
    }

    /// Notes that a process which was placed starts other programs after all.
    pub fn take_back(&mut self, pid: i32) {
        self.seen.entry(pid).and_modify(|run| {
            run.placed = None;
            run.has_child(&mut self.runs);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::spreading::runs::SHOWS_MS;

    const FIRST: i32 = 10;

    fn stat(pid: i32, parent: i32, state: char, cpu_ms: u64) -> Stat {
        Stat { pid, parent, state, cpu_ms, ..Stat::default() }
    }

    /// The processes that are placed. Each ten PIDs run one program, and only number 99 goes on elsewhere.
    fn placed(programs: &mut Programs, all: impl IntoIterator<Item = Stat>) -> Vec<i32> {
        let found = [stat(FIRST, 1, 'S', 0)].into_iter().chain(all).map(|stat| (stat.pid, stat)).collect();
        let ready =
            programs.look(&found, |pid| Some((1, vec![pid as u8 / 10])), |pid| (pid != 99).then_some(0));
        ready.iter().inspect(|stat| programs.has_placed(stat, false)).map(|stat| stat.pid).collect()
    }

    #[test]
    fn who_computes_without_children_is_placed_once() {
        let all = || {
            [
                stat(11, FIRST, 'R', 4000),
                stat(22, 11, 'R', SHOWS_MS),
                stat(23, FIRST, 'R', SHOWS_MS - 1),
                stat(24, FIRST, 'S', 90),
                Stat { threads: 2, ..stat(25, FIRST, 'S', 90) },
            ]
        };
        let mut programs = Programs::default();
        assert_eq!(placed(&mut programs, all()), [22, 25]);
        assert_eq!(placed(&mut programs, all()), [0; 0]);
    }

    #[test]
    fn a_program_that_is_still_at_home_is_placed_again_ever_more_seldom() {
        let (waits, fails) = ([200, 300, 400, 500, 700, 900, 1200, 1500], [200, 700, 1400]);
        for (has_stayed, leaves, wanted) in
            [(true, false, &waits[..]), (true, true, &fails), (false, false, &[])]
        {
            let mut programs = Programs::default();
            let is_placed_again = |&cpu_ms: &u64| {
                placed(&mut programs, [stat(20, FIRST, 'R', cpu_ms)]);
                let found = [(20, stat(20, FIRST, 'R', cpu_ms))].into();
                programs
                    .take_stayer(&found, |_| has_stayed)
                    .inspect(|it| programs.has_placed(it, leaves))
                    .is_some()
            };
            assert_eq!((100..1600).step_by(100).filter(is_placed_again).collect::<Vec<_>>(), wanted);
        }
    }

    #[test]
    fn a_program_that_has_run_for_long_is_placed_at_its_start() {
        let mut programs = Programs::default();
        assert_eq!(placed(&mut programs, (20..23).map(|pid| stat(pid, FIRST, 'R', 900))).len(), 3);
        assert_eq!(placed(&mut programs, [stat(24, FIRST, 'R', 0)]), [24]);
    }

    #[test]
    fn a_make_stays_before_its_children_between_them_and_while_they_are_away() {
        let (mut programs, make) = (Programs::default(), |cpu_ms| stat(FIRST, 1, 'R', cpu_ms));
        assert_eq!(placed(&mut programs, [make(400)]), [0; 0]);
        assert_eq!(placed(&mut programs, [make(410), stat(20, FIRST, 'R', 90)]), [20]);
        assert_eq!(placed(&mut programs, [make(800)]), [0; 0]);
        assert_eq!(placed(&mut programs, [make(810), stat(99, FIRST, 'R', 90)]), [99]);
        assert_eq!(placed(&mut programs, [make(9000)]), [0; 0]);
    }

    #[test]
    fn a_script_of_a_batch_is_placed_once_when_its_programs_have_computed() {
        let mut programs = Programs::default();
        let is_placed = |children_ms| {
            let all = [
                stat(FIRST, 1, 'S', 0),
                Stat { children_ms, ..stat(20, FIRST, 'S', 0) },
                stat(30, 20, 'R', 10),
            ];
            let found = all.map(|stat| (stat.pid, stat)).into();
            programs.look(&found, |_| Some((1, Vec::new())), |_| None);
            assert!(programs.scripts(&found, &[]).is_empty());
            programs
                .scripts(&found, &[FIRST])
                .first()
                .inspect(|stat| programs.has_placed(stat, false))
                .map(|stat| stat.pid)
        };
        assert_eq!([0, 10, 80].map(is_placed), [None, Some(20), None]);
    }

    #[test]
    fn a_shell_that_works_is_told_from_the_shell_that_has_started_it() {
        let mut programs = Programs::default();
        let pair = |pid, cpu_ms| [stat(pid, FIRST, 'S', 0), stat(pid + 5, pid, 'R', cpu_ms)];
        assert_eq!(placed(&mut programs, (20..23).flat_map(|pid| pair(pid, 900))), [25, 26, 27]);
        assert_eq!(placed(&mut programs, pair(23, 0).into_iter().chain([stat(24, FIRST, 'R', 90)])), [28]);
    }

    #[test]
    fn a_process_that_has_stayed_is_placed_again_with_its_next_program() {
        for leaves in [false, true] {
            let mut programs = Programs::default();
            let is_placed_as = |name: &str| {
                let own = Stat { comm: name.into(), ..stat(20, FIRST, 'R', 90) };
                let found = [(FIRST, stat(FIRST, 1, 'S', 0)), (20, own)].into();
                let ready = programs.look(&found, |_| Some((1, name.into())), |_| None);
                ready.first().inspect(|stat| programs.has_placed(stat, leaves)).is_some()
            };
            assert_eq!(["perl", "perl", "sh"].map(is_placed_as), [true, false, !leaves]);
        }
    }

    #[test]
    fn a_program_that_mostly_starts_others_is_placed_late() {
        let mut programs = Programs::default();
        placed(
            &mut programs,
            (20..23).flat_map(|pid| [stat(pid, FIRST, 'S', 9), stat(pid + 10, pid, 'S', 0)]),
        );
        assert_eq!(
            placed(&mut programs, [stat(24, FIRST, 'R', PARENT_MS - 1), stat(25, FIRST, 'R', PARENT_MS)]),
            [25]
        );
    }
}
