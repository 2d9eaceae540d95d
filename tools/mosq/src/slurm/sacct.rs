//! `sacct`: lists jobs with what they have used, also those that have ended.
//!
//! The queue keeps one record of a task. The line of its `.batch` step is made from that.

use super::columns::{MAX_WIDTH, cell};
use super::terms;
use crate::input::options::{Line, Syntax};
use crate::input::values;
use crate::stop::{Ending, Stop};
use crate::{clock, server};
use command_line::output;
use queue_api::variables::CLUSTER;
use queue_api::{Dialect, Entry, Exit, State};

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

/// One line: of a task, or of its script.
struct Row<'a> {
    entry: &'a Entry,
    is_step: bool,
    /// The letter of the unit of sizes, and its power of two.
    unit: Option<(char, u32)>,
}

impl Row<'_> {
    fn of_job(&self, text: impl ToString) -> String {
        if self.is_step { String::new() } else { text.to_string() }
    }

    fn of_step(&self, text: impl ToString) -> String {
        if self.is_step { text.to_string() } else { String::new() }
    }

    fn id(&self, id: String) -> String {
        id + &self.of_step(".batch")
    }

    fn size(&self, bytes: u64, usual: String) -> String {
        self.unit
            .map_or(usual, |(letter, shift)| format!("{:.2}{letter}", bytes as f64 / (1u64 << shift) as f64))
    }

    fn peak(&self) -> String {
        let bytes = self.entry.peak_bytes;
        self.of_step(self.size(bytes, format!("{}K", bytes >> 10)))
    }

    fn state(&self) -> String {
        let Entry { state, exit, cancelled_by, .. } = *self.entry;
        let is_killed = matches!((state, exit), (State::Timeout, _) | (State::Failed, Some(Exit::Signal(_))));
        match cancelled_by.filter(|_| state == State::Cancelled) {
            _ if self.is_step && is_killed => "CANCELLED".into(),
            Some(uid) if !self.is_step => format!("CANCELLED by {uid}"),
            _ => terms::state(state).0.into(),
        }
    }

    fn exit_code(&self) -> String {
        match self.entry.state {
            State::OutOfMemory => "0:125".into(),
            State::Cancelled | State::Timeout if !self.is_step => terms::exit_code(None),
            _ => terms::exit_code(self.entry.exit),
        }
    }

    fn submitted(&self) -> String {
        terms::time(self.entry.started_ms.filter(|_| self.is_step).or(Some(self.entry.submitted_ms)), "")
    }

    fn secs(&self) -> u64 {
        self.entry.elapsed_ms / 1000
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
    ("AllocCPUS", 10, |row| row.entry.cpus.to_string()),
    ("AllocNodes", 10, |row| row.entry.shares.len().to_string()),
    ("AllocTRES", 10, |row| row.entry.started_ms.map(|_| terms::resources(row.entry)).unwrap_or_default()),
    ("AveCPU", 10, |row| row.of_step(clock::full_span(row.entry.cpu_ms / 1000))),
    ("AveRSS", 10, |_| String::new()),
    ("Cluster", 10, |_| CLUSTER.into()),
    ("Comment", 14, |row| row.of_job(row.entry.comment.as_deref().unwrap_or_default())),
    ("CPUTime", 10, |row| clock::full_span(row.secs() * u64::from(row.entry.cpus))),
    ("CPUTimeRAW", 10, |row| (row.secs() * u64::from(row.entry.cpus)).to_string()),
    ("DerivedExitCode", 15, |row| row.of_job("0:0")),
    ("Elapsed", 10, |row| clock::full_span(row.secs())),
    ("ElapsedRaw", 10, |row| row.secs().to_string()),
    ("Eligible", 19, |row| if terms::is_eligible(row.entry) { row.submitted() } else { "Unknown".into() }),
    ("End", 19, |row| terms::time(row.entry.ended_ms, "Unknown")),
    ("ExitCode", 8, |row| row.exit_code()),
    ("JobID", -12, |row| row.id(server::id_of(row.entry))),
    ("JobIDRaw", -12, |row| row.id(row.entry.number.to_string())),
    ("JobName", 10, |row| if row.is_step { "batch".into() } else { row.entry.name.clone() }),
    ("MaxDiskRead", 12, |_| String::new()),
    ("MaxDiskWrite", 12, |_| String::new()),
    ("MaxRSS", 10, |row| row.peak()),
    ("MaxVMSize", 10, |_| String::new()),
    ("NCPUS", 10, |row| row.entry.cpus.to_string()),
    ("NNodes", 8, |row| row.entry.nodes.to_string()),
    ("NodeList", 15, |row| {
        if row.entry.shares.is_empty() { "None assigned".into() } else { server::nodes_of(row.entry) }
    }),
    ("NTasks", 8, |row| row.of_step(1)),
    ("Partition", 10, |row| row.of_job(&row.entry.queue)),
    ("QOS", 10, |row| row.of_job("normal")),
    ("Reason", 22, |row| row.of_job(terms::reason(row.entry))),
    ("ReqCPUS", 8, |row| row.entry.cpus.to_string()),
    ("ReqMem", 10, |row| {
        let bytes = server::memory_of(row.entry);
        row.of_job(row.size(bytes, terms::size(bytes)))
    }),
    ("ReqNodes", 8, |row| row.entry.nodes.to_string()),
    ("ReqTRES", 10, |row| row.of_job(terms::resources(row.entry))),
    ("Restarts", 8, |row| row.of_job(row.entry.restarts)),
    ("Start", 19, |row| terms::time(row.entry.started_ms, "Unknown")),
    ("State", 10, |row| row.state()),
    ("Submit", 19, |row| row.submitted()),
    ("Timelimit", 10, |row| row.of_job(row.entry.time_secs.map_or("UNLIMITED".into(), clock::full_span))),
    ("TimelimitRaw", 12, |row| {
        row.of_job(row.entry.time_secs.map_or("UNLIMITED".into(), |secs| secs.div_ceil(60).to_string()))
    }),
    ("TotalCPU", 10, |row| cpu_time(row.entry.cpu_ms)),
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

fn entries(line: &Line) -> Result<Vec<Entry>, Stop> {
    let Some(mut filter) = terms::filter(line)? else { return Ok(Vec::new()) };
    let (me, is_by_number) = (nix::unistd::getuid(), !filter.targets.is_empty());
    if filter.uids.is_empty() && !is_by_number && !me.is_root() && !line.has("allusers") {
        filter.uids.push(me.as_raw());
    }
    let usual_start = if is_by_number { 0 } else { clock::moment("today").unwrap_or_default() };
    filter.ended_since_ms = Some(line.read("starttime", clock::moment)?.unwrap_or(usual_start));
    // The whole of the last second counts.
    filter.submitted_before_ms = line.read("endtime", clock::moment)?.map(|ms| ms + 1000);
    let (mut entries, nodes) = (server::list(&mut server::connect()?, filter)?, terms::nodes(line)?);
    let has_all = is_by_number || line.has("states");
    entries.retain(|it| {
        terms::is_on(it, &nodes) && (has_all || it.state != State::Pending || terms::is_eligible(it))
    });
    Ok(if line.has("array") { server::one_by_one(entries).collect() } else { entries })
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
    for entry in &entries(&line)? {
        layout.row(&mut out, |field, _| field.2(&Row { entry, is_step: false, unit }));
        if has_steps && entry.started_ms.is_some() {
            layout.row(&mut out, |field, _| field.2(&Row { entry, is_step: true, unit }));
        }
    }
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
        for is_step in [false, true] {
            layout.row(&mut out, |field, _| field.2(&Row { entry, is_step, unit: None }));
        }
        out
    }

    #[test]
    fn a_cancelled_job_and_its_script_have_a_line_each() {
        let (state, exit) = (State::Cancelled, Some(Exit::Signal(15)));
        let entry = Entry { job: 5, state, exit, cancelled_by: Some(0), ..Entry::default() };
        assert_eq!(lines("-P -b", &entry), "5|CANCELLED by 0|0:0\n5.batch|CANCELLED|0:15\n");
        assert_eq!(lines("-p --delimiter=; -o exit", &entry), "0:0;\n0:15;\n");
        assert_eq!(lines("-o jobid%-7,state", &entry), "5       CANCELLED+ \n5.batch  CANCELLED \n");
    }
}
