//! States, reasons, times and sizes as Slurm's commands write and read them.

use crate::clock;
use crate::input::options::Line;
use crate::input::values;
use crate::stop::Stop;
use queue_api::gpus::GPU;
use queue_api::{Entry, Exit, Filter, Memory, NodeEntry, QueueEntry, Reason, State, Target};
use std::collections::BTreeMap;

/// How long a job that has ended stays in `squeue -t all` and `scontrol show job`, s.
pub const MIN_JOB_AGE: u64 = 300;

const STATES: [(State, &str, &str); 9] = [
    (State::Pending, "PENDING", "PD"),
    (State::Running, "RUNNING", "R"),
    (State::Parked, "SUSPENDED", "S"),
    (State::Completed, "COMPLETED", "CD"),
    (State::Failed, "FAILED", "F"),
    (State::Cancelled, "CANCELLED", "CA"),
    (State::Timeout, "TIMEOUT", "TO"),
    (State::OutOfMemory, "OUT_OF_MEMORY", "OOM"),
    (State::NodeFail, "NODE_FAIL", "NF"),
];
/// States that scripts ask for, and that no job has here.
const UNUSED_STATES: &str = "BOOT_FAIL BF COMPLETING CG CONFIGURING CF DEADLINE DL PREEMPTED PR REQUEUED RQ REQUEUE_FED RF \
    REQUEUE_HOLD RH RESIZING RS RESV_DEL_HOLD RD REVOKED RV SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST";

/// A state's name and its code.
pub fn state(state: State) -> (&'static str, &'static str) {
    STATES.iter().find(|(own, ..)| *own == state).map_or(("", ""), |(_, name, code)| (name, code))
}

fn states(word: &str) -> Result<Vec<State>, String> {
    let word = word.to_ascii_uppercase();
    let chosen = STATES.iter().filter(|(_, name, code)| ["ALL", name, code].contains(&&*word));
    let chosen = Vec::from_iter(chosen.map(|(state, ..)| *state));
    let is_known = !chosen.is_empty() || UNUSED_STATES.split(' ').any(|unused| unused == word);
    if is_known { Ok(chosen) } else { Err(format!("Invalid job state specified: {word}")) }
}

/// Reads `12`, `12_3` or `12_[1-5]`. A step behind a dot is left out.
pub fn target(word: &str) -> Result<Target, String> {
    let job = word.split_once('.').map_or(word, |(job, _)| job);
    job.trim_end_matches("_*").parse().map_err(|_| format!("Invalid job id {}", api::shortened(word)))
}

/// What the options `jobs`, `user`, `me`, `name`, `partition`, `account` and `states` choose. Absent: no job can fit.
pub fn filter(line: &Line) -> Result<Option<Filter>, Stop> {
    line.each("clusters", super::job::cluster)?;
    let mut filter = Filter {
        targets: line.each("jobs", target)?,
        uids: line.each("user", values::user)?,
        names: line.words("name"),
        queues: line.words("partition"),
        accounts: line.words("account"),
        states: line.each("states", states)?.concat(),
        ..Filter::default()
    };
    filter.uids.extend(line.has("me").then(|| nix::unistd::getuid().as_raw()));
    Ok((!line.has("states") || !filter.states.is_empty()).then_some(filter))
}

/// Whether a task has one of these nodes. Without any, each task fits.
pub fn is_on(entry: &Entry, nodes: &[String]) -> bool {
    nodes.is_empty() || entry.shares.iter().any(|share| nodes.contains(&share.node))
}

/// The nodes that the option `nodelist` names.
pub fn nodes(line: &Line) -> Result<Vec<String>, Stop> {
    Ok(line.each("nodelist", api::node_list::expand)?.concat())
}

pub fn reason(entry: &Entry) -> &'static str {
    match (entry.state, entry.reason) {
        (State::Failed, _) if matches!(entry.exit, Some(Exit::Code(_))) => "NonZeroExitCode",
        (State::Failed, _) => "JobLaunchFailure",
        (State::Timeout, _) => "TimeLimit",
        (State::OutOfMemory, _) => "OutOfMemory",
        (State::NodeFail, _) => "NodeDown",
        (State::Running | State::Completed | State::Cancelled, _) | (_, None) => "None",
        (_, Some(Reason::Resources)) => "Resources",
        (_, Some(Reason::Priority)) => "Priority",
        (_, Some(Reason::Dependency)) => "Dependency",
        (_, Some(Reason::DependencyNever)) => "DependencyNeverSatisfied",
        (_, Some(Reason::Held | Reason::MayHaveRun | Reason::Error)) => "JobHeldUser",
        (_, Some(Reason::HeldByRoot | Reason::Damaged)) => "JobHeldAdmin",
        (_, Some(Reason::BeginTime)) => "BeginTime",
        (_, Some(Reason::ArrayLimit)) => "JobArrayTaskLimit",
        (_, Some(Reason::Limit)) => "QOSResourceLimit",
        (_, Some(Reason::TooLarge)) => "PartitionConfig",
        (_, Some(Reason::NodesDown | Reason::Recovery)) => "ReqNodeNotAvail",
    }
}

