//! One node's metrics in Prometheus' text format. They name no user, job or process.

use api::NodeInfo;
use api::events::Event;
use api::traffic::Traffic;
use queue_api::gpus::GpuEntry;
use queue_api::services::{Listing, ServiceEntry};
use queue_api::{NodeEntry, Overview};
use std::collections::BTreeMap;
use std::fmt::Write;

/// The upper bounds of the histograms' buckets, seconds.
const BUCKETS: [f64; 12] = [0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 20.0, 60.0];
/// The values of labels. Each series is there from the start, so that a rate shows its first step.
const CAUSES: [&str; 6] = ["balancer", "user", "retreat", "expel", "placement", "checkpoint"];
const ENDS: [&str; 5] = ["done", "failed", "killed", "lost", "ended"];

/// What the metrics tell of a node.
#[derive(Debug, Clone, Default)]
pub struct Figures {
    /// The node itself.
    pub own: NodeInfo,
    /// All nodes that it knows.
    pub nodes: Vec<NodeInfo>,
    /// Number of jobs whose home it is.
    pub jobs: usize,
    /// Number of their processes.
    pub processes: usize,
    /// Number of their moves that are under way.
    pub moving: usize,
    /// The sums of its events.
    pub tally: Tally,
}

#[derive(Debug, Clone, Default)]
struct Histogram {
    at_most: [u64; BUCKETS.len()],
    count: u64,
    sum_secs: f64,
}

impl Histogram {
    fn add(&mut self, ms: f64) {
        let secs = ms / 1000.0;
        self.at_most.iter_mut().zip(BUCKETS).for_each(|(count, bound)| *count += u64::from(secs <= bound));
        self.count += 1;
        self.sum_secs += secs;
    }

    fn samples(&self) -> Vec<(String, f64)> {
        let bounds = BUCKETS.iter().map(f64::to_string).chain(["+Inf".into()]);
        let buckets = bounds.zip(self.at_most.into_iter().chain([self.count]));
        let buckets = buckets.map(|(bound, count)| (format!("_bucket{{le=\"{bound}\"}}"), count as f64));
        buckets.chain([("_sum".into(), self.sum_secs), ("_count".into(), self.count as f64)]).collect()
    }
}

/// The sums of a node's events since the daemon's start.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// Moves, by cause and outcome.
    moves: BTreeMap<(String, String), u64>,
    /// Jobs that have ended, by state.
    ends: BTreeMap<String, u64>,
    started: u64,
    lost: u64,
    bytes: u64,
    wire_bytes: u64,
    freezes: Histogram,
    durations: Histogram,
}

impl Tally {
    /// Adds an event.
    pub fn count(&mut self, event: &Event) {
        match (event.event.as_str(), &event.job, &event.migration) {
            ("job_started", ..) => self.started += 1,
            ("job_ended", Some(job), _) => *self.ends.entry(job.state.clone()).or_default() += 1,
            ("process_lost", ..) => self.lost += 1,
            (kind, _, Some(migration)) => {
                *self.moves.entry((migration.cause.clone(), migration.phase.clone())).or_default() += 1;
                if kind == "moved" {
                    self.bytes += migration.bytes;
                    self.wire_bytes += migration.wire_bytes;
                    self.freezes.add(migration.freeze_ms);
                    self.durations.add(migration.total_ms);
                }
            }
            _ => {}
        }
    }
}

/// Writes one metric. Each sample has the text that follows the name, and its value.
fn family(
    text: &mut String,
    name: &str,
    kind: &str,
    help: &str,
    samples: impl IntoIterator<Item = (String, f64)>,
) {
    let _ = writeln!(text, "# HELP migd_{name} {help}\n# TYPE migd_{name} {kind}");
    for (rest, value) in samples {
        let _ = writeln!(text, "migd_{name}{rest} {value}");
    }
}

fn labelled(label: &str, value: &str, number: f64) -> (String, f64) {
    sample(&[(label, value)], number)
}

fn sample(labels: &[(&str, &str)], number: f64) -> (String, f64) {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    let labels = labels.iter().map(|(label, value)| format!("{label}=\"{}\"", escaped(value)));
    (format!("{{{}}}", Vec::from_iter(labels).join(",")), number)
}

