//! Keeps the copies of services running, asks [`loadsched::services`] where, and tells the proxies of them.

use super::disk::Then;
use super::job::Job;
use super::runs::Run;
use super::services::{Copy, Service, lease_name};
use super::silence::SILENT_MS;
use super::{Client, Server};
use crate::link::{Claim, CopyOrder, CopyState, Duty, Order, Pool, RunOrder, Serial, Table};
use crate::store::records::{CopyOf, JobRecord, Program, TaskRecord};
use loadsched::queue::{Amount, Share};
use loadsched::services::{self as policy, Site};
use queue_api::services::Health;
use queue_api::{Launch, Memory, State, Text};
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

/// How long another node has to be better before a copy moves, and the pause after a move that has failed, which doubles, ms.
const MISPLACED_MS: u64 = 3000;
const MOVE_PAUSE_MS: u64 = 30_000;

/// What the runs hold of the nodes.
struct Holdings {
    /// What is left of each. `None`: it takes no copy.
    room: Vec<Option<Amount>>,
    /// The number of copies on each.
    copies: Vec<u32>,
    /// Each node with each port that a copy has at the node's own address.
    ports: BTreeSet<(usize, u16)>,
    /// The memory of each user's copies, and that of all nodes, bytes.
    memory_of_users: HashMap<u32, u64>,
    memory: u64,
}

impl Holdings {
    fn add(&mut self, service: &Service, port: u16, share: &Share) {
        self.copies[share.node] += 1;
        self.ports.extend(service.record.spec.address.is_none().then_some((share.node, port)));
        *self.memory_of_users.entry(service.record.job.owner.uid).or_default() += share.amount.memory;
    }

    /// Whether a user may have a further copy. Copies never end, so no fair share would give their memory to others.
    fn leaves_half(&self, uid: u32, amount: Amount) -> bool {
        uid == 0 || self.memory_of_users.get(&uid).is_none_or(|held| held + amount.memory <= self.memory / 2)
    }
}

/// What each copy of a service reserves at its start.
fn amount(service: &Service) -> Amount {
    let cpus = service.record.spec.cpus;
    let memory = match service.record.job.spec.resources.memory {
        Some(Memory::PerNode(bytes)) => bytes,
        Some(Memory::PerCpu(bytes)) => bytes.saturating_mul(cpus.max(1).into()),
        Some(Memory::PerGpu(_)) | None => 0,
    };
    Amount { cpus, memory, ..Amount::default() }
}

impl Server {
    pub(super) fn task_of(&self, copy: &Copy) -> Option<&TaskRecord> {
        self.jobs.get(copy.job)?.live.get(&0)
    }

    pub(super) fn run_of(&self, copy: &Copy) -> Option<&Run> {
        self.runs.get(&self.task_of(copy).filter(|task| task.state == State::Running)?.serial)
    }

    /// Where a copy listens. A guest has the address of its home.
    pub(super) fn endpoint(&self, service: &Service, copy: &Copy) -> Option<SocketAddr> {
        let home = self.run_of(copy)?.parts[0].0;
        Some(SocketAddr::new(service.record.spec.address.or(self.nodes[home].address)?, copy.port))
    }

    fn copy_mut(&mut self, job: u64) -> Option<&mut Copy> {
        self.services.copy_mut(&self.jobs.get(job)?.record)
    }

    /// Does what is due for all services.
    pub(super) fn tend_services(&mut self) {
        let mut holdings = None;
        for name in Vec::from_iter(self.services.all.keys().cloned()) {
            let holdings = holdings.get_or_insert_with(|| self.holdings());
            self.count_copies(&name);
            for job in Vec::from_iter(self.services.all[&name].copies.values().map(|copy| copy.job)) {
                self.start_copy(&name, job, holdings);
            }
            self.restart_next(&name);
            self.balance(&name, holdings);
            let service = &self.services.all[&name];
            for run in service
                .copies
                .values()
                .filter(|_| service.record.is_stopping)
                .filter_map(|copy| self.run_of(copy))
            {
                self.nodes[run.parts[0].0].send(Order::Copy(run.serial, CopyOrder::Hurry));
            }
            if service.record.is_stopping && service.copies.is_empty() {
                self.services.all.remove(&name);
                self.disk.batch.services.insert(name, None);
            }
        }
        self.publish();
    }

