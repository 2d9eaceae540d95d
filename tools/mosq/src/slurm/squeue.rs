//! `squeue`: lists the jobs that wait or run.

use super::columns::{self, Field, Format};
use super::terms::{self, or_null};
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::stop::{Ending, Stop};
use crate::{clock, server};
use command_line::output;
use queue_api::{Details, Dialect, Entry, Filter, State, Tasks};
use std::collections::HashMap;

pub const SYNTAX: Syntax = Syntax {
    name: "squeue",
    about: "List the jobs of the queue, with Slurm's options and formats",
    dialect: Dialect::Slurm,
    operands: "[JOB]...",
    options: &[&[
        ("account|A=", "Only of these accounts"),
        ("array|r", "A line for each task of an array"),
        ("clusters|cluster|M=", "Only this cluster, `mos`"),
        (
            "format|o=",
            "The columns: %i %j %u %P %T %t %r %R %M %l %L %C %D %m %N %S %V %e %A %F %K %k %a %Z %o %E %b",
        ),
        ("Format|O=", "The columns by their names: JobID:12,Name,State"),
        ("jobs|job|j?", "Only these jobs"),
        ("long|l", "More columns"),
        ("me", "Only your jobs"),
        ("name|n=", "Only of these names"),
        ("nodelist|nodes|w=", "Only on these nodes"),
        ("noheader|h", "No headings"),
        ("partition|p=", "Only in these queues"),
        ("sort|S=", "Sort by these letters of --format, falling behind a -"),
        ("start", "When the waiting jobs should start"),
        ("states|state|t=", "Only in these states. `all` has the jobs that have ended in the last 300 s too"),
        ("user|users|u=", "Only of these users"),
    ]],
    harmless: &["all|a array-unique federation hide local noconvert priority|P sibling verbose|v"],
    refused: &["iterate|i= json licenses|L= qos|q= reservation|R= steps|s? yaml"],
};

const VARIABLES: &str = "ACCOUNT:account ARRAY:array NAMES:name PARTITION:partition \
    SORT:sort STATES:states USERS:user";
const USUAL: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const STARTS: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";

/// Where a column's text comes from. The details of a job cost a request.
enum Source {
    Entry(fn(&Entry) -> String),
    Details(fn(&Details, &Entry) -> Option<String>),
}

const fn field(
    letter: char,
    name: &'static str,
    heading: &'static str,
    text: fn(&Entry) -> String,
) -> Field<Source> {
    Field(letter, name, heading, Source::Entry(text))
}

const fn detail(
    letter: char,
    name: &'static str,
    heading: &'static str,
    text: fn(&Details, &Entry) -> Option<String>,
) -> Field<Source> {
    Field(letter, name, heading, Source::Details(text))
}

fn limit(secs: Option<u64>) -> String {
    secs.map_or("UNLIMITED".into(), clock::span)
}

const FIELDS: &[Field<Source>] = &[
    field('i', "JobArrayID", "JOBID", server::id_of),
    field('A', "JobID", "JOBID", |it| it.number.to_string()),
    field('F', "ArrayJobID", "ARRAY_JOB_ID", |it| it.job.to_string()),
    field('K', "ArrayTaskID", "ARRAY_TASK_ID", |it| match &it.tasks {
        Tasks::Only => "N/A".into(),
        Tasks::One(index) => index.to_string(),
        Tasks::Many(array) => array.to_string(),
    }),
    field('j', "Name", "NAME", |it| it.name.clone()),
    field('u', "UserName", "USER", |it| it.user.clone()),
    field('U', "UserID", "UID", |it| it.uid.to_string()),
    field('a', "Account", "ACCOUNT", |it| or_null(it.account.as_ref())),
    field('k', "Comment", "COMMENT", |it| or_null(it.comment.as_ref())),
    field('P', "Partition", "PARTITION", |it| it.queue.clone()),
    field('q', "QOS", "QOS", |_| "normal".into()),
    field('T', "State", "STATE", |it| terms::state(it.state).0.into()),
    field('t', "StateCompact", "ST", |it| terms::state(it.state).1.into()),
    field('r', "Reason", "REASON", |it| terms::reason(it).into()),
    field('R', "ReasonList", "NODELIST(REASON)", |it| match it.state {
        State::Pending | State::Failed | State::Timeout => format!("({})", terms::reason(it)),
        _ => server::nodes_of(it),
    }),
    field('M', "TimeUsed", "TIME", |it| clock::span(it.elapsed_ms / 1000)),
    field('l', "TimeLimit", "TIME_LIMIT", |it| limit(it.time_secs)),
    field('L', "TimeLeft", "TIME_LEFT", |it| {
        limit(it.time_secs.map(|secs| secs.saturating_sub(it.elapsed_ms / 1000)))
    }),
    field('V', "SubmitTime", "SUBMIT_TIME", |it| terms::time(Some(it.submitted_ms), "")),
    field('S', "StartTime", "START_TIME", |it| terms::time(it.started_ms.or(it.expected_ms), "N/A")),
    field('e', "EndTime", "END_TIME", |it| terms::time(terms::end_ms(it), "N/A")),
    field('C', "NumCPUs", "CPUS", |it| it.cpus.to_string()),
    field('c', "MinCpus", "MIN_CPUS", |it| it.cpus.div_ceil(it.nodes.max(1)).to_string()),
    field('D', "NumNodes", "NODES", |it| it.nodes.to_string()),
    field('m', "MinMemory", "MIN_MEMORY", terms::memory),
    field('N', "NodeList", "NODELIST", server::nodes_of),
    field('B', "BatchHost", "EXEC_HOST", |it| {
        it.shares.first().map_or("n/a".into(), |share| share.node.clone())
    }),
    field('Q', "PriorityLong", "PRIORITY", |it| u8::from(!terms::is_held(it)).to_string()),
    field('p', "Priority", "PRIORITY", |it| format!("{}.0", u8::from(!terms::is_held(it)))),
    field('Y', "SchedNodes", "SCHEDNODES", |_| "(null)".into()),
    field('v', "Reservation", "RESERVATION", |_| "(null)".into()),
    field(' ', "RestartCnt", "RESTART_COUNT", |it| it.restarts.to_string()),
    field(' ', "tres-alloc", "TRES_ALLOC", terms::resources),
    detail('Z', "WorkDir", "WORK_DIR", |it, _| Some(it.launch.as_ref()?.folder.to_string())),
    detail('o', "Command", "COMMAND", |it, _| server::command_of(it.launch.as_ref()?)),
    detail('E', "Dependency", "DEPENDENCY", |it, _| {
        Some(values::written(&it.spec.after, it.spec.after_any_one, true))
    }),
    detail('f', "Feature", "FEATURES", |it, _| Some(it.spec.resources.classes.join("&"))),
    detail('n', "ReqNodes", "REQ_NODES", |it, _| Some(it.spec.resources.on.join(","))),
    detail('x', "ExcNodes", "EXC_NODES", |it, _| Some(it.spec.resources.not_on.join(","))),
    detail('y', "Nice", "NICE", |it, _| Some(it.spec.nice.to_string())),
    detail('G', "GroupID", "GROUP", |it, _| Some(it.gid.to_string())),
    detail('b', "tres-per-node", "TRES_PER_NODE", |it, _| {
        Some(it.spec.resources.devices_per_node().join(","))
    }),
    detail(' ', "NumTasks", "TASKS", |it, entry| {
        Some(it.spec.resources.ranks.unwrap_or(entry.nodes).to_string())
    }),
    detail(' ', "StdOut", "STDOUT", |it, entry| {
        it.launch.as_ref().map(|launch| server::path_of(&launch.stdout, launch, entry).display().to_string())
    }),
];

