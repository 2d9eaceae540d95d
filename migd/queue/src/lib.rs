//! The batch queue. Its decisions are [`loadsched::queue`]'s, and its API is [`queue_api`].
//!
//! | part | runs | does |
//! |---|---|---|
//! | [`Gateway`] | in each daemon | connects users and nodes with the server and the launchers |
//! | `server`, `store` | in one daemon | has all jobs, in memory and in the database, and orders their starts |
//! | [`launcher`] | as a process on each node | is the parent of the jobs there |
//! | [`Runs`] | in each daemon | asks its launcher when jobs get other homes |
//! | [`GpuWatch`] | in each daemon | finds the node's GPUs, and polls their use and health |
//! | `link` | | what these tell each other |

#![forbid(unsafe_code)]

mod evacuation;
mod gateway;
mod gpus;
pub mod launcher;
mod launcher_link;
mod link;
mod server;
mod shared_folders;
mod store;
pub mod transfers;

pub use evacuation::{Hold, Runs};
pub use gateway::Gateway;
pub use gpus::{GpuWatch, NodeGpus};
pub use launcher::{enter_scope, make_cpu_group, scratch_prefix};
pub use link::{Arrival, Claim, Departure, Listed, NO_OTHER_NODE, Pool, Processes, Table};
pub use link::{CpuQuota, Followed, Offer, Owner, Pulse, Stream, read as read_frame, write as write_frame};

use api::{ApiError, ErrorKind};
use queue_api::services::ProxyState;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;

/// The result of something that takes its time.
pub type Later<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The nodes of the cluster.
pub struct Members {
    /// Those that are not down, this one among them.
    pub up: Vec<(String, SocketAddr)>,
    /// The number of all.
    pub known: usize,
    /// How those that are up stand to the others.
    pub standing: loadsched::services::Standing,
}

/// What the queue needs of a daemon.
pub trait Cluster: Send + Sync {
    /// The nodes as the daemon sees them.
    fn members(&self) -> Members;
    /// Connects to [`Gateway::serve_peer`] of another daemon, with the cluster's key on both sides.
    fn dial(&self, address: SocketAddr) -> Later<'_, io::Result<Stream>>;
    /// Starts `migd queue launcher` with these arguments, and with those that name its control groups.
    fn start_launcher(&self, arguments: &[String]) -> io::Result<()>;
    /// Has noted what the jobs of the launcher with this PID leave on the node. This may be asked again.
    fn follow_launcher(&self, pid: i32) -> Later<'_, ()>;
    /// Waits until the node's GPUs are known, or for some seconds.
    fn find_gpus(&self) -> Later<'_, ()>;
    /// The state of this node.
    fn pulse(&self) -> Pulse;
    /// Notes the CPUs and the bytes of this node that the queue has reserved.
    fn set_reserved(&self, cpus: u32, bytes: u64);
    /// Moves a process of this node with its descendants, and keeps the balancer from them. A host holds them to the quota.
    fn move_job(
        self: Arc<Self>,
        pid: i32,
        node: String,
        quota: CpuQuota,
    ) -> Later<'static, Result<(), String>>;
    /// The nodes with their CPUs, and the mean numbers of their threads that want one.
    fn loads(&self) -> Vec<(String, f64, f64)>;
    /// Asks all nodes for a lease. Returns whether a quorum has granted it.
    fn lease(self: Arc<Self>, claim: Claim) -> Later<'static, bool>;
    /// Gives the network namespace of a process an address. `is_again`: a node that is silent may have had it for the same copy.
    fn give_address(
        self: Arc<Self>,
        pid: i32,
        ip: IpAddr,
        is_again: bool,
    ) -> Later<'static, Result<(), String>>;
    /// Tries to give a run of this node's launcher another home.
    fn rehome(self: Arc<Self>, serial: u64) -> Later<'static, ()>;
    /// Has this node's proxy follow a table.
    fn set_table(&self, table: Table);
    /// The table that it follows.
    fn table(&self) -> Table;
    /// The state of that proxy.
    fn proxy(&self) -> tokio::sync::watch::Receiver<ProxyState>;
}

fn error(kind: ErrorKind, what: impl Into<String>, why: impl Into<String>, next: &str) -> ApiError {
    ApiError { kind, what: what.into(), why: why.into(), next: next.into(), blockers: Vec::new() }
}
