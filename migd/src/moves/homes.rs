//! The home shepherds with which the daemon is connected.

use crate::State;
use api::{CheckpointInfo, Checkpointing};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use wire::control::HomeOrder;

/// A job that can start again waits for a silent host for its interval, as that is the most that it loses, but at least
/// for so long.
const LEAST_PATIENCE: Duration = Duration::from_secs(10);

/// The checkpoint, or the reason why there is none.
pub type CheckpointOutcome = Result<CheckpointInfo, String>;

/// The connection to a home shepherd.
#[derive(Debug, Clone)]
pub struct HomeShepherd {
    orders: mpsc::Sender<HomeOrder>,
    is_outdated: bool,
    /// Its PID, if the kernel has told it.
    pub pid: Option<i32>,
}

impl HomeShepherd {
    pub fn new(orders: mpsc::Sender<HomeOrder>, is_outdated: bool, pid: Option<i32>) -> HomeShepherd {
        HomeShepherd { orders, is_outdated, pid }
    }

    /// Whether the shepherd has outlived an upgrade. It serves its guests and brings them home, but no new host speaks its version.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    pub fn is_connected(&self) -> bool {
        !self.orders.is_closed()
    }

    /// Hands an order to the shepherd. `false`: it takes none.
    pub fn order(&self, order: HomeOrder) -> bool {
        self.orders.try_send(order).is_ok()
    }

    /// Tells the shepherd of a process what its job and this node's settings want.
    pub fn instruct(&self, state: &State, pid: i32) {
        let spec = state.jobs.spec_of(pid);
        let usual = patience(spec.and_then(|spec| spec.checkpoints.as_ref()), state.settings.patience);
        let ms = spec.and_then(|spec| spec.patience_ms).unwrap_or(usual.as_millis() as u64);
        let (write_lag_ms, first) = (
            Some(state.settings.write_lag.as_millis() as u64),
            state.accounts.first_of_job(&state.jobs, pid),
        );
        self.order(HomeOrder::Patience { ms, write_lag_ms, first });
        state.jobs.checkpoint_order(pid).into_iter().for_each(|order| _ = self.order(order));
    }

    /// Whether both stand for the same connection.
    pub fn is(&self, other: &HomeShepherd) -> bool {
        self.orders.same_channel(&other.orders)
    }
}

/// How long a job with these wishes waits for a silent host. `usual`: the node's setting.
fn patience(wish: Option<&Checkpointing>, usual: Duration) -> Duration {
    let own = wish.filter(|wish| wish.restarts).map(|wish| Duration::from_millis(wish.every_ms));
    own.map_or(usual, |every| every.max(LEAST_PATIENCE).min(usual))
}

/// The home shepherds, each by the root of the subtree that it serves.
#[derive(Debug, Default)]
pub struct Homes {
    shepherds: HashMap<i32, HomeShepherd>,
    /// The subtrees whose shepherd has died, until they have been rescued.
    rescuing: BTreeSet<i32>,
    /// The tasks that wait for checkpoints, by numbers that are counted with those of moves.
    checkpoints: HashMap<u64, oneshot::Sender<CheckpointOutcome>>,
    start_lock: Arc<tokio::sync::Mutex<()>>,
}

impl Homes {
    pub fn get(&self, root: i32) -> Option<&HomeShepherd> {
        self.shepherds.get(&root)
    }

    pub fn iter(&self) -> impl Iterator<Item = (i32, &HomeShepherd)> {
        self.shepherds.iter().map(|(root, shepherd)| (*root, shepherd))
    }

    pub fn attach(&mut self, root: i32, shepherd: HomeShepherd) {
        self.shepherds.insert(root, shepherd);
    }

    /// Forgets a shepherd whose connection has ended, unless another one has taken its place.
    pub fn detach(&mut self, root: i32, shepherd: &HomeShepherd) {
        if self.get(root).is_some_and(|present| present.is(shepherd)) {
            self.shepherds.remove(&root);
        }
    }

    pub fn is_rescuing(&self, root: i32) -> bool {
        self.rescuing.contains(&root)
    }

    pub fn set_rescuing(&mut self, root: i32, is_rescuing: bool) {
        _ = if is_rescuing { self.rescuing.insert(root) } else { self.rescuing.remove(&root) };
    }

    /// The lock that is held while the shepherd of a job with checkpoints starts, which a move may want at the same time.
    pub fn start_lock(&self) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(&self.start_lock)
    }

    pub fn expect_checkpoint(&mut self, id: u64) -> oneshot::Receiver<CheckpointOutcome> {
        let (tell, told) = oneshot::channel();
        self.checkpoints.insert(id, tell);
        told
    }

    /// Ends the wait for a checkpoint, with its outcome if there is one.
    pub fn checkpoint_ended(&mut self, id: u64, outcome: Option<CheckpointOutcome>) {
        if let (Some(waiting), Some(outcome)) = (self.checkpoints.remove(&id), outcome) {
            let _ = waiting.send(outcome);
        }
    }
}
