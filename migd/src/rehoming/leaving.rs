//! The old home's part: finds a job's ties, has it saved, and offers it to other nodes.

use super::migckpt::Migckpt;
use crate::checkpoints::watcher;
use crate::cluster::protocol::{Adoption, Answer, Question};
use crate::guests::admission::needs;
use crate::jobs::{Job, registry};
use crate::moves::{self, Cause, Wish, home_shepherds};
use crate::{Daemon, State};
use api::jobs::{JobInfo, NewHome};
use api::{ApiError, ErrorKind, error};
use checkpoint::cli::handover::READY;
use checkpoint::inspect::tree;
use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use wire::control::Owner;

/// How long a node may take to say whether it would take the job.
const ASK_LIMIT: Duration = Duration::from_secs(15);
/// How long the balancer leaves a job alone that is being gathered at home.
const GATHER_LIMIT: Duration = Duration::from_secs(10);
/// How long the processes may take to end with their dump.
const ENDED_WITHIN: Duration = Duration::from_secs(1);

/// A job on its way.
struct Leaving {
    daemon: Arc<Daemon>,
    job: Job,
    owner: Owner,
    first: i32,
}

/// Why a job has not got to another home.
enum Failure {
    /// The job runs on here.
    Stays(String),
    /// The job has ended here, and nobody has said that it runs elsewhere. Its image is in this folder.
    Unheard(String, PathBuf),
}

impl From<String> for Failure {
    fn from(why: String) -> Failure {
        Failure::Stays(why)
    }
}

/// Gives a job to the first of these nodes that takes it.
pub async fn leave(daemon: &Arc<Daemon>, number: u64, nodes: Vec<String>) -> Result<NewHome, ApiError> {
    let job = daemon.lock().jobs.job(number).map_or_else(|| number.to_string(), Job::label);
    let leaving = Leaving::begin(daemon, &mut daemon.lock(), number);
    // A client that hangs up changes nothing.
    let task = tokio::spawn(async move { leaving?.run(nodes).await });
    match task.await.unwrap_or_else(|broken| Err(broken.to_string().into())) {
        Ok(home) => {
            tracing::info!(job, home, "it has another home");
            Ok(NewHome { job, home })
        }
        Err(Failure::Stays(why)) => {
            let next = "it runs on as before; let it end here, or try again when that has changed";
            Err(error(ErrorKind::NotMigratable, format!("job {job} keeps its home"), why, next))
        }
        Err(Failure::Unheard(why, image)) => {
            tracing::error!(job, why, ?image, "it has left, and nobody has said that it runs");
            let next =
                format!("if `mosctl jobs --cluster` does not show it running: mosrun -R {}", image.display());
            Err(error(ErrorKind::NodeDown, format!("job {job} has left, and may not run"), why, next))
        }
    }
}

