//! Processes of other homes that run on this node.

pub mod admission;
pub mod guest;
pub mod host_shepherds;
pub mod priority;
pub mod quota;

use self::guest::Guest;
use self::quota::ReservedJob;
use crate::cluster::protocol::Declared;
use crate::node::processes::Stat;
use loadsched::Arbiter;
use std::collections::{BTreeMap, HashMap, HashSet, btree_map};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use wire::control::HostOrder;

/// How long an announced session may take to arrive. Home starts its shepherd in that time.
const SESSION_LIMIT: Duration = Duration::from_secs(90);

/// A guest that may come in an announced session.
#[derive(Debug, Clone)]
pub struct Announced {
    pub at: Instant,
    pub home: String,
    /// PID at home.
    pub pid: i32,
    /// The guest's memory, bytes.
    pub bytes: u64,
}

/// What a home has told of a guest. See [`Coming`](crate::cluster::protocol::Coming).
#[derive(Debug, Clone, Copy)]
struct Told {
    worked_ms: u64,
    declared: Declared,
}

/// The guests of this node: those that are announced, those that are here, and those whose memory is retained.
#[derive(Debug, Default)]
pub struct Guests {
    /// The sessions that may come, by token.
    announced: HashMap<[u8; 16], Announced>,
    /// The host shepherds and their guests, by session token (hexadecimal).
    here: BTreeMap<String, Guest>,
    /// The bytes that shepherds retain for guests that have gone home, or in vacant sandboxes, by session token.
    retained: HashMap<String, (u64, mpsc::Sender<HostOrder>)>,
    /// By the guest's PID at home and the home's name.
    told: HashMap<(i32, String), Told>,
    arbiter: Arbiter,
    are_yielding: bool,
    misplaced: Option<String>,
}

impl Guests {
    /// The subtrees that are here.
    pub fn all(&self) -> btree_map::Values<'_, String, Guest> {
        self.here.values()
    }

    pub fn is_empty(&self) -> bool {
        self.here.is_empty()
    }

    pub fn announced(&self) -> impl Iterator<Item = &Announced> {
        self.announced.values()
    }

    /// The CPU time that a guest had used before it came, ms.
    pub fn worked_ms(&self, at_home: Option<&(i32, String)>) -> u64 {
        at_home.and_then(|at_home| self.told.get(at_home)).map_or(0, |told| told.worked_ms)
    }

    /// The processes of guests, by their PIDs here, each with [`Guests::worked_ms`].
    pub fn processes(&self) -> impl Iterator<Item = (i32, u64)> {
        self.all().flat_map(Guest::processes).map(|(pid, at_home)| (pid, self.worked_ms(at_home)))
    }

    /// The guests that are here or announced, by their PID at home and the home's name.
    fn present(&self) -> HashSet<(i32, String)> {
        let here = self.all().flat_map(Guest::processes).filter_map(|(_, at_home)| at_home.cloned());
        let announced = self.announced().filter(|one| one.at.elapsed() < SESSION_LIMIT);
        here.chain(announced.map(|one| (one.pid, one.home.clone()))).collect()
    }

    /// The memory that the jobs of guests have declared, by their homes and their numbers there, bytes.
    pub fn declared_bytes(&self) -> HashMap<(&str, u64), u64> {
        let present = self.present();
        let told = self.told.iter().filter(|(at_home, _)| present.contains(at_home));
        told.map(|((_, home), Told { declared, .. })| ((home.as_str(), declared.job), declared.bytes))
            .collect()
    }

    /// The guests for which the batch queue has reserved CPUs.
    fn reserved(&self) -> Vec<ReservedJob> {
        let reserved = self.all().filter_map(|guest| {
            let quota = guest.processes().find_map(|(_, at_home)| self.told.get(at_home?)?.declared.quota)?;
            Some(ReservedJob { quota, pids: guest.processes().map(|(pid, _)| pid).collect() })
        });
        reserved.collect()
    }

    /// The memory that is retained for guests that have gone home, bytes.
    pub fn retained_bytes(&self) -> u64 {
        self.retained.values().map(|(bytes, _)| *bytes).fold(0, u64::saturating_add)
    }

    /// Whether guests run only when no other process wants to: this is wanted, and in force.
    pub fn are_yielding(&self) -> bool {
        self.are_yielding
    }

    /// The reason why guests are not in the control group that the settings want, if they are not.
    pub fn misplaced(&self) -> Option<&str> {
        self.misplaced.as_deref()
    }

    /// Takes in a look at `/proc`.
    pub fn sampled(&mut self, stats: &BTreeMap<i32, Stat>) {
        self.here.values_mut().for_each(|guest| guest.sampled(stats));
    }

    /// Counts memory that has been taken against what arriving guests still need. Returns the rest.
    pub fn count_arrived(&mut self, mut bytes: u64) -> u64 {
        for guest in self.here.values_mut() {
            let part = guest.awaited_bytes.min(bytes);
            (guest.awaited_bytes, bytes) = (guest.awaited_bytes - part, bytes - part);
        }
        bytes
    }

    /// Ends the announcement of a session. Returns it if it has not expired.
    pub fn take_announced(&mut self, token: &[u8; 16]) -> Option<Announced> {
        self.announced.remove(token).filter(|announced| announced.at.elapsed() < SESSION_LIMIT)
    }

    /// Forgets announcements that have expired, and counts the others.
    fn count_announced(&mut self) -> usize {
        self.announced.retain(|_, announced| announced.at.elapsed() < SESSION_LIMIT);
        self.announced.len()
    }

    fn announce(&mut self, token: [u8; 16], guest: Announced, told: Told) {
        let present = self.present();
        self.told.retain(|at_home, _| present.contains(at_home));
        self.told.insert((guest.pid, guest.home.clone()), told);
        self.announced.insert(token, guest);
    }

    /// Whether a home may change the load of this node now. Two homes may have the same idea at the same time, and the
    /// second move would undo the gain of the first.
    fn is_turn_of(&mut self, home: &str, now_ms: u64) -> bool {
        self.arbiter.ask(u64::from(crc32c::crc32c(home.as_bytes())), now_ms)
    }

    fn add(&mut self, token: String, guest: Guest) {
        self.here.insert(token, guest);
    }

    /// The guest of a shepherd that reports one. A guest that has left may have come back.
    fn reporting(&mut self, token: &str) -> &mut Guest {
        let retained = self.retained.remove(token).map_or(0, |(bytes, _)| bytes);
        self.here.entry(token.into()).or_insert_with(|| Guest::arriving(retained, None))
    }

    /// Records that a guest has left, and that its shepherd retains so much memory.
    fn left(&mut self, token: &str, bytes: u64, shepherd: mpsc::Sender<HostOrder>) {
        self.here.remove(token);
        self.retained.insert(token.into(), (bytes, shepherd));
    }

    /// Records the end of a shepherd.
    fn remove(&mut self, token: &str) {
        self.here.remove(token);
        self.retained.remove(token);
    }

    /// Has the shepherds free the retained memory. One that does not hear this checks by itself how much is left.
    fn free_retained(&mut self) {
        self.retained.drain().for_each(|(_, (_, shepherd))| _ = shepherd.try_send(HostOrder::GiveBack));
    }

    /// Records the outcome of putting the guests into their control group.
    fn placed(&mut self, are_to_yield: bool, misplaced: Option<String>) {
        if let Some(why) = misplaced.as_ref().filter(|_| self.misplaced != misplaced) {
            tracing::warn!(why, "guests are not where the settings want them");
        }
        (self.are_yielding, self.misplaced) = (are_to_yield && misplaced.is_none(), misplaced);
    }
}
