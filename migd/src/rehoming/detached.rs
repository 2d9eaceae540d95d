//! The old home's part for a detached job: finds its ties, gathers its processes, and tries one node after the other.

use super::sending::{Failure, Sending};
use crate::cluster::protocol::Adoptee;
use crate::jobs::{Job, registry, scratch};
use crate::moves::{self, Cause, Wish, home_shepherds};
use crate::{Daemon, State};
use api::jobs::NewHome;
use api::{ApiError, ErrorKind, error};
use checkpoint::inspect::tree;
use migration::preflight::limits;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use wire::control::Owner;

/// How many of the nodes that are willing are tried. Each gets all of the job's memory.
const MOST_NODES: usize = 4;
/// How long the balancer leaves a job alone that is being gathered at home.
const GATHER_LIMIT: Duration = Duration::from_secs(10);

/// A job on its way.
struct Leaving {
    daemon: Arc<Daemon>,
    job: Job,
    owner: Owner,
    first: i32,
}

/// Gives a job to the first of these nodes that takes it.
pub async fn leave(daemon: &Arc<Daemon>, number: u64, nodes: Vec<String>) -> Result<NewHome, ApiError> {
    let job = daemon.lock().jobs.job(number).map_or_else(|| number.to_string(), Job::label);
    let leaving = Leaving::begin(daemon, &mut daemon.lock(), number);
    // A client that hangs up changes nothing.
    let task = tokio::spawn(async move { leaving?.run(nodes).await });
    match task.await.unwrap_or_else(|broken| Err(broken.to_string().into())) {
        Ok((home, freeze_ms)) => {
            tracing::info!(job, home, freeze_ms, "it has another home");
            Ok(NewHome { job, home, freeze_ms })
        }
        Err(Failure::Tied(why) | Failure::Refused(why)) => {
            let next = "it runs on as before; let it end here, or try again when that has changed";
            Err(error(ErrorKind::NotMigratable, format!("job {job} keeps its home"), why, next))
        }
        Err(Failure::Unheard(why)) => {
            tracing::error!(job, why, "it has left, and nobody has said that it runs");
            let next = "if `mosctl jobs --cluster` does not show it running, it has ended or is lost";
            Err(error(ErrorKind::NodeDown, format!("job {job} has left, and may not run"), why, next))
        }
    }
}

impl Leaving {
    /// Takes a job, unless the way in which it was started ties it here.
    fn begin(daemon: &Arc<Daemon>, state: &mut State, number: u64) -> Result<Leaving, String> {
        let job = state.jobs.job(number).ok_or("it has ended")?.clone();
        let wish = job.spec.checkpoints.as_ref();
        let is_shared =
            |path: &str| daemon.config.shared.iter().any(|folder| Path::new(path).starts_with(folder));
        let ties = [
            (job.spec.number.is_none(), "it was not started with `mosrun --detach`"),
            (job.spec.home, "it was started with `mosrun -h`"),
            (
                job.spec.is_restore,
                "it was started with `mosrun -R`, and only this home holds the lock of its checkpoint",
            ),
            (
                wish.is_some_and(|wish| !wish.is_portable),
                "a process of this home uploads its checkpoints, or holds its lease",
            ),
            (wish.is_some_and(|wish| !is_shared(&wish.folder)), "its checkpoints are in no shared folder"),
            (
                daemon.config.shared.is_empty(),
                "its files are in no shared folder: the setting `shared` names none",
            ),
            (state.accounts.is_passing(number), "it is changing its home already"),
        ];
        ties.into_iter().try_for_each(|(holds, why)| if holds { Err(why) } else { Ok(()) })?;
        let member = state.jobs.members(&number.to_string()).first().copied();
        let first = member.and_then(|pid| state.accounts.first_of_job(&state.jobs, pid));
        let (first, owner) = first.zip(job.owner.clone()).ok_or("its first process has ended")?;
        state.accounts.set_passing(number, true);
        Ok(Leaving { daemon: Arc::clone(daemon), job, owner, first })
    }

