//! The new home's part: decides whether it takes a job, restores it, and goes on with its account.

use super::migckpt::Migckpt;
use crate::Daemon;
use crate::checkpoints::watcher;
use crate::cluster::names::means;
use crate::cluster::protocol::{Adoption, Answer, Declared};
use crate::guests::admission::{self, needs};
use crate::guests::quota;
use crate::jobs::registry;
use crate::node::processes;
use crate::start::binding;
use api::JobSpec;
use checkpoint::cli::handover::{READY, RUNS};
use checkpoint::inspect::tree;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

/// Answers the home `from`, which wants to be rid of a job.
pub async fn answer(daemon: &Arc<Daemon>, from: &str, adoption: Adoption) -> Answer {
    let (daemon, from) = (Arc::clone(daemon), from.to_string());
    // A link that breaks changes nothing.
    let task = tokio::spawn(async move {
        admit(&daemon, &from, &adoption).await?;
        match &adoption.image {
            Some(image) => adopt(&daemon, &adoption, image).await,
            None => Ok(()),
        }
    });
    let outcome = task.await.unwrap_or_else(|broken| Err(broken.to_string()));
    outcome.map_or_else(|why| Answer::refused("policy", why), |()| Answer::Ok)
}

async fn admit(daemon: &Daemon, from: &str, adoption: &Adoption) -> Result<(), String> {
    let Adoption { spec, account, bytes, needs, shared, .. } = adoption;
    if let Some(folder) = shared.iter().find(|folder| !daemon.config.shared.contains(folder)) {
        return Err(format!("its setting `shared` lacks {}", folder.display()));
    }
    match needs::judge(needs, daemon, from).await {
        Answer::Refused { reason, .. } => return Err(reason),
        Answer::Fits { strangers } if strangers.is_empty() => {}
        _ => return Err("the job's user has no account there".into()),
    }
    let mut state = daemon.lock();
    if state.settings.limits.has_any() {
        return Err("its owner limits guests, and a job that is at home there would be beyond that".into());
    }
    let here = JobSpec { start_on: Some(state.own.name.clone()), ..spec.clone() };
    if !spec.any_of.is_empty() && !means(&spec.any_of, &state.own_info()) {
        return Err(format!("the job runs only on {} (`mosrun -j`)", spec.any_of.join(",")));
    }
    binding::starts_of(&state, &here).map_err(|error| error.why)?;
    let declared = Declared { job: account.id, bytes: spec.mem_bytes.unwrap_or(0), quota: None };
    match admission::refusal(&mut state, from, declared, *bytes, (true, false)) {
        Some(Answer::Refused { reason, .. }) => Err(reason),
        _ => Ok(()),
    }
}

async fn adopt(daemon: &Arc<Daemon>, adoption: &Adoption, image: &Path) -> Result<(), String> {
    let Adoption { spec, owner, account, .. } = adoption;
    let words = ["restore", "--own-pids-if-taken", "--take-over", "--"].map(OsString::from);
    let mut restore = Migckpt::start(owner, words.into_iter().chain([image.into()]))
        .map_err(|error| format!("migckpt does not start: {error}"))?;
    restore.expect(READY).await?;
    if let Some(group) = &daemon.config.guest_group {
        let entered = quota::enter(group, &tree::descendants(restore.pid));
        entered.map_err(|error| format!("the job cannot enter {}: {error}", group.display()))?;
    }
    // The job is on the disk before it runs, so that it is known if this daemon is killed.
    let stat = processes::read(restore.pid, daemon.units).ok_or("migckpt has ended")?;
    {
        let state = &mut *daemon.lock();
        if state.has_job(account.id) {
            return Err(format!("it has a job {} already", account.id));
        }
        daemon.lineage.register(state, &stat, owner.uid, JobSpec { start_on: None, ..spec.clone() });
        state.jobs.await_program(stat.pid, Some(owner.clone()));
        state.jobs.used_away(stat.pid, account.cpu_ms);
        state.accounts.go_on_with(account);
    }
    watcher::follow_detached(daemon, stat.pid).await;
    registry::save_now(daemon, false).await;
    restore.go().await;
    let outcome = restore.expect(RUNS).await;
    let mut state = daemon.lock();
    state.jobs.program_runs(stat.pid);
    match outcome {
        Ok(()) => state.accounts.set_passing(account.id, false),
        Err(_) => state.forget_job(account.id),
    }
    daemon.registry.save_soon();
    outcome
}
