//! Answers users' requests. Those that change jobs are in `actions` and `admission`.

use super::disk::{Need, Then};
use super::frames::Frames;
use super::job::Job;
use super::{Answer, Client, Server};
use crate::error;
use crate::store::{Stored, is_chosen};
use api::{ApiError, ErrorKind};
use queue_api::gpus::GPU;
use queue_api::{
    Action, Change, Condition, Dependency, Details, Entry, Filter, Indices, MAX_ARRAY, NodeEntry, Overview,
    Places, QueueEntry, Request, Response, Target, TaskId,
};
use std::collections::{BTreeMap, HashMap};

pub fn not_on_disk(why: &str) -> Response {
    let next = "the change holds, and is written as soon as that works; a restart of the queue before then undoes it";
    Response::Error(error(ErrorKind::Failed, "the change is not on disk", why, next))
}

pub fn unreadable(why: &str) -> Response {
    Response::Error(error(
        ErrorKind::Failed,
        "the queue's database cannot be read",
        why,
        "see the log of migd on the queue's node",
    ))
}

fn unknown(target: &Target) -> ApiError {
    error(
        ErrorKind::Usage,
        format!("there is no job {target}"),
        "no job or task has that number",
        "see `mosq list`",
    )
}

/// The job of a target among those that were read, if it has one of the target's tasks.
fn head_of<'a>(heads: &'a HashMap<u64, Stored>, target: &Target) -> Result<&'a Stored, ApiError> {
    let has_any = |head: &&Stored| {
        let has = |index| head.record.spec.array.as_ref().is_some_and(|array| array.indices.contains(index));
        target.indices.as_ref().is_none_or(|indices| indices.iter().any(has))
    };
    heads.get(&target.job).filter(has_any).ok_or_else(|| unknown(target))
}

/// The jobs that a request names.
fn named(request: &mut Request) -> (&mut [Target], &mut [Dependency]) {
    match request {
        Request::Submit(spec, _) | Request::Check(spec, _) | Request::Forecast(spec, _) => {
            (&mut [], &mut spec.after)
        }
        Request::List(filter) => (&mut filter.targets, &mut []),
        Request::Show(target) | Request::Wait(target) | Request::Reclaim(target) => {
            (std::slice::from_mut(target), &mut [])
        }
        Request::Act(Action::Update(Change { after: Some(after), .. }), targets) => (targets, after),
        Request::Act(_, targets) => (targets, &mut []),
        Request::Steps(_) | Request::Finish(_) | Request::Usage(..) | Request::Overview => (&mut [], &mut []),
        Request::Services | Request::Serve(_) | Request::Places | Request::MakeFolder(_) => {
            (&mut [], &mut [])
        }
        Request::Backup | Request::Restore(_) => (&mut [], &mut []),
    }
}

/// Replaces the own numbers of arrays' tasks by their jobs and indices.
pub fn resolved(mut request: Request, tasks: &HashMap<u64, (u64, u32)>) -> Request {
    let (targets, after) = named(&mut request);
    for target in targets {
        if let Some(&(job, index)) = tasks.get(&target.job) {
            *target = Target { job, indices: Some([index].into_iter().collect()) };
        }
    }
    for one in after {
        one.on = tasks.get(&one.on.job).map_or(one.on, |&(job, index)| TaskId { job, index: Some(index) });
    }
    request
}

impl Server {
    /// Carries a request out, when the jobs that it names have been read.
    pub(super) fn receive(&mut self, client: Client, mut request: Request) {
        let (targets, after) = named(&mut request);
        if targets.iter().filter_map(|target| target.indices.as_ref()).map(Indices::len).sum::<u64>()
            > MAX_ARRAY
        {
            let why = format!("it names more than {MAX_ARRAY} tasks");
            return client.say(Response::Error(error(
                ErrorKind::Refused,
                "the request was not carried out",
                why,
                "name whole jobs",
            )));
        }
        let on_jobs = after.iter().filter(|one| one.condition != Condition::Singleton).map(|one| one.on.job);
        let numbers: Vec<u64> = targets.iter().map(|target| target.job).chain(on_jobs).collect();
        if numbers.iter().all(|number| self.jobs.get(*number).is_some()) {
            return self.carry_out(client, request, &HashMap::new());
        }
        // A job that is there now may have ended and left when the others have been read.
        let may_leave = |number: &u64| self.jobs.get(*number).is_none_or(|job| !job.has_work());
        // A question about some tasks of an array must not read all others.
        let need = match request {
            Request::List(_) => Need::Number,
            Request::Show(_) | Request::Wait(_) | Request::Reclaim(_) => Need::Head,
            _ => Need::Job,
        };
        let wanted = numbers.into_iter().filter(may_leave).map(need).collect();
        self.disk.then(Then::Retry(client, request, wanted));
    }

