//! The order of the batch queue: a pure function from what waits and runs to what starts, moves or is parked.
//!
//! [`decide`] takes tasks in the order of fair share, and starts those that fit. One that does not is promised room
//! that is being freed, or room is made for it. The first for which neither is possible gets a reservation, and those
//! behind it are backfilled. A user whose next task has waited for a day gets one turn whatever he has used.
//! `docs/internals/queue-order.md` has the rules.

mod amount;
mod decide;
mod grow;
mod ledger;
mod limits;
mod make_room;
mod order;
mod place;
mod reservation;
#[cfg(test)]
mod tests;
mod view;

pub use decide::decide;
pub use grow::grow;
pub use make_room::move_ms;
pub use place::place;
pub use view::*;
