//! The daemon's knowledge: the cluster as it was last heard of, jobs, guests and migrations.

use super::accounts::Accounts;
use super::events::Events;
use super::history::History;
use super::jobs::{Jobs, Process};
use super::membership::Member;
use super::moves::Announced;
use super::names::natural;
use super::policy::Policy;
use super::shepherds::{Guest, HomeShepherd, KeptMemory};
use super::switches::Orders;
use super::troubles::Troubles;
use super::{Daemon, settings};
use api::{MigrationInfo, NodeInfo, Snapshot};
use loadsched::gossip::Gossip;
use migration::machine;
use migration::messages::control::MoveFigures;
use serde::{Deserialize, Serialize};
use setup::config::Config;
use setup::limits::Limits;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How long a node that is down is still shown.
const SHOW_DOWN: Duration = Duration::from_secs(600);
/// The trouble with two nodes of one name, and what to do about it.
pub const DOUBLED: &str = "two nodes have one name, and nothing moves to or from them; \
                           name one otherwise: `name = \"…\"` in its /etc/migd/migd.toml, and restart it";
/// Number of ended migrations in a snapshot.
const RECENT: usize = 50;

/// The switches of `mosctl`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Switches {
    /// No process leaves by the balancer's choice.
    pub stay: bool,
    /// No process whose home is this node leaves by the balancer's choice.
    pub lstay: bool,
    /// No guest arrives.
    pub block: bool,
    /// No load is told to other nodes.
    pub quiet: bool,
    /// Guests are to leave, and none arrives.
    pub draining: bool,
}

/// A migration under way.
#[derive(Debug)]
pub struct InFlight {
    /// The migration's entry in lists.
    pub info: MigrationInfo,
    /// The migration is only tried: nothing will be committed.
    pub dry_run: bool,
    /// The time at which the migration began.
    pub started: Instant,
    /// Tells the outcome to the task that waits for it.
    pub outcome: Option<oneshot::Sender<Result<MoveFigures, api::ApiError>>>,
    /// The shepherd that was told to carry out the migration.
    pub shepherd: Option<HomeShepherd>,
    /// The shepherd has begun with the migration.
    pub taken_up: bool,
    /// The process runs at its target, and a part of its memory is still on its way.
    pub arrived: bool,
    /// The migration was called off: nobody wants it any more.
    pub called_off: bool,
    /// An attempt has failed as the processes changed just before the freeze.
    pub is_restless: bool,
}

/// All that the daemon knows and that its tasks share.
#[derive(Debug)]
pub struct State {
    /// The members to join, by address or host name.
    pub seeds: Vec<String>,
    /// The addresses of those seeds that are host names.
    pub seed_addresses: HashMap<String, Vec<SocketAddr>>,
    /// The names of all members so far, including those that are down for long.
    pub known_names: BTreeSet<String>,
    /// The policy's settings in file and flags, as they were last read.
    pub loaded: BTreeMap<String, String>,
    /// The reason why the settings could not be read again, if they could not.
    pub refused_settings: Option<String>,
    /// Whether the balancer moves processes.
    pub balance: bool,
    /// How long jobs wait for a link that is cut, unless they say otherwise.
    pub patience: Duration,
    /// How far the changes of jobs that are away may be ahead of home.
    pub write_lag: Duration,
    /// Processes that were lost a moment ago, each with the time.
    pub lost: Vec<(Instant, api::ProcessInfo)>,
    /// Processes whose shepherd has died, until they have been seen to.
    pub forsaken: BTreeSet<i32>,
    /// Tells the outcomes of checkpoints to the tasks that wait for them, by numbers that are counted with those of moves.
    pub checkpoints: HashMap<u64, oneshot::Sender<super::checkpoints::Outcome>>,
    /// What keeps other nodes from being members.
    pub troubles: Arc<Troubles>,
    /// The other members, as the membership protocol sees them.
    pub members: Vec<Member>,
    down_since: HashMap<SocketAddr, Instant>,
    /// The jobs that were placed of late, if there are any.
    pub series: Option<super::spreading::series::Series>,
    /// The load of the other nodes, as gossip has told it.
    pub gossip: Gossip,
    /// The figures of nodes that were asked for them, and when they came.
    pub asked: HashMap<SocketAddr, (NodeInfo, Instant)>,
    /// The time at which the other nodes were last asked for their figures.
    pub refreshed: Option<Instant>,
    started: Instant,
    /// This node's own figures.
    pub own: NodeInfo,
    /// The time at which this node's figures were measured.
    pub measured: Instant,
    /// The switches of `mosctl`.
    pub switches: Switches,
    /// The CPUs and the bytes of this node that the batch queue has reserved.
    pub reserved: (u32, u64),
    /// The owner's limits on guests.
    pub limits: Limits,
    /// Whether guests run only when no other process wants to: this is wanted, and in force.
    pub guests_yield: bool,
    /// The reason why guests are not where the node's owner wants them, if they are not.
    pub misplaced: Option<String>,
    /// The jobs whose home is this node.
    pub jobs: Jobs,
    /// The home shepherds, by the PID of the process that each serves.
    pub homes: HashMap<i32, HomeShepherd>,
    /// The host shepherds and their guests, by session token (hexadecimal).
    pub guests: BTreeMap<String, Guest>,
    /// Memory of guests that have gone home and may come again, by session token.
    pub kept: HashMap<String, KeptMemory>,
    /// The sessions that were announced and may come, by token.
    pub announced: HashMap<[u8; 16], Announced>,
    /// What the homes have told of the guests, by their PID at home and the home's name.
    pub told: HashMap<(i32, String), super::admission::Told>,
    /// The migrations under way, by number.
    pub migrations: BTreeMap<u64, InFlight>,
    /// The next migration's number.
    pub next_migration: u64,
    /// Ended migrations.
    pub history: History,
    /// The accounts of jobs.
    pub accounts: Accounts,
    /// The latest events.
    pub events: Events,
    /// The balancer's memory.
    pub policy: Policy,
}