/// The metrics as Prometheus reads them.
pub fn text(figures: &Figures) -> String {
    let mut text = String::new();
    let version = [labelled("version", env!("CARGO_PKG_VERSION"), 1.0)];
    family(&mut text, "build_info", "gauge", "The daemon's version.", version);
    gauges(&mut text, figures);
    counters(&mut text, &figures.tally);
    text
}

fn gauges(text: &mut String, figures: &Figures) {
    let own = &figures.own;
    for (name, help, value) in [
        ("load", "Runnable threads for each CPU of standard speed.", own.load),
        ("cpus", "CPUs that the node may use.", own.cpus),
        ("cpu_use_ratio", "The share of these CPUs that is used.", own.cpu_pct / 100.0),
        ("speed", "The node's speed; 10000 is the standard node.", own.speed.into()),
        ("memory_bytes", "The node's memory.", own.mem_total_bytes as f64),
        ("memory_available_bytes", "Memory that is available.", own.mem_available_bytes as f64),
        ("guest_memory_bytes", "Resident memory of the guests.", own.guest_mem_bytes as f64),
        ("guests", "Subtrees of other homes that run here.", own.guests_in.into()),
        ("jobs", "Jobs whose home is this node.", figures.jobs as f64),
        ("processes", "Processes of these jobs.", figures.processes as f64),
        ("processes_away", "Processes of these jobs that run on other nodes.", own.guests_out.into()),
        ("migrations_in_flight", "Moves of these jobs that are under way.", figures.moving as f64),
    ] {
        family(text, name, "gauge", help, [(String::new(), value)]);
    }
    let count = |state| figures.nodes.iter().filter(|node| node.state == state).count() as f64;
    let nodes = ["up", "suspect", "down"].map(|state| labelled("state", state, count(state)));
    family(text, "nodes", "gauge", "Nodes of the cluster, as this one sees them.", nodes);
    let switches = [
        ("block", own.blocked),
        ("stay", own.stay),
        ("lstay", own.lstay),
        ("quiet", own.quiet),
        ("drain", own.draining),
    ];
    let switches = switches.map(|(name, on)| labelled("switch", name, u8::from(on).into()));
    family(text, "switch", "gauge", "Whether a switch of mosctl is on.", switches);
}

fn counters(text: &mut String, tally: &Tally) {
    for (name, help, value) in [
        ("jobs_started_total", "Jobs that were started here.", tally.started),
        ("processes_lost_total", "Subtrees that were lost with their host or shepherd.", tally.lost),
        ("migration_memory_bytes_total", "Memory that moves have carried.", tally.bytes),
        ("migration_wire_bytes_total", "Bytes that moves have sent over the network.", tally.wire_bytes),
    ] {
        family(text, name, "counter", help, [(String::new(), value as f64)]);
    }
    let ends =
        ENDS.map(|state| labelled("state", state, tally.ends.get(state).map_or(0.0, |count| *count as f64)));
    family(text, "jobs_ended_total", "counter", "Jobs that have ended.", ends);
    let moves = CAUSES.into_iter().flat_map(|cause| {
        ["done", "failed"].map(|outcome| {
            let count = tally.moves.get(&(cause.into(), outcome.into())).copied().unwrap_or(0);
            sample(&[("cause", cause), ("outcome", outcome)], count as f64)
        })
    });
    family(text, "migrations_total", "counter", "Moves of this home's processes.", moves);
    let help = "Time in which a process that moved stood still.";
    family(text, "migration_freeze_seconds", "histogram", help, tally.freezes.samples());
    family(
        text,
        "migration_duration_seconds",
        "histogram",
        "Time of a whole move.",
        tally.durations.samples(),
    );
}

