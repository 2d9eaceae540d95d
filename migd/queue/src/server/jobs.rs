//! The jobs in the server's memory: which of them may start, and in which order. A job stays until it has ended on disk and no
//! other one depends on it.

use super::job::{Job, Verdict};
use crate::store::records::JobRecord;
use queue_api::{Condition, Dependency, Indices, Reason, Resources, TaskId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// The jobs of one user that want the same kind of nodes, by a hash. So many that wait for a GPU do not hide one that needs none.
type Line = u64;
/// A job's place in its line: urgent ones first, then by nice value and number.
type Place = (bool, i32, u64);

#[derive(Default)]
pub struct Jobs {
    all: BTreeMap<u64, Job>,
    /// The jobs that have a task which may start.
    ready: BTreeMap<Line, BTreeSet<Place>>,
    places: HashMap<u64, (Line, Place)>,
    /// Pairs of a job and one that depends on it.
    dependents: BTreeSet<(u64, u64)>,
    /// The jobs that wait for all earlier ones of their name.
    singletons: BTreeSet<u64>,
    /// Times at which jobs may begin.
    begins: BTreeSet<(u64, u64)>,
    /// See [`Job::weight`], by users.
    weights: HashMap<u32, u64>,
    /// Inherited jobs wait, as a node may run tasks of them that are not known.
    pub is_recovering: bool,
    /// Jobs that are to be cancelled, as their dependencies cannot come true.
    pub doomed: Vec<u64>,
}

fn line_of(job: &JobRecord) -> Line {
    let Resources { classes, on, not_on, counted, gpus, .. } = &job.spec.resources;
    let devices = (Vec::from_iter(counted.keys()), job.spec.resources.asks_for_gpus(), &gpus.kind);
    let (home, width) =
        ((!job.is_shared).then_some(&job.submit_node), job.entry(&Indices::default()).cpus.checked_ilog2());
    let kind = (job.owner.uid, job.queue(), classes, on, not_on, devices, home, width);
    BuildHasherDefault::<DefaultHasher>::default().hash_one(kind)
}

/// The jobs on which these dependencies are.
pub fn targets(after: &[Dependency]) -> impl Iterator<Item = u64> {
    after.iter().filter(|one| one.condition != Condition::Singleton).map(|one| one.on.job)
}

impl Jobs {
    pub fn get(&self, id: u64) -> Option<&Job> {
        self.all.get(&id)
    }

    /// A change that bears on the job's start needs [`Jobs::refresh`].
    pub fn get_mut(&mut self, id: u64) -> Option<&mut Job> {
        self.all.get_mut(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Job> {
        self.all.values()
    }

    pub fn weight_of(&self, uid: u32) -> u64 {
        self.weights.get(&uid).copied().unwrap_or(0)
    }

    /// Takes a job in, unless it is there. It is not ready before [`Jobs::connect`].
    pub fn insert(&mut self, job: Job) {
        if !self.all.contains_key(&job.record.id) {
            *self.weights.entry(job.record.owner.uid).or_default() += job.weight();
            self.all.insert(job.record.id, job);
        }
    }

    /// Keeps the jobs in memory on which this one depends, or is about to.
    pub fn hold_targets(&mut self, id: u64, after: &[Dependency]) {
        self.dependents.extend(targets(after).map(|target| (target, id)));
    }

    /// Undoes [`Jobs::hold_targets`].
    pub fn release_targets(&mut self, id: u64, after: &[Dependency]) {
        self.singletons.remove(&id);
        for target in targets(after) {
            if self.dependents.remove(&(target, id)) {
                self.evict(target);
            }
        }
    }

    /// Has a job follow its dependencies, whose jobs are in memory.
    pub fn connect(&mut self, id: u64, now_ms: u64) {
        let Some(job) = self.all.get(&id).filter(|job| !job.is_over()) else { return };
        let after = job.record.spec.after.clone();
        let is_by_index = job.record.spec.array.is_some()
            && after.iter().any(|one| one.condition == Condition::SameIndexOk);
        if is_by_index || !job.blocked.is_empty() {
            let unstarted = job.waiting.iter().chain(job.blocked.iter());
            let (waiting, blocked): (Vec<_>, Vec<_>) =
                unstarted.partition(|index| self.verdict_of_index(job, *index) == Verdict::Met);
            self.all.entry(id).and_modify(|job| {
                (job.waiting, job.blocked) = (Indices::from_iter(waiting), Indices::from_iter(blocked))
            });
        }
        self.hold_targets(id, &after);
        self.singletons.extend(after.iter().any(|one| one.condition == Condition::Singleton).then_some(id));
        self.refresh(id, now_ms);
    }

    /// Whether the tasks of this index in other jobs let that of `job` start. A job without such a task counts as a whole.
    fn verdict_of_index(&self, job: &Job, index: u32) -> Verdict {
        let verdict = |one: &Dependency| {
            let target = self.all.get(&one.on.job)?;
            let on = TaskId { index: target.has_task(index).then_some(index), ..one.on };
            Some(target.verdict(Dependency { on, ..*one }))
        };
        let by_index = job.record.spec.after.iter().filter(|one| one.condition == Condition::SameIndexOk);
        by_index.map(|one| verdict(one).unwrap_or(Verdict::NotYet)).min().unwrap_or(Verdict::Met)
    }

    /// Why the blocked tasks of a job wait.
    pub fn reason_of_blocked(&self, job: &Job) -> Reason {
        match job.blocked.iter().all(|index| self.verdict_of_index(job, index) == Verdict::Never) {
            true => Reason::DependencyNever,
            false => Reason::Dependency,
        }
    }

    fn verdict(&self, job: &Job) -> Verdict {
        let (record, spec) = (&job.record, &job.record.spec);
        let is_rival = |other: &Job| {
            (other.record.owner.uid, &other.record.spec.name) == (record.owner.uid, &spec.name)
                && !other.is_over()
        };
        let verdicts = spec.after.iter().map(|one| match one.condition {
            Condition::SameIndexOk if spec.array.is_some() => Verdict::Met,
            Condition::Singleton if self.all.range(..record.id).rev().any(|(_, other)| is_rival(other)) => {
                Verdict::NotYet
            }
            Condition::Singleton => Verdict::Met,
            _ => self.all.get(&one.on.job).map_or(Verdict::NotYet, |target| target.verdict(*one)),
        });
        if spec.after_any_one { verdicts.max() } else { verdicts.min() }.unwrap_or(Verdict::Met)
    }

    /// Why no task of a job may start.
    pub fn obstacle(&self, job: &Job, now_ms: u64) -> Option<Reason> {
        Some(match self.verdict(job) {
            _ if job.record.is_damaged => Reason::Damaged,
            _ if job.record.may_have_run => Reason::MayHaveRun,
            _ if job.record.is_held_by_root => Reason::HeldByRoot,
            _ if job.record.spec.hold => Reason::Held,
            Verdict::Never => Reason::DependencyNever,
            Verdict::NotYet => Reason::Dependency,
            _ if job.record.spec.begin_ms > Some(now_ms) => Reason::BeginTime,
            _ if job.is_inherited && self.is_recovering => Reason::Recovery,
            _ => return None,
        })
    }

    /// Finds out anew whether a task of a job may start.
    pub fn refresh(&mut self, id: u64, now_ms: u64) {
        let Some(obstacle) = self.all.get(&id).map(|job| self.obstacle(job, now_ms)) else { return };
        let Some(job) = self.all.get_mut(&id) else { return };
        job.obstacle = obstacle;
        let spec = &job.record.spec;
        match obstacle {
            Some(Reason::BeginTime) => self.begins.extend(spec.begin_ms.map(|at_ms| (at_ms, id))),
            Some(Reason::DependencyNever) if spec.cancel_if_never && !job.waiting.is_empty() => {
                self.doomed.push(id)
            }
            _ => {}
        }
        if let Some((line, place)) = self.places.remove(&id) {
            self.ready.get_mut(&line).map(|places| places.remove(&place));
        }
        // Copies of services are placed by rules of their own.
        if obstacle.is_none()
            && job.record.copy.is_none()
            && (!job.waiting.is_empty() || job.startable().next().is_some())
            && job.free_places() > 0
        {
            let (line, place) = (line_of(&job.record), (!spec.urgent, spec.nice, id));
            self.ready.entry(line).or_default().insert(place);
            self.places.insert(id, (line, place));
        }
    }

    /// Refreshes the jobs whose time has come.
    pub fn begin(&mut self, now_ms: u64) {
        while let Some(&(_, id)) = self.begins.first().filter(|(at_ms, _)| *at_ms <= now_ms) {
            self.begins.pop_first();
            self.refresh(id, now_ms);
        }
    }

    /// Refreshes the jobs that wait for others of their names, as a job has got another name.
    pub fn refresh_singletons(&mut self, now_ms: u64) {
        self.singletons.clone().into_iter().for_each(|id| self.refresh(id, now_ms));
    }

    /// Lets inherited jobs start.
    pub fn end_recovery(&mut self, now_ms: u64) {
        self.is_recovering = false;
        Vec::from_iter(self.all.keys().copied()).into_iter().for_each(|id| self.refresh(id, now_ms));
    }

    fn dependents_of(&self, id: u64) -> impl Iterator<Item = u64> {
        self.dependents.range((id, 0)..=(id, u64::MAX)).map(|(_, dependent)| *dependent)
    }

    /// Tells the jobs that depend on this one that tasks of it have started or ended. `ended`: their indices.
    pub fn announce(&mut self, id: u64, ended: &[u32], now_ms: u64) {
        let Some(job) = self.all.get(&id) else { return };
        let is_over = job.is_over();
        let is_namesake = |other: &Job| {
            (other.record.owner.uid, &other.record.spec.name) == (job.record.owner.uid, &job.record.spec.name)
                && !other.is_over()
        };
        let mut namesakes = self
            .singletons
            .iter()
            .filter(|other| **other != id && self.all.get(other).is_some_and(is_namesake));
        let next = is_over.then(|| namesakes.next().copied()).flatten();
        for dependent in Vec::from_iter(self.dependents_of(id).chain(next)) {
            let Some(job) = self.all.get(&dependent) else { continue };
            let candidates: Vec<u32> = if is_over { job.blocked.iter().collect() } else { ended.to_vec() };
            let is_freed = |index: &u32| {
                job.blocked.contains(*index) && self.verdict_of_index(job, *index) == Verdict::Met
            };
            for index in Vec::from_iter(candidates.into_iter().filter(is_freed)) {
                self.all.entry(dependent).and_modify(|job| {
                    job.blocked.remove(index);
                    job.waiting.insert(index);
                });
            }
            self.refresh(dependent, now_ms);
        }
    }

    /// Drops a job if it is over and nobody needs it.
    pub fn evict(&mut self, id: u64) {
        let Some(job) = self.all.get(&id).filter(|job| job.is_over()) else { return };
        self.release_targets(id, &job.record.spec.after.clone());
        if self.dependents_of(id).next().is_none()
            && let Some(job) = self.all.remove(&id)
        {
            self.weights
                .entry(job.record.owner.uid)
                .and_modify(|weight| *weight = weight.saturating_sub(job.weight()));
        }
    }

    /// The first jobs of all lines, in the order of their places.
    pub fn heads(&mut self, most: usize) -> Vec<u64> {
        self.ready.retain(|_, places| !places.is_empty());
        let mut heads: Vec<&Place> =
            self.ready.values().flat_map(|places| places.iter().take(most)).collect();
        heads.sort_unstable();
        heads.into_iter().map(|(.., id)| *id).collect()
    }
}
