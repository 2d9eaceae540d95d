//! `qstat`: lists the jobs that wait or run.

use super::job;
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::stop::{Ending, Stop, tell};
use crate::{clock, server, words};
use command_line::output;
use queue_api::{Details, Dialect, Entry, Filter, Indices, Reason, State, Tasks};
use std::fmt::Write;

pub const SYNTAX: Syntax = Syntax {
    name: "qstat",
    about: "List your jobs in the queue, with Grid Engine's options and columns",
    dialect: Dialect::GridEngine,
    operands: "",
    options: &[&[
        ("g=", "d: a line for each task of an array"),
        ("j=", "All about these jobs: numbers or names"),
        ("q=", "Only in these queues"),
        ("s=", "Only jobs that are pending (p), running (r), suspended (s) or held (h)"),
        ("u=", "Of these users; '*' for all"),
        ("xml", "Print the list as XML"),
    ]],
    harmless: &["ncb ne"],
    refused: &["explain= ext F f l= pe= pri qs= r t U= urg"],
};

const HEADINGS: &str = "job-ID  prior   name       user         state submit/start at     queue                          slots ja-task-ID ";

fn code(entry: &Entry) -> &'static str {
    match (entry.state, entry.reason) {
        (State::Running, _) if entry.restarts > 0 => "Rr",
        (State::Running, _) => "r",
        (State::Parked, _) => "s",
        (_, Some(Reason::Error | Reason::Damaged)) => "Eqw",
        (
            _,
            Some(
                Reason::Held
                | Reason::HeldByRoot
                | Reason::MayHaveRun
                | Reason::Dependency
                | Reason::DependencyNever,
            ),
        ) => "hqw",
        _ => "qw",
    }
}

/// `1-5:1,8`: a range always has its step.
fn ranges(indices: &Indices) -> String {
    let text = indices.to_string();
    let parts = text
        .split(',')
        .map(|part| format!("{part}{}", if part.contains('-') && !part.contains(':') { ":1" } else { "" }));
    Vec::from_iter(parts).join(",")
}

/// The cells of a line that both forms of the list have: its priority, its queue and node, and its tasks.
fn cells(entry: &Entry) -> (&'static str, String, String) {
    let place = entry.shares.first().filter(|_| entry.state != State::Pending);
    let tasks = match &entry.tasks {
        Tasks::Only => String::new(),
        Tasks::One(index) => index.to_string(),
        Tasks::Many(array) => ranges(&array.indices),
    };
    let priority = if code(entry) == "hqw" { "0.00000" } else { "0.50000" };
    (priority, place.map(|share| format!("{}@{}", entry.queue, share.node)).unwrap_or_default(), tasks)
}

fn table(entries: &[Entry]) -> String {
    let mut out = format!("{HEADINGS}\n{}\n", "-".repeat(HEADINGS.len() - 1));
    for entry in entries {
        let ((priority, place, tasks), Entry { job, user, cpus, .. }) = (cells(entry), entry);
        // Scripts count the columns by their spaces.
        let (name, code) = (output::clean(&entry.name).replace(' ', "_"), code(entry));
        let time = clock::written(entry.started_ms.unwrap_or(entry.submitted_ms), "%m/%d/%Y %T");
        let tasks = if tasks.is_empty() { "       " } else { &tasks };
        let _ = writeln!(
            out,
            "{job:>7} {priority} {name:<10.10} {user:<12.12} {code:<5} {time} {place:<30.30} {cpus:>5} {tasks}"
        );
    }
    if entries.is_empty() { String::new() } else { out }
}

