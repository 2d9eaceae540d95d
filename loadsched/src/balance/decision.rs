//! Decisions, each with its reason and its numbers.
//!
//! A reason is a value. It becomes a sentence only when a user asks for it.

use crate::Cluster;
use serde::{Deserialize, Serialize};

/// The action for a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// The process stays.
    Stay,
    /// The process moves to that node (an index).
    Move(usize),
}

/// The reason of a decision. [`Decision::explain`] makes a sentence of it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    /// The daemon holds the process ([`crate::Process::held`] or [`crate::Process::settled`] says why).
    Held,
    /// No process leaves the node on which the process runs ([`crate::Node::stay`]).
    NodeStays,
    /// The process' node does not answer, has reported nothing for long, or reports impossible figures.
    NodeSilent,
    /// The process is younger than so many ms.
    Young(u64),
    /// The process moved a short while ago.
    Resident {
        /// How long the process has to stay after a move, ms.
        wanted_ms: u64,
        /// Cost of that move, ms.
        took_ms: u64,
    },
    /// A user is typing at the process' terminal.
    Interactive,
    /// The owner says that the process does I/O, and the process is at home.
    AtItsFiles,
    /// The process hardly runs.
    Idle,
    /// So many other processes are leaving the process' node at this moment.
    Crowd(u64),
    /// No other node could take the process.
    NoPlace,
    /// The process is best off on its present node.
    Best,
    /// Another node would cost less, but not enough less.
    TooAlike,
    /// The move would cost more than it is worth.
    TooDear,
    /// The difference between the nodes is neither clear, nor has it lasted for long enough.
    TooSoon,
    /// Another node costs less.
    Cheaper,
    /// The process changes places with that process, so that both get the same in the long run.
    Turn(i32),
    /// The process stands for a family of which so many processes run for long. They come home to part, as there is
    /// room for them on other nodes.
    Parts(u32),
    /// The process is drawn to the node that has its files.
    ToItsFiles,
    /// The process' node is short of memory.
    Memory,
    /// The process' node is being emptied.
    Drained,
    /// The process has come to a home that is not among its nodes.
    Misplaced,
    /// One process too many shares the CPUs of a node. The process moves from there to a node whose processes share
    /// theirs from then on, so that all get the same in the long run.
    PassedOn,
    /// All lengths are known, and all processes together end sooner if this one moves.
    AllSooner,
    /// The process would be better off elsewhere, but all processes together would end later.
    AllLater,
    /// Away from home the process would wait for its home so often that it would end later.
    SlowerAway,
    /// The process would have to come home to start its next program before the moves have paid.
    ComesBack,
    /// The family would crowd the other node too, and its members may soon leave by themselves.
    MayPart,
    /// The family's host is short of memory, and no node has enough for all of it. It comes home to part.
    PartsForMemory,
    /// The process is expected to end before its memory has crossed the link.
    TooFar,
}

/// The numbers that went into a decision. A number that was not needed is absent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Numbers {
    /// Threads of the process that want to run.
    pub demand: f64,
    /// CPU time that the process is expected to need still, ms.
    pub left_ms: f64,
    /// Memory of the process, bytes.
    pub mem_bytes: f64,
    /// Runnable threads per standard CPU on its node.
    pub load_here: f64,
    /// Part of a standard CPU that the process gets on its node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_here: Option<f64>,
    /// Cost for the cluster if the process stays, ms: its own time to the end, and the time that others lose by it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost_here_ms: Option<f64>,
    /// Runnable threads per standard CPU on the best other node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_there: Option<f64>,
    /// Part of a standard CPU that the process would get there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_there: Option<f64>,
    /// Cost for the cluster if the process were there, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost_there_ms: Option<f64>,
    /// Cost of the move itself, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub move_ms: Option<f64>,
    /// Factor by which everything takes longer there, because the process' home has to answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_there: Option<f64>,
    /// Calls that home makes for the process, or would have to make, for each second of CPU time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home_calls_per_sec: Option<f64>,
    /// For how long the process is expected to do without its home, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away_ms: Option<f64>,
    /// Memory that its node lacks, bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deficit_bytes: Option<f64>,
}