    /// Gives a service as many jobs as it is to have copies.
    fn count_copies(&mut self, name: &str) -> Option<()> {
        let service = self.services.all.get_mut(name)?;
        service.copies.retain(|_, copy| copy.is_coming || self.jobs.get(copy.job).is_some_and(Job::has_work));
        let (service, wanted) = (&self.services.all[name], self.services.all[name].record.spec.copies);
        let is_ending = |copy: &Copy| self.task_of(copy).is_some_and(|task| task.cancelled_by.is_some());
        let surplus =
            service.copies.range(wanted + 1..).map(|(_, copy)| copy).filter(|copy| !is_ending(copy));
        let (surplus, uid) = (Vec::from_iter(surplus.map(|copy| copy.job)), service.record.job.owner.uid);
        let is_unsure = self.is_unsure_of(service);
        let missing =
            Vec::from_iter((1..=wanted).filter(|number| !is_unsure && !service.copies.contains_key(number)));
        for job in surplus {
            self.cancel(job, None, uid);
        }
        missing.into_iter().try_for_each(|number| self.submit_copy(name, number))
    }

    /// Whether copies of which a lost database knew may run on nodes that have not been heard yet.
    fn is_unsure_of(&self, service: &Service) -> bool {
        (self.has_found_gap || service.record.job.is_recovered) && self.was_outvoted_lately()
    }

    fn submit_copy(&mut self, name: &str, number: u32) -> Option<()> {
        let (id, record) = (self.disk.job_number(), &self.services.all.get(name)?.record);
        let port = record.spec.port.or_else(|| self.services.free_port(id))?;
        let copy = Some(CopyOf { service: name.into(), number, port });
        let job =
            JobRecord { id, submitted_ms: self.now_ms, copy, is_recovered: false, ..record.job.clone() };
        // The name of an output is a pattern.
        let stdout =
            Text(Vec::from_iter(record.spec.log(number).0.split(|byte| *byte == b'%')).join(&b"%%"[..]));
        let mut launch = Launch { stdout, ..record.launch.clone() };
        let program =
            Program { environment: self.environment(std::mem::take(&mut launch.environment)), launch };
        let nobody = Client {
            owner: Arc::default(),
            node: "".into(),
            answers: tokio::sync::mpsc::unbounded_channel().0,
        };
        self.disk.then(Then::Accept(id, nobody));
        self.disk.batch.submitted.push((job, Arc::new(program)));
        self.services
            .all
            .get_mut(name)?
            .copies
            .insert(number, Copy { job: id, port, is_coming: true, ..Copy::default() });
        Some(())
    }

    fn holdings(&self) -> Holdings {
        let nodes = self.nodes.view().into_iter().zip(self.reserved()).zip(self.nodes.iter());
        let room = nodes.map(|((node, held), known)| {
            (node.is_open && self.clock_ms < known.heard_ms + SILENT_MS)
                .then(|| node.total - node.outside - held)
        });
        let mut holdings = Holdings {
            room: room.collect(),
            copies: vec![0; self.nodes.len()],
            ports: BTreeSet::new(),
            memory_of_users: HashMap::new(),
            memory: self.nodes.iter().filter_map(|node| node.offer.as_ref()).map(|offer| offer.memory).sum(),
        };
        for (run, job) in self.runs.values().filter_map(|run| Some((run, &self.jobs.get(run.job)?.record))) {
            let copy = job.copy.as_ref().and_then(|of| Some((self.services.all.get(&of.service)?, of.port)));
            for share in &run.shares {
                copy.into_iter().for_each(|(service, port)| holdings.add(service, port, share));
                holdings.room[share.node].take_if(|_| job.spec.resources.exclusive);
            }
        }
        holdings
    }

