//! The messages about the machines of a move.

use super::uname;
use linux::proc::status::Stat;
use linux::time_namespace::Offsets;
use machine::core_files::CorePattern;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use wire::control::TargetNode;
use wire::parcel::{Message, Traits};

/// Facts that home tells before each move.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct HomeMachine {
    /// See [`wire::control::TargetNode`].
    pub users: Vec<u32>,
    pub strangers: Vec<u32>,
    /// See [`super::uname::kernel`].
    pub kernel: [Vec<u8>; 2],
    pub cores: CorePattern,
    /// See [`machine::possible_cpus`].
    pub cpus: usize,
    /// How much later than home's shepherd the job sees each start time, as it has other clocks, ticks.
    pub ticks_ahead: i64,
    /// The job has a controlling terminal that home cannot open for it.
    pub has_nameless_terminal: bool,
    /// See [`linux::process_vm::only_tracers_force`].
    pub only_tracers_force: bool,
    /// The job has a user namespace of its own.
    pub has_own_users: bool,
}

impl HomeMachine {
    /// This machine, for the process `pid` on its way to `node`.
    pub fn of(pid: i32, node: &TargetNode) -> HomeMachine {
        let offset_ns = |pid| Offsets::of(pid).unwrap_or_default().boottime_ns;
        let has_terminal = Stat::read(pid).is_ok_and(|stat| stat.number(7) != Some(0));
        HomeMachine {
            users: node.users.clone(),
            strangers: node.strangers.clone(),
            kernel: uname::kernel(),
            cores: CorePattern::here(),
            cpus: machine::possible_cpus(),
            ticks_ahead: (offset_ns(pid) - offset_ns(std::process::id() as i32)) / 10_000_000,
            has_nameless_terminal: has_terminal && linux::pty::controlling(pid).is_none(),
            only_tracers_force: linux::process_vm::only_tracers_force(),
            has_own_users: linux::namespaces::Namespaces::of(pid).has_own("user"),
        }
    }
}

impl Message for HomeMachine {
    const NAME: &'static str = "machine";
}

/// The sessions of the guests that have another controlling terminal than their first process. A sandbox has only one `/dev/tty`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct OtherTerminals(pub BTreeSet<i32>);

impl Message for OtherTerminals {
    const NAME: &'static str = "other terminals";
}

/// A guest's question about home's machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// Home's `struct utsname`.
    Uname,
    /// Whether home's CPU has protection keys (pkeys(7)): 1, or 0.
    HasProtectionKeys,
    /// Whether the job's user can make io_urings of this layout at home: 1, or 0.
    MakesUring(linux::uring::Layout),
}

impl Message for Question {
    const NAME: &'static str = "system";

    fn traits(&self) -> Traits {
        Traits::TRANSIENT
    }
}
