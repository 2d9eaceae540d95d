//! What a run shares with its steps: the control group, the scratch folder, the ranks, and the variables that they all get.

use super::Launcher;
use super::escapees::Tag;
use super::files::Scratch;
use super::gpus::RunGpus;
use super::group::Group;
use crate::link::Work;
use checkpoint::cli::handover::restorers;
use queue_api::variables::Variables;
use queue_api::{Exit, Share, StepEntry, Text, journal};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

/// What a run has in common with its steps.
pub struct Place {
    /// Its processes have been told to end, and its run takes no further order.
    pub is_in_grace: Cell<bool>,
    pub work: Rc<Work>,
    pub group: Group,
    pub tag: Tag,
    /// The run's first process, as long as it has not been waited for.
    pub first: Cell<Option<i32>>,
    pub gpus: RefCell<RunGpus>,
    pub scratch: Scratch,
    pub steps: Steps,
    /// See [`crate::link::Processes`].
    pub port: Option<u16>,
}

/// The variables that the launcher gives to all processes of a share.
pub fn own_variables(scratch: &Scratch, share: &Share) -> Vec<Text> {
    let list = |numbers: &Vec<u32>| numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let name = |kind: &str| kind.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_").to_uppercase();
    let counted =
        share.counted.iter().map(|(kind, numbers)| format!("MOSQ_RESOURCE_{}={}", name(kind), list(numbers)));
    counted
        .map(Text::from)
        .chain(["TMPDIR", journal::FOLDER].map(|name| {
            Text([name.as_bytes(), b"=", scratch.folder.as_os_str().as_encoded_bytes()].concat())
        }))
        .collect()
}

/// The variable that a process has unless its user has set it. A quota does not show in the number of CPUs, so libraries would start a
/// thread for each of the node's. OpenMP, OpenBLAS, MKL and nproc(1) read this one.
pub fn threads_variable(share: &Share) -> Text {
    format!("OMP_NUM_THREADS={}", share.cpus.max(1)).into()
}

impl Place {
    /// All processes of the run, also those that have left its group.
    pub fn processes(&self) -> BTreeSet<i32> {
        let mut all = self.tag.family(self.first.get().into_iter().chain(self.steps.leaders()));
        all.retain(|pid| checkpoint::inspect::tree::lives(*pid));
        all.extend(self.group.members());
        all
    }

    /// Signals each process once. A restorer would pass the signal on to the job's first process, which has got it too.
    pub fn signal_all(&self, signal: i32) {
        let restorers = Vec::from_iter(self.first.get().into_iter().flat_map(restorers));
        let all = self.processes().into_iter().filter(|pid| !restorers.contains(pid));
        all.for_each(|pid| _ = linux::wait::kill(pid, signal));
    }

    /// The bytes of memory that the run's orphans and their descendants have outside of its group.
    pub fn memory_outside(&self) -> u64 {
        let family = self.tag.family([]);
        let members = if family.is_empty() { Vec::new() } else { self.group.members() };
        let outside = family
            .into_iter()
            .filter(|pid| !members.contains(pid))
            .flat_map(linux::proc::status::Status::read);
        outside.flat_map(|status| status.numbers("RssAnon")).map(|kib| u64::from(kib) << 10).sum()
    }

    /// The variables that select GPUs for a process of a share: those at these places of the share, or else all.
    pub fn gpu_variables(&self, launcher: &Launcher, share: &Share, places: Option<&[u32]>) -> Vec<Text> {
        let mut all = Variables::default();
        if let Some(selector) = self.gpus.borrow().selector(&launcher.gpus()) {
            let is_guest = share.node != launcher.node;
            selector.select(if is_guest { Some(&[]) } else { places }, &mut all);
        }
        all.0
    }

    /// What is new in the run's journal.
    pub fn new_steps(&self) -> Option<Vec<StepEntry>> {
        let mut offset = self.steps.read.get();
        let news = journal::read(&self.scratch.folder, self.work.owner.uid, &mut offset);
        self.steps.read.set(offset);
        (!news.is_empty()).then_some(news)
    }

    /// All of it, as the server may have missed news.
    pub fn all_steps(&self) -> Vec<StepEntry> {
        journal::read(&self.scratch.folder, self.work.owner.uid, &mut 0)
    }
}

/// The ranks that a launcher has started in one run, and how far it knows the steps that the run has begun.
#[derive(Default)]
pub struct Steps {
    pub leaders: RefCell<BTreeSet<i32>>,
    pub last_exit: Cell<Option<Exit>>,
    /// How much of the journal has been read.
    read: Cell<usize>,
}

impl Steps {
    /// The ranks that run.
    pub fn leaders(&self) -> Vec<i32> {
        self.leaders.borrow().iter().copied().collect()
    }

    /// Kills the ranks, also those that have not entered the run's group yet.
    pub fn kill(&self) {
        self.leaders().into_iter().for_each(|pid| _ = linux::wait::kill(pid, libc::SIGKILL));
    }

    /// Signals the process groups of those among these ranks that run.
    pub fn signal(&self, pids: &[i32], signal: i32) {
        for pid in pids.iter().filter(|pid| self.leaders.borrow().contains(pid)) {
            // It may not lead its group yet.
            let _ = linux::wait::kill(-pid, signal).or_else(|_| linux::wait::kill(*pid, signal));
        }
    }
}