/// What Slurm says of a number that no job has.
pub fn unknown_job() -> Stop {
    Stop::Said(1, "slurm_load_jobs error: Invalid job id specified".into())
}

pub fn main(mut line: Line) -> Ending {
    line.fill_in(SYNTAX.read_variables("SQUEUE_", VARIABLES)?);
    if !line.has("long") && !line.has("start") {
        line.fill_in(SYNTAX.read_variables("SQUEUE_", "FORMAT2:Format FORMAT:format")?);
    }
    let usual = if line.has("start") {
        STARTS
    } else if line.has("long") {
        LONG
    } else {
        USUAL
    };
    let format = Format::of(&line, usual, FIELDS)?;
    let mut out = String::new();
    format.head(&line, &mut out);
    let Some(mut filter) = terms::filter(&line)? else {
        output::raw(&out);
        return Ok(0);
    };
    // The list behind `-j` is optional, and so it may be a word of its own.
    for word in &line.operands {
        for item in values::items(&word.to_string()) {
            filter.targets.push(terms::target(item).map_err(Stop::Usage)?);
        }
    }
    if line.has("start") && filter.states.is_empty() {
        filter.states.push(State::Pending);
    }
    let has_ended = filter.states.iter().any(|state| state.has_ended());
    filter.ended_since_ms = has_ended.then(|| clock::now_ms().saturating_sub(terms::MIN_JOB_AGE * 1000));

    let (mut client, targets, nodes) = (server::connect()?, filter.targets.clone(), terms::nodes(&line)?);
    let mut entries = client.list(filter)?;
    if entries.is_empty() && targets.len() == 1 {
        let ever = Filter { targets, ended_since_ms: Some(0), ..Filter::default() };
        client.list(ever)?.first().ok_or_else(unknown_job)?;
    }
    entries.retain(|entry| terms::is_on(entry, &nodes));
    if line.has("array") {
        entries = server::one_by_one(entries).collect();
    }
    let mut details = HashMap::new();
    if format.fields().any(|field| matches!(field.3, Source::Details(_))) {
        for entry in &entries {
            if let std::collections::hash_map::Entry::Vacant(place) = details.entry(entry.job) {
                place.insert(server::show(&mut client, &entry.target())?);
            }
        }
    }
    let text_of = |source: &Source, entry: &&Entry| match source {
        Source::Entry(text) => text(entry),
        Source::Details(text) => or_null(details.get(&entry.job).and_then(|details| text(details, entry))),
    };
    let mut rows = Vec::from_iter(&entries);
    rows.sort_by_cached_key(|it| (terms::is_held(it), it.order()));
    // Most neighbours are alike in these, so a second pass costs little.
    rows.sort_by_key(|it| (&it.queue, terms::state(it.state).1));
    columns::sort(&line, FIELDS, &mut rows, text_of)?;
    rows.iter().for_each(|entry| format.row(&mut out, |field| text_of(&field.3, entry)));
    output::raw(&out);
    Ok(0)
}
