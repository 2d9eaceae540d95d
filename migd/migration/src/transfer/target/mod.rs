//! The target's side of a move, which is the same at home and at a host: memory is placed ahead in the tasks that are to
//! become the processes, and each task is filled when its state has come.

pub mod arrivals;
pub mod pull;
mod shared_memory;

use crate::error::MoveError;
use arrivals::MemoryChange;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::stream::{Item, StreamReader};
use checkpoint::image::{ProcessImage, Vma};
use checkpoint::restore::objects::{FileProvider, Objects};
use checkpoint::restore::prefill::{self, InheritedMemory, Prefill};
use checkpoint::restore::{FileSource, Rebuild, RebuildOptions, RestoreError};
use checkpoint::series::Merged;
use checkpoint::tracee::Tracee;
use machine::intake::Intake;
use parking_lot::Mutex;
use shared_memory::WithShared;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;
use wire::link::{ImageReader, Link, tell_placed};
use wire::page_streams::PAGE_STREAMS;
use wire::page_streams::inbound::{Inbound, Place};
use wire::shared_memory::{SharedAhead, is_number};

/// Work on a task that is stopped in its stub, with the files that it maps.
pub type Act<'a> = dyn FnMut(&mut Tracee, &mut dyn FileSource) -> Result<(), RestoreError> + 'a;

/// The tasks that are to become processes, by their PIDs at home: deputies at home, new tasks at a host.
pub trait Tasks {
    /// Whether a process has ended since it was announced. An error: the process is not one of those that come.
    fn has_ended(&self, pid: i32) -> Result<bool, MoveError>;
    /// Has the task of a process stop in its stub, outside of these mappings, while `act` works on it.
    fn in_stub(&mut self, pid: i32, vmas: &[Vma], act: &mut Act<'_>) -> Result<(), MoveError>;
    /// The emptied file of an object that this node has kept.
    fn kept_file(&self, _: ObjectKey) -> io::Result<Option<File>> {
        Ok(None)
    }
    /// The process whose task is the parent of this one's.
    fn parent(&self, pid: i32) -> Option<i32>;
    /// Replaces the task of a process with these mappings by a fork of its parent's, and returns whether that was possible.
    fn refork(&mut self, pid: i32, parent: i32, vmas: &[Vma]) -> Result<bool, MoveError>;
}

/// Memory that is placed before the processes are frozen.
pub struct Ahead {
    /// The memory of each process, by PIDs at home.
    pub prefills: BTreeMap<i32, prefill::Shared>,
    /// The memory that new tasks have from their parents' tasks, by their own PIDs at home.
    pub inherited_memories: BTreeMap<i32, InheritedMemory>,
    pub pages: Pages,
    /// Whether later writes of the processes are to be tracked.
    pub arms: bool,
    /// Memory that the processes share.
    shared: Arc<SharedAhead>,
}

impl Ahead {
    pub fn new(inbound: Arc<Inbound>, arms: bool) -> Ahead {
        let pages = Pages { inbound, round: 1, awaited: None };
        Ahead {
            prefills: BTreeMap::new(),
            inherited_memories: BTreeMap::new(),
            pages,
            arms,
            shared: Arc::default(),
        }
    }

    /// Places a change of the memory of one process.
    pub fn place(&mut self, tasks: &mut dyn Tasks, pid: i32, told: MemoryChange) -> Result<(), MoveError> {
        if let MemoryChange::Shared(shared) = told {
            self.shared = shared;
            return Ok(());
        }
        if let MemoryChange::Data(_, bytes) = &told {
            self.pages.inbound.intake.take(bytes.len() as u64).map_err(MoveError::failed)?;
        }
        if is_number(pid) {
            if let Some(memory) = shared_memory::place(&self.shared, tasks, pid, told)? {
                self.pages.inbound.open(pid, self.pages.round, Place::Shared(memory));
            }
            return Ok(());
        }
        if tasks.has_ended(pid)? {
            self.pages.inbound.open(pid, self.pages.round, Place::Nowhere);
            return Ok(());
        }
        if let MemoryChange::Mappings(vmas) = &told {
            match self.prefills.get(&pid) {
                Some(prefill) => prefill.lock().end_inheritance(),
                // A source leaves a child out of the first round if it has much in common with its parent.
                None if self.pages.round > 1 => self.inherit(tasks, pid, vmas)?,
                None => {}
            }
        }
        let arms = self.arms;
        let new = || if arms { Arc::new(Mutex::new(Prefill::arming())) } else { prefill::Shared::default() };
        let shared = self.prefills.entry(pid).or_insert_with(new);
        let mut prefill = shared.lock();
        let placed = match told {
            MemoryChange::Anew => return tasks.in_stub(pid, &[], &mut |tracee, _| prefill.forget(tracee)),
            MemoryChange::Mappings(vmas) => {
                if !prefill.fits(&vmas) {
                    tasks.in_stub(pid, &vmas, &mut |tracee, files| prefill.fit(tracee, &vmas, files))?;
                }
                drop(prefill);
                self.pages.inbound.open(pid, self.pages.round, Place::Ahead(Arc::clone(shared)));
                Ok(())
            }
            MemoryChange::Data(addr, bytes) => prefill.data(addr, &bytes),
            MemoryChange::Zero(addr, len) => prefill.zero(addr, len),
            MemoryChange::Gone(ranges) => {
                ranges.into_iter().try_for_each(|(addr, len)| prefill.gone(addr, len))
            }
            MemoryChange::End(head) => {
                prefill.end_of_round(head.last);
                Ok(())
            }
            MemoryChange::Shared(_) => Ok(()),
        };
        placed.map_err(MoveError::failed)
    }

