//! The guests of a sandbox, as the shepherd's main thread has them. Only this thread freezes them.

mod ancestors;
pub mod appearances;
mod local_children;
mod signals;
mod stat_cache;
pub mod stops;
mod waiting_writers;

use super::Stay;
use crate::sandbox::Sandbox;
use crate::syscalls::hooks::FrozenCall;
use crate::syscalls::{Supervisor, freezing, vfork};
use appearances::KnownAppearance;
use checkpoint::dump::tree::FrozenTree;
use checkpoint::live;
use checkpoint::tracee::{Pause, Tracee, TraceeError};
use linux::fd::events_now;
use linux::userfaultfd::Tracking;
use local_children::LocalChild;
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use stops::Stop;
use wire::control::HostEvent;
use wire::session::{ToHome, Welcome};

/// Most attempts to freeze all guests at the same time.
const FREEZE_ROUNDS: u32 = 20;

/// A process of the subtree that runs here.
pub struct Guest {
    /// The guest's PID on this node.
    pub pid: i32,
    /// The guest's PID in its own namespace, the same as at home.
    pub inside: i32,
    /// Becomes readable when the guest has ended.
    pub pidfd: OwnedFd,
    /// The guest's parent is not of the subtree, so the sandbox's PID 1 reports what happens to it.
    pub top: bool,
    /// The guest was forked here, and home has made a deputy for it; or it runs another program than its deputy.
    pub forked: bool,
    /// The guest's parent in the sandbox, and the CPU time that home was told last.
    pub parent: i32,
    pub cpu_ms: u64,
    /// Home has had it killed.
    pub is_killed: bool,
    pub stop: Stop,
    /// Tracks the guest's writes to memory that home has retained.
    pub tracking: Option<Tracking>,
}

impl Guest {
    /// A guest for which home has just made a deputy. That runs, so home is still to hear of a stop.
    pub fn forked(pid: i32, inside: i32, pidfd: OwnedFd) -> Guest {
        let (top, forked, is_killed, stop) = (false, true, false, Stop::known_at_home(None));
        Guest { pid, inside, pidfd, top, forked, parent: 0, cpu_ms: 0, is_killed, stop, tracking: None }
    }
}

pub struct Guests {
    pub stay: Arc<Stay>,
    pub welcome: Option<Welcome>,
    pub sandbox: Option<Sandbox>,
    /// The guests that run here and that home knows, parents first.
    pub known: Vec<Guest>,
    /// The other guests, by their PIDs on this node.
    local_children: HashMap<i32, LocalChild>,
    /// Local children for which home has made deputies, by their PIDs there. They are taken in when no move is under way.
    pub new_deputies: Vec<i32>,
    /// The appearances that home knows, by PIDs on this node.
    pub appearances: HashMap<i32, KnownAppearance>,
    /// Is closed when these have been sent.
    pub telling: Option<std::sync::mpsc::Receiver<()>>,
    /// Process group and session at home of each process that came, zombies included.
    pub relations: HashMap<i32, (i32, i32)>,
    /// See [`wire::session::ToHost::OuterPids`].
    pub outer_pids: HashMap<i32, i32>,
    /// The supervisors of the guests that have come. Their descendants have the same.
    pub supervisors: Vec<Supervisor>,
    /// A guest is in a Landlock domain at home.
    pub has_confined: bool,
    pub pause: Pause,
    /// A checkpoint is being taken, so no guest may be frozen for anything else.
    pub is_checkpointing: bool,
    /// The number of the last [`wire::session::ToHost::AskStops`].
    pub stops_asked: u64,
}

impl Guests {
    /// No guests so far.
    pub fn new(stay: Arc<Stay>) -> Guests {
        Guests {
            stay,
            welcome: None,
            sandbox: None,
            known: Vec::new(),
            local_children: HashMap::new(),
            new_deputies: Vec::new(),
            appearances: HashMap::new(),
            telling: None,
            relations: HashMap::new(),
            outer_pids: HashMap::new(),
            supervisors: Vec::new(),
            has_confined: false,
            pause: Pause::default(),
            is_checkpointing: false,
            stops_asked: 0,
        }
    }

    /// The process that home has announced, unless it has ended.
    pub fn first(&self) -> Option<&Guest> {
        self.known
            .iter()
            .find(|guest| self.welcome.as_ref().is_some_and(|welcome| welcome.setup.root.pid == guest.inside))
    }

    /// The PIDs on this node of all living guests, parents first.
    pub fn pids(&self) -> Vec<i32> {
        self.known
            .iter()
            .map(|guest| guest.pid)
            .chain(self.local_children().into_iter().map(|found| found.pid))
            .collect()
    }

    /// Makes a call by its frozen thread. If that is not possible now, the supervisor asks again.
    pub fn make_frozen_call(&self, wanted: &dyn FrozenCall) {
        if let Some(call) = wanted.waiting().filter(|_| self.may_act()) {
            match self.act_in(linux::proc::process_of(call.tid), |tracee| wanted.make(tracee)) {
                Ok(true) | Err(TraceeError::Died { .. }) => {}
                _ => self.stay.tell(&ToHome::Retreat { reason: wanted.name().into() }),
            }
        }
    }

