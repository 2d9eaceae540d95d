//! Reasons why a move fails, and what the user is told about them.

use crate::preflight;
use crate::sandbox::OTHER_RELATIONS;
use api::{ApiError, Blocker, ErrorKind};
use checkpoint::tracee::{TraceeError, goes_on};
use machine::intake::NO_ROOM;

/// Why a move has failed. The process runs where it was, unless the reason says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("it cannot be moved: {}", reasons(.0))]
    Blocked(Vec<Blocker>),
    #[error("{0}")]
    Node(String),
    #[error("{0}")]
    Failed(String),
    /// The target had made ready for other processes, working directories or sockets than those that were frozen.
    #[error("its processes changed just before the freeze")]
    Unsettled,
    #[error("the time given for the move is over")]
    TimeOver,
    #[error("the move was called off")]
    CalledOff,
    /// The node with the only copy was lost during the move.
    #[error("{0}")]
    Lost(String),
    /// The process ended during the move.
    #[error("it ended while it was being moved")]
    Ended,
    /// The process could neither be brought to the one node nor be left at the other.
    #[error("it was lost: {0}")]
    Destroyed(String),
}

fn reasons(blockers: &[Blocker]) -> String {
    blockers.iter().map(|blocker| blocker.what.as_str()).collect::<Vec<_>>().join("; ")
}

impl MoveError {
    pub fn failed(error: impl std::fmt::Display) -> MoveError {
        // The alternate form includes the causes of an `anyhow` error.
        MoveError::Failed(format!("{error:#}"))
    }

    /// An error in a step of the move, which `doing` names.
    pub fn while_(doing: &str, error: impl std::fmt::Display) -> MoveError {
        MoveError::Failed(format!("{doing}: {error:#}"))
    }

    /// Replaces a failure by [`MoveError::Ended`] if the process has ended. The failure is then only a sign
    /// of that: a file of `/proc` that has gone, a descriptor that cannot be had any more.
    pub fn or_ended(self, pid: i32) -> MoveError {
        match self {
            MoveError::Failed(_) if !goes_on(pid) => MoveError::Ended,
            other => other,
        }
    }

    /// Whether the target's memory has run out.
    pub fn is_lack_of_room(&self) -> bool {
        matches!(self, MoveError::Failed(why) if why.contains(NO_ROOM))
    }

    /// Whether the processes have changed after the target had made ready for them.
    pub fn is_restless(&self) -> bool {
        // A host tells its errors in words.
        let is_sign =
            |why: &str| why.contains(OTHER_RELATIONS) || why.contains(&MoveError::Unsettled.to_string());
        matches!(self, MoveError::Unsettled) || matches!(self, MoveError::Failed(why) if is_sign(why))
    }

    pub fn why(&self) -> String {
        match self {
            MoveError::Blocked(blockers) => reasons(blockers),
            _ if self.is_lack_of_room() => NO_ROOM.into(),
            other => other.to_string(),
        }
    }

    pub fn to_api(&self, pid: i32, to: &str) -> ApiError {
        let blockers = if let MoveError::Blocked(blockers) = self { blockers.clone() } else { Vec::new() };
        let (kind, next) = match self {
            MoveError::Blocked(blockers) => {
                (ErrorKind::NotMigratable, format!("{}; it was not stopped", preflight::advice(blockers)))
            }
            MoveError::Node(_) => {
                (ErrorKind::NodeDown, format!("see `mosctl nodes`; is {to} up and reachable?"))
            }
            _ if self.is_lack_of_room() => {
                let next = format!("it runs on where it was; free memory on {to}, or choose another node");
                (ErrorKind::Refused, next)
            }
            MoveError::Failed(_) | MoveError::Unsettled => {
                (ErrorKind::Failed, "it runs on where it was; try again, or see the log".into())
            }
            MoveError::TimeOver => (ErrorKind::Failed, "it runs on where it was; give it more time".into()),
            MoveError::CalledOff => (ErrorKind::Failed, "nothing: it runs on where it was".into()),
            MoveError::Lost(_) => {
                (ErrorKind::NodeDown, "the process is gone with that node: start it again".into())
            }
            MoveError::Ended => (ErrorKind::Failed, "nothing: the process is gone".into()),
            MoveError::Destroyed(_) => (ErrorKind::Failed, "start it anew; the log of migd says more".into()),
        };
        ApiError {
            kind,
            what: format!("process {pid} could not be moved to {to}"),
            why: self.why(),
            next,
            blockers,
        }
    }
}

impl From<checkpoint::gpu::GpuError> for MoveError {
    fn from(error: checkpoint::gpu::GpuError) -> MoveError {
        match error {
            checkpoint::gpu::GpuError::Tracee(error) => error.into(),
            other => MoveError::failed(other),
        }
    }
}

impl From<TraceeError> for MoveError {
    fn from(error: TraceeError) -> MoveError {
        // A task that has died may be one of many: see `or_ended`.
        MoveError::failed(error)
    }
}