    /// The nodes as a service sees them. A copy needs so much there, and its job must be allowed.
    fn sites(&self, service: &Service, holdings: &Holdings, needs: Amount, allowed: &[bool]) -> Vec<Site> {
        let mut own = vec![(0, 0, 0.0); self.nodes.len()];
        for (copy, run) in service.copies.values().filter_map(|copy| Some((copy, self.run_of(copy)?))) {
            let (count, healthy, runnable) = &mut own[run.shares[0].node];
            *count += 1;
            *healthy += u32::from(copy.health == Health::Healthy && !run.is_ending && run.next.is_none());
            *runnable += copy.runnable;
        }
        let site = |(at, (copies, healthy, runnable)): (usize, (u32, u32, f64))| {
            let has_its_port = service.record.spec.port.is_none_or(|port| {
                copies == 0
                    && (service.record.spec.address.is_some() || !holdings.ports.contains(&(at, port)))
            });
            let (cpus, all_runnable) = self.nodes[at].load;
            Site {
                has_room: has_its_port
                    && allowed.get(at) == Some(&true)
                    && holdings.room[at].is_some_and(|room| needs.fits(&room)),
                copies,
                healthy,
                all_copies: holdings.copies[at],
                cpu_share: policy::cpu_share(cpus, all_runnable - runnable),
            }
        };
        own.into_iter().enumerate().map(site).collect()
    }

    /// Starts a copy that waits, if its pause is over and a node has room.
    fn start_copy(&mut self, name: &str, id: u64, holdings: &mut Holdings) -> Option<()> {
        let (job, now_ms) = (self.jobs.get(id)?, self.clock_ms);
        let waits = !job.waiting.is_empty() || job.returning().next().is_some();
        self.copy_mut(id).filter(|copy| waits && copy.starts_at_ms <= now_ms)?;
        self.refresh_allowed(id);
        let (job, service) =
            (self.jobs.get(id)?, self.services.all.get(name).filter(|service| !self.is_unsure_of(service))?);
        let amount = amount(service);
        let has_own_limit = self.rules.queue(job.record.queue()).per_user.mem.is_some();
        let node = match self.is_within_limits(job, amount) {
            _ if job.record.is_damaged => {
                Err("its record in the queue's database is damaged: scale the service down and up")
            }
            true if !has_own_limit && !holdings.leaves_half(job.record.owner.uid, amount) => {
                Err("one user's services get half of the cluster's memory at most")
            }
            true => policy::place(&self.sites(service, holdings, amount, &job.allowed.1)).ok_or(
                match service.record.spec.port {
                    Some(_) => "no node has room for it, with its port free",
                    None => "no node has room for it",
                },
            ),
            false => Err("its user or group has reached a limit of its queue"),
        };
        self.copy_mut(id)?.obstacle = node.err();
        let Ok(node) = node else {
            // The nodes that could not start it get another try after a pause.
            let job = self.jobs.get_mut(id).filter(|job| !job.unfit.is_empty())?;
            (job.unfit, job.allowed.0) = Default::default();
            let copy = self.copy_mut(id)?;
            (copy.failures, copy.obstacle) = (copy.failures + 1, None);
            copy.starts_at_ms = now_ms + policy::pause_ms(copy.failures);
            return None;
        };
        let (share, port) = (Share { node, ranks: 1, amount }, self.copy_mut(id)?.port);
        self.start(id, Some(0), &[share])?;
        holdings.room[node] = holdings.room[node].map(|room| room - amount);
        holdings.add(self.services.all.get(name)?, port, &share);
        self.copy_mut(id)?.health = Health::Starting;
        Some(())
    }

    /// Tells a launcher what makes the next run of a job a copy, if it is one.
    pub(super) fn send_duty(&self, node: usize, id: u64, goes_on: bool) -> Option<()> {
        let job = self.jobs.get(id)?;
        let CopyOf { service, number, port } = job.record.copy.clone()?;
        let (service, claim) = (self.services.all.get(&service)?.record.spec.clone(), self.claim_of(id));
        self.nodes[node].send(Order::Duty(Box::new(Duty { service, number, port, goes_on, claim })));
        Some(())
    }