impl State {
    /// The state at the daemon's start. `birth`: see [`super::membership::birth`]. An error says which setting cannot
    /// be used.
    pub fn new(config: &Config, address: SocketAddr, birth: u64, orders: &Orders) -> Result<State, String> {
        let speed = orders.speed(config.speed).or(config.speed);
        let speed = speed.unwrap_or_else(|| machine::speed(&config.state_dir));
        let history = History::load(&config.state_dir);
        let mut state = State {
            seeds: config.seeds.clone(),
            seed_addresses: HashMap::new(),
            troubles: Arc::default(),
            known_names: BTreeSet::new(),
            loaded: BTreeMap::new(),
            refused_settings: None,
            balance: true,
            patience: setup::values::Values::default().patience,
            write_lag: setup::values::Values::default().write_lag,
            lost: Vec::new(),
            forsaken: BTreeSet::new(),
            checkpoints: HashMap::new(),
            members: Vec::new(),
            down_since: HashMap::new(),
            series: None,
            gossip: Gossip::new(address, birth / 1000),
            asked: HashMap::new(),
            refreshed: None,
            started: Instant::now(),
            own: NodeInfo {
                name: config.name.clone(),
                address: address.to_string(),
                state: "up".into(),
                speed,
                ..NodeInfo::default()
            },
            measured: Instant::now(),
            switches: orders.switches,
            reserved: (0, 0),
            limits: Limits::default(),
            guests_yield: false,
            misplaced: None,
            jobs: Jobs::default(),
            homes: HashMap::new(),
            guests: BTreeMap::new(),
            kept: HashMap::new(),
            announced: HashMap::new(),
            told: HashMap::new(),
            migrations: BTreeMap::new(),
            next_migration: history.last_id() + 1,
            history,
            accounts: Accounts::new(&config.state_dir),
            events: Events::new(&config.name),
            policy: Policy::default(),
        };
        settings::load(&mut state, &config.policy)?;
        Ok(state)
    }

    /// The migration `id` of this process, if it is under way. The number alone may be from an earlier life
    /// of the daemon.
    pub fn flight(&mut self, id: u64, pid: i32) -> Option<&mut InFlight> {
        self.migrations.get_mut(&id).filter(|flight| flight.info.pid == pid)
    }

    /// The time on a clock that never goes back, ms.
    pub fn clock_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// The addresses of the other daemons that are not down.
    pub fn up(&self) -> Vec<SocketAddr> {
        let up = self.members.iter().filter(|member| member.state != foca::State::Down);
        up.map(|member| member.identity.address).collect()
    }

    /// Whether there is no process to look after: neither jobs nor guests.
    pub fn has_nobody(&self) -> bool {
        self.jobs.is_empty()
            && self.guests.is_empty()
            && self.announced.is_empty()
            && self.accounts.open.is_empty()
    }

    /// The processes of guests, by their PIDs here, with the CPU time that each had used before it came, ms.
    pub fn guest_processes(&self) -> impl Iterator<Item = (i32, u64)> {
        let processes = self.guests.values().flat_map(Guest::processes);
        processes.map(|(pid, at_home)| {
            (pid, at_home.and_then(|at_home| self.told.get(at_home)).map_or(0, |told| told.worked_ms))
        })
    }

    /// The processes that have arrived here within the last `time`, by their PIDs here: guests, and those that have
    /// come home.
    pub fn arrived_within(&self, time: Duration) -> impl Iterator<Item = i32> {
        let guests = self.guests.values().filter(move |guest| guest.since.elapsed() < time);
        let back = self.jobs.processes.values().filter(move |process| {
            process.node == self.own.name && process.moved_at.is_some_and(|at| at.elapsed() < time)
        });
        guests.flat_map(Guest::processes).map(|(pid, _)| pid).chain(back.map(|process| process.kept.pid))
    }

