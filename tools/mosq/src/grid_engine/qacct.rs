//! `qacct`: tells what jobs that have ended have used.

use super::job;
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::stop::{Ending, Stop};
use crate::{clock, server};
use command_line::output;
use queue_api::{Dialect, Entry, Exit, Filter, State};
use std::collections::BTreeMap;

pub const SYNTAX: Syntax = Syntax {
    name: "qacct",
    about: "Tell what jobs that have ended have used, with Grid Engine's options and fields",
    dialect: Dialect::GridEngine,
    operands: "[JOB|NAME]",
    options: &[&[
        ("A|P=", "Only of this account"),
        ("b=", "Only jobs that have started since: [[CC]YY]MMDDhhmm[.SS]"),
        ("d=", "Only jobs that have started in so many days"),
        ("e=", "Only jobs that have started before"),
        ("j", "Each job, or the one that is named, instead of sums"),
        ("o=", "Only of this user"),
        ("q=", "Only in this queue"),
        ("t=", "Only these tasks of an array"),
    ]],
    harmless: &[],
    refused: &["ar= D= E f= g= h= l= pe= slots="],
};

fn record(entry: &Entry) -> String {
    let time = |ms: Option<u64>| ms.map_or("-/-".into(), |ms| clock::written(ms, "%c"));
    let failed = match (entry.state, entry.exit) {
        (State::Timeout | State::OutOfMemory, _) => "37  : qmaster enforced h_rt, h_cpu, or h_vmem limit",
        (State::Completed | State::Failed, Some(Exit::Code(_))) => "0",
        _ => "100 : assumedly after job",
    };
    let facts = [
        ("qname", entry.queue.clone()),
        ("hostname", entry.shares.first().map(|share| share.node.clone()).unwrap_or_default()),
        ("owner", entry.user.clone()),
        ("project", entry.account.clone().unwrap_or("NONE".into())),
        ("jobname", entry.name.clone()),
        ("jobnumber", entry.job.to_string()),
        ("taskid", entry.index().map_or("undefined".into(), |index| index.to_string())),
        ("account", entry.account.clone().unwrap_or("sge".into())),
        ("qsub_time", time(Some(entry.submitted_ms))),
        ("start_time", time(entry.started_ms)),
        ("end_time", time(entry.ended_ms)),
        ("slots", entry.cpus.to_string()),
        ("failed", failed.into()),
        ("exit_status", server::status_of(entry).to_string()),
        ("ru_wallclock", format!("{}s", entry.elapsed_ms / 1000)),
        ("ru_maxrss", format!("{:.3}KB", entry.peak_bytes as f64 / 1024.0)),
        ("cpu", format!("{:.3}s", entry.cpu_ms as f64 / 1000.0)),
        ("maxvmem", format!("{:.3}MB", entry.peak_bytes as f64 / f64::from(1 << 20))),
    ];
    let lines = facts.map(|(name, value)| format!("{name:<13}{}\n", output::clean(&value)));
    format!("{}\n{}", "=".repeat(62), lines.concat())
}

fn sums(entries: &[Entry]) -> String {
    let mut sums = BTreeMap::<&str, (u64, u64)>::new();
    for entry in entries {
        let sum = sums.entry(&entry.user).or_default();
        *sum = (sum.0 + entry.elapsed_ms, sum.1 + entry.cpu_ms);
    }
    let lines = sums.iter().map(|(user, (wall, cpu))| {
        format!("{user:<12} {:>13} {:>13.3}\n", wall / 1000, *cpu as f64 / 1000.0)
    });
    format!(
        "{:<12} {:>13} {:>13}\n{}\n{}",
        "OWNER",
        "WALLCLOCK",
        "CPU",
        "=".repeat(40),
        String::from_iter(lines)
    )
}

pub fn main(line: Line) -> Ending {
    let name = line.operands.first().map(ToString::to_string);
    let (number, indices) = (name.as_ref().and_then(|name| name.parse().ok()), line.read("t", str::parse)?);
    let days = line
        .read("d", values::count)?
        .map(|days| clock::now_ms().saturating_sub(u64::from(days) * 86_400_000));
    let since = line.read("b", job::moment)?.or(days).unwrap_or(0);
    let started = since..=line.read("e", job::moment)?.unwrap_or(u64::MAX);
    let filter = Filter {
        targets: Vec::from_iter(number.map(|job| queue_api::Target { job, indices })),
        uids: line.each("o", values::user)?,
        queues: line.words("q"),
        accounts: line.words("A"),
        ended_since_ms: Some(since),
        ..Filter::default()
    };
    let mut entries = server::list(&mut server::connect()?, filter)?;
    let pattern = name.as_ref().filter(|_| number.is_none());
    entries.retain(|entry| {
        entry.state.has_ended()
            && entry.started_ms.is_some_and(|ms| started.contains(&ms))
            && pattern.is_none_or(|pattern| job::fits(pattern, &entry.name))
    });
    if let Some(name) = name.filter(|_| entries.is_empty()) {
        return Err(Stop::Said(
            1,
            format!("error: job {} {name} not found", if number.is_some() { "id" } else { "name" }),
        ));
    }
    output::raw(&if line.has("j") { entries.iter().map(record).collect() } else { sums(&entries) });
    Ok(0)
}
