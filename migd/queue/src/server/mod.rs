//! The queue's server: one state machine that takes [`Event`]s, and answers through channels. It does no I/O of its own.
//!
//! | file | what |
//! |---|---|
//! | this one | the state, and the events |
//! | `handle` | the tasks that feed it: the database, links to launchers, clients |
//! | `job`, `jobs`, `nodes`, `disk` | the parts of its state |
//! | `admission`, `forecast`, `requests`, `actions` | what users ask |
//! | `schedule` | asks [`loadsched::queue`] what starts, moves and is parked |
//! | `runs`, `reports` | tasks that run, and what launchers tell of them |
//! | `gpus` | which GPUs a task gets, and which are in service |
//! | `homes` | runs that get another home |
//! | `services`, `service_requests`, `copies` | the state of services, what users ask of them, and how their copies are kept running |

mod actions;
mod admission;
mod clients;
mod copies;
mod disk;
mod forecast;
mod frames;
mod gpus;
mod handle;
mod homes;
mod job;
mod jobs;
mod nodes;
mod reports;
mod requests;
mod runs;
mod schedule;
mod service_requests;
mod services;
#[cfg(test)]
mod simulation;

pub use handle::{Dial, Handle};

use crate::link::{Order, Owner, Report, Serial};
use crate::store::Reservation;
use crate::store::Stored;
use crate::store::records::{Environment, Meta, ServiceRecord};
use disk::{Disk, Then, Written};
use job::Job;
use jobs::Jobs;
use loadsched::queue::{Stalls, Usage};
use nodes::Nodes;
use queue_api::{DEFAULT_QUEUE, Details, Entry, Filter, Request, Response, Target};
use runs::Run;
use services::Services;
use setup::config::{NamedQueue, QueueSettings};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc::UnboundedSender;

/// How long requests wait after the server's start for the nodes to tell what they have, ms.
const OPENING_MS: u64 = 3000;

/// A user's connection.
#[derive(Clone)]
pub struct Client {
    owner: Arc<Owner>,
    /// The node of the user's command.
    node: Arc<str>,
    answers: UnboundedSender<Answer>,
}

/// An answer. All but the first two kinds are completed from the database.
pub enum Answer {
    Whole(Response),
    Frames(frames::Frames),
    /// The entries of tasks that have not ended, and the filter for the others.
    List(Vec<Entry>, Filter),
    Details(Box<Details>, Target),
    /// The worst of these tasks is the answer to a wait.
    Ended(Target),
}

impl Client {
    fn answer(&self, answer: Answer) {
        let _ = self.answers.send(answer);
    }

    fn say(&self, response: Response) {
        self.answer(Answer::Whole(response));
    }

    fn is_root(&self) -> bool {
        self.owner.uid == 0
    }
}

pub enum Event {
    Request(Client, Request),
    /// The client of this allocation has hung up.
    Abandoned(Client, u64),
    /// The link to a node's launcher has ended, or has begun with this hello.
    Link(String, Option<(UnboundedSender<Order>, Report)>),
    Report(Arc<str>, Report),
    Written(Box<Written>),
    /// This comes each second: the nodes that are not down, and whether they are more than half of all.
    Members(Vec<String>, bool),
    /// See [`crate::Cluster::loads`].
    Loads(Vec<(String, f64, f64)>),
    /// A node has this address.
    Address(String, IpAddr),
    /// Another server may have the database now.
    Deposed,
}

/// The settings that the server needs.
pub struct Rules {
    node: String,
    shared: Vec<PathBuf>,
    queues: BTreeMap<String, NamedQueue>,
    default_queue: String,
    node_timeout_ms: u64,
    kill_wait_secs: u64,
    gpu_weight: u32,
}

impl Rules {
    fn new(node: &str, shared: &[PathBuf], settings: &QueueSettings) -> Rules {
        let mut queues = settings.named.clone();
        let first = queues.keys().next().filter(|_| !queues.contains_key(DEFAULT_QUEUE));
        let default_queue =
            settings.default.as_ref().or(first).map_or(DEFAULT_QUEUE, String::as_str).to_string();
        queues.entry(default_queue.clone()).or_default();
        Rules {
            node: node.into(),
            shared: shared.into(),
            queues,
            default_queue,
            node_timeout_ms: settings.node_timeout.as_millis() as u64,
            kill_wait_secs: settings.kill_wait.as_secs(),
            gpu_weight: settings.gpu_weight,
        }
    }

    /// What reservations of CPUs and GPUs count for fair share, in CPUs times ms.
    fn charge(&self, cpu_ms: u64, gpu_ms: u64) -> f64 {
        cpu_ms as f64 + f64::from(self.gpu_weight) * gpu_ms as f64
    }

