//! The times that keep two copies of a process from running when a link is silent.
//!
//! | silence | the host | home |
//! |---|---|---|
//! | [`PAUSE_AFTER`] | pauses its guests | |
//! | the job's patience | ends them | |
//! | [`at_home`] | | gives the job up, or starts it again from a checkpoint |

use std::time::Duration;

/// Silence after which a host pauses its guests. Both ends speak twice a second.
pub const PAUSE_AFTER: Duration = Duration::from_secs(2);

/// Home waits so much longer than a host: the two have heard their last messages at different times, and look only now and
/// then.
const MARGIN: Duration = Duration::from_secs(2);

/// The part of a long time by which two clocks may differ.
const DRIFT: u32 = 500;

/// How long home waits for a host whose guests have this patience.
pub fn at_home(patience: Duration) -> Duration {
    patience + patience / DRIFT + MARGIN
}
