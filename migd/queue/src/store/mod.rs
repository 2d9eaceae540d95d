//! The queue's database: `schema.sql` has its tables, and `records` what their JSON holds.

mod history;
pub mod records;
mod sql;

pub use history::{Reservation, chosen_indices, is_chosen};
pub use sql::Location;

use anyhow::{Context, Result, ensure};
use queue_api::Sum;
use records::{Environment, JobRecord, Meta, Program, ServiceRecord, TaskRecord};
use serde::de::DeserializeOwned;
use sql::Value::{Number, Text};
use sql::{Row, Sql};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

const FORMAT: u32 = 3;
/// Adds the columns of format 3 to an older table `usage`. `schema.sql` only creates missing tables.
const TO_FORMAT_3: &str = "ALTER TABLE usage ADD COLUMN reserved_gpu_ms BIGINT NOT NULL DEFAULT 0; \
    ALTER TABLE usage ADD COLUMN gpu_busy_ms BIGINT NOT NULL DEFAULT 0; \
    ALTER TABLE usage ADD COLUMN gpu_peak_bytes BIGINT NOT NULL DEFAULT 0";
/// The end of what has not ended.
const NEVER: i64 = i64::MAX;
const HOUR_MS: u64 = 3_600_000;

/// Changes that reach the disk together.
#[derive(Debug, Default)]
pub struct Batch {
    pub meta: Option<Meta>,
    /// New jobs.
    pub submitted: Vec<(JobRecord, Arc<Program>)>,
    pub jobs: BTreeMap<u64, JobRecord>,
    /// By job and index. `None` removes the record.
    pub tasks: BTreeMap<(u64, u32), Option<TaskRecord>>,
    /// By name. `None` removes the record.
    pub services: BTreeMap<String, Option<ServiceRecord>>,
    /// Additions, by hour and user.
    usage: Vec<(u64, u32, Sum)>,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.meta.is_none()
            && self.submitted.is_empty()
            && self.jobs.is_empty()
            && self.tasks.is_empty()
            && self.services.is_empty()
            && self.usage.is_empty()
    }

    /// Adds a run that has ended.
    pub fn add_usage(&mut self, now_ms: u64, uid: u32, more: Sum) {
        let hour_ms = now_ms - now_ms % HOUR_MS;
        let is_same = |(hour, user, sum): &&mut (u64, u32, Sum)| {
            (*hour, *user, &sum.account) == (hour_ms, uid, &more.account)
        };
        match self.usage.iter_mut().find(is_same) {
            Some((.., sum)) => {
                sum.tasks += more.tasks;
                sum.reserved_cpu_ms += more.reserved_cpu_ms;
                sum.cpu_ms += more.cpu_ms;
                sum.peak_bytes = sum.peak_bytes.max(more.peak_bytes);
                sum.reserved_gpu_ms += more.reserved_gpu_ms;
                sum.gpu_use = sum.gpu_use.then(more.gpu_use);
            }
            None => self.usage.push((hour_ms, uid, more)),
        }
    }

    /// Takes over the changes of an earlier batch that has failed, without its new jobs.
    pub fn add_earlier(&mut self, mut earlier: Batch) {
        earlier.jobs.append(&mut self.jobs);
        earlier.tasks.append(&mut self.tasks);
        (self.jobs, self.tasks, self.meta) = (earlier.jobs, earlier.tasks, self.meta.take().or(earlier.meta));
        earlier.services.append(&mut self.services);
        self.services = earlier.services;
        self.usage.append(&mut earlier.usage);
    }
}

/// A job with all its records.
#[derive(Debug)]
pub struct Stored {
    pub record: JobRecord,
    pub program: Arc<Program>,
    pub tasks: Vec<(u32, TaskRecord)>,
}

/// A connection to the database. It blocks.
pub struct Store {
    sql: Sql,
    /// The environments that were read.
    environments: HashMap<String, Weak<Environment>>,
}

fn parse<T: DeserializeOwned>(row: &Row, at: usize) -> Result<T> {
    serde_json::from_str(row.texts.get(at).context("a column is missing")?).context("a record is damaged")
}

fn number(number: u64) -> sql::Value<'static> {
    Number(number.try_into().unwrap_or(NEVER))
}

impl Store {
    /// Connects, to read.
    pub fn open(location: &Location) -> Result<Store> {
        Ok(Store { sql: Sql::open(location)?, environments: HashMap::new() })
    }