    /// The lease that the job of a copy needs, if any.
    fn claim_of(&self, id: u64) -> Option<Claim> {
        let job = self.jobs.get(id)?;
        let of = job.record.copy.as_ref()?;
        self.services.all.get(&of.service).filter(|service| service.needs_lease())?;
        let name = lease_name(&of.service, of.number);
        Some(Claim {
            ended: self.services.ended.get(&name).copied(),
            name,
            start: job.live.get(&0)?.born,
            has_run: false,
        })
    }

    /// Tells the launchers of a service's copies whether these need leases, as its number of copies has changed.
    pub(super) fn send_claims(&self, name: &str) {
        for run in self
            .services
            .all
            .get(name)
            .into_iter()
            .flat_map(|service| service.copies.values())
            .filter_map(|copy| self.run_of(copy))
        {
            self.nodes[run.parts[0].0]
                .send(Order::Copy(run.serial, CopyOrder::Lease(self.claim_of(run.job))));
        }
    }

    /// Ends the next copy that is to start again, unless that would leave two of them without requests.
    fn restart_next(&mut self, name: &str) -> Option<()> {
        let service = self.services.all.get(name)?;
        let is_due = |copy: &&Copy| {
            let is_outdated =
                self.task_of(copy).is_some_and(|task| task.born <= service.record.outdated_until);
            self.run_of(copy).is_some_and(|run| !run.is_ending) && (is_outdated || copy.is_unwanted)
        };
        let serves = |copy: &Copy| {
            copy.health == Health::Healthy && self.run_of(copy).is_some_and(|run| !run.is_ending)
        };
        let is_steady = service.copies.values().all(|copy| serves(copy) || copy.obstacle.is_some());
        let is_dispensable =
            |copy: &&Copy| is_steady || matches!(copy.health, Health::Starting | Health::Failing);
        let job = service.copies.values().filter(is_due).find(is_dispensable)?.job;
        self.order_running(job, None, |task| task.is_requeued = true, &RunOrder::Stop { at_once: false });
        Some(())
    }

    /// Gives the copies of a service their weights, and tells one to move if another node has been better for a while.
    fn balance(&mut self, name: &str, holdings: &Holdings) -> Option<()> {
        let first = self.services.all.get(name)?.copies.values().next()?.job;
        self.refresh_allowed(first);
        let (service, now_ms) = (self.services.all.get(name)?, self.clock_ms);
        let sites = self.sites(service, holdings, amount(service), &self.jobs.get(first)?.allowed.1);
        let runs = Vec::from_iter(service.copies.values().map(|copy| self.run_of(copy)));
        let is_still = runs.iter().all(|run| run.is_some_and(|run| !run.is_moving && !run.is_ending));
        let mut may_move = is_still
            && service.record.job.is_shared
            && service.copies.values().all(|copy| copy.health == Health::Healthy);
        let places = Vec::from_iter(runs.iter().map(|run| run.map(|run| (run.serial, run.shares[0].node))));
        for (copy, place) in self.services.all.get_mut(name)?.copies.values_mut().zip(places) {
            let Some((serial, node)) = place else { continue };
            copy.weight = policy::weight_at(&sites, node);
            // The copies of a node that is being emptied are left to its evacuation.
            let is_misplaced =
                may_move && holdings.room[node].is_some() && policy::better(&sites, node).is_some();
            copy.misplaced_ms = is_misplaced.then(|| copy.misplaced_ms.unwrap_or(now_ms));
            let (times, last_ms) = copy.told_to_move;
            if copy.misplaced_ms.is_some_and(|since_ms| now_ms >= since_ms + MISPLACED_MS)
                && now_ms >= last_ms + (MOVE_PAUSE_MS << times.saturating_sub(1).min(8))
            {
                (copy.told_to_move, copy.misplaced_ms, may_move) = ((times + 1, now_ms), None, false);
                self.nodes[node].send(Order::Run(serial, RunOrder::Rebalance));
            }
        }
        Some(())
    }

