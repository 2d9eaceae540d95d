//! `sacct`: lists jobs with what they have used, also those that have ended.
//!
//! The queue measures a task as a whole. The line of its `.batch` step is made from the task's record, and has all its use.

use super::columns::{MAX_WIDTH, cell};
use super::terms;
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::stop::{Ending, Stop};
use crate::{clock, server};
use command_line::output;
use queue_api::variables::CLUSTER;
use queue_api::{Dialect, Entry, Exit, State, StepEntry, Target};

pub const SYNTAX: Syntax = Syntax {
    name: "sacct",
    about: "List jobs and what they have used, with Slurm's options and fields",
    dialect: Dialect::Slurm,
    operands: "",
    options: &[&[
        ("account|accounts|A=", "Only of these accounts"),
        ("allocations|X", "No lines for steps"),
        ("allusers|a", "Everybody's jobs"),
        ("array", "A line for each waiting task of an array"),
        ("brief|b", "JobID, State and ExitCode"),
        ("clusters|cluster|M=", "Only this cluster, `mos`"),
        ("delimiter=", "What separates the fields of --parsable"),
        ("endtime|E=", "Only jobs that were submitted before"),
        ("format|fields|o=", "The fields, each with a width if you like: JobID,State%20"),
        ("helpformat|e", "List the fields"),
        ("jobs|j=", "Only these jobs, however old"),
        ("long|l", "Many fields"),
        ("name=", "Only of these names"),
        ("nodelist|N=", "Only on these nodes"),
        ("noheader|n", "No headings"),
        ("parsable|p", "End each field with |"),
        ("parsable2|P", "Separate the fields by |"),
        ("partition|r=", "Only in these queues"),
        ("starttime|S=", "Only jobs that had not ended by then [default: midnight]"),
        ("states|s=", "Only in these states"),
        ("units=", "K, M, G or T for all sizes"),
        ("user|uid|u=", "Only of these users"),
    ]],
    harmless: &["allclusters|L completion|c duplicates|D federation local noconvert verbose|v"],
    refused: &[
        "associations|x= batch-script|B constraints|C= env-vars file|f= flags|F= gid|group|g= json ncpus|I= \
        nnodes|i= qos|q= reason|R= timelimit-max|K= timelimit-min|k= truncate|T wckeys|W= yaml",
    ],
};

const USUAL: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const LONG: &str =
    "JobID,JobIDRaw,JobName,Partition,MaxRSS,AveCPU,NTasks,AllocCPUS,Elapsed,State,ExitCode,ReqMem,AllocTRES";

/// The bytes of lines that are collected before they are printed.
const PRINTED_AT_ONCE: usize = 64 << 10;

/// What a line tells of.
#[derive(Clone, Copy)]
enum Subject<'a> {
    Task,
    Script,
    Step(&'a StepEntry),
}

/// One line.
struct Row<'a> {
    entry: &'a Entry,
    subject: Subject<'a>,
    /// The letter of the unit of sizes, and its power of two.
    unit: Option<(char, u32)>,
}

/// The lines of a task.
fn rows(entry: &Entry, unit: Option<(char, u32)>) -> impl Iterator<Item = Row<'_>> {
    let script = (entry.started_ms.is_some() && !entry.is_allocation).then_some(Subject::Script);
    let steps = entry.steps.iter().flatten().map(Subject::Step);
    [Subject::Task].into_iter().chain(script).chain(steps).map(move |subject| Row { entry, subject, unit })
}

impl<'a> Row<'a> {
    fn is_task(&self) -> bool {
        matches!(self.subject, Subject::Task)
    }

