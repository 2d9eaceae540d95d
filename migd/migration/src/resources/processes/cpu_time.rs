//! The CPU time of the guests: their limits, and the sum that home counts for the job.

use crate::stay::Stay;
use checkpoint::image::ProcessImage;
use checkpoint::inspect::tree;
use checkpoint::tracee::{Tracee, cpu_usage};
use linux::fd::{events_now, pidfd_open};
use machine::cpu_limit::Elsewhere;
use machine::process;
use std::os::fd::{AsFd, OwnedFd};
use wire::session::ToHome;

/// The CPU time of a sandbox.
#[derive(Default)]
pub struct CpuTime {
    /// The processes that came, by their PIDs on this node. The pidfd becomes readable when its process has ended.
    came: Vec<(i32, OwnedFd, Elsewhere)>,
    /// The sandbox's time that home has been told, or that was used before the guests ran, ms. `None`: they do not run yet.
    told_ms: Option<u64>,
}

impl CpuTime {
    /// Lets the times of processes go on that were just rebuilt.
    pub fn of(tracees: &[Tracee], images: &[ProcessImage]) -> CpuTime {
        cpu_usage::go_on(tracees.iter().zip(images));
        let one = |(tracee, image): (&Tracee, _)| {
            let pid = tracee.process();
            Some((pid, pidfd_open(pid).ok()?, Elsewhere::of(pid, image)))
        };
        CpuTime { came: tracees.iter().zip(images).filter_map(one).collect(), told_ms: None }
    }

    /// Signals the guests that have reached their `ulimit -t`.
    pub fn enforce_limits(&mut self) {
        self.came.retain(|(_, pidfd, _)| events_now(pidfd.as_fd(), libc::POLLIN as u16) == Ok(0));
        self.came.iter_mut().for_each(|(pid, _, elsewhere)| elsewhere.enforce_limit(*pid));
    }

    /// Tells home the CPU time that the guests have used since the last call. The first call begins the count.
    pub fn tell(&mut self, stay: &Stay) {
        let process_table = stay.process_table.lock();
        // The time of a guest that has ended is with its parent, which may be PID 1 or a stand-in for an ancestor.
        let of_one = |pid: i32| {
            let usage = process::usage(pid)?;
            Some(usage.children_ms + if process_table.pids.contains(&pid) { 0 } else { usage.cpu_ms })
        };
        let now_ms: u64 = tree::descendants(process_table.init).into_iter().filter_map(of_one).sum();
        drop(process_table);
        let told_ms = self.told_ms.get_or_insert(now_ms);
        if now_ms > *told_ms {
            let cpu_ms = now_ms - std::mem::replace(told_ms, now_ms);
            stay.tell(&ToHome::Used { cpu_ms });
        }
    }
}
