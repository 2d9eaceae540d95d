//! The node daemon: membership, load, the API, the shepherds it starts, and the driver of the policy.
//!
//! A handful of tasks share one `Daemon`. Their common knowledge is one `State` behind one lock, which is held for short
//! moments and never across an await. Each part of it belongs to one module, and a module imports only from rows below its own:
//!
//! | module | does |
//! |---|---|
//! | `daemon`, `shutdown` | starts and stops all tasks; acts when the machine is about to stop |
//! | `port`, `batch` | the TCP port, for peers, sessions and new nodes; what the batch queue needs of this node |
//! | `api` | the commands' socket and the web page |
//! | `rehoming` | gives detached jobs and those of the queue other homes |
//! | `start`, `sampler` | takes in new jobs; looks at `/proc` every second |
//! | `balancer`, `checkpoints` | carries out what `loadsched` decides; keeps a shepherd with each job that has checkpoints |
//! | `moves` | migrations of this home's processes, and their home shepherds |
//! | `addresses`, `services` | grants jobs addresses of their own; this node's proxy, and the leases of services' copies |
//! | `jobs`, `guests` | this home's processes; other homes' processes on this node |
//! | `cluster`, `events` | the other nodes; what has happened |
//! | `node`, `shepherds`, `log` | this machine; the start of shepherds; the form of the log |
//!
//! No page of any process passes through the daemon, so moved processes outlive a restart. The streams of `mosq run` are resumed after one.
#![forbid(unsafe_code)]

mod addresses;
mod api;
mod balancer;
mod batch;
mod checkpoints;
pub mod cli;
mod cluster;
mod daemon;
mod events;
mod guests;
mod jobs;
mod log;
mod mount;
mod moves;
mod node;
mod port;
mod rehoming;
mod sampler;
mod services;
mod shepherds;
mod shutdown;
mod start;

use crate::addresses::claims::Claims;
use crate::api::Api;
use crate::balancer::Policy;
use crate::checkpoints::takeover::Takeovers;
use crate::checkpoints::watcher::WatcherProcess;
use crate::cluster::load_gossip::Loads;
use crate::cluster::members::Members;
use crate::cluster::membership;
use crate::cluster::names::natural;
use crate::cluster::peers::Peers;
use crate::events::Events;
use crate::guests::Guests;
use crate::guests::admission::user_numbers::UserNumbers;
use crate::guests::guest::Guest;
use crate::guests::priority::Yielding;
use crate::jobs::accounts::Accounts;
use crate::jobs::lineage::Lineage;
use crate::jobs::registry::Registry;
use crate::jobs::{Job, Jobs, Process};
use crate::moves::flights::Moves;
use crate::moves::homes::Homes;
use crate::node::own::OwnNode;
use crate::node::processes::Units;
use crate::node::settings::LiveSettings;
use crate::node::switches::Orders;
use crate::node::users::Users;
use crate::port::relayed::Relayed;
use crate::rehoming::arriving::Adoptions;
use crate::services::Services;
use ::api::{MigrationInfo, NodeInfo};
use parking_lot::{Mutex, MutexGuard};
use setup::config::Config;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, mpsc};

/// What all tasks share.
struct Daemon {
    config: Config,
    /// The address under which the other daemons dial us.
    address: SocketAddr,
    units: Units,
    read_settings: ReadSettings,
    state: Mutex<State>,
    /// The administrator's orders, as they are on disk.
    orders: Mutex<Orders>,
    peers: Arc<Peers>,
    membership: mpsc::Sender<membership::Input>,
    /// Wakes the policy before its time: something has arrived, ended or been asked for.
    policy_now: Notify,
    /// Wakes the load gossip before its time: our load has to be told at once.
    load_now: Notify,
    users: Users,
    user_numbers: UserNumbers,
    yielding: Yielding,
    lineage: Lineage,
    registry: Registry,
    watcher: WatcherProcess,
    takeovers: Takeovers,
    relayed: Relayed,
    api: Api,
    /// The batch queue's part of this daemon.
    queue: OnceLock<Arc<queue::Gateway>>,
}

/// Reads flags and file again.
type ReadSettings = Box<dyn Fn() -> anyhow::Result<Config> + Send + Sync>;

impl Daemon {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The claims to jobs' addresses. They write to the disk, so they are used without the lock.
    fn claims(&self) -> Arc<Claims> {
        Arc::clone(&self.lock().claims)
    }

    /// This node's part in services, which has locks of its own.
    fn services(&self) -> Arc<Services> {
        Arc::clone(&self.lock().services)
    }
}

/// The parts that change together. Only questions that span several of them are answered here.
#[derive(Debug)]
struct State {
    own: OwnNode,
    settings: LiveSettings,
    members: Members,
    loads: Loads,
    jobs: Jobs,
    accounts: Accounts,
    guests: Guests,
    moves: Moves,
    homes: Homes,
    adoptions: Adoptions,
    claims: Arc<Claims>,
    services: Arc<Services>,
    events: Events,
    policy: Policy,
}