    async fn run(self, nodes: Vec<String>) -> Result<(String, Option<f64>), Failure> {
        let id = self.daemon.lock().moves.new_id();
        let outcome = self.carry_out(id, nodes).await;
        if outcome.is_ok() {
            scratch::remove(self.job.number, self.owner.uid).await;
        }
        let mut state = self.daemon.lock();
        state.jobs.all_mut().for_each(|one| _ = one.place.release(id));
        state.accounts.set_passing(self.job.number, false);
        match outcome {
            Ok(_) => state.forget_job(self.job.number),
            Err(Failure::Unheard(..)) => state.accounts.set_lost(self.job.number),
            Err(Failure::Tied(_) | Failure::Refused(_)) => {}
        }
        self.daemon.registry.save_soon();
        outcome
    }

    /// Returns the new home, and for how long the job has stood still. `id` claims the job's processes.
    async fn carry_out(&self, id: u64, nodes: Vec<String>) -> Result<(String, Option<f64>), Failure> {
        // Nothing is stopped for a job that cannot leave.
        self.sending()?.check_ties().await?;
        if !limits::of(&tree::descendants(self.first), &moves::prepare::node_groups(&self.daemon))?.is_empty()
        {
            return Err("its control group has a limit, which another home would not set".to_string().into());
        }
        let (mut refusals, mut tried) = (Vec::new(), 0);
        for node in nodes {
            if let Err(why) = self.sending()?.sound_out(&node).await {
                refusals.push(why);
                continue;
            }
            if tried == 0 {
                self.gather(id).await?;
                // A daemon that comes after this one must not take the end of the processes for the job's.
                registry::save_now(&self.daemon, false).await;
            }
            match self.sending()?.hand_over(&node).await {
                Err(Failure::Refused(why)) => refusals.push(why),
                outcome => return outcome.map(|freeze_ms| (node, freeze_ms)),
            }
            tried += 1;
            if tried == MOST_NODES {
                break;
            }
        }
        Err(Failure::Refused(if refusals.is_empty() {
            "no other node is up".into()
        } else {
            refusals.join("; ")
        }))
    }

    /// The job as it is now.
    fn sending(&self) -> Result<Sending, String> {
        let (state, first) = (self.daemon.lock(), self.first);
        let account = Box::new(state.accounts.so_far(&state.jobs, self.job.number).ok_or("it has ended")?);
        let near = vec![account.cwd.clone().into(), account.stdout.clone().into()];
        let bytes = state.jobs.move_load(first).unwrap_or_default().rss_bytes;
        let mut spec = Box::new(self.job.spec.clone());
        let series = state.jobs.plan_of(first).map(|plan| plan.destination.folder);
        spec.checkpoints.iter_mut().for_each(|wish| wish.series.clone_from(&series));
        let adoptee = Adoptee::Detached { spec, account, bytes, secret: rand::random() };
        Ok(Sending {
            daemon: Arc::clone(&self.daemon),
            owner: self.owner.clone(),
            first,
            adoptee,
            near,
            port: None,
        })
    }

    /// Brings all processes home, claims them, and ends their shepherds.
    async fn gather(&self, id: u64) -> Result<(), String> {
        let (daemon, first) = (&self.daemon, self.first);
        let wish = Wish::new(first, daemon.config.name.clone(), Cause::User, moves::limit_for(daemon, first));
        let hold = || {
            let jobs = &mut daemon.lock().jobs;
            jobs.all_mut()
                .filter(|one| one.kept.job == self.job.number)
                .for_each(|one| one.holds.stay_for(GATHER_LIMIT));
        };
        hold();
        moves::settled(daemon, first, wish.limit).await;
        let (_, moving) = moves::begin(daemon, wish.clone()).map_err(|error| error.to_string())?;
        moving.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        hold();
        moves::settled(daemon, first, wish.limit).await;
        daemon.lock().jobs.claim(first, id);
        moves::gather(daemon, id, &wish).await;
        daemon.lock().jobs.claim(first, id);
        let family = daemon.lock().jobs.family(first);
        home_shepherds::end_shepherds(daemon, &family).await;
        let is_left = family.iter().any(|pid| daemon.lock().homes.get(*pid).is_some());
        if is_left { Err("its shepherd is still at work, as on a checkpoint".into()) } else { Ok(()) }
    }
}
