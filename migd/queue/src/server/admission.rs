//! Checks a job and takes it in.

use super::disk::Then;
use super::job::{self, Job};
use super::{Client, Server, jobs};
use crate::error;
use crate::store::Stored;
use crate::store::records::{Environment, JobRecord, Program};
use api::{ApiError, ErrorKind, quantity};
use queue_api::{Dialect, Launch, MAX_SCRIPT, Memory, Response, Spec, Text};
use setup::config::NamedQueue;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// The most bytes of a name, an account and a comment.
const MAX_TEXT: usize = 256;
/// The most bytes of a job's variables and arguments, which is what execve(2) usually takes.
const MAX_WORDS: usize = 2 << 20;
/// The most dependencies, nodes and classes that a job names.
const MAX_NAMED: usize = 100_000;
/// The most symbolic links in its paths.
const MAX_LINKS: usize = 400;
/// The most [weight](Job::weight) of one user's jobs.
const MAX_WEIGHT: u64 = 1 << 30;
/// The memory for each CPU with which a job begins, unless it or its queue say otherwise.
const USUAL_MEMORY: u64 = 128 << 20;
/// The longest time limit, s: a hundred years.
pub const MAX_SECS: u64 = 36_500 * 86_400;
const WHAT: &str = "the job was not taken";

fn wrong(why: String, next: &str) -> ApiError {
    error(ErrorKind::Usage, WHAT, why, next)
}

fn refused(why: String, next: &str) -> ApiError {
    error(ErrorKind::Refused, WHAT, why, next)
}

fn check_sizes(spec: &Spec) -> Result<(), ApiError> {
    let resources = &spec.resources;
    let texts = [&spec.account, &spec.comment].into_iter().flatten().chain([&spec.name]);
    let mut texts = texts
        .chain(&resources.classes)
        .chain(&resources.on)
        .chain(&resources.not_on)
        .chain(resources.counted.keys())
        .chain(&resources.gpus.kind);
    if texts.any(|text| text.len() > MAX_TEXT || text.contains(char::is_control)) {
        return Err(wrong(
            format!("a name, an account or a comment has control characters, or more than {MAX_TEXT} bytes"),
            "shorten it",
        ));
    }
    if spec.after.len()
        + resources.classes.len()
        + resources.on.len()
        + resources.not_on.len()
        + resources.counted.len()
        > MAX_NAMED
    {
        return Err(refused(
            format!("it names more than {MAX_NAMED} jobs and nodes"),
            "let it wait for an array",
        ));
    }
    let (least, most) = resources.nodes.unwrap_or((1, 1));
    let counts = [resources.ranks, resources.ranks_per_node, resources.cpus_per_rank, Some(least)];
    if counts.contains(&Some(0)) || least > most || resources.ranks.is_some_and(|ranks| ranks < least) {
        return Err(wrong(
            "its numbers of tasks, CPUs and nodes do not fit together".into(),
            "each is 1 at least, and each node needs a task",
        ));
    }
    resources
        .bundles()
        .map_err(|conflict| wrong(conflict.to_string(), "change or leave out one of these options"))?;
    if spec.array.as_ref().is_some_and(|array| array.indices.is_empty())
        || resources.time_secs > Some(MAX_SECS)
    {
        return Err(wrong(
            "its array is empty, or its time limit is over a hundred years".into(),
            "leave that out",
        ));
    }
    Ok(())
}

fn check_launch(spec: &Spec, launch: &Launch) -> Result<(), ApiError> {
    let (words, script): (Vec<&Text>, _) = match &launch.program {
        queue_api::Program::Allocation if spec.array.is_some() => {
            return Err(wrong(
                "a job in the foreground cannot be an array".into(),
                "submit it with `mosq submit`",
            ));
        }
        queue_api::Program::Allocation => (Vec::new(), 0),
        queue_api::Program::Command(words) => (words.iter().collect(), 0),
        queue_api::Program::Script { interpreter, text, arguments, origin } => {
            (interpreter.iter().chain(arguments).chain(origin).collect(), text.0.len())
        }
    };
    let paths = [&launch.folder, &launch.submit_folder, &launch.stdout]
        .into_iter()
        .chain(&launch.stdin)
        .chain(&launch.stderr);
    let all: Vec<&Text> = words.into_iter().chain(&launch.environment).chain(paths).collect();
    if script > MAX_SCRIPT || all.iter().map(|word| word.0.len() + 8).sum::<usize>() > MAX_WORDS {
        let [script, words] = [MAX_SCRIPT, MAX_WORDS].map(|bytes| quantity::bytes(bytes as u64));
        return Err(refused(
            format!("a script has {script} at most, and variables and arguments {words}"),
            "keep data in files",
        ));
    }
    if launch.links.len() > MAX_LINKS {
        return Err(refused(
            format!("its paths have more than {MAX_LINKS} symbolic links"),
            "use shorter paths",
        ));
    }
    if all.iter().any(|word| word.0.contains(&0)) || !launch.folder.path().is_absolute() {
        return Err(wrong(
            "a word of it has a NUL byte, or its folder is no absolute path".into(),
            "correct that",
        ));
    }
    Ok(())
}

