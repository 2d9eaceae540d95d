//! The source's side of a move, which is the same at home and at a host: memory goes ahead while the processes run,
//! and the rest follows when they are frozen.

pub mod candidates;
mod last_looks;
pub mod precopy;
mod push;
mod shared_memory;
mod side_by_side;
pub mod throttle;

use crate::error::MoveError;
use crate::preflight;
use api::move_options::Manner;
use candidates::Candidate;
use checkpoint::dump::Run;
use checkpoint::dump::objects::{self, Object};
use checkpoint::dump::tree::FrozenTree;
use checkpoint::image::ProcessImage;
use checkpoint::image::objects::{ObjectKey, ObjectKind};
use checkpoint::image::stream::{Options, StreamWriter};
use checkpoint::inspect::Rules;
use checkpoint::page_set::PageSet;
use precopy::{Followable, PreCopy};
use push::Push;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};
use wire::link::{IMAGE_FRAME, ImageWriter};
use wire::page_streams::TlsStream;
use wire::page_streams::outbound::Outbound;
use wire::rounds;
use wire::session::SendFigures;

/// The node that processes leave, as far as home and a host differ.
pub trait SourceNode {
    /// Reads the sockets that go along, and marks those that stay on this node.
    fn read_sockets(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError>;
    /// All processes, as they are related at home, if the target may go on before their state comes.
    fn relations(&self) -> Option<Vec<Candidate>> {
        None
    }
    /// Tells home the working directories of the frozen processes: the target asks for them there.
    fn tell_directories(&self, _: &FrozenTree) -> Result<(), MoveError> {
        Ok(())
    }
    /// Whether the processes work in the directories that they had when the target last asked home for them.
    fn work_where_shown(&self, _pids: &[i32]) -> bool {
        false
    }
    /// Replaces whatever only this node understands in states that were just read.
    fn translate(&mut self, tree: &mut FrozenTree, images: &mut [ProcessImage]) -> Result<(), MoveError>;
    /// Writes into the states where the target finds open files and shared memory.
    fn name_files(&mut self, images: &mut [ProcessImage], objects: &mut [Object]) -> Result<(), MoveError>;
    /// Completes the states after the last look at the memory.
    fn complete(&mut self, _: &mut [ProcessImage]) {}
    /// The connection on which the target asks for pages that were left behind.
    fn requests(&mut self) -> Result<TlsStream, MoveError>;
    /// The PID of a process on this node, by its PID at home.
    fn pid_here(&self, at_home: i32) -> i32;
    /// An error if the move was called off.
    fn goes_on(&self) -> Result<(), MoveError>;
}

/// Processes that leave this node.
pub struct Leaving {
    /// The number of the move.
    pub epoch: u64,
    memory: PreCopy,
    /// The writer on the link, until the frozen processes have been sent.
    out: Option<ImageWriter>,
    /// Pages that were left behind, and the page streams that bring them.
    push: Option<(Push, Option<Outbound>)>,
}

/// What was sent of frozen processes.
pub struct Sent {
    pub images: Vec<ProcessImage>,
    pub objects: Vec<Object>,
    /// PIDs on this node of the processes whose memory had been sent ahead.
    pub followed: BTreeSet<i32>,
    pub figures: SendFigures,
}

impl Leaving {
    /// Begins to follow the memory of the processes. `known`: what has been tracked since they came.
    pub fn begin(
        epoch: u64,
        out: ImageWriter,
        candidates: &[Candidate],
        manner: Manner,
        known: BTreeMap<i32, Followable>,
    ) -> Leaving {
        let candidates = if manner.stop { &[] } else { candidates };
        Leaving { epoch, memory: PreCopy::resume(candidates, manner, known), out: Some(out), push: None }
    }

    /// Whether any memory is to be sent while the processes run.
    pub fn goes_ahead(&self) -> bool {
        self.memory.is_wanted()
    }

    /// The memory that is followed, and the writer on the link.
    pub fn parts(&mut self) -> Result<(&mut PreCopy, &mut ImageWriter), MoveError> {
        Ok((&mut self.memory, self.out.as_mut().ok_or_else(already_sent)?))
    }

    /// Sends memory until more rounds do not help. `attend` is called all the while.
    pub fn send_ahead(
        &mut self,
        page_streams: Outbound,
        attend: &mut dyn FnMut() -> io::Result<()>,
    ) -> Result<(), MoveError> {
        let (memory, out) = self.parts()?;
        memory.run(out, page_streams, attend).map_err(MoveError::failed)
    }

