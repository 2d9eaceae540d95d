//! Errors for the user, and their exit codes.

use serde::{Deserialize, Serialize};

/// An error for the user: what failed, why, and what to do next.
#[derive(Debug, Clone, Serialize, Deserialize, thiserror::Error)]
#[error("{what}: {why}")]
pub struct ApiError {
    /// The kind of failure, which decides the exit code of the tool.
    pub kind: ErrorKind,
    /// The operation that failed.
    pub what: String,
    /// The reason.
    pub why: String,
    /// Advice on what to do next.
    pub next: String,
    /// Every blocker, for [`ErrorKind::NotMigratable`].
    #[serde(default)]
    pub blockers: Vec<Blocker>,
}

/// Makes an error with everything that a user needs.
pub fn error(
    kind: ErrorKind,
    what: impl Into<String>,
    why: impl Into<String>,
    next: impl Into<String>,
) -> ApiError {
    ApiError { kind, what: what.into(), why: why.into(), next: next.into(), blockers: Vec::new() }
}

/// The kinds of failure and their exit codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request failed. Exit code 1.
    Failed,
    /// The request itself is wrong, or names something unknown. Exit code 2.
    Usage,
    /// Policy or permissions forbid the request. Exit code 3.
    Refused,
    /// The process cannot be moved. Exit code 4.
    NotMigratable,
    /// The other node is down or cannot be reached. Exit code 5.
    NodeDown,
}

impl ErrorKind {
    /// The tools' exit code.
    pub fn exit_code(self) -> i32 {
        match self {
            ErrorKind::Failed => 1,
            ErrorKind::Usage => 2,
            ErrorKind::Refused => 3,
            ErrorKind::NotMigratable => 4,
            ErrorKind::NodeDown => 5,
        }
    }
}

/// One reason why a process cannot move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocker {
    /// The kind of thing that blocks: `fd`, `mapping`, `cpu`, `kernel`, `policy`, `tree`, `namespace`, …
    pub kind: String,
    /// The blocker in words, naming the thing: `fd 5: established TCP connection to 10.0.0.9:80`.
    pub what: String,
}
