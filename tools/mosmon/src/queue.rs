//! The batch queue as the monitor shows it: how it is asked, and its lines as text.

use api::{ApiError, ErrorKind};
use command_line::arguments::Socket;
use command_line::output;
use command_line::quantity::bytes_short;
use queue_api::gpus::GpuEntry;
use queue_api::{Entry, Filter, NodeEntry, Opening, Overview, Request, Response, State, client, frame};
use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// The most lines of jobs.
const MOST: u32 = 500;
/// How long the server may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// The headings of [`node_row`] and [`job_row`]. Those that begin with a blank are of figures.
pub const NODE_HEADINGS: [&str; 5] = ["NODE", "STATE", " CPUS", " MEMORY", "COUNTED"];
pub const JOB_HEADINGS: [&str; 8] =
    ["JOB", "NAME", "USER", "QUEUE", "STATE", " CPUS", " TIME", "NODES, OR WHY IT WAITS"];

/// The queue at one moment.
#[derive(Debug, Default)]
pub struct View {
    /// The queues and the nodes.
    pub overview: Overview,
    /// The first tasks that run, then the first that wait.
    pub entries: Vec<Entry>,
    /// The Unix time in ms.
    pub now_ms: u64,
}

/// Connects to the queue's server, which is not started for that. The error is of the kind `Usage` if there is none.
pub fn connect(socket: &Socket) -> Result<UnixStream, ApiError> {
    let server = client::open(socket.socket.as_deref(), &Opening::ServerIfUsed)?;
    server.set_read_timeout(Some(ANSWER_LIMIT)).map_err(lost)?;
    Ok(server)
}

fn lost(error: io::Error) -> ApiError {
    let why = match error.kind() {
        io::ErrorKind::WouldBlock => format!("it has been silent for {} s", ANSWER_LIMIT.as_secs()),
        io::ErrorKind::UnexpectedEof => "the connection has ended".into(),
        _ => error.to_string(),
    };
    output::error(ErrorKind::NodeDown, "the queue cannot be shown", &why, "see `mosctl nodes`, and try again")
}

impl View {
    /// Asks the server.
    pub fn ask(server: &UnixStream) -> Result<View, ApiError> {
        for request in [Request::Overview, Request::List(Filter { most: Some(MOST), ..Filter::default() })] {
            frame::write(server, &request).map_err(lost)?;
        }
        let (mut overview, mut entries) = (Overview::default(), Vec::new());
        loop {
            match frame::read(server).map_err(lost)? {
                Response::Overview(told) => overview = told,
                Response::Entries(part) => entries.extend(part),
                Response::Error(error) => return Err(error),
                _ => break,
            }
        }
        entries.sort_by_key(|entry| (entry.state != State::Running, entry.order()));
        let now_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64);
        Ok(View { overview, entries, now_ms })
    }

    /// The tasks of each queue, in words.
    pub fn sums(&self) -> String {
        let queues = self.overview.queues.iter();
        let sums =
            queues.map(|one| format!("{}: {} running, {} waiting", one.name, one.running, one.pending));
        let cut = (self.entries.len() >= MOST as usize).then(|| format!("the first {MOST} lines"));
        output::clean(&Vec::from_iter(sums.chain(cut)).join(" · "))
    }

    /// What is reserved on each node.
    pub fn nodes(&self) -> Vec<Vec<String>> {
        self.overview.nodes.iter().map(|node| node_row(node, &self.overview.server)).collect()
    }

    /// The GPUs of the nodes from this one on.
    pub fn gpus(&self, first_node: usize) -> Vec<Vec<String>> {
        let nodes = self.overview.nodes.iter().skip(first_node);
        nodes.flat_map(|node| node.gpus.iter().map(|gpu| gpu.cells(node))).collect()
    }

    /// The lines of jobs that contain this text.
    pub fn jobs(&self, filter: &str) -> Vec<Vec<String>> {
        let wanted = filter.to_lowercase();
        let rows = self.entries.iter().map(|entry| job_row(entry, self.now_ms));
        rows.filter(|row| row.iter().any(|cell| cell.to_lowercase().contains(&wanted))).collect()
    }

    /// All of it as text.
    pub fn text(&self) -> String {
        let nodes = output::table(&NODE_HEADINGS, &self.nodes());
        let gpus = self.gpus(0);
        let gpus =
            if gpus.is_empty() { String::new() } else { output::table(&GpuEntry::HEADINGS, &gpus) + "\n" };
        format!("{}\n\n{nodes}\n{gpus}{}", self.sums(), output::table(&JOB_HEADINGS, &self.jobs("")))
    }
}

fn node_row(node: &NodeEntry, server: &str) -> Vec<String> {
    let state = match (node.is_up, node.is_draining) {
        (false, _) => "down",
        (true, true) => "draining",
        (true, false) => "up",
    };
    let counted = node.counted.iter().map(|(name, (reserved, all))| format!("{name} {reserved}/{all}"));
    vec![
        node.name.clone(),
        format!("{state}{}", if node.name == server { ", serves" } else { "" }),
        format!("{}/{}", node.cpus.0, node.cpus.1),
        format!("{}/{}", bytes_short(node.memory.0), bytes_short(node.memory.1)),
        Vec::from_iter(counted).join(", "),
    ]
}

fn job_row(entry: &Entry, now_ms: u64) -> Vec<String> {
    let place = match entry.reason {
        Some(reason) => word(serde_json::json!(reason)),
        None => api::node_list::compress(entry.shares.iter().map(|share| share.node.as_str())),
    };
    let start =
        entry.expected_ms.map(|at_ms| format!("should start in {}", span(at_ms.saturating_sub(now_ms))));
    vec![
        entry.target().to_string(),
        entry.name.clone(),
        entry.user.clone(),
        entry.queue.clone(),
        word(serde_json::json!(entry.state)),
        entry.cpus.to_string(),
        entry.started_ms.map_or("-".into(), |_| span(entry.elapsed_ms)),
        Vec::from_iter([place].into_iter().chain(start).chain(entry.note.clone())).join(" · "),
    ]
}

/// A state or a reason, from its name in JSON.
fn word(name: serde_json::Value) -> String {
    name.as_str().unwrap_or_default().replace('_', " ")
}

/// A time span as `2:01:05`.
fn span(ms: u64) -> String {
    let secs = ms / 1000;
    format!("{}:{:02}:{:02}", secs / 3600, secs / 60 % 60, secs % 60)
}