    /// The job of a target, if it has one of the target's tasks.
    pub(super) fn job_of(&self, target: &Target) -> Option<&Job> {
        let has_any = |job: &&Job| {
            target.indices.as_ref().is_none_or(|indices| indices.iter().any(|index| job.has_task(index)))
        };
        self.jobs.get(target.job).filter(has_any)
    }

    /// `heads`: the jobs that were read for it without their tasks.
    pub(super) fn carry_out(&mut self, client: Client, request: Request, heads: &HashMap<u64, Stored>) {
        let refuse = |error| client.say(Response::Error(error));
        match request {
            Request::Submit(spec, launch) => self.submit(&client, *spec, *launch).unwrap_or_else(refuse),
            Request::Check(spec, launch) => {
                self.examine(&client, *spec, &launch).map_or_else(refuse, |_| client.say(Response::Done))
            }
            Request::Forecast(spec, launch) => self
                .forecast(&client, *spec, &launch)
                .map_or_else(refuse, |entry| client.say(Response::Forecast(entry.into()))),
            Request::Steps(news) => {
                if let Some((_, serial)) = self.allocation_of(&client) {
                    self.note_steps(serial, news);
                }
                client.say(Response::Done);
            }
            Request::Reclaim(target) if self.reclaim(&client, target.job) => {
                client.say(Response::Submitted(target.job))
            }
            Request::Reclaim(target) => self.wait(&client, target, heads).unwrap_or_else(refuse),
            Request::Finish(exit) => self.finish(&client, exit),
            Request::List(filter) => self.list(&client, filter),
            Request::Show(target) => self.show(&client, target, heads).unwrap_or_else(refuse),
            Request::Wait(target) => self.wait(&client, target, heads).unwrap_or_else(refuse),
            Request::Act(action, targets) => {
                let outcomes = targets.iter().map(|target| self.apply(&client, &action, target)).collect();
                self.disk.then(Then::Answer(client, Answer::Whole(Response::Outcomes(outcomes))));
            }
            // The client's task reads the sums when all so far is on disk.
            Request::Usage(..) => {
                self.disk.then(Then::Answer(client, Answer::List(Vec::new(), Filter::default())))
            }
            Request::Services => client.say(Response::Services(self.list_services(&client))),
            Request::Serve(wish) => match self.change_services(&client, *wish) {
                Ok(()) => self.disk.then(Then::Answer(client, Answer::Whole(Response::Done))),
                Err(error) => refuse(error),
            },
            Request::Places => {
                let digest = self.rules.seal.digest("folder", &client.owner.uid.to_string());
                client.say(Response::Places(Places {
                    shared: self.rules.shared.clone(),
                    secret_name: digest.to_hex()[..24].into(),
                }))
            }
            Request::MakeFolder(base) if self.rules.shared.contains(&base) => {
                client.answer(Answer::Folder(base))
            }
            Request::MakeFolder(_) => client.say(Response::Done),
            // The client's task carries these out, when all so far is on disk.
            Request::Backup | Request::Restore(_) => {
                self.disk.then(Then::Answer(client, Answer::Whole(Response::Done)))
            }
            Request::Overview => client.say(Response::Overview(self.overview())),
        }
    }

