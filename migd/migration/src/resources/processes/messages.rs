//! The messages about processes.

use super::setting_call::SettingCall;
use serde::{Deserialize, Serialize};
use wire::parcel::{Message, Traits};

/// A question about the identity of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdentityQuestion {
    /// getppid(2).
    ParentPid,
    /// getpgid(2) of a process (0: itself).
    ProcessGroup(i32),
    /// getsid(2) of a process (0: itself).
    Session(i32),
}

/// A call that a deputy makes for its guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DeputyCall {
    /// A call whose arguments are plain numbers: its number, and these.
    Plain(i64, [u64; 3]),
    /// rt_sigqueueinfo(2): the process, the signal, and its siginfo.
    Queue(i32, i32, Vec<u8>),
    /// A call about the limits or the scheduling of a process outside of the job.
    Setting(SettingCall),
}

/// A guest's question about processes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// getppid, getpgid, getsid….
    Identity(IdentityQuestion),
    /// Whether this process group has a process that is not of the job: 1, or 0.
    HasStrangers(i32),
    /// A call for the deputy with this PID.
    Deputy(i32, DeputyCall),
}

impl Message for Question {
    const NAME: &'static str = "processes";

    fn traits(&self) -> Traits {
        match self {
            Question::Identity(_) => Traits::TRANSIENT,
            Question::HasStrangers(_) => Traits::NONE,
            Question::Deputy(..) => Traits::DEPUTY_CALL,
        }
    }
}