    /// This node's entry in the list of nodes.
    pub fn own_info(&self) -> NodeInfo {
        let away = |process: &&Process| process.node != self.own.name;
        NodeInfo {
            guests_out: self.jobs.processes.values().filter(away).count() as u32,
            guests_in: self.guests.len() as u32,
            guest_mem_bytes: self.guests.values().map(Guest::rss_bytes).sum(),
            blocked: self.switches.block,
            stay: self.switches.stay,
            lstay: self.switches.lstay,
            quiet: self.switches.quiet,
            draining: self.switches.draining,
            reserved: self.limits.is_reserved,
            guests_yield: self.guests_yield,
            max_guests: self.limits.max_guests,
            max_guest_mem_bytes: self.limits.guest_mem_bytes,
            classes: self.limits.classes.clone(),
            age_ms: self.measured.elapsed().as_millis() as u64,
            ..self.own.clone()
        }
    }

    /// Every known node, this one among them, in the order of their numbers.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        let mut nodes = BTreeMap::new();
        for member in &self.members {
            let identity = &member.identity;
            let state = match member.state {
                foca::State::Alive => "up",
                foca::State::Suspect => "suspect",
                foca::State::Down => "down",
            };
            let since = self.down_since.get(&identity.address);
            if state == "down" && since.is_none_or(|since| since.elapsed() > SHOW_DOWN) {
                continue;
            }
            let mut info = self.figures_of(identity.address);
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
        let doubled = self.doubled_names();
        for node in nodes.values_mut() {
            node.blocked |= doubled.contains_key(&node.name) || doubled.contains_key(&self.own.name);
        }
        nodes.insert(natural(&self.own.name), self.own_info());
        let number = |(index, node): (usize, NodeInfo)| NodeInfo { number: index as u32 + 1, ..node };
        nodes.into_values().enumerate().map(number).collect()
    }

    /// The names that several nodes have which are not down, each with the addresses. Moves would go astray.
    pub fn doubled_names(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut names: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let own = (self.own.name.clone(), self.own.address.clone());
        let others = self.members.iter().filter(|member| member.state != foca::State::Down);
        let others = others.map(|one| (one.identity.name.clone(), one.identity.address.to_string()));
        for (name, address) in others.chain([own]) {
            names.entry(name).or_default().insert(address);
        }
        names.retain(|_, addresses| addresses.len() > 1);
        names
    }

    /// The whole state at this moment, for lists.
    pub fn snapshot(&self) -> Snapshot {
        let home = &self.own.name;
        let mut processes: Vec<_> =
            self.jobs.processes.values().map(|process| self.jobs.info(home, process)).collect();
        processes.extend(self.guests.values().flat_map(|guest| guest.infos(home)));
        let in_flight = self.migrations.values().map(|flight| MigrationInfo {
            total_ms: flight.started.elapsed().as_secs_f64() * 1000.0,
            ..flight.info.clone()
        });
        let migrations = in_flight.chain(self.history.newest(RECENT).cloned()).collect();
        Snapshot { node: home.clone(), nodes: self.nodes(), processes, migrations, remarks: Vec::new() }
    }
}

impl Daemon {
    /// Takes in the members as the membership protocol sees them.
    pub(super) fn publish_members(&self, members: Vec<Member>) {
        let mut state = self.lock();
        let now = Instant::now();
        let down: Vec<SocketAddr> = members
            .iter()
            .filter(|member| member.state == foca::State::Down)
            .map(|member| member.identity.address)
            .collect();
        state.down_since.retain(|address, _| down.contains(address));
        let mut lost = Vec::new();
        for address in down {
            if let Entry::Vacant(unknown) = state.down_since.entry(address) {
                unknown.insert(now);
                lost.push(address);
            }
        }
        if !lost.is_empty() {
            lost.into_iter().for_each(|address| state.gossip.lost(address));
            self.load_now.notify_one();
        }
        // A restarted node has a new identity at the old address; the old one is of no interest.
        let newest = |member: &Member| {
            members.iter().all(|other| {
                other.identity.address != member.identity.address
                    || other.identity.bump <= member.identity.bump
            })
        };
        let up = |members: &[Member]| members.iter().filter(|m| m.state != foca::State::Down).count();
        if up(&members) > up(&state.members) {
            self.load_now.notify_one();
        }
        let doubled = state.doubled_names();
        let names = |members: &[Member]| {
            let up = members.iter().filter(|member| member.state != foca::State::Down);
            up.map(|member| member.identity.name.clone()).collect()
        };
        let before = names(&state.members);
        state.members = members.iter().filter(|member| newest(member)).cloned().collect();
        let after = names(&state.members);
        state.events.members_changed(&before, &after);
        state.policy.failing.keep_nodes(|name| after.contains(name));
        for (name, addresses) in state.doubled_names() {
            if !doubled.contains_key(&name) {
                tracing::error!(name, ?addresses, "{DOUBLED}");
            }
        }
    }
}
