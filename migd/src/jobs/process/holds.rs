//! What keeps the balancer from a process: a blocker, a failed move, a placement, or a retreat.

use loadsched::Returns;
use std::time::{Duration, Instant};

/// How long a process is left alone after a failed move. The time doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_secs(3);
const MAX_DOUBLINGS: u32 = 7;
/// How long a guest stays at home, at least, after it had to come home for a call. Each further retreat doubles that.
const RETREAT_STAY: Duration = Duration::from_secs(5);
/// A guest that was away for longer than this was worth moving, and its next stay at home is the shortest again. Each
/// retreat doubles this time as well.
const WORTH_GOING: Duration = Duration::from_secs(20);
/// A stay of so many times the cost of the move was worth it too.
const PAYS: f64 = 20.0;
/// The least cost of a move for that rule, as files are new to each sandbox, ms.
const LEAST_MOVE_MS: f64 = 100.0;
/// A guest that is back sooner than this has lost by going. Its first retreats may be for calls that it makes at its
/// start. After [`OFTEN`] of them, processes like it stay at home.
const IN_VAIN: Duration = Duration::from_secs(3);
const OFTEN: u32 = 2;

#[derive(Debug, Clone, Default)]
pub struct Holds {
    blocker: Option<String>,
    stay_until: Option<Instant>,
    spread_until: Option<Instant>,
    failures: u32,
    /// The process has asked to come home since its last move.
    is_retreating: bool,
    is_passing: bool,
    retreats: u32,
    served_retreats: u32,
    /// The times at which the process came home for a call.
    returns: Returns,
}

impl Holds {
    /// The reason why the process cannot move, as last found.
    pub fn blocker(&self) -> Option<&str> {
        self.blocker.as_deref()
    }

    /// The balancer leaves the process alone until then.
    pub fn stay_until(&self) -> Option<Instant> {
        self.stay_until
    }

    /// Whether the process or a descendant was placed a moment ago.
    pub fn is_being_spread(&self) -> bool {
        self.spread_until > Some(Instant::now())
    }

    /// How many of the balancer's moves have failed in a row.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether the process is home, or on its way there, only to get a client's filter. It need not stay.
    pub fn is_passing(&self) -> bool {
        self.is_passing
    }

    /// How often the process came home for a call. After a long time away, the count begins anew.
    pub fn retreats(&self) -> u32 {
        self.retreats
    }

    /// The number of completed moves home that calls have asked for.
    pub fn served_retreats(&self) -> u32 {
        self.served_retreats
    }

    /// How long the process is expected to do without its home, ms.
    pub fn away_ms(&self, uptime_ms: u64) -> Option<u64> {
        self.returns.away_ms(uptime_ms)
    }

    pub fn set_blocker(&mut self, why: Option<String>) {
        self.blocker = why;
    }

    /// Keeps the balancer away for at least this time.
    pub fn stay_for(&mut self, time: Duration) {
        self.stay_until = self.stay_until.max(Some(Instant::now() + time));
    }

    /// Records that the process or a descendant was placed, and needs this time to settle.
    pub fn spread_for(&mut self, time: Duration) {
        self.spread_until = self.spread_until.max(Some(Instant::now() + time));
    }

    pub fn move_succeeded(&mut self) {
        self.failures = 0;
    }

    /// Records that another home was first, or that there is no room just now. That is not this process' fault.
    pub fn move_refused(&mut self) {
        self.stay_until = Some(Instant::now() + FIRST_PAUSE);
    }

    pub fn move_failed(&mut self) {
        self.stay_for(FIRST_PAUSE * (1 << self.failures.min(MAX_DOUBLINGS)));
        self.failures += 1;
    }

    /// Records a retreat that only fetches a client's filter.
    pub fn pass_through_home(&mut self) {
        (self.is_retreating, self.is_passing) = (true, true);
    }

    /// Records a call that needs home, after a stay that has lasted for `was_away` and whose move has cost `move_ms`.
    /// Returns whether the process keeps losing by leaving home.
    pub fn retreated(
        &mut self,
        reason: &str,
        now: Instant,
        uptime_ms: u64,
        was_away: Duration,
        move_ms: Option<f64>,
    ) -> bool {
        // A waiting call is reported again after each stop on its way home.
        if std::mem::replace(&mut self.is_retreating, true) {
            self.stay_until = self.stay_until.max((!self.is_passing).then(|| now + RETREAT_STAY));
            return false;
        }
        self.returns.seen(uptime_ms);
        let has_paid = |move_ms: f64| was_away.as_secs_f64() * 1000.0 > PAYS * move_ms.max(LEAST_MOVE_MS);
        if was_away > WORTH_GOING * (1 << self.retreats.min(6)) || move_ms.is_some_and(has_paid) {
            // The move was worth it, and will be the next time.
            self.retreats = 0;
        }
        let stay = RETREAT_STAY * (1 << self.retreats.min(6));
        self.retreats += 1;
        self.stay_until = Some(now + stay);
        self.blocker = Some(format!("came home for {reason}: stays for {} s", stay.as_secs()));
        was_away < IN_VAIN && self.retreats > OFTEN
    }

    pub fn retreat_served(&mut self) {
        self.served_retreats += 1;
    }

    pub(super) fn arrived(&mut self) {
        self.is_passing &= std::mem::take(&mut self.is_retreating);
    }
}
