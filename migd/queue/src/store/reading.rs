//! Reads jobs and services. A damaged record costs only its own job, and what is forged never runs.

use super::records::{Environment, JobRecord, Program, ServiceRecord, TaskRecord};
use super::sql::Value::{Number, Text};
use super::{NEVER, PAGE, Store, number, parse, sound};
use anyhow::Result;
use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

/// A job with its records.
#[derive(Debug)]
pub struct Stored {
    pub record: JobRecord,
    pub program: Arc<Program>,
    pub tasks: Vec<(u32, TaskRecord)>,
}

impl Store {
    /// The numbers of the jobs that have not ended.
    pub fn unfinished(&mut self) -> Result<Vec<u64>> {
        let rows = self.sql.query("SELECT id FROM jobs WHERE ended_ms = $1", &[Number(NEVER)])?;
        Ok(rows.iter().map(|row| row.numbers[0] as u64).collect())
    }

    pub fn services(&mut self) -> Result<Vec<ServiceRecord>> {
        let rows = self.sql.query("SELECT name, record FROM services", &[])?;
        let open = |row: &super::Row| {
            let place = format!("service {}", row.texts.first()?);
            sound(&place, self.seal.open(&place, row.texts.get(1)?))
        };
        Ok(rows.iter().filter_map(open).collect())
    }

    /// The job of a number, and the index if the number is that of a task of its array.
    pub fn resolve(&mut self, wanted: u64) -> Result<(u64, Option<u32>)> {
        let rows = self
            .sql
            .query("SELECT job, idx FROM tasks WHERE number = $1 AND job <> $1", &[number(wanted)])?;
        Ok(rows.first().map_or((wanted, None), |row| (row.numbers[0] as u64, Some(row.numbers[1] as u32))))
    }

    /// Reads a job's record. It is marked as damaged unless the queue has written it.
    pub(super) fn record(&mut self, id: u64) -> Result<Option<JobRecord>> {
        let Some(row) = self.sql.query("SELECT record FROM jobs WHERE id = $1", &[number(id)])?.pop() else {
            return Ok(None);
        };
        Ok(parse(format_args!("job {id}"), &row).map(|record: JobRecord| {
            let is_genuine = record.id == id && self.seal.is_signed(&row.texts[0]);
            JobRecord { id, is_damaged: record.is_damaged || !is_genuine, ..record }
        }))
    }

    /// Reads a job without its tasks.
    pub fn head(&mut self, id: u64) -> Result<Option<Stored>> {
        let Some(mut record) = self.record(id)? else { return Ok(None) };
        let mut program = Program::default();
        let row =
            self.sql.query("SELECT environment, body FROM launches WHERE job = $1", &[number(id)])?.pop();
        if let Some([name, body]) = row.as_ref().map(|row| &row.texts[..]) {
            let place = format!("launch {id} {name}");
            let (launch, environment) =
                (sound(&place, self.seal.open(&place, body)), self.environment(name)?);
            record.is_damaged |= launch.is_none() || environment.is_none();
            program =
                Program { launch: launch.unwrap_or_default(), environment: environment.unwrap_or_default() };
        } else {
            record.is_damaged = true;
        }
        Ok(Some(Stored { record, program: Arc::new(program), tasks: Vec::new() }))
    }

    /// Reads a job. A task whose record is damaged counts as one that has not started, and may have run.
    pub fn job(&mut self, id: u64) -> Result<Option<Stored>> {
        let Some(mut job) = self.head(id)? else { return Ok(None) };
        self.each_task(id, |index, task| {
            job.record.may_have_run |= task.is_none();
            job.tasks.extend(task.map(|task| (index, task)));
            Ok(())
        })?;
        Ok(Some(job))
    }

    pub fn task(&mut self, job: u64, index: u32) -> Result<Option<TaskRecord>> {
        Ok(self.tasks(job, index..=index, 0)?.pop().and_then(|(_, task)| task))
    }

    pub(super) fn read_environment(&mut self, name: &str) -> Result<Option<Environment>> {
        let row = self.sql.query("SELECT body FROM environments WHERE hash = $1", &[Text(name)])?.pop();
        let open = |row: super::Row| sound("an environment", self.seal.open(name, row.texts.first()?));
        Ok(row.and_then(open).map(Environment::new))
    }

    fn environment(&mut self, name: &str) -> Result<Option<Arc<Environment>>> {
        if let Some(known) = self.environments.get(name).and_then(Weak::upgrade) {
            return Ok(Some(known));
        }
        let found = self.read_environment(name)?.map(Arc::new);
        if self.environments.len() == self.environments.capacity() {
            self.environments.retain(|_, known| known.strong_count() > 0);
            self.environments.reserve(self.environments.len());
        }
        self.environments.extend(found.iter().map(|found| (name.into(), Arc::downgrade(found))));
        Ok(found)
    }

    /// The first [`PAGE`] tasks of a job with these indices that have not ended before a time. A damaged one has no record.
    pub(super) fn tasks(
        &mut self,
        job: u64,
        indices: RangeInclusive<u32>,
        since_ms: u64,
    ) -> Result<Vec<(u32, Option<TaskRecord>)>> {
        let statement = "SELECT idx, record FROM tasks WHERE job = $1 AND idx BETWEEN $2 AND $3 AND ended_ms >= $4 ORDER BY idx LIMIT $5";
        let [first, last] = [indices.start(), indices.end()].map(|index| Number((*index).into()));
        let rows =
            self.sql.query(statement, &[number(job), first, last, number(since_ms), Number(PAGE as i64)])?;
        let task = |row: &super::Row| {
            (row.numbers[0] as u32, parse(format_args!("task {job}_{}", row.numbers[0]), row))
        };
        Ok(rows.iter().map(task).collect())
    }

    /// Reads all tasks of a job, a page at a time.
    pub(super) fn each_task(
        &mut self,
        job: u64,
        mut each: impl FnMut(u32, Option<TaskRecord>) -> Result<()>,
    ) -> Result<()> {
        let mut next = Some(0);
        while let Some(first) = next {
            let page = self.tasks(job, first..=u32::MAX, 0)?;
            next = page.get(PAGE - 1).and_then(|(last, _)| last.checked_add(1));
            page.into_iter().try_for_each(|(index, task)| each(index, task))?;
        }
        Ok(())
    }

    /// The numbers of the next [`PAGE`] jobs after this one.
    pub(super) fn jobs_after(&mut self, id: u64) -> Result<Vec<u64>> {
        let rows = self.sql.query(
            "SELECT id FROM jobs WHERE id > $1 ORDER BY id LIMIT $2",
            &[number(id), Number(PAGE as i64)],
        )?;
        Ok(rows.iter().map(|row| row.numbers[0] as u64).collect())
    }
}
