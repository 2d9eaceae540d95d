//! An address of the local network that is a job's own, and moves with its connections (docs/internals/addresses.md).
//!
//! On each node the job has a network namespace with that address ([`Network`]). All but one of them are *closed*: nothing reaches
//! their sockets, and nothing that these send leaves.
//!
//! | file | what |
//! |---|---|
//! | `devices` | makes the devices, routes and settings of such a namespace |
//! | `network`, `gate` | finds them again, and opens and closes the namespace |
//! | `frames` | holds frames back and passes them on; probes for the address, and announces it |
//! | `departure`, `arrival` | the two ends of a move |
//! | `repair` | reads and rebuilds one connection |
//! | `backlog` | does so for those that wait to be accepted |
//! | `segments` | talks to the kernel as a peer |
//! | `floating` | the simpler address of a route, which a node itself has |

mod arrival;
mod backlog;
mod departure;
mod devices;
mod floating;
mod frames;
pub(crate) mod gate;
mod network;
mod repair;
mod segments;

pub use arrival::Arrival;
pub use departure::Departure;
pub use devices::addresses_on_node;
pub use floating::Floating;
pub use network::Network;

use std::io;
use std::time::{Duration, Instant};

/// The reason why an address cannot be taken or moved.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The address or a connection does not allow it, and nothing has changed.
    #[error("{0}")]
    Refused(String),
    /// The kernel has refused a step.
    #[error("{0}: {1}")]
    Kernel(&'static str, io::Error),
}

type Result<T, E = AddressError> = std::result::Result<T, E>;

/// Names the step in which a call has failed.
trait During<T> {
    fn during(self, step: &'static str) -> Result<T>;
}

impl<T, E: Into<io::Error>> During<T> for Result<T, E> {
    fn during(self, step: &'static str) -> Result<T> {
        self.map_err(|error| AddressError::Kernel(step, error.into()))
    }
}

/// Waits for something that the kernel does by itself, and mostly at once.
fn wait_until(limit: Duration, mut is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let begun = Instant::now();
    while !is_done()? {
        if begun.elapsed() > limit {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(Duration::from_micros(50).max(begun.elapsed() / 10));
    }
    Ok(())
}