    /// Gives the entries of the tasks that have not ended. Past [`Filter::most`], it skips the jobs that have no task under way.
    fn each_entry(&self, filter: &Filter, mut take: impl FnMut(Entry)) {
        let mut wanted = BTreeMap::<u64, Vec<Option<&Indices>>>::new();
        filter
            .targets
            .iter()
            .for_each(|target| wanted.entry(target.job).or_default().push(target.indices.as_ref()));
        let named = wanted.iter().filter_map(|(id, indices)| Some((self.jobs.get(*id)?, &indices[..])));
        let all = wanted.is_empty().then(|| self.jobs.iter().map(|job| (job, &[None][..])));
        let mut left = filter.most.unwrap_or(u32::MAX);
        let is_wanted = |entry: &Entry| filter.states.is_empty() || filter.states.contains(&entry.state);
        for (job, indices) in named.chain(all.into_iter().flatten()) {
            if (left > 0 || !job.live.is_empty()) && is_chosen(filter, &job.record) {
                let of_blocked = self.jobs.reason_of_blocked(job);
                for entry in
                    job.entries(indices, of_blocked, self.now_ms, filter.with_steps).filter(is_wanted)
                {
                    left = left.saturating_sub(1);
                    take(entry);
                }
            }
        }
    }

    /// The entries of the tasks that have not ended.
    fn entries(&self, filter: &Filter) -> Vec<Entry> {
        let mut entries = Vec::new();
        self.each_entry(filter, |entry| entries.push(entry));
        if let Some(most) = filter.most.map(|most| most as usize).filter(|most| entries.len() > *most) {
            entries.sort_by_key(|entry| entry.state != queue_api::State::Running);
            entries.truncate(most);
        }
        entries
    }

    fn list(&mut self, client: &Client, filter: Filter) {
        if filter.ended_since_ms.is_some() {
            let answer = Answer::List(self.entries(&filter), filter);
            return self.disk.then(Then::Answer(client.clone(), answer));
        }
        let mut frames = Frames::new(&client.owner);
        match filter.most {
            Some(_) => self.entries(&filter).into_iter().for_each(|entry| frames.push(entry)),
            None => self.each_entry(&filter, |entry| frames.push(entry)),
        }
        client.answer(Answer::Frames(frames));
    }

    fn show(
        &mut self,
        client: &Client,
        target: Target,
        heads: &HashMap<u64, Stored>,
    ) -> Result<(), ApiError> {
        let (record, program) = match self.job_of(&target) {
            Some(job) => (&job.record, &job.program),
            None => head_of(heads, &target).map(|head| (&head.record, &head.program))?,
        };
        let details = Details {
            spec: record.spec.clone(),
            launch: client.owner.may_act_for(record.owner.uid, &record.owner.name).then(|| program.whole()),
            submit_node: record.submit_node.clone(),
            gid: record.owner.gid,
            entries: self.entries(&Filter { targets: vec![target.clone()], ..Filter::default() }),
        };
        self.disk.then(Then::Answer(client.clone(), Answer::Details(Box::new(details), target)));
        Ok(())
    }

    fn wait(
        &mut self,
        client: &Client,
        target: Target,
        heads: &HashMap<u64, Stored>,
    ) -> Result<(), ApiError> {
        let Some(job) = self.job_of(&target) else {
            return head_of(heads, &target).map(|_| client.answer(Answer::Ended(target)));
        };
        let indices =
            target.indices.map(|indices| indices.iter().filter(|index| job.has_task(*index)).collect());
        if let Some(job) = self.jobs.get_mut(target.job) {
            job.waiters.push((indices, client.clone()));
        }
        self.wake_waiters(target.job);
        Ok(())
    }

