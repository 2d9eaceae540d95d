//! The settings of the batch queue: the table `[queue]`.

use api::quantity;
use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;
use std::time::Duration;

/// The table `[queue]`. Each node has its own `resources`, `node_timeout` and `transfer_limit`; all else counts on the queue's node.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct QueueSettings {
    /// The node that has the database. Absent: the one that has it already, or else the first one by name.
    pub node: Option<String>,
    /// The URL of a PostgreSQL database. Any node that has this can serve the queue.
    pub database: Option<String>,
    /// How long a node may be silent before its jobs start elsewhere.
    #[serde(deserialize_with = "long_enough")]
    pub node_timeout: Duration,
    /// The time between `SIGTERM` and `SIGKILL`.
    #[serde(deserialize_with = "time")]
    pub kill_wait: Duration,
    /// How long a request may take through a route, and how long a move or a restart waits for transfers under way.
    #[serde(deserialize_with = "time")]
    pub transfer_limit: Duration,
    /// This node's counted resources. Without `gpu`, all GPUs that are found count as that.
    pub resources: BTreeMap<String, u32>,
    /// As how many CPUs a GPU counts for fair share.
    pub gpu_weight: u32,
    /// The queue of jobs that name none. Absent: `main`, or else the first one by name.
    pub default: Option<String>,
    /// The named queues. Without any, there is `main`.
    pub named: BTreeMap<String, NamedQueue>,
}

impl Default for QueueSettings {
    fn default() -> QueueSettings {
        QueueSettings {
            node: None,
            database: None,
            node_timeout: Duration::from_mins(2),
            kill_wait: Duration::from_secs(30),
            transfer_limit: Duration::from_hours(1),
            resources: BTreeMap::new(),
            gpu_weight: 16,
            default: None,
            named: BTreeMap::new(),
        }
    }
}

impl QueueSettings {
    /// Whether `database` has a password: before the `@` of a URL, or as a parameter.
    pub fn has_password(&self) -> bool {
        let has_one = |text: &String| {
            let login = text.split_once("://").and_then(|(_, rest)| rest.split_once('@'));
            text.contains("password") || login.is_some_and(|(login, _)| login.contains(':'))
        };
        self.database.as_ref().is_some_and(has_one)
    }
}

/// One table `[queue.named.NAME]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NamedQueue {
    /// Names or classes of its nodes. Empty: all.
    #[serde(deserialize_with = "nodes")]
    pub nodes: Vec<String>,
    /// The users who may use it, beside root and `groups`. If both are empty, all may.
    pub users: Vec<String>,
    /// See `users`.
    pub groups: Vec<String>,
    /// The time limit of jobs that name none. Absent: `max_time`.
    #[serde(deserialize_with = "some_time")]
    pub default_time: Option<Duration>,
    /// The longest time limit.
    #[serde(deserialize_with = "some_time")]
    pub max_time: Option<Duration>,
    /// The memory for each CPU with which jobs begin that name none, bytes.
    #[serde(deserialize_with = "some_size")]
    pub default_mem_per_cpu: Option<u64>,
    /// Jobs of a queue with a larger one come first.
    pub priority: i32,
    /// Its users may submit urgent jobs.
    pub urgent: bool,
    /// What one user's running jobs in it may have together.
    pub per_user: Quota,
    /// The same for each primary group.
    pub per_group: Quota,
}

/// Limits on running jobs. Absent: none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Quota {
    /// Their number. Each task of an array counts.
    pub jobs: Option<u64>,
    /// Their CPUs.
    pub cpus: Option<u64>,
    /// Their memory, bytes.
    #[serde(deserialize_with = "some_size")]
    pub mem: Option<u64>,
}

fn parsed<'a, D: Deserializer<'a>, T>(from: D, parse: fn(&str) -> Result<T, String>) -> Result<T, D::Error> {
    parse(&super::plain(&toml::Value::deserialize(from)?)).map_err(serde::de::Error::custom)
}

fn time<'a, D: Deserializer<'a>>(from: D) -> Result<Duration, D::Error> {
    parsed(from, quantity::duration)
}

/// A node pauses its jobs after half of that time, and hears of its daemon once a second.
fn long_enough<'a, D: Deserializer<'a>>(from: D) -> Result<Duration, D::Error> {
    let time = Some(time(from)?).filter(|time| time.as_secs() >= 6);
    time.ok_or_else(|| serde::de::Error::custom("`node_timeout` is 6s at least"))
}

fn some_time<'a, D: Deserializer<'a>>(from: D) -> Result<Option<Duration>, D::Error> {
    time(from).map(Some)
}

fn some_size<'a, D: Deserializer<'a>>(from: D) -> Result<Option<u64>, D::Error> {
    parsed(from, quantity::size).map(Some)
}

fn nodes<'a, D: Deserializer<'a>>(from: D) -> Result<Vec<String>, D::Error> {
    parsed(from, api::node_list::expand)
}
