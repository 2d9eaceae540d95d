//! Local children: processes that guests have made on this host. They are guests like the others, but home does not know them
//! until it is told. It then makes deputies for them.
//!
//! Most local children live for a moment, as the programs that a script starts. Home hears only of those that stay or
//! whose PID is written down for others, and of all if a guest's end leaves any behind: home can make their deputies only
//! as long as it has a relative of theirs.

use super::{Guest, Guests, ancestors};
use crate::stay::process_table::Found;
use checkpoint::inspect::tree;
use linux::fd::pidfd_open;
use machine::process;
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wire::sandbox::{ProcessIds, SandboxEvent};
use wire::session::ToHome;

/// How old a local child is when home hears of it.
const STAYS: Duration = Duration::from_secs(1);

/// How long home may take to make a deputy before it is asked again.
const ASK_AGAIN: Duration = Duration::from_secs(10);

/// A local child of which home has not heard, or for which it has made no deputy yet.
#[derive(Debug)]
pub struct LocalChild {
    /// Its PID in the sandbox.
    inside: i32,
    seen: Instant,
    told: Option<Instant>,
}

impl LocalChild {
    /// Whether home may be making its deputy at this moment.
    fn is_awaited(&self) -> bool {
        self.told.is_some_and(|told| told.elapsed() < ASK_AGAIN)
    }
}

impl Guests {
    /// Takes in which guests run another program than they came with: they are like local children that have a deputy. From here
    /// on, no other guest can begin one.
    pub fn take_in_programs(&mut self) {
        let known = self.stay.guests.lock();
        self.stay.leaving.store(true, Ordering::Release);
        for guest in &mut self.known {
            guest.forked |= known.get(&guest.inside).is_some_and(|(_, is_local)| *is_local);
            if guest.forked {
                guest.tracking = None;
            }
        }
    }

    /// The local children that live here, parents first, as far as home does not know them.
    pub fn local_children(&self) -> Vec<Found> {
        let process_table = self.stay.process_table.lock();
        if process_table.init == 0 {
            return Vec::new();
        }
        let is_known =
            |pid: &i32| process_table.pids.contains(pid) || self.known.iter().any(|guest| guest.pid == *pid);
        let all = tree::descendants(process_table.init).into_iter().filter(|pid| !is_known(pid));
        all.filter(|&pid| tree::lives(pid)).filter_map(Found::of).collect()
    }

    /// Local children whose parents have ended. No descent from another guest leads to them.
    pub fn orphans(&self) -> Vec<i32> {
        let local_children = self.local_children();
        let is_guest = |ppid: i32| {
            local_children.iter().any(|found| found.ids.pid == ppid)
                || self.known.iter().any(|guest| guest.inside == ppid)
        };
        local_children.iter().filter(|found| !is_guest(found.ids.ppid)).map(|found| found.pid).collect()
    }

    /// Whether the guests that are left can still make the deputies of all local children.
    pub fn local_children_can_wait(&self) -> bool {
        let local_children: Vec<ProcessIds> = self.local_children().iter().map(|found| found.ids).collect();
        let is_parent =
            |guest: &&Guest| !guest.is_killed && local_children.iter().any(|ids| ids.ppid == guest.inside);
        let parents = self.known.iter().filter(is_parent).filter_map(|guest| Found::of(guest.pid));
        ancestors::can_wait(&local_children, &parents.map(|found| found.ids).collect::<Vec<ProcessIds>>())
    }

    /// Tells home of local children that stay. `all`: of the others too, as a relative is about to end at home.
    pub fn tell_local_children(&mut self, all: bool) {
        let mut local_children = self.local_children();
        let mut known = std::mem::take(&mut self.local_children);
        let now = Instant::now();
        let stays = |found: &Found| all || known.get(&found.pid).is_some_and(|it| it.seen.elapsed() >= STAYS);
        let staying = local_children.iter().filter(|found| stays(found));
        let leaders: BTreeSet<i32> = staying.flat_map(|found| [found.ids.pgid, found.ids.sid]).collect();
        // A leader cannot get its deputy once home has made its group without it.
        let all = all || local_children.iter().any(|found| leaders.contains(&found.ids.pid) && !stays(found));
        let ended = self.ended_leaders(&leaders, &local_children);
        let living = local_children.len();
        local_children.extend(ended);
        let mut announced = Vec::new();
        self.local_children = HashMap::with_capacity(local_children.len());
        for (at, found) in local_children.iter().enumerate() {
            let mut child = known.remove(&found.pid).unwrap_or(LocalChild {
                inside: found.ids.pid,
                seen: now,
                told: None,
            });
            let is_due = all || at >= living || child.seen.elapsed() >= STAYS;
            if is_due && child.told.is_none_or(|told| told.elapsed() >= ASK_AGAIN) {
                child.told = Some(now);
                announced.push((self.at_home(found.ids), found.owner));
            }
            self.local_children.insert(found.pid, child);
        }
        // Home must hear of the end of those for which it makes a deputy.
        self.local_children.extend(known.into_iter().filter(|(_, child)| child.is_awaited()));
        if !announced.is_empty() {
            self.stay.tell(&ToHome::Forked(announced));
        }
    }

