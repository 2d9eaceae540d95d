//! What home and a host tell each other about the sandbox of the guests.

use serde::{Deserialize, Serialize};
use std::ops::Range;

/// The settings of a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    pub hostname: Vec<u8>,
    /// NIS domain name of the home node; empty: none.
    pub domainname: Vec<u8>,
    /// `CLOCK_MONOTONIC` of home minus that of this host, ns.
    pub monotonic_offset_ns: i64,
    /// `CLOCK_BOOTTIME` of home minus that of this host, ns.
    pub boottime_offset_ns: i64,
    /// Names the hidden directory of home's open files.
    pub token: [u8; 16],
    /// The guest's controlling terminal: its path at home, and its handle in the home view.
    pub terminal: Option<(Vec<u8>, u64)>,
    /// The first block of numbers for the guests' new threads and children.
    pub new_pids: Range<i32>,
    /// TIDs must stay below this.
    pub pid_max: i32,
    /// The ids of the guests' user namespace, if they have one.
    pub users: Option<linux::namespaces::UserMaps>,
    /// Names in `/proc` that the guests' container has covered by mounts.
    pub covered: Vec<String>,
    /// The first guest, as it is related at home.
    pub root: ProcessIds,
    /// Ancestors of the first guest at home, outermost first, and the leaders of their sessions.
    pub ancestors: Vec<ProcessIds>,
}

impl Setup {
    /// The PID by which guests reach the process that opens their files. That is PID 1, unless a guest has this number.
    pub fn helper(&self) -> i32 {
        if self.root.pid == 1 { self.new_pids.end - 1 } else { 1 }
    }
}

/// A process, and how it is related.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIds {
    /// The PID at home.
    pub pid: i32,
    /// The parent's PID; 0: the parent is not of the subtree.
    pub ppid: i32,
    pub pgid: i32,
    pub sid: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxEvent {
    /// The guests will soon need another block of numbers.
    WantsPids,
    /// No task has a number of an earlier block any more.
    PidsUnused {
        /// The block's first number.
        first: i32,
    },
    /// A guest whose parent is PID 1 has ended, with this raw wait status.
    Ended {
        pid: i32,
        /// The status, as waitpid(2) gives it.
        status: i32,
    },
    /// A guest has been stopped by this signal.
    Stopped { pid: i32, signal: u8 },
    /// A stopped guest goes on.
    Continued { pid: i32 },
    /// PID 1 has ended, and everything with it.
    Gone,
}

/// Numbers that home has reserved for a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Blocks {
    /// The answer to [`SandboxEvent::WantsPids`].
    Next(Range<i32>),
    /// The blocks of the stays before this one, in which tasks that have just arrived may live.
    Earlier(Vec<Range<i32>>),
}
