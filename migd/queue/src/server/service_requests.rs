//! What users ask of services and routes.

use super::services::{Copy, Service};
use super::{Client, Server};
use crate::error;
use crate::store::records::ServiceRecord;
use api::{ApiError, ErrorKind};
use queue_api::services::{
    CopyEntry, Listing, MOST_OF_CLUSTER, MOST_OF_USER, Route, ServiceEntry, ServiceSpec, Wish,
};
use queue_api::{Launch, Memory, Program, Resources, Spec, State};

/// The ports below this one are root's.
const FIRST_USER_PORT: u16 = 1024;

fn wrong(why: impl Into<String>, next: &str) -> ApiError {
    error(ErrorKind::Usage, "", why, next)
}

fn refused(why: impl Into<String>, next: &str) -> ApiError {
    error(ErrorKind::Refused, "", why, next)
}

fn validate(spec: &ServiceSpec) -> Result<(), ApiError> {
    spec.validate().map_err(|why| wrong(why, "see `mosctl service start --help`"))
}

/// Whether the copies of a service listen at this port of their nodes.
fn has_port(spec: &ServiceSpec, port: u16) -> bool {
    spec.port == Some(port) && spec.address.is_none()
}

fn may_change(client: &Client, service: &Service) -> bool {
    client.owner.may_act_for(service.record.job.owner.uid, &service.record.job.owner.name)
}

impl Server {
    /// Makes a change, and has it written.
    pub(super) fn change_services(&mut self, client: &Client, wish: Wish) -> Result<(), ApiError> {
        let (what, changed) = match wish {
            Wish::Start(spec, launch) => {
                ("the service was not started", self.new_service(client, *spec, *launch))
            }
            Wish::Scale(name, copies) => ("the service was not scaled", self.scaled(client, &name, copies)),
            Wish::Restart(name) => {
                let outdated = |record| ServiceRecord { outdated_until: self.next_serial, ..record };
                ("the service was not restarted", self.own_service(client, &name).map(outdated))
            }
            Wish::Stop(name) => {
                let stopping = |record: ServiceRecord| ServiceRecord {
                    spec: ServiceSpec { copies: 0, ..record.spec },
                    routes: Vec::new(),
                    is_stopping: true,
                    ..record
                };
                ("the service was not stopped", self.own_service(client, &name).map(stopping))
            }
            Wish::AddRoute(route) => ("the route was not added", self.with_route(client, route)),
            Wish::RemoveRoute(route) => ("the route was not removed", self.without_route(client, &route)),
        };
        let record = changed.map_err(|error| ApiError { what: what.into(), ..error })?;
        let name = record.spec.name.clone();
        self.disk.batch.services.insert(name.clone(), Some(record.clone()));
        self.services.all.entry(name.clone()).or_default().record = record;
        self.send_claims(&name);
        self.services.has_news = true;
        Ok(())
    }

    fn own_service(&self, client: &Client, name: &str) -> Result<ServiceRecord, ApiError> {
        match self.services.all.get(name).filter(|service| !service.record.is_stopping) {
            Some(service) if may_change(client, service) => Ok(service.record.clone()),
            Some(service) => Err(refused(
                format!("{name} is a service of {}", service.record.job.owner.name),
                "ask its owner",
            )),
            None => Err(wrong(
                format!("there is no service `{}`", api::shortened(name)),
                "see `mosctl service list`",
            )),
        }
    }

