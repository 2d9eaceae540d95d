//! The files of `mosq backup`: lines of JSON, compressed with zstd. They need no key, so they can begin a new cluster.
//!
//! A restore only adds to the database, so that what has happened since the backup stays true.

use super::records::{Environment, Gap, JobRecord, Meta, ServiceRecord, TaskRecord};
use super::sql::Value::{Number, Text};
use super::{Store, number, to_column};
use anyhow::{Context, Result, bail, ensure};
use queue_api::{Launch, Restored, Sum};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::io::{BufRead, BufReader, Read, Write};

const VERSION: u32 = 1;
/// The most bytes of a line: a script and its arguments, each byte as a number.
const LONGEST_LINE: u64 = 64 << 20;
const NO_BACKUP: &str = "it is no file of `mosq backup`, or it is damaged";

/// One line. A job follows its environment, and is followed by its tasks.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Item {
    Backup { version: u32, meta: Meta },
    Environment(Vec<queue_api::Text>),
    Job { record: Box<JobRecord>, launch: Box<Launch>, environment: String },
    Task { index: u32, record: Box<TaskRecord> },
    Service(Box<ServiceRecord>),
    Usage { hour_ms: u64, uid: u32, sum: Sum },
    End,
}

fn read_item(from: &mut impl BufRead) -> Result<Item> {
    let mut line = Vec::new();
    from.take(LONGEST_LINE).read_until(b'\n', &mut line).context(NO_BACKUP)?;
    serde_json::from_slice(&line).context(NO_BACKUP)
}

/// A restore that is under way.
struct Merge {
    /// The [changes](Meta::changes) that the backup has.
    changes: u64,
    /// The database's state before.
    before: Meta,
    /// The job to which the next tasks belong, if it was taken.
    job: Option<u64>,
    /// The services of which the database has the end of a copy that runs in the backup. One of them that it lacks was stopped since.
    known_services: HashSet<String>,
    added: Restored,
}

impl Store {
    /// Writes a backup of this moment.
    pub fn back_up(mut self, to: impl Write) -> Result<()> {
        let mut to = zstd::Encoder::new(to, 3)?;
        to.include_checksum(true)?;
        let mut put =
            |item: Item| anyhow::Ok(to.write_all(&[&serde_json::to_vec(&item)?[..], b"\n"].concat())?);
        self.sql.begin_snapshot()?;
        put(Item::Backup { version: VERSION, meta: self.read_meta()?.0 })?;
        let (mut last, mut written) = (0, HashSet::new());
        while let ids @ [.., end] = &self.jobs_after(last)?[..] {
            last = *end;
            for id in ids {
                let Some(job) = self.head(*id)? else { continue };
                let Environment { hash, variables } = &*job.program.environment;
                if written.insert(hash.clone()) {
                    put(Item::Environment(variables.clone()))?;
                }
                put(Item::Job {
                    record: job.record.into(),
                    launch: job.program.launch.clone().into(),
                    environment: hash.clone(),
                })?;
                self.each_task(*id, |index, task| {
                    task.map_or(Ok(()), |task| put(Item::Task { index, record: task.into() }))
                })?;
            }
        }
        self.services()?.into_iter().try_for_each(|service| put(Item::Service(service.into())))?;
        self.hours()?
            .into_iter()
            .try_for_each(|(hour_ms, uid, sum)| put(Item::Usage { hour_ms, uid, sum }))?;
        put(Item::End)?;
        Ok(to.finish()?.flush()?)
    }

    /// Adds what a backup has and the database lacks, or changes nothing. The server has to start again afterwards.
    pub fn restore(&mut self, from: impl Read) -> Result<Restored> {
        let mut from = BufReader::new(zstd::Decoder::new(from)?);
        let Item::Backup { version, meta: stored } = read_item(&mut from)? else { bail!(NO_BACKUP) };
        ensure!(version <= VERSION, "the backup has format {version}, and this version knows {VERSION}");
        let before = self.meta.clone();
        let meta = Meta {
            epoch: before.epoch.max(stored.epoch),
            numbers_below: before.numbers_below.max(stored.numbers_below),
            changes: before.changes.max(stored.changes),
            gap: before.gap.map(|gap| Gap { after: gap.after.max(stored.changes), ..gap }),
            ..before.clone()
        };
        let mut merge = Merge {
            changes: stored.changes,
            before,
            job: None,
            known_services: HashSet::new(),
            added: Restored::default(),
        };
        self.in_transaction(Some(&meta), |store| {
            loop {
                match read_item(&mut from)? {
                    // The checksum is behind the last byte.
                    Item::End if from.fill_buf().context(NO_BACKUP)?.is_empty() => return Ok(merge.added),
                    Item::End | Item::Backup { .. } => bail!(NO_BACKUP),
                    Item::Environment(variables) => store.put_environment(&Environment::new(variables))?,
                    Item::Job { record, launch, environment } => {
                        store.merge_job(&mut merge, *record, &launch, &environment)?
                    }
                    Item::Task { index, record } => store.merge_task(&merge, index, &record)?,
                    Item::Service(service) => store.merge_service(&mut merge, *service)?,
                    Item::Usage { hour_ms, uid, sum } => store.merge_usage(&merge, hour_ms, uid, &sum)?,
                }
            }
        })
    }

