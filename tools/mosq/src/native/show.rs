//! `mosq show` and `mosq why`.

use super::gpus;
use crate::input::values;
use crate::stop::Ending;
use crate::{clock, server, words};
use api::quantity;
use command_line::arguments::Common;
use command_line::output;
use queue_api::{Details, Entry, Memory, Reason, Resources, State, Target, TaskId, Text};
use std::collections::BTreeMap;

fn when(ms: u64) -> String {
    clock::written(ms, "%F %T")
}

pub fn show(common: &Common, target: &Target) -> Ending {
    let mut client = super::connect(common)?;
    let details = server::show(&mut client, target)?;
    if common.json {
        output::json(&details);
        return Ok(0);
    }
    let Details { spec, launch, entries, submit_node, .. } = details;
    let (first, only) = (entries.first(), entries.first().filter(|_| entries.len() == 1));
    let file = |file: &Text| {
        let launch = launch.as_ref()?;
        let of_one = only.filter(|entry| spec.array.is_none() || entry.index().is_some());
        let path = of_one
            .map_or(launch.folder.path().join(file.path()), |entry| server::path_of(file, launch, entry));
        Some(path.display().to_string())
    };
    let used = |entry: &Entry| {
        format!(
            "{} of CPU time, {} of memory at most",
            quantity::millis(entry.cpu_ms as f64),
            quantity::bytes(entry.peak_bytes)
        )
    };
    let facts = [
        ("job", Some(format!("{target} ({})", spec.name))),
        ("state", only.map(|entry| format!("it {}", words::course(entry)))),
        ("user", first.map(|entry| entry.user.clone())),
        ("queue", spec.queue.clone()),
        ("account", spec.account.clone()),
        ("comment", spec.comment.clone()),
        ("needs", Some(needs(&spec.resources))),
        ("array", spec.array.as_ref().map(ToString::to_string)),
        ("after", Some(values::written(&spec.after, spec.after_any_one, false))),
        ("not before", spec.begin_ms.map(when)),
        ("submitted", first.map(|entry| format!("{} on {submit_node}", when(entry.submitted_ms)))),
        ("expected", only.and_then(|entry| entry.expected_ms).map(when)),
        (
            "started",
            only.and_then(|entry| {
                Some(format!("{} on {}", when(entry.started_ms?), server::nodes_of(entry)))
            }),
        ),
        ("ended", only.and_then(|entry| entry.ended_ms).map(when)),
        ("used", only.filter(|entry| entry.started_ms.is_some()).map(used)),
        ("GPU use", only.and_then(gpus::past_use)),
        ("restarts", only.filter(|entry| entry.restarts > 0).map(|entry| entry.restarts.to_string())),
        ("command", launch.as_ref().and_then(server::command_of)),
        ("folder", launch.as_ref().map(|launch| launch.folder.to_string())),
        (
            "output",
            launch
                .as_ref()
                .filter(|launch| launch.program != queue_api::Program::Allocation)
                .and_then(|launch| file(&launch.stdout)),
        ),
        ("errors", launch.as_ref().and_then(|launch| file(launch.stderr.as_ref()?))),
    ];
    for (name, value) in facts {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            output::line(&format!("{name:<11}{value}"));
        }
    }
    if entries.len() > 1 {
        output::raw(&format!("\n{}", super::list::table(&entries)));
    }
    let holders =
        Vec::from_iter(entries.iter().filter(|entry| entry.state == State::Running && entry.gpus > 0));
    if !holders.is_empty() {
        let is_own =
            |task: TaskId| holders.iter().any(|entry| (entry.job, entry.index()) == (task.job, task.index));
        output::raw(&gpus::table(&server::overview(&mut client)?.nodes, |gpu| gpu.task.is_some_and(is_own)));
    }
    Ok(0)
}