    /// Leaves all memory of the other processes to the freeze. They are given by their PIDs on this node.
    pub fn follow_only(&mut self, such: impl Fn(i32) -> bool) {
        self.memory.follow_only(such);
    }

    /// Sets after how long the sending is given up when the target takes nothing.
    pub fn set_stall_limit(&mut self, limit: Duration) {
        self.out.iter_mut().for_each(|out| out.set_stall_limit(limit));
    }

    /// Sends the state of the frozen processes, and the memory that the target does not have yet.
    pub fn send_frozen(
        &mut self,
        tree: &mut FrozenTree,
        node: &mut dyn SourceNode,
    ) -> Result<Sent, MoveError> {
        self.read_and_send(tree, node).map_err(|error| {
            // A kill shows as nearly any error.
            match tree.tracees().all(|tracee| tracee.check_alive().is_ok()) {
                true => error,
                false => MoveError::failed("one of its processes was killed during the move"),
            }
        })
    }

    fn read_and_send(&mut self, tree: &mut FrozenTree, node: &mut dyn SourceNode) -> Result<Sent, MoveError> {
        let begun = Instant::now();
        let mut out = self.out.take().ok_or_else(already_sent)?;
        let memory = &mut self.memory;
        let pids = tree.pids();
        // The target takes no memory before it has made all tasks.
        out.extend_stall_limit(crate::time_for(pids.len()));
        node.tell_directories(tree)?;
        let now = memory.is_wanted().then(|| node.relations()).flatten();
        // A node may not have heard yet of a process that ended just before the freeze.
        let now = now.filter(|now| now.len() == pids.len());
        memory.tell_frozen(&mut out, now.as_deref(), node.work_where_shown(&pids))?;
        // Pre-copy follows only the first of several processes with one memory.
        if memory.follows_all(&pids) {
            let maps = tree.tracees().filter_map(|one| Some((one.pid(), one.maps_at_freeze()?)));
            maps.for_each(|(pid, maps)| memory.frozen_with(pid, maps.to_vec()));
        }

        let beating = out.pulse_while_reading(&pids);
        let finds_guards = memory.follows_all(&pids);
        let images = if finds_guards { tree.read_states_but_guards() } else { tree.read_states() };
        let mut images = images.map_err(|error| MoveError::while_("reading its state", error))?;
        node.read_sockets(tree, &mut images)?;
        node.translate(tree, &mut images)?;
        let blockers = preflight::blockers_of_images(&images);
        if !blockers.is_empty() {
            return Err(MoveError::Blocked(blockers));
        }
        checkpoint::inspect::shared_epolls::divide(&mut images);
        let objects = objects::collect(&pids, &mut images, Rules::Homed, &memory.shared_sent());
        let mut objects = objects.map_err(|error| MoveError::while_("looking at what they share", error))?;
        objects::add_in_flight(&tree.take_flight().files, &mut objects)
            .map_err(|error| MoveError::while_("looking at its descriptors in flight", error))?;
        let name_here = |Object { image, .. }: &Object| match image.kind {
            ObjectKind::SharedAnon => (0, image.key.1),
            _ => image.key,
        };
        let here: Vec<ObjectKey> = objects.iter().map(name_here).collect();
        node.name_files(&mut images, &mut objects)?;
        let shared = here.into_iter().zip(objects.iter().map(|object| object.image.key)).collect();
        drop(beating);

        // Dirty pages are collected only after the state was read, as reading it may change memory (time-outs
        // that have become shorter).
        let looked = Instant::now();
        let carried = memory.last(&mut out, &pids, &images, &shared);
        let carried = carried.map_err(|error| MoveError::while_("the last look at its memory", error))?;
        if finds_guards {
            let found =
                pids.iter().zip(&mut images).try_for_each(|(&pid, image)| memory.find_guards(pid, image));
            found.map_err(|error| MoveError::while_("looking for its guard pages", error))?;
        }
        let (late, page_streams) = memory.take_late();
        let late_pages = late.values().map(PageSet::pages).sum();
        if !late.is_empty() {
            let push = Push::start(node.requests()?, late, |pid| node.pid_here(pid));
            let push = push.map_err(|error| MoveError::while_("keeping pages that come late", error))?;
            self.push = Some((push, page_streams));
        }
        let looking = looked.elapsed();

        node.complete(&mut images);
        let mut figures = SendFigures { late_pages, ..memory.figures() };
        let ahead = &memory.shared_ahead;
        let sent = send_images(out, tree, &images, &objects, ahead, &carried, &|| node.goes_on());
        figures.add(sent.map_err(MoveError::failed)?);
        figures.state_us = begun.elapsed().saturating_sub(looking).as_micros() as u64;
        Ok(Sent { images, objects, followed: carried.into_keys().collect(), figures })
    }

