//! Counts the memory that this node's processes use, and the part of it that is only retained for a second move.

use crate::node::processes::Stat;
use crate::{Daemon, State};
use linux::kcmp::{self, Shared};
use linux::proc::status::Status;
use machine::{Machine, Offer};
use std::collections::BTreeMap;
use std::time::Duration;

/// The memory below which a process is not worth a closer look, bytes.
const LEAST: u64 = 8 << 20;

/// The node's CPUs and memory. Retained memory counts as available, as it is given back when memory gets short. Otherwise a move would
/// seem to free nothing, and a full node would send all its processes away.
pub fn offer(daemon: &Daemon, machine: &Machine, stats: &BTreeMap<i32, Stat>) -> Offer {
    let (deputies, of_guests): (Vec<&Stat>, u64) = {
        let state = daemon.lock();
        let away = state.jobs.away();
        (away.filter_map(|process| stats.get(&process.kept.pid)).collect(), state.guests.retained_bytes())
    };
    let retained = deputies.into_iter().filter_map(retained_by).sum::<u64>() + of_guests;
    let counted = stats
        .values()
        .filter(|stat| daemon.config.capacity.mem_bytes.is_some() && !holds_for_other(stat, stats));
    machine.offer(counted.map(|stat| stat.rss_bytes - stat.common_bytes).sum(), retained)
}

/// Returns the part of the memory that was taken in the last `time` by processes that move here, bytes. It is no growth: a
/// node that expected it to go on would send each large guest away again.
pub fn take_arrivals(state: &mut State, taken: u64, time: Duration) -> u64 {
    let rest = state.guests.count_arrived(taken);
    let own = &state.own.name;
    let coming = state.moves.under_way().filter(|flight| flight.info().to == *own);
    let coming = coming.filter_map(|flight| Some(state.jobs.move_load(flight.info().pid)?.rss_bytes));
    let back = state.jobs.back_within(time);
    taken - coming.chain(back.map(|one| one.memory.rss_bytes())).fold(rest, u64::saturating_sub)
}

fn retained_by(deputy: &Stat) -> Option<u64> {
    (deputy.rss_bytes >= LEAST).then_some(())?;
    Some((Status::read(deputy.pid).ok()?.decimal("RssAnon")? << 10).saturating_sub(deputy.common_bytes))
}

/// Whether a task stands still with the very memory of another one, as the holder of a guest's memory does.
fn holds_for_other(task: &Stat, stats: &BTreeMap<i32, Stat>) -> bool {
    // If both stand still, one of them has to count.
    let counts = |other: &&Stat| other.state != 't' || other.pid < task.pid;
    let mut siblings = stats.values().filter(|other| other.parent == task.parent).filter(counts);
    task.state == 't'
        && task.rss_bytes >= LEAST
        && siblings.any(|other| kcmp::shared(task.pid, other.pid, Shared::Memory) == Ok(true))
}