fn needs(needs: &Resources) -> String {
    let some = |count: u32, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
    let listed =
        |words: &str, list: &[String]| (!list.is_empty()).then(|| format!("{words} {}", list.join(",")));
    let parts =
        [
            needs.nodes.map(|(least, most)| {
                if least == most { some(least, "node") } else { format!("{least} to {most} nodes") }
            }),
            needs.ranks.map(|ranks| some(ranks, "rank")),
            needs.ranks_per_node.map(|ranks| some(ranks, "rank") + " on a node"),
            Some(match needs.gpus.cpus_per_gpu {
                Some(cpus) => some(cpus, "CPU") + " for each GPU",
                None => some(needs.cpus_per_rank.unwrap_or(1), "CPU") + " for each rank",
            }),
            needs.exclusive.then(|| "whole nodes".into()),
            needs.memory.map(|memory| match memory {
                Memory::PerNode(0) => "all memory".into(),
                Memory::PerNode(bytes) => quantity::bytes(bytes) + " on each node",
                Memory::PerCpu(bytes) => quantity::bytes(bytes) + " for each CPU",
                Memory::PerGpu(bytes) => quantity::bytes(bytes) + " for each GPU",
            }),
            needs.time_secs.map(|secs| clock::span(secs) + " of time"),
            listed("class", &needs.classes),
            listed("on", &needs.on),
            listed("not on", &needs.not_on),
        ];
    Vec::from_iter(parts.into_iter().flatten().chain(needs.devices())).join(", ")
}

pub fn why(common: &Common, target: &Target) -> Ending {
    let Details { spec, entries, .. } = server::show(&mut super::connect(common)?, target)?;
    if common.json {
        output::json(&entries);
        return Ok(0);
    }
    // Tasks with the same story are told together.
    let mut stories: BTreeMap<(State, String), Vec<&Entry>> = BTreeMap::new();
    for entry in &entries {
        stories.entry((entry.state, words::course(entry))).or_default().push(entry);
    }
    for ((_, course), alike) in stories {
        let indices = alike.iter().filter_map(|entry| entry.target().indices);
        let indices =
            spec.array.as_ref().map(|_| indices.flat_map(|set| Vec::from_iter(set.iter())).collect());
        let (entry, tasks) = (alike[0], Target { job: alike[0].job, indices });
        output::line(&format!("job {tasks} {course}"));
        let next = match (entry.state, entry.reason) {
            (State::Pending, Some(Reason::Damaged)) => Some(format!(
                "root can repair it with `mosq restore`, and `mosq cancel {}` ends it",
                entry.job
            )),
            (State::Pending, Some(Reason::Held | Reason::MayHaveRun | Reason::Error)) => {
                Some(format!("`mosq release {}` lets it start", entry.job))
            }
            (State::Pending, Some(Reason::DependencyNever)) => Some(format!(
                "`mosq update {0} --after ''` lets it start, and `mosq cancel {0}` ends it",
                entry.job
            )),
            (State::Timeout | State::OutOfMemory, _) if entry.is_saved => {
                Some(format!("`mosq resume {} -t TIME` goes on", entry.job))
            }
            (State::Failed, _) if entry.is_saved => {
                Some(format!("its work is saved, and `mosq resume {}` tries again", entry.job))
            }
            (State::Failed, _) => Some(format!("`mosq logs {}` shows its output", server::id_of(entry))),
            _ => None,
        };
        let facts = [
            ("needs", (entry.state == State::Pending).then(|| needs(&spec.resources))),
            (
                "after",
                matches!(entry.reason, Some(Reason::Dependency | Reason::DependencyNever))
                    .then(|| values::written(&spec.after, spec.after_any_one, false)),
            ),
            (
                "start",
                entry
                    .expected_ms
                    .or(spec.begin_ms.filter(|_| entry.reason == Some(Reason::BeginTime)))
                    .map(|ms| format!("about {}", when(ms))),
            ),
            ("next", next),
        ];
        for (name, value) in facts {
            value.into_iter().for_each(|value| output::line(&format!("  {:<7}{value}", format!("{name}:"))));
        }
    }
    Ok(0)
}
