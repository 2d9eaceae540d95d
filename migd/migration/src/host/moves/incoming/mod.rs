//! The part of an arrival that comes before the image: tasks, memory and files of processes that may still run at their source.

pub mod file_sources;
pub mod files;
mod kept;
mod new_tasks;
pub mod prepare;

use super::retained::RetainedMemory;
use crate::host::STEP_LIMIT;
use crate::sandbox::Sandbox;
use crate::syscalls::install::LeftAtHome;
use crate::transfer::target::Ahead;
use crate::transfer::target::arrivals::{Arrival, Arrivals, MemoryChange};
use crate::transfer::target::pull::Late;
use anyhow::{Context, bail};
use checkpoint::image::ProcessImage;
use checkpoint::live::in_use;
use checkpoint::restore::memory_holder::MemoryHolder;
use checkpoint::restore::prefill::InheritedMemory;
use checkpoint::tracee::SameCpu;
use file_sources::ByPath;
use files::enter_directory;
use linux::sched;
use machine::intake::NO_ROOM;
use new_tasks::NewTasks;
use parking_lot::Mutex;
use prepare::PreparedTask;
use std::collections::BTreeMap;
use std::sync::Arc;
use wire::link::{ImageReader, Link};
use wire::page_streams::inbound::Inbound;
use wire::rounds::{MAX_FOLLOWED, Piece};
use wire::sandbox::ProcessIds;
use wire::session::Welcome;

/// Processes whose memory comes before the rest of their state is known.
pub struct Incoming {
    pub memory: Ahead,
    pub tasks: NewTasks,
    /// The link to the source, and the number of the move.
    pub link: (Link, u64),
    pub late: Late,
    /// Holds the memory of a single guest after it has gone.
    pub memory_holder: Option<MemoryHolder>,
    /// The guest was here before, and its memory still is.
    pub is_back: bool,
    /// The parts of the job that stay at home.
    pub left_at_home: Arc<Mutex<LeftAtHome>>,
    /// Ranges of mapped files that are to be read as soon as they are mapped.
    in_use: BTreeMap<i32, Vec<(u64, u64)>>,
    /// The processes that were announced.
    pub announced: Vec<ProcessIds>,
    /// The first of the processes, as it is related at home.
    pub root: ProcessIds,
    /// Names the hidden directory of the home view.
    pub token: [u8; 16],
    /// The parts that the tasks have already, by PIDs at home.
    pub prepared: BTreeMap<i32, PreparedTask>,
    /// The processes come as they were announced, and their tasks have filters.
    pub as_announced: bool,
}

impl Incoming {
    pub fn new(
        inbound: Arc<Inbound>,
        link: (Link, u64),
        late: Late,
        welcome: &Welcome,
        files: ByPath,
    ) -> Incoming {
        Incoming {
            memory: Ahead::new(inbound, welcome.keeps_memory),
            tasks: NewTasks { files, pids: BTreeMap::new(), tracees: BTreeMap::new() },
            link,
            late,
            memory_holder: None,
            is_back: false,
            left_at_home: Arc::default(),
            in_use: BTreeMap::new(),
            announced: Vec::new(),
            root: welcome.setup.root,
            token: welcome.setup.token,
            prepared: BTreeMap::new(),
            as_announced: false,
        }
    }

    /// Keeps the tasks on this thread's CPU while they are filled. `None`: new threads would inherit that, or a deadline
    /// needs all CPUs (sched(7)).
    pub fn same_cpu(&self, images: &[ProcessImage], pids: impl Iterator<Item = i32>) -> Option<SameCpu> {
        let is_plain =
            |image: &ProcessImage| matches!(&image.threads[..], [one] if !sched::is_deadline(&one.sched));
        (self.late.pages.is_empty() && images.iter().all(is_plain)).then(|| SameCpu::of(pids))
    }

    /// How a process is related at home.
    pub fn ids_of(&self, image: &ProcessImage) -> ProcessIds {
        let ppid = if image.pid == self.root.pid { self.root.ppid } else { image.ppid };
        ProcessIds { pid: image.pid, ppid, pgid: image.pgid, sid: image.sid }
    }