    fn step(&self) -> Option<&'a StepEntry> {
        if let Subject::Step(step) = self.subject { Some(step) } else { None }
    }

    fn of_job(&self, text: impl ToString) -> String {
        if self.is_task() { text.to_string() } else { String::new() }
    }

    /// A figure of the task's whole use. Where there is no script, it is that of the only step, or else stays with the task.
    fn of_use(&self, text: String) -> String {
        let is_one_step = self.entry.steps.as_ref().is_some_and(|steps| steps.len() == 1);
        let is_here = match self.subject {
            Subject::Task => self.entry.is_allocation && !is_one_step,
            Subject::Script => true,
            Subject::Step(_) => self.entry.is_allocation && is_one_step,
        };
        if is_here { text } else { String::new() }
    }

    /// What follows the dot in its number.
    fn step_id(&self) -> Option<String> {
        match self.subject {
            Subject::Task => None,
            Subject::Script => Some("batch".into()),
            Subject::Step(step) => Some(step.id.to_string()),
        }
    }

    fn id(&self, id: String) -> String {
        self.step_id().iter().fold(id, |id, step| format!("{id}.{step}"))
    }

    /// Whether one of these jobs, with or without a step, names this line.
    fn is_among(&self, named: &[(Target, Option<String>)]) -> bool {
        let Entry { job, number, .. } = *self.entry;
        let mut steps = named.iter().filter(|(target, _)| {
            let has_index =
                target.indices.as_ref().zip(self.entry.index()).is_none_or(|(all, own)| all.contains(own));
            [job, number].contains(&target.job) && has_index
        });
        named.is_empty() || steps.any(|(_, step)| step.is_none() || *step == self.step_id())
    }

    fn name(&self) -> String {
        match self.subject {
            Subject::Task => self.entry.name.clone(),
            Subject::Script => "batch".into(),
            Subject::Step(step) => step.name.clone(),
        }
    }

    /// The shares that it has, unless it is a step: the script has only the first.
    fn shares(&self) -> &[queue_api::Share] {
        let shares = &self.entry.shares;
        if self.is_task() { shares } else { &shares[..shares.len().min(1)] }
    }

    fn cpus(&self) -> u32 {
        match self.subject {
            Subject::Task => self.entry.cpus,
            Subject::Script => self.shares().iter().map(|share| share.cpus).sum(),
            Subject::Step(step) => step.cpus,
        }
    }

    fn nodes(&self) -> u32 {
        match self.subject {
            Subject::Task => self.entry.nodes,
            Subject::Script => 1,
            Subject::Step(step) => step.nodes,
        }
    }

    fn node_list(&self) -> String {
        match self.step() {
            Some(step) => step.node_list.clone(),
            None if self.shares().is_empty() => "None assigned".into(),
            None => server::sorted_list(self.shares().iter().map(|share| share.node.as_str())),
        }
    }

    fn resources(&self) -> String {
        match self.subject {
            Subject::Task => self.entry.started_ms.map(|_| terms::resources(self.entry)).unwrap_or_default(),
            Subject::Script => {
                let memory = terms::size(self.shares().iter().map(|share| share.memory).sum());
                let gpus = terms::gpus(self.shares().iter().map(queue_api::Share::gpu_count).sum());
                format!("cpu={}{gpus},mem={memory},node=1", self.cpus())
            }
            Subject::Step(step) => format!("cpu={},node={}", step.cpus, step.nodes),
        }
    }

    fn size(&self, bytes: u64, usual: String) -> String {
        self.unit
            .map_or(usual, |(letter, shift)| format!("{:.2}{letter}", bytes as f64 / (1u64 << shift) as f64))
    }

    fn peak(&self) -> String {
        let bytes = self.entry.peak_bytes;
        self.of_use(self.size(bytes, format!("{}K", bytes >> 10)))
    }

    /// The task's whole use, divided among so many ranks. `gpuutil` is the sum of its GPUs' mean percentages.
    fn usage(&self, ranks: u32) -> String {
        let Entry { cpu_ms, peak_bytes, gpus, gpu_use, elapsed_ms, .. } = self.entry;
        let [cpu_ms, bytes, busy_ms, gpu_bytes] = [*cpu_ms, *peak_bytes, gpu_use.busy_ms, gpu_use.peak_bytes]
            .map(|it| it / u64::from(ranks.max(1)));
        let percent = (busy_ms * 100 + elapsed_ms / 2).checked_div(*elapsed_ms).unwrap_or(0);
        let of_gpus = format!(",gres/gpumem={},gres/gpuutil={percent}", terms::size(gpu_bytes));
        let of_gpus = if *gpus > 0 { of_gpus.as_str() } else { "" };
        self.of_use(format!("cpu={}{of_gpus},mem={}K", clock::full_span(cpu_ms / 1000), bytes >> 10))
    }

    fn state(&self) -> String {
        let Entry { state, exit, cancelled_by, .. } = *self.entry;
        let state = match (self.subject, state, exit) {
            (Subject::Task, State::Cancelled, _) => {
                return cancelled_by.map_or("CANCELLED".into(), |uid| format!("CANCELLED by {uid}"));
            }
            (Subject::Step(StepEntry { end: Some((_, exit)), .. }), ..) => match exit {
                Exit::Code(0) => State::Completed,
                Exit::Code(_) => State::Failed,
                Exit::Signal(_) => State::Cancelled,
            },
            (Subject::Step(_), State::Completed | State::Failed | State::Timeout, _)
            | (Subject::Script, State::Timeout, _)
            | (Subject::Script, State::Failed, Some(Exit::Signal(_))) => State::Cancelled,
            _ => state,
        };
        terms::state(state).0.into()
    }

    fn exit_code(&self) -> String {
        match (self.subject, self.entry.state) {
            (Subject::Step(StepEntry { end: Some((_, exit)), .. }), _) => terms::exit_code(Some(*exit)),
            (_, State::OutOfMemory) => "0:125".into(),
            (Subject::Step(_), _) | (Subject::Task, State::Cancelled | State::Timeout) => {
                terms::exit_code(None)
            }
            _ => terms::exit_code(self.entry.exit),
        }
    }

    /// The highest exit of its steps.
    fn derived_exit_code(&self) -> String {
        let exits = self.entry.steps.iter().flatten().filter_map(|step| Some(step.end?.1));
        self.of_job(terms::exit_code(exits.max_by_key(|exit| exit.status())))
    }

    fn started_ms(&self) -> Option<u64> {
        self.step().map(|step| step.started_ms).or(self.entry.started_ms)
    }

    fn ended_ms(&self) -> Option<u64> {
        self.step().and_then(|step| Some(step.end?.0)).or(self.entry.ended_ms)
    }

    fn submitted(&self) -> String {
        terms::time(if self.is_task() { Some(self.entry.submitted_ms) } else { self.started_ms() }, "")
    }

    fn secs(&self) -> u64 {
        let of_step =
            |step: &StepEntry| self.ended_ms().unwrap_or_else(clock::now_ms).saturating_sub(step.started_ms);
        // A step has not run while its task was on disk.
        self.step().map_or(u64::MAX, of_step).min(self.entry.elapsed_ms) / 1000
    }

    fn time_limit(&self, written: fn(u64) -> String) -> String {
        let none = if self.entry.started_ms.is_some() { "UNLIMITED" } else { "Partition_Limit" };
        self.of_job(self.entry.time_secs.map_or(none.into(), written))
    }
}