fn xml(entries: &[Entry]) -> String {
    let mut out = String::from("<?xml version='1.0'?>\n<job_info>\n");
    for (list, state, time) in
        [("queue_info", "running", "JAT_start_time"), ("job_info", "pending", "JB_submission_time")]
    {
        out += &format!("  <{list}>\n");
        for entry in entries.iter().filter(|entry| (entry.state == State::Pending) == (state == "pending")) {
            let (priority, place, tasks) = cells(entry);
            let facts = [
                ("JB_job_number", entry.job.to_string()),
                ("JAT_prio", priority.into()),
                ("JB_name", entry.name.clone()),
                ("JB_owner", entry.user.clone()),
                ("state", code(entry).into()),
                (time, clock::written(entry.started_ms.unwrap_or(entry.submitted_ms), "%FT%T")),
                ("queue_name", place),
                ("slots", entry.cpus.to_string()),
            ];
            out += &format!("    <job_list state=\"{state}\">\n");
            for (tag, text) in facts.into_iter().chain((!tasks.is_empty()).then_some(("tasks", tasks))) {
                let text =
                    output::clean(&text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                let _ = writeln!(out, "      <{tag}>{text}</{tag}>");
            }
            out += "    </job_list>\n";
        }
        out += &format!("  </{list}>\n");
    }
    out + "</job_info>\n"
}

fn describe(details: &Details) {
    let Details { spec, launch, entries, submit_node, .. } = details;
    let Some(first) = entries.first() else { return };
    let limits = [
        spec.resources.time_secs.map(|secs| format!("h_rt={secs}")),
        first.memory.map(|_| format!("h_vmem={}", server::memory_of(first) / u64::from(first.cpus.max(1)))),
    ];
    let facts = [
        ("job_number", Some(first.job.to_string())),
        ("submission_time", Some(clock::written(first.submitted_ms, "%c"))),
        ("owner", Some(first.user.clone())),
        ("uid", Some(first.uid.to_string())),
        ("gid", Some(details.gid.to_string())),
        ("sge_o_workdir", launch.as_ref().map(|launch| launch.submit_folder.to_string())),
        ("sge_o_host", Some(submit_node.clone())),
        ("account", Some(spec.account.clone().unwrap_or("sge".into()))),
        ("cwd", launch.as_ref().map(|launch| launch.folder.to_string())),
        ("hard resource_list", Some(Vec::from_iter(limits.into_iter().flatten()).join(","))),
        ("job_name", Some(spec.name.clone())),
        ("hard_queue_list", spec.queue.clone()),
        ("script_file", launch.as_ref().and_then(server::command_of)),
        (
            "jid_predecessor_list",
            Some(Vec::from_iter(spec.after.iter().map(|it| it.on.to_string())).join(",")),
        ),
        ("job-array tasks", spec.array.as_ref().map(|array| ranges(&array.indices))),
        ("scheduling info", entries.iter().find_map(|entry| Some(words::reason(entry.reason?).1.into()))),
    ];
    output::line(&"=".repeat(62));
    for (name, value) in
        facts.into_iter().filter_map(|(name, value)| Some((name, value.filter(|it| !it.is_empty())?)))
    {
        output::line(&format!("{:<28}{value}", format!("{name}:")));
    }
}

/// The users that the option `u` names, or else the caller. Empty: all.
pub fn users(line: &Line) -> Result<Vec<u32>, Stop> {
    match line.words("u") {
        words if words.iter().any(|word| word == "*") => Ok(Vec::new()),
        words if words.is_empty() => Ok(vec![nix::unistd::getuid().as_raw()]),
        _ => line.each("u", values::user),
    }
}

pub fn main(line: Line) -> Ending {
    if let Some(word) = line.operands.first() {
        return Err(Stop::Unknown(word.to_string()));
    }
    let only_d =
        |text: &str| if text == "d" { Ok(()) } else { Err("only -g d is supported by this queue".into()) };
    let is_expanded = line.read("g", only_d)?.is_some();
    let mut client = server::connect()?;
    if line.has("j") {
        if line.has("xml") {
            return Err(Stop::Usage("-xml together with -j is not supported by this queue".into()));
        }
        let mut jobs = Vec::new();
        for word in line.words("j") {
            jobs.extend(job::jobs_named(&mut client, &word)?);
        }
        for job in &jobs {
            describe(&server::show(&mut client, &server::whole(*job))?);
        }
        if jobs.is_empty() {
            tell(format!("Following jobs do not exist: \n{}", line.words("j").join(", ")));
        }
        return Ok(jobs.is_empty().into());
    }
    let queues = line.words("q").into_iter().filter(|queue| queue != "*").collect();
    let mut entries = server::list(&mut client, Filter { uids: users(&line)?, queues, ..Filter::default() })?;
    if let Some(letters) = line.last("s").map(|given| given.text()).filter(|letters| letters != "a") {
        entries.retain(|entry| match entry.state {
            State::Running => letters.contains('r'),
            State::Parked => letters.contains('s') && !letters.contains("hs"),
            _ => letters.contains('p') || (letters.contains('h') && code(entry) == "hqw"),
        });
    }
    if is_expanded {
        entries = server::one_by_one(entries).collect();
    }
    entries.sort_by_cached_key(|entry| (entry.state == State::Pending, code(entry) == "hqw"));
    output::raw(&if line.has("xml") { xml(&entries) } else { table(&entries) });
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_keeps_the_columns_and_the_markup_whole() {
        let tasks = Tasks::Many("1-5,9".parse().expect("read"));
        let entries = [Entry {
            job: 3,
            tasks,
            name: "a <b>\n".into(),
            user: "ann".into(),
            cpus: 1,
            ..Entry::default()
        }];
        let table = table(&entries);
        let cells = Vec::from_iter(table.lines().nth(2).expect("a line").split_whitespace());
        assert_eq!([cells[0], cells[4], cells[8]], ["3", "qw", "1-5:1,9"]);
        assert!(xml(&entries).contains("<JB_name>a &lt;b&gt;\u{fffd}</JB_name>"));
    }
}