impl Numbers {
    /// Factor by which the process would get more CPU there; 0 if the decision is not about that.
    pub fn gain(&self) -> f64 {
        self.rate_here.zip(self.rate_there).map_or(0.0, |(here, there)| there / here)
    }

    /// All numbers that are present, by name.
    pub fn pairs(&self) -> impl Iterator<Item = (&'static str, f64)> {
        [
            ("demand", Some(self.demand)),
            ("left_ms", Some(self.left_ms)),
            ("mem_bytes", Some(self.mem_bytes)),
            ("load_here", Some(self.load_here)),
            ("rate_here", self.rate_here),
            ("cost_here_ms", self.cost_here_ms),
            ("load_there", self.load_there),
            ("rate_there", self.rate_there),
            ("cost_there_ms", self.cost_there_ms),
            ("move_ms", self.move_ms),
            ("waits_there", self.waits_there),
            ("home_calls_per_sec", self.home_calls_per_sec),
            ("away_ms", self.away_ms),
            ("deficit_bytes", self.deficit_bytes),
        ]
        .into_iter()
        .filter_map(|(name, number)| Some((name, number?)))
    }
}

/// The decision on one process.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Decision {
    /// PID at home.
    pub pid: i32,
    /// Index of the process in [`Cluster::processes`].
    pub process: usize,
    /// The action for the process.
    pub action: Action,
    /// The best of the other nodes, if any was considered.
    pub best: Option<usize>,
    /// The reason for the action.
    pub reason: Reason,
    /// The numbers that went into it.
    pub numbers: Numbers,
}

