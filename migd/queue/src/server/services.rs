//! The services in the server's memory, with what is known of their copies beside their jobs.

use crate::link::{Cause, Serial, Table};
use crate::store::Stored;
use crate::store::records::{JobRecord, Meta, ServiceRecord, TaskRecord};
use loadsched::services::{FULL_WEIGHT, pause_ms};
use queue_api::services::{Health, PORTS, Route};
use queue_api::{Exit, State};
use std::collections::{BTreeMap, BTreeSet};

/// A copy that has run for so long has its failures forgiven, ms.
const STEADY_MS: u64 = 30_000;

#[derive(Default)]
pub struct Services {
    pub all: BTreeMap<String, Service>,
    /// The table that the proxies are to have.
    pub table: Table,
    /// The last start of each copy with a lease whose end a launcher has told, by the lease's name.
    pub ended: BTreeMap<String, Serial>,
    /// The database has a [gap](crate::store::records::Gap).
    pub has_lost_database: bool,
    /// Something has happened that bears on a copy or on the table.
    pub has_news: bool,
}

#[derive(Default)]
pub struct Service {
    pub record: ServiceRecord,
    /// By their numbers.
    pub copies: BTreeMap<u32, Copy>,
}

#[derive(Default)]
pub struct Copy {
    pub job: u64,
    pub port: u16,
    /// Its job is on the way to the disk.
    pub is_coming: bool,
    pub health: Health,
    pub weight: u32,
    /// The mean number of its threads that want a CPU.
    pub runnable: f64,
    pub failures: u32,
    /// The end of its pause, ms. All times here are on the steady clock.
    pub starts_at_ms: u64,
    /// Since when it has been failing although its node is with a quorum, ms.
    pub failing_ms: Option<u64>,
    /// Why it cannot start.
    pub obstacle: Option<&'static str>,
    /// It is to start again on another node, as it cannot move.
    pub is_unwanted: bool,
    /// Since when another node would be better for it, ms.
    pub misplaced_ms: Option<u64>,
    /// How often it was told to move from this home, and when last, ms.
    pub told_to_move: (u32, u64),
}

impl Service {
    /// Whether a copy may run only with a lease. One that is not shared has only one home, whose launcher ends it before it starts
    /// the next.
    pub fn needs_lease(&self) -> bool {
        let spec = &self.record.spec;
        self.record.job.is_shared && (spec.copies <= 1 || spec.checkpoints.is_some())
    }
}

/// The name of the lease of a copy.
pub fn lease_name(service: &str, number: u32) -> String {
    format!("{service}/{number}")
}

impl Services {
    pub fn new(records: Vec<ServiceRecord>, jobs: &[Stored], meta: &Meta) -> Services {
        let named =
            |record: ServiceRecord| (record.spec.name.clone(), Service { record, ..Service::default() });
        let mut all = BTreeMap::from_iter(records.into_iter().map(named));
        for job in jobs.iter().filter(|job| job.record.ended_ms.is_none()) {
            let Some(of) = &job.record.copy else { continue };
            // The proxies keep a copy that has served until its launcher says otherwise.
            let runs = job.tasks.iter().any(|(_, task)| task.state == State::Running && task.has_served);
            let health = if runs { Health::Healthy } else { Health::Waiting };
            let copy =
                Copy { job: job.record.id, port: of.port, health, weight: FULL_WEIGHT, ..Copy::default() };
            all.get_mut(&of.service).map(|service| service.copies.insert(of.number, copy));
        }
        let table = Table { version: meta.epoch << 40, ..Table::default() };
        Services { all, table, has_lost_database: meta.gap.is_some(), ..Services::default() }
    }

    pub fn routes(&self) -> impl Iterator<Item = (&Service, &Route)> {
        self.all.values().flat_map(|service| service.record.routes.iter().map(move |route| (service, route)))
    }

    /// The copy that a job is.
    pub fn copy_mut(&mut self, job: &JobRecord) -> Option<&mut Copy> {
        let of = job.copy.as_ref()?;
        self.all.get_mut(&of.service)?.copies.get_mut(&of.number).filter(|copy| copy.job == job.id)
    }

    /// A port that no copy has. It follows the job's number, so that one which was just given up rests for a while.
    pub fn free_port(&self, job: u64) -> Option<u16> {
        let taken: BTreeSet<u16> =
            self.all.values().flat_map(|service| service.copies.values()).map(|copy| copy.port).collect();
        let first = PORTS.start + (job % PORTS.len() as u64) as u16;
        (first..PORTS.end).chain(PORTS).find(|port| !taken.contains(port))
    }

    /// Notes that a new job has reached the disk, or never will.
    pub fn accept(&mut self, job: &JobRecord) {
        if let Some(copy) = self.copy_mut(job) {
            (copy.is_coming, self.has_news) = (false, true);
        }
    }

    /// Takes in the end of a run, with its cause, its duration and its launcher's note. A copy's task gets the reason, and the way in
    /// which it starts again.
    pub fn note_end(
        &mut self,
        job: &JobRecord,
        task: &mut TaskRecord,
        end: (Cause, u64, Option<String>),
        now_ms: u64,
    ) {
        let ((cause, ran_ms, note), Some(of)) = (end, &job.copy) else { return };
        self.has_news = true;
        // A run that was killed may have gone to a home of which a lost database knew.
        let may_live_on =
            self.has_lost_database && matches!(task.exit, Some(Exit::Signal(9) | Exit::Code(137)));
        if cause != Cause::Lost && !may_live_on {
            self.ended.insert(lease_name(&of.service, of.number), task.born);
        }
        let Some(copy) = self.copy_mut(job) else { return };
        let is_wanted = task.is_requeued || task.cancelled_by.is_some();
        task.goes_on = cause == Cause::Lost || copy.is_unwanted || task.goes_on && cause == Cause::Unfit;
        task.note = note.or(task.exit.filter(|_| !is_wanted).map(|exit| match exit {
            Exit::Code(code) => format!("it has ended with status {code}"),
            Exit::Signal(signal) => format!("it was killed by signal {signal}"),
        }));
        let earlier = if ran_ms > STEADY_MS || is_wanted { 0 } else { copy.failures };
        let has_failed = !is_wanted && !matches!(cause, Cause::Lost | Cause::Unfit);
        let failures = earlier + u32::from(has_failed);
        let starts_at_ms = now_ms + if has_failed { pause_ms(failures) } else { 0 };
        *copy = Copy { job: copy.job, port: copy.port, failures, starts_at_ms, ..Copy::default() };
    }
}
