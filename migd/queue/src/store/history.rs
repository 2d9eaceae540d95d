//! Reads what has ended: entries and sums.

use super::records::JobRecord;
use super::sql::Value::Number;
use super::{HOUR_MS, Store, number, parse};
use anyhow::Result;
use queue_api::gpus::GpuUse;
use queue_api::{Entry, Filter, Indices, State, Sum};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// What the runs of a user that ended in one hour have reserved, as CPUs and GPUs times ms.
pub struct Reservation {
    pub hour_ms: u64,
    pub uid: u32,
    pub cpu_ms: u64,
    pub gpu_ms: u64,
}

/// Whether a filter may choose tasks of a job. Its targets and states are not looked at.
pub fn is_chosen(filter: &Filter, job: &JobRecord) -> bool {
    let has = |list: &[String], text: &str| list.is_empty() || list.iter().any(|one| one == text);
    (filter.uids.is_empty() || filter.uids.contains(&job.owner.uid))
        && has(&filter.names, &job.spec.name)
        && has(&filter.queues, job.queue())
        && has(&filter.accounts, job.spec.account.as_deref().unwrap_or_default())
        && filter.submitted_before_ms.is_none_or(|limit| job.submitted_ms < limit)
}

/// Those of a job's indices that are among `wanted`, where `None` stands for all.
pub fn chosen_indices<'a>(indices: &'a Indices, wanted: &[Option<&Indices>]) -> Cow<'a, Indices> {
    if wanted.contains(&None) {
        return Cow::Borrowed(indices);
    }
    let wanted = wanted.iter().flatten().flat_map(|some| some.iter());
    Cow::Owned(wanted.filter(|index| indices.contains(*index)).collect())
}

/// The jobs of which a task may have ended since a time.
const CANDIDATES: &str = "SELECT id, uid FROM jobs WHERE ended_ms >= $1 AND (ended_ms < 9223372036854775807 \
                          OR EXISTS (SELECT job FROM tasks WHERE job = id) OR record NOT LIKE '%\"cancelled\":[]%')";

impl Store {
    /// Hands over the entries of ended tasks that a filter chooses. Its targets are jobs' numbers.
    pub fn history(&mut self, filter: &Filter, mut each: impl FnMut(Entry) -> Result<()>) -> Result<()> {
        let since_ms = filter.ended_since_ms.unwrap_or(u64::MAX);
        let mut ids: BTreeSet<u64> = filter.targets.iter().map(|target| target.job).collect();
        if ids.is_empty() {
            let rows = self.sql.query(CANDIDATES, &[number(since_ms)])?;
            let is_users = |uid: i64| filter.uids.is_empty() || filter.uids.contains(&(uid as u32));
            ids =
                rows.iter().filter(|row| is_users(row.numbers[1])).map(|row| row.numbers[0] as u64).collect();
        }
        let is_wanted =
            |state: State| state.has_ended() && (filter.states.is_empty() || filter.states.contains(&state));
        for id in ids {
            let Some(row) = self.sql.query("SELECT record FROM jobs WHERE id = $1", &[number(id)])?.pop()
            else {
                continue;
            };
            let job: JobRecord = parse(&row, 0)?;
            if !is_chosen(filter, &job) {
                continue;
            }
            let mut wanted: Vec<_> =
                filter.targets.iter().filter(|it| it.job == id).map(|it| it.indices.as_ref()).collect();
            wanted.extend(wanted.is_empty().then_some(None));
            for cancelled in
                job.cancelled.iter().filter(|it| it.at_ms >= since_ms && is_wanted(State::Cancelled))
            {
                let indices = chosen_indices(&cancelled.indices, &wanted);
                if !indices.is_empty() {
                    each(job.entry_of_cancelled(cancelled, &indices))?;
                }
            }
            self.each_task(id, since_ms, |index, task| {
                let is_named = wanted.iter().any(|some| some.is_none_or(|some| some.contains(index)));
                if is_named && is_wanted(task.state) {
                    each(job.entry_of(index, &task, 0, filter.with_steps))
                } else {
                    Ok(())
                }
            })?;
        }
        Ok(())
    }

    /// The sums of the hours that these times touch.
    pub fn sums(&mut self, from_ms: u64, to_ms: u64) -> Result<Vec<Sum>> {
        let statement = "SELECT user_name, account, CAST(SUM(tasks) AS BIGINT), CAST(SUM(reserved_cpu_ms) AS BIGINT), \
            CAST(SUM(cpu_ms) AS BIGINT), MAX(peak_bytes), CAST(SUM(reserved_gpu_ms) AS BIGINT), \
            CAST(SUM(gpu_busy_ms) AS BIGINT), MAX(gpu_peak_bytes) FROM usage WHERE hour_ms >= $1 AND hour_ms <= $2 \
            GROUP BY user_name, account ORDER BY user_name, account";
        let rows = self.sql.query(statement, &[number(from_ms - from_ms % HOUR_MS), number(to_ms)])?;
        let sum = |row: &super::Row| {
            let [tasks, reserved_cpu_ms, cpu_ms, peak_bytes, reserved_gpu_ms, busy_ms, gpu_peak_bytes] =
                std::array::from_fn(|at| row.numbers[at] as u64);
            let account = Some(row.texts[1].clone()).filter(|account| !account.is_empty());
            let gpu_use = GpuUse { busy_ms, peak_bytes: gpu_peak_bytes };
            Sum {
                user: row.texts[0].clone(),
                account,
                tasks,
                reserved_cpu_ms,
                cpu_ms,
                peak_bytes,
                reserved_gpu_ms,
                gpu_use,
            }
        };
        Ok(rows.iter().map(sum).collect())
    }

    /// What users have reserved since a time, oldest first.
    pub fn reservations(&mut self, from_ms: u64) -> Result<Vec<Reservation>> {
        let statement = "SELECT hour_ms, uid, reserved_cpu_ms, reserved_gpu_ms FROM usage WHERE hour_ms >= $1 ORDER BY hour_ms";
        let rows = self.sql.query(statement, &[Number(from_ms as i64)])?;
        let reservation = |row: &super::Row| {
            let [hour_ms, uid, cpu_ms, gpu_ms] = std::array::from_fn(|at| row.numbers[at] as u64);
            Reservation { hour_ms, uid: uid as u32, cpu_ms, gpu_ms }
        };
        Ok(rows.iter().map(reservation).collect())
    }
}
