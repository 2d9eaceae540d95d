//! Runs the server with its real database against model launchers, while jobs change their homes, and servers, links, nodes and commits
//! fail at random. `QUEUE_SEEDS` chooses the number of runs.

use super::disk::{Disk, write_one};
use super::{Answer, Client, Event, Rules, Server, handle};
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
    /// The run that is about to leave, with the orders that wait for it.
    leaving: Option<(Serial, Change, Vec<RunOrder>)>,
    /// The expected runs whose processes are being rebuilt.
    arriving: BTreeSet<Serial>,
    /// The orders and the reports that are on their way.
    link: Option<(mpsc::UnboundedReceiver<Order>, VecDeque<Report>)>,
}

/// The phase of a change at the old home. The later ones have the new home and the run's serial there.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Asked,
    Named(usize, Serial),
    Offered(usize, Serial),
    /// The originals are still to be killed.
    Taken,
}

impl Launcher {
    /// The runs whose processes are the job.
    fn running(&self) -> impl Iterator<Item = &Held> {
        let has_left = |run: &Held| matches!(self.leaving, Some((serial, Change::Taken, _)) if serial == run.part.serial);
        self.runs.values().filter(move |run| run.end.is_none() && !run.is_moving && !has_left(run))
    }

    fn expects(&self, serial: Serial) -> bool {
        self.runs.get(&serial).is_some_and(|run| run.is_moving && run.end.is_none())
    }

    fn report(&mut self, serial: Serial, report: RunReport) {
        self.link
            .iter_mut()
            .zip([report])
            .for_each(|((_, reports), report)| reports.push_back(Report::Run(serial, report)));
    }

    fn obey(&mut self, serial: Serial, order: RunOrder) {
        let is_stop = matches!(order, RunOrder::Stop { .. });
        if self.expects(serial) {
            if is_stop || !self.arriving.contains(&serial) {
                self.end(serial, Cause::Unfit, None);
            }
            return;
        }
        let runs = self.running().any(|run| run.part.serial == serial);
        match (self.leaving.as_mut().filter(|(own, ..)| *own == serial), order) {
            (Some((_, change @ Change::Asked, _)), RunOrder::Rehome(Ok((name, next)))) => {
                *change = Change::Named(NODES.iter().position(|node| *node == name).expect("a node"), next)
            }
            (Some((_, Change::Asked, _)), RunOrder::Rehome(Err(_))) => self.let_go(),
            (Some((_, change, later)), order) => {
                later.push(order);
                if is_stop && *change == Change::Asked {
                    self.let_go();
                }
            }
            (None, RunOrder::Stop { .. }) => self.end(serial, Cause::Stopped, None),
            (None, RunOrder::Rehome(Ok((_, next)))) if runs => self.report(serial, RunReport::Stayed(next)),
            (None, _) => {}
        }
    }

    /// Ends the hold of a run.
    fn let_go(&mut self) {
        let Some((serial, _, later)) = self.leaving.take() else { return };
        later.into_iter().for_each(|order| self.obey(serial, order));
    }

    fn end(&mut self, serial: Serial, cause: Cause, exit: Option<Exit>) {
        let Some(run) = self.runs.get_mut(&serial).filter(|run| run.end.is_none()) else { return };
        let end = run.end.insert(End { cause, exit, ..End::default() }).clone();
        self.report(serial, RunReport::Ended(end));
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
        let inheritance = handle::inherit(&mut store).expect("read").expect("the only server");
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
    /// How many runs have got another home.
    arrivals: u32,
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
        if let Some((_, Change::Offered(to, next), _)) = self.launchers[node].leaving.take() {
            self.decide(to, next);
        }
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
            Ok(Order::Expect(part)) => {
                launcher
                    .runs
                    .insert(part.serial, Held { part: *part, ran_ms: 0, is_moving: true, end: None });
            }
            Ok(Order::Run(serial, order)) => launcher.obey(serial, order),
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

    /// Has a new home take its offer, or fail. Returns whether the job runs there.
    fn decide(&mut self, to: usize, next: Serial) -> bool {
        let launcher = &mut self.launchers[to];
        if !launcher.expects(next) || self.random.random_ratio(1, 4) {
            launcher.end(next, Cause::Unfit, None);
            return false;
        }
        launcher.runs.entry(next).and_modify(|run| run.is_moving = false);
        launcher.report(next, RunReport::Arrived);
        self.arrivals += 1;
        true
    }

    /// Takes the next step of a node's change of home, or begins one.
    fn change_home(&mut self, node: usize, may_begin: bool) {
        let (launcher, gives_up) = (&mut self.launchers[node], self.random.random_ratio(1, 20));
        let Some((serial, change, _)) = launcher.leaving else {
            let serial = launcher
                .running()
                .find(|run| run.part.placement.shares.len() == 1)
                .map(|run| run.part.serial);
            launcher.leaving = serial.filter(|_| may_begin).map(|serial| (serial, Change::Asked, Vec::new()));
            return;
        };
        let next_phase = match change {
            Change::Asked if gives_up => None,
            Change::Asked => return launcher.report(serial, RunReport::Leaves(Vec::new())),
            Change::Named(to, next) if self.launchers[to].expects(next) => {
                self.launchers[to].arriving.insert(next);
                Some(Change::Offered(to, next))
            }
            Change::Named(..) if gives_up => None,
            Change::Named(..) => return,
            Change::Offered(to, next) => self.decide(to, next).then_some(Change::Taken),
            Change::Taken => {
                self.launchers[node].end(serial, Cause::Exited, Some(Exit::Signal(9)));
                None
            }
        };
        let launcher = &mut self.launchers[node];
        match (next_phase, change) {
            (Some(phase), _) => {
                return launcher.leaving.iter_mut().for_each(|(_, change, _)| *change = phase);
            }
            // A daemon that is killed does not say that the run has stayed.
            (None, Change::Named(_, next) | Change::Offered(_, next)) if self.random.random_ratio(3, 4) => {
                launcher.report(serial, RunReport::Stayed(next))
            }
            (None, _) => {}
        }
        launcher.let_go();
    }

    /// Has a launcher stop waiting for the runs that nobody brings.
    fn time_out(&mut self, node: usize) {
        let launcher = &mut self.launchers[node];
        let idle = launcher
            .runs
            .keys()
            .filter(|serial| launcher.expects(**serial) && !launcher.arriving.contains(serial));
        Vec::from_iter(idle.copied()).into_iter().for_each(|serial| launcher.end(serial, Cause::Unfit, None));
    }

    fn finish(&mut self, node: usize) {
        let launcher = &mut self.launchers[node];
        let held = launcher.leaving.as_ref().map(|(serial, ..)| *serial);
        let Some((serial, task)) = launcher
            .running()
            .find(|run| run.part.share == 0 && Some(run.part.serial) != held)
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
            70 => self.time_out(node),
            71..90 => self.change_home(node, has_faults),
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
    let mut arrivals = 0;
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
            arrivals: 0,
        };
        (0..1000).for_each(|_| world.step(true));
        (0..5000).for_each(|_| world.step(false));
        world.judge();
        arrivals += u64::from(world.arrivals);
    }
    assert!(arrivals > seeds / 2, "only {arrivals} changes of home");
}
