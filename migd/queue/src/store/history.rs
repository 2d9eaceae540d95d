//! Reads what has ended: entries and sums.

use super::records::JobRecord;
use super::sql::Value::Number;
use super::writing::add_to;
use super::{HOUR_MS, PAGE, Store, from_column, number};
use anyhow::Result;
use queue_api::gpus::GpuUse;
use queue_api::{Entry, Filter, Indices, State, Sum};
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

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

/// The next page of the jobs of which a task may have ended, in the order of the index `jobs_by_end`.
const CANDIDATES: &str = "SELECT ended_ms, uid, id FROM jobs WHERE (ended_ms, uid, id) > ($1, $2, $3) \
    AND (ended_ms < 9223372036854775807 OR EXISTS (SELECT job FROM tasks WHERE job = id) OR record NOT LIKE '%\"cancelled\":[]%') \
    ORDER BY ended_ms, uid, id LIMIT 10000";
/// So many tasks of an array are looked up one by one. For more, all between the first and the last are read.
const FEW: u64 = 64;

/// A list of ended tasks that is being read. No connection belongs to it, so a slow reader holds up nobody.
pub struct History {
    filter: Filter,
    /// The indices that the filter names of each job.
    named: BTreeMap<u64, Vec<Option<Indices>>>,
    /// The jobs that are still to be read, the next one last. Absent: they have not been looked for.
    jobs: Option<Vec<u64>>,
    /// The job that is being read, with the indices that are left of it, the next ones last.
    present: Option<(JobRecord, Vec<RangeInclusive<u32>>)>,
}

impl History {
    /// The filter's targets are jobs' numbers.
    pub fn new(mut filter: Filter) -> History {
        let mut named = BTreeMap::<_, Vec<_>>::new();
        for target in std::mem::take(&mut filter.targets) {
            named.entry(target.job).or_default().push(target.indices);
        }
        let jobs = (!named.is_empty()).then(|| named.keys().rev().copied().collect());
        History { filter, named, jobs, present: None }
    }

    pub fn is_over(&self) -> bool {
        self.present.is_none() && self.jobs.as_ref().is_some_and(Vec::is_empty)
    }

    fn wanted(&self, job: u64) -> Vec<Option<&Indices>> {
        self.named.get(&job).map_or(vec![None], |all| all.iter().map(Option::as_ref).collect())
    }

    /// Ranges that cover the wanted indices of a job, the first one last.
    fn ranges(&self, job: u64) -> Vec<RangeInclusive<u32>> {
        let Some(all) = self.wanted(job).into_iter().collect::<Option<Vec<_>>>() else {
            return std::iter::once(0..=u32::MAX).collect();
        };
        let indices = || all.iter().flat_map(|some| some.iter());
        match all.iter().map(|some| some.len()).sum::<u64>() <= FEW {
            true => BTreeSet::from_iter(indices()).into_iter().rev().map(|index| index..=index).collect(),
            false => Vec::from_iter(indices().min().zip(indices().max()).map(|(first, last)| first..=last)),
        }
    }

    fn takes(&self, state: State) -> bool {
        state.has_ended() && (self.filter.states.is_empty() || self.filter.states.contains(&state))
    }
}

impl Store {
    fn candidates(&mut self, filter: &Filter) -> Result<Vec<u64>> {
        let (mut ids, mut after) =
            (Vec::new(), [number(filter.ended_since_ms.unwrap_or(u64::MAX)), Number(-1), Number(-1)]);
        while let rows @ [.., last] = &self.sql.query(CANDIDATES, &after)?[..] {
            after = std::array::from_fn(|at| Number(last.numbers[at]));
            let is_users = |uid: i64| filter.uids.is_empty() || filter.uids.contains(&(uid as u32));
            ids.extend(rows.iter().filter(|row| is_users(row.numbers[1])).map(|row| row.numbers[2] as u64));
        }
        ids.sort_unstable_by_key(|id| Reverse(*id));
        ids.dedup();
        Ok(ids)
    }

