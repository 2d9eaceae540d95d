//! The steps that a job's script has started, in a file of its scratch folder.
//!
//! It gives each step its number, and lets steps that run side by side take different CPUs. The file is open and locked only for a
//! moment, so that it does not tie the job to its node. If it cannot be used, each step is the first one.

use super::layout::{self, Demand, Part};
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Pid;
use queue_api::Share;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How often a step that waits for CPUs looks again.
const PERIOD: Duration = Duration::from_millis(100);

#[derive(Debug, Default, Serialize, Deserialize)]
struct Contents {
    next: u32,
    /// For each part of a step: the PID of its command, its share, and its CPUs.
    running: Vec<(u32, usize, u32)>,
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
        contents.running.retain(|(pid, ..)| nix::sys::signal::kill(Pid::from_raw(*pid as i32), None).is_ok());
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
        waits: bool,
    ) -> Result<(u32, Vec<Part>), String> {
        loop {
            let entered = self.change(|contents| {
                let of_share =
                    |share| contents.running.iter().filter(|it| it.1 == share).map(|it| it.2).sum();
                let taken: Vec<u32> = (0..shares.len()).map(of_share).collect();
                let parts = layout::lay_out(shares, demand, &taken)?;
                let is_free = |part: &Part| {
                    taken[part.share] == 0 || taken[part.share] + part.cpus <= shares[part.share].cpus
                };
                if waits && !parts.iter().all(is_free) {
                    return Ok(None);
                }
                contents.running.extend(parts.iter().map(|part| (std::process::id(), part.share, part.cpus)));
                let id = contents.next.max(self.first);
                contents.next = id.saturating_add(1);
                Ok::<_, String>(Some((id, parts)))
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
            self.change(|contents| contents.running.retain(|(pid, ..)| *pid != std::process::id()));
        }
    }
}
