//! The questions that the commands put to the queue's server, each with the type of its answer.

use crate::stop::unexpected;
use api::ApiError;
use queue_api::client::Client;
use queue_api::pattern::{self, Values};
use queue_api::{
    Action, Details, Entry, Filter, Launch, Outcome, Overview, Request, Response, State, Target, TaskId,
    Tasks, Text,
};
use std::path::PathBuf;

/// Connects through the daemon that the environment names.
pub fn connect() -> Result<Client, ApiError> {
    Client::connect(None)
}

/// All about one job, with its entries in order.
pub fn show(client: &mut Client, target: &Target) -> Result<Details, ApiError> {
    match client.call(&Request::Show(target.clone()))? {
        Response::Details(mut details) => {
            details.entries.sort_by_key(Entry::order);
            Ok(*details)
        }
        other => Err(unexpected(&other)),
    }
}

/// The chosen entries, in the order of their numbers.
pub fn list(client: &mut Client, filter: Filter) -> Result<Vec<Entry>, ApiError> {
    let mut entries = client.list(filter)?;
    entries.sort_by_cached_key(Entry::order);
    Ok(entries)
}

/// Does something with jobs. There is one outcome for each target.
pub fn act(client: &mut Client, action: Action, targets: &[Target]) -> Result<Vec<Outcome>, ApiError> {
    if targets.is_empty() {
        return Ok(Vec::new());
    }
    match client.call(&Request::Act(action, targets.to_vec()))? {
        Response::Outcomes(outcomes) => Ok(outcomes),
        other => Err(unexpected(&other)),
    }
}

/// The queues and the nodes.
pub fn overview(client: &mut Client) -> Result<Overview, ApiError> {
    match client.call(&Request::Overview)? {
        Response::Overview(overview) => Ok(overview),
        other => Err(unexpected(&other)),
    }
}

/// All tasks of a job.
pub fn whole(job: u64) -> Target {
    Target { job, indices: None }
}

/// The jobs that have a chosen entry, each once.
pub fn jobs(client: &mut Client, filter: Filter) -> Result<Vec<Target>, ApiError> {
    let mut jobs = Vec::from_iter(list(client, filter)?.iter().map(|entry| whole(entry.job)));
    jobs.dedup();
    Ok(jobs)
}

/// `12`, `12_3` or `12_[4-9%2]`.
pub fn id_of(entry: &Entry) -> String {
    match &entry.tasks {
        Tasks::Only => entry.job.to_string(),
        Tasks::One(index) => format!("{}_{index}", entry.job),
        Tasks::Many(_) if entry.state.has_ended() => entry.target().to_string(),
        Tasks::Many(array) => format!("{}_[{array}]", entry.job),
    }
}

/// The entries with one for each task.
pub fn one_by_one(entries: Vec<Entry>) -> impl Iterator<Item = Entry> {
    entries.into_iter().flat_map(|mut entry| {
        let tasks = match std::mem::take(&mut entry.tasks) {
            Tasks::Many(array) => array.indices.iter().map(Tasks::One).collect(),
            other => vec![other],
        };
        tasks.into_iter().map(move |tasks| Entry { tasks, ..entry.clone() })
    })
}

/// The nodes of an entry: `node[1-3]`.
pub fn nodes_of(entry: &Entry) -> String {
    sorted_list(entry.shares.iter().map(|share| share.node.as_str()))
}

/// A list of nodes in the order of their names and numbers.
pub fn sorted_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names = Vec::from_iter(names);
    names.sort_by_key(|name| queue_api::node_order(name));
    api::node_list::compress(names)
}

/// The exit status that stands for a task's end. It is 0 only if the task has completed.
pub fn status_of(entry: &Entry) -> u8 {
    if entry.state == State::Completed { 0 } else { entry.exit.map_or(1, |exit| exit.status().max(1)) }
}

/// The path of a task's file.
pub fn path_of(file: &Text, launch: &Launch, entry: &Entry) -> PathBuf {
    let values = Values {
        task: TaskId { job: entry.job, index: entry.index() },
        number: entry.number,
        name: &entry.name,
        user: &entry.user,
        node: (entry.shares.first().map_or("%N", |share| &share.node), 0),
        ..Values::default()
    };
    launch.folder.path().join(pattern::expand(file, &values).path())
}

/// The queue that a job names, if the server knows none of that name.
pub fn unknown_queue<'a>(client: &mut Client, spec: &'a queue_api::Spec) -> Option<&'a str> {
    let name = spec.queue.as_deref()?;
    overview(client).ok()?.queues.iter().all(|queue| queue.name != name).then_some(name)
}

/// What a job runs, as a line of the shell. A script that came from no file has no such line.
pub fn command_of(launch: &Launch) -> Option<String> {
    let words: Vec<&Text> = match &launch.program {
        queue_api::Program::Allocation => return None,
        queue_api::Program::Command(words) => words.iter().collect(),
        queue_api::Program::Script { origin, arguments, .. } => {
            [origin.as_ref()?].into_iter().chain(arguments).collect()
        }
    };
    shlex::bytes::try_join(words.iter().map(|word| &word.0[..])).ok().map(|line| Text(line).to_string())
}

/// The memory that a task has asked for on all its nodes, bytes.
pub fn memory_of(entry: &Entry) -> u64 {
    match entry.memory {
        Some(queue_api::Memory::PerNode(bytes @ 1..)) => bytes.saturating_mul(entry.nodes.into()),
        Some(queue_api::Memory::PerCpu(bytes)) => bytes.saturating_mul(entry.cpus.into()),
        Some(queue_api::Memory::PerGpu(bytes)) if entry.shares.is_empty() => {
            bytes.saturating_mul(entry.gpus.into())
        }
        _ => entry.shares.iter().map(|share| share.memory).sum(),
    }
}