    /// Fails if a user, or all users together, would have too many copies or routes with this service as it is to be.
    fn check_counts(&self, changed: &ServiceRecord) -> Result<(), ApiError> {
        let others = self
            .services
            .all
            .values()
            .map(|service| &service.record)
            .filter(|other| other.spec.name != changed.spec.name);
        let all = Vec::from_iter(others.chain([changed]));
        let copies: fn(&ServiceRecord) -> u64 = |record| record.spec.copies.max(1).into();
        for (things, count) in [("copies", copies), ("routes", |record| record.routes.len() as u64)] {
            let own = all.iter().filter(|record| record.job.owner.uid == changed.job.owner.uid);
            if own.map(|record| count(record)).sum::<u64>() > MOST_OF_USER {
                return Err(refused(
                    format!("one user's services have {MOST_OF_USER} {things} at most"),
                    "ask for fewer",
                ));
            }
            if all.iter().map(|record| count(record)).sum::<u64>() > MOST_OF_CLUSTER {
                return Err(refused(
                    format!("all services together have {MOST_OF_CLUSTER} {things} at most"),
                    "ask for fewer",
                ));
            }
        }
        Ok(())
    }

    fn new_service(
        &self,
        client: &Client,
        spec: ServiceSpec,
        launch: Launch,
    ) -> Result<ServiceRecord, ApiError> {
        validate(&spec)?;
        if let Some((_, route)) = self.services.routes().find(|(_, route)| has_port(&spec, route.port)) {
            let why = format!("port {} has a route, which every node listens at", route.port);
            return Err(refused(why, "let the service listen on $PORT, or at another port"));
        }
        if self.services.all.contains_key(&spec.name) {
            return Err(refused(
                format!("there is a service {} already", spec.name),
                "choose another name, or stop that one",
            ));
        }
        if !matches!(&launch.program, Program::Command(words) if !words.is_empty()) {
            return Err(wrong("it has no command", "name one behind --"));
        }
        if let Some(ip) = spec.address {
            let has_it = |service: &Service| {
                service.record.spec.address == Some(ip)
                    || service.record.routes.iter().any(|route| route.address == Some(ip))
            };
            self.check_address(client, self.services.all.values().find(|service| has_it(service)))?;
        }
        let resources = Resources {
            cpus_per_rank: Some(spec.cpus.max(1)),
            memory: spec.memory.map(|bytes| Memory::PerNode(bytes.max(1))),
            on: spec.on.clone(),
            ..Resources::default()
        };
        let launch = Launch { stdin: None, stdout: spec.log(1), stderr: None, append: true, ..launch };
        let wanted =
            Spec { name: spec.name.clone(), queue: spec.queue.clone(), resources, ..Spec::default() };
        let mut job = self.examine(client, wanted, &launch)?;
        if self.rules.queue(job.queue()).max_time.is_some() && !client.is_root() {
            let why =
                format!("the queue {} limits the time of its jobs, and a service runs for ever", job.queue());
            return Err(refused(why, "name another queue with -q"));
        }
        let resources = &mut job.spec.resources;
        resources.time_secs = None;
        if let Some(Memory::PerCpu(bytes)) = resources.memory {
            // A copy may reserve no CPU.
            resources.memory = Some(Memory::PerNode(bytes.saturating_mul(spec.cpus.max(1).into())));
        }
        let is_shared = |folder: &queue_api::Text| launch.leads_into(&self.rules.shared, folder.path());
        if spec.checkpoints.as_ref().is_some_and(|(_, folder)| job.is_shared && !is_shared(folder)) {
            return Err(wrong("no other node would find its checkpoints", "name a shared folder with -C"));
        }
        if !job.is_shared && (spec.address.is_some() || spec.checkpoints.is_some()) {
            // Such a copy cannot start as a guest.
            job.spec.resources.on = vec![job.submit_node.clone()];
        }
        let record = ServiceRecord {
            spec,
            job,
            launch: Launch { links: Vec::new(), ..launch },
            ..ServiceRecord::default()
        };
        self.check_counts(&record).map(|()| record)
    }

    fn check_address(&self, client: &Client, holder: Option<&Service>) -> Result<(), ApiError> {
        match holder {
            _ if !client.is_root() => Err(refused("only root grants addresses", "ask the administrator")),
            Some(other) => Err(refused(
                format!("the service {} has that address", other.record.spec.name),
                "choose another one",
            )),
            None => Ok(()),
        }
    }

