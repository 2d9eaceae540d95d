//! Hides from users what they may not see. Every user sees the whole cluster, but only the owner of a process and root
//! see its command line and what is said about its open files.

use crate::cluster::members::DOUBLED;
use crate::jobs::lookup;
use crate::moves::flights::Flight;
use crate::node::processes::{self, Stat};
use crate::node::users::Caller;
use crate::{Daemon, State};
use api::decisions::Record;
use api::{MigrationInfo, ProcessInfo, Snapshot};
use std::collections::{HashMap, HashSet};

/// The most processes that are looked at once more before a list is shown.
const MAX_LOOKED: usize = 1024;
/// The age up to which a process may have no measured use of the CPU yet, ms.
const YOUNG_MS: u64 = 3000;
/// The text that other users see in the place of what only the owner may read.
const HIDDEN: &str = "its owner can see why";

/// The whole state at this moment, as `caller` may see it.
pub fn snapshot(daemon: &Daemon, caller: Caller) -> Snapshot {
    let (looked, uptime_ms) = (look_again(daemon), processes::uptime_ms());
    let mut snapshot = of_state(&daemon.lock());
    let here = &snapshot.node;
    snapshot.processes.retain_mut(|process| {
        match looked.get(&process.pid).filter(|_| process.home == *here) {
            Some(Some(stat)) => {
                fill_in(process, stat, stat.age_ms(daemon.units, uptime_ms));
                true
            }
            Some(None) => false,
            None => true,
        }
    });
    for lost in daemon.lock().jobs.lost() {
        match snapshot
            .processes
            .iter_mut()
            .find(|process| (process.pid, &process.home) == (lost.pid, &lost.home))
        {
            Some(process) if process.job_id == lost.job_id => process.clone_from(lost),
            // A job that goes on from a checkpoint has the PID again.
            Some(_) => {}
            None => snapshot.processes.push(lost.clone()),
        }
    }
    if !caller.is_root() {
        let others = snapshot.processes.iter_mut().filter(|process| process.uid != caller.uid);
        others.for_each(hide_command);
        snapshot.migrations.iter_mut().for_each(|migration| hide_reason(migration, caller));
    }
    snapshot.remarks = remarks(daemon);
    snapshot
}

fn of_state(state: &State) -> Snapshot {
    /// Number of ended migrations in a snapshot.
    const RECENT: usize = 50;
    let node = state.own.name.clone();
    let guests = state.guests.all().flat_map(|guest| guest.infos(&node));
    let processes = state.jobs.all().map(|process| state.jobs.info(process)).chain(guests).collect();
    let ended = state.moves.history().newest(RECENT).cloned();
    let migrations = state.moves.under_way().map(Flight::report).chain(ended).collect();
    Snapshot { node, nodes: state.nodes(), processes, migrations, remarks: Vec::new() }
}

/// Looks once more at the processes of jobs, as the last look at `/proc` is up to a second old. `None`: it has ended.
fn look_again(daemon: &Daemon) -> HashMap<i32, Option<Stat>> {
    let pids: Vec<i32> = daemon.lock().jobs.all().take(MAX_LOOKED).map(|one| one.kept.pid).collect();
    pids.into_iter().map(|pid| (pid, lookup::living(daemon, pid))).collect()
}

/// Fills in the figures of a process that is too young for the sampler to have compared two looks.
fn fill_in(process: &mut ProcessInfo, stat: &Stat, age_ms: u64) {
    if age_ms > YOUNG_MS || process.migrations > 0 || process.node != process.home {
        return;
    }
    process.rss_bytes = stat.rss_bytes;
    if process.cpu_pct == 0.0 {
        // Both times count in ticks, so their quotient may be more than the threads can use.
        let pct = (stat.cpu_ms * 100).checked_div(age_ms).unwrap_or(0);
        process.cpu_pct = pct.min(u64::from(stat.threads) * 100) as f64;
    }
}

/// Reduces a command line to the program's name.
fn hide_command(process: &mut ProcessInfo) {
    process.command = api::program_of(&process.command).to_string();
    if process.cantmove.is_some() {
        process.cantmove = Some(HIDDEN.into());
    }
}

/// Hides from other users why a process did not move: the reason may name its files.
pub fn hide_reason(migration: &mut MigrationInfo, caller: Caller) {
    if !caller.is_root() && migration.uid != caller.uid {
        migration.error.iter_mut().chain(&mut migration.through_home).for_each(|why| *why = HIDDEN.into());
    }
}

/// The processes whose decisions `caller` may read in full; `None`: all.
pub fn own_processes(daemon: &Daemon, caller: Caller) -> Option<HashSet<i32>> {
    let own = || {
        let state = daemon.lock();
        let own = state.jobs.all().filter(|process| process.kept.uid == caller.uid);
        own.map(|process| process.kept.pid).collect()
    };
    (!caller.is_root()).then(own)
}

/// Hides from other users why processes are held, in a record of the balancer's decisions.
pub fn hide_holds(record: &mut Record, own: &HashSet<i32>) {
    for process in record.cluster.processes.iter_mut().filter(|process| !own.contains(&process.pid)) {
        if process.held.is_some() {
            process.held = Some(HIDDEN.into());
        }
    }
}

/// The remarks for an administrator who looks at this node.
fn remarks(daemon: &Daemon) -> Vec<String> {
    let mut remarks = Vec::new();
    let state = daemon.lock();
    if state.own.switches().quiet {
        remarks.push("it tells no load (`mosctl quiet`): others see old figures".to_string());
    }
    if let Some(why) = state.settings.error() {
        remarks.push(format!("the settings were not read again: {why}"));
    }
    if let Some(why) = state.guests.misplaced() {
        remarks.push(format!("guests are not where the settings want them: {why}"));
    }
    for (name, addresses) in state.members.doubled_names() {
        let addresses = addresses.join(", ");
        remarks.push(format!("{name} ({addresses}): {DOUBLED}"));
    }
    remarks.extend(state.members.trouble_checks().into_iter().map(|check| check.found));
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_see_who_runs_and_not_what_was_typed() {
        let mut process = ProcessInfo {
            command: "/usr/bin/mysql --password=secret".into(),
            cantmove: Some("fd 5: /home/ada/secret".into()),
            ..ProcessInfo::default()
        };
        hide_command(&mut process);
        assert_eq!((process.command.as_str(), process.cantmove.as_deref()), ("mysql", Some(HIDDEN)));
        let failed =
            |uid| MigrationInfo { uid, error: Some("/home/ada/x".into()), ..MigrationInfo::default() };
        let seen_by = |caller: u32, owner: u32| {
            let mut migration = failed(owner);
            hide_reason(&mut migration, Caller { uid: caller, pid: 1 });
            migration.error.expect("there") != HIDDEN
        };
        assert_eq!([seen_by(0, 7), seen_by(7, 7), seen_by(8, 7)], [true, true, false]);
    }
}