    /// The zombies among these leaders, unless home has their groups and sessions already (`job/deputies/leaders.rs`).
    fn ended_leaders(&self, leaders: &BTreeSet<i32>, local_children: &[Found]) -> Vec<Found> {
        let has_ended = |&inside: &i32| {
            local_children.iter().all(|found| found.ids.pid != inside)
                && self.known.iter().all(|guest| guest.inside != inside)
                && self.stay.is_relative(inside)
        };
        let is_at_home = |inside: i32| {
            let known = self.known.iter().filter_map(|guest| Found::of(guest.pid));
            known.into_iter().any(|found| [found.ids.pgid, found.ids.sid].contains(&inside))
        };
        let ended = leaders.iter().copied().filter(has_ended).filter(|&inside| !is_at_home(inside));
        ended.filter_map(|inside| Found::of(self.stay.pid_here(inside)?)).collect()
    }

    /// Tells home that all guests have ended, those included for which it may have made deputies too late.
    pub fn give_up_local_children(&mut self) {
        for child in
            std::mem::take(&mut self.local_children).into_values().filter(|child| child.told.is_some())
        {
            let (pid, status) = (child.inside, 0);
            self.stay.tell(&ToHome::Event(SandboxEvent::Ended { pid, status }));
        }
        self.stay.tell(&ToHome::Over);
    }

    /// Whether home is still to make deputies.
    pub fn awaits_deputies(&self) -> bool {
        self.local_children.values().any(LocalChild::is_awaited)
    }

    /// How a local child is related at home. The parent is 0 if it is no guest.
    fn at_home(&self, ids: ProcessIds) -> ProcessIds {
        let is_guest = self.stay.is_relative(ids.ppid);
        let (pgid, sid) = self.stay.relation(ids.pgid, ids.sid);
        ProcessIds { ppid: if is_guest { ids.ppid } else { 0 }, pgid, sid, ..ids }
    }

    /// The group and session at home of the local child `pid`.
    pub fn relation_of(&self, pid: i32) -> (i32, i32) {
        self.stay.relation_of(pid).unwrap_or_default()
    }

    /// The groups and sessions at home of the children of `pid`, by their numbers in the sandbox.
    pub fn relations_of_children(&self, pid: i32) -> HashMap<i32, (i32, i32)> {
        let children = tree::children(pid).into_iter().filter_map(Found::of);
        children.map(|Found { ids, .. }| (ids.pid, self.stay.relation(ids.pgid, ids.sid))).collect()
    }

    /// Home has made deputies for these local children: they are known from here on.
    pub fn have_deputies(&mut self, pids: &[i32]) {
        let local_children = self.local_children();
        self.local_children.retain(|_, child| !pids.contains(&child.inside));
        for found in local_children.iter().filter(|found| pids.contains(&found.ids.pid)) {
            let Ok(pidfd) = pidfd_open(found.pid) else { continue };
            self.stay.guests.lock().insert(found.ids.pid, (found.pid, true));
            let (pid, inside) = (found.pid, found.ids.pid);
            let relation = self.stay.relation(found.ids.pgid, found.ids.sid);
            self.relations.insert(inside, relation);
            self.known.push(Guest { parent: found.ids.ppid, ..Guest::forked(pid, inside, pidfd) });
        }
        // The deputies of those that have ended meanwhile are to end too.
        for &pid in pids.iter().filter(|pid| !self.known.iter().any(|guest| guest.inside == **pid)) {
            let is_zombie = self.stay.is_relative(pid);
            let zombie = is_zombie.then(|| self.stay.pid_here(pid)).flatten();
            let status = zombie.and_then(process::exit_status).unwrap_or(0);
            self.stay.tell(&ToHome::Event(SandboxEvent::Ended { pid, status }));
        }
        self.tell_appearances();
        self.tell_daemon("running");
    }

    /// The group and session at home of a guest, which is given by its PIDs here and there.
    pub fn relation_at_home(&self, pid: i32, inside: i32) -> (i32, i32) {
        let is_from_home = self.known.iter().any(|guest| guest.inside == inside && !guest.forked);
        let is_unchanged = is_from_home && !self.stay.process_table.lock().regrouped.contains(&inside);
        self.relations.get(&inside).copied().filter(|_| is_unchanged).unwrap_or_else(|| self.relation_of(pid))
    }
}