    /// Places rounds until the image comes. Returns the reader at the beginning of the image. `kept`: memory
    /// of the guest that comes. `holder_pid`: a PID for the task that is to hold the memory later.
    pub fn receive(
        &mut self,
        sandbox: &mut Sandbox,
        arrivals: &Arrivals,
        mut kept: Option<RetainedMemory>,
        holder_pid: i32,
    ) -> anyhow::Result<ImageReader> {
        const LOOK_EVERY: std::time::Duration = std::time::Duration::from_millis(20);
        loop {
            let arrival = arrivals.next(LOOK_EVERY);
            anyhow::ensure!(!self.memory.pages.inbound.intake.is_full(), NO_ROOM);
            match arrival.context("receiving memory")? {
                Arrival::Whole(Piece::Family(announced)) if self.tasks.pids.is_empty() => match kept.take() {
                    Some(kept) => {
                        self.take_up(sandbox, kept, &announced).context("taking up what was kept")?
                    }
                    None => {
                        let pids = sandbox.expect(&announced).context("starting the guests' processes")?;
                        self.tasks.pids = announced.iter().map(|ids| ids.pid).zip(pids).collect();
                        self.announced = announced;
                    }
                },
                Arrival::Whole(Piece::Family(_)) => bail!("the processes have been named twice"),
                Arrival::Of(pid, told) => {
                    self.keep(sandbox, pid, &told, holder_pid);
                    let maps = matches!(told, MemoryChange::Mappings(_));
                    if matches!(told, MemoryChange::Anew) {
                        self.prepared.entry(pid).or_default().opened.forget_program();
                    }
                    let before = self.tasks.pids.get(&pid).copied();
                    self.memory.place(&mut self.tasks, pid, told).context("placing memory ahead")?;
                    if let Some((old, &new)) = before.zip(self.tasks.pids.get(&pid)).filter(|_| maps) {
                        sandbox.replace_guest(old, new);
                    }
                    if maps && let Some(ranges) = self.in_use.remove(&pid) {
                        self.open_ahead(sandbox, pid, &ranges);
                    }
                }
                Arrival::Whole(Piece::Sync(round)) => self.end_of_round(round)?,
                Arrival::Whole(Piece::Files(ahead)) if self.prepared.len() < MAX_FOLLOWED => {
                    self.prepared.entry(ahead.pid).or_default().opened.expect(ahead)
                }
                Arrival::Whole(Piece::Files(_)) => bail!("the files of too many processes have come"),
                Arrival::Whole(Piece::AsAnnounced { stays }) => {
                    self.prepare_tasks(sandbox, stays).context("readying a guest")?
                }
                Arrival::Whole(Piece::Alone(pid, ranges)) => {
                    self.prepare_lone_task(sandbox, pid, ranges).context("readying a guest")?
                }
                Arrival::Whole(Piece::Outline(pid, outline)) => {
                    self.prepare_by_outline(sandbox, pid, outline).context("readying a guest")?
                }
                Arrival::Whole(Piece::Later(pid, pages)) if pages.is_empty() => self.memory.disarm(pid),
                Arrival::Whole(Piece::Later(pid, pages)) => drop(self.late.pages.insert(pid, pages)),
                Arrival::Whole(Piece::InUse(pid, ranges)) => drop(self.in_use.insert(pid, ranges)),
                // No round has come, so nobody has taken the retained memory up.
                Arrival::Image(_) if kept.is_some() => bail!("it comes without its memory"),
                Arrival::Image(reader) => return Ok(reader),
                // The reading thread reports an error if the source stays silent.
                Arrival::Nothing | Arrival::Whole(Piece::Round(_) | Piece::Image) => {}
            }
        }
    }

    /// Ends a round: waits for its pages, drops pages that the processes do not have any more, and tells the source.
    fn end_of_round(&mut self, round: u32) -> anyhow::Result<()> {
        let Ahead { prefills, pages, .. } = &mut self.memory;
        pages.sync(round)?;
        pages.await_all(STEP_LIMIT)?;
        for (pid, tracee) in &mut self.tasks.tracees {
            if let Some(prefill) = prefills.get(pid) {
                prefill.lock().drop_stale(tracee).context("dropping pages")?;
            }
        }
        Ok(pages.tell_placed(&self.link.0, self.link.1)?)
    }

    /// Opens the files of the process while it still runs at its source, and reads what it uses of mapped
    /// files. Its memory comes meanwhile. The files are opened first, because opening a file drops its cached
    /// pages if it was changed lately.
    fn open_ahead(&mut self, sandbox: &mut Sandbox, pid: i32, in_use: &[(u64, u64)]) {
        let Some(tracee) = self.tasks.tracees.get_mut(&pid) else { return };
        let prepared = self.prepared.entry(pid).or_default();
        let vmas = self.memory.prefills.get(&pid).map(|prefill| prefill.lock().vmas().to_vec());
        if let Err(error) = prepared.opened.open(sandbox, tracee, &vmas.unwrap_or_default(), self.is_back) {
            tracing::debug!(error = format!("{error:#}"), "its files are opened when it stands");
        }
        prepared.directory = enter_directory(tracee, pid, &self.token).ok();
        in_use::read_ahead(tracee.pid(), in_use);
    }

    /// Lets the tasks return to their program, where they are told what they have.
    pub fn let_run(&mut self, images: &[ProcessImage], makes_children: bool) -> anyhow::Result<()> {
        for (pid, mut tracee) in std::mem::take(&mut self.tasks.tracees) {
            if let Some(parent) = images.iter().find(|image| image.pid == pid && makes_children) {
                let inherits_memory = |child: &&ProcessImage| {
                    !self.tasks.pids.contains_key(&child.pid) && InheritedMemory::is_for(child, parent)
                };
                let inheritors: Vec<i32> =
                    images.iter().filter(inherits_memory).map(|child| child.pid).collect();
                self.memory
                    .before_forks(pid, &mut tracee, &inheritors)
                    .context("readying a guest's process")?;
            }
            tracee.thaw().context("readying a guest's process")?;
        }
        Ok(())
    }
}