    /// The next home of a copy.
    pub(super) fn home_for_copy(&self, run: &Run, refusers: &[String]) -> Option<usize> {
        let job = self.jobs.get(run.job)?;
        let service = self.services.all.get(&job.record.copy.as_ref()?.service)?;
        let mut sites = self.sites(service, &self.holdings(), run.shares[0].amount, &job.allowed.1);
        sites
            .iter_mut()
            .zip(self.nodes.iter())
            .for_each(|(site, node)| site.has_room &= !refusers.contains(&node.name));
        sites[run.shares[0].node].copies -= 1;
        sites[run.parts[0].0].has_room = false;
        policy::place(&sites)
    }

    /// Has a copy start again elsewhere, or tells its launcher that no node has room.
    pub(super) fn replace_copy(&mut self, node: usize, serial: Serial) {
        let Some(job) = self.runs.get(&serial).map(|run| run.job) else { return };
        self.refresh_allowed(job);
        match (self.choose_home(&self.runs[&serial], &[]), self.copy_mut(job)) {
            (Ok(_), Some(copy)) => (copy.is_unwanted, self.services.has_news) = (true, true),
            _ => self.nodes[node].send(Order::Run(serial, RunOrder::Rehome(Err(String::new())))),
        }
    }

    pub(super) fn note_health(&mut self, node: usize, serial: Serial, state: CopyState) {
        let CopyState { health, runnable, has_claim } = state;
        let arriving =
            || self.runs.values().find(|run| run.next.as_ref().is_some_and(|next| next.serial == serial));
        let Some((job, has_moved)) =
            self.runs.get(&serial).map(|run| (run.job, false)).or_else(|| Some((arriving()?.job, true)))
        else {
            // It was given up in a cut that its link has outlasted.
            return self.nodes[node].send(Order::Run(serial, RunOrder::Stop { at_once: true }));
        };
        let claim = self.claim_of(job);
        let Some(copy) = self.copy_mut(job) else { return };
        let before = std::mem::replace(&mut copy.health, health);
        copy.runnable = runnable;
        copy.told_to_move.0 = if has_moved { 0 } else { copy.told_to_move.0 };
        self.services.has_news |= before != health;
        let has_served =
            self.jobs.get(job).and_then(|job| job.live.get(&0)).is_some_and(|task| task.has_served);
        if health == Health::Healthy && !has_served {
            self.change_task(serial, |task| task.has_served = true);
        }
        if claim.is_some() != has_claim {
            self.nodes[node].send(Order::Copy(serial, CopyOrder::Lease(claim)));
        }
    }

    /// Sends the table to the nodes that lack it.
    fn publish(&mut self) {
        let pool = |service: &Service| {
            // A copy with an address takes its connections along.
            let stays =
                |run: &Run| !run.is_ending && (run.next.is_none() || service.record.spec.address.is_some());
            let gets_requests = |copy: &Copy, health: Health| {
                let is_free = |run: &Run| health == Health::Busy || stays(run);
                copy.health == health && self.run_of(copy).is_some_and(is_free)
            };
            let has_healthy = service.copies.values().any(|copy| gets_requests(copy, Health::Healthy));
            let best = if has_healthy { Health::Healthy } else { Health::Busy };
            let serving = service.copies.values().filter(|copy| gets_requests(copy, best));
            let weights = serving.filter_map(|copy| {
                Some((self.endpoint(service, copy)?, copy.weight.max((!has_healthy).into())))
            });
            Pool { max_requests: service.record.spec.max_requests, weights: weights.collect() }
        };
        let routed = self.services.all.iter().filter(|(_, service)| !service.record.routes.is_empty());
        let mut table = Table {
            version: self.services.table.version,
            routes: self.services.routes().map(|(_, route)| route.clone()).collect(),
            pools: routed.map(|(name, service)| (name.clone(), pool(service))).collect(),
        };
        table.routes.sort_by_key(|route| route.port);
        if table != self.services.table {
            self.services.table = Table { version: table.version + 1, ..table };
        }
        let table = &self.services.table;
        for node in self.nodes.iter_mut().filter(|node| node.is_linked()) {
            if node.table.replace(table.version) != Some(table.version) {
                node.send(Order::Table(table.clone()));
            }
        }
    }
}
