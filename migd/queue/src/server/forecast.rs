//! Tells when and where a job could start, without taking it in.

use super::job::Job;
use super::{Client, Server};
use crate::store::Stored;
use crate::store::records::JobRecord;
use api::ApiError;
use loadsched::queue::{self as order, Amount};
use queue_api::{Entry, Launch, Reason, Spec};
use std::collections::BTreeSet;

impl Server {
    /// See [`queue_api::Request::Forecast`].
    pub(super) fn forecast(
        &mut self,
        client: &Client,
        spec: Spec,
        launch: &Launch,
    ) -> Result<Entry, ApiError> {
        // The number is used up, so that it never names another job.
        let record = self.examine(client, spec, launch)?;
        let record = JobRecord { id: self.disk.job_number(), ..record };
        let job = Job::from(Stored { record, program: Default::default(), tasks: Vec::new() });
        let (record, entry) = (&job.record, job.record.entry(&Default::default()));
        let Some((room_at_ms, shares)) = self.first_room(record) else { return Ok(entry) };
        let not_before_ms = match self.jobs.obstacle(&job, self.now_ms) {
            None => Some(self.now_ms),
            Some(Reason::BeginTime) => record.spec.begin_ms,
            Some(_) => None,
        };
        Ok(Entry {
            expected_ms: room_at_ms.zip(not_before_ms).map(|(one, other)| one.max(other)),
            cpus: shares.iter().map(|share| share.amount.cpus).sum(),
            nodes: shares.len() as u32,
            shares: shares.iter().map(|share| self.named_share(record, share)).collect(),
            ..entry
        })
    }

    /// The first room for a job if all runs last until their time limits, and its time unless it needs the end of one that has none.
    fn first_room(&self, job: &JobRecord) -> Option<(Option<u64>, Vec<order::Share>)> {
        let (shape, nodes) = (self.nodes.shape(&job.spec.resources)?, self.nodes.view());
        let allowed = self.nodes.allowed(job, self.rules.queue(job.queue()), &BTreeSet::new());
        let end_of = |run: &super::Run| run.limit_ms.map_or(u64::MAX, |limit_ms| run.since_ms + limit_ms);
        let place_at = |at_ms: u64| {
            let mut room: Vec<Amount> = nodes.iter().map(|node| node.total - node.outside).collect();
            let staying = self.runs.values().filter(|run| end_of(run) > at_ms);
            staying.flat_map(|run| &run.shares).for_each(|share| room[share.node] -= share.amount);
            order::place(&shape, &nodes, &room, &allowed)
        };
        let times = Vec::from_iter(self.runs.values().map(end_of).chain([0]).collect::<BTreeSet<_>>());
        let at_ms = *times.get(times.partition_point(|at_ms| place_at(*at_ms).is_none()))?;
        Some((Some(at_ms).filter(|at_ms| *at_ms < u64::MAX), place_at(at_ms)?))
    }
}
