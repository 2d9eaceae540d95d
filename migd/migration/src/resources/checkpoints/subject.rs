//! Finds the processes that belong into a job's checkpoint.
//!
//! A job that has gone on from a checkpoint begins with `migckpt restore`, which waits for the restored process. For an
//! ordinary user there are two of these, and the second has made namespaces. The next restore brings its own.

use crate::preflight::is_restorer;
use checkpoint::inspect::tree;
use linux::proc;
use linux::proc::status::Status;
use linux::time_namespace::Offsets;

/// The namespaces that a checkpoint cannot hold.
const NAMESPACES: [&str; 7] = ["mnt", "pid", "net", "ipc", "uts", "user", "cgroup"];

/// The first process of a checkpoint.
pub struct Subject {
    pub pid: i32,
    /// A process with the namespaces that a restore gives.
    outside: i32,
}

impl Subject {
    /// The subject of the job that begins with this process. `None`: it is still being restored.
    pub fn of(first: i32) -> Option<Subject> {
        let mut subject = Subject { pid: first, outside: std::process::id() as i32 };
        while is_restorer(subject.pid) {
            // Later children are orphans.
            subject = Subject { pid: *tree::children(subject.pid).first()?, outside: subject.pid };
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
        let link = |pid: i32, name: &str| proc::link(pid, &format!("ns/{name}")).ok();
        for name in NAMESPACES {
            let usual = link(self.outside, name);
            let differs = |pid: &&i32| link(**pid, name).is_some_and(|own| Some(own) != usual);
            if let Some(pid) = pids.iter().find(differs) {
                return Some(format!("process {pid} is in another {name} namespace (a container?)"));
            }
        }
        let clocks = Offsets::of(self.pid).ok();
        let differs = |pid: &&i32| Offsets::of(**pid).is_ok_and(|own| Some(own) != clocks);
        let pid = pids.iter().find(differs)?;
        Some(format!(
            "the clocks of process {pid} are not those of process {} (another time namespace)",
            self.pid
        ))
    }
}
