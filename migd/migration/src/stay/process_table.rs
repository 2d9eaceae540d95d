//! Tells any thread which processes of a sandbox are guests, and how they are related at home.

use super::{Event, Stay};
use crate::sandbox;
use crate::syscalls::caller::inner_id;
use checkpoint::inspect::tree;
use linux::proc::status::{Owner, Status};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wire::sandbox::ProcessIds;

/// Longest time for which the write of a local child's PID waits for its deputy.
const WRITE_WAITS: Duration = Duration::from_secs(1);

/// The processes of a sandbox that are no guests, and the groups of those that are.
#[derive(Debug, Default)]
pub struct ProcessTable {
    /// PID 1 as this node numbers it.
    pub init: i32,
    /// PIDs on this node.
    pub pids: BTreeSet<i32>,
    /// Their PIDs in the sandbox.
    inside: BTreeSet<i32>,
    /// A guest is PID 1 of an inner namespace.
    has_first: bool,
    /// Numbers at home of the groups and sessions in which the guests came, by their numbers in the sandbox. Not every one of
    /// home's can be made here.
    groups: HashMap<i32, i32>,
    sessions: HashMap<i32, i32>,
    /// The groups of all that came, also of zombies. These may have further members elsewhere.
    brought: BTreeSet<i32>,
    /// The guests are in several groups, or have been.
    has_groups: bool,
    /// PIDs in the sandbox of guests from home that have changed their group or session here.
    pub regrouped: BTreeSet<i32>,
}

/// A process as `/proc` shows it.
#[derive(Debug, Clone, Copy)]
pub struct Found {
    pub pid: i32,
    /// The process as it is related in the sandbox.
    pub ids: ProcessIds,
    pub owner: Owner,
}

impl Found {
    pub fn of(pid: i32) -> Option<Found> {
        let status = Status::read(pid).ok()?;
        let inside = |key| status.numbers(key).last().map_or(0, |&number| number as i32);
        let is_first = status.inner_id()? == 1;
        let parent = if is_first {
            Some(0)
        } else {
            status.decimal("PPid").and_then(|parent| inner_id(parent as i32))
        };
        let ids = ProcessIds {
            pid: status.inner_id()?,
            ppid: parent?,
            pgid: inside("NSpgid"),
            sid: inside("NSsid"),
        };
        Some(Found { pid, ids, owner: (*status.numbers("Uid").last()?, *status.numbers("Gid").last()?) })
    }
}

impl ProcessTable {
    /// The table of a sandbox in which only these guests are. `at_home`: their groups and sessions there.
    pub fn of(init: i32, guests: &[i32], at_home: &HashMap<i32, (i32, i32)>) -> ProcessTable {
        let others = tree::descendants(init).into_iter().filter(|pid| !guests.contains(pid));
        // The ended children of guests count as guests.
        let is_child =
            |status: &Status| status.decimal("PPid").is_some_and(|up| guests.contains(&(up as i32)));
        let status =
            |pid| Some((pid, Status::read(pid).ok().filter(|status| !is_child(status))?.inner_id()?));
        let (pids, inside) = others.filter_map(status).unzip();
        let both = |&pid: &i32| {
            let ids = Found::of(pid)?.ids;
            at_home.get(&ids.pid).map(|&(pgid, sid)| ((ids.pgid, pgid), (ids.sid, sid)))
        };
        // Where two of home's are one here, the first guest's counts.
        let (groups, sessions): (HashMap<_, _>, _) = guests.iter().rev().filter_map(both).unzip();
        ProcessTable {
            init,
            pids,
            inside,
            has_first: at_home.contains_key(&1),
            has_groups: groups.len() > 1,
            groups,
            sessions,
            brought: at_home.values().map(|&(pgid, _)| pgid).collect(),
            regrouped: BTreeSet::new(),
        }
    }
}

impl Stay {
    /// Whether a process of this node is a guest, wherever it was forked.
    pub fn is_guest(&self, tid: i32) -> bool {
        let Ok(status) = Status::read(tid) else { return false };
        let pid = status.decimal("Tgid").unwrap_or(0) as i32;
        // Only processes of the sandbox have numbers in more than one PID namespace, seen from here.
        status.numbers("NSpid").len() > 1 && !self.process_table.lock().pids.contains(&pid)
    }

    /// Whether the process of a thread was forked here.
    pub fn is_local(&self, tid: i32) -> bool {
        let pid = linux::proc::process_of(tid);
        self.is_guest(tid)
            && !self.guests.lock().values().any(|&(ours, was_forked)| ours == pid && !was_forked)
    }

