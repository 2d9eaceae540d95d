//! Checkpoints of processes that are frozen on this node.
//!
//! One of a job at home is an ordinary image. One of a job that is just leaving has the state with which its guests begin,
//! so that the job can start again from the first moment on.

use super::journals::Journals;
use super::pins::Marking;
use super::subject::Subject;
use super::writer::Source;
use super::{Begun, Checkpoints};
use crate::error::MoveError;
use crate::job::Job;
use checkpoint::dump::marks;
use checkpoint::dump::objects::{self, Object};
use checkpoint::dump::tree::{self, FrozenTree};
use checkpoint::gpu::Gpus;
use checkpoint::image::ProcessImage;
use checkpoint::image::marks::FileMark;
use checkpoint::inspect::{self, Rules};
use checkpoint::series::copies::{self, Copies};
use checkpoint::series::journal::Writer;
use checkpoint::series::{Chain, Part, Series, Taken, scratch};
use homefs::HomeView;
use linux::sched;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;
use std::collections::HashSet;
use std::io::{self, BufWriter, Write};
use std::os::unix::net::UnixStream;
use std::slice;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use wire::chunks::Chunks;
use wire::control::{Destination, Plan};
use wire::session::{CheckpointWish, FrozenFiles};

/// How long the writer may take to get ready, or to take anything.
const STALL_LIMIT: Duration = Duration::from_secs(10);

type Out = Chunks<BufWriter<UnixStream>>;

/// What a job with checkpoints needs when it leaves home.
pub enum Departure {
    /// The job is to outlive its host.
    Checkpoint(Taking),
    /// Only a generation of its journal begins.
    Journal(Option<Writer>),
}

pub struct Taking {
    out: Out,
    marking: Arc<Marking>,
    reader: u32,
}

impl Checkpoints {
    /// Gives a checkpoint to the writer. `None`: the writer does not get ready, and tells why.
    fn write_from_here(
        &mut self,
        job: &mut Job,
        begun: Begun,
        earlier: Chain,
    ) -> Result<Option<Out>, String> {
        let (ours, theirs) = UnixStream::pair().map_err(|error| error.to_string())?;
        ours.set_write_timeout(Some(STALL_LIMIT)).map_err(|error| error.to_string())?;
        let (ready, is_ready) = mpsc::channel();
        self.write(job, begun, job.args.name.clone(), earlier, Source::Here(theirs, ready))?;
        Ok(is_ready.recv_timeout(STALL_LIMIT).ok().map(|()| Chunks(BufWriter::with_capacity(64 << 10, ours))))
    }

    pub fn checkpoint_here(
        &mut self,
        job: &mut Job,
        id: Option<u64>,
        destination: Destination,
        earlier: Chain,
        wish: CheckpointWish,
    ) -> Result<(), String> {
        let subject = Subject::of(job.args.pid).ok_or("it is still being restored")?;
        job.forget_last_host();
        let series = self.series.take();
        let mut series = series.unwrap_or_else(|| Series::for_user(wish.reader));
        if wish.is_whole {
            series.begin_chain(wish.reader);
        }
        let begun = Begun::new(0, id, destination.clone());
        let Some(mut out) = self.write_from_here(job, begun, earlier)? else { return Ok(()) };
        let (reflinked, watcher, first) = (&mut self.reflinked, &self.watcher, job.args.pid);
        // The writer hears that the watcher has failed.
        let _ = watcher.prepare(first, destination.clone());
        let mark = || drop(watcher.mark(first, destination.clone(), false));
        let outcome =
            take(&subject, &destination, &mut series, (reflinked, &mark), &mut out).map_err(|error| {
                match error.or_ended(subject.pid) {
                    MoveError::Ended => "it has ended".into(),
                    other => other.why(),
                }
            });
        if out.end(&outcome).is_ok() && outcome.is_ok() && wish.goes_on {
            series.rest();
            self.series = Some(series);
        } else {
            series.stop();
        }
        Ok(())
    }

    /// Whether a restore of the job would need to know what it changes from now on.
    pub fn has_journal(&self, job: &Job) -> bool {
        job.has_checkpoints() || self.watcher.has_journal(job.args.pid)
    }

    /// Prepares the move with this epoch, if the job has checkpoints.
    pub fn depart(&mut self, job: &mut Job, epoch: u64) -> Option<Departure> {
        let secret = self.secret;
        let plan = job.plan.clone().map(|(plan, _)| plan).filter(|plan| plan.restarts);
        let folder = plan.as_ref().map(|plan| plan.destination.folder.clone()).unwrap_or_default();
        let place = self.watcher.leave(job.args.pid, folder.join(secret.name(epoch)));
        let Some(Plan { destination, .. }) = plan else {
            let (folder, owner) = place?;
            // A restore refuses a journal that is missing.
            return Some(Departure::Journal(Some(Journals { folder, owner, secret }.begin(epoch).ok()?)));
        };
        let (marking, reader) = (self.marking(job, epoch, &destination, None), destination.owner.uid);
        // If it fails, the first checkpoint away follows at once.
        let mut begun = Begun::new(epoch, None, destination);
        (begun.marking, begun.is_called_off) = (Some(Arc::clone(&marking)), true);
        job.plan.iter_mut().for_each(|(_, due)| *due = Instant::now());
        let out = self.write_from_here(job, begun, Chain::default()).ok()??;
        Some(Departure::Checkpoint(Taking { out, marking, reader }))
    }
}

