//! Holds the System V segments of a subtree that is away ([`checkpoint::deputy::segments`]). A host takes them for mapped files.

use super::{Home, MoveError};
use crate::messages::session::Reply;
use crate::syscalls;
use api::Blocker;
use checkpoint::deputy::segments::{Held, id_of};
use checkpoint::image::{Backing, ProcessImage, Vma, codec};
use checkpoint::tracee::Tracee;
use homefs::HomeView;
use nix::errno::Errno;
use nix::sys::stat::fstat;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::fd::AsFd;

struct Segment {
    held: Held,
    /// The number of mappings with which the subtree has left.
    mappings: usize,
    /// The paths of the handles by which guests map it, and whether each is writable.
    paths: Vec<(Vec<u8>, bool)>,
}

/// The segments by their numbers. Dropping them lifts their bars.
#[derive(Default)]
pub(super) struct Segments(RefCell<BTreeMap<i32, Segment>>);

impl Segments {
    pub fn is_empty(&self) -> bool {
        self.0.borrow().is_empty()
    }

    /// Notes the path of a handle that was made for a segment.
    pub fn note_handle(&self, id: i32, path: &[u8], writes: bool) {
        self.0.borrow_mut().entry(id).and_modify(|segment| segment.paths.push((path.into(), writes)));
    }

    /// Answers a host's question for the segments.
    pub fn list(&self, view: &HomeView) -> Result<Reply, Errno> {
        let describe = |(&id, segment): (&i32, &Segment)| {
            let open = segment.paths.iter().filter_map(|path| Some((view.file_at(&path.0)?, path.clone())));
            let (file, path) = open.max_by_key(|(_, (_, writes))| *writes)?;
            let (length, inode) = (fstat(&file).ok()?.st_size as u64, view.shown_inode(file.as_fd())?);
            Some(syscalls::Segment { id, length, inode, path })
        };
        let all: Vec<_> = self.0.borrow().iter().filter_map(describe).collect();
        Ok(Reply { result: 0, bytes: codec::encode(&all).map_err(|_| Errno::EIO)? })
    }

    /// Bars the segments when their handles are made.
    pub fn bar(&self) -> Result<(), MoveError> {
        for (&id, Segment { held, mappings, .. }) in self.0.borrow().iter() {
            let unbarred = |error| {
                blocked(id, &format!("cannot be kept from other writers (CAP_LINUX_IMMUTABLE): {error}"))
            };
            if held.bar().map_err(unbarred)? > *mappings {
                return Err(blocked(id, "another process has attached as well"));
            }
        }
        Ok(())
    }

    /// Lifts the bars for the deputies of frozen guests. [`Home::bar_segments_again`] follows if the guests go on.
    pub fn lift(&self) {
        self.0.borrow().values().for_each(|segment| segment.held.lift());
    }

    /// Lets go of the segments that no guest has any more. Their contents are home by then.
    pub fn release_unused(&self, view: &HomeView) {
        self.0
            .borrow_mut()
            .retain(|_, segment| segment.paths.iter().any(|(path, _)| view.file_at(path).is_some()));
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
        for Segment { held, .. } in self.0.borrow().values() {
            let parts: Vec<&Vma> =
                files.iter().filter(|(_, file)| held.is(file)).map(|&(vma, _)| vma).collect();
            held.attach(tracee, &parts)?;
        }
        Ok(())
    }
}

impl Home {
    /// Holds the segments of frozen processes that leave.
    pub(super) fn hold_segments(&self, images: &[ProcessImage]) -> Result<(), MoveError> {
        let mut mappings = BTreeMap::<i32, Vec<(i32, &Vma)>>::new();
        for image in images {
            for (id, vma) in image.mm.vmas.iter().filter_map(|vma| Some((id_of(vma)?, vma))) {
                mappings.entry(id).or_default().push((image.pid, vma));
            }
        }
        for (id, ours) in mappings {
            if self.checkpoints.are_planned() {
                return Err(blocked(id, "a job with checkpoints cannot use away"));
            }
            let unheld = |error| blocked(id, &format!("cannot be held for it at home: {error}"));
            let held = Held::of(ours[0].0, ours[0].1).map_err(unheld)?;
            self.segments
                .0
                .borrow_mut()
                .insert(id, Segment { held, mappings: ours.len(), paths: Vec::new() });
        }
        Ok(())
    }

    /// Bars the segments of guests whose way home has failed, when the deputies are empty again.
    pub(super) fn bar_segments_again(&self) {
        for (id, Segment { held, .. }) in self.segments.0.borrow().iter() {
            if held.bar().ok() != Some(0) {
                tracing::warn!(id, "a System V segment was attached at home while its job is away");
                self.sender.push(super::Event::Wanted(format!(
                    "another process has attached System V segment {id}"
                )));
            }
        }
    }
}

fn blocked(id: i32, why: &str) -> MoveError {
    let what = format!("System V shared memory: segment {id}, which {why}");
    MoveError::Blocked(vec![Blocker { kind: "mapping".into(), what }])
}
