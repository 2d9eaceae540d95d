//! `sinfo`: lists the queues and their nodes.

use super::columns::{self, Field, Format};
use super::terms::{self, or_null};
use crate::input::options::{Line, Syntax};
use crate::stop::Ending;
use crate::{clock, server};
use command_line::output;
use queue_api::{Dialect, NodeEntry, QueueEntry};
use std::collections::HashMap;

pub const SYNTAX: Syntax = Syntax {
    name: "sinfo",
    about: "List the queues and their nodes, with Slurm's options and formats",
    dialect: Dialect::Slurm,
    operands: "",
    options: &[&[
        ("clusters|cluster|M=", "Only this cluster, `mos`"),
        ("dead|d", "Only nodes that are down"),
        ("format|o=", "The columns: %P %R %a %l %L %D %T %t %N %n %c %C %m %e %f %G %A %F %E"),
        ("Format|O=", "The columns by their names: Partition,NodeList:30"),
        ("list-reasons|R", "The nodes that take no jobs"),
        ("long|l", "More columns"),
        ("Node|N", "A line for each node"),
        ("nodelist|nodes|n=", "Only these nodes"),
        ("noheader|h", "No headings"),
        ("partition|p=", "Only these queues"),
        ("responding|r", "Only nodes that are up"),
        ("sort|S=", "Sort by these letters of --format, falling behind a -"),
        ("states|t=", "Only nodes in these states: idle, mix, alloc, drain, down"),
        ("summarize|s", "A line for each queue"),
    ]],
    harmless: &["all|a exact|e federation hide local noconvert verbose|v"],
    refused: &["iterate|i= json reservation|T yaml"],
};

/// The nodes of one line. They are alike in all that the line shows of a single node.
struct Group<'a> {
    queue: &'a QueueEntry,
    nodes: Vec<&'a NodeEntry>,
}

impl Group<'_> {
    fn node(&self) -> &NodeEntry {
        self.nodes[0]
    }

    /// `allocated/idle/other/total`, from what is taken of each node and what it has.
    fn sums(&self, figures: fn(&NodeEntry) -> (u32, u32)) -> [String; 4] {
        let mut sums = [0; 4];
        for node in &self.nodes {
            let (taken, all) = figures(node);
            sums[0] += taken;
            sums[if node.is_up && !node.is_draining { 1 } else { 2 }] += all.saturating_sub(taken);
            sums[3] += all;
        }
        sums.map(|sum| sum.to_string())
    }
}

fn whole(node: &NodeEntry) -> (u32, u32) {
    (node.cpus.0.min(1), 1)
}

/// The letters of the fields that sum up their nodes.
const SUMS: &str = "ACDFN";