    /// Becomes the only writer, and begins an epoch. `None`: another server is that.
    pub fn lead(&mut self) -> Result<Option<Meta>> {
        if !self.sql.lead()? {
            return Ok(None);
        }
        self.sql.run(include_str!("schema.sql"))?;
        let found = self.sql.query("SELECT body FROM meta WHERE name = 'queue'", &[])?;
        let meta =
            found.first().map_or(Ok(Meta { format: FORMAT, ..Meta::default() }), |row| parse(row, 0))?;
        ensure!(
            meta.format <= FORMAT,
            "the database has format {}, and this version knows {FORMAT}",
            meta.format
        );
        let is_outdated = meta.format < 3;
        let meta = Meta { format: FORMAT, epoch: meta.epoch + 1, ..meta };
        self.in_transaction(|store| {
            if is_outdated {
                store.sql.run(TO_FORMAT_3)?;
            }
            store.write(&Batch { meta: Some(meta.clone()), ..Batch::default() })
        })?;
        Ok(Some(meta))
    }

    /// See [`Sql::outlives_errors`].
    pub fn outlives_errors(&self) -> bool {
        self.sql.outlives_errors()
    }

    /// Writes all of a batch, or nothing.
    pub fn commit(&mut self, batch: &Batch) -> Result<()> {
        self.in_transaction(|store| store.write(batch))
    }

    fn in_transaction(&mut self, change: impl FnOnce(&mut Store) -> Result<()>) -> Result<()> {
        self.sql.run("BEGIN")?;
        let committed = change(self).and_then(|()| self.sql.run("COMMIT"));
        // Some errors have ended the transaction already.
        committed.inspect_err(|_| drop(self.sql.run("ROLLBACK")))
    }

    fn write(&mut self, batch: &Batch) -> Result<()> {
        let sql = &mut self.sql;
        if let Some(meta) = &batch.meta {
            let statement =
                "INSERT INTO meta VALUES ('queue', $1) ON CONFLICT (name) DO UPDATE SET body = excluded.body";
            sql.query(statement, &[Text(&serde_json::to_string(meta)?)])?;
        }
        for (job, program) in &batch.submitted {
            let Environment { hash, variables } = &*program.environment;
            if sql.query("SELECT hash FROM environments WHERE hash = $1", &[Text(hash)])?.is_empty() {
                sql.query(
                    "INSERT INTO environments VALUES ($1, $2)",
                    &[Text(hash), Text(&serde_json::to_string(variables)?)],
                )?;
            }
            let body = serde_json::to_string(&program.launch)?;
            sql.query(
                "INSERT INTO launches VALUES ($1, $2, $3)",
                &[number(job.id), Text(hash), Text(&body)],
            )?;
        }
        for job in batch.submitted.iter().map(|(job, _)| job).chain(batch.jobs.values()) {
            let statement = "INSERT INTO jobs VALUES ($1, $2, $3, $4) \
                             ON CONFLICT (id) DO UPDATE SET ended_ms = excluded.ended_ms, record = excluded.record";
            let (ended, record) = (job.ended_ms.map_or(Number(NEVER), number), serde_json::to_string(job)?);
            sql.query(statement, &[number(job.id), Number(job.owner.uid.into()), ended, Text(&record)])?;
        }
        for (&(job, index), task) in &batch.tasks {
            let (job, index) = (number(job), Number(index.into()));
            let Some(task) = task else {
                sql.query("DELETE FROM tasks WHERE job = $1 AND idx = $2", &[job, index])?;
                continue;
            };
            let statement = "INSERT INTO tasks VALUES ($1, $2, $3, $4, $5) ON CONFLICT (job, idx) \
                             DO UPDATE SET number = excluded.number, ended_ms = excluded.ended_ms, record = excluded.record";
            let (ended, record) = (task.ended_ms.map_or(Number(NEVER), number), serde_json::to_string(task)?);
            sql.query(statement, &[job, index, number(task.number), ended, Text(&record)])?;
        }
        for (name, service) in &batch.services {
            sql.query("DELETE FROM services WHERE name = $1", &[Text(name)])?;
            if let Some(service) = service {
                sql.query(
                    "INSERT INTO services VALUES ($1, $2)",
                    &[Text(name), Text(&serde_json::to_string(service)?)],
                )?;
            }
        }
        for (hour_ms, uid, sum) in &batch.usage {
            let statement = "INSERT INTO usage VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) \
                ON CONFLICT (hour_ms, uid, user_name, account) DO UPDATE SET tasks = usage.tasks + excluded.tasks, \
                reserved_cpu_ms = usage.reserved_cpu_ms + excluded.reserved_cpu_ms, cpu_ms = usage.cpu_ms + excluded.cpu_ms, \
                peak_bytes = CASE WHEN usage.peak_bytes > excluded.peak_bytes THEN usage.peak_bytes ELSE excluded.peak_bytes END, \
                reserved_gpu_ms = usage.reserved_gpu_ms + excluded.reserved_gpu_ms, gpu_busy_ms = usage.gpu_busy_ms + excluded.gpu_busy_ms, \
                gpu_peak_bytes = CASE WHEN usage.gpu_peak_bytes > excluded.gpu_peak_bytes THEN usage.gpu_peak_bytes \
                ELSE excluded.gpu_peak_bytes END";
            let who = [
                number(*hour_ms),
                Number((*uid).into()),
                Text(&sum.user),
                Text(sum.account.as_deref().unwrap_or("")),
            ];
            let of_cpus = [sum.tasks, sum.reserved_cpu_ms, sum.cpu_ms, sum.peak_bytes].map(number);
            let of_gpus = [sum.reserved_gpu_ms, sum.gpu_use.busy_ms, sum.gpu_use.peak_bytes].map(number);
            sql.query(statement, &[&who[..], &of_cpus, &of_gpus].concat())?;
        }
        Ok(())
    }

