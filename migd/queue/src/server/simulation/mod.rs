//! Runs the server with its real database and real votes against model launchers, on 2 to 5 nodes. Jobs and copies of services change
//! their homes, and nodes leave in order, while servers, links, nodes, the network and commits fail at random, the clock is set and the
//! database is lost. `QUEUE_SEEDS` chooses the number of runs, and `QUEUE_SEED` the first.

mod homes;
mod judge;
mod launcher;
mod network;
mod users;

use super::disk::{Chore, Disk, write_one};
use super::{Answer, Event, Now, Rules, Server, Written, handle};
use crate::link::{Cause, Mark, Offer, Report};
use crate::store::{Database, Location, Seal, Store};
use judge::Judge;
use launcher::{Change, Launcher};
use loadsched::services::{LEASE_MS, Standing};
use network::Network;
use queue_api::{Exit, Response, Spec};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use setup::config::QueueSettings;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;

const NODES: [&str; 5] = ["a", "b", "c", "d", "e"];
const CPUS: u32 = 2;
const TICK_MS: u64 = 50;
const NODE_TIMEOUT_MS: u64 = 20_000;
/// The silence after which the server drops a link, ms.
const LINK_LIMIT_MS: u64 = 10_000;
/// How often a lease is asked for, and how long a start waits for its first, ms.
const RENEW_MS: u64 = 600;
const FIRST_LEASE_MS: u64 = 15_000;

fn node_named(name: &str) -> usize {
    NODES.iter().position(|node| *node == name).expect("a node")
}

fn address_of(node: usize) -> IpAddr {
    [10, 0, 0, 1 + node as u8].into()
}

/// A server with its end of the database.
struct Life {
    server: Server,
    store: Store,
    chores: std::sync::mpsc::Receiver<Chore>,
}

impl Life {
    fn begin(file: &Path, seat: usize, mark: Mark, now: Now) -> Life {
        let database = Database { location: Location::File(file.into()), seal: Seal::new(&[1; 32]) };
        let (mut store, (to_do, chores)) =
            (Store::open(&database).expect("opened"), std::sync::mpsc::channel());
        let inheritance = handle::inherit(&mut store, &database, mark).expect("read");
        let settings = QueueSettings {
            node_timeout: Duration::from_millis(NODE_TIMEOUT_MS),
            ..QueueSettings::default()
        };
        let rules = Rules::new(NODES[seat], &["/data".into()], &settings, database.seal);
        Life { server: Server::new(rules, inheritance, |meta| Disk::new(meta, to_do), now), store, chores }
    }
}

/// How often the rarer things have happened.
#[derive(Debug, Default)]
struct Counts {
    arrivals: u64,
    departures: u64,
    thaws: u64,
    lost_databases: u64,
}

struct World {
    random: SmallRng,
    now_ms: u64,
    /// How far the wall clock is ahead of the steady one.
    wall_ms: u64,
    folder: tempfile::TempDir,
    /// The name of the database in that folder. The next number is that of an old copy.
    file: u32,
    has_lost_database: bool,
    /// The node of the server.
    seat: usize,
    life: Life,
    network: Network,
    launchers: Vec<Launcher>,
    draining: Vec<bool>,
    submissions: Vec<(Spec, mpsc::UnboundedReceiver<Answer>)>,
    judge: Judge,
    counts: Counts,
}

impl World {
    fn new(seed: u64, counts: Counts) -> World {
        let (mut random, folder) =
            (SmallRng::seed_from_u64(seed), tempfile::tempdir_in("/dev/shm").expect("a folder"));
        let count = random.random_range(2..=NODES.len());
        let (seat, now_ms, wall_ms) = (random.random_range(0..count), 100_000, 1 << 40);
        let now = Now { unix_ms: wall_ms + now_ms, steady_ms: now_ms };
        let mut world = World {
            random,
            now_ms,
            wall_ms,
            life: Life::begin(&folder.path().join("0"), seat, Mark::default(), now),
            folder,
            file: 0,
            has_lost_database: false,
            seat,
            network: Network::new(count, now_ms),
            launchers: (0..count).map(|_| Launcher::default()).collect(),
            draining: vec![false; count],
            submissions: Vec::new(),
            judge: Judge::default(),
            counts,
        };
        world.introduce_nodes();
        world
    }

