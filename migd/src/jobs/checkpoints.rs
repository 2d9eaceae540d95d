//! Which processes of jobs get checkpoints, how often, and where.

use super::{Job, Jobs};
use api::Checkpointing;
use migration::notice::FileId;
use std::path::Path;
use std::time::Instant;
use wire::control::{Destination, HomeOrder, Owner, Plan};

impl Jobs {
    fn wish_of(&self, pid: i32) -> Option<&Checkpointing> {
        self.job_of(pid)?.spec.checkpoints.as_ref()
    }

    /// A process and its ancestors.
    fn upwards(&self, pid: i32) -> impl Iterator<Item = i32> {
        let above = |pid: &i32| Some(self.processes.get(pid)?.parent);
        // The number of processes bounds the walk, whatever parents `/proc` has shown.
        std::iter::successors(Some(pid), above).take(self.processes.len() + 1)
    }

    /// The first process of the subtree with checkpoints to which a process belongs, if that moves as a whole.
    pub fn checkpointed_with(&self, pid: i32) -> Option<i32> {
        self.upwards(pid).filter(|&pid| self.job_of(pid).is_some_and(Job::moves_whole)).last()
    }

    /// The first process of the spread job with checkpoints to which a process belongs.
    pub fn gathered_with(&self, pid: i32) -> Option<i32> {
        let is_first = |&pid: &i32| {
            let Some((process, job)) = self.get(pid).zip(self.job_of(pid)) else { return false };
            job.spec.spread && job.spec.checkpoints.is_some() && job.first == (pid, process.kept.start_time)
        };
        self.upwards(pid).find(is_first).filter(|&first| self.checkpointed_with(first).is_none())
    }

    /// Whether a process is the first one of its job's checkpoints.
    fn leads_checkpoints(&self, pid: i32) -> bool {
        self.gathered_with(pid).or_else(|| self.checkpointed_with(pid)) == Some(pid)
    }

    /// Whether a process must stay at home, as its spread job could not start again yet.
    pub fn awaits_checkpoint(&self, pid: i32) -> bool {
        let first =
            self.gathered_with(pid).filter(|&first| self.wish_of(first).is_some_and(|wish| wish.restarts));
        first.and_then(|first| self.job_of(first)).is_some_and(|job| !job.is_saved)
    }

    /// The numbers of the spread jobs whose checkpoints nobody has seen to so far. The caller does from now on.
    pub fn take_unattended(&mut self) -> Vec<u64> {
        let is_new = |job: &&mut Job| job.spec.spread && job.spec.checkpoints.is_some() && !job.is_attended;
        let take = |job: &mut Job| {
            job.is_attended = true;
            job.number
        };
        self.jobs.values_mut().filter(is_new).map(take).collect()
    }

    /// Records that the spread job of a process has got a checkpoint.
    pub fn note_saved(&mut self, pid: i32) {
        if let Some(job) = self.processes.get(&pid).and_then(|one| self.jobs.get_mut(&one.kept.job)) {
            self.changed |= !std::mem::replace(&mut job.is_saved, true);
        }
    }

    /// Whether a process runs on this node and gets checkpoints.
    pub fn has_checkpoints_at_home(&self, pid: i32) -> bool {
        self.has_at_home(pid) && self.checkpointed_with(pid).is_some()
    }

    /// The first processes of all subtrees with checkpoints.
    pub fn checkpointed(&self) -> Vec<i32> {
        if self.jobs.values().all(|job| job.spec.checkpoints.is_none()) {
            return Vec::new();
        }
        let is_first = |pid: &i32| self.leads_checkpoints(*pid);
        let own =
            self.processes.values().filter(|one| one.place.root().is_none_or(|root| root == one.kept.pid));
        own.map(|one| one.kept.pid).filter(is_first).collect()
    }

    /// The place in `folder` for the checkpoints of a subtree.
    pub fn destination_in(&self, pid: i32, folder: &str, owner: Owner) -> Option<Destination> {
        let process = &self.processes.get(&pid)?.kept;
        let job = self.jobs.get(&process.job)?;
        let [stdin, stdout] = job.spec.stdin_and_stdout;
        // A part of the job has the folder in common with the rest.
        let scratch =
            job.spec.scratch.filter(|_| job.first == (pid, process.start_time)).map(api::jobs::scratch);
        let (job, streams) =
            (job.label(), checkpoint::image::streams::Streams([stdin, stdout, job.spec.stderr]));
        let name = checkpoint::series::store::series_name(&job, &self.home, pid, process.start_time);
        Some(Destination { folder: Path::new(folder).join(name), job, keep: None, owner, streams, scratch })
    }

    pub fn plan_of(&self, pid: i32) -> Option<Plan> {
        let wish = self.wish_of(pid).filter(|_| self.leads_checkpoints(pid))?;
        let owner = self.job_of(pid)?.owner.clone()?;
        let usual = self.destination_in(pid, &wish.folder, owner)?;
        let folder = wish.series.clone().unwrap_or(usual.folder);
        let destination = Destination { keep: Some(wish.keep), folder, ..usual };
        let start_time = self.processes.get(&pid)?.kept.start_time;
        Some(Plan { start_time, every_ms: wish.every_ms, restarts: wish.restarts, destination })
    }

    /// The plan that a shepherd follows by itself.
    pub fn shepherds_plan(&self, pid: i32) -> Option<Plan> {
        self.plan_of(pid).filter(|_| self.gathered_with(pid).is_none())
    }

    /// The order that has the shepherd of a process take its job's checkpoints.
    pub fn checkpoint_order(&self, pid: i32) -> Option<HomeOrder> {
        let (plan, since) = (self.shepherds_plan(pid)?, self.processes.get(&pid)?.checkpointed.elapsed());
        Some(HomeOrder::Plan { due_in_ms: plan.every_ms.saturating_sub(since.as_millis() as u64), plan })
    }

    /// Records that a checkpoint of the subtree of `root` has ended.
    pub fn checkpoint_ended(&mut self, root: i32, now: Instant) {
        self.processes.entry(root).and_modify(|process| process.checkpointed = now);
    }

    /// Records the streams of a job that has started again from a checkpoint. `replaced`: its old pipes, each with the new one.
    pub fn restarted(&mut self, pid: i32, stderr: Option<FileId>, replaced: &[[FileId; 2]]) {
        let Some(job) = self.processes.get(&pid).and_then(|one| self.jobs.get_mut(&one.kept.job)) else {
            return;
        };
        job.spec.stderr = stderr;
        for stream in job.spec.stdin_and_stdout.iter_mut().flatten() {
            *stream = replaced.iter().find(|[old, _]| old == stream).map_or(*stream, |[_, new]| *new);
        }
    }
}