fn cpu_time(ms: u64) -> String {
    if ms < 3_600_000 {
        format!("{:02}:{:02}.{:03}", ms / 60_000, ms / 1000 % 60, ms % 1000)
    } else {
        clock::full_span(ms / 1000)
    }
}

/// A field's name, its usual width, which is below 0 for one that is aligned to the left, and its text.
type Field = (&'static str, isize, fn(&Row<'_>) -> String);

/// A name may be shortened, and then stands for the first that begins so.
const FIELDS: &[Field] = &[
    ("Account", 10, |row| row.entry.account.clone().unwrap_or_default()),
    ("AllocCPUS", 10, |row| row.cpus().to_string()),
    ("AllocNodes", 10, |row| if row.shares().is_empty() { 0 } else { row.nodes() }.to_string()),
    ("AllocTRES", 10, |row| row.resources()),
    ("AveCPU", 10, |row| {
        row.of_use(clock::full_span(
            row.entry.cpu_ms / 1000 / u64::from(row.step().map_or(1, |step| step.ranks.max(1))),
        ))
    }),
    ("AveRSS", 10, |_| String::new()),
    ("Cluster", 10, |_| CLUSTER.into()),
    ("Comment", 14, |row| row.of_job(row.entry.comment.as_deref().unwrap_or_default())),
    ("CPUTime", 10, |row| clock::full_span(row.secs() * u64::from(row.cpus()))),
    ("CPUTimeRAW", 10, |row| (row.secs() * u64::from(row.cpus())).to_string()),
    ("DerivedExitCode", 15, |row| row.derived_exit_code()),
    ("Elapsed", 10, |row| clock::full_span(row.secs())),
    ("ElapsedRaw", 10, |row| row.secs().to_string()),
    ("Eligible", 19, |row| if terms::is_eligible(row.entry) { row.submitted() } else { "Unknown".into() }),
    ("End", 19, |row| terms::time(row.ended_ms(), "Unknown")),
    ("ExitCode", 8, |row| row.exit_code()),
    ("JobID", -12, |row| row.id(server::id_of(row.entry))),
    ("JobIDRaw", -12, |row| row.id(row.entry.number.to_string())),
    ("JobName", 10, |row| row.name()),
    ("MaxDiskRead", 12, |_| String::new()),
    ("MaxDiskWrite", 12, |_| String::new()),
    ("MaxRSS", 10, |row| row.peak()),
    ("MaxVMSize", 10, |_| String::new()),
    ("NCPUS", 10, |row| row.cpus().to_string()),
    ("NNodes", 8, |row| row.nodes().to_string()),
    ("NodeList", 15, |row| row.node_list()),
    ("NTasks", 8, |row| {
        if row.is_task() { String::new() } else { row.step().map_or(1, |step| step.ranks).to_string() }
    }),
    ("Partition", 10, |row| row.of_job(&row.entry.queue)),
    ("QOS", 10, |row| row.of_job("normal")),
    ("Reason", 22, |row| row.of_job(terms::reason(row.entry))),
    ("ReqCPUS", 8, |row| row.cpus().to_string()),
    ("ReqMem", 10, |row| {
        let bytes = server::memory_of(row.entry);
        row.of_job(row.size(bytes, terms::size(bytes)))
    }),
    ("ReqNodes", 8, |row| row.nodes().to_string()),
    ("ReqTRES", 10, |row| row.of_job(terms::resources(row.entry))),
    ("Restarts", 8, |row| row.of_job(row.entry.restarts)),
    ("Start", 19, |row| terms::time(row.started_ms(), "Unknown")),
    ("State", 10, |row| row.state()),
    ("Submit", 19, |row| row.submitted()),
    ("Timelimit", 10, |row| row.time_limit(clock::full_span)),
    ("TimelimitRaw", 12, |row| row.time_limit(|secs| secs.div_ceil(60).to_string())),
    ("TotalCPU", 10, |row| {
        if row.is_task() { cpu_time(row.entry.cpu_ms) } else { row.of_use(cpu_time(row.entry.cpu_ms)) }
    }),
    ("TRESUsageInAve", 14, |row| row.usage(row.step().map_or(1, |step| step.ranks))),
    ("TRESUsageInTot", 14, |row| row.usage(1)),
    ("UID", 6, |row| row.of_job(row.entry.uid)),
    ("User", 9, |row| row.of_job(&row.entry.user)),
];