    /// The numbers of the jobs that have not ended.
    pub fn unfinished(&mut self) -> Result<Vec<u64>> {
        let rows = self.sql.query("SELECT id FROM jobs WHERE ended_ms = $1", &[Number(NEVER)])?;
        Ok(rows.iter().map(|row| row.numbers[0] as u64).collect())
    }

    pub fn services(&mut self) -> Result<Vec<ServiceRecord>> {
        self.sql.query("SELECT record FROM services", &[])?.iter().map(|row| parse(row, 0)).collect()
    }

    /// The job of a number, and the index if the number is that of a task of its array.
    pub fn resolve(&mut self, wanted: u64) -> Result<(u64, Option<u32>)> {
        let rows = self
            .sql
            .query("SELECT job, idx FROM tasks WHERE number = $1 AND job <> $1", &[number(wanted)])?;
        Ok(rows.first().map_or((wanted, None), |row| (row.numbers[0] as u64, Some(row.numbers[1] as u32))))
    }

    /// Reads a job.
    pub fn job(&mut self, id: u64) -> Result<Option<Stored>> {
        let statement = "SELECT record, body, environment FROM jobs JOIN launches ON job = id WHERE id = $1";
        let Some(row) = self.sql.query(statement, &[number(id)])?.pop() else { return Ok(None) };
        let program = Program { launch: parse(&row, 1)?, environment: self.environment(&row.texts[2])? };
        let mut tasks = Vec::new();
        self.each_task(id, 0, |index, task| {
            tasks.push((index, task));
            Ok(())
        })?;
        Ok(Some(Stored { record: parse(&row, 0)?, program: Arc::new(program), tasks }))
    }

    fn environment(&mut self, hash: &str) -> Result<Arc<Environment>> {
        if let Some(known) = self.environments.get(hash).and_then(Weak::upgrade) {
            return Ok(known);
        }
        let row = self.sql.query("SELECT body FROM environments WHERE hash = $1", &[Text(hash)])?.pop();
        let found =
            Arc::new(Environment { hash: hash.into(), variables: parse(&row.unwrap_or_default(), 0)? });
        self.environments.insert(hash.into(), Arc::downgrade(&found));
        Ok(found)
    }

    /// Reads the tasks of a job that have not ended before a time, a page at a time.
    fn each_task(
        &mut self,
        job: u64,
        since_ms: u64,
        mut each: impl FnMut(u32, TaskRecord) -> Result<()>,
    ) -> Result<()> {
        const PAGE: usize = 4096;
        let mut after = -1;
        loop {
            let statement = "SELECT idx, record FROM tasks WHERE job = $1 AND idx > $2 AND ended_ms >= $3 ORDER BY idx LIMIT $4";
            let rows = self
                .sql
                .query(statement, &[number(job), Number(after), number(since_ms), Number(PAGE as i64)])?;
            for row in &rows {
                after = row.numbers[0];
                each(after as u32, parse(row, 0)?)?;
            }
            if rows.len() < PAGE {
                return Ok(());
            }
        }
    }
}
