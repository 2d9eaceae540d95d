//! The first process of the subtree that leaves home, and the namespaces of all of them.
//!
//! Messages and images name processes by their *inner* PIDs, which they know themselves by. The daemon, records and calls of
//! the shepherd name them by their *outer* ones. The two differ in a job with a PID namespace of its own.

use super::deputies::Away;
use crate::preflight::containers;
use linux::namespaces::{Namespaces, PidNamespace, UserMaps, inner_id};
use std::io;
use wire::session::ToHost;

#[derive(Debug, Default)]
pub struct Top {
    /// Its outer PID.
    pub pid: i32,
    pub inner: i32,
    pub namespaces: Namespaces,
    pub numbers: PidNamespace,
    /// The ids of its user namespace, if it has one.
    pub users: Option<UserMaps>,
    /// The last host that was told the outer PIDs, and these.
    told: (u64, Vec<(i32, i32)>),
}

impl Top {
    /// A process that has not been looked at yet.
    pub fn unknown(pid: i32) -> Top {
        Top { pid, inner: pid, ..Top::default() }
    }

    /// Finds the top of the shepherd's process, and has the calling thread join its network, IPC and names. So no socket or queue
    /// that home makes for the job is of other namespaces than the job's own.
    pub fn join(first: i32) -> io::Result<Top> {
        let pid = containers::behind_restorers(first);
        if !checkpoint::inspect::tree::lives(pid) {
            return Ok(Top::unknown(pid));
        }
        let live_tid = linux::proc::live_tid(pid);
        let namespaces = Namespaces::of(live_tid);
        namespaces.join(live_tid)?;
        if namespaces.has_own("mnt") && containers::runtime_serves_files(pid) {
            linux::statx::spare_overlays();
        }
        let (inner, numbers, users) =
            (inner_id(pid).unwrap_or(pid), PidNamespace::of(pid), UserMaps::of(pid)?);
        Ok(Top { pid, inner, namespaces, numbers, users, ..Top::default() })
    }

    /// Tells the host the outer PIDs of its guests, unless it knows them. Its daemon names guests by these.
    pub fn tell_outer_pids(&mut self, away: &Away) {
        if self.numbers.is_ours() {
            return;
        }
        let now = (away.host.number, away.inner_pids().into_iter().zip(away.pids()).collect());
        if self.told != now && away.host.tell(&ToHost::OuterPids(now.1.clone())).is_ok() {
            self.told = now;
        }
    }
}
