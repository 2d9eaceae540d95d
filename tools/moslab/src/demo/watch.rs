//! Watches node 1's daemon while the jobs run: the node of each process, and every migration.

use crate::daemon;
use api::{MigrationInfo, ProcessInfo};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Interval between two requests to the daemon.
const INTERVAL: Duration = Duration::from_millis(150);

/// All processes and migrations seen so far.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// Processes by their PID at home. An ended process is as it was last seen.
    pub processes: BTreeMap<i32, ProcessInfo>,
    /// Migrations by number, as last seen.
    pub migrations: BTreeMap<u64, MigrationInfo>,
}

impl Seen {
    /// The process of a job.
    pub fn job(&self, name: &str) -> Option<&ProcessInfo> {
        self.processes.values().find(|process| process.job == name)
    }

    /// A job's migrations that succeeded, in order.
    pub fn moves(&self, job: &str) -> Vec<&MigrationInfo> {
        let Some(process) = self.job(job) else { return Vec::new() };
        self.migrations.values().filter(|m| m.pid == process.pid && m.phase == "done").collect()
    }

    /// Whether a user has moved the job with `migrate`.
    pub fn moved_by_hand(&self, job: &str) -> bool {
        self.moves(job).iter().any(|m| m.cause == "user")
    }

    /// The nodes on which a job was, home first.
    pub fn visited(&self, job: &str) -> Vec<String> {
        let Some(process) = self.job(job) else { return Vec::new() };
        let mut nodes = vec![process.home.clone()];
        nodes.extend(self.moves(job).into_iter().map(|m| m.to.clone()));
        nodes
    }

    /// Nodes to which the balancer has moved a process by itself.
    pub fn balanced_to(&self) -> BTreeSet<String> {
        let by_itself =
            |m: &&MigrationInfo| m.phase == "done" && ["balancer", "placement"].contains(&&*m.cause);
        self.migrations.values().filter(by_itself).map(|m| m.to.clone()).collect()
    }
}

/// A thread that keeps [`Seen`] up to date until this value is dropped.
#[derive(Debug)]
pub struct Watch {
    init: i32,
    seen: Mutex<Seen>,
}

impl Watch {
    /// Starts watching the node with this PID 1.
    pub fn start(init: i32) -> Arc<Watch> {
        let watch = Arc::new(Watch { init, seen: Mutex::default() });
        let weak = Arc::downgrade(&watch);
        std::thread::spawn(move || {
            while weak.upgrade().map(|watch| watch.look_now()).is_some() {
                std::thread::sleep(INTERVAL);
            }
        });
        watch
    }

    /// Everything that has been seen so far.
    pub fn seen(&self) -> Seen {
        self.seen.lock().clone()
    }

    /// Asks the daemon at once, and returns everything that has been seen.
    pub fn look_now(&self) -> Seen {
        // A daemon that is busy or restarting answers the next time.
        if let Ok(snapshot) = daemon::snapshot(self.init) {
            let mut seen = self.seen.lock();
            seen.processes.extend(snapshot.processes.into_iter().map(|process| (process.pid, process)));
            seen.migrations.extend(snapshot.migrations.into_iter().map(|moved| (moved.id, moved)));
        }
        self.seen()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visits_are_home_and_every_successful_move() {
        let mut seen = Seen::default();
        let process =
            ProcessInfo { pid: 7, job: "data".into(), home: "node1".into(), ..ProcessInfo::default() };
        seen.processes.insert(7, process);
        let moved = |id, to: &str, phase: &str, cause: &str| MigrationInfo {
            id,
            pid: 7,
            to: to.into(),
            phase: phase.into(),
            cause: cause.into(),
            ..MigrationInfo::default()
        };
        for m in [moved(1, "node2", "done", "balancer"), moved(2, "node3", "failed", "user")] {
            seen.migrations.insert(m.id, m);
        }
        seen.migrations.insert(3, moved(3, "node1", "done", "user"));
        assert_eq!(seen.visited("data"), ["node1", "node2", "node1"]);
        assert_eq!(Vec::from_iter(seen.balanced_to()), ["node2"]);
    }
}