    /// The jobs of a queue that is no longer in the settings follow the rules of the default one.
    fn queue(&self, name: &str) -> &NamedQueue {
        self.queues.get(name).unwrap_or_else(|| &self.queues[&self.default_queue])
    }
}

/// What the database had at the server's start.
pub struct Inheritance {
    meta: Meta,
    /// The jobs that have not ended, and those on which they depend.
    jobs: Vec<Stored>,
    reservations: Vec<Reservation>,
    services: Vec<ServiceRecord>,
}

pub struct Server {
    rules: Rules,
    /// Unix time, ms.
    now_ms: u64,
    started_ms: u64,
    jobs: Jobs,
    nodes: Nodes,
    runs: BTreeMap<Serial, Run>,
    services: Services,
    next_serial: Serial,
    usage: Usage,
    stalls: Stalls,
    disk: Disk,
    environments: HashMap<String, Weak<Environment>>,
    /// The requests that wait for the nodes' first words.
    early: Option<Vec<(Client, Request)>>,
    /// Something has happened that may let a task start.
    has_news: bool,
}

impl Server {
    fn new(rules: Rules, inheritance: Inheritance, disk: impl FnOnce(Meta) -> Disk, now_ms: u64) -> Server {
        let Inheritance { meta, jobs, reservations, services } = inheritance;
        let mut usage = Usage::default();
        for Reservation { hour_ms, uid, cpu_ms, gpu_ms } in reservations {
            usage.add(uid, rules.charge(cpu_ms, gpu_ms), hour_ms);
        }
        let mut server = Server {
            rules,
            now_ms,
            started_ms: now_ms,
            jobs: Jobs::default(),
            nodes: Nodes::default(),
            runs: BTreeMap::new(),
            services: Services::new(services, &jobs, meta.epoch),
            next_serial: meta.epoch << 40,
            usage,
            stalls: Stalls::new(),
            disk: disk(meta),
            environments: HashMap::new(),
            early: Some(Vec::new()),
            has_news: true,
        };
        server.disk.meta.nodes.iter().for_each(|name| _ = server.nodes.place(name, now_ms));
        server.jobs.is_recovering = !server.nodes.is_empty();
        let ids: Vec<u64> = jobs.iter().map(|job| job.record.id).collect();
        jobs.into_iter().for_each(|job| server.jobs.insert(Job { is_inherited: true, ..job.into() }));
        ids.iter().for_each(|id| server.jobs.connect(*id, now_ms));
        for id in ids {
            server.inherit_runs(id);
            server.abandon(id, server.rules.node_timeout_ms);
        }
        server
    }

    fn take(&mut self, event: Event, now_ms: u64) {
        self.now_ms = now_ms;
        match event {
            Event::Request(client, request) => match &mut self.early {
                Some(early) => early.push((client, request)),
                None => self.receive(client, request),
            },
            Event::Abandoned(client, job) => self.let_go(&client, job),
            Event::Link(name, link) => {
                let node = self.nodes.place(&name, now_ms);
                let (link, hello) = link.unzip();
                self.nodes.set_link(node, link);
                hello.into_iter().for_each(|hello| self.hear(node, hello));
            }
            Event::Report(name, report) => {
                let node = self.nodes.place(&name, now_ms);
                self.hear(node, report);
            }
            Event::Written(written) => self.follow(*written),
            Event::Members(names, is_majority) => self.count_members(&names, is_majority),
            Event::Address(name, address) => {
                let node = self.nodes.place(&name, now_ms);
                self.nodes[node].address = Some(address);
            }
            Event::Loads(loads) => {
                for (name, cpus, runnable) in loads {
                    self.nodes
                        .find(&name)
                        .into_iter()
                        .for_each(|node| self.nodes[node].load = (cpus, runnable));
                }
            }
            Event::Deposed => {}
        }
    }

    /// Acts on the events so far. Returns in how many ms this has to be called again at the latest.
    fn act(&mut self, now_ms: u64) -> Option<u64> {
        self.now_ms = now_ms;
        let are_there = || !self.nodes.is_empty() && self.nodes.iter().all(|node| node.offer.is_some());
        if self.early.is_some() && (are_there() || now_ms.abs_diff(self.started_ms) > OPENING_MS) {
            self.early
                .take()
                .into_iter()
                .flatten()
                .for_each(|(client, request)| self.receive(client, request));
        }
        if self.jobs.is_recovering && self.has_recovered() {
            self.jobs.end_recovery(now_ms);
            self.has_news = true;
        }
        while let Some(id) = self.jobs.doomed.pop() {
            self.cancel_unstarted(
                id,
                None,
                None,
                Some("the jobs for which it waited have ended otherwise than it needs"),
            );
        }
        if self.early.is_none() && std::mem::take(&mut self.services.has_news) {
            self.tend_services();
        }
        if std::mem::take(&mut self.has_news) {
            self.schedule();
        }
        self.disk.flush(now_ms)
    }

