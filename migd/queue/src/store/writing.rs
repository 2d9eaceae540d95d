//! Writes changes to the database.

use super::records::{Environment, JobRecord, Meta, Program, ServiceRecord, TaskRecord};
use super::sql::Value::{Number, Text};
use super::{HOUR_MS, NEVER, Store, json, number, to_column};
use anyhow::Result;
use queue_api::{Launch, Sum};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long a job's variables are kept after its end, ms. That is as long as its image.
const VARIABLES_KEPT_MS: u64 = 30 * 24 * HOUR_MS;

/// Adds the figures of one sum to another.
pub(super) fn add_to(sum: &mut Sum, more: &Sum) {
    sum.tasks += more.tasks;
    sum.reserved_cpu_ms += more.reserved_cpu_ms;
    sum.cpu_ms += more.cpu_ms;
    sum.peak_bytes = sum.peak_bytes.max(more.peak_bytes);
    sum.reserved_gpu_ms += more.reserved_gpu_ms;
    sum.gpu_use = sum.gpu_use.then(more.gpu_use);
}

/// Changes that reach the disk together.
#[derive(Debug, Default)]
pub struct Batch {
    pub meta: Option<Meta>,
    /// New jobs.
    pub submitted: Vec<(JobRecord, Arc<Program>)>,
    /// The programs of jobs that were recovered, by their numbers.
    pub programs: BTreeMap<u64, Arc<Program>>,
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
            && self.programs.is_empty()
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
            Some((.., sum)) => add_to(sum, &more),
            None => self.usage.push((hour_ms, uid, more)),
        }
    }

    /// Takes over the changes of an earlier batch that has failed, without its new jobs and its state of the queue.
    pub fn add_earlier(&mut self, mut earlier: Batch) {
        earlier.jobs.append(&mut self.jobs);
        earlier.tasks.append(&mut self.tasks);
        self.jobs = earlier.jobs;
        self.tasks = earlier.tasks;
        earlier.services.append(&mut self.services);
        self.services = earlier.services;
        self.programs.append(&mut earlier.programs);
        self.usage.append(&mut earlier.usage);
    }
}

impl Store {
    /// Writes all of a batch, or nothing.
    pub fn commit(&mut self, batch: &Batch) -> Result<()> {
        self.in_transaction(batch.meta.as_ref(), |store| store.write(batch))
    }

    fn write(&mut self, batch: &Batch) -> Result<()> {
        let new = batch.submitted.iter().map(|(job, program)| (&job.id, program));
        for (id, program) in new.chain(&batch.programs) {
            self.put_environment(&program.environment)?;
            self.put_launch(*id, &program.environment.hash, &program.launch)?;
        }
        for job in batch.submitted.iter().map(|(job, _)| job).chain(batch.jobs.values()) {
            self.put_job(job)?;
        }
        for (&(job, index), task) in &batch.tasks {
            self.put_task(job, index, task.as_ref())?;
        }
        for (name, service) in &batch.services {
            self.put_service(name, service.as_ref())?;
        }
        batch.usage.iter().try_for_each(|(hour_ms, uid, sum)| self.add_usage(*hour_ms, *uid, sum))
    }

    /// The name of an environment's row. Its plain hash would let a reader try passwords.
    fn name_of_environment(&self, hash: &str) -> String {
        self.seal.digest("environment", hash).to_string()
    }

    pub(super) fn put_environment(&mut self, environment: &Environment) -> Result<()> {
        let name = self.name_of_environment(&environment.hash);
        // A row that is damaged is written again.
        if self.read_environment(&name)?.is_none() {
            let body = self.seal.close(&name, &environment.variables)?;
            let statement = "INSERT INTO environments VALUES ($1, $2) ON CONFLICT (hash) DO UPDATE SET body = excluded.body";
            self.sql.query(statement, &[Text(&name), Text(&body)])?;
        }
        Ok(())
    }

    /// `environment`: the hash of its variables.
    pub(super) fn put_launch(&mut self, job: u64, environment: &str, launch: &Launch) -> Result<()> {
        let name = self.name_of_environment(environment);
        let body = self.seal.close(&format!("launch {job} {name}"), launch)?;
        let statement = "INSERT INTO launches VALUES ($1, $2, $3) \
                         ON CONFLICT (job) DO UPDATE SET environment = excluded.environment, body = excluded.body";
        self.sql.query(statement, &[number(job), Text(&name), Text(&body)]).map(drop)
    }

