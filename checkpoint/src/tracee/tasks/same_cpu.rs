//! Keeps a tracer and its tasks on one CPU. They wait for each other at every injected call, and waking a task on an
//! idle CPU takes several times as long as switching to it.

use super::backoff;
use super::cpus::Cpus;
use linux::sched;

/// Keeps the calling thread and some tasks on its present CPU until the drop. The tasks keep that affinity if the tracer
/// dies, so this is only for tasks that end with it. Threads and children that are made meanwhile keep it too.
pub struct SameCpu(Vec<Cpus>);

impl SameCpu {
    /// Takes the tasks with these TIDs along. Where that is not allowed, a task runs where it did.
    pub fn of(tids: impl IntoIterator<Item = i32>) -> SameCpu {
        let cpu = sched::current_cpu();
        let mut all: Vec<Cpus> = std::iter::once(0).chain(tids).map(Cpus::of).collect();
        backoff::set_shares_cpu(all.iter_mut().all(|cpus| cpus.go_to(cpu)));
        SameCpu(all)
    }
}

impl Drop for SameCpu {
    fn drop(&mut self) {
        backoff::set_shares_cpu(false);
        self.0.iter().for_each(Cpus::give_back);
    }
}
