//! The job's network namespace at home, which is closed while the job is away.

use super::messages::Notice;
use crate::error::MoveError;
use crate::job::Job;
use crate::job::host_link::HostLink;
use crate::preflight::{Inventories, is_restorer};
use crate::resources::interface::HomeSide;
use api::Blocker;
use checkpoint::image::ProcessImage;
use checkpoint::inspect::tree;
use net::job_address::{Arrival, Departure, Network};
use std::sync::Arc;
use std::thread::JoinHandle;

#[derive(Default)]
pub struct AtHome {
    /// `None`: the job has no address of its own.
    network: Option<Arc<Network>>,
    departure: Option<Departure>,
    /// The thread that passes packets on to the job's first host.
    handing_over: Option<JoinHandle<()>>,
    arrival: Option<Arrival>,
}

/// The reason why the address cannot leave with the descendants of `top`.
pub(crate) fn left_behind(network: &Network, top: i32) -> Option<String> {
    let ours = |pid: i32| {
        linux::proc::link(pid, "exe").ok() == linux::proc::link(std::process::id() as i32, "exe").ok()
    };
    // A process that is born between the two looks has its parent in the second.
    let (inside, moving) = (network.processes(), tree::descendants(top));
    let other = inside
        .into_iter()
        .find(|&pid| !moving.contains(&pid) && !ours(pid) && !is_restorer(pid) && tree::lives(pid))?;
    Some(format!("it shares the address {} with process {other}, which would stay behind", network.ip()))
}

impl HomeSide for AtHome {
    fn prepare(&mut self, job: &Job, _: &Inventories) -> Result<(), MoveError> {
        let Some(network) = &self.network else { return Ok(()) };
        // A job that has started within one with an address may outlive that.
        let checkpoints = job
            .has_checkpoints()
            .then(|| format!("it has checkpoints, which cannot hold its address {}", network.ip()));
        match left_behind(network, job.top.pid).or(checkpoints) {
            Some(what) => Err(MoveError::Blocked(vec![Blocker { kind: "tree".into(), what }])),
            None => Ok(()),
        }
    }

    fn announce(&self, target: &HostLink) {
        self.network.iter().for_each(|network| target.notify(Notice::Comes(network.ip())));
    }

    fn stay_away(&mut self, _: &Job) {
        self.arrival = None;
    }

    fn release(&mut self, _: &mut Job) {
        if let Some(departure) = self.departure.take() {
            departure.resume();
        }
    }
}

impl AtHome {
    /// Finds the address of a process that is about to leave home.
    pub fn find(&mut self, top: i32) -> Result<(), MoveError> {
        self.network = Network::of(top)?.map(Arc::new);
        Ok(())
    }

    pub fn is_there(&self) -> bool {
        self.network.is_some()
    }

    /// Closes the namespace of frozen processes, and puts their connections into the images.
    pub fn depart(&mut self, pids: &[i32], images: &mut [ProcessImage]) -> Result<(), MoveError> {
        self.departure =
            self.network.as_ref().map(|network| Departure::begin(network, pids, images)).transpose()?;
        Ok(())
    }

    /// Gives the address to a host whose guests run.
    pub fn hand_over(&mut self, target: &HostLink) {
        self.network.iter().for_each(|_| target.notify(Notice::Open));
        if let Some(departure) = self.departure.take() {
            self.handing_over = linux::threads::spawn("address", || departure.hand_over()).ok();
        }
    }

    /// Waits until the connections that have left are gone here, as the same ones may come back.
    pub fn expect_return(&mut self) {
        self.handing_over.take().map(JoinHandle::join);
    }

    /// Rebuilds the connections in deputies that are filled.
    pub fn arrive(&mut self, pids: &[i32], images: &[ProcessImage]) -> Result<(), MoveError> {
        self.arrival =
            self.network.as_ref().map(|network| Arrival::build(network, pids, images)).transpose()?;
        Ok(())
    }

    /// Answers for the address again, as the job's way home is committed.
    pub fn open(&mut self) {
        if let Some(Err(error)) = self.arrival.take().map(Arrival::open) {
            tracing::error!(%error, "a job that has come home cannot be reached at its address");
        }
    }
}