    fn scaled(&self, client: &Client, name: &str, copies: u32) -> Result<ServiceRecord, ApiError> {
        let mut record = self.own_service(client, name)?;
        record.spec.copies = copies;
        validate(&record.spec)?;
        self.check_counts(&record).map(|()| record)
    }

    fn with_route(&self, client: &Client, route: Route) -> Result<ServiceRecord, ApiError> {
        let mut record = self.own_service(client, &route.service)?;
        route.validate().map_err(|why| wrong(why, "see `mosctl route add --help`"))?;
        if route.port < FIRST_USER_PORT && !client.is_root() {
            return Err(refused(
                format!("the ports below {FIRST_USER_PORT} are root's"),
                "choose another one",
            ));
        }
        if route.address.is_some() {
            self.check_address(
                client,
                self.services.all.values().find(|service| service.record.spec.address == route.address),
            )?;
        }
        if let Some(service) =
            self.services.all.values().find(|service| has_port(&service.record.spec, route.port))
        {
            let why = format!(
                "the copies of {} listen at port {}, and a route would take it from them",
                service.record.spec.name, route.port
            );
            return Err(refused(why, "choose another port"));
        }
        for (service, other) in self.services.routes().filter(|(_, other)| other.port == route.port) {
            let why = match () {
                () if !may_change(client, service) => {
                    format!("has a route of {}", service.record.job.owner.name)
                }
                () if other.protocol != route.protocol => format!("speaks {}", other.protocol),
                () if other.is_like(&route) => format!("leads these requests to {} already", other.service),
                () => continue,
            };
            return Err(refused(format!("port {} {why}", route.port), "see `mosctl route list`"));
        }
        record.routes.push(route);
        self.check_counts(&record).map(|()| record)
    }

    fn without_route(&self, client: &Client, wanted: &Route) -> Result<ServiceRecord, ApiError> {
        let Some((_, route)) = self.services.routes().find(|(_, route)| route.is_like(wanted)) else {
            let why = format!("port {} has no route with exactly this --host and --path", wanted.port);
            return Err(wrong(why, "see `mosctl route list`"));
        };
        let mut record = self.own_service(client, &route.service)?;
        record.routes.retain(|route| !route.is_like(wanted));
        Ok(record)
    }

    pub(super) fn list_services(&self, client: &Client) -> Listing {
        let of_copy = |service: &Service, number: u32, copy: &Copy| {
            let task = self.task_of(copy);
            let running = task.filter(|task| task.state == State::Running);
            let notes = [copy.obstacle, task.and_then(|task| task.note.as_deref())];
            let note = Vec::from_iter(notes.into_iter().flatten()).join("; ");
            CopyEntry {
                number,
                job: copy.job,
                state: copy.health,
                node: running.and_then(|task| Some(task.shares.first()?.node.clone())),
                endpoint: self.endpoint(service, copy),
                weight: copy.weight,
                restarts: task.map_or(0, |task| task.restarts),
                failures: copy.failures,
                is_outdated: running.is_some_and(|task| task.born <= service.record.outdated_until),
                note: Some(note).filter(|note| !note.is_empty() && may_change(client, service)),
            }
        };
        let of_service = |service: &Service| {
            let ServiceRecord { spec, job, .. } = &service.record;
            ServiceEntry {
                name: spec.name.clone(),
                user: job.owner.name.clone(),
                wanted: spec.copies,
                address: spec.address,
                logs: may_change(client, service).then(|| spec.logs.clone()),
                copies: service.copies.iter().map(|(number, copy)| of_copy(service, *number, copy)).collect(),
            }
        };
        let linked = self.nodes.iter().filter(|node| node.is_linked());
        Listing {
            services: self.services.all.values().map(of_service).collect(),
            routes: self.services.table.routes.clone(),
            proxies: linked.map(|node| (node.name.clone(), node.proxy.clone())).collect(),
            version: self.services.table.version,
        }
    }
}
