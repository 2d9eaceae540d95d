//! The processes of a subtree whose memory may go ahead.

use crate::preflight::inner_ids;
use checkpoint::inspect::family::sort_sharers;
use checkpoint::inspect::relations::Relation;
use checkpoint::inspect::tree;
use checkpoint::live::is_copy_of;
use checkpoint::restore::prefill::WORTH_A_FORK;
use linux::kcmp::Shared;
use linux::namespaces::PidNamespace;
use linux::proc;
use linux::proc::status::Status;
use machine::process;
use wire::rounds::MAX_FOLLOWED;
use wire::sandbox::ProcessIds;

/// A process of the subtree, before the move.
#[derive(Debug, Clone, Copy)]
pub struct Candidate {
    /// The process' PID on this node.
    pub pid: i32,
    /// How the process is related at home.
    pub ids: ProcessIds,
    /// The parent's PID on this node, if the parent is of the subtree.
    pub parent: Option<i32>,
}

impl Candidate {
    /// The candidates among a process at home and its descendants.
    pub fn at_home(root: i32) -> Vec<Candidate> {
        Candidate::among(root, tree::relations(&tree::descendants(root)))
    }

    /// Like [`Candidate::at_home`]. `None`: some descendant is no candidate, such as one that has ended, or needs
    /// another filter than the one that a host makes ahead.
    pub fn all_at_home(root: i32) -> Option<Vec<Candidate>> {
        let pids = tree::descendants(root);
        if pids.iter().any(|&pid| process::is_confined(pid)) {
            return None;
        }
        Some(Candidate::among(root, tree::relations(&pids))).filter(|all| all.len() == pids.len())
    }

    fn among(root: i32, relations: Vec<Relation>) -> Vec<Candidate> {
        let living = relations.into_iter().filter(|relation| !relation.ended).take(MAX_FOLLOWED);
        let is_nested = !PidNamespace::of(root).is_ours();
        let candidate = |Relation { pid, ppid, pgid, sid, .. }| {
            let ids = if is_nested { inner_ids(pid)? } else { ProcessIds { pid, ppid, pgid, sid } };
            let parent = (pid != root).then_some(ppid);
            Some(Candidate { pid, ids: ProcessIds { ppid: parent.map_or(0, |_| ids.ppid), ..ids }, parent })
        };
        let all: Vec<Candidate> = living.filter_map(candidate).collect();
        // Processes whose parent has just ended are left out.
        let known = |one: &&Candidate| one.parent.is_none_or(|parent| all.iter().any(|up| up.pid == parent));
        all.iter().filter(known).copied().collect()
    }

    /// The parent, if the process began as a copy of it and still runs the same program. Both have pages in common.
    pub(super) fn original(&self) -> Option<i32> {
        self.parent.filter(|&parent| is_copy_of(self.pid, parent))
    }

    /// Whether the process' task at the target is better forked from its parent's, when that has its memory. Only one without
    /// children can be.
    pub(super) fn inherits_memory(&self, all: &[Candidate]) -> bool {
        let saved = || {
            let sums = Status::parse(&proc::read(self.pid, "smaps_rollup").ok()?);
            Some(sums.decimal("Anonymous")?.saturating_sub(sums.decimal("Pss_Anon")?) << 10)
        };
        // A page of two processes counts half for each.
        all.iter().all(|other| other.parent != Some(self.pid))
            && saved().is_some_and(|saved| saved >= WORTH_A_FORK / 2)
    }
}

/// The candidates that can be followed: of processes with one memory (vfork(2)), only the first.
pub(super) fn with_own_memory(candidates: &[Candidate]) -> impl Iterator<Item = &Candidate> {
    let pids: Vec<i32> = candidates.iter().map(|candidate| candidate.pid).collect();
    let sharers = sort_sharers(&pids, Shared::Memory);
    candidates.iter().filter(move |one| !sharers.iter().any(|set| set[1..].contains(&one.pid)))
}