    /// Has a process with these mappings begin with the memory that was placed for its parent, if that is much.
    fn inherit(&mut self, tasks: &mut dyn Tasks, pid: i32, vmas: &[Vma]) -> Result<(), MoveError> {
        let Some(parent) = tasks.parent(pid).filter(|&parent| self.is_worth_a_fork(parent, vmas)) else {
            return Ok(());
        };
        if !tasks.refork(pid, parent, vmas)? {
            return Ok(());
        }
        tasks.in_stub(pid, vmas, &mut |fork, _| {
            let own = self.prefills[&parent].lock().for_fork(fork, vmas)?;
            self.prefills.insert(pid, Arc::new(Mutex::new(own)));
            Ok(())
        })
    }

    /// Whether much memory was placed for a process that its child with these mappings may have too.
    pub fn is_worth_a_fork(&self, parent: i32, vmas: &[Vma]) -> bool {
        self.prefills.get(&parent).is_some_and(|prefill| prefill.lock().is_worth_a_fork(vmas))
    }

    /// Takes the memory that was placed for a process.
    pub fn take(&mut self, pid: i32) -> Option<Prefill> {
        let shared = self.prefills.remove(&pid)?;
        let prefill = std::mem::take(&mut *shared.lock());
        Some(prefill)
    }

    /// Makes the task of a process ready for new children. Those in `inheritors` keep its memory. Without any, no page table is
    /// copied for them. [`Ahead::after_forks`] has to follow.
    pub fn before_forks(
        &mut self,
        pid: i32,
        tracee: &mut Tracee,
        inheritors: &[i32],
    ) -> Result<(), RestoreError> {
        let Some(mut prefill) = self.prefills.get(&pid).map(|it| it.lock()) else { return Ok(()) };
        let inherited_memory = if inheritors.is_empty() { None } else { prefill.inherited_memory(tracee)? };
        prefill.set_inherited(tracee, inherited_memory.is_some())?;
        self.inherited_memories
            .extend(inheritors.iter().filter_map(|&inheritor| Some((inheritor, inherited_memory.clone()?))));
        Ok(())
    }

    /// The memory that a fork of a process' task would keep, after the last round.
    pub fn inherited_memory(
        &self,
        pid: i32,
        tracee: &mut Tracee,
    ) -> Result<Option<InheritedMemory>, RestoreError> {
        self.prefills.get(&pid).map_or(Ok(None), |prefill| prefill.lock().inherited_memory(tracee))
    }

    /// Lets later children of a process have its memory, as usual.
    pub fn after_forks(&self, pid: i32, tracee: &mut Tracee) -> Result<(), RestoreError> {
        self.prefills.get(&pid).map_or(Ok(()), |prefill| prefill.lock().set_inherited(tracee, true))
    }

    /// Ends the tracking of a process' writes. Memory that comes late is registered with another userfaultfd.
    pub fn disarm(&self, pid: i32) {
        self.prefills.get(&pid).into_iter().for_each(|prefill| prefill.lock().disarm());
    }
}

/// Page contents, which arrive on page streams of their own.
pub struct Pages {
    pub inbound: Arc<Inbound>,
    /// The round that is being placed.
    pub round: u32,
    /// The round of which everything but its pages has come.
    awaited: Option<u32>,
}

impl Pages {
    /// Everything but the pages of a round has come.
    pub fn sync(&mut self, round: u32) -> Result<(), MoveError> {
        self.awaited = Some(round);
        match round == self.round {
            true => Ok(()),
            false => Err(MoveError::Failed("rounds are missing or out of order".into())),
        }
    }

    /// Whether only pages of the round are still to come.
    pub fn are_awaited(&self) -> bool {
        self.awaited.is_some()
    }

    /// Waits for the pages of the round.
    pub fn await_all(&self, limit: Duration) -> Result<(), MoveError> {
        let placed = self.inbound.await_end(self.round, PAGE_STREAMS, limit);
        placed.map_err(|error| MoveError::while_("receiving pages", error))
    }

