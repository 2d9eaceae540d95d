//! Runs the server with its real database against model launchers, while servers, links, nodes and commits fail at random.
//! `QUEUE_SEEDS` chooses the number of runs.

use super::disk::{Disk, write_one};
use super::{Answer, Client, Event, Rules, Server, service};
use crate::link::{Cause, End, Held, Offer, Order, Owner, Report, RunOrder, RunReport, Serial};
use crate::store::{Batch, Location, Store};
use queue_api::{
    Action, Condition, Dependency, Exit, Launch, Program, Request, Response, Spec, State, Target, TaskId,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tokio::sync::mpsc;

const NODES: [&str; 3] = ["a", "b", "c"];
const CPUS: u32 = 2;

#[derive(Default)]
struct Launcher {
    runs: BTreeMap<Serial, Held>,
    /// The orders and the reports that are on their way.
    link: Option<(mpsc::UnboundedReceiver<Order>, VecDeque<Report>)>,
}

impl Launcher {
    fn running(&self) -> impl Iterator<Item = &Held> {
        self.runs.values().filter(|run| run.end.is_none())
    }

    fn end(&mut self, serial: Serial, cause: Cause, exit: Option<Exit>) {
        let Some(run) = self.runs.get_mut(&serial).filter(|run| run.end.is_none()) else { return };
        let end = run.end.insert(End { cause, exit, ..End::default() }).clone();
        self.link
            .iter_mut()
            .for_each(|(_, reports)| reports.push_back(Report::Run(serial, RunReport::Ended(end.clone()))));
    }
}

/// A server with its end of the database.
struct Life {
    server: Server,
    store: Store,
    batches: std::sync::mpsc::Receiver<(Batch, Vec<u64>)>,
}

impl Life {
    fn begin(location: &Location, now_ms: u64) -> Life {
        let (mut store, (to_write, batches)) =
            (Store::open(location).expect("opened"), std::sync::mpsc::channel());
        let inheritance = service::inherit(&mut store).expect("read").expect("the only server");
        let rules = Rules::new("a", &["/data".into()], &Default::default());
        Life {
            server: Server::new(rules, inheritance, |meta| Disk::new(meta, to_write), now_ms),
            store,
            batches,
        }
    }
}

struct World {
    random: SmallRng,
    now_ms: u64,
    location: Location,
    life: Life,
    launchers: [Launcher; 3],
    submissions: Vec<(Spec, mpsc::UnboundedReceiver<Answer>)>,
    accepted: BTreeMap<u64, Spec>,
    cancelled: BTreeSet<u64>,
    /// The tasks that have ended with status 0, unless that was lost with a node.
    completed: BTreeSet<TaskId>,
    numbers: BTreeMap<u64, TaskId>,
}

impl World {
    fn tell(&mut self, event: Event) {
        self.life.server.take(event, self.now_ms);
        self.life.server.act(self.now_ms);
    }

    fn ask(&mut self, request: Request) -> mpsc::UnboundedReceiver<Answer> {
        let (answers, answered) = mpsc::unbounded_channel();
        self.tell(Event::Request(
            Client { owner: Arc::new(Owner::default()), node: "a".into(), answers },
            request,
        ));
        answered
    }

    fn some_job(&mut self) -> Option<u64> {
        self.accepted.keys().nth(self.random.random_range(0..=self.accepted.len())).copied()
    }

    fn submit(&mut self) {
        let mut spec = Spec { cancel_if_never: true, ..Spec::default() };
        match self.random.random_range(0..4) {
            0 => spec.array = Some("1-5%3".parse().expect("an array")),
            1 => spec.resources.nodes = Some((2, 2)),
            2 => spec.resources.cpus_per_rank = Some(CPUS),
            _ => {}
        }
        spec.after.extend(
            self.some_job()
                .map(|job| Dependency { condition: Condition::Ok, on: TaskId { job, index: None } }),
        );
        let launch = Launch {
            program: Program::Command(vec!["true".into()]),
            folder: "/data".into(),
            ..Launch::default()
        };
        let answered = self.ask(Request::Submit(Box::new(spec.clone()), Box::new(launch)));
        self.submissions.push((spec, answered));
    }

    fn write(&mut self, may_fail: bool) {
        let Ok((batch, numbers)) = self.life.batches.try_recv() else { return };
        let written = match may_fail && self.random.random_ratio(1, 10) {
            true => super::Written { batch, outcome: Err("full".into()), loaded: Err("full".into()) },
            false => write_one(&mut self.life.store, batch, numbers),
        };
        if may_fail && self.random.random_ratio(1, 20) {
            return self.crash();
        }
        self.tell(Event::Written(Box::new(written)));
        for (spec, answered) in &mut self.submissions {
            if let Ok(Answer::Whole(Response::Submitted(id))) = answered.try_recv() {
                assert!(self.accepted.insert(id, spec.clone()).is_none(), "{id} is used twice");
            }
        }
    }

    fn crash(&mut self) {
        self.life = Life::begin(&self.location, self.now_ms);
        self.launchers.iter_mut().for_each(|launcher| launcher.link = None);
    }

    fn cut(&mut self, node: usize) {
        self.launchers[node].link = None;
        self.tell(Event::Link(NODES[node].into(), None));
    }

    fn reboot(&mut self, node: usize) {
        self.cut(node);
        // The end of a task is known when all of its parts have been heard of.
        for run in std::mem::take(&mut self.launchers[node].runs).into_values() {
            self.completed.remove(&run.part.placement.task);
        }
    }

    /// Delivers one message each way, or makes the link.
    fn deliver(&mut self, node: usize) {
        let launcher = &mut self.launchers[node];
        let Some((orders, reports)) = &mut launcher.link else {
            let ((link, orders), held) =
                (mpsc::unbounded_channel(), launcher.runs.values().cloned().collect());
            launcher.link = Some((orders, VecDeque::new()));
            let hello = Report::Hello(Offer { cpus: CPUS, memory: 1 << 40, ..Offer::default() }, held);
            return self.tell(Event::Link(NODES[node].into(), Some((link, hello))));
        };
        let report = reports.pop_front();
        match orders.try_recv() {
            Ok(Order::Start(part)) => self.start(node, *part),
            Ok(Order::Run(serial, RunOrder::Stop { .. })) => launcher.end(serial, Cause::Stopped, None),
            Ok(Order::Forget(serial)) => launcher.runs.retain(|own, run| *own != serial || run.end.is_none()),
            _ => {}
        }
        report.into_iter().for_each(|report| self.tell(Event::Report(NODES[node].into(), report)));
    }

    fn start(&mut self, node: usize, part: crate::link::Part) {
        let task = part.placement.task;
        assert_eq!(
            *self.numbers.entry(part.placement.number).or_insert(task),
            task,
            "a number is used twice"
        );
        if part.share == 0 {
            let mut running = self.launchers.iter().flat_map(Launcher::running);
            assert!(
                !running.any(|run| run.part.share == 0 && run.part.placement.task == task),
                "{task} runs twice"
            );
            assert!(!self.completed.contains(&task), "{task} has completed before");
        }
        let launcher = &mut self.launchers[node];
        launcher.runs.insert(part.serial, Held { part, ran_ms: 0, is_moving: false, end: None });
        let cpus: u32 = launcher.running().map(|run| run.part.placement.shares[run.part.share].cpus).sum();
        assert!(cpus <= CPUS, "{task} overcommits {}", NODES[node]);
    }

    fn finish(&mut self, node: usize) {
        let launcher = &mut self.launchers[node];
        let Some((serial, task)) = launcher
            .running()
            .find(|run| run.part.share == 0)
            .map(|run| (run.part.serial, run.part.placement.task))
        else {
            return;
        };
        launcher.end(serial, Cause::Exited, Some(Exit::Code(0)));
        self.completed.insert(task);
    }

    fn step(&mut self, has_faults: bool) {
        let node = self.random.random_range(0..NODES.len());
        self.now_ms += 10;
        match self.random.random_range(if has_faults { 0 } else { 12 }..200) {
            0 => self.crash(),
            1 => self.reboot(node),
            2..4 => self.cut(node),
            4 => self.some_job().into_iter().for_each(|job| {
                self.cancelled.insert(job);
                self.ask(Request::Act(Action::Cancel, vec![Target { job, indices: None }]));
            }),
            5..12 => self.submit(),
            12..15 => self.tell(Event::Members(NODES.map(String::from).into(), true)),
            15..40 => self.finish(node),
            40..70 => self.write(has_faults),
            _ => self.deliver(node),
        }
    }

    /// Whether a job, or one for which it waits, was cancelled.
    fn may_be_cancelled(&self, id: u64) -> bool {
        self.cancelled.contains(&id)
            || self.accepted[&id].after.iter().any(|one| self.may_be_cancelled(one.on.job))
    }

    fn judge(&mut self) {
        assert_eq!(self.life.store.unfinished().expect("read"), [0; 0]);
        assert_eq!(self.life.server.jobs.iter().next().map(|job| &job.record), None);
        assert_eq!(Vec::from_iter(self.launchers.iter().flat_map(|launcher| launcher.runs.keys())), [&0; 0]);
        for id in Vec::from_iter(self.accepted.keys().filter(|id| !self.may_be_cancelled(**id))) {
            let job = self.life.store.job(*id).expect("read").expect("kept");
            let completed = job.tasks.iter().filter(|(_, task)| task.state == State::Completed).count();
            assert_eq!(completed as u64, job.record.indices().len(), "{job:?}");
        }
    }
}

#[test]
fn no_task_is_lost_runs_twice_or_overcommits_a_node() {
    let seeds = std::env::var("QUEUE_SEEDS").map_or(100, |text| text.parse().expect("a number"));
    for seed in 0..seeds {
        println!("seed {seed}");
        let folder = tempfile::tempdir_in("/dev/shm").expect("a folder");
        let location = Location::File(folder.path().join("queue.db"));
        let mut world = World {
            random: SmallRng::seed_from_u64(seed),
            now_ms: 1 << 40,
            life: Life::begin(&location, 1 << 40),
            location,
            launchers: Default::default(),
            submissions: Vec::new(),
            accepted: BTreeMap::new(),
            cancelled: BTreeSet::new(),
            completed: BTreeSet::new(),
            numbers: BTreeMap::new(),
        };
        (0..1000).for_each(|_| world.step(true));
        (0..5000).for_each(|_| world.step(false));
        world.judge();
    }
}