fn field(item: &str) -> Result<Vec<Field>, String> {
    let (name, width) = item.split_once('%').map_or((item, None), |(name, width)| (name, Some(width)));
    if name.eq_ignore_ascii_case("all") {
        return Ok(FIELDS.into());
    }
    let begins =
        |field: &&Field| field.0.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name));
    let (name, usual, text) =
        FIELDS.iter().find(begins).ok_or_else(|| format!("Invalid field requested: \"{name}\""))?;
    Ok(vec![(name, width.map_or(Ok(*usual), values::number)?, *text)])
}

fn unit(text: &str) -> Result<(char, u32), String> {
    let found = "KMGT"
        .chars()
        .zip((10..).step_by(10))
        .find(|(letter, _)| text.to_ascii_uppercase().starts_with(*letter));
    found.ok_or_else(|| "it is K, M, G or T".into())
}

/// How the fields of a line are put together.
struct Layout {
    fields: Vec<Field>,
    /// Absent: the fields are in columns. Otherwise, what separates them, and whether it ends the line too.
    delimiter: Option<(String, bool)>,
}

impl Layout {
    fn of(line: &Line) -> Result<Layout, Stop> {
        let mut fields = line.each("format", field)?.concat();
        if fields.is_empty() {
            let usual = if line.has("brief") {
                "JobID,State,ExitCode"
            } else if line.has("long") {
                LONG
            } else {
                USUAL
            };
            let list = std::env::var("SACCT_FORMAT").ok().filter(|_| usual == USUAL).unwrap_or(usual.into());
            fields =
                values::items(&list).map(field).collect::<Result<Vec<_>, _>>().map_err(Stop::Usage)?.concat();
        }
        let delimiter = line.last("delimiter").map_or("|".into(), |given| given.text());
        let is_parsable = line.has("parsable") || line.has("parsable2");
        Ok(Layout { fields, delimiter: is_parsable.then(|| (delimiter, !line.has("parsable2"))) })
    }

    fn row(&self, out: &mut String, text_of: impl Fn(&Field, usize) -> String) {
        for (at, field) in self.fields.iter().enumerate() {
            let width = field.1.unsigned_abs().min(MAX_WIDTH);
            let mut text = text_of(field, width);
            if let Some((delimiter, ends_line)) = &self.delimiter {
                cell(out, &text, 0, false);
                out.extend((*ends_line || at + 1 < self.fields.len()).then_some(delimiter.as_str()));
                continue;
            }
            if width > 0 && text.chars().count() > width {
                text = text.chars().take(width - 1).chain(['+']).collect();
            }
            cell(out, &text, width, field.1 > 0);
            out.push(' ');
        }
        out.push('\n');
    }
}

