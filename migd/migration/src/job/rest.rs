//! Post-copy on the way out: the memory that guests still miss.

use super::host_link::HostLink;
use crate::transfer::source::Leaving;
use std::time::Instant;
use wire::page_streams::relay::Relay;

/// Memory that guests still miss.
pub struct Rest {
    pub whence: Whence,
    pub begun: Instant,
}

pub enum Whence {
    /// The deputies have the memory. Its writes stay tracked meanwhile, as ending that holds up every reader
    /// of the memory (30 ms a GiB).
    Here(Box<Leaving>),
    /// The host that the guests have left has the memory, which passes through here.
    There { host: HostLink, pages: u64, _relay: Relay },
}

impl Rest {
    /// Sends the memory of the deputies to the guests, which run: by itself, and when they ask for it.
    pub fn here(mut leaving: Leaving) -> Rest {
        leaving.send_the_rest();
        Rest { whence: Whence::Here(Box::new(leaving)), begun: Instant::now() }
    }

    /// Memory that comes from the guests' last host.
    pub fn there(host: HostLink, pages: u64, relay: Relay) -> Rest {
        Rest { whence: Whence::There { host, pages, _relay: relay }, begun: Instant::now() }
    }

    pub fn pages(&self) -> u64 {
        match &self.whence {
            Whence::Here(leaving) => leaving.late_pages_sent(),
            Whence::There { pages, .. } => *pages,
        }
    }

    /// The connection to the host that has the memory.
    pub fn connection(&self) -> Option<u64> {
        match &self.whence {
            Whence::Here(_) => None,
            Whence::There { host, .. } => Some(host.number),
        }
    }
}
