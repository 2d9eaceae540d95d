//! The steps that a job's script has started, in a file of its `TMPDIR`.
//!
//! It gives each step its number, and lets steps that run side by side take different CPUs. The file is open and locked only for a
//! moment, so that it does not tie the job to its node. If it cannot be used, each step is the first one.

use super::layout::{self, Part, Wishes};
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::{Pid, getuid};
use queue_api::Share;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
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
    path: PathBuf,
    is_entered: bool,
}

impl Ledger {
    /// That of the task with this own number.
    pub fn of(number: u64) -> Ledger {
        Ledger { path: std::env::temp_dir().join(format!(".mosq-steps-{number}")), is_entered: false }
    }

    fn open(&self) -> Option<Flock<File>> {
        let flags = nix::libc::O_NOFOLLOW | nix::libc::O_CREAT;
        let file =
            File::options().read(true).write(true).mode(0o600).custom_flags(flags).open(&self.path).ok()?;
        // `TMPDIR` may be everybody's.
        file.metadata().ok().filter(|it| it.is_file() && it.uid() == getuid().as_raw() && it.nlink() == 1)?;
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
        wishes: &Wishes,
        waits: bool,
    ) -> Result<(u32, Vec<Part>), String> {
        loop {
            let entered = self.change(|contents| {
                let of_share =
                    |share| contents.running.iter().filter(|it| it.1 == share).map(|it| it.2).sum();
                let taken: Vec<u32> = (0..shares.len()).map(of_share).collect();
                let parts = layout::lay_out(shares, wishes, &taken)?;
                let is_free = |part: &Part| {
                    taken[part.share] == 0 || taken[part.share] + part.cpus <= shares[part.share].cpus
                };
                if waits && !parts.iter().all(is_free) {
                    return Ok(None);
                }
                contents.running.extend(parts.iter().map(|part| (std::process::id(), part.share, part.cpus)));
                contents.next += 1;
                Ok::<_, String>(Some((contents.next - 1, parts)))
            });
            if let Some(step) = entered? {
                self.is_entered = true;
                return Ok(step);
            }
            std::thread::sleep(PERIOD);
        }
    }

    /// Removes the file, at the end of a job that has no `TMPDIR` of its own.
    pub fn remove(self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if self.is_entered {
            self.change(|contents| contents.running.retain(|(pid, ..)| *pid != std::process::id()));
        }
    }
}
