//! What a host knows of home's machine, and what it changes in guests so that they find the same conditions as there.

use super::messages::HomeMachine;
use super::shield::Shield;
use super::uname;
use crate::syscalls::policy::Differences;
use api::Blocker;
use checkpoint::image::ProcessImage;
use machine::core_files::{self, CoreFilters, CorePattern};

/// Home's machine, and the changes that the guests of this stay have got.
#[derive(Debug, Default)]
pub struct Adaptation {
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
