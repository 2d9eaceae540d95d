//! Holds the System V segments of a subtree that is away ([`checkpoint::deputy::segments`]). A host takes them for mapped files.

use super::messages::Segment;
use crate::error::MoveError;
use crate::job::{Event, Job};
use crate::resources::files::home::carry;
use api::Blocker;
use checkpoint::deputy::segments::{Held, id_of};
use checkpoint::image::{Backing, ProcessImage, Vma, codec};
use checkpoint::tracee::Tracee;
use homefs::HomeView;
use nix::errno::Errno;
use nix::sys::stat::fstat;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsFd;
use wire::session::Reply;

struct HeldSegment {
    held: Held,
    /// The mappings with which the subtree has left: the PID, the address, and whether it is writable.
    mappings: Vec<(i32, u64, bool)>,
    /// The paths of the handles by which guests map it, and whether each is writable.
    paths: Vec<(Vec<u8>, bool)>,
}

/// The segments by their numbers. Dropping them lifts their bars.
#[derive(Default)]
pub struct Segments(BTreeMap<i32, HeldSegment>);

impl Segments {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Answers a host's question for the segments.
    pub fn list(&self, view: &HomeView) -> Result<Reply, Errno> {
        let describe = |(&id, segment): (&i32, &HeldSegment)| {
            let open = segment.paths.iter().filter_map(|path| Some((view.file_at(&path.0)?, path.clone())));
            let (file, path) = open.max_by_key(|(_, (_, writes))| *writes)?;
            let (length, inode) = (fstat(&file).ok()?.st_size as u64, view.shown_inode(file.as_fd())?);
            Some(Segment { id, length, inode, path })
        };
        let all: Vec<_> = self.0.iter().filter_map(describe).collect();
        Ok(Reply { result: 0, bytes: codec::encode(&all).map_err(|_| Errno::EIO)? })
    }

    /// Bars the segments when the images name them by handles.
    pub fn bar(&mut self, images: &[ProcessImage]) -> Result<(), MoveError> {
        let path_at = |pid: i32, start: u64| {
            let vmas = &images.iter().find(|image| image.pid == pid)?.mm.vmas;
            let Backing::File(file) = &vmas.iter().find(|vma| vma.start == start)?.backing else {
                return None;
            };
            Some(file.path.clone())
        };
        for (&id, HeldSegment { held, mappings, paths }) in &mut self.0 {
            paths.extend(
                mappings.iter().filter_map(|&(pid, start, writes)| Some((path_at(pid, start)?, writes))),
            );
            let unbarred = |error| {
                blocked(id, &format!("cannot be kept from other writers (CAP_LINUX_IMMUTABLE): {error}"))
            };
            if held.bar().map_err(unbarred)? > mappings.len() {
                return Err(blocked(id, "another process has attached as well"));
            }
        }
        Ok(())
    }

    /// Lifts the bars for the deputies of frozen guests. [`Segments::bar_segments_again`] follows if the guests go on.
    pub fn lift(&self) {
        self.0.values().for_each(|segment| segment.held.lift());
    }

    /// Lets go of the segments that no guest has any more. Their contents are home by then.
    pub fn release_unused(&mut self, view: &HomeView) {
        self.0.retain(|_, segment| segment.paths.iter().any(|(path, _)| view.file_at(path).is_some()));
    }

    /// Attaches the segments in a deputy that has its guest's mappings.
    pub fn attach(&self, view: &HomeView, tracee: &mut Tracee, vmas: &[Vma]) -> Result<(), MoveError> {
        if self.is_empty() {
            return Ok(());
        }
        let file_of = |vma: &Vma| match &vma.backing {
            Backing::File(file) if vma.shared => fstat(view.file_at(&file.path)?).ok(),
            _ => None,
        };
        let files: Vec<_> = vmas.iter().filter_map(|vma| Some((vma, file_of(vma)?))).collect();
        for HeldSegment { held, .. } in self.0.values() {
            let parts: Vec<&Vma> =
                files.iter().filter(|(_, file)| held.is(file)).map(|&(vma, _)| vma).collect();
            held.attach(tracee, &parts)?;
        }
        Ok(())
    }

    /// Holds the segments of frozen processes that leave.
    pub fn hold_segments(&mut self, job: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
        let mut mappings = BTreeMap::<i32, Vec<(i32, &Vma)>>::new();
        for image in images {
            for (id, vma) in image.mm.vmas.iter().filter_map(|vma| Some((id_of(vma)?, vma))) {
                mappings.entry(id).or_default().push((image.pid, vma));
            }
        }
        for (id, ours) in mappings {
            if job.has_checkpoints() {
                return Err(blocked(id, "a job with checkpoints cannot use away"));
            }
            let unheld = |error| blocked(id, &format!("cannot be held for it at home: {error}"));
            let held = Held::of(ours[0].0, ours[0].1).map_err(unheld)?;
            let mappings = ours.iter().map(|(pid, vma)| (*pid, vma.start, carry::is_written(vma))).collect();
            self.0.insert(id, HeldSegment { held, mappings, paths: Vec::new() });
        }
        Ok(())
    }

    /// Bars the segments of guests whose way home has failed, when the deputies are empty again.
    pub fn bar_segments_again(&self, job: &Job) {
        for (id, HeldSegment { held, .. }) in self.0.iter() {
            if held.bar().ok() != Some(0) {
                tracing::warn!(id, "a System V segment was attached at home while its job is away");
                job.inbox
                    .sender()
                    .push(Event::Wanted(format!("another process has attached System V segment {id}")));
            }
        }
    }
}

/// Refuses processes with these mappings if one of their segments has a key. Any program of the user's may come to attach such a
/// segment, and only the user knows that none will.
pub fn refuse_keys<'a>(vmas: impl Iterator<Item = &'a Vma>) -> Result<(), MoveError> {
    let ours: BTreeSet<i32> = vmas.filter_map(id_of).collect();
    let all = if ours.is_empty() { Vec::new() } else { checkpoint::inspect::objects::segments() };
    match all.iter().find(|segment| ours.contains(&segment.id) && segment.key != libc::IPC_PRIVATE) {
        Some(segment) => Err(blocked(
            segment.id,
            &format!("other programs can find by its key {:#x}: only `migrate` moves it", segment.key),
        )),
        None => Ok(()),
    }
}

fn blocked(id: i32, why: &str) -> MoveError {
    let what = format!("System V shared memory: segment {id}, which {why}");
    MoveError::Blocked(vec![Blocker { kind: "mapping".into(), what }])
}
