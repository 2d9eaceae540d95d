//! What a host knows of home's machine, and what it changes in guests so that they find the same conditions as there.

use super::shield::Shield;
use crate::machine;
use crate::machine::core_files::{self, CoreFilters, CorePattern};
use crate::messages::control::TargetNode;
use crate::syscalls::uname;
use api::Blocker;
use checkpoint::image::ProcessImage;
use linux::proc::status::Stat;
use linux::time_namespace::Offsets;
use serde::{Deserialize, Serialize};

/// Facts that home tells before each move.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HomeMachine {
    /// See [`TargetNode`].
    users: Vec<u32>,
    strangers: Vec<u32>,
    /// See [`uname::kernel`].
    kernel: [Vec<u8>; 2],
    cores: CorePattern,
    /// See [`machine::possible_cpus`].
    pub(super) cpus: usize,
    /// How much later than home's shepherd the job sees each start time, as it has other clocks, ticks.
    pub(super) ticks_ahead: i64,
    /// The job has a controlling terminal that home cannot open for it.
    pub(super) has_nameless_terminal: bool,
    /// See [`linux::process_vm::only_tracers_force`].
    pub(super) only_tracers_force: bool,
}

impl HomeMachine {
    /// This machine, for the process `pid` on its way to `node`.
    pub fn of(pid: i32, node: &TargetNode) -> HomeMachine {
        let offset_ns = |pid| Offsets::of(pid).unwrap_or_default().boottime_ns;
        let has_terminal = Stat::read(pid).is_ok_and(|stat| stat.number(7) != Some(0));
        HomeMachine {
            users: node.users.clone(),
            strangers: node.strangers.clone(),
            kernel: uname::kernel(),
            cores: CorePattern::here(),
            cpus: machine::possible_cpus(),
            ticks_ahead: (offset_ns(pid) - offset_ns(std::process::id() as i32)) / 10_000_000,
            has_nameless_terminal: has_terminal && linux::pty::controlling(pid).is_none(),
            only_tracers_force: linux::process_vm::only_tracers_force(),
        }
    }
}

/// The differences between this host and home for which further calls are told.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Differences {
    /// uname(2) has another answer here.
    pub kernel: bool,
    /// Guests have the capability of [`super::shield`].
    pub capabilities: bool,
    /// This kernel cannot write home's core files.
    pub cores: bool,
}

/// Home's machine, and the changes that the guests of this stay have got.
#[derive(Debug, Default)]
pub(super) struct Adaptation {
    pub home: HomeMachine,
    cores: CorePattern,
    filters: CoreFilters,
    shield: Shield,
}

impl Adaptation {
    pub fn to(home: HomeMachine) -> Adaptation {
        Adaptation { home, cores: CorePattern::here(), ..Adaptation::default() }
    }

    pub fn differences(&self) -> Differences {
        Differences {
            kernel: self.home.kernel != uname::kernel(),
            capabilities: !self.home.strangers.is_empty(),
            cores: self.home.cores.mismatch(&self.cores).is_some(),
        }
    }

    /// Adapts the processes that arrive. Returns the blockers that they have got since the daemons agreed on the move.
    pub fn arrive(&mut self, images: &mut [ProcessImage]) -> Vec<Blocker> {
        let mut blockers = Vec::new();
        for image in &*images {
            let (pid, uid) = (image.pid, image.creds.owner().0);
            if uid != 0 && !self.home.users.contains(&uid) {
                blockers.push(Blocker {
                    kind: "identity".into(),
                    what: format!("process {pid} has just changed its user"),
                });
            }
            let wants_cores =
                |&(resource, soft, _): &_| resource == libc::RLIMIT_CORE && core_files::are_allowed_by(soft);
            let why = self.home.cores.mismatch(&self.cores).filter(|_| image.limits.iter().any(wants_cores));
            blockers.extend(why.map(|what| Blocker { kind: core_files::KIND.into(), what }));
        }
        self.filters = CoreFilters::arrive(images, &self.cores);
        self.shield = Shield::arrive(images, &self.home.strangers);
        blockers
    }

    /// Takes the changes out of the image of a guest.
    pub fn leave(&self, image: &mut ProcessImage) {
        self.filters.leave(image);
        self.shield.leave(image);
    }

    /// The wait status of a guest for its deputy. It has the core flag only if the guest has written a core file.
    pub fn status_at_home(&self, status: i32) -> i32 {
        if self.home.cores.mismatch(&self.cores).is_some() { status & !0x80 } else { status }
    }
}
