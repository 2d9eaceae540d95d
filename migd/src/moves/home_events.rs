//! Takes in the reports of home shepherds.

use super::flights::Flight;
use super::rescue;
use super::retreats::retreat;
use crate::jobs::Took;
use crate::jobs::process::effort::Counts;
use crate::node::processes;
use crate::{Daemon, State};
use std::sync::Arc;
use std::time::Instant;
use wire::control::{Fate, HomeEvent, MoveFigures};

/// Takes in the processes of a move that no look has found yet, so that it counts for them too.
fn adopt_members(daemon: &Daemon, pids: &[i32]) {
    for &pid in pids {
        let is_known = daemon.lock().jobs.knows(pid);
        if !is_known && let Some(stat) = processes::read(pid, daemon.units) {
            // The parent of a restored job stays at home, and may be as new.
            if !pids.contains(&stat.parent) {
                crate::jobs::lookup::adopt_with_ancestors(daemon, &stat);
                continue;
            }
            let jobs = &mut daemon.lock().jobs;
            if jobs.adopt(&stat, stat.parent) {
                // The next look finds another name, and so reads its command line and owner.
                jobs.get_mut(pid).map(|process| process.program.rename(""));
            }
        }
    }
}

/// Takes in an event of the shepherd that serves the subtree of `pid`.
pub fn take_in(daemon: &Arc<Daemon>, pid: i32, event: HomeEvent) {
    if let HomeEvent::Moved { pids, .. } = &event {
        adopt_members(daemon, pids);
    }
    let now = Instant::now();
    let mut state = daemon.lock();
    if matches!(event, HomeEvent::Moved { .. } | HomeEvent::Gone { .. }) {
        daemon.registry.save_soon();
    }
    match event {
        HomeEvent::Ready => {}
        HomeEvent::Progress { id, phase, bytes, wire_bytes } => {
            if let Some(flight) = state.moves.flight(id, pid) {
                flight.progressed(phase, bytes, wire_bytes);
            }
        }
        HomeEvent::Arrived { id } => _ = state.moves.flight(id, pid).map(Flight::arrived),
        HomeEvent::Moved { id, node, figures, pids } => {
            // A shepherd also tells a new daemon of its last move.
            let is_dry_run = state.moves.flight(id, pid).map(|flight| flight.is_dry_run());
            if is_dry_run != Some(true) {
                committed(&mut state, pid, &pids, &node, &figures, is_dry_run.is_some());
            }
            if let Some(flight) = state.moves.flight(id, pid) {
                flight.succeeded(pids, figures);
            }
        }
        HomeEvent::MoveFailed { id, error, is_restless } => {
            _ = state.moves.flight(id, pid).map(|flight| flight.failed(error, is_restless))
        }
        HomeEvent::Retreat { reason } => {
            tracing::info!(pid, reason, "comes home");
            let is_for_daemon = || daemon.config.socket.to_str().is_some_and(|path| reason.ends_with(path));
            if !(migration::needs_home_socket(&reason) && !is_for_daemon() && state.jobs.becomes_client(pid))
            {
                for pid in state.jobs.together(pid) {
                    state.jobs.retreated(pid, &reason, now, processes::uptime_ms());
                }
            }
            drop(state);
            retreat(daemon, pid);
        }
        HomeEvent::GuestStat {
            pid: guest,
            cpu_ms,
            rss_bytes,
            common_bytes,
            is_joined,
            state: letter,
            runnable,
            home_calls,
            home_bytes,
        } => {
            state.jobs.runs_with(guest, pid, now);
            if let Some(process) = state.jobs.get_mut(guest) {
                process.memory.measured(rss_bytes, common_bytes);
                process.memory.set_joined(is_joined);
                process.measured(letter, cpu_ms, now);
                process.home_calls.away(now, cpu_ms, home_calls, home_bytes);
                process.demand.reported(runnable, letter == 'R', process.cpu.pct() / 100.0, now);
            }
        }
        HomeEvent::CutOff { is_cut_off } => {
            state.jobs.subtree_mut(pid).for_each(|one| one.place.set_cut_off(is_cut_off))
        }
        HomeEvent::Checkpointed { id, result } => {
            state.jobs.checkpoint_ended(pid, now);
            if let Some(id) = id {
                state.homes.checkpoint_ended(id, Some(result));
            }
        }
        HomeEvent::Restarted { detail, stderr, replaced } => {
            rescue::note_restarted(&mut state, pid, &detail, stderr, &replaced)
        }
        HomeEvent::Used { cpu_ms } => state.jobs.used_away(pid, cpu_ms),
        HomeEvent::Effort { requests, calls, bytes, runnable, fed } => {
            state.jobs.subtree_mut(pid).for_each(|one| one.program.note_fed(fed.contains(&one.kept.pid)));
            if let Some(first) = state.jobs.get_mut(pid).filter(|first| first.place.moving().is_none()) {
                first.effort.see(
                    now,
                    Counts { cpu_ms: first.cpu.away_ms(), requests, calls, bytes },
                    runnable,
                );
            }
        }
        HomeEvent::UsedElsewhere { times } => state.jobs.used_elsewhere(times),
        HomeEvent::Gone { how, detail } => {
            tracing::debug!(pid, ?how, detail, "the shepherd has done its work");
            match how {
                Fate::Lost => rescue::note_lost(&mut state, pid, &detail),
                Fate::Home => {
                    let pids = state.jobs.together(pid);
                    state.jobs.arrived_together(pid, &pids, &daemon.config.name, None, now);
                }
                Fate::Exited => {}
            }
        }
    }
}

/// Records that the subtree of `root` runs on `node`. `is_ours`: this daemon has ordered the move.
fn committed(state: &mut State, root: i32, pids: &[i32], node: &str, figures: &MoveFigures, is_ours: bool) {
    let freeze_ms = figures.freeze_us as f64 / 1000.0;
    let copying_ms =
        figures.bytes as f64 * state.settings.balancer.move_cpu_ms_per_gib as f64 / (1u64 << 30) as f64;
    if let Some(process) = state.jobs.get(root).filter(|_| is_ours) {
        state.policy.arrived(process.place.node(), node, state.jobs.move_load(root).unwrap_or_default());
    }
    let took = is_ours.then_some(Took { freeze_ms, cost_ms: freeze_ms + copying_ms });
    state.jobs.arrived_together(root, pids, node, took, Instant::now());
    if let Some(process) = state.jobs.get_mut(root).filter(|_| pids.len() <= 1) {
        process.memory.wrote(&figures.round_list);
    }
}
