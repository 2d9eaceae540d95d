//! This node's own figures and switches.

use super::switches::{Orders, Switches};
use api::NodeInfo;
use setup::config::Config;
use std::net::SocketAddr;
use std::ops::Deref;
use std::time::Instant;

/// This node. It reads as the figures that were last measured, which lack all that follows from jobs, guests and switches.
#[derive(Debug)]
pub struct OwnNode {
    figures: NodeInfo,
    measured: Instant,
    switches: Switches,
    queue_share: (u32, u64),
}

impl Deref for OwnNode {
    type Target = NodeInfo;

    fn deref(&self) -> &NodeInfo {
        &self.figures
    }
}

impl OwnNode {
    pub fn new(config: &Config, address: SocketAddr, orders: &Orders) -> OwnNode {
        let speed = orders.speed(config.capacity.speed).or(config.capacity.speed);
        let speed = speed.unwrap_or_else(|| machine::speed(&config.state_dir));
        let (name, address) = (config.name.clone(), address.to_string());
        let figures = NodeInfo { name, address, state: "up".into(), speed, ..NodeInfo::default() };
        OwnNode { figures, measured: Instant::now(), switches: orders.switches, queue_share: (0, 0) }
    }

    /// The age of the figures, ms.
    pub fn measured_ms_ago(&self) -> u64 {
        self.measured.elapsed().as_millis() as u64
    }

    pub fn switches(&self) -> Switches {
        self.switches
    }

    /// The CPUs and the bytes that the batch queue has reserved.
    pub fn queue_share(&self) -> (u32, u64) {
        self.queue_share
    }

    /// Takes in new figures. Name, address, state and speed stay.
    pub fn measured(&mut self, figures: NodeInfo, now: Instant) {
        let NodeInfo { name, address, state, speed, .. } = std::mem::take(&mut self.figures);
        (self.figures, self.measured) = (NodeInfo { name, address, state, speed, ..figures }, now);
    }

    /// Records that the figures still hold.
    pub fn confirm(&mut self) {
        self.measured = Instant::now();
    }

    /// Changes switches until the daemon ends, without an event.
    pub fn switch(&mut self, change: impl FnOnce(&mut Switches)) {
        change(&mut self.switches);
    }

    pub fn claim_speed(&mut self, speed: u32) {
        self.figures.speed = speed;
    }

    pub fn reserve_for_queue(&mut self, cpus: u32, bytes: u64) {
        self.queue_share = (cpus, bytes);
    }
}