type Source = fn(&Group<'_>) -> String;

const FIELDS: &[Field<Source>] = &[
    Field('P', "Partition", "PARTITION", |it| {
        format!("{}{}", it.queue.name, if it.queue.is_default { "*" } else { "" })
    }),
    Field('R', "PartitionName", "PARTITION", |it| it.queue.name.clone()),
    Field('a', "Available", "AVAIL", |_| "up".into()),
    Field('l', "Time", "TIMELIMIT", |it| it.queue.max_time_secs.map_or("infinite".into(), clock::span)),
    Field('L', "DefaultTime", "DEFAULTTIME", |it| {
        it.queue.default_time_secs.map_or("n/a".into(), clock::span)
    }),
    Field('p', "PriorityTier", "PRIO_TIER", |it| it.queue.priority.to_string()),
    Field('s', "Size", "JOB_SIZE", |_| "1-infinite".into()),
    Field('r', "Root", "ROOT", |_| "no".into()),
    Field('h', "OverSubscribe", "OVERSUBSCRIBE", |_| "NO".into()),
    Field('g', "Groups", "GROUPS", |it| terms::groups(it.queue, "all")),
    Field('D', "Nodes", "NODES", |it| it.nodes.len().to_string()),
    Field('A', "NodeAI", "NODES(A/I)", |it| it.sums(whole)[..2].join("/")),
    Field('F', "NodeAIOT", "NODES(A/I/O/T)", |it| it.sums(whole).join("/")),
    Field('C', "CPUsState", "CPUS(A/I/O/T)", |it| it.sums(|node| node.cpus).join("/")),
    Field('N', "NodeList", "NODELIST", |it| {
        server::sorted_list(it.nodes.iter().map(|node| node.name.as_str()))
    }),
    Field('n', "NodeHost", "HOSTNAMES", |it| it.node().name.clone()),
    Field('o', "NodeAddr", "NODE_ADDR", |it| terms::address(it.node())),
    Field('T', "StateLong", "STATE", |it| terms::node_state(it.node()).0.into()),
    Field('t', "StateCompact", "STATE", |it| terms::node_state(it.node()).1.into()),
    Field('c', "CPUs", "CPUS", |it| it.node().cpus.1.to_string()),
    Field('X', "Sockets", "SOCKETS", |it| it.node().cpus.1.to_string()),
    Field('Y', "Cores", "CORES", |_| "1".into()),
    Field('Z', "Threads", "THREADS", |_| "1".into()),
    Field('z', "SocketCoreThread", "S:C:T", |it| format!("{}:1:1", it.node().cpus.1)),
    Field('m', "Memory", "MEMORY", |it| (it.node().memory.1 >> 20).to_string()),
    Field('e', "FreeMem", "FREE_MEM", |it| {
        (it.node().memory.1.saturating_sub(it.node().memory.0) >> 20).to_string()
    }),
    Field(' ', "AllocMem", "ALLOCMEM", |it| (it.node().memory.0 >> 20).to_string()),
    Field('d', "Disk", "TMP_DISK", |_| "0".into()),
    Field('w', "Weight", "WEIGHT", |_| "1".into()),
    Field('O', "CPUsLoad", "CPU_LOAD", |_| "N/A".into()),
    Field('f', "Features", "AVAIL_FEATURES", |it| or_null(Some(it.node().classes.join(",")))),
    Field('b', "features_act", "ACTIVE_FEATURES", |it| or_null(Some(it.node().classes.join(",")))),
    Field('G', "Gres", "GRES", |it| terms::devices(it.node(), false)),
    Field(' ', "GresUsed", "GRES_USED", |it| terms::devices(it.node(), true)),
    Field('E', "Reason", "REASON", |it| match it.node() {
        NodeEntry { is_up: false, .. } => "Not responding".into(),
        NodeEntry { trouble: Some(why), .. } => output::clean(why),
        NodeEntry { is_draining: true, .. } => "drained".into(),
        _ => "none".into(),
    }),
];

fn usual(line: &Line) -> &'static str {
    match (line.has("Node"), line.has("long")) {
        _ if line.has("list-reasons") => "%20E %N",
        _ if line.has("summarize") => "%9P %.5a %.10l %.16F %N",
        (true, true) => "%9N %.6D %.9P %.11T %4c %.8z %.6m %.8d %.6w %.8f %20E",
        (true, false) => "%9N %.6D %.9P %6t",
        (false, true) => "%9P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N",
        (false, false) => "%9P %.5a %.10l %.6D %.6t %N",
    }
}

pub fn main(mut line: Line) -> Ending {
    line.fill_in(SYNTAX.read_variables("SINFO_", "FORMAT:format PARTITION:partition SORT:sort")?);
    line.each("clusters", super::job::cluster)?;
    let mut format = Format::of(&line, usual(&line), FIELDS)?;
    let (queues, names, states) = (line.words("partition"), terms::nodes(&line)?, line.words("states"));
    let is_chosen = |node: &&NodeEntry| {
        let (long, short) = terms::node_state(node);
        let is_in = |word: &String| ["all", long, short].iter().any(|own| own.eq_ignore_ascii_case(word));
        (names.is_empty() || names.contains(&node.name))
            && (states.is_empty() || states.iter().any(is_in))
            && !line.has(if node.is_up { "dead" } else { "responding" })
            && !(line.has("list-reasons") && node.is_up && !node.is_draining)
    };
    let overview = server::overview(&mut server::connect()?)?;
    let (mut groups, mut places) = (Vec::<Group<'_>>::new(), HashMap::new());
    for queue in overview.queues.iter().filter(|queue| queues.is_empty() || queues.contains(&queue.name)) {
        for node in overview.nodes.iter().filter(is_chosen).filter(|node| queue.nodes.contains(&node.name)) {
            let alone = Group { queue, nodes: vec![node] };
            let traits = format.fields().filter(|field| !SUMS.contains(field.0)).map(|field| field.3(&alone));
            let key = (Vec::from_iter(traits), line.has("Node").then_some((&node.name, &queue.name)));
            let place = *places.entry(key).or_insert(groups.len());
            match groups.get_mut(place) {
                Some(group) if group.nodes.iter().any(|other| other.name == node.name) => {}
                Some(group) => group.nodes.push(node),
                None => groups.push(alone),
            }
        }
    }
    columns::sort(&line, FIELDS, &mut groups, |text, group| text(group))?;
    if !line.has("format") && !line.has("Format") {
        format.widen('P', overview.queues.iter().map(|queue| queue.name.len() + 1).max().unwrap_or(0));
        format.widen('N', overview.nodes.iter().map(|node| node.name.len()).max().unwrap_or(0));
    }
    let mut out = String::new();
    format.head(&line, &mut out);
    groups.iter().for_each(|group| format.row(&mut out, |field| field.3(group)));
    output::raw(&out);
    Ok(0)
}