impl Decision {
    /// The reason as a sentence. `cluster` is the input of the decision.
    pub fn explain(&self, cluster: &Cluster) -> String {
        let name = |index: Option<usize>| {
            index.and_then(|index| cluster.nodes.get(index)).map_or("another node", |node| node.name.as_str())
        };
        let process = cluster.processes.get(self.process);
        let (here, there) = (name(process.map(|process| process.node)), name(self.best));
        let number = |value: Option<f64>| value.unwrap_or_default();
        let seconds = |ms: Option<f64>| time(number(ms));
        let n = &self.numbers;
        let percent = |rate: Option<f64>| format!("{:.0} %", number(rate) * 100.0);
        let (rate_here, rate_there) = (percent(n.rate_here), percent(n.rate_there));
        match self.reason {
            Reason::Held => process
                .and_then(|process| process.held.clone().or_else(|| process.settled.clone()))
                .unwrap_or_else(|| "it is held".into()),
            Reason::NodeStays => format!("processes stay on {here} (`mosctl nostay` lets them go)"),
            Reason::NodeSilent => format!(
                "{here} does not answer, or tells nothing that can be true: nobody knows how it would be there"
            ),
            Reason::Young(ms) => format!("it is younger than {ms} ms"),
            Reason::Resident { wanted_ms, .. }
                if process.is_some_and(|process| process.stay_ms == wanted_ms) =>
            {
                format!("it has moved less than {} ago, and gained nothing by it", time(wanted_ms as f64))
            }
            Reason::Resident { wanted_ms, took_ms } => {
                format!("it has moved less than {wanted_ms} ms ago, which cost {took_ms} ms")
            }
            Reason::Interactive => "somebody types at its terminal".into(),
            Reason::AtItsFiles => {
                "its owner says that it does I/O (`mosrun -i`), and its files are here".into()
            }
            Reason::Idle => "it hardly runs".into(),
            Reason::Crowd(others) => format!("{others} others are leaving {here} just now"),
            Reason::NoPlace => "no other node could take it now".into(),
            Reason::Best if self.best.is_none() => {
                format!("it has a CPU of its own on {here}, and none is faster")
            }
            Reason::Best => format!("it is best off on {here}; next comes {there}"),
            Reason::TooAlike => format!(
                "{there} would be hardly better: it would take {} of everybody's time there, and takes {} here",
                seconds(n.cost_there_ms),
                seconds(n.cost_here_ms)
            ),
            Reason::TooDear => format!(
                "{there} would save {}, too little for a move that costs {}",
                time(number(n.cost_here_ms) - number(n.cost_there_ms)),
                seconds(n.move_ms)
            ),
            Reason::TooSoon => format!("{there} looks better, but not for long enough yet"),
            Reason::Cheaper => format!(
                "it gets {rate_there} of a CPU on {there} instead of {rate_here} on {here}, and all together gain {} by a move that costs {}",
                time(number(n.cost_here_ms) - number(n.cost_there_ms)),
                seconds(n.move_ms)
            ),
            Reason::Turn(pid) => format!(
                "it gets {rate_here} of a CPU on {here}, and {rate_there} on {there}: it takes turns with process {pid}, so that both end in time"
            ),
            Reason::Parts(count) => format!(
                "{count} of its family run for long, and each gets {rate_here} of a CPU on {here}: they come home to part, as one alone would get {rate_there} on {there}"
            ),
            Reason::PassedOn => format!(
                "it gets {rate_here} of a CPU here as there: one too many shares the CPUs of {here}, and now it is the turn of {there}"
            ),
            Reason::AllSooner => format!(
                "it gets {rate_here} of a CPU on {here}, and {rate_there} on {there}: all together end sooner if it goes"
            ),
            Reason::AllLater => {
                format!("it would be better off on {there}, but then all together would end later")
            }
            Reason::SlowerAway => format!(
                "on {there} it would wait for its home most of the time: {:.0} calls for each second of CPU time; it would get {rate_there} of a CPU there, and gets {rate_here} here",
                number(n.home_calls_per_sec)
            ),
            Reason::ComesBack => format!(
                "it makes calls that only its home can make, and would be back from {there} after some {}: too soon for two moves that cost {} each",
                seconds(n.away_ms),
                seconds(n.move_ms)
            ),
            Reason::ToItsFiles if n.rate_here.is_some() && n.rate_there.is_some() => format!(
                "it waits for its files on {there}: it gets {rate_here} of a CPU here, and {rate_there} there"
            ),
            Reason::ToItsFiles => format!("it mostly reads and writes files of {there}, and is drawn there"),
            Reason::MayPart => {
                format!("its family would crowd {there} too; its members may soon leave by themselves")
            }
            Reason::PartsForMemory => format!(
                "{here} is short of memory, and no node has enough for the whole family; it parts on {there}"
            ),
            Reason::TooFar => format!("it may end before its memory has reached {there}"),
            Reason::Memory => format!("{here} is short of memory; {there} has room"),
            Reason::Drained => format!("{here} is being emptied; {there} has room"),
            Reason::Misplaced => format!("{here} is not among the nodes of its job (`-j`); {there} has room"),
        }
    }
}

/// Milliseconds in a unit that suits a reader.
pub(crate) fn time(ms: f64) -> String {
    match ms.abs() {
        size if size < 1000.0 => format!("{ms:.0} ms"),
        size if size < 120_000.0 => format!("{:.1} s", ms / 1000.0),
        size if size < 7_200_000.0 => format!("{:.0} min", ms / 60_000.0),
        _ => format!("{:.0} h", ms / 3_600_000.0),
    }
}

/// A node that was considered for a process.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Candidate {
    /// The node: an index.
    pub node: usize,
    /// Part of a standard CPU that the process would get there.
    pub rate: f64,
    /// Factor by which everything takes longer there, because the files are elsewhere.
    pub waits: f64,
    /// Cost for the cluster if the process were there, ms. The node with the least cost is the best.
    pub cost_ms: f64,
}

/// The best node for a process that starts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    /// The node: an index.
    pub node: usize,
    /// The reason, as a sentence.
    pub reason: String,
    /// All nodes that were considered, the best first.
    pub candidates: Vec<Candidate>,
}