impl Leaving {
    /// Takes a job, unless the way in which it was started ties it here.
    fn begin(daemon: &Arc<Daemon>, state: &mut State, number: u64) -> Result<Leaving, String> {
        let job = state.jobs.job(number).ok_or("it has ended")?.clone();
        let ties = [
            (job.spec.number.is_none(), "it was not started with `mosrun --detach`"),
            (job.spec.home, "it was started with `mosrun -h`"),
            (
                job.spec.is_restore || job.spec.checkpoints.is_some(),
                "it has checkpoints, whose journal only this home keeps",
            ),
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

    async fn run(self, nodes: Vec<String>) -> Result<String, Failure> {
        let id = self.daemon.lock().moves.new_id();
        let outcome = self.carry_out(id, nodes).await;
        let mut state = self.daemon.lock();
        state.jobs.all_mut().for_each(|one| _ = one.place.release(id));
        state.accounts.set_passing(self.job.number, false);
        match outcome {
            Ok(_) => state.forget_job(self.job.number),
            Err(Failure::Unheard(..)) => state.accounts.set_lost(self.job.number),
            Err(Failure::Stays(_)) => {}
        }
        self.daemon.registry.save_soon();
        outcome
    }

    /// Returns the new home. `id` claims the job's processes.
    async fn carry_out(&self, id: u64, nodes: Vec<String>) -> Result<String, Failure> {
        // Nothing is stopped for a job that cannot leave.
        self.check_ties().await?;
        let willing = self.first_willing(&nodes).await?;
        self.gather(id).await?;
        let folder = self.make_folder().await?;
        let why = match self.hand_over(&nodes[willing..], &folder).await {
            Ok(home) => return Ok(home),
            Err(why) => why,
        };
        // The dump removes the image of a job that it lets go on. Any other image may be all that is left of the job.
        let place = folder.clone();
        if self.as_owner(move || fs::remove_dir(&place).is_err() && place.exists()).await != Some(false) {
            tokio::time::sleep(ENDED_WITHIN).await;
            if !tree::lives(self.first) {
                return Err(Failure::Unheard(why, folder));
            }
        }
        Err(Failure::Stays(why))
    }

    async fn check_ties(&self) -> Result<(), String> {
        let ties = watcher::ties(&self.daemon, self.first).await;
        if ties.is_empty() { Ok(()) } else { Err(ties.join("; ")) }
    }

    /// The place in the list of the first node that would take the job.
    async fn first_willing(&self, nodes: &[String]) -> Result<usize, String> {
        let mut refusals = Vec::new();
        for (at, node) in nodes.iter().enumerate() {
            match self.ask(node, None, ASK_LIMIT).await {
                Ok(()) => return Ok(at),
                Err(why) => refusals.push(why),
            }
        }
        Err(if nodes.is_empty() { "no other node is up".into() } else { refusals.join("; ") })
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
        Ok(())
    }

    async fn as_owner<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let owner = self.owner.clone();
        tokio::task::spawn_blocking(move || owner.act(work)).await.ok()?.ok()
    }

    fn account(&self) -> Result<JobInfo, String> {
        let state = self.daemon.lock();
        state.accounts.so_far(&state.jobs, self.job.number).ok_or_else(|| "it has ended".into())
    }

    /// Makes the folder of the image in a shared one: as far above the job's own files as its owner may write.
    async fn make_folder(&self) -> Result<PathBuf, String> {
        let JobInfo { cwd, stdout, .. } = self.account()?;
        let shared = &self.daemon.config.shared;
        let near = [&cwd, &stdout].into_iter().flat_map(|path| Path::new(path).ancestors());
        let near = near.filter(|place| shared.iter().any(|folder| place.starts_with(folder)));
        let name = format!(".mos-rehome-{}-{:016x}", self.job.number, rand::random::<u64>());
        let mut places: Vec<PathBuf> =
            near.chain(shared.iter().map(PathBuf::as_path)).map(|place| place.join(&name)).collect();
        places.sort_by_key(|place| place.components().count());
        let make =
            move || places.into_iter().find(|place| DirBuilder::new().mode(0o700).create(place).is_ok());
        self.as_owner(make)
            .await
            .flatten()
            .ok_or_else(|| "its owner cannot write its image into a shared folder".into())
    }

    async fn hand_over(&self, nodes: &[String], folder: &Path) -> Result<String, String> {
        // A daemon that comes after this one must not take the end of the processes for the job's.
        registry::save_now(&self.daemon, false).await;
        let words = ["dump", &self.first.to_string(), "--tree", "--elsewhere", "--to"].map(OsString::from);
        let shared = self.daemon.config.shared.iter().flat_map(|one| ["--hand-over".into(), one.into()]);
        let mut dump = Migckpt::start(&self.owner, words.into_iter().chain([folder.into()]).chain(shared))
            .map_err(|error| format!("migckpt does not start: {error}"))?;
        dump.expect(READY).await?;
        let offered = self.offer(nodes, folder).await;
        if offered.is_ok() {
            dump.go().await;
        }
        // The dump fails if it has kept the job.
        let _ = dump.end().await;
        offered
    }

    /// Asks the nodes in turn to go on with the frozen job. Returns the one where it runs.
    async fn offer(&self, nodes: &[String], folder: &Path) -> Result<String, String> {
        self.check_ties().await?;
        let mut refusals = Vec::new();
        for node in nodes {
            match self.ask(node, Some(folder), moves::limit_for(&self.daemon, self.first)).await {
                Ok(()) => return Ok(node.clone()),
                Err(why) => refusals.push(why),
            }
        }
        Err(refusals.join("; "))
    }

    async fn ask(&self, node: &str, image: Option<&Path>, limit: Duration) -> Result<(), String> {
        let daemon = &self.daemon;
        let address = || {
            daemon.lock().members.address_of(node, "").map_err(|down| format!("node {node}: {}", down.why))
        };
        let bytes = daemon.lock().jobs.move_load(self.first).unwrap_or_default().rss_bytes;
        let adoption = Adoption {
            spec: self.job.spec.clone(),
            owner: self.owner.clone(),
            account: self.account()?,
            bytes,
            needs: needs::of(daemon, self.first).await?,
            shared: daemon.config.shared.clone(),
            image: image.map(PathBuf::from),
        };
        let goes_down = async {
            loop {
                tokio::time::sleep(Duration::from_millis(200)).await;
                if let Err(down) = address() {
                    break down;
                }
            }
        };
        let asked = daemon.peers.ask(address()?, Question::Adopt(Box::new(adoption)), limit);
        match tokio::select! { answer = asked => answer, down = goes_down => return Err(down) } {
            Ok(Answer::Ok) => Ok(()),
            Ok(Answer::Refused { reason, .. }) => Err(format!("node {node}: {reason}")),
            Ok(_) => Err(format!("node {node}: its answer makes no sense")),
            Err(why) => Err(format!("node {node}: {why}")),
        }
    }
}