pub fn is_held(entry: &Entry) -> bool {
    matches!(
        entry.reason,
        Some(Reason::Held | Reason::HeldByRoot | Reason::MayHaveRun | Reason::Damaged | Reason::Error)
    )
}

/// Whether a task would start, or would have started, if there were room.
pub fn is_eligible(entry: &Entry) -> bool {
    !is_held(entry)
        && !entry.was_held_back
        && !matches!(entry.reason, Some(Reason::Dependency | Reason::DependencyNever | Reason::BeginTime))
}

/// `status:signal`.
pub fn exit_code(exit: Option<Exit>) -> String {
    match exit {
        Some(Exit::Code(code)) => format!("{code}:0"),
        Some(Exit::Signal(signal)) => format!("0:{signal}"),
        None => "0:0".into(),
    }
}

/// A point in time, or a word for none.
pub fn time(ms: Option<u64>, absent: &str) -> String {
    ms.map_or_else(|| absent.into(), |ms| clock::written(ms, "%FT%T"))
}

/// When a task has ended, or will reach its time limit.
pub fn end_ms(entry: &Entry) -> Option<u64> {
    entry.ended_ms.or_else(|| {
        let left = entry.time_secs?.saturating_mul(1000).saturating_sub(entry.elapsed_ms);
        Some(entry.expected_ms.or((entry.state == State::Running).then(clock::now_ms))?.saturating_add(left))
    })
}

/// `100M` or `2G`: in the largest unit that leaves a whole number.
pub fn size(bytes: u64) -> String {
    let mebibytes = bytes.div_ceil(1 << 20);
    let fitting =
        [(20, "T"), (10, "G"), (0, "M")].into_iter().find(|(shift, _)| mebibytes.trailing_zeros() >= *shift);
    fitting.filter(|_| bytes > 0).map_or("0".into(), |(shift, unit)| format!("{}{unit}", mebibytes >> shift))
}

/// The memory that a job has asked for, be it for a node, a CPU or a GPU.
pub fn memory(entry: &Entry) -> String {
    size(
        entry
            .memory
            .map_or(0, |(Memory::PerNode(bytes) | Memory::PerCpu(bytes) | Memory::PerGpu(bytes))| bytes),
    )
}

/// `cpu=2,mem=100M,node=1`.
pub fn resources(entry: &Entry) -> String {
    let (gpus, memory) = (gpus(entry.gpus), size(crate::server::memory_of(entry)));
    format!("cpu={}{gpus},mem={memory},node={}", entry.cpus, entry.nodes)
}

/// The item for GPUs in a list of resources: `,gres/gpu=2`, or nothing.
pub fn gpus(count: u32) -> String {
    if count == 0 { String::new() } else { format!(",gres/gpu={count}") }
}

/// The counted resources of a node, with GPUs by their types: `fpga:1,gpu:h200:2`. With `only_held`, those that jobs hold.
pub fn devices(node: &NodeEntry, only_held: bool) -> String {
    let others = node.counted.iter().filter(|(name, _)| *name != GPU);
    let mut counts =
        BTreeMap::from_iter(others.map(|(name, it)| (name.clone(), if only_held { it.0 } else { it.1 })));
    for gpu in &node.gpus {
        let name = if gpu.id.kind.is_empty() { GPU.into() } else { format!("{GPU}:{}", gpu.id.kind) };
        *counts.entry(name).or_default() +=
            u32::from(if only_held { gpu.task.is_some() } else { gpu.fault.is_none() });
    }
    or_null(Some(Vec::from_iter(counts.iter().map(|(name, count)| format!("{name}:{count}"))).join(",")))
}

/// A text, or Slurm's word for none.
pub fn or_null(text: Option<impl ToString>) -> String {
    text.map(|text| text.to_string()).filter(|text| !text.is_empty()).unwrap_or("(null)".into())
}

/// The groups that may use a queue, or the word for all.
pub fn groups(queue: &QueueEntry, all: &str) -> String {
    queue.groups.as_ref().map_or(all.into(), |groups| or_null(Some(groups.join(","))))
}

/// A node's address, or else its name.
pub fn address(node: &NodeEntry) -> String {
    node.address.map_or_else(|| node.name.clone(), |address| address.to_string())
}

/// A node's state, in full and in short.
pub fn node_state(node: &NodeEntry) -> (&'static str, &'static str) {
    match node.cpus {
        _ if !node.is_up => ("down", "down"),
        (0, _) if node.is_draining => ("drained", "drain"),
        _ if node.is_draining => ("draining", "drng"),
        (0, _) => ("idle", "idle"),
        (taken, all) if taken < all => ("mixed", "mix"),
        _ => ("allocated", "alloc"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_are_read_by_name_and_by_code() {
        assert_eq!(
            ["pd", "Running", "CG"].map(states),
            [vec![State::Pending], vec![State::Running], vec![]].map(Ok)
        );
        assert_eq!(states("all").map(|all| all.len()), Ok(STATES.len()));
        assert!(states("asleep").is_err());
    }

    proptest::proptest! {
        #![proptest_config(crate::seeded())]
        #[test]
        fn a_size_is_read_as_it_was_written(count in 0..3000u64, shift in 20..45u32) {
            assert_eq!(crate::slurm::job::size(&size(count << shift)), Ok(count << shift));
        }
    }
}
