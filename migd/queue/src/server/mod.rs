//! The queue's server: one state machine that takes [`Event`]s, and answers through channels. It does no I/O of its own.
//!
//! | file | what |
//! |---|---|
//! | this one | the state, and the events |
//! | `handle` | the tasks that feed it: the database, links to launchers, clients |
//! | `job`, `jobs`, `nodes`, `disk` | the parts of its state |
//! | `admission`, `forecast`, `requests`, `actions`, `backups` | what users ask |
//! | `schedule` | asks [`loadsched::queue`] what starts, moves and is parked |
//! | `runs`, `reports` | tasks that run, and what launchers tell of them |
//! | `silence` | nodes that do not answer |
//! | `recovery` | runs that the database does not know as the launchers do |
//! | `gpus` | which GPUs a task gets, and which are in service |
//! | `homes` | runs that get another home |
//! | `services`, `service_requests`, `copies` | the state of services, what users ask of them, and how their copies are kept running |

mod actions;
mod admission;
mod backups;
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
mod recovery;
mod reports;
mod requests;
mod runs;
mod schedule;
mod service_requests;
mod services;
mod silence;
#[cfg(test)]
mod simulation;

pub use handle::{Dial, Handle};

use crate::link::{Mark, Order, Owner, Report, Serial};
use crate::store::Reservation;
use crate::store::records::{Environment, Meta, ServiceRecord};
use crate::store::{Seal, Stored};
use disk::{Disk, Then, Written};
use job::Job;
use jobs::Jobs;
use loadsched::queue::{Stalls, Usage};
use loadsched::services::Standing;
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

/// A moment by both clocks, ms.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// For records, and for the times that users name.
    pub unix_ms: u64,
    /// For time-outs. This clock is never set.
    pub steady_ms: u64,
}

/// A user's connection.
#[derive(Clone)]
pub struct Client {
    owner: Arc<Owner>,
    /// The node of the user's command.
    node: Arc<str>,
    answers: UnboundedSender<Answer>,
}

/// An answer. All but the first two kinds are completed by the client's task.
pub enum Answer {
    Whole(Response),
    Frames(frames::Frames),
    /// The entries of tasks that have not ended, and the filter for the others.
    List(Vec<Entry>, Filter),
    Details(Box<Details>, Target),
    /// The worst of these tasks is the answer to a wait.
    Ended(Target),
    /// See [`Request::MakeFolder`].
    Folder(PathBuf),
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
    /// This comes each second: the nodes that are not down, and how they stand to the others.
    Members(Vec<String>, Standing),
    /// This node's machine answers, but its daemon does not run.
    DaemonAway(String),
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
    seal: Seal,
}

impl Rules {
    fn new(node: &str, shared: &[PathBuf], settings: &QueueSettings, seal: Seal) -> Rules {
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
            seal,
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
    /// That of the server's own node.
    mark: Mark,
}

pub struct Server {
    rules: Rules,
    /// Unix time, ms.
    now_ms: u64,
    /// See [`Now::steady_ms`]. The next two are on that clock too.
    clock_ms: u64,
    started_ms: u64,
    /// When the server's side has last had no quorum, or may have had none.
    outvoted_ms: u64,
    /// The [changes](Meta::changes) that the database had at the start, and whether a node has known of more.
    inherited_changes: u64,
    has_found_gap: bool,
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
    fn new(rules: Rules, inheritance: Inheritance, disk: impl FnOnce(Meta) -> Disk, now: Now) -> Server {
        let Inheritance { meta, jobs, reservations, services, mark } = inheritance;
        let Now { unix_ms: now_ms, steady_ms: clock_ms } = now;
        let mut usage = Usage::default();
        for Reservation { hour_ms, uid, cpu_ms, gpu_ms } in reservations {
            usage.add(uid, rules.charge(cpu_ms, gpu_ms), hour_ms);
        }
        let mut server = Server {
            rules,
            now_ms,
            clock_ms,
            started_ms: clock_ms,
            outvoted_ms: clock_ms,
            inherited_changes: meta.changes,
            has_found_gap: false,
            jobs: Jobs::default(),
            nodes: Nodes::default(),
            runs: BTreeMap::new(),
            services: Services::new(services, &jobs, &meta),
            next_serial: recovery::first_serial(meta.epoch, now_ms),
            usage,
            stalls: Stalls::new(),
            disk: disk(meta),
            environments: HashMap::new(),
            early: Some(Vec::new()),
            has_news: true,
        };
        server.disk.meta.nodes.iter().for_each(|name| _ = server.nodes.place(name, clock_ms));
        server.jobs.is_recovering = !server.nodes.is_empty();
        let ids: Vec<u64> = jobs.iter().map(|job| job.record.id).collect();
        jobs.into_iter().for_each(|job| server.jobs.insert(Job { is_inherited: true, ..job.into() }));
        ids.iter().for_each(|id| server.jobs.connect(*id, now_ms));
        for id in &ids {
            server.inherit_runs(*id);
            server.abandon(*id, server.rules.node_timeout_ms);
        }
        for id in ids {
            server.cancel_if_no_copy(id);
            // A restore can leave a job open whose tasks have all ended.
            server.changed(id, false);
            server.disk.then(Then::Settle(id, Vec::new(), false));
        }
        server.take_mark(&mark);
        server
    }

