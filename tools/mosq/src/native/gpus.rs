//! What `mosq nodes` and `mosq show` print of GPUs.

use api::quantity;
use command_line::output;
use queue_api::gpus::{GpuEntry, GpuUse};
use queue_api::{Entry, NodeEntry};

/// An empty line and a table of the chosen GPUs, or nothing if there are none.
pub fn table(nodes: &[NodeEntry], is_chosen: impl Fn(&GpuEntry) -> bool) -> String {
    let all = nodes.iter().flat_map(|node| node.gpus.iter().map(move |gpu| (node, gpu)));
    let rows = Vec::from_iter(all.filter(|(_, gpu)| is_chosen(gpu)).map(|(node, gpu)| gpu.cells(node)));
    if rows.is_empty() { String::new() } else { format!("\n{}", output::table(&GpuEntry::HEADINGS, &rows)) }
}

/// What a task that has ended has used of its GPUs.
pub fn past_use(entry: &Entry) -> Option<String> {
    let GpuUse { busy_ms, peak_bytes } = entry.gpu_use;
    let (time, memory) = (quantity::millis(busy_ms as f64), quantity::bytes(peak_bytes));
    let has_run = entry.state.has_ended() && entry.gpus > 0 && !entry.shares.is_empty();
    has_run.then(|| format!("{time} of computing, {memory} of GPU memory at most"))
}