/// The memory for each CPU of a job that names none, bytes.
pub fn default_memory(queue: &NamedQueue) -> u64 {
    queue.default_mem_per_cpu.unwrap_or(USUAL_MEMORY)
}

fn may_use(client: &Client, queue: &NamedQueue) -> bool {
    let is_member = |name: &String| {
        let group = nix::unistd::Group::from_name(name).ok().flatten();
        group.is_some_and(|group| client.owner.groups.contains(&group.gid.as_raw()))
    };
    client.is_root()
        || (queue.users.is_empty() && queue.groups.is_empty())
        || queue.users.contains(&client.owner.name)
        || queue.groups.iter().any(is_member)
}

impl Server {
    /// Gives a job the defaults of its queue, and fails unless `client` may have it run and it ever could.
    pub(super) fn check(&self, client: &Client, job: &mut JobRecord) -> Result<(), ApiError> {
        check_sizes(&job.spec)?;
        let name = job.spec.queue.get_or_insert_with(|| self.rules.default_queue.clone()).clone();
        let Some(queue) = self.rules.queues.get(&name) else {
            let all = Vec::from_iter(self.rules.queues.keys().map(String::as_str)).join(", ");
            return Err(wrong(
                format!("there is no queue `{}`", api::shortened(&name)),
                &format!("name one of these: {all}"),
            ));
        };
        let spec = &mut job.spec;
        if !may_use(client, queue) {
            return Err(refused(format!("the queue {name} is for other users"), "name another queue"));
        }
        if !client.is_root() && (spec.nice < 0 || (spec.urgent && !queue.urgent)) {
            return Err(refused("only root may put a job before others".into(), "ask the administrator"));
        }
        let resources = &mut spec.resources;
        resources.time_secs =
            resources.time_secs.or(queue.default_time.or(queue.max_time).map(|time| time.as_secs()));
        resources.memory.get_or_insert(Memory::PerCpu(default_memory(queue)));
        if let Some(most) =
            queue.max_time.filter(|most| resources.time_secs > Some(most.as_secs()) && !client.is_root())
        {
            let why = format!(
                "jobs of the queue {name} run for {} at most",
                quantity::millis(most.as_millis() as f64)
            );
            return Err(refused(why, "ask for less: at its limit a job is saved, and `mosq resume` goes on"));
        }
        if let Some(node) = resources.on.iter().find(|node| self.nodes.find(node).is_none()) {
            return Err(wrong(format!("there is no node `{node}`"), "see `mosq nodes`"));
        }
        let is_known = |on: queue_api::TaskId| {
            self.jobs.get(on.job).is_some_and(|it| on.index.is_none_or(|index| it.has_task(index)))
        };
        let mut on_jobs = spec.after.iter().filter(|one| one.condition != queue_api::Condition::Singleton);
        if let Some(one) = on_jobs.find(|one| !is_known(one.on) || one.on.job == job.id) {
            return Err(wrong(
                format!("it is to wait for job {}, and there is no such other job", one.on),
                "see `mosq list`",
            ));
        }
        self.check_room(job, queue)
    }

