//! Finds the processes that belong into a job's checkpoint.
//!
//! A job that has gone on from a checkpoint begins with `migckpt restore`, which waits for the restored process. For an
//! ordinary user there are two of these, and the second has made namespaces. The next restore brings its own.

use crate::preflight::is_restorer;
use checkpoint::container::find::{awaited_by, is_in_restored_container};
use checkpoint::inspect::tree;
use linux::namespaces::Namespaces;
use linux::proc::status::Status;
use linux::time_namespace::Offsets;

/// The first process of a checkpoint.
pub struct Subject {
    pub pid: i32,
    /// The namespaces that a restore gives.
    usual: Namespaces,
}

impl Subject {
    /// The subject of the job that begins with this process. `None`: it is still being restored.
    pub fn of(first: i32) -> Option<Subject> {
        let restorer = machine::process::parent(first).filter(|&parent| is_restorer(parent));
        // A checkpoint holds no container, so the namespaces of a restored one are not usual.
        let given_by = |restorer| match is_in_restored_container(restorer) {
            true => Namespaces::ours().clone(),
            false => Namespaces::of(restorer),
        };
        let usual = restorer.map_or_else(|| Namespaces::ours().clone(), given_by);
        let mut subject = Subject { pid: first, usual };
        while is_restorer(subject.pid) {
            subject = Subject { pid: awaited_by(subject.pid)?, usual: given_by(subject.pid) };
        }
        // The restorer lets the processes go one after the other. One that it has not filled yet still has its command line.
        let is_held = |pid| {
            let tracer = Status::read(pid).ok().and_then(|status| status.decimal("TracerPid"));
            tracer.is_some_and(|tracer| is_restorer(tracer as i32))
        };
        (subject.pid == first || !tree::descendants(first).into_iter().any(is_held)).then_some(subject)
    }

    /// Says which of these processes a restore would take out of its namespaces, if there is one.
    pub fn outsider(&self, pids: &[i32]) -> Option<String> {
        for &pid in pids {
            if let Some(name) = Namespaces::of(pid).differences(&self.usual).next() {
                return Some(format!("process {pid} is in another {name} namespace (a container?)"));
            }
        }
        let mut clocks = pids.iter().filter_map(|&pid| Some((pid, Offsets::of(pid).ok()?)));
        let (first, usual) = clocks.next()?;
        let (pid, _) = clocks.find(|(_, own)| *own != usual)?;
        Some(format!("the clocks of process {pid} are not those of process {first} (another time namespace)"))
    }
}
