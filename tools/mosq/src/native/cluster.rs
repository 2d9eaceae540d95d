//! `mosq usage` and `mosq nodes`.

use super::list::past;
use crate::stop::{Ending, unexpected};
use crate::{clock, server};
use api::quantity;
use command_line::arguments::Common;
use command_line::output;
use queue_api::gpus::GpuUse;
use queue_api::{NodeEntry, QueueEntry, Request, Response, Sum};

#[derive(Debug, clap::Args)]
pub struct Usage {
    /// Count the jobs that have ended since then: 7d, 2027-01-01
    #[arg(long, value_name = "WHEN", value_parser = past, default_value = "30d")]
    since: u64,
    /// And until then
    #[arg(long, value_name = "WHEN", value_parser = past)]
    until: Option<u64>,
}

impl Usage {
    pub fn run(self, common: &Common) -> Ending {
        let request = Request::Usage(self.since, self.until.unwrap_or(i64::MAX.unsigned_abs()));
        let mut sums = match super::connect(common)?.call(&request)? {
            Response::Usage(sums) => sums,
            other => return Err(unexpected(&other).into()),
        };
        sums.sort_by_key(|sum| std::cmp::Reverse(sum.reserved_cpu_ms));
        let hours = |ms: u64| format!("{:.2}", ms as f64 / 3_600_000.0);
        let has_gpus = sums.iter().any(|sum| sum.reserved_gpu_ms > 0);
        let row = |sum: &Sum| {
            let mut cells = vec![
                sum.user.clone(),
                sum.account.clone().unwrap_or("-".into()),
                sum.tasks.to_string(),
                hours(sum.reserved_cpu_ms),
                hours(sum.cpu_ms),
                quantity::bytes_short(sum.peak_bytes),
            ];
            if has_gpus {
                let GpuUse { busy_ms, peak_bytes } = sum.gpu_use;
                cells.extend([hours(sum.reserved_gpu_ms), hours(busy_ms), quantity::bytes_short(peak_bytes)]);
            }
            cells
        };
        let mut headings = vec!["USER", "ACCOUNT", " TASKS", " CPU-HOURS RESERVED", " USED", " PEAK MEMORY"];
        if has_gpus {
            headings.extend([" GPU-HOURS RESERVED", " USED", " PEAK GPU MEMORY"]);
        }
        match common.json {
            true => output::json(&sums),
            false => output::raw(&output::table(&headings, &Vec::from_iter(sums.iter().map(row)))),
        }
        Ok(0)
    }
}

pub fn nodes(common: &Common) -> Ending {
    let overview = server::overview(&mut super::connect(common)?)?;
    if common.json {
        output::json(&overview);
        return Ok(0);
    }
    let or_dash = |text: String| if text.is_empty() { "-".into() } else { text };
    let queue = |queue: &QueueEntry| {
        vec![
            format!("{}{}", queue.name, if queue.is_default { " (default)" } else { "" }),
            queue.running.to_string(),
            queue.pending.to_string(),
            queue.default_time_secs.map_or("-".into(), clock::span),
            queue.max_time_secs.map_or("-".into(), clock::span),
            queue.priority.to_string(),
            or_dash(server::sorted_list(queue.nodes.iter().map(String::as_str))),
        ]
    };
    let node = |node: &NodeEntry| {
        let counted = node.counted.iter().map(|(name, (taken, all))| format!("{name} {taken}/{all}"));
        let state = match (node.is_up, node.is_draining) {
            (false, _) => "down",
            (true, true) if node.trouble.is_some() => "closed",
            (true, true) => "draining",
            (true, false) => "up",
        };
        vec![
            node.name.clone(),
            format!("{state}{}", if node.name == overview.server { ", serves the queue" } else { "" }),
            format!("{}/{}", node.cpus.0, node.cpus.1),
            format!("{}/{}", quantity::bytes_short(node.memory.0), quantity::bytes_short(node.memory.1)),
            or_dash(Vec::from_iter(counted).join(", ")),
            or_dash(node.classes.join(",")),
        ]
    };
    let headings = ["QUEUE", " RUNNING", " PENDING", " DEFAULT TIME", " MAX TIME", " PRIORITY", "NODES"];
    let queues = output::table(&headings, &Vec::from_iter(overview.queues.iter().map(queue)));
    let headings = ["NODE", "STATE", " CPUS", " MEMORY", "COUNTED", "CLASSES"];
    output::raw(&format!(
        "{queues}\n{}",
        output::table(&headings, &Vec::from_iter(overview.nodes.iter().map(node)))
    ));
    for node in overview.nodes.iter().filter(|node| node.is_up) {
        node.trouble
            .iter()
            .for_each(|why| output::line(&format!("{} is closed: {}", node.name, output::clean(why))));
    }
    output::raw(&super::gpus::table(&overview.nodes, |_| true));
    Ok(0)
}
