//! The answers of the daemon, and the reports that belong to one answer each.

#[cfg(doc)]
use crate::Request;
use crate::decisions::Record;
use crate::{ApiError, Blocker, MigrationInfo, Snapshot, cluster, events, jobs};
use serde::{Deserialize, Serialize};

/// An answer of the daemon.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "response", rename_all = "snake_case")]
pub enum Response {
    /// The request was carried out, and there is nothing more to say.
    Done,
    /// Answers [`Request::Hello`].
    Hello {
        /// This node.
        node: String,
        /// The daemon's version.
        version: String,
        /// The daemon's PID.
        pid: i32,
    },
    /// Answers [`Request::Register`].
    Registered {
        /// The job's number on this node.
        job: u64,
        /// The reason why the job cannot start where it was asked to, with advice.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        warning: Option<String>,
        /// The caller is to hang up and wait: for `SIGUSR1` on the job's node, or for `SIGUSR2` if it cannot go there.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        moves_first: bool,
    },
    /// Answers [`Request::Checkpoint`].
    Checkpointed {
        /// One checkpoint for each subtree.
        checkpoints: Vec<CheckpointInfo>,
    },
    /// Answers [`Request::Snapshot`] and [`Request::Watch`].
    Snapshot(Snapshot),
    /// One line of progress of a migration.
    Progress(MigrationInfo),
    /// Answers [`Request::Migrate`] when the migrations have ended.
    Migrated {
        /// One report for each process moved.
        reports: Vec<MigrationInfo>,
    },
    /// Answers [`Request::Rehome`] and [`Request::Evacuate`].
    Rehomed {
        /// The jobs that have another home.
        moved: Vec<jobs::NewHome>,
        /// The jobs and guests that would end with the node, each with the reason why it stays.
        staying: Vec<Blocker>,
    },
    /// Answers [`Request::Explain`].
    Explain(Explanation),
    /// Answers [`Request::Why`].
    Why(WhyReport),
    /// Answers [`Request::Doctor`].
    Doctor {
        /// The results, one for each check.
        checks: Vec<DoctorCheck>,
    },
    /// Answers [`Request::PolicyShow`].
    Policy {
        /// The settings in force, by name.
        settings: std::collections::BTreeMap<String, String>,
        /// Settings that were asked for and are not in force, with the reason.
        remarks: Vec<String>,
    },
    /// Answers [`Request::Reload`].
    Reloaded {
        /// The changed settings, as `KEY=VALUE`.
        changed: Vec<String>,
        /// Settings that differ from what the daemon runs with, but are only read at its start.
        needs_restart: Vec<String>,
    },
    /// Answers [`Request::History`].
    History {
        /// The migrations, oldest first.
        migrations: Vec<MigrationInfo>,
    },
    /// One line of the answer to [`Request::Decisions`].
    Decided(Box<Record>),
    /// Answers [`Request::Cluster`].
    Cluster(cluster::Cluster),
    /// Answers [`Request::Signal`].
    Signalled {
        /// The processes that got the signal, by their PIDs at home.
        pids: Vec<i32>,
    },
    /// Answers [`Request::Jobs`].
    Jobs {
        /// The jobs: those that have ended, oldest first, then those that run.
        jobs: Vec<jobs::JobInfo>,
        /// Number of earlier jobs that are left out.
        more: u32,
    },
    /// One line of the answer to [`Request::Events`].
    Event(Box<events::Event>),
    /// Answers [`Request::WebLogin`].
    WebLogin {
        /// The link.
        url: String,
        /// How long the link is valid, seconds.
        valid_secs: u64,
    },
    /// The request failed or was refused.
    Error(ApiError),
}

/// A checkpoint that was taken.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckpointInfo {
    /// PID at home of its first process.
    pub pid: i32,
    /// The checkpoint's path, for `mosrun -R`.
    pub path: String,
    /// The node where the processes ran.
    pub node: String,
    /// Their number.
    pub processes: u32,
    /// Bytes that it has added on the disk.
    pub bytes: u64,
    /// How long the processes stood, milliseconds.
    pub freeze_ms: f64,
}

/// The answer to `migrate --explain`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Explanation {
    /// PID at home.
    pub pid: i32,
    /// The process and its descendants, which would move together.
    pub pids: Vec<i32>,
    /// The node to which it would go.
    pub to: String,
    /// The reasons why it cannot move. Empty: it can.
    pub blockers: Vec<Blocker>,
    /// Advice on how to remove the blockers.
    pub next: String,
    /// Bytes that would travel before compression.
    pub predicted_bytes: u64,
    /// Predicted total time, milliseconds.
    pub predicted_ms: u64,
    /// Predicted freeze time, milliseconds.
    pub predicted_freeze_ms: u64,
}

/// The answer to `mosctl why`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WhyReport {
    /// PID at home.
    pub pid: i32,
    /// `stay` or `move`.
    pub decision: String,
    /// The reason in words.
    pub reason: String,
    /// The node to which the process would go, or went.
    pub target: Option<String>,
    /// Every number that went into the decision.
    pub numbers: std::collections::BTreeMap<String, f64>,
    /// The nodes on which the process could be, the best first.
    pub candidates: Vec<WhyCandidate>,
    /// Milliseconds since the decision.
    pub age_ms: u64,
}

/// How a process would fare on a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WhyCandidate {
    /// The node.
    pub node: String,
    /// The CPU power that the process would get there; 1 is a CPU of the standard node.
    pub rate: f64,
    /// The cost of having it there, to itself and to the others, ms. The least is the best.
    pub cost_ms: f64,
}

/// The result of one check of `mosctl doctor`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DoctorCheck {
    /// The name of the check.
    pub name: String,
    /// `ok`, `degraded` or `missing`.
    pub status: String,
    /// The finding.
    pub found: String,
    /// Advice on what to do about it; empty if nothing.
    pub next: String,
}