/// Takes a checkpoint. `reflinked`: the files of which the last one has reflinks. `mark` is called while the processes are frozen.
fn take(
    subject: &Subject,
    destination: &Destination,
    series: &mut Series,
    (reflinked, mark): (&mut Vec<Vec<u8>>, &dyn Fn()),
    out: &mut Out,
) -> Result<Taken, MoveError> {
    let mut pids = inspect::tree::descendants(subject.pid);
    pids.retain(|&pid| inspect::tree::lives(pid));
    let mut gpus = Gpus::find(&pids).map_err(MoveError::failed)?;
    gpus.reserve().map_err(MoveError::failed)?;
    series.follow(&pids);
    series.stage(&gpus.areas());
    if !reflinked.is_empty() {
        destination.owner.act(|| copies::write_out(reflinked)).map_err(MoveError::failed)?;
    }
    let mut part = Part::new(out).map_err(MoveError::failed)?;
    sched::beside(&sched::cpus_in_use(&pids), || series.write_ahead(&mut part)).map_err(MoveError::failed)?;
    let begun = Instant::now();
    let mut frozen = gpus.freeze(subject.pid)?;
    series.stage(&gpus.areas());
    let taken = match subject.outsider(&frozen.pids()) {
        Some(why) => Err(MoveError::Failed(why)),
        None => {
            read_frozen(&mut frozen, &gpus, destination, series, reflinked, &mut part).inspect(|_| mark())
        }
    };
    let taken = gpus.thaw(frozen).map_err(MoveError::from).and(taken)?;
    let freeze_us = begun.elapsed().as_micros() as u64;
    part.finish().map_err(MoveError::failed)?;
    Ok(Taken { freeze_us, ..taken })
}

fn read_frozen(
    frozen: &mut FrozenTree,
    gpus: &Gpus,
    destination: &Destination,
    series: &mut Series,
    reflinked: &mut Vec<Vec<u8>>,
    part: &mut Part<impl Write>,
) -> Result<Taken, MoveError> {
    let refuse = |blockers: Vec<inspect::Blocker>| match blockers.is_empty() {
        true => Ok(()),
        false => Err(MoveError::Failed(
            blockers.iter().map(|one| one.what.as_str()).collect::<Vec<_>>().join("; "),
        )),
    };
    let (mut images, pids) = (frozen.read().map_err(MoveError::failed)?, frozen.pids());
    gpus.describe(&pids, &mut images);
    destination.streams.name_in(&mut images);
    refuse(tree::blockers(&images))?;
    let objects =
        objects::collect_with(&pids, &mut images, Rules::Standalone, false).map_err(MoveError::failed)?;
    refuse(objects::unreachable(&images, &objects))?;
    let note_files = || {
        marks::add(&pids, &mut images);
        let own = destination.scratch.as_ref().filter(|own| !marks::hear_of_copy(&images, own));
        scratch::save_draft(own, &destination.folder)?;
        let is_outside =
            |mark: &&FileMark| own.is_none_or(|own| !scratch::has(slice::from_ref(own), &mark.path));
        io::Result::Ok(
            Copies::of_draft(&destination.folder).take(marks::changed_in_place(&images).filter(is_outside)),
        )
    };
    *reflinked = destination.owner.act(note_files).flatten().map_err(MoveError::failed)?;
    series.write_frozen(part, frozen, &images, &objects).map_err(MoveError::failed)
}

impl Departure {
    /// Marks home's files, before the guests run. `pids`: the outer PIDs of the images' processes.
    pub fn mark(&mut self, view: &HomeView, images: &[ProcessImage], pids: &[i32]) {
        let marking = match self {
            Departure::Checkpoint(taking) => &taking.marking,
            Departure::Journal(writer) => {
                if let Some(writer) = writer.take() {
                    view.journal().mark(writer, HashSet::new(), false);
                }
                return;
            }
        };
        // No host has told these directories, and no path leads to them.
        for (image, pid) in images.iter().zip(pids).filter(|(image, _)| image.fs.cwd_deleted) {
            let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
            let directory = open(format!("/proc/{pid}/cwd").as_str(), flags, Mode::empty());
            directory.into_iter().for_each(|directory| view.set_directory(image.pid, directory));
        }
        marking.mark(view, &FrozenFiles::of(marking.epoch, images));
    }

    /// Writes the processes, which are still frozen here while their guests run.
    pub fn write(self, tree: &FrozenTree, images: &[ProcessImage], objects: &[Object]) {
        let Departure::Checkpoint(Taking { mut out, reader, .. }) = self else { return };
        let mut write = || {
            let mut part = Part::new(&mut out)?;
            let taken = Series::for_user(reader).write_frozen(&mut part, tree, images, objects)?;
            part.finish()?;
            anyhow::Ok(taken)
        };
        let outcome = write().map_err(|error| error.to_string());
        // The writer tells what has failed.
        let _ = out.end(&outcome);
    }
}