    /// Answers those who wait for tasks of a job that have ended.
    pub(super) fn wake_waiters(&mut self, id: u64) {
        let Some(job) = self.jobs.get_mut(id) else { return };
        let mut waiters = std::mem::take(&mut job.waiters);
        waiters.extend(job.is_over().then(|| job.holder.take()).flatten().map(|holder| (None, holder)));
        let in_error = Vec::from_iter(
            job.returning().filter(|(_, task)| task.is_in_error).take_while(|_| !waiters.is_empty()),
        );
        waiters.retain(|(indices, client)| {
            // A task with an error would keep its waiters for ever.
            let is_stuck = |index: u32| {
                job.has_ended(index) || job.live.get(&index).is_some_and(|task| task.is_in_error)
            };
            if let Some((index, task)) =
                in_error.iter().find(|(index, _)| indices.as_ref().is_none_or(|all| all.contains(*index)))
                && indices
                    .as_ref()
                    .map_or(job.waiting.is_empty() && job.live.len() == in_error.len(), |all| {
                        all.iter().all(is_stuck)
                    })
            {
                let entry = Entry {
                    reason: Some(queue_api::Reason::Error),
                    ..job.record.entry_of(*index, task, 0, false)
                };
                let mut entry = Box::new(entry);
                super::frames::hide(&mut entry, &client.owner);
                client.say(Response::Ended(entry));
                return false;
            }
            let have_ended = indices
                .as_ref()
                .map_or(job.is_over(), |indices| indices.iter().all(|index| job.has_ended(index)));
            if have_ended {
                let is_wanted = |index: &u32| indices.as_ref().is_none_or(|indices| indices.contains(*index));
                let mut telling: Indices = job.failed.iter().filter(is_wanted).collect();
                if telling.is_empty() {
                    telling = job.completed.iter().filter(is_wanted).take(1).collect();
                }
                client.answer(Answer::Ended(Target { job: id, indices: Some(telling) }));
            }
            !have_ended && !client.answers.is_closed()
        });
        job.waiters = waiters;
    }

    fn overview(&self) -> Overview {
        let mut queues: BTreeMap<&str, QueueEntry> = BTreeMap::new();
        for (name, queue) in &self.rules.queues {
            let mut nodes: Vec<String> =
                self.nodes.iter().filter(|node| node.is_in(queue)).map(|node| node.name.clone()).collect();
            nodes.sort();
            let entry = QueueEntry {
                name: name.clone(),
                is_default: *name == self.rules.default_queue,
                nodes,
                default_time_secs: queue.default_time.map(|time| time.as_secs()),
                max_time_secs: queue.max_time.map(|time| time.as_secs()),
                default_memory_per_cpu: super::admission::default_memory(queue),
                groups: (!queue.users.is_empty() || !queue.groups.is_empty()).then(|| queue.groups.clone()),
                priority: queue.priority,
                ..QueueEntry::default()
            };
            queues.insert(name, entry);
        }
        for job in self.jobs.iter() {
            let (Some(queue), returning) =
                (queues.get_mut(job.record.queue()), job.returning().count() as u64)
            else {
                continue;
            };
            queue.pending += job.waiting.len() + job.blocked.len() + returning;
            queue.running += job.live.len() as u64 - returning;
        }
        let mut nodes: Vec<NodeEntry> = (self.nodes.iter().zip(self.reserved()).enumerate())
            .map(|(place, (node, reserved))| {
                let mut offer = node.offer.clone().unwrap_or_default();
                if !offer.gpus.is_empty() {
                    let in_service = offer.gpus.iter().filter(|gpu| gpu.fault.is_none()).count();
                    offer.counted.insert(GPU.into(), in_service as u32);
                }
                let of_kind = |name: &String| {
                    self.nodes.named(&reserved).find(|(kind, _)| *kind == name).map_or(0, |(_, count)| count)
                };
                NodeEntry {
                    name: node.name.clone(),
                    address: node.address,
                    is_up: node.is_linked(),
                    is_draining: offer.is_draining || node.trouble.is_some(),
                    trouble: node.trouble.clone(),
                    cpus: (reserved.cpus, offer.cpus),
                    memory: (reserved.memory + offer.declared, offer.memory),
                    counted: offer
                        .counted
                        .iter()
                        .map(|(name, count)| (name.clone(), (of_kind(name), *count)))
                        .collect(),
                    gpus: self.gpu_entries(place),
                    classes: offer.classes,
                }
            })
            .collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        Overview {
            server: self.rules.node.clone(),
            kill_wait_secs: self.rules.kill_wait_secs,
            queues: queues.into_values().collect(),
            nodes,
        }
    }
}
