//! `mosq list`.

use crate::input::values;
use crate::stop::Ending;
use crate::{clock, server, words};
use api::quantity;
use command_line::arguments::Common;
use command_line::output::{self, Row};
use queue_api::{Entry, Filter, Memory, State, Target};

const HEADINGS: [&str; 10] =
    ["JOB", "NAME", "USER", "QUEUE", "STATE", " CPUS", " MEMORY", " TIME", " LIMIT", "WHERE"];
const DAY_MS: u64 = 86_400_000;

#[derive(Debug, clap::Args)]
pub struct List {
    /// Also the jobs that have ended in the last day
    #[arg(short, long)]
    all: bool,
    /// Also the jobs that have ended since then: 2h, 2027-01-31
    #[arg(long, value_name = "WHEN", value_parser = past)]
    since: Option<u64>,
    /// Only those of these users
    #[arg(short, long, value_delimiter = ',', value_parser = values::user)]
    user: Vec<u32>,
    /// Only those of this name
    #[arg(short = 'J', long)]
    name: Vec<String>,
    /// Only those in these queues
    #[arg(short, long, value_delimiter = ',')]
    queue: Vec<String>,
    /// Only those of these accounts
    #[arg(short = 'A', long, value_delimiter = ',')]
    account: Vec<String>,
    /// Only those in these states: pending, running, parked, completed, failed, cancelled, timeout, out_of_memory, node_fail
    #[arg(short, long, value_delimiter = ',', value_parser = state)]
    state: Vec<State>,
    /// Only these jobs, also if they have ended
    #[arg(value_name = "JOB")]
    targets: Vec<Target>,
}

/// Reads a point in time, or how long ago it was.
pub fn past(text: &str) -> Result<u64, String> {
    let ago = |span: std::time::Duration| clock::now_ms().saturating_sub(span.as_millis() as u64);
    clock::moment(text).or_else(|why| quantity::duration(text).map(ago).map_err(|_| why))
}

fn state(text: &str) -> Result<State, String> {
    let found = words::STATES.iter().find(|(_, name)| name.eq_ignore_ascii_case(text));
    let hint = || api::spelling::hint(text, words::STATES.map(|(_, name)| name));
    found.map(|(state, _)| *state).ok_or_else(|| format!("there is no such state{}", hint()))
}

impl List {
    pub fn run(self, common: &Common) -> Ending {
        let of_a_day = self.all || self.state.iter().any(|state| state.has_ended());
        let since = self.since.or((!self.targets.is_empty()).then_some(0));
        let filter = Filter {
            ended_since_ms: since.or(of_a_day.then(|| clock::now_ms().saturating_sub(DAY_MS))),
            targets: self.targets,
            uids: self.user,
            names: self.name,
            queues: self.queue,
            accounts: self.account,
            states: self.state,
            with_steps: common.json,
            ..Filter::default()
        };
        let mut client = super::connect(common)?;
        if common.json {
            output::json(&server::list(&mut client, filter)?);
        } else {
            let mut rows = client.list_as(filter, |entry| (entry.order(), row(&entry)))?;
            rows.sort_by_key(|(order, _)| *order);
            output::raw(&output::table_of(&HEADINGS, &Vec::from_iter(rows.into_iter().map(|(_, row)| row))));
        }
        Ok(0)
    }
}

/// The entries under their headings.
pub fn table(entries: &[Entry]) -> String {
    output::table_of(&HEADINGS, &Vec::from_iter(entries.iter().map(row)))
}

fn row(entry: &Entry) -> Row {
    let place = match (entry.reason, entry.exit) {
        (Some(reason), _) if !entry.state.has_ended() => format!("waits for {}", words::reason(reason).0),
        _ if entry.is_saved => "saved on disk".into(),
        (_, Some(exit)) if exit.status() != 0 => {
            format!("{}, {}", server::nodes_of(entry), words::exit(exit))
        }
        _ if entry.shares.is_empty() => "-".into(),
        _ => server::nodes_of(entry),
    };
    let memory = match entry.memory {
        None => "-".into(),
        Some(Memory::PerNode(0)) => "all".into(),
        Some(_) => quantity::bytes_short(server::memory_of(entry)),
    };
    Row::new(&[
        &server::id_of(entry),
        &entry.name,
        &entry.user,
        &entry.queue,
        words::state(entry.state),
        &entry.cpus.to_string(),
        &memory,
        &entry.started_ms.map_or("-".into(), |_| clock::span(entry.elapsed_ms / 1000)),
        &entry.time_secs.map_or("-".into(), clock::span),
        &place,
    ])
}
