//! The lab of a benchmark run, and the requests to its nodes.

use super::report::Report;
use super::victim::unix_ns;
use crate::binaries::own_program;
use crate::control::{self, Order};
use crate::daemon;
use crate::place::Place;
use crate::state::LabState;
use anyhow::{Context, Result, bail};
use api::client::Client;
use api::{CheckpointInfo, MigrateRequest, Request, Response};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::cell::Cell;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Limit of a move, ms: a longer one has failed.
const MOVE_PATIENCE_MS: u64 = 300_000;

/// A lab that is up, with its balancers switched off.
pub struct Cluster {
    place: Place,
    state: LabState,
    /// PID 1 of nodes 1 and 2, through which their files and daemons are reached.
    inits: [i32; 2],
    given: Cell<u64>,
}

fn set_balance(init: i32, on: bool) -> Result<()> {
    let value = if on { "on" } else { "off" };
    let set = Request::PolicySet { key: "balance".into(), value: value.into() };
    Client::connect(Some(&daemon::socket(init)))?.call(&set)?;
    Ok(())
}

/// Signals a command of [`Cluster::exec`], unless it has ended. `moslab exec` passes the signal on.
pub fn signal(command: &Child, signal: Signal) {
    let _ = kill(Pid::from_raw(command.id() as i32), signal);
}

/// A move as seen by the client that asked for it.
#[derive(Debug)]
pub struct Asked {
    /// Time from the request to the answer, ms.
    pub ms: f64,
    /// Time of the request, Unix time.
    pub from_ns: u64,
    /// Time of the answer, Unix time.
    pub until_ns: u64,
    /// The daemon's report of the move.
    pub report: Report,
}

impl Cluster {
    /// The lab at this place, which must have at least two nodes.
    pub fn new(place: &Place) -> Result<Cluster> {
        let state = LabState::of_running(place)?;
        let inits = [state.running_node("1")?.1.pid, state.running_node("2")?.1.pid];
        let cluster = Cluster { place: place.clone(), state, inits, given: Cell::new(unix_ns()) };
        // The measure chooses the node of each victim, not the balancer.
        for init in inits {
            set_balance(init, false)?;
        }
        Ok(cluster)
    }

    /// The CPUs that belong to other nodes than node 1.
    pub fn cpus_of_hosts(&self) -> Vec<usize> {
        self.state.nodes[1..].iter().flat_map(|node| node.own_cpus.iter().copied()).collect()
    }

    /// Switches the balancer of node 1 on or off.
    pub fn balance(&self, on: bool) -> Result<()> {
        set_balance(self.inits[0], on)
    }

    /// The moves that a job of node 1 has made.
    pub fn history_of(&self, job: &str) -> Result<Vec<api::MigrationInfo>> {
        let asked = Request::History { since_secs: None };
        let response = Client::connect(Some(&self.socket(1)))?.call(&asked)?;
        let Response::History { migrations } = response else { bail!("no history of moves") };
        Ok(migrations.into_iter().filter(|one| one.job == job && one.phase == "done").collect())
    }

    /// Number of these moves, and of those that were retreats.
    pub fn moves_of(&self, job: &str) -> Result<(usize, usize)> {
        let its = self.history_of(job)?;
        Ok((its.len(), its.iter().filter(|one| one.cause == "retreat").count()))
    }

    /// The log of node 1.
    pub fn log(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&std::fs::read(self.place.node_log(self.name(1)))?).into_owned())
    }

    /// A number that no victim has had before, not even in an earlier run.
    pub fn fresh_number(&self) -> u64 {
        self.given.set(self.given.get() + 1);
        self.given.get()
    }

    /// The address of node 1 or 2.
    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.state.nodes[node - 1].address
    }

    /// The name of node 1 or 2.
    pub fn name(&self, node: usize) -> &str {
        &self.state.nodes[node - 1].name
    }

    /// Path of a file in node 1's `/srv`, seen from outside.
    pub fn file(&self, name: &str) -> PathBuf {
        self.place.node_dir(self.name(1)).join("srv").join(name)
    }

    /// The `/proc` of node 1 or 2, which also shows the processes in the sandboxes of guests.
    pub fn proc_folder(&self, node: usize) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root/proc", self.inits[node - 1]))
    }

    /// The socket of the daemon of node 1 or 2.
    pub fn socket(&self, node: usize) -> PathBuf {
        daemon::socket(self.inits[node - 1])
    }

    /// A command that runs in node 1 or 2.
    pub fn exec(&self, node: usize) -> Command {
        let mut command = own_program();
        command.args(["exec", "--name", self.place.name(), self.name(node), "--"]);
        command.stdin(Stdio::null());
        command
    }

    /// Like [`Cluster::exec`], but as little held to the node's share of the CPUs as its daemon is.
    pub fn exec_unlimited(&self, node: usize) -> Command {
        let mut command = own_program();
        command
            .args(["exec", "--name", self.place.name(), "--unlimited", self.name(node), "--"])
            .stdin(Stdio::null());
        command
    }

    /// Has the lab's supervisor carry out an order.
    pub fn order(&self, order: &Order) -> Result<()> {
        control::order(&self.place, order)
    }

    /// Waits until node 1 counts a node as up.
    pub fn await_up(&self, node: usize) -> Result<()> {
        let is_up = |one: &api::NodeInfo| one.name == self.name(node) && one.state == "up";
        let look = || daemon::snapshot(self.inits[0]).ok()?.nodes.iter().any(is_up).then_some(());
        crate::wait::until(Duration::from_mins(1), 100, look)
            .with_context(|| format!("{} does not come up", self.name(node)))
    }

    /// Takes a checkpoint of a job of node 1 that has checkpoints.
    pub fn checkpoint(&self, job: &str) -> Result<CheckpointInfo> {
        let request =
            Request::Checkpoint { what: format!("job:{job}"), folder: "/srv".into(), is_named: false };
        match Client::connect(Some(&self.socket(1)))?.call(&request)? {
            Response::Checkpointed { mut checkpoints } => {
                checkpoints.pop().context("no checkpoint was taken")
            }
            _ => bail!("no report of the checkpoint"),
        }
    }

    /// Moves a job of node 1, and waits for the end of the move.
    pub fn migrate(&self, job: &str, to: &str) -> Result<Asked> {
        let request = Request::Migrate(MigrateRequest {
            what: format!("job:{job}"),
            to: to.to_string(),
            dry_run: false,
            manner: Default::default(),
            no_wait: false,
            timeout_ms: Some(MOVE_PATIENCE_MS),
            progress: false,
        });
        let mut client = Client::connect(Some(&self.socket(1)))?;
        let (started, from_ns) = (Instant::now(), unix_ns());
        let response = client.call(&request).with_context(|| format!("the move of {job} to {to} failed"))?;
        let (ms, until_ns) = (started.elapsed().as_secs_f64() * 1e3, unix_ns());
        let Response::Migrated { reports } = response else { bail!("no report of the move to {to}") };
        let info = reports.into_iter().next().context("the move has no report")?;
        if let Some(error) = &info.error {
            bail!("the move of {job} to {to} failed: {error}");
        }
        Ok(Asked { ms, from_ns, until_ns, report: Report::new(&info)? })
    }
}
