//! Tells the processes of a run apart, by their parents.

use checkpoint::deputy::WITNESS_NAME;
use linux::proc::status::Stat;
use std::collections::HashMap;

/// The name of `mosq run` while it has ranks as its children.
const STEP: &[u8] = b"mosq-step\n";

/// The parents of those processes that live.
fn parents(members: &[i32]) -> HashMap<i32, i32> {
    members.iter().filter_map(|&pid| Some((pid, Stat::read(pid).ok()?.number(4)? as i32))).collect()
}

/// The ranks among a run's processes, with their descendants. `leaders`: the ranks that the launcher has started.
pub fn ranks(members: &[i32], leaders: &[i32]) -> Vec<i32> {
    let parents = parents(members);
    let is_step = |pid: i32| linux::proc::read(pid, "comm").is_ok_and(|name| name == STEP);
    let is_rank = |pid: &i32| {
        let mut line = std::iter::successors(Some(*pid), |pid| parents.get(pid).copied()).take(members.len());
        !is_step(*pid)
            && line.any(|above| leaders.contains(&above) || (parents.contains_key(&above) && is_step(above)))
    };
    members.iter().copied().filter(is_rank).collect()
}

/// A process of a run that does not descend from its first one.
pub fn stray(members: &[i32], first: i32) -> Option<i32> {
    // The witness of a process that has moved is no part of the job.
    let is_own = |pid: i32| {
        linux::proc::read(pid, "comm").is_ok_and(|name| name.trim_ascii_end() != WITNESS_NAME.as_bytes())
    };
    let mut parents = parents(members).into_iter();
    parents
        .find(|(pid, parent)| *pid != first && !members.contains(parent) && is_own(*pid))
        .map(|(pid, _)| pid)
}