    fn merge_job(
        &mut self,
        merge: &mut Merge,
        mut job: JobRecord,
        launch: &Launch,
        environment: &str,
    ) -> Result<()> {
        merge.job = None;
        let (present, gap) = (self.head(job.id)?.map(|head| head.record), merge.before.gap);
        let mut may_be_outdated = gap.is_some_and(|gap| merge.changes < gap.until);
        match present {
            Some(present) if present.is_damaged => may_be_outdated |= merge.changes < merge.before.changes,
            Some(present) => {
                ensure!(
                    present.owner.uid == job.owner.uid
                        && (present.is_recovered || present.submitted_ms == job.submitted_ms),
                    "the queue has another job {} than the backup. Restore it into an empty database, before any job is submitted",
                    job.id
                );
                merge.known_services.extend(
                    job.copy
                        .iter()
                        .filter(|_| job.ended_ms.is_none() && present.ended_ms.is_some())
                        .map(|of| of.service.clone()),
                );
                let is_older = present.may_have_run && gap.is_some_and(|gap| merge.changes > gap.after);
                if job.is_damaged || !(present.is_recovered || is_older) {
                    return Ok(());
                }
                // The tasks that the nodes have told of are newer than the backup's.
                may_be_outdated &= present.may_have_run;
                job.ended_ms = job.ended_ms.and(present.ended_ms);
                if !present.cancelled.is_empty() {
                    job.cancelled = present.cancelled;
                }
            }
            None => {}
        }
        job.may_have_run |= may_be_outdated && job.ended_ms.is_none() && job.copy.is_none();
        merge.added.jobs += 1;
        merge.added.held += u64::from(job.may_have_run && job.ended_ms.is_none());
        merge.job = Some(job.id);
        self.put_launch(job.id, environment, launch)?;
        self.put_job(&job)
    }

    fn merge_task(&mut self, merge: &Merge, index: u32, task: &TaskRecord) -> Result<()> {
        let Some(job) = merge.job else { return Ok(()) };
        let progress = |task: &TaskRecord| (task.serial, task.ended_ms.is_some());
        if self.task(job, index)?.is_none_or(|present| progress(&present) < progress(task)) {
            self.put_task(job, index, Some(task))?;
        }
        Ok(())
    }

    fn merge_service(&mut self, merge: &mut Merge, mut service: ServiceRecord) -> Result<()> {
        let (namesakes, others): (Vec<_>, Vec<_>) =
            self.services()?.into_iter().partition(|other| other.spec.name == service.spec.name);
        if let Some(present) = namesakes.into_iter().next() {
            if !present.job.is_recovered
                || present.job.owner.uid != service.job.owner.uid
                || service.is_stopping
            {
                return Ok(());
            }
            // The nodes have had the newer routes, and no copy that runs is ended.
            service.spec.copies = service.spec.copies.max(present.spec.copies);
            service.routes = present.routes;
        } else if merge.known_services.contains(&service.spec.name) {
            return Ok(());
        }
        for other in others {
            let is_theirs = other.job.owner.uid != service.job.owner.uid;
            service.routes.retain(|route| {
                !other
                    .routes
                    .iter()
                    .any(|taken| taken.is_like(route) || is_theirs && taken.port == route.port)
            });
        }
        merge.added.services += 1;
        self.put_service(&service.spec.name, Some(&service))
    }

    fn merge_usage(&mut self, merge: &Merge, hour_ms: u64, uid: u32, sum: &Sum) -> Result<()> {
        let statement =
            "SELECT uid FROM usage WHERE hour_ms = $1 AND uid = $2 AND user_name = $3 AND account = $4";
        let (user, account) = (to_column(&sum.user)?, to_column(sum.account.as_deref().unwrap_or(""))?);
        // A database that has begun empty has counted none of the backup's runs.
        if merge.before.gap.is_some_and(|gap| gap.after == 0)
            || self
                .sql
                .query(statement, &[number(hour_ms), Number(uid.into()), Text(&user), Text(&account)])?
                .is_empty()
        {
            self.add_usage(hour_ms, uid, sum)?;
        }
        Ok(())
    }
}