    /// Notes the time. If the wall clock was set, the running tasks keep the times that they have run.
    fn set_time(&mut self, now: Now) {
        const LEAST_STEP_MS: u64 = 1000;
        let expected_ms = self.now_ms + (now.steady_ms - self.clock_ms);
        if now.unix_ms.abs_diff(expected_ms) >= LEAST_STEP_MS {
            for serial in Vec::from_iter(self.runs.keys().copied()) {
                let shift = |ms: &mut u64| *ms = (*ms + now.unix_ms).saturating_sub(expected_ms);
                self.runs.entry(serial).and_modify(|run| shift(&mut run.since_ms));
                self.change_task(serial, |task| shift(&mut task.running_since_ms));
            }
        }
        self.now_ms = now.unix_ms;
        self.clock_ms = now.steady_ms;
    }

    fn take(&mut self, event: Event, now: Now) {
        self.set_time(now);
        match event {
            Event::Request(client, request) => match &mut self.early {
                Some(early) => early.push((client, request)),
                None => self.receive(client, request),
            },
            Event::Abandoned(client, job) => self.let_go(&client, job),
            Event::Link(name, link) => {
                let node = self.nodes.place(&name, self.clock_ms);
                let (link, hello) = link.unzip();
                self.nodes.set_link(node, link);
                hello.into_iter().for_each(|hello| self.hear(node, hello));
            }
            Event::Report(name, report) => {
                let node = self.nodes.place(&name, self.clock_ms);
                self.hear(node, report);
            }
            Event::Written(written) => self.follow(*written),
            Event::Members(names, standing) => self.count_members(&names, standing),
            Event::DaemonAway(name) => {
                let node = self.nodes.place(&name, self.clock_ms);
                self.nodes[node].refused_ms = Some(self.clock_ms);
            }
            Event::Address(name, address) => {
                let node = self.nodes.place(&name, self.clock_ms);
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
    fn act(&mut self, now: Now) -> Option<u64> {
        self.set_time(now);
        let has_strangers = self.nodes.iter().any(|node| !node.strangers.is_empty());
        let are_there = || !self.nodes.is_empty() && self.nodes.iter().all(|node| node.offer.is_some());
        if self.early.is_some()
            && (are_there() && !has_strangers || self.clock_ms > self.started_ms + OPENING_MS)
        {
            self.early
                .take()
                .into_iter()
                .flatten()
                .for_each(|(client, request)| self.receive(client, request));
        }
        if self.jobs.is_recovering && self.has_recovered() {
            self.jobs.end_recovery(self.now_ms);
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
        // A stranger may be a copy that would be started twice, of a service whose routes would be taken from the proxies.
        if self.early.is_none() && !has_strangers && std::mem::take(&mut self.services.has_news) {
            self.tend_services();
        }
        if std::mem::take(&mut self.has_news) {
            self.schedule();
        }
        self.disk.flush(self.clock_ms)
    }

    /// Whether all nodes that ran tasks for an earlier server have told of them, or have had the time to pause them.
    fn has_recovered(&self) -> bool {
        let is_accounted_for =
            |name: &String| self.nodes.find(name).is_some_and(|node| self.nodes[node].is_accounted_for);
        self.disk.meta.nodes.iter().all(is_accounted_for)
            || self.clock_ms > self.started_ms + self.rules.node_timeout_ms
    }

    /// Does what has waited for a batch.
    fn follow(&mut self, Written { mut batch, outcome, loaded }: Written) {
        let mut submitted: BTreeMap<u64, _> =
            batch.submitted.drain(..).map(|(record, program)| (record.id, (record, program))).collect();
        let (mut touched, mut readers) = (BTreeSet::new(), Vec::new());
        let reserved_before = self.disk.written.numbers_below;
        let all = self.disk.written(batch, outcome.is_err(), self.clock_ms);
        if self.disk.written.numbers_below != reserved_before {
            self.send_marks();
        }
        for then in all {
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
                (Then::Forget(node, serial), _) => {
                    // From then on, only the mark shows that a database without this end is old.
                    self.send_mark(node);
                    self.nodes[node].send(Order::Forget(serial));
                }
                (Then::Expect(serial, next), _) => drop(self.announce_home(serial, next)),
                (Then::Open(node), _) => {
                    self.send_mark(node);
                    self.nodes.set_on_disk(node, self.disk.meta.nodes.contains(&self.nodes[node].name))
                }
                (then @ (Then::Retry(..) | Then::Identify(..)), _) => readers.push(then),
            }
        }
        touched.iter().for_each(|id| self.wake_waiters(*id));
        let loaded = loaded.map(|mut loaded| {
            touched.extend(loaded.jobs.iter().map(|job| job.record.id));
            // One that has not ended is in memory, or was when it was read.
            let ended = loaded.jobs.drain(..).filter(|job| job.record.ended_ms.is_some());
            ended.for_each(|job| self.jobs.insert(job.into()));
            loaded
        });
        for then in readers {
            match (then, &loaded) {
                (Then::Retry(client, request, _), Ok(loaded)) => {
                    self.carry_out(client, requests::resolved(request, &loaded.numbers), &loaded.heads)
                }
                (Then::Retry(client, ..), Err(why)) => client.say(requests::unreadable(why)),
                (Then::Identify(node, serial, _), Ok(loaded)) => self.identify(node, serial, &loaded.tasks),
                (then, _) => self.disk.again(then, self.clock_ms),
            }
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