    fn now(&self) -> Now {
        Now { unix_ms: self.wall_ms + self.now_ms, steady_ms: self.now_ms }
    }

    fn tell(&mut self, event: Event) {
        self.life.server.take(event, self.now());
        self.life.server.act(self.now());
    }

    fn introduce_nodes(&mut self) {
        for name in self.network.members(self.seat).0 {
            self.tell(Event::Address(name.clone(), address_of(node_named(&name))));
        }
    }

    fn offer(&self, node: usize) -> Offer {
        Offer { cpus: CPUS, memory: 1 << 40, is_draining: self.draining[node], ..Offer::default() }
    }

    fn write(&mut self, may_fail: bool) {
        let Ok(Chore::Write(batch, needs)) = self.life.chores.try_recv() else { return };
        let written = match may_fail && self.random.random_ratio(1, 40) {
            true => Written { batch: *batch, outcome: Err("full".into()), loaded: Err("full".into()) },
            false => write_one(&mut self.life.store, *batch, needs),
        };
        if may_fail && self.random.random_ratio(1, 150) {
            return self.crash();
        }
        self.tell(Event::Written(Box::new(written)));
        for (spec, answered) in &mut self.submissions {
            if let Ok(Answer::Whole(Response::Submitted(id))) = answered.try_recv() {
                assert!(self.judge.accepted.insert(id, spec.clone()).is_none(), "{id} is used twice");
            }
        }
        self.submissions.retain(|(_, answered)| !answered.is_closed() || !answered.is_empty());
    }

    fn crash(&mut self) {
        let (file, mark) =
            (self.folder.path().join(self.file.to_string()), self.launchers[self.seat].mark.clone());
        self.life = Life::begin(&file, self.seat, mark, self.now());
        self.launchers.iter_mut().for_each(|launcher| launcher.link = None);
        self.introduce_nodes();
    }

    /// Copies the database to where [`World::lose_database`] finds it.
    fn copy_database(&mut self) {
        let [present, next] =
            [self.file, self.file + 1].map(|file| self.folder.path().join(file.to_string()));
        if !next.exists() {
            let connection = rusqlite::Connection::open(present).expect("opened");
            connection.execute("VACUUM INTO ?1", [next.to_str()]).expect("copied");
        }
    }

    /// Starts the server with an empty database, or with an old copy.
    fn lose_database(&mut self) {
        self.file += 1;
        self.has_lost_database = true;
        self.counts.lost_databases += 1;
        self.crash();
    }

    fn drop_link(&mut self, node: usize) {
        if self.launchers[node].link.take().is_some() {
            self.tell(Event::Link(NODES[node].into(), None));
        }
    }

    fn switch_off(&mut self, node: usize) {
        self.drop_link(node);
        if let Some((_, Change::Offered(to, next), _)) = self.launchers[node].leaving {
            self.decide(to, next);
        }
        // The end of a task is known when all of its parts have been heard of.
        for run in self.launchers[node].lose_power() {
            self.judge.completed.remove(&run.held.part.placement.task);
        }
        self.judge.outvoted_ms.insert(node, self.now_ms);
        self.draining[node] = false;
        match node == self.seat {
            true => self.crash(),
            false => self.network.machines[node].is_on = false,
        }
    }