    /// Reads the next entries of a list, in their [order](Entry::order).
    pub fn next_page(&mut self, list: &mut History) -> Result<Vec<Entry>> {
        if list.jobs.is_none() {
            list.jobs = Some(self.candidates(&list.filter)?);
        }
        let (since_ms, mut page) = (list.filter.ended_since_ms.unwrap_or(u64::MAX), Vec::new());
        while page.len() < PAGE {
            let Some((job, mut ranges)) = list.present.take() else {
                let Some(id) = list.jobs.as_mut().and_then(Vec::pop) else { break };
                list.present = self
                    .record(id)?
                    .filter(|job| is_chosen(&list.filter, job))
                    .map(|job| (job, list.ranges(id)));
                continue;
            };
            let wanted = list.wanted(job.id);
            let Some(range) = ranges.pop() else {
                for cancelled in
                    job.cancelled.iter().filter(|it| it.at_ms >= since_ms && list.takes(State::Cancelled))
                {
                    let indices = chosen_indices(&cancelled.indices, &wanted);
                    page.extend((!indices.is_empty()).then(|| job.entry_of_cancelled(cancelled, &indices)));
                }
                continue;
            };
            let tasks = self.tasks(job.id, range.clone(), since_ms)?;
            ranges
                .extend(tasks.get(PAGE - 1).and_then(|(last, _)| Some(last.checked_add(1)?..=*range.end())));
            for (index, task) in tasks {
                let is_named = wanted.iter().any(|some| some.is_none_or(|some| some.contains(index)));
                let task = task.filter(|task| is_named && list.takes(task.state));
                page.extend(task.map(|task| job.entry_of(index, &task, 0, list.filter.with_steps)));
            }
            list.present = Some((job, ranges));
        }
        Ok(page)
    }

    /// The sums of the hours that these times touch.
    pub fn sums(&mut self, from_ms: u64, to_ms: u64) -> Result<Vec<Sum>> {
        let statement = "SELECT user_name, account, CAST(SUM(tasks) AS BIGINT), CAST(SUM(reserved_cpu_ms) AS BIGINT), \
            CAST(SUM(cpu_ms) AS BIGINT), MAX(peak_bytes), CAST(SUM(reserved_gpu_ms) AS BIGINT), \
            CAST(SUM(gpu_busy_ms) AS BIGINT), MAX(gpu_peak_bytes) FROM usage WHERE hour_ms >= $1 AND hour_ms <= $2 \
            GROUP BY user_name, account";
        // A name beyond ASCII is written in two ways: formats before 4 have no escapes.
        let mut sums = BTreeMap::new();
        for sum in self
            .sql
            .query(statement, &[number(from_ms - from_ms % HOUR_MS), number(to_ms)])?
            .iter()
            .map(sum_of)
        {
            sums.entry((sum.user.clone(), sum.account.clone()))
                .and_modify(|all| add_to(all, &sum))
                .or_insert(sum);
        }
        Ok(sums.into_values().collect())
    }

    /// All sums, each with its hour and its user's number.
    pub(super) fn hours(&mut self) -> Result<Vec<(u64, u32, Sum)>> {
        let statement = "SELECT user_name, account, tasks, reserved_cpu_ms, cpu_ms, peak_bytes, reserved_gpu_ms, gpu_busy_ms, \
            gpu_peak_bytes, hour_ms, uid FROM usage";
        let rows = self.sql.query(statement, &[])?;
        Ok(rows.iter().map(|row| (row.numbers[7] as u64, row.numbers[8] as u32, sum_of(row))).collect())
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

fn sum_of(row: &super::Row) -> Sum {
    let [tasks, reserved_cpu_ms, cpu_ms, peak_bytes, reserved_gpu_ms, busy_ms, gpu_peak_bytes] =
        std::array::from_fn(|at| row.numbers[at] as u64);
    Sum {
        user: from_column(&row.texts[0]),
        account: Some(from_column(&row.texts[1])).filter(|account| !account.is_empty()),
        tasks,
        reserved_cpu_ms,
        cpu_ms,
        peak_bytes,
        reserved_gpu_ms,
        gpu_use: GpuUse { busy_ms, peak_bytes: gpu_peak_bytes },
    }
}
