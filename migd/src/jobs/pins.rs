//! Pins processes, and whole jobs with the programs that they will start.

use super::Jobs;

/// The processes and jobs whose pins a command has changed.
#[derive(Debug, Default)]
pub struct Changed {
    pids: Vec<i32>,
    jobs: Vec<u64>,
}

impl Jobs {
    /// Pins or unpins processes, and with `whole` their jobs.
    pub fn set_pins(&mut self, pids: &[i32], whole: bool, locked: bool) -> Changed {
        let mut changed = Changed::default();
        for pid in pids {
            let Some(kept) = self.processes.get_mut(pid).map(|process| &mut process.kept) else { continue };
            if std::mem::replace(&mut kept.locked, locked) != locked {
                changed.pids.push(*pid);
            }
            if let Some(job) = self.jobs.get_mut(&kept.job).filter(|job| whole && job.spec.locked != locked) {
                job.spec.locked = locked;
                changed.jobs.push(job.number);
            }
        }
        self.changed = true;
        changed
    }

    /// Undoes the pinning of `pids`, also for the processes that have inherited it since.
    pub fn take_pins_back(&mut self, pids: &[i32], changed: &Changed) {
        for job in self.jobs.values_mut().filter(|job| changed.jobs.contains(&job.number)) {
            job.spec.locked = false;
        }
        for kept in self.processes.values_mut().map(|process| &mut process.kept) {
            let has_inherited = changed.jobs.contains(&kept.job) && !pids.contains(&kept.pid);
            kept.locked &= !has_inherited && !changed.pids.contains(&kept.pid);
        }
        self.changed = true;
    }
}
