//! What users ask for.

use super::super::{Answer, Client, Event};
use super::{CPUS, NODES, World};
use crate::link::Owner;
use queue_api::services::{Protocol, Route, ServiceSpec, Wish};
use queue_api::{Action, Condition, Dependency, Launch, Program, Request, Spec, Target, TaskId};
use rand::RngExt;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The name of the jobs that run one after the other.
pub const CHAIN: &str = "chain";
/// The services, with their copies and the ports of their routes.
pub const SERVICES: [(&str, u32, u16); 2] = [("single", 1, 8001), ("many", 3, 8002)];

fn launch() -> Box<Launch> {
    Box::new(Launch {
        program: Program::Command(vec!["true".into()]),
        folder: "/data".into(),
        ..Launch::default()
    })
}

impl World {
    pub(super) fn ask(&mut self, request: Request) -> mpsc::UnboundedReceiver<Answer> {
        let (answers, answered) = mpsc::unbounded_channel();
        let client = Client { owner: Arc::new(Owner::default()), node: NODES[self.seat].into(), answers };
        self.tell(Event::Request(client, request));
        answered
    }

    fn some_job(&mut self) -> Option<u64> {
        let accepted = &self.judge.accepted;
        accepted.keys().rev().nth(self.random.random_range(0..=accepted.len().min(8))).copied()
    }

    pub(super) fn submit(&mut self) {
        let mut spec = Spec { cancel_if_never: true, ..Spec::default() };
        match self.random.random_range(0..6) {
            0 => spec.array = Some("1-5%3".parse().expect("an array")),
            1 => spec.resources.nodes = Some((2, 2)),
            2 => spec.resources.cpus_per_rank = Some(CPUS),
            3 | 4 => spec.name = CHAIN.into(),
            _ => {}
        }
        let after = |condition, job| Dependency { condition, on: TaskId { job, index: None } };
        match spec.name == CHAIN {
            true => spec.after.push(after(Condition::Singleton, 0)),
            false => spec.after.extend(self.some_job().map(|job| after(Condition::Ok, job))),
        }
        let answered = self.ask(Request::Submit(Box::new(spec.clone()), launch()));
        self.submissions.push((spec, answered));
    }

    /// Cancels a job, or the first two of the chain that have not ended.
    pub(super) fn cancel_some(&mut self) {
        let chain =
            self.life.server.jobs.iter().filter(|job| job.record.spec.name == CHAIN && !job.is_over());
        let first = Vec::from_iter(chain.map(|job| job.record.id).take(2));
        let jobs = if self.random.random() { first } else { Vec::from_iter(self.some_job()) };
        self.cancel(jobs);
    }

    pub(super) fn cancel(&mut self, jobs: Vec<u64>) {
        self.judge.cancelled.extend(&jobs);
        self.ask(Request::Act(
            Action::Cancel,
            jobs.into_iter().map(|job| Target { job, indices: None }).collect(),
        ));
    }

    /// Starts the services and adds their routes. The server refuses those that it has.
    pub(super) fn serve(&mut self) {
        for (name, copies, port) in SERVICES {
            // A server that has lost its database, and is cut off from the copies, makes a second service of this name.
            if self.life.server.services.all.get(name).is_none_or(|known| known.record.spec.copies != copies)
                && self.has_lost_database
            {
                self.judge.changed_services.insert(name.into(), self.now_ms);
            }
            let spec = ServiceSpec {
                name: name.into(),
                copies,
                start_ms: 60_000,
                logs: "/data".into(),
                ..ServiceSpec::default()
            };
            let route = Route {
                port,
                service: name.into(),
                protocol: Protocol::Tcp,
                host: None,
                path: None,
                address: None,
            };
            for wish in [
                Wish::Start(Box::new(spec), launch()),
                Wish::AddRoute(route),
                Wish::Scale(name.into(), copies),
            ] {
                self.ask(Request::Serve(Box::new(wish)));
            }
        }
    }

    /// Asks for something that may end copies of a service.
    pub(super) fn change_service(&mut self) {
        let (name, copies, _) = SERVICES[self.random.random_range(0..SERVICES.len())];
        let wish = match self.random.random_range(0..4) {
            0 => Wish::Restart(name.into()),
            1 => Wish::Stop(name.into()),
            _ => Wish::Scale(name.into(), self.random.random_range(0..=copies)),
        };
        self.judge.changed_services.insert(name.into(), self.now_ms);
        self.ask(Request::Serve(Box::new(wish)));
    }
}