/// Hands the chosen entries over as they arrive, as there may be millions.
fn each_entry(line: &Line, with_steps: bool, mut take: impl FnMut(&Entry)) -> Result<(), Stop> {
    let Some(mut filter) = terms::filter(line)? else { return Ok(()) };
    let (me, is_by_number) = (nix::unistd::getuid(), !filter.targets.is_empty());
    if filter.uids.is_empty() && !is_by_number && !me.is_root() && !line.has("allusers") {
        filter.uids.push(me.as_raw());
    }
    filter.with_steps = with_steps;
    let usual_start = if is_by_number { 0 } else { clock::moment("today").unwrap_or_default() };
    filter.ended_since_ms = Some(line.read("starttime", clock::moment)?.unwrap_or(usual_start));
    // The whole of the last second counts.
    filter.submitted_before_ms = line.read("endtime", clock::moment)?.map(|ms| ms + 1000);
    let (nodes, is_one_by_one) = (terms::nodes(line)?, line.has("array"));
    // Slurm chooses by the time since which a job could have started.
    let has_all = is_by_number || line.has("states");
    Ok(server::connect()?.list_in_parts(filter, |mut entries| {
        entries.retain(|it| {
            terms::is_on(it, &nodes) && (has_all || it.started_ms.is_some() || terms::is_eligible(it))
        });
        match is_one_by_one {
            true => server::one_by_one(entries).for_each(|entry| take(&entry)),
            false => entries.iter().for_each(&mut take),
        }
    })?)
}

pub fn main(line: Line) -> Ending {
    if line.has("helpformat") {
        output::raw(&String::from_iter(FIELDS.iter().map(|field| format!("{}\n", field.0))));
        return Ok(0);
    }
    if let Some(word) = line.operands.first() {
        return Err(Stop::Usage(format!("Unknown arguments: {word}")));
    }
    let (layout, unit, mut out) = (Layout::of(&line)?, line.read("units", unit)?, String::new());
    if !line.has("noheader") {
        layout.row(&mut out, |field, width| match layout.delimiter {
            None if width > 0 => format!("{:.width$}", field.0),
            _ => field.0.into(),
        });
        if layout.delimiter.is_none() {
            layout.row(&mut out, |_, width| "-".repeat(width));
        }
    }
    let has_steps = !line.has("allocations");
    let step_of = |word: &str| word.split_once('.').filter(|_| has_steps).map(|(_, step)| step.to_string());
    let mut named = line.each("jobs", |word| Ok((terms::target(word)?, step_of(word))))?;
    if named.iter().all(|(_, step)| step.is_none()) {
        named.clear();
    }
    let needs_steps = has_steps || layout.fields.iter().any(|field| field.0 == "DerivedExitCode");
    each_entry(&line, needs_steps, |entry| {
        for row in rows(entry, unit).filter(|row| (has_steps || row.is_task()) && row.is_among(&named)) {
            layout.row(&mut out, |field, _| field.2(&row));
        }
        if out.len() > PRINTED_AT_ONCE {
            output::raw(&std::mem::take(&mut out));
        }
    })?;
    output::raw(&out);
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(words: &str, entry: &Entry) -> String {
        let layout =
            Layout::of(&SYNTAX.read(words.split(' ').map(Into::into)).expect("read")).expect("fields");
        let mut out = String::new();
        rows(entry, None).for_each(|row| layout.row(&mut out, |field, _| field.2(&row)));
        out
    }

    #[test]
    fn the_use_of_a_task_is_on_one_line() {
        let entry = |is_allocation, steps| Entry {
            job: 5,
            state: State::Completed,
            started_ms: Some(1),
            peak_bytes: 2048,
            is_allocation,
            steps: Some((0..steps).map(|id| StepEntry { id, ..StepEntry::default() }).collect()),
            ..Entry::default()
        };
        let peaks = |entry| lines("-P -o jobid,maxrss", &entry);
        assert_eq!(peaks(entry(false, 1)), "5|\n5.batch|2K\n5.0|\n");
        assert_eq!(peaks(entry(true, 1)), "5|\n5.0|2K\n");
        assert_eq!(peaks(entry(true, 2)), "5|2K\n5.0|\n5.1|\n");
    }

    #[test]
    fn a_cancelled_job_and_its_script_have_a_line_each() {
        let (state, exit) = (State::Cancelled, Some(Exit::Signal(15)));
        let entry =
            Entry { job: 5, state, exit, cancelled_by: Some(0), started_ms: Some(1), ..Entry::default() };
        assert_eq!(lines("-P -b", &entry), "5|CANCELLED by 0|0:0\n5.batch|CANCELLED|0:15\n");
        assert_eq!(lines("-p --delimiter=; -o exit", &entry), "0:0;\n0:15;\n");
        assert_eq!(lines("-o jobid%-7,state", &entry), "5       CANCELLED+ \n5.batch  CANCELLED \n");
    }
}