    pub(super) fn put_job(&mut self, job: &JobRecord) -> Result<()> {
        let statement = "INSERT INTO jobs VALUES ($1, $2, $3, $4) \
                         ON CONFLICT (id) DO UPDATE SET ended_ms = excluded.ended_ms, record = excluded.record";
        let (ended, record) = (job.ended_ms.map_or(Number(NEVER), number), self.seal.sign(&json(job)?));
        self.sql
            .query(statement, &[number(job.id), Number(job.owner.uid.into()), ended, Text(&record)])
            .map(drop)
    }

    pub(super) fn put_task(&mut self, job: u64, index: u32, task: Option<&TaskRecord>) -> Result<()> {
        let (job, index) = (number(job), Number(index.into()));
        let Some(task) = task else {
            return self.sql.query("DELETE FROM tasks WHERE job = $1 AND idx = $2", &[job, index]).map(drop);
        };
        let statement = "INSERT INTO tasks VALUES ($1, $2, $3, $4, $5) ON CONFLICT (job, idx) \
                         DO UPDATE SET number = excluded.number, ended_ms = excluded.ended_ms, record = excluded.record";
        let (ended, record) = (task.ended_ms.map_or(Number(NEVER), number), json(task)?);
        self.sql.query(statement, &[job, index, number(task.number), ended, Text(&record)]).map(drop)
    }

    pub(super) fn put_service(&mut self, name: &str, service: Option<&ServiceRecord>) -> Result<()> {
        self.sql.query("DELETE FROM services WHERE name = $1", &[Text(name)])?;
        if let Some(service) = service {
            let record = self.seal.close(&format!("service {name}"), service)?;
            self.sql.query("INSERT INTO services VALUES ($1, $2)", &[Text(name), Text(&record)])?;
        }
        Ok(())
    }

    pub(super) fn add_usage(&mut self, hour_ms: u64, uid: u32, sum: &Sum) -> Result<()> {
        let statement = "INSERT INTO usage VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11) \
                ON CONFLICT (hour_ms, uid, user_name, account) DO UPDATE SET tasks = usage.tasks + excluded.tasks, \
                reserved_cpu_ms = usage.reserved_cpu_ms + excluded.reserved_cpu_ms, cpu_ms = usage.cpu_ms + excluded.cpu_ms, \
                peak_bytes = CASE WHEN usage.peak_bytes > excluded.peak_bytes THEN usage.peak_bytes ELSE excluded.peak_bytes END, \
                reserved_gpu_ms = usage.reserved_gpu_ms + excluded.reserved_gpu_ms, gpu_busy_ms = usage.gpu_busy_ms + excluded.gpu_busy_ms, \
                gpu_peak_bytes = CASE WHEN usage.gpu_peak_bytes > excluded.gpu_peak_bytes THEN usage.gpu_peak_bytes \
                ELSE excluded.gpu_peak_bytes END";
        let (user, account) = (to_column(&sum.user)?, to_column(sum.account.as_deref().unwrap_or(""))?);
        let who = [number(hour_ms), Number(uid.into()), Text(&user), Text(&account)];
        let of_cpus = [sum.tasks, sum.reserved_cpu_ms, sum.cpu_ms, sum.peak_bytes].map(number);
        let of_gpus = [sum.reserved_gpu_ms, sum.gpu_use.busy_ms, sum.gpu_use.peak_bytes].map(number);
        self.sql.query(statement, &[&who[..], &of_cpus, &of_gpus].concat()).map(drop)
    }

    /// Deletes the variables that only jobs have which have ended long ago.
    pub fn expire_variables(&mut self, now_ms: u64) -> Result<()> {
        let since_ms = now_ms.saturating_sub(VARIABLES_KEPT_MS);
        if since_ms < self.meta.sealed_ms {
            return Ok(());
        }
        let statement = "DELETE FROM environments WHERE hash IN (SELECT hash FROM environments \
                         EXCEPT SELECT environment FROM launches JOIN jobs ON job = id WHERE ended_ms >= $1)";
        self.in_transaction(None, |store| store.sql.query(statement, &[number(since_ms)]).map(drop))
    }
}