    /// Pauses these guests, and those threads of theirs that could not be held before.
    pub fn pause(&mut self, pids: &[i32]) {
        self.stay.freezing.store(true, Ordering::Release);
        freezing::pause(&mut self.pause, pids, self.supervisors.iter());
        self.stay.thawed();
    }

    /// Pauses all guests, so that none of them touches its memory.
    pub fn pause_firmly(&mut self) {
        self.pause.make_firm();
        loop {
            // A freeze waits for the parent of such a child, and the parent for the child's next program.
            let mut pids = self.stay.all_guests();
            pids.retain(|&pid| !vfork::holds_its_parent(pid));
            self.pause(&pids);
            let is_held = |pid: &i32| pids.contains(pid) || vfork::holds_its_parent(*pid);
            if !self.pause.is_due() && self.stay.all_guests().iter().all(is_held) {
                return;
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    pub fn take_in_deputies(&mut self) {
        let deputies = std::mem::take(&mut self.new_deputies);
        if !deputies.is_empty() {
            self.have_deputies(&deputies);
        }
    }

    pub fn tell_daemon(&self, state: &str) {
        let Some(welcome) = &self.welcome else { return };
        let of_root = self.first();
        let others = self.known.iter().filter(|guest| guest.inside != welcome.setup.root.pid);
        let at_home =
            |inside| if welcome.has_own_pids { self.outer_pids.get(&inside).copied() } else { Some(inside) };
        self.stay.daemon.send(&HostEvent::Guest {
            home_pid: welcome.pid,
            home: welcome.home.clone(),
            pid: of_root.map(|guest| guest.pid),
            uid: welcome.uid,
            state: state.into(),
            command: welcome.command.clone(),
            others: others.filter_map(|guest| Some((at_home(guest.inside)?, guest.pid))).collect(),
        });
    }

    pub fn ended_children(&self) -> Vec<(i32, i32)> {
        let children = self.known.iter().filter(|guest| !guest.top);
        let ended =
            children.filter(|guest| events_now(guest.pidfd.as_fd(), libc::POLLIN as u16).unwrap_or(0) != 0);
        ended.map(|guest| (guest.pid, guest.inside)).collect()
    }

    /// Freezes all guests, whatever calls they wait in.
    pub fn freeze_all(&self) -> Result<FrozenTree, TraceeError> {
        self.stay.freezing.store(true, Ordering::Release);
        let mut rounds = 0..FREEZE_ROUNDS;
        let result = loop {
            let pids: Vec<i32> = self.known.iter().map(|guest| guest.pid).chain(self.orphans()).collect();
            let tree = FrozenTree::freeze_with(&pids, &mut |pid| self.freeze_one(pid));
            let Ok(mut tree) = tree else { break tree };
            tree.own_all_pipes();
            // A process whose parent has ended meanwhile is found by the next look.
            if self.local_children().iter().all(|found| tree.live_tid_of(found.pid).is_some()) {
                break Ok(tree);
            }
            if rounds.next().is_none() {
                let pid = pids.first().copied().unwrap_or(0);
                break Err(TraceeError::Unfit {
                    pid,
                    what: "its descendants lose their parents all the time",
                });
            }
            if let Err(error) = tree.thaw() {
                break Err(error);
            }
        };
        if result.is_err() {
            self.stay.freezing.store(false, Ordering::Release);
        }
        result
    }

    /// Freezes one guest by its supervisor, which alone can let go a call that waits in the guest's filter.
    fn freeze_one(&self, pid: i32) -> Result<Tracee, TraceeError> {
        self.stop_writers(pid);
        // A writer that had the lock a moment ago may have passed it on, or not have asked home yet.
        freezing::freeze(pid, self.supervisors.iter(), &|| self.stop_writers(pid))
    }

    /// Freezes one guest, acts in it with a stub, and lets it run on. The other guests notice nothing.
    pub fn act_in<T>(
        &self,
        pid: i32,
        act: impl FnOnce(&mut Tracee) -> Result<T, TraceeError>,
    ) -> Result<T, TraceeError> {
        self.stay.frozen_alone.store(pid, Ordering::Release);
        let done = self.freeze_one(pid).and_then(|mut tracee| {
            let done = tracee.install_stub(&[]).and_then(|()| act(&mut tracee));
            tracee.thaw().and(done)
        });
        self.stay.frozen_alone.store(0, Ordering::Release);
        checkpoint::tracee::let_late_go();
        done
    }

    /// Whether no move, checkpoint or pause is in the way of [`Self::act_in`].
    pub fn may_act(&self) -> bool {
        !(self.stay.leaving.load(Ordering::Acquire)
            || self.stay.lacks_memory.load(Ordering::Acquire)
            || self.is_checkpointing
            || !self.pause.is_empty())
    }

    /// Stops tracking what the guests write: nobody needs to know it any more.
    pub fn forget_writes(&mut self) {
        for guest in &mut self.known {
            let (pid, Some(tracking)) = (guest.pid, guest.tracking.take()) else { continue };
            // A thread disarms the pages bit by bit beside the guest. Without a thread, closing the
            // descriptor does it in one go.
            let disarm = move || live::disarm(pid, tracking);
            if let Err(error) = linux::threads::spawn("disarm", disarm) {
                tracing::debug!(%error, "tracking ends in one go");
            }
        }
    }
}