    fn check_room(&self, job: &JobRecord, queue: &NamedQueue) -> Result<(), ApiError> {
        let least = job.entry(&Default::default());
        let memory = match least.memory {
            Some(Memory::PerNode(bytes)) => bytes.saturating_mul(least.nodes.into()),
            Some(Memory::PerCpu(bytes)) => bytes.saturating_mul(least.cpus.into()),
            Some(Memory::PerGpu(bytes)) => bytes.saturating_mul(least.gpus.into()),
            None => 0,
        };
        let some = |count: u32, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let needs = format!(
            "{} and {} on {}",
            some(least.cpus, "CPU"),
            quantity::bytes(memory),
            some(least.nodes, "node")
        );
        let exceeds = |quota: &setup::config::Quota| {
            quota.cpus.is_some_and(|most| u64::from(least.cpus) > most)
                || quota.mem.is_some_and(|most| memory > most)
        };
        if [queue.per_user, queue.per_group].iter().any(exceeds) {
            return Err(refused(
                format!("{needs} are more than the queue {} gives to one user or group", job.queue()),
                "ask for less",
            ));
        }
        let narrowed = || {
            let mut narrow = job.clone();
            let resources = &mut narrow.spec.resources;
            (resources.cpus_per_rank, resources.ranks, resources.ranks_per_node, resources.nodes) =
                (None, None, None, None);
            narrow
        };
        let fits = |job: &JobRecord| self.nodes.could_take(job, queue, &BTreeSet::new());
        if fits(job) || (job.spec.may_be_too_wide && fits(&narrowed())) {
            return Ok(());
        }
        if let Some(kind) = &job.spec.resources.gpus.kind
            && let Some(kinds) = self.gpu_kinds_other_than(kind)
        {
            return Err(refused(
                format!("no node has GPUs of the type `{}`", api::shortened(kind)),
                &format!("name no type, or one of these: {}", Vec::from_iter(kinds).join(", ")),
            ));
        }
        let would_if_shared = !job.is_shared && fits(&JobRecord { is_shared: true, ..job.clone() });
        Err(match would_if_shared {
            true => refused(
                format!(
                    "it needs devices of another node than {}, and its folder is not shared",
                    job.submit_node
                ),
                "submit it on that node, or in a folder that the setting `shared` names",
            ),
            false => {
                let resources = &job.spec.resources;
                let counted: String =
                    resources.devices().iter().map(|device| format!(", {device}")).collect();
                refused(
                    format!("the nodes that it may use cannot give it {needs}{counted}"),
                    "see `mosq nodes`, and ask for less",
                )
            }
        })
    }

    /// The record of a job that can be taken, without its number.
    pub(super) fn examine(
        &self,
        client: &Client,
        mut spec: Spec,
        launch: &Launch,
    ) -> Result<JobRecord, ApiError> {
        check_launch(&spec, launch)?;
        // Slurm's scripts and tools expect each job to have an account.
        if launch.dialect == Dialect::Slurm {
            spec.account.get_or_insert_with(|| client.owner.name.clone());
        }
        let mut record = JobRecord {
            owner: (*client.owner).clone(),
            spec,
            submit_node: client.node.to_string(),
            submitted_ms: self.now_ms,
            is_shared: launch.is_within(&self.rules.shared),
            is_allocation: launch.program == queue_api::Program::Allocation,
            ..JobRecord::default()
        };
        self.check(client, &mut record).map(|()| record)
    }

    /// Has a job written. [`Server::accept`] follows.
    pub(super) fn submit(&mut self, client: &Client, spec: Spec, mut launch: Launch) -> Result<(), ApiError> {
        let record = self.examine(client, spec, &launch)?;
        launch.links = Vec::new();
        let program =
            Program { environment: self.environment(std::mem::take(&mut launch.environment)), launch };
        if self.jobs.weight_of(client.owner.uid) + job::weight(&record, &program) > MAX_WEIGHT {
            let why = format!(
                "your jobs that have not ended would take more than {} of the queue's memory",
                quantity::bytes(MAX_WEIGHT)
            );
            return Err(refused(why, "wait for some of them; an array takes no more than one job"));
        }
        let record = JobRecord { id: self.disk.job_number(), ..record };
        self.jobs.hold_targets(record.id, &record.spec.after);
        self.disk.then(Then::Accept(record.id, client.clone()));
        self.disk.batch.submitted.push((record, Arc::new(program)));
        Ok(())
    }

    /// The one copy of these variables.
    pub(super) fn environment(&mut self, variables: Vec<Text>) -> Arc<Environment> {
        let new = Environment::new(variables);
        self.environments.get(&new.hash).and_then(Weak::upgrade).unwrap_or_else(|| {
            if self.environments.len() == self.environments.capacity() {
                self.environments.retain(|_, known| known.strong_count() > 0);
                self.environments.reserve(self.environments.len());
            }
            let new = Arc::new(new);
            self.environments.insert(new.hash.clone(), Arc::downgrade(&new));
            new
        })
    }

    /// Takes a job in that is on disk, or tells why it is not.
    pub(super) fn accept(&mut self, client: &Client, stored: Stored, failure: Option<&String>) {
        let id = stored.record.id;
        if let Some(why) = failure {
            self.jobs.release_targets(id, &stored.record.spec.after);
            let next = format!("submit it again when {} can write the queue's database", self.rules.node);
            return client.say(Response::Error(error(
                ErrorKind::Failed,
                WHAT,
                format!("it cannot be stored: {why}"),
                &next,
            )));
        }
        debug_assert!(jobs::targets(&stored.record.spec.after).all(|target| self.jobs.get(target).is_some()));
        let holder = stored.record.is_allocation.then(|| client.clone());
        self.jobs.insert(Job { holder, ..stored.into() });
        self.jobs.connect(id, self.now_ms);
        client.say(Response::Submitted(id));
        if client.answers.is_closed() {
            self.abandon(id, 0);
        }
    }
}