    /// Whether all nodes that ran tasks for an earlier server have told of them, or have had the time to pause them.
    fn has_recovered(&self) -> bool {
        let is_accounted_for =
            |name: &String| self.nodes.find(name).is_some_and(|node| self.nodes[node].is_accounted_for);
        self.disk.meta.nodes.iter().all(is_accounted_for)
            || self.now_ms > self.started_ms + self.rules.node_timeout_ms
    }

    fn count_members(&mut self, names: &[String], is_majority: bool) {
        for name in names {
            let node = self.nodes.place(name, self.now_ms);
            self.nodes[node].seen_ms = self.now_ms;
        }
        let reserved = self.reserved();
        for (node, reserved) in reserved.into_iter().enumerate() {
            self.nodes[node].send(Order::Reserved(reserved.cpus, reserved.memory));
            // Without a majority, this may be the side that is cut off, and the others run on.
            if self.nodes[node].is_linked() || !is_majority {
                self.nodes[node].seen_ms = self.now_ms;
            } else if self.now_ms > self.nodes[node].seen_ms + self.rules.node_timeout_ms {
                self.give_up(node);
            }
        }
        // Half of the nodes are enough for that, so that a cluster of two keeps its services.
        if is_majority || 2 * names.len() >= self.nodes.len() {
            self.lose_copies(names);
        }
        self.jobs.begin(self.now_ms);
        (self.has_news, self.services.has_news) = (true, true);
    }

    /// Does what has waited for a batch.
    fn follow(&mut self, Written { mut batch, outcome, loaded }: Written) {
        let mut submitted: BTreeMap<u64, _> =
            batch.submitted.drain(..).map(|(record, program)| (record.id, (record, program))).collect();
        let (mut touched, mut retries) = (BTreeSet::new(), Vec::new());
        for then in self.disk.written(batch, outcome.is_err(), self.now_ms) {
            match (then, &outcome) {
                (Then::Accept(id, client), _) => {
                    let Some((record, program)) = submitted.remove(&id) else { continue };
                    self.services.accept(&record);
                    self.accept(
                        &client,
                        Stored { record, program, tasks: Vec::new() },
                        outcome.as_ref().err(),
                    );
                }
                (Then::Answer(client, Answer::Whole(_)), Err(why)) => client.say(requests::not_on_disk(why)),
                (Then::Answer(client, answer), _) => client.answer(answer),
                (Then::Settle(id, indices, has_completed), _) => {
                    self.settle(id, &indices, has_completed);
                    touched.insert(id);
                }
                (Then::Forget(node, serial), _) => self.nodes[node].send(Order::Forget(serial)),
                (Then::Expect(serial, next), _) => drop(self.announce_home(serial, next)),
                (Then::Open(node), _) => {
                    self.nodes.set_on_disk(node, self.disk.meta.nodes.contains(&self.nodes[node].name))
                }
                (Then::Retry(client, request, _), _) => retries.push((client, request)),
            }
        }
        touched.iter().for_each(|id| self.wake_waiters(*id));
        match loaded {
            Ok(loaded) => {
                touched.extend(loaded.jobs.iter().map(|job| job.record.id));
                // One that has not ended is in memory, or was when it was read.
                let ended = loaded.jobs.into_iter().filter(|job| job.record.ended_ms.is_some());
                ended.for_each(|job| self.jobs.insert(job.into()));
                retries.into_iter().for_each(|(client, request)| {
                    self.carry_out(client, requests::resolved(request, &loaded.tasks))
                });
            }
            Err(why) => retries.into_iter().for_each(|(client, _)| client.say(requests::unreadable(&why))),
        }
        touched.into_iter().for_each(|id| self.jobs.evict(id));
        self.has_news = true;
    }

    /// Tells of ends that are on disk.
    fn settle(&mut self, id: u64, indices: &[u32], has_completed: bool) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        indices.iter().for_each(|index| {
            if has_completed { &mut job.completed } else { &mut job.failed }.insert(*index)
        });
        self.jobs.announce(id, indices, self.now_ms);
    }

    /// Notes a change of a job's record or tasks.
    fn changed(&mut self, id: u64, is_record_new: bool) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        let has_turned = job.has_work() == job.record.ended_ms.is_some();
        if has_turned {
            job.record.ended_ms = (!job.has_work()).then_some(self.now_ms);
            self.disk.hurry();
        }
        if has_turned || is_record_new {
            self.disk.batch.jobs.insert(id, job.record.clone());
        }
        self.jobs.refresh(id, self.now_ms);
        self.has_news = true;
    }
}