    /// Delivers some messages each way, or makes the link.
    fn deliver(&mut self, node: usize) {
        let (offer, now_ms, launcher) = (self.offer(node), self.now_ms, &mut self.launchers[node]);
        let Some(link) = &mut launcher.link else {
            if self.network.reaches(self.seat, node) && self.random.random_ratio(1, 5) {
                let (to_launcher, orders) = mpsc::unbounded_channel();
                launcher.begin_link(orders);
                let held = launcher.runs.values().map(|run| run.held.clone()).collect();
                let hello = Report::Hello(offer, held, launcher.mark.clone());
                self.tell(Event::Address(NODES[node].into(), address_of(node)));
                self.tell(Event::Link(NODES[node].into(), Some((to_launcher, hello))));
            }
            return;
        };
        if !self.network.joins(self.seat, node) {
            if now_ms > link.used_ms + LINK_LIMIT_MS {
                self.drop_link(node);
            }
            return;
        }
        link.used_ms = now_ms;
        let [reports, orders] = [(); 2].map(|()| self.random.random_range(0..6));
        let reports = Vec::from_iter(std::iter::from_fn(|| link.reports.pop_front()).take(reports));
        for order in Vec::from_iter(std::iter::from_fn(|| link.orders.try_recv().ok()).take(orders)) {
            tracing::debug!(now_ms, node, ?order);
            self.judge_order(node, &order);
            self.launchers[node].obey(order);
        }
        for report in reports {
            tracing::debug!(now_ms, node, ?report);
            self.tell(Event::Report(NODES[node].into(), report));
        }
    }

    fn finish(&mut self, node: usize) {
        let launcher = &mut self.launchers[node];
        let held = launcher.leaving.as_ref().map(|(serial, ..)| *serial);
        let parts = launcher.running().filter(|run| run.duty.is_none()).map(|run| &run.held.part);
        let mut free = parts.filter(|part| part.share == 0 && Some(part.serial) != held);
        let Some((serial, task)) = free.next().map(|part| (part.serial, part.placement.task)) else { return };
        drop(free);
        launcher.end(serial, Cause::Exited, Some(Exit::Code(0)));
        self.judge.completed.insert(task);
    }

    fn renew_leases(&mut self, node: usize) {
        let now_ms = self.now_ms;
        for serial in Vec::from_iter(self.launchers[node].runs.keys().copied()) {
            let run = self.launchers[node].runs.get_mut(&serial).expect("it is there");
            let Some(claim) = run.duty.as_mut().and_then(|duty| duty.claim.as_mut()) else { continue };
            if run.held.end.is_some() || now_ms < run.asked_ms + RENEW_MS {
                continue;
            }
            run.asked_ms = now_ms;
            if self.network.grants(node, claim) {
                self.counts.thaws += u64::from(claim.has_run && run.lease_ms <= now_ms);
                (claim.has_run, run.lease_ms) = (true, now_ms + LEASE_MS);
            } else if run.lease_ms == 0 && now_ms > run.since_ms + FIRST_LEASE_MS {
                self.launchers[node].end(serial, Cause::Unfit, None);
            } else if run.lease_ms <= now_ms + RENEW_MS && now_ms > self.judge.rivalled_ms + 2 * LEASE_MS {
                self.judge_loss(node, serial, "is frozen");
            }
        }
    }

    /// Does what a node does each second.
    fn pulse(&mut self, node: usize) {
        let ((members, standing), offer) = (self.network.members(node), self.offer(node));
        let launcher = &mut self.launchers[node];
        if standing > Standing::Minority && !launcher.must_pause() {
            launcher.assured_ms = self.now_ms;
        }
        launcher.send(Report::Alive(offer, Vec::new()));
        launcher.report_health();
        if !self.draining[node] {
            self.network.fetch_vote(node);
        }
        if node == self.seat {
            self.tell(Event::Members(members, standing));
        }
    }

