//! How long a move may take: until its deadline, or until its user calls it off.
//!
//! Neither counts once the commit is sent. From then on the process may run at its target, and only a lost link can
//! mean that it does not.

use crate::error::MoveError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many called-off moves are remembered.
const MOST: usize = 64;

/// Numbers (the daemon's) of moves that were called off. The control socket's thread notes them, as the main
/// thread may be busy with a move.
#[derive(Clone, Default)]
pub struct CalledOff(Arc<Mutex<Vec<u64>>>);

impl CalledOff {
    pub fn add(&self, id: u64) {
        let mut ids = self.0.lock();
        if ids.len() == MOST {
            ids.remove(0);
        }
        ids.push(id);
    }
}

/// The limit of one move.
#[derive(Clone)]
pub struct Limit {
    id: u64,
    until: Instant,
    called_off: CalledOff,
    /// There is no way back. Set just before the target is told of the commit, and cleared when a move begins anew.
    pub is_committed: bool,
}

impl Limit {
    /// A limit for the move with this number, which may take as long as `within`.
    pub fn new(id: u64, within: Duration, called_off: &CalledOff) -> Limit {
        let within = within.max(Duration::from_secs(1));
        Limit { id, until: Instant::now() + within, called_off: called_off.clone(), is_committed: false }
    }

    /// Whether the move may go on.
    pub fn check(&self) -> Result<(), MoveError> {
        match self.is_committed {
            true => Ok(()),
            false if self.called_off.0.lock().contains(&self.id) => Err(MoveError::CalledOff),
            false if Instant::now() >= self.until => Err(MoveError::TimeOver),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_committed_is_not_called_off() {
        let called_off = CalledOff::default();
        let mut limit = Limit::new(7, Duration::from_mins(1), &called_off);
        called_off.add(6);
        assert!(limit.check().is_ok(), "another move was meant");
        called_off.add(7);
        std::assert_matches!(limit.check(), Err(MoveError::CalledOff));
        limit.is_committed = true;
        assert!(limit.check().is_ok());
    }
}
