//! The old home's part for a job with an address of its own ([`net::job_address`]).

use crate::resources::address::left_behind;
use checkpoint::cli::handover::OwnAddress;
use checkpoint::image::ProcessImage;
use linux::namespaces::Namespaces;
use net::job_address::{Departure, Network};
use std::net::IpAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

/// Enters the network namespace of a process, if that has an address of its own. Other namespaces keep a job at its home.
pub fn join(root: i32) -> Result<(), String> {
    let Some(network) = Network::of(root).map_err(|error| error.to_string())? else { return Ok(()) };
    left_behind(&network, root).map_or(Ok(()), Err)?;
    Namespaces::of(root).join(root).map_err(|error| format!("entering its network namespace: {error}"))
}

/// The address of a job that leaves, if it has one.
pub struct Leaving {
    network: Option<Arc<Network>>,
    departure: Option<Departure>,
}

impl Leaving {
    pub fn of(root: i32) -> anyhow::Result<Leaving> {
        Ok(Leaving { network: Network::of(root)?.map(Arc::new), departure: None })
    }

    pub fn ip(&self) -> Option<IpAddr> {
        self.network.as_ref().map(|network| network.ip())
    }

    /// Starts the thread that passes packets on to the new home.
    pub fn hand_over(&mut self) -> Option<JoinHandle<()>> {
        let departure = self.departure.take()?;
        linux::threads::spawn("address", || departure.hand_over()).ok()
    }
}

impl OwnAddress for Leaving {
    fn depart(&mut self, pids: &[i32], images: &mut [ProcessImage]) -> Result<(), String> {
        let departure = self.network.as_ref().map(|network| Departure::begin(network, pids, images));
        self.departure = departure.transpose().map_err(|error| error.to_string())?;
        Ok(())
    }

    fn resume(&mut self) {
        if let Some(departure) = self.departure.take() {
            departure.resume();
        }
    }
}