/// Adds the metrics of the batch queue, which are the whole cluster's. `None`: its server does not answer.
pub(crate) fn add_queue(text: &mut String, overview: Option<&Overview>) {
    let is_up = [(String::new(), u8::from(overview.is_some()).into())];
    family(text, "queue_up", "gauge", "Whether the queue's server answers this node.", is_up);
    let Some(Overview { queues, nodes, .. }) = overview else { return };
    let tasks = queues.iter().flat_map(|queue| {
        [("pending", queue.pending), ("running", queue.running)]
            .map(|(state, count)| sample(&[("queue", &queue.name), ("state", state)], count as f64))
    });
    family(text, "queue_tasks", "gauge", "Tasks that wait or run.", tasks);
    let mut of_nodes = |name, help, value: fn(&NodeEntry) -> f64| {
        family(text, name, "gauge", help, nodes.iter().map(|node| labelled("node", &node.name, value(node))));
    };
    of_nodes("queue_node_available", "Whether a node takes jobs.", |node| {
        u8::from(node.is_up && !node.is_draining).into()
    });
    of_nodes("queue_cpus", "CPUs that a node offers.", |node| node.cpus.1.into());
    of_nodes("queue_cpus_reserved", "CPUs that are reserved.", |node| node.cpus.0.into());
    of_nodes("queue_memory_bytes", "Memory that a node offers.", |node| node.memory.1 as f64);
    of_nodes("queue_memory_reserved_bytes", "Memory that is reserved.", |node| node.memory.0 as f64);
    let mut of_counted = |name, help, value: fn((u32, u32)) -> u32| {
        let samples = nodes.iter().flat_map(|node| {
            node.counted
                .iter()
                .map(|(kind, pair)| sample(&[("node", &node.name), ("resource", kind)], value(*pair).into()))
        });
        family(text, name, "gauge", help, samples);
    };
    of_counted("queue_resources", "Counted resources that a node offers.", |(_, all)| all);
    of_counted("queue_resources_reserved", "Counted resources that are reserved.", |(reserved, _)| reserved);
    add_gpus(text, nodes);
}

/// Adds the GPUs of the nodes that are up. A figure that a driver does not report has no sample.
fn add_gpus(text: &mut String, nodes: &[NodeEntry]) {
    let mut of_gpus = |name, help, value: fn(&GpuEntry) -> Option<f64>| {
        let of_gpu = |node: &NodeEntry, gpu: &GpuEntry| {
            let (id, number) = (&gpu.id, gpu.id.number.to_string());
            Some(sample(
                &[("node", &node.name), ("gpu", &number), ("type", &id.kind), ("uuid", &id.uuid)],
                value(gpu)?,
            ))
        };
        let up = nodes.iter().filter(|node| node.is_up);
        family(
            text,
            name,
            "gauge",
            help,
            up.flat_map(|node| node.gpus.iter().filter_map(|gpu| of_gpu(node, gpu))),
        );
    };
    of_gpus("queue_gpu_healthy", "Whether a GPU is in service.", |gpu| Some(gpu.fault.is_none().into()));
    of_gpus("queue_gpu_reserved", "Whether a job holds a GPU.", |gpu| Some(gpu.task.is_some().into()));
    of_gpus("queue_gpu_busy_ratio", "The part of the time in which a GPU computes.", |gpu| {
        Some(f64::from(gpu.busy_percent?) / 100.0)
    });
    of_gpus("queue_gpu_memory_bytes", "The memory of a GPU.", |gpu| Some(gpu.memory?.1 as f64));
    of_gpus("queue_gpu_memory_used_bytes", "The memory of a GPU that is in use.", |gpu| {
        Some(gpu.memory?.0 as f64)
    });
}

