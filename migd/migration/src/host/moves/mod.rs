//! A host's part of a move: it can [`receive`] guests and [`send`] them on.

mod candidates;
mod incoming;
mod mapped_rights;
mod objects;
pub mod receive;
pub mod retained;
pub mod saving;
pub mod send;

use crate::stay::guests::appearances::KnownAppearance;
use crate::transfer::commit::{Source, Target};
use crate::transfer::source::Leaving;
use api::move_options::Manner;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::restore::HomeVdso;
use checkpoint::series::Series;
use objects::Known;
use receive::{Begun, Built};
use std::collections::HashMap;
use wire::sandbox::ProcessIds;
use wire::session::PulledFigures;

/// The state of a move to this node.
#[derive(Default)]
pub struct Arrival {
    target: Target,
    /// The sandbox, before it is known who comes.
    pub begun: Option<anyhow::Result<Begun>>,
    /// This node's clocks when the welcome came. Home may take long until its first step, as it gives back retained memory.
    pub welcomed_ns: (u64, u64),
    /// How far the monotonic clock of the sandbox is ahead of this node's, ns.
    pub clock_ahead_ns: i64,
    /// See [`wire::session::ToHost::ComesAlone`].
    pub comes_alone: bool,
    /// The task that was made for such a process: how it is related, and its PID on this node.
    early_task: Option<(ProcessIds, i32)>,
    /// The latest time that the processes had on their clock when they were frozen, ns.
    seen_ns: u64,
    /// The reasons why this host cannot take them.
    pub blockers: Vec<api::Blocker>,
    /// Before the commit: the processes that were built, each with the listener of its filter.
    built: Vec<Built>,
    /// The guests that have a deputy at home, from the commit until they run ([`wire::session::StepKind::Commit`]).
    deputies: Vec<(i32, bool)>,
    /// The result of post-copy, of which home is to hear when the guests run.
    pub pulled: Option<Result<PulledFigures, String>>,
}

/// The state of a move from this node, and of the checkpoints that are sent like one.
#[derive(Default)]
pub struct Departing {
    source: Source,
    /// How the guests' memory is to be moved next.
    pub manner: Manner,
    /// PIDs at home of guests whose memory the next target has as it was when they came here.
    pub known: Vec<i32>,
    /// See [`wire::session::StepKind::PreCopy`].
    pub may_settle: bool,
    /// The working directories that the next host has entered for the guests, by their PIDs on this node.
    directories: HashMap<i32, candidates::Directory>,
    /// The appearances that home knew when the memory began to be sent on.
    named: HashMap<i32, KnownAppearance>,
    /// The guests, since then.
    leaving: Option<Leaving>,
    /// The guests without which the next freeze fails ([`wire::session::StepKind::Freeze`]).
    pub tops: Vec<i32>,
    /// See [`wire::session::ToHost::TakesBacklog`].
    pub backlog_move: Option<(u64, u32)>,
    /// See [`wire::session::ToHost::TakesDescriptors`].
    pub move_home: Option<u64>,
    /// The connections that are to follow the image that was just sent.
    backlog: checkpoint::dump::sockets::backlog::Backlog,
    /// The frozen guests.
    frozen: Option<FrozenTree>,
    /// The files that they lack since their image was sent.
    closed: crate::resources::folders::host::ClosedFiles,
    /// Home has said that the guest may come back.
    may_come_back: bool,
    /// Follows the guests' memory from one checkpoint to the next.
    series: Option<Series>,
}

impl Departing {
    /// Stops following the guests' memory for checkpoints. Only one can follow it at a time.
    pub fn stop_series(&mut self) {
        self.series.take().into_iter().for_each(|mut series| series.stop());
    }
}

/// The things that the guests have brought along, and have under another name here.
#[derive(Default)]
pub struct Origin {
    /// The vDSOs that they have at home, by their addresses there.
    vdsos: HashMap<u64, HomeVdso>,
    /// Memory and files without a name.
    objects: Known,
    /// The name of the user namespace that was made for them, if they have one at home.
    users: Option<Vec<u8>>,
}
