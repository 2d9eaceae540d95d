//! Home's part of the three kinds of move: [`out`], [`over`] from host to host, and [`back`].

mod alone;
pub mod back;
mod held_away;
pub mod limit;
pub mod order;
mod out;
mod over;
mod phases;
mod push;
pub mod retained;
pub mod welcome;

use api::move_options::Manner;
use back::pull::Pulling;
use cluster_key::ClusterKey;
use held_away::NoRoom;
use limit::{CalledOff, Limit};
use retained::RetentionPolicy;
use std::time::Duration;
use wire::session::PulledFigures;

/// How long one step of a move may take without progress.
const STEP_LIMIT: Duration = Duration::from_secs(20);

/// How long the other node may take or give no data while the process is frozen. After that the move is given
/// up, and the process runs on.
const STALL_LIMIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, Default)]
pub struct MoveParams {
    /// Do everything but the commit.
    pub dry_run: bool,
    /// How the memory is moved.
    pub manner: Manner,
    /// An attempt has failed as the processes changed just before the freeze. So the target does not rely on them before then.
    pub is_restless: bool,
    /// See [`crate::preflight::Look::is_plain`].
    pub is_plain: bool,
}

/// The state that the moves of a job have in common, or that one leaves to the next.
pub struct Moves {
    pub key: ClusterKey,
    /// The number of the last connection to a host.
    pub connections: u64,
    /// Limit of the move under way, or of the last one.
    pub limit: Limit,
    pub called_off: CalledOff,
    pub keeping: RetentionPolicy,
    /// Figures of post-copy, once the guests have all of their memory.
    pub pulled: Option<PulledFigures>,
    /// Post-copy on the way home: the processes run here, and still miss memory.
    pulling: Option<Pulling>,
    /// The encoded connections of a backlog that have come in this move.
    pub backlog: Vec<Vec<u8>>,
    /// The user has been told that the job cannot come home.
    is_held: bool,
    no_room: Option<NoRoom>,
}

impl Moves {
    pub fn new(pid: i32, key: ClusterKey, called_off: CalledOff) -> Moves {
        let (limit, keeping) = (Limit::new(0, Duration::ZERO, &called_off), RetentionPolicy::of(pid));
        let (connections, pulled, pulling, backlog, is_held, no_room) = Default::default();
        Moves { key, connections, limit, called_off, keeping, pulled, pulling, backlog, is_held, no_room }
    }
}