    /// Whether a process, given by its PID at home, has left pages behind.
    pub fn has_pages_of(&self, pid: i32) -> bool {
        self.push.as_ref().is_some_and(|(push, _)| push.has(pid))
    }

    /// Whether any pages were left behind.
    pub fn has_pages(&self) -> bool {
        self.push.is_some()
    }

    /// How many of the pages that were left behind have been sent.
    pub fn late_pages_sent(&self) -> u64 {
        self.push.as_ref().map_or(0, |(push, _)| push.pages())
    }

    /// Sends the pages that were left behind, as the processes run at the target.
    pub fn send_the_rest(&mut self) {
        if let Some((push, page_streams)) = &mut self.push
            && let Some(page_streams) = page_streams.take()
            && let Err(error) = push.send(page_streams)
        {
            // The target still gets each page that a process waits for.
            tracing::warn!(%error, "the rest of a guest's memory is not sent by itself");
        }
    }

    /// Stops following the processes, which run on here. Nothing is left in them.
    pub fn stop(self) {
        drop(self.push);
        self.memory.stop();
    }
}

fn already_sent() -> MoveError {
    MoveError::Failed("the processes were not followed in this move".into())
}

/// Sends contents of memory, compressed whenever the network is behind. So is the beginning of a stream: the link cannot tell its
/// speed yet, TCP starts slowly, and the target's questions about files wait behind these bytes.
fn send_pages(stream: &mut StreamWriter<ImageWriter>, addr: u64, bytes: &[u8]) -> anyhow::Result<()> {
    for (at, piece) in (addr..).step_by(IMAGE_FRAME).zip(bytes.chunks(IMAGE_FRAME)) {
        let is_behind = stream.output().sent < IMAGE_FRAME as u64 || stream.output().is_behind();
        stream.set_behind(is_behind);
        stream.data(at, piece)?;
    }
    Ok(())
}

/// Sends the states and pages of frozen processes, and the objects that they share. Pages that a child has in
/// common with its parent are sent once. Pages that the target already has (`carried`, by PID) are not sent, and
/// neither are the contents of the objects in `went_ahead`.
/// `goes_on` is asked all the while, and ends the sending with an error.
fn send_images(
    mut out: ImageWriter,
    tree: &FrozenTree,
    images: &[ProcessImage],
    objects: &[Object],
    went_ahead: &BTreeSet<ObjectKey>,
    carried: &BTreeMap<i32, Vec<(u64, u64)>>,
    goes_on: &dyn Fn() -> Result<(), MoveError>,
) -> anyhow::Result<SendFigures> {
    rounds::image(&mut out)?;
    let mut stream = StreamWriter::new(out, Options::default())?;
    for image in images {
        stream.state(image)?;
    }
    for object in objects {
        stream.object(&object.image)?;
        if went_ahead.contains(&object.image.key) {
            continue;
        }
        object.for_each_run(|offset, bytes| -> anyhow::Result<()> {
            goes_on()?;
            send_pages(&mut stream, offset, bytes)
        })?;
    }
    let mut is_first = true;
    for (index, pid) in tree.pids().into_iter().enumerate() {
        if index > 0 || !objects.is_empty() {
            stream.process(index)?;
        }
        let carried = carried.get(&pid).map_or(&[][..], Vec::as_slice);
        tree.for_each_run_outside(images, index, carried, |run| -> anyhow::Result<()> {
            goes_on()?;
            match run {
                Run::Data { addr, bytes } => send_pages(&mut stream, addr, bytes)?,
                Run::Zero { addr, len } => stream.zero(addr, len)?,
                Run::Same { addr, len } => stream.same(addr, len)?,
            }
            // The target makes descriptors and mappings while the rest comes. It knows the end of the states by the next frame.
            if std::mem::take(&mut is_first) {
                stream.flush()?;
            }
            Ok(())
        })?;
    }
    let (_, stats) = stream.finish()?;
    let (bytes, wire_bytes, pages) = (stats.raw_bytes, stats.wire_bytes, stats.pages);
    Ok(SendFigures { bytes, wire_bytes, pages, ..SendFigures::default() })
}