impl State {
    /// Drops a job that is another home's, with its account.
    fn forget_job(&mut self, number: u64) {
        self.jobs.forget(number);
        self.accounts.forget(number);
    }

    /// Whether a job has this number, or had it until a moment ago.
    fn has_job(&self, number: u64) -> bool {
        self.jobs.job(number).is_some() || self.accounts.is_open(number)
    }

    /// The state at the daemon's start. An error says which setting cannot be used.
    fn new(
        config: &Config,
        address: SocketAddr,
        start_number: u64,
        orders: &Orders,
    ) -> Result<State, String> {
        let mut settings = LiveSettings::default();
        settings.load(&config.policy)?;
        Ok(State {
            own: OwnNode::new(config, address, orders),
            settings,
            members: Members::new(config, address),
            loads: Loads::new(address, start_number),
            jobs: Jobs::new(&config.name),
            accounts: Accounts::new(&config.state_dir),
            guests: Guests::default(),
            moves: Moves::new(&config.state_dir),
            homes: Homes::default(),
            adoptions: Adoptions::default(),
            claims: Arc::new(Claims::load(&config.state_dir)),
            services: Arc::new(Services::load(&config.state_dir, &config.name)),
            events: Events::new(&config.name),
            policy: Policy::default(),
        })
    }

    /// This node's entry in the list of nodes.
    fn own_info(&self) -> NodeInfo {
        let (switches, limits) = (self.own.switches(), &self.settings.limits);
        NodeInfo {
            guests_out: self.jobs.away().count() as u32,
            guests_in: self.guests.all().len() as u32,
            guest_mem_bytes: self.guests.all().map(Guest::rss_bytes).sum(),
            blocked: switches.block,
            stay: switches.stay,
            lstay: switches.lstay,
            quiet: switches.quiet,
            draining: switches.draining,
            reserved: limits.is_reserved,
            guests_yield: self.guests.are_yielding(),
            max_guests: limits.max_guests,
            max_guest_mem_bytes: limits.guest_mem_bytes,
            classes: limits.classes.clone(),
            age_ms: self.own.measured_ms_ago(),
            ..self.own.clone()
        }
    }

    /// Every known node, this one among them, in the order of their numbers.
    fn nodes(&self) -> Vec<NodeInfo> {
        let mut nodes = BTreeMap::new();
        for (identity, state) in self.members.listed() {
            let mut info = self.loads.figures_of(identity.address);
            info.name.clone_from(&identity.name);
            info.address = identity.address.to_string();
            info.state = state.into();
            // If two members have one name, the one that is up is meant.
            let place = nodes.entry(natural(&info.name)).or_insert_with(|| info.clone());
            if place.state == "down" {
                *place = info;
            }
        }
        // If several nodes have one name, it is not certain where a move would lead. No balancer is to send a process
        // there, or away from such a node.
        let doubled = self.members.doubled_names();
        for node in nodes.values_mut() {
            node.blocked |= doubled.contains_key(&node.name) || doubled.contains_key(&self.own.name);
        }
        nodes.insert(natural(&self.own.name), self.own_info());
        let number = |(index, node): (usize, NodeInfo)| NodeInfo { number: index as u32 + 1, ..node };
        nodes.into_values().enumerate().map(number).collect()
    }

    /// Whether programs of a job are placed. What holds the balancer holds a batch too.
    fn is_spread(&self, job: &Job) -> bool {
        job.spec.spread || !job.batch.is_empty() && self.places_batches()
    }

    /// Whether the programs of a batch may leave, and have a node to go to.
    fn places_batches(&self) -> bool {
        !self.members.all().is_empty()
            && self.settings.balance
            && !self.own.switches().stay
            && !self.own.switches().lstay
    }

    /// The job of a process, if it is to be spread.
    fn spread_job(&self, pid: i32) -> Option<u64> {
        self.jobs.job_of(pid).filter(|job| self.is_spread(job)).map(|job| job.number)
    }

    /// The node where a process is, or where it goes.
    fn node_of<'a>(&'a self, process: &'a Process) -> &'a str {
        let flight = process.place.moving().and_then(|id| self.moves.get(id));
        flight.map_or(process.place.node(), |flight| &flight.info().to)
    }

    /// The memory that jobs of `mosrun` have declared on this node, bytes.
    fn declared_here(&self) -> u64 {
        let own = self.jobs.declared_bytes().get(self.own.name.as_str()).copied().unwrap_or(0);
        own + self.guests.declared_bytes().values().sum::<u64>()
    }

    /// Takes in a move that has ended, or the loss of a process: for the job's account, the listeners and the history.
    fn record(&mut self, migration: MigrationInfo) {
        self.accounts.moved(&self.jobs, &migration);
        self.events.moved(&migration);
        self.moves.add_to_history(migration);
    }
}
