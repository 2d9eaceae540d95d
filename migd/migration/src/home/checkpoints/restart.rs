//! A job whose guests are lost goes on from its last checkpoint, in its own deputies. That is a way home whose image comes
//! from the disk, after home's files have been put back.

use super::pipes::Pipes;
use super::{Point, Standby};
use crate::home::limit::Limit;
use crate::home::limit::UNORDERED;
use crate::home::{Away, Home, Place, notice};
use crate::messages::control::{Fate, HomeEvent};
use crate::preflight;
use anyhow::{Context, bail};
use checkpoint::image::ProcessImage;
use checkpoint::image::stream::StreamReader;
use checkpoint::series::journal::{Journal, Undone};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// How long a checkpoint that has arrived may take to reach the disk.
const WRITE_LIMIT: Duration = Duration::from_secs(30);
/// How long the job's PIDs may take to be free. A stranger that has taken one is mostly a short program or a thread of a pool.
const END_LIMIT: Duration = Duration::from_secs(60);
/// Attempts to fill the deputies. A process that starts at the same moment may take the PID of one that has to be made.
const TRIES: u32 = 3;

impl Home {
    /// Leaves a loss to [`Home::attend_loss`], if the job is to start again. A move may be under way.
    pub(in crate::home) fn restart_later(&mut self, detail: &str) -> bool {
        let Place::Away(away) = &self.place else { return false };
        if self.checkpoints.restart() {
            // A host that is still there throws its guests away.
            away.host.link.close();
            self.checkpoints.loss.get_or_insert_with(|| detail.into());
        }
        self.checkpoints.restart()
    }

    /// Starts the job again if its guests are lost, or gives it up. `true`: the shepherd's work is done.
    pub(in crate::home) fn attend_loss(&mut self) -> bool {
        let Some(detail) = self.checkpoints.loss.take() else { return false };
        self.checkpoints.give_way();
        // An earlier checkpoint will do if the last one takes long.
        self.await_checkpoints(if self.checkpoints.point.is_some() {
            Duration::from_secs(1)
        } else {
            WRITE_LIMIT
        });
        self.restart_or_give_up(&detail, None);
        true
    }

    /// `changes`: the journal, unless the home view has it.
    pub(super) fn restart_or_give_up(&mut self, detail: &str, changes: Option<io::Result<Journal>>) {
        match self.restart(detail, changes) {
            Ok(()) => self.gone(Fate::Home, "it has started again"),
            Err(error) => self.give_up(&format!("{detail}; it could not start again: {error:#}")),
        }
    }

    fn restart(&mut self, detail: &str, changes: Option<io::Result<Journal>>) -> anyhow::Result<()> {
        // Half a restart cannot be repeated.
        self.checkpoints.standby.iter().for_each(Standby::withdraw);
        let Point { epoch, chain, pins, .. } =
            self.checkpoints.point.take().context("it has no checkpoint yet")?;
        let (Some(view), Place::Away(away)) = (self.view.clone(), &mut self.place) else {
            bail!("it has ended")
        };
        let _hold = view.hold();
        view.disconnect(away.host.view_connection);
        let mut stream = StreamReader::new(chain.as_taken()?)?;
        let mut images = stream.states()?;
        if images[0].pid == self.args.pid && away.member(self.args.pid).is_none() {
            bail!("its first process has ended since the checkpoint");
        }
        let mut undone =
            view.undo(changes.unwrap_or_else(|| view.changes_since(epoch))?, pins.ids_with_named())?;
        // A restore by hand must not take the changes back a second time.
        view.end_journal();
        if let Err(error) = self.checkpoints.empty_journal(&pins.owner) {
            tracing::warn!(%error, "its last checkpoint cannot be restored by hand");
        }
        pins.compare(&mut undone)?;
        let files = (&*view, &self.checkpoints.closes.held);
        let pipes = Pipes::set_back(files, &pins, &mut undone).context("setting its pipes back")?;
        let shared = pins.bring_back(files, &undone, pipes.handles.clone(), &mut images)?;
        checkpoint::inspect::shared_epolls::divide(&mut images);
        for (_, pid, info) in self.checkpoints.signals.iter().filter(|(since, ..)| *since >= epoch) {
            let image = images.iter_mut().find(|image| image.pid == *pid);
            image.into_iter().for_each(|image| image.signals.pending.push(info.to_vec()));
        }
        let since_ms = self.checkpoints.last.as_ref().map_or(0, |last| last.manifest.unix_ms);
        notice::tell(self.args.pid, self.args.stderr, &news(detail, since_ms, &undone));
        self.limit = Limit::new(0, UNORDERED, &self.called_off);
        for left in (0..TRIES).rev() {
            let Place::Away(away) = &mut self.place else { bail!("it has ended") };
            away.make_ready(&mut images, &shared)?;
            pins.tell_directories(&view)?;
            match self.fill_from(&mut images, &mut stream) {
                Err(error) if left > 0 => {
                    tracing::warn!(pid = self.args.pid, %error, "it has not started again yet")
                }
                done => {
                    done?;
                    break;
                }
            }
            stream = StreamReader::new(chain.as_taken()?)?;
            stream.states()?;
        }
        let stderr = self.args.stderr.map(|old| pipes.replaced.get(&old).copied().unwrap_or(old));
        tracing::warn!(pid = self.args.pid, detail, "a job has started again from its checkpoint");
        let replaced = pipes.replaced.iter().map(|(old, new)| [*old, *new]).collect();
        self.control.send(&HomeEvent::Restarted { detail: detail.into(), stderr, replaced });
        Ok(())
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

impl Away {
    /// Leaves the deputies that are related as in the images, without locks. The others end, and their PIDs become free.
    fn make_ready(&mut self, images: &mut [ProcessImage], shared: &BTreeSet<u64>) -> anyhow::Result<()> {
        let mut kept = BTreeSet::new();
        for image in images.iter_mut() {
            let is_related = image.ppid == 0
                || kept.contains(&image.ppid) && preflight::parent(image.pid) == Some(image.ppid);
            let Some(member) = self.member(image.pid).filter(|_| is_related) else { continue };
            kept.insert(image.pid);
            image.signals.stopped_by = member.stopping;
            member.carried.shared.extend(shared);
            for fd in std::mem::take(&mut member.carried.locked) {
                member.deputy.unlock(fd)?;
            }
        }
        let others: Vec<_> =
            self.members.extract_if(.., |member| !kept.contains(&member.deputy.pid())).collect();
        others.into_iter().rev().for_each(|member| member.deputy.kill_and_reap());
        let is_taken = |pid: &i32| !kept.contains(pid) && Path::new(&format!("/proc/{pid}")).exists();
        let deadline = Instant::now() + END_LIMIT;
        while let Some(taken) = images.iter().map(|image| image.pid).find(is_taken) {
            if Instant::now() > deadline {
                bail!("another process has its PID {taken}");
            }
            for member in &mut self.members {
                member.image.zombies.clear();
                member.deputy.reap(&member.image, |_| false)?;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}
