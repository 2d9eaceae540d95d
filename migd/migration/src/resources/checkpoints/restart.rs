//! A job whose guests are lost goes on from its last checkpoint, in its own deputies. That is a way home whose image comes
//! from the disk, after home's files have been put back.

use super::pins::Pins;
use super::pipes::Pipes;
use super::standby::Standby;
use super::{Checkpoints, Point};
use crate::job::deputies::Away;
use crate::job::{Job, Place, notice};
use crate::transfer::target::ImageInput;
use anyhow::{Context, bail};
use checkpoint::image::ProcessImage;
use checkpoint::image::stream::StreamReader;
use checkpoint::series::Chain;
use checkpoint::series::journal::{Journal, Undone};
use homefs::{HandleHold, HomeView};
use linux::namespaces::inner_parent;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use wire::control::HomeEvent;

/// How long the job's PIDs may take to be free. A stranger that has taken one is mostly a short program or a thread of a pool.
const END_LIMIT: Duration = Duration::from_mins(1);

/// A job whose files are as they were at its checkpoint.
pub struct Restart {
    pub images: Vec<ProcessImage>,
    chain: Chain,
    pins: Pins,
    /// The handles whose position processes at home share.
    shared: BTreeSet<u64>,
    pipes: Pipes,
    view: Arc<HomeView>,
    _hold: HandleHold,
}

impl Restart {
    /// Readies the deputies for an attempt to fill them. Returns the checkpoint's stream, behind the states.
    pub fn attempt(&mut self, job: &mut Job) -> anyhow::Result<StreamReader<impl ImageInput + use<>>> {
        let Place::Away(away) = &mut job.place else { bail!("it has ended") };
        make_ready(away, &mut self.images, &self.shared)?;
        self.pins.tell_directories(&self.view)?;
        let mut stream = StreamReader::new(self.chain.as_taken()?)?;
        stream.states()?;
        Ok(stream)
    }

    /// Tells the daemon that the job runs again, and with which pipes.
    pub fn report(self, job: &Job, detail: &str) {
        let stderr = job.args.stderr.map(|old| self.pipes.replaced.get(&old).copied().unwrap_or(old));
        tracing::warn!(pid = job.args.pid, detail, "a job has started again from its checkpoint");
        let replaced = self.pipes.replaced.iter().map(|(old, new)| [*old, *new]).collect();
        job.daemon.send(&HomeEvent::Restarted { detail: detail.into(), stderr, replaced });
    }
}

impl Checkpoints {
    /// Leaves a loss to the main loop, if the job is to start again. A move may be under way.
    pub fn restart_later(&mut self, job: &Job, detail: &str) -> bool {
        let Place::Away(away) = &job.place else { return false };
        if job.restarts() {
            // A host that is still there throws its guests away.
            away.host.link.close();
            self.loss.get_or_insert_with(|| detail.into());
        }
        job.restarts()
    }

    /// Puts home's files back as they were at the last checkpoint. `changes`: the journal, unless the home view has it.
    pub fn set_back(
        &mut self,
        job: &mut Job,
        detail: &str,
        changes: Option<io::Result<Journal>>,
    ) -> anyhow::Result<Restart> {
        // Half a restart cannot be repeated.
        self.standby.iter().for_each(Standby::withdraw);
        let Point { epoch, chain, pins, .. } = self.point.take().context("it has no checkpoint yet")?;
        let (Some(view), Place::Away(away)) = (job.view.clone(), &mut job.place) else {
            bail!("it has ended")
        };
        let hold = view.hold();
        view.disconnect(away.host.view_connection);
        let mut images = StreamReader::new(chain.as_taken()?)?.states()?;
        if images[0].pid == job.top.inner && away.member(job.top.inner).is_none() {
            bail!("its first process has ended since the checkpoint");
        }
        let mut undone = view
            .undo(changes.unwrap_or_else(|| view.journal().changes_since(epoch))?, pins.ids_with_named())?;
        // A restore by hand must not take the changes back a second time.
        view.journal().end();
        if let Err(error) = self.empty_journal(&pins.owner) {
            tracing::warn!(%error, "its last checkpoint cannot be restored by hand");
        }
        pins.compare(&mut undone)?;
        let files = (&*view, &self.closes.held);
        let pipes = Pipes::set_back(files, &pins, &mut undone).context("setting its pipes back")?;
        let shared = pins.bring_back(files, &undone, pipes.handles.clone(), &mut images)?;
        checkpoint::inspect::shared_epolls::divide(&mut images);
        for (_, pid, info) in self.signals.iter().filter(|(since, ..)| *since >= epoch) {
            let image = images.iter_mut().find(|image| image.pid == *pid);
            image.into_iter().for_each(|image| image.signals.pending.push(info.to_vec()));
        }
        let since_ms = self.last.as_ref().map_or(0, |last| last.manifest.unix_ms);
        notice::tell(job.top.pid, job.args.stderr, &news(detail, since_ms, &undone));
        Ok(Restart { images, chain, pins, shared, pipes, view, _hold: hold })
    }
}

fn news(detail: &str, since_ms: u64, undone: &Undone) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let age = now.saturating_sub(Duration::from_millis(since_ms)).as_secs();
    let mut lines = vec![format!("goes on at home from its checkpoint of {age} s ago\n  why:  {detail}")];
    lines.extend(undone.notes().iter().map(|note| format!("  note: {note}")));
    if !undone.pipes.is_empty() {
        lines.push("  note: what has passed through FIFOs that it has opened since is not taken back".into());
    }
    lines.join("\n")
}

/// Leaves the deputies that are related as in the images, without locks. The others end, and their PIDs become free.
fn make_ready(away: &mut Away, images: &mut [ProcessImage], shared: &BTreeSet<u64>) -> anyhow::Result<()> {
    let mut kept = BTreeSet::new();
    for image in images.iter_mut() {
        let is_related = image.ppid == 0
            || kept.contains(&image.ppid)
                && away.outer_pid(image.pid).and_then(inner_parent) == Some(image.ppid);
        let Some(member) = away.member(image.pid).filter(|_| is_related) else { continue };
        kept.insert(image.pid);
        image.signals.stopped_by = member.stopping;
        member.carried.shared.extend(shared);
        for fd in std::mem::take(&mut member.carried.locked) {
            member.deputy.unlock(fd)?;
        }
    }
    let others: Vec<_> = away.members.extract_if(.., |member| !kept.contains(&member.inner_pid())).collect();
    others.into_iter().rev().for_each(|member| member.deputy.kill_and_reap());
    let numbers = away.numbers.clone();
    let is_taken = |pid: &i32| !kept.contains(pid) && numbers.is_in_use(*pid);
    let deadline = Instant::now() + END_LIMIT;
    while let Some(taken) = images.iter().map(|image| image.pid).find(is_taken) {
        if Instant::now() > deadline {
            let name = linux::proc::text(taken, "comm").unwrap_or_default();
            bail!("another process has its PID {taken} ({})", name.trim());
        }
        for member in &mut away.members {
            member.image.zombies.clear();
            member.deputy.reap(&member.image, |_| false)?;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
