//! Takes checkpoints. Large processes are followed by [`Tracker`]s, which stay from one checkpoint to the next. The others
//! are copied whole while they are frozen.

use super::part::{Entry, Head, Part};
use crate::dump::objects::Object;
use crate::dump::tree::FrozenTree;
use crate::dump::{DumpError, Run};
use crate::gpu::{Area, Digests};
use crate::image::stream::StreamError;
use crate::image::{Backing, ProcessImage, Vma};
use crate::inspect::family::sort_sharers;
use crate::live::{Change, LiveError, Tracker};
use crate::ranges::{self, Ranges};
use crate::tracee::TraceeError;
use linux::kcmp::Shared;
use linux::proc::status::Status;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A descendant with less memory of its own is not followed, KiB. It may end soon, and is copied in a moment.
const WORTH_FOLLOWING_KIB: u64 = 4 << 10;
/// Most rounds before the freeze.
const MOST_ROUNDS: u32 = 6;
/// After a round as short as this, few pages are dirty.
const SHORT_ROUND: Duration = Duration::from_millis(10);
/// No page lies above this address.
const TOP: u64 = 1 << 56;

/// Why a checkpoint was not taken. The processes run on, and the series is of no more use.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum SeriesError {
    #[error(transparent)]
    Live(#[from] LiveError),
    #[error(transparent)]
    Dump(#[from] DumpError),
    #[error(transparent)]
    Tracee(#[from] TraceeError),
    #[error(transparent)]
    Stream(#[from] StreamError),
    #[error("process {0} has other rights than its user, who may not read its memory")]
    Secret(i32),
}

/// Figures of a checkpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The checkpoint's part needs no earlier one.
    pub is_whole: bool,
    /// Number of its processes.
    pub processes: u32,
    /// Time for which they stood, µs.
    pub freeze_us: u64,
}

struct Followed {
    tracker: Tracker,
    /// The PID that the process itself knows.
    inside: i32,
    /// Earlier parts have some of its pages.
    is_known: bool,
    has_rounds: bool,
    /// Its staging area in this checkpoint, and what earlier parts have of that.
    area: Option<Area>,
    gpu_digests: Arc<Mutex<Digests>>,
}

/// The checkpoints of one subtree on one node.
#[derive(Default)]
pub struct Series {
    followed: Vec<Followed>,
    /// The user who gets the checkpoints, unless that is root.
    reader: Option<u32>,
}

impl Series {
    /// Begins a series whose checkpoints this user can read. They hold only memory that ptrace(2) would show to the user.
    pub fn for_user(uid: u32) -> Series {
        Series { followed: Vec::new(), reader: (uid != 0).then_some(uid) }
    }

    /// Makes the next checkpoint a whole one, which this user can read.
    pub fn begin_chain(&mut self, uid: u32) {
        self.reader = Series::for_user(uid).reader;
        for one in &mut self.followed {
            one.has_rounds = false;
            one.tracker.distrust();
        }
    }

    /// Begins a checkpoint of these processes, parents first. A thread of each that is new stands for a moment.
    pub fn follow(&mut self, pids: &[i32]) {
        let sharers = sort_sharers(pids, Shared::Memory);
        let has_own_memory = |pid: &i32| !sharers.iter().any(|set| set[1..].contains(pid));
        let is_current = |one: &Followed| pids.contains(&one.tracker.pid()) && !one.tracker.is_outdated();
        self.followed.extract_if(.., |one| !is_current(one)).for_each(|one| one.tracker.stop());
        for one in &mut self.followed {
            one.is_known = one.has_rounds;
            // A checkpoint without the area has made its pages void.
            if one.area.take().is_none() || !one.is_known {
                one.gpu_digests = Arc::default();
            }
            one.tracker.note_rewritten();
        }
        for (at, &pid) in pids.iter().enumerate().filter(|(_, pid)| has_own_memory(pid)) {
            if self.followed.iter().any(|one| one.tracker.pid() == pid) {
                continue;
            }
            let Ok(status) = Status::read(pid) else { continue };
            if at > 0
                && status.numbers("RssAnon").first().is_none_or(|&kib| u64::from(kib) < WORTH_FOLLOWING_KIB)
            {
                continue;
            }
            let inside = status.inner_id().unwrap_or(pid);
            match Tracker::start(pid) {
                Ok(tracker) => self.followed.push(Followed::new(tracker, inside)),
                Err(error) => tracing::debug!(pid, %error, "it is copied while it stands"),
            }
        }
    }

    /// Names the staging areas of the processes: after [`Series::follow`], and again when the driver has filled them. Of these, a part
    /// gets what differs from the last checkpoint, when the processes run again.
    pub fn stage(&mut self, areas: &[Area]) {
        for one in &mut self.followed {
            one.area = areas.iter().find(|area| area.pid == one.tracker.pid()).copied();
            if let Some(area) = one.area {
                one.tracker.report_changes(area.mapping, Vec::new());
            }
        }
    }

    /// Writes what has changed while the processes run, until more rounds do not help.
    pub fn write_ahead(&mut self, part: &mut Part<impl Write>) -> Result<(), SeriesError> {
        let mut before = u64::MAX;
        for _ in 0..MOST_ROUNDS {
            let (begun, mut pages) = (Instant::now(), 0);
            for mut one in std::mem::take(&mut self.followed) {
                let pid = one.tracker.pid();
                one.begin_round(part)?;
                match one.tracker.round(|change| put_change(part, pid, self.reader, change)) {
                    Ok(round) => pages += round.pages(),
                    Err(SeriesError::Live(error)) if error.is_end() => continue,
                    Err(error) => return Err(error),
                }
                self.followed.push(one);
            }
            if begun.elapsed() < SHORT_ROUND || pages > before / 4 * 3 {
                break;
            }
            before = pages;
        }
        Ok(())
    }

    /// Reads what is still missing of frozen processes. They can run on before the part is finished.
    pub fn write_frozen(
        &mut self,
        part: &mut Part<impl Write>,
        tree: &FrozenTree,
        images: &[ProcessImage],
        objects: &[Object],
    ) -> Result<Taken, SeriesError> {
        let mut taken = Taken { is_whole: true, processes: images.len() as u32, freeze_us: 0 };
        part.hold();
        let (mut carried, mut looked) = (Vec::with_capacity(images.len()), Vec::new());
        for (tracee, image) in tree.tracees().zip(images) {
            let (pid, reader) = (tracee.pid(), self.reader);
            may_read(pid, reader)?;
            let is_it = |one: &&mut Followed| one.tracker.pid() == pid && image.shares.memory == 0;
            let Some(one) = self.followed.iter_mut().find(is_it) else {
                carried.push(Vec::new());
                continue;
            };
            taken.is_whole &= !one.is_known;
            looked.push(pid);
            tracee.maps_at_freeze().into_iter().for_each(|maps| one.tracker.stands_with(maps.to_vec()));
            one.begin_round(part)?;
            let round = one.tracker.last(|change| put_change(part, pid, None, change))?;
            if let Some(area) = one.area {
                part.put(Entry::GpuMemory(area, Arc::clone(&one.gpu_digests)))?;
            }
            let given: Ranges = round.carried.into_iter().collect();
            // Where the image has home's vDSO, a guest of another kernel has a copy that leads to its host's.
            let own =
                image.mm.vmas.iter().filter(|vma| !matches!(vma.backing, Backing::Vdso | Backing::Vvar));
            carried.push(own.flat_map(|vma| given.parts(vma.start, vma.end)).collect());
        }
        // A part that is whole begins a chain, in which a process that has missed it has no pages.
        self.followed.retain(|one| looked.contains(&one.tracker.pid()));
        write_image(part, tree, images, objects, carried)?;
        // A process that is killed meanwhile seems to have no pages. The kernel refuses its registers from the kill on.
        for tid in tree.tracees().map(|tracee| tracee.tid(0)) {
            linux::ptrace::regs(tid).map_err(|_| TraceeError::Died { tid })?;
        }
        Ok(taken)
    }

    /// Ends a checkpoint after which there will be another one.
    pub fn rest(&self) {
        self.followed.iter().for_each(|one| one.tracker.disarm_rewritten());
    }

    /// Stops following the processes, which run on. The next checkpoint is whole.
    pub fn stop(&mut self) {
        self.followed.drain(..).for_each(|one| one.tracker.stop());
    }
}

impl Followed {
    fn new(tracker: Tracker, inside: i32) -> Followed {
        Followed {
            tracker,
            inside,
            is_known: false,
            has_rounds: false,
            area: None,
            gpu_digests: Arc::default(),
        }
    }

    fn begin_round(&mut self, part: &mut Part<impl Write>) -> Result<(), StreamError> {
        part.put(Entry::Head(Head::Round(self.inside)))?;
        match std::mem::replace(&mut self.has_rounds, true) {
            true => Ok(()),
            // Earlier rounds may have pages under the same PID.
            false => part.put(Entry::Same(0, TOP)),
        }
    }
}

fn put_change(
    part: &mut Part<impl Write>,
    pid: i32,
    reader: Option<u32>,
    change: Change<'_>,
) -> Result<(), SeriesError> {
    match change {
        Change::Anew => part.put(Entry::Same(0, TOP))?,
        Change::Mappings(vmas) => {
            gaps(vmas).into_iter().try_for_each(|(start, end)| part.put(Entry::Same(start, end - start)))?
        }
        Change::Replaced { addr, len } | Change::Gone { addr, len } => part.put(Entry::Same(addr, len))?,
        Change::Zero { addr, len } => part.put(Entry::Zero(addr, len))?,
        Change::Data { addr, bytes } => {
            // The process may have begun a set-user-ID program before these pages were read.
            may_read(pid, reader)?;
            part.put_data(addr, &bytes)?
        }
        // No tracker of a series compares with a parent.
        Change::Common { .. } => {}
    }
    Ok(())
}

fn gaps(vmas: &[Vma]) -> Vec<(u64, u64)> {
    ranges::without((0, TOP), &vmas.iter().map(|vma| (vma.start, vma.end)).collect::<Vec<_>>())
}

/// The kernel gives `/proc/PID/mem` to root if a process is not dumpable (proc(5)).
fn may_read(pid: i32, reader: Option<u32>) -> Result<(), SeriesError> {
    let Some(reader) = reader else { return Ok(()) };
    let owner =
        || std::fs::metadata(format!("/proc/{}/mem", linux::proc::live_tid(pid))).map(|found| found.uid());
    match owner() {
        Ok(owner) if owner == reader => Ok(()),
        _ if crate::inspect::tree::lives(pid) => Err(SeriesError::Secret(pid)),
        _ => Err(LiveError::Ended { pid }.into()),
    }
}

fn write_image(
    part: &mut Part<impl Write>,
    tree: &FrozenTree,
    images: &[ProcessImage],
    objects: &[Object],
    carried: Vec<Vec<(u64, u64)>>,
) -> Result<(), SeriesError> {
    part.put(Entry::Head(Head::Image(carried.clone())))?;
    for (index, image) in images.iter().enumerate() {
        let mut image = Box::new(image.clone());
        image.supplement.went_on = index == 0;
        part.put(Entry::State(image))?;
    }
    for object in objects {
        part.put(Entry::Object(object.image.clone()))?;
        object.for_each_run(|offset, bytes| {
            part.put(Entry::Data(offset, bytes.to_vec())).map_err(SeriesError::from)
        })?;
    }
    for (index, carried) in carried.iter().enumerate() {
        if index > 0 || !objects.is_empty() {
            part.put(Entry::Process(index))?;
        }
        tree.for_each_run_outside(images, index, carried, |run| {
            let entry = match run {
                Run::Data { addr, bytes } => Entry::Data(addr, bytes.to_vec()),
                Run::Zero { addr, len } => Entry::Zero(addr, len),
                Run::Same { addr, len } => Entry::Same(addr, len),
            };
            part.put(entry).map_err(SeriesError::from)
        })?;
    }
    Ok(())
}