/// Adds the cluster's services, the requests of this node's proxy, and the flows of this home's jobs.
pub(crate) fn add_network(
    text: &mut String,
    listing: &Listing,
    requests: &BTreeMap<String, (u64, u64)>,
    traffic: &Traffic,
) {
    let mut of_services = |name, help, value: fn(&ServiceEntry) -> u32| {
        family(
            text,
            name,
            "gauge",
            help,
            listing.services.iter().map(|one| labelled("service", &one.name, value(one).into())),
        );
    };
    of_services("service_copies_wanted", "Copies that a service is to have.", |one| one.wanted);
    of_services("service_copies_healthy", "Copies that get requests.", ServiceEntry::healthy);
    of_services("service_restarts", "Restarts of its present copies.", |one| {
        one.copies.iter().map(|copy| copy.restarts).sum()
    });
    let of_requests = |value: fn(&(u64, u64)) -> u64| {
        requests.iter().map(move |(name, counts)| labelled("service", name, value(counts) as f64))
    };
    let help = "Requests of HTTP, and other connections, that this node has taken.";
    family(text, "route_requests_total", "counter", help, of_requests(|(all, _)| *all));
    family(
        text,
        "route_requests_waiting",
        "gauge",
        "Those that wait for a copy with room.",
        of_requests(|(_, waiting)| *waiting),
    );
    let mut sums = BTreeMap::<&str, [u64; 3]>::from([("tcp", [0; 3])]);
    for flow in &traffic.flows {
        let [count, sent, received] = sums.entry(&flow.protocol).or_default();
        (*count, *sent, *received) =
            (*count + 1, *sent + flow.sent_bytes_per_sec, *received + flow.received_bytes_per_sec);
    }
    for (at, (name, help)) in [
        ("flows", "Connections of this home's jobs."),
        ("flows_sent_bytes_per_second", "The rate at which they send."),
        ("flows_received_bytes_per_second", "The rate at which they receive."),
    ]
    .into_iter()
    .enumerate()
    {
        family(
            text,
            name,
            "gauge",
            help,
            sums.iter().map(|(protocol, sum)| labelled("protocol", protocol, sum[at] as f64)),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::MigrationInfo;

    #[test]
    fn moves_are_counted_and_only_those_that_were_done_are_timed() {
        let mut figures = Figures::default();
        for (event, phase, freeze_ms) in
            [("moved", "done", 4.0), ("moved", "done", 1e5), ("move_failed", "failed", 0.0)]
        {
            let migration =
                MigrationInfo { phase: phase.into(), cause: "user".into(), freeze_ms, ..Default::default() };
            figures.tally.count(&Event {
                event: event.into(),
                migration: Some(migration),
                ..Event::default()
            });
        }
        let text = text(&figures);
        for wanted in [
            r#"migd_migrations_total{cause="user",outcome="done"} 2"#,
            r#"migd_migrations_total{cause="user",outcome="failed"} 1"#,
            r#"migd_migration_freeze_seconds_bucket{le="0.002"} 0"#,
            r#"migd_migration_freeze_seconds_bucket{le="60"} 1"#,
            r#"migd_migration_freeze_seconds_bucket{le="+Inf"} 2"#,
            "migd_migration_freeze_seconds_sum 100.004",
        ] {
            assert!(text.lines().any(|line| line == wanted), "{wanted} is missing:\n{text}");
        }
    }

    #[test]
    fn a_queues_name_cannot_break_a_line() {
        let queue = queue_api::QueueEntry { name: "a\"b\\\n".into(), pending: 3, ..Default::default() };
        let mut text = String::new();
        add_queue(&mut text, Some(&Overview { queues: vec![queue], ..Overview::default() }));
        assert!(text.contains(r#"migd_queue_tasks{queue="a\"b\\\n",state="pending"} 3"#), "{text}");
    }

    #[test]
    fn the_dashboard_asks_only_for_metrics_that_exist() {
        let dashboard: serde_json::Value =
            serde_json::from_str(include_str!("../grafana.json")).expect("JSON");
        let mut text = text(&Figures::default());
        let overview = Overview {
            queues: vec![Default::default()],
            nodes: vec![Default::default()],
            ..Overview::default()
        };
        add_queue(&mut text, Some(&overview));
        let panels = dashboard["panels"].as_array().expect("panels");
        let queries = panels.iter().flat_map(|panel| panel["targets"].as_array().expect("targets"));
        let words = queries.flat_map(|query| {
            query["expr"].as_str().expect("a query").split(|c: char| !c.is_alphanumeric() && c != '_')
        });
        let names: Vec<&str> = words.filter(|word| word.starts_with("migd_")).collect();
        assert!(names.len() > 10, "{names:?}");
        for name in names {
            assert!(text.lines().any(|line| line.split(['{', ' ']).next() == Some(name)), "{name}");
        }
    }
}
