//! The steps that a job's script has started, in a file of its scratch folder.
//!
//! It gives each step its number, and lets steps that run side by side take different CPUs and GPUs. The file is open and locked only for a
//! moment, so that it does not tie the job to its node. If it cannot be used, each step is the first one.

use super::gpus::{self, StepError, Taken};
use super::layout::{Demand, Part};
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Pid;
use queue_api::Share;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a step that waits for CPUs or GPUs looks again.
const PERIOD: Duration = Duration::from_millis(100);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Contents {
    next: u32,
    running: Vec<Claim>,
}

/// What one part of a step has taken.
#[derive(Debug, Serialize, Deserialize)]
struct Claim {
    /// That of the step's command.
    pid: u32,
    share: usize,
    cpus: u32,
    #[serde(default)]
    gpus: Vec<u32>,
}

impl Claim {
    fn of(part: &Part) -> Claim {
        let gpus = if part.gpus.are_claimed { part.gpus.places.clone() } else { Vec::new() };
        Claim { pid: std::process::id(), share: part.share, cpus: part.cpus, gpus }
    }
}

/// What a step waits for if other steps have taken it.
#[derive(Debug, Clone, Copy)]
pub struct Waits {
    pub for_cpus: bool,
    pub for_gpus: bool,
}

pub struct Ledger {
    path: Option<PathBuf>,
    /// The least number that a step gets.
    first: u32,
    is_entered: bool,
}

impl Ledger {
    /// That in a scratch folder. `outer`: the step in which the caller runs, which may be in another ledger.
    pub fn new(folder: Option<&Path>, outer: Option<u32>) -> Ledger {
        let first = outer.map_or(0, |id| id.saturating_add(1));
        Ledger { path: folder.map(|folder| folder.join(".mosq-steps")), first, is_entered: false }
    }

    fn open(&self) -> Option<Flock<File>> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(self.path.as_ref()?)
            .ok()?;
        Flock::lock(file, FlockArg::LockExclusive).ok()
    }

    fn change<T>(&self, change: impl FnOnce(&mut Contents) -> T) -> T {
        let (mut file, mut bytes) = (self.open(), Vec::new());
        file.iter_mut().for_each(|file| drop(file.read_to_end(&mut bytes)));
        let mut contents: Contents = serde_json::from_slice(&bytes).unwrap_or_default();
        contents
            .running
            .retain(|claim| nix::sys::signal::kill(Pid::from_raw(claim.pid as i32), None).is_ok());
        let result = change(&mut contents);
        if let Some((file, new)) = file.zip(serde_json::to_vec(&contents).ok().filter(|new| *new != bytes)) {
            let _ = file.write_all_at(&new, 0).and_then(|()| file.set_len(new.len() as u64));
        }
        result
    }

    /// Lays a step out and notes it, until the ledger is dropped. Returns its number and its parts.
    pub fn enter(
        &mut self,
        shares: &[Share],
        demand: &Demand,
        waits: Waits,
    ) -> Result<(u32, Vec<Part>), StepError> {
        loop {
            let entered = self.change(|contents| {
                let mut taken = vec![Taken::default(); shares.len()];
                for claim in contents.running.iter().filter(|claim| claim.share < shares.len()) {
                    taken[claim.share].cpus += claim.cpus;
                    taken[claim.share].gpus.extend(&claim.gpus);
                }
                let parts = gpus::lay_out(shares, demand, &taken)?;
                let claims = Vec::from_iter(parts.iter().map(Claim::of));
                let must_wait = |claim: &Claim| {
                    let Taken { cpus, gpus } = &taken[claim.share];
                    (waits.for_cpus && *cpus > 0 && cpus + claim.cpus > shares[claim.share].cpus)
                        || (waits.for_gpus && claim.gpus.iter().any(|place| gpus.contains(place)))
                };
                if claims.iter().any(must_wait) {
                    return Ok(None);
                }
                contents.running.extend(claims);
                let id = contents.next.max(self.first);
                contents.next = id.saturating_add(1);
                Ok::<_, StepError>(Some((id, parts)))
            });
            if let Some(step) = entered? {
                self.is_entered = true;
                return Ok(step);
            }
            std::thread::sleep(PERIOD);
        }
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if self.is_entered {
            self.change(|contents| contents.running.retain(|claim| claim.pid != std::process::id()));
        }
    }
}