    /// Tells the source that a round has been placed, as soon as all of its pages are.
    pub fn tell_placed(&mut self, link: &Link, epoch: u64) -> Result<(), MoveError> {
        let Some(round) = self.awaited else { return Ok(()) };
        if self.inbound.is_through(round, PAGE_STREAMS).map_err(MoveError::failed)? {
            (self.awaited, self.round) = (None, round + 1);
            tell_placed(link, epoch, round).map_err(MoveError::failed)?;
        }
        Ok(())
    }
}

/// The source of an image: a link, or a checkpoint.
pub trait ImageInput: Read {
    /// Shared memory that has come ahead of the image.
    fn shared_ahead(&self) -> Arc<SharedAhead>;
}

impl ImageInput for ImageReader {
    fn shared_ahead(&self) -> Arc<SharedAhead> {
        Arc::clone(self.shared())
    }
}

impl ImageInput for Merged {
    fn shared_ahead(&self) -> Arc<SharedAhead> {
        Arc::default()
    }
}

/// Makes the objects that come next in a stream. `give` is asked for those whose contents have not come ahead.
pub fn receive_objects(
    stream: &mut StreamReader<impl ImageInput>,
    intake: &Intake,
    give: &mut FileProvider<'_>,
) -> Result<Objects, RestoreError> {
    let ahead = stream.input().shared_ahead();
    Objects::receive_with(stream, &|bytes| intake.take(bytes), &mut |image| {
        ahead.take_file(image.key)?.map_or_else(|| give(image), |file| Ok(Some(file)))
    })
}

/// How a task is to be filled.
pub struct Filling {
    pub options: RebuildOptions,
    /// Memory that was placed in the task ahead.
    pub prefill: Option<Prefill>,
    /// Memory that the task has from its parent's.
    pub inherited_memory: Option<InheritedMemory>,
    /// The task of the parent, if the parent comes too: memory in common is there.
    pub parent: Option<i32>,
}

impl Filling {
    /// Maps everything in a task, and places the memory that comes in the stream. `goes_on` is asked all the while.
    /// Returns the index of the process whose memory is next.
    pub fn fill<'a>(
        self,
        tracee: &'a mut Tracee,
        image: &'a ProcessImage,
        files: &mut dyn FileSource,
        stream: &mut StreamReader<impl ImageInput>,
        intake: &Intake,
        goes_on: &dyn Fn() -> Result<(), MoveError>,
    ) -> Result<(Rebuild<'a>, Option<usize>), MoveError> {
        let mut files = WithShared { files, ahead: &stream.input().shared_ahead() };
        let rebuild = match (self.prefill, self.inherited_memory) {
            (Some(prefill), _) => Rebuild::begin_prefilled(tracee, image, prefill, &mut files, self.options),
            (None, Some(inherited_memory)) => {
                Rebuild::begin_heir(tracee, image, &inherited_memory, &mut files, self.options)
            }
            (None, None) => Rebuild::begin(tracee, image, &mut files, self.options),
        };
        let mut rebuild = rebuild.map_err(|error| MoveError::while_("mapping its memory", error))?;
        if let Some(parent) = self.parent {
            rebuild.set_parent(parent);
        }
        let take = |bytes| intake.take(bytes).map_err(|full| RestoreError::Unfit(full.to_string()));
        let next = loop {
            goes_on()?;
            let item = stream.next().map_err(|error| MoveError::while_("receiving memory", error))?;
            let placed = match item {
                Item::Data { addr, bytes } => {
                    take(bytes.len() as u64).and_then(|()| rebuild.data(addr, bytes))
                }
                Item::Zero { addr, len } => rebuild.zero(addr, len),
                Item::Same { addr, len } => {
                    (0..len).step_by(machine::intake::STEP as usize).try_for_each(|done| {
                        let part = machine::intake::STEP.min(len - done);
                        take(part).and_then(|()| rebuild.same(addr.saturating_add(done), part))
                    })
                }
                Item::Process(next) => break Some(next),
                Item::End => break None,
                Item::State(_) | Item::Object(_) => {
                    return Err(MoveError::Failed("a state among the memory".into()));
                }
            };
            placed.map_err(|error| MoveError::while_("placing memory", error))?;
        };
        rebuild.end_of_contents().map_err(|error| MoveError::while_("dropping its parent's pages", error))?;
        Ok((rebuild, next))
    }
}

/// Checks that the memory of the processes comes in their order: after that of process `who`, that of the next one.
pub fn in_order(next: Option<usize>, who: usize, count: usize) -> Result<Option<usize>, MoveError> {
    match next == (who + 1 < count).then_some(who + 1) {
        true => Ok(next),
        false => Err(MoveError::Failed("the image lacks the memory of a process".into())),
    }
}