    fn tick(&mut self, has_faults: bool) {
        self.now_ms += TICK_MS;
        self.network.pass_time(self.now_ms, &mut self.random);
        self.launchers.iter_mut().for_each(|launcher| launcher.now_ms = self.now_ms);
        for node in 0..self.launchers.len() {
            // The server cannot know of an end on a node that it may give up.
            if self.life.server.nodes.find(NODES[node]).is_none_or(|known| {
                self.now_ms + 1000 > self.life.server.nodes[known].heard_ms + NODE_TIMEOUT_MS
            }) {
                for run in self.launchers[node].runs.values() {
                    self.judge.completed.remove(&run.held.part.placement.task);
                }
            }
            if !self.network.machines[node].is_on {
                continue;
            }
            if (self.now_ms + TICK_MS * node as u64).is_multiple_of(1000) {
                self.pulse(node);
            }
            self.renew_leases(node);
            self.deliver(node);
            match self.random.random_range(0..400) {
                0..8 => self.finish(node),
                8 => self.time_out(node),
                9..12 => self.change_home(node, has_faults),
                12..150 => self.change_home(node, self.draining[node]),
                150..170 if self.draining[node] => self.depart(node),
                _ => {}
            }
        }
        self.life.server.act(self.now());
        if self.random.random() {
            self.write(has_faults);
        }
        self.judge_moment();
    }

    /// Brings about a fault or a request, now and then. `kinds` has a bit for each kind of fault that this run has.
    fn disturb(&mut self, kinds: u32) {
        let (node, kind) =
            (self.random.random_range(0..self.launchers.len()), self.random.random_range(0..600));
        let is_on = self.network.machines[node].is_on;
        if kind < 10 {
            if kinds & 1 << kind == 0 {
                return;
            }
            tracing::debug!(self.now_ms, node, kind, "a fault");
        }
        match kind {
            0 => self.crash(),
            1 if is_on => self.switch_off(node),
            2 => self.drop_link(node),
            3 if self.network.machines.iter().all(|machine| !machine.side) => {
                self.network.machines.iter_mut().for_each(|machine| machine.side = self.random.random())
            }
            4 if is_on && node != self.seat => self.drain(node),
            5 => self.wall_ms = (1 << 40) + self.random.random_range(0..10_000_000),
            6 if kinds & 1 << 7 != 0 => self.copy_database(),
            7 if self.random.random_ratio(1, 3) => self.lose_database(),
            8 => self.change_service(),
            9 => self.cancel_some(),
            10..12 => self.network.machines.iter_mut().for_each(|machine| machine.side = false),
            12..20 => self.network.machines[node].is_on = true,
            20..22 => self.serve(),
            22..34 => self.submit(),
            _ => {}
        }
    }

    fn calm(&mut self, ms: u64) {
        (0..ms / TICK_MS).for_each(|_| self.tick(false));
    }

    fn run(&mut self) {
        let kinds = self.random.random::<u32>();
        self.calm(1000);
        self.serve();
        for _ in 0..2400 {
            self.tick(true);
            self.disturb(kinds);
        }
        self.network.machines.iter_mut().for_each(|machine| (machine.is_on, machine.side) = (true, false));
        self.draining.fill(false);
        self.calm(NODE_TIMEOUT_MS + 5000);
        if self.has_lost_database {
            // They may have run, and wait for their owners.
            let known =
                self.life.server.jobs.iter().filter(|job| job.record.copy.is_none()).map(|job| job.record.id);
            self.cancel(known.chain(self.judge.accepted.keys().copied()).collect());
        }
        for _ in 0..100 {
            self.calm(5000);
            if self.is_idle() {
                break;
            }
        }
        self.calm(5000);
        self.serve();
        self.calm(FIRST_LEASE_MS + 10_000);
        self.judge_end();
    }
}

#[test]
fn nothing_is_lost_run_twice_or_killed_without_need() {
    let number =
        |name, default| std::env::var(name).map_or(default, |text: String| text.parse().expect("a number"));
    let (first, seeds, mut counts) = (number("QUEUE_SEED", 0), number("QUEUE_SEEDS", 100), Counts::default());
    if seeds == 1 {
        tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .without_time()
            .with_ansi(false)
            .init();
    }
    for seed in first..first + seeds {
        println!("seed {seed}");
        let mut world = World::new(seed, counts);
        world.run();
        counts = world.counts;
    }
    let Counts { arrivals, departures, thaws, lost_databases } = counts;
    assert!(
        [arrivals, departures, thaws, lost_databases].iter().all(|count| *count >= seeds / 20),
        "{counts:?}"
    );
}