    /// Whether a group of the sandbox stands for one that has another number at home.
    pub fn is_stand_in(&self, group: i32) -> bool {
        self.process_table.lock().groups.get(&group).is_some_and(|&at_home| at_home != group)
    }

    /// Whether a group was there before the guests came.
    pub fn was_brought(&self, group: i32) -> bool {
        self.process_table.lock().brought.contains(&group)
    }

    /// The PIDs on this node of all guests, with or without a deputy.
    pub fn all_guests(&self) -> Vec<i32> {
        let process_table = self.process_table.lock();
        tree::descendants(process_table.init)
            .into_iter()
            .filter(|pid| !process_table.pids.contains(pid))
            .collect()
    }

    /// Whether a living guest is in this group of the sandbox.
    pub fn has_group(&self, group: i32) -> bool {
        let guests = self.all_guests().into_iter();
        guests.filter(|&pid| tree::lives(pid)).filter_map(Found::of).any(|found| found.ids.pgid == group)
    }

    /// Notes that a guest, given by its number in the sandbox, changes its group or session.
    pub fn has_regrouped(&self, inside: i32) {
        let is_from_home = self.guests.lock().get(&inside).is_some_and(|(_, is_local)| !is_local);
        let mut process_table = self.process_table.lock();
        process_table.has_groups = true;
        process_table.regrouped.extend(is_from_home.then_some(inside));
    }

    /// The group and session at home of a thread of this node.
    pub fn relation_of(&self, tid: i32) -> Option<(i32, i32)> {
        Found::of(tid).map(|found| self.relation(found.ids.pgid, found.ids.sid))
    }

    /// The group and session at home of a thread of this node, if the guests are not all in one group.
    pub fn relation_among_groups(&self, tid: i32) -> Option<(i32, i32)> {
        let has_groups = self.process_table.lock().has_groups;
        has_groups.then(|| self.relation_of(tid))?
    }

    /// The numbers at home of a group and a session of the sandbox.
    pub fn relation(&self, pgid: i32, sid: i32) -> (i32, i32) {
        let process_table = self.process_table.lock();
        (*process_table.groups.get(&pgid).unwrap_or(&pgid), *process_table.sessions.get(&sid).unwrap_or(&sid))
    }

    /// Lets a guest run another program here, and tells home. `false`: not now.
    pub fn may_execute(&self, tid: i32, tell: impl FnOnce(i32) -> bool) -> bool {
        let pid = linux::proc::process_of(tid);
        let mut guests = self.guests.lock();
        let guest = guests.iter_mut().find(|(_, (ours, is_local))| *ours == pid && !*is_local);
        // A local child always may: its parent may have to wait in vfork(2) until then.
        let Some((&inside, (_, is_local))) = guest else { return true };
        if self.leaving.load(Ordering::Acquire) || self.lacks_memory.load(Ordering::Acquire) {
            return false;
        }
        *is_local = tell(inside);
        *is_local
    }

    /// Has home make a deputy if a number that the thread `writer` writes is a local child's PID, and waits for that. A process at home
    /// that reads the number may look for the process at once, to signal it or to see whether its lock is stale.
    pub fn await_deputy_of(&self, inside: i32, writer: i32) {
        let has_deputy = || self.guests.lock().contains_key(&inside);
        if has_deputy() || !self.is_relative(inside) {
            return;
        }
        let Some(pid) = self.pid_here(inside) else { return };
        self.sender.push(Event::WantsDeputies);
        let begun = Instant::now();
        // A freeze waits for the write.
        while !has_deputy() && tree::lives(pid) && !self.is_frozen(writer) && begun.elapsed() < WRITE_WAITS {
            std::thread::sleep(Duration::from_micros(500));
        }
    }

    /// The PID on this node of a process of the sandbox.
    pub fn pid_here(&self, inside: i32) -> Option<i32> {
        let init = self.process_table.lock().init;
        tree::descendants(init).into_iter().find(|&pid| pid != init && inner_id(pid) == Some(inside))
    }

    /// Whether a number in the sandbox is that of PID 1, or of another process that is no guest.
    pub fn is_helper(&self, inside: i32) -> bool {
        let process_table = self.process_table.lock();
        if inside == 1 { !process_table.has_first } else { process_table.inside.contains(&inside) }
    }

    /// Whether a process of the sandbox, by its number there, is a guest.
    pub fn is_relative(&self, inside: i32) -> bool {
        let init = self.process_table.lock().init;
        // The sandbox's own `/proc` has its processes only.
        inside > 0
            && !self.is_helper(inside)
            && sandbox::proc_of(init).join(format!("{inside}/stat")).exists()
    }
}
