//! Natives: processes that guests have made on this host. They are guests like the others, but home does not know them
//! until it is told. It then makes deputies for them.
//!
//! Most natives live for a moment, as the programs that a script starts. Home hears only of those that stay or
//! whose PID is written down for others, and of all if a guest's end leaves any behind: home can make their deputies only
//! as long as it has a relative of theirs.

use super::{Event, Guest, Host, Wiring};
use crate::common_pages::Resident;
use crate::messages::session::ToHome;
use crate::preflight::{self, Usage};
use crate::sandbox::{self, Kin};
use checkpoint::inspect::tree;
use linux::fd::pidfd_open;
use linux::proc::status::{Owner, Status};
use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How old a native is when home hears of it.
const STAYS: Duration = Duration::from_secs(1);
/// How long home may take to make a deputy before it is asked again.
const ASK_AGAIN: Duration = Duration::from_secs(10);

/// Longest time for which the write of a native's PID waits for its deputy.
const WRITE_WAITS: Duration = Duration::from_secs(1);

/// The processes of a house, as far as they are no guests.
#[derive(Debug, Default)]
pub(super) struct Staff {
    /// PID 1 as this node numbers it.
    pub init: i32,
    /// PIDs on this node.
    pub pids: BTreeSet<i32>,
    /// Their PIDs in the house.
    inside: BTreeSet<i32>,
    /// Numbers at home of the groups and sessions in which the guests came, by their numbers in the house. Not every one of
    /// home's can be made here.
    groups: HashMap<i32, i32>,
    sessions: HashMap<i32, i32>,
    /// The groups of all that came, also of zombies. These may have further members elsewhere.
    brought: BTreeSet<i32>,
    /// The guests are in several groups, or have been.
    has_groups: bool,
    /// PIDs in the house of guests from home that have changed their group or session here.
    pub regrouped: BTreeSet<i32>,
}

/// A native of which home has not heard, or for which it has made no deputy yet.
#[derive(Debug)]
pub(super) struct Native {
    /// Its PID in the house.
    inside: i32,
    seen: Instant,
    told: Option<Instant>,
}

impl Native {
    /// Whether home may be making its deputy at this moment.
    fn is_awaited(&self) -> bool {
        self.told.is_some_and(|told| told.elapsed() < ASK_AGAIN)
    }
}

/// A process as `/proc` shows it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Found {
    pub pid: i32,
    /// The process as it is related in the house.
    pub kin: Kin,
    owner: Owner,
}

impl Found {
    fn of(pid: i32) -> Option<Found> {
        let status = Status::read(pid).ok()?;
        let inside = |key| status.numbers(key).last().map_or(0, |&number| number as i32);
        let parent = status.decimal("PPid").and_then(|parent| Status::read(parent as i32).ok()?.inner_id());
        let kin =
            Kin { pid: status.inner_id()?, ppid: parent?, pgid: inside("NSpgid"), sid: inside("NSsid") };
        Some(Found { pid, kin, owner: (*status.numbers("Uid").last()?, *status.numbers("Gid").last()?) })
    }
}

impl Staff {
    /// The staff of a house in which only these guests are. `at_home`: their groups and sessions there.
    pub fn of(init: i32, guests: &[i32], at_home: &HashMap<i32, (i32, i32)>) -> Staff {
        let others = tree::descendants(init).into_iter().filter(|pid| !guests.contains(pid));
        // The ended children of guests are no staff.
        let is_child =
            |status: &Status| status.decimal("PPid").is_some_and(|up| guests.contains(&(up as i32)));
        let status =
            |pid| Some((pid, Status::read(pid).ok().filter(|status| !is_child(status))?.inner_id()?));
        let (pids, inside) = others.filter_map(status).unzip();
        let both = |&pid: &i32| {
            let kin = Found::of(pid)?.kin;
            at_home.get(&kin.pid).map(|&(pgid, sid)| ((kin.pgid, pgid), (kin.sid, sid)))
        };
        // Where two of home's are one here, the first guest's counts.
        let (groups, sessions): (HashMap<_, _>, _) = guests.iter().rev().filter_map(both).unzip();
        Staff {
            init,
            pids,
            inside,
            has_groups: groups.len() > 1,
            groups,
            sessions,
            brought: at_home.values().map(|&(pgid, _)| pgid).collect(),
            regrouped: BTreeSet::new(),
        }
    }
}

impl Wiring {
    /// Whether a process of this node is a guest, wherever it was born.
    pub fn is_guest(&self, tid: i32) -> bool {
        let Ok(status) = Status::read(tid) else { return false };
        let pid = status.decimal("Tgid").unwrap_or(0) as i32;
        // Only processes of the house have numbers in more than one PID namespace, seen from here.
        status.numbers("NSpid").len() > 1 && !self.staff.lock().pids.contains(&pid)
    }

    /// Whether the process of a thread was born here.
    pub fn is_native(&self, tid: i32) -> bool {
        let pid = linux::proc::process_of(tid);
        self.is_guest(tid) && !self.guests.lock().values().any(|&(ours, was_born)| ours == pid && !was_born)
    }

    /// Whether a group of the house stands for one that has another number at home.
    pub fn is_stand_in(&self, group: i32) -> bool {
        self.staff.lock().groups.get(&group).is_some_and(|&at_home| at_home != group)
    }

    /// Whether a group was there before the guests came.
    pub fn was_brought(&self, group: i32) -> bool {
        self.staff.lock().brought.contains(&group)
    }

    /// The PIDs on this node of all guests, with or without a deputy.
    pub fn all_guests(&self) -> Vec<i32> {
        let staff = self.staff.lock();
        tree::descendants(staff.init).into_iter().filter(|pid| !staff.pids.contains(pid)).collect()
    }

    /// Whether a living guest is in this group of the house.
    pub fn has_group(&self, group: i32) -> bool {
        let guests = self.all_guests().into_iter();
        guests.filter(|&pid| tree::lives(pid)).filter_map(Found::of).any(|found| found.kin.pgid == group)
    }

    /// Notes that a guest, given by its number in the house, changes its group or session.
    pub fn has_regrouped(&self, inside: i32) {
        let is_from_home = self.guests.lock().get(&inside).is_some_and(|(_, is_native)| !is_native);
        let mut staff = self.staff.lock();
        staff.has_groups = true;
        staff.regrouped.extend(is_from_home.then_some(inside));
    }

    /// The group and session at home of a thread of this node.
    pub fn relation_of(&self, tid: i32) -> Option<(i32, i32)> {
        Found::of(tid).map(|found| self.relation(found.kin.pgid, found.kin.sid))
    }

    /// The group and session at home of a thread of this node, if the guests are not all in one group.
    pub fn relation_among_groups(&self, tid: i32) -> Option<(i32, i32)> {
        let has_groups = self.staff.lock().has_groups;
        has_groups.then(|| self.relation_of(tid))?
    }

    /// The numbers at home of a group and a session of the house.
    fn relation(&self, pgid: i32, sid: i32) -> (i32, i32) {
        let staff = self.staff.lock();
        (*staff.groups.get(&pgid).unwrap_or(&pgid), *staff.sessions.get(&sid).unwrap_or(&sid))
    }

    /// Lets a guest run another program here, and tells home. `false`: not now.
    pub fn may_execute(&self, tid: i32, tell: impl FnOnce(i32) -> bool) -> bool {
        let pid = linux::proc::process_of(tid);
        let mut guests = self.guests.lock();
        let guest = guests.iter_mut().find(|(_, (ours, is_native))| *ours == pid && !*is_native);
        // A native always may: its parent may have to stand still in vfork(2) until then.
        let Some((&inside, (_, is_native))) = guest else { return true };
        if self.leaving.load(Ordering::Acquire) || self.lacks_memory.load(Ordering::Acquire) {
            return false;
        }
        *is_native = tell(inside);
        *is_native
    }

    /// Has home make a deputy if a number that the thread `writer` writes is a native's PID, and waits for that. A process at home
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

    /// The PID on this node of a process of the house.
    pub fn pid_here(&self, inside: i32) -> Option<i32> {
        let is_it = |pid: &i32| Status::read(*pid).ok().and_then(|status| status.inner_id()) == Some(inside);
        let init = self.staff.lock().init;
        tree::descendants(init).into_iter().find(is_it)
    }

    /// Whether a number in the house is that of PID 1, or of another process that is no guest.
    pub fn is_staff(&self, inside: i32) -> bool {
        inside == 1 || self.staff.lock().inside.contains(&inside)
    }

    /// Whether a process of the house, by its number there, is a guest.
    pub fn is_relative(&self, inside: i32) -> bool {
        let init = self.staff.lock().init;
        // The house's own `/proc` has its processes only.
        inside > 0 && !self.is_staff(inside) && sandbox::proc_of(init).join(format!("{inside}/stat")).exists()
    }
}

impl Host {
    /// Takes in which guests run another program than they came with: they are like natives that have a deputy. From here
    /// on, no other guest can begin one.
    pub(super) fn take_in_programs(&mut self) {
        let known = self.wiring.guests.lock();
        self.wiring.leaving.store(true, Ordering::Release);
        for guest in &mut self.guests {
            guest.born |= known.get(&guest.inside).is_some_and(|(_, is_native)| *is_native);
            if guest.born {
                guest.tracking = None;
            }
        }
    }

    /// The natives that live here, parents first, as far as home does not know them.
    pub(super) fn natives(&self) -> Vec<Found> {
        let staff = self.wiring.staff.lock();
        if staff.init == 0 {
            return Vec::new();
        }
        let is_known =
            |pid: &i32| staff.pids.contains(pid) || self.guests.iter().any(|guest| guest.pid == *pid);
        let all = tree::descendants(staff.init).into_iter().filter(|pid| !is_known(pid));
        all.filter(|&pid| tree::lives(pid)).filter_map(Found::of).collect()
    }

    /// Natives whose parents have ended. No descent from another guest leads to them.
    pub(super) fn orphans(&self) -> Vec<i32> {
        let natives = self.natives();
        let is_guest = |ppid: i32| {
            natives.iter().any(|found| found.kin.pid == ppid)
                || self.guests.iter().any(|guest| guest.inside == ppid)
        };
        natives.iter().filter(|found| !is_guest(found.kin.ppid)).map(|found| found.pid).collect()
    }

    /// Whether the guests that are left can still make the deputies of all natives.
    pub(super) fn natives_can_wait(&self) -> bool {
        let natives: Vec<Kin> = self.natives().iter().map(|found| found.kin).collect();
        let is_parent =
            |guest: &&Guest| !guest.is_killed && natives.iter().any(|kin| kin.ppid == guest.inside);
        let parents = self.guests.iter().filter(is_parent).filter_map(|guest| Found::of(guest.pid));
        super::forebears::can_wait(&natives, &parents.map(|found| found.kin).collect::<Vec<Kin>>())
    }

    /// Tells home of natives that stay. `all`: of the others too, as a relative is about to end at home.
    pub(super) fn tell_natives(&mut self, all: bool) {
        let mut natives = self.natives();
        let mut known = std::mem::take(&mut self.natives);
        let now = Instant::now();
        let stays = |found: &Found| all || known.get(&found.pid).is_some_and(|it| it.seen.elapsed() >= STAYS);
        let staying = natives.iter().filter(|found| stays(found));
        let leaders: BTreeSet<i32> = staying.flat_map(|found| [found.kin.pgid, found.kin.sid]).collect();
        // A leader cannot get its deputy once home has made its group without it.
        let all = all || natives.iter().any(|found| leaders.contains(&found.kin.pid) && !stays(found));
        let ended = self.ended_leaders(&leaders, &natives);
        let living = natives.len();
        natives.extend(ended);
        let mut kins = Vec::new();
        self.natives = HashMap::with_capacity(natives.len());
        for (at, found) in natives.iter().enumerate() {
            let mut native =
                known.remove(&found.pid).unwrap_or(Native { inside: found.kin.pid, seen: now, told: None });
            let is_due = all || at >= living || native.seen.elapsed() >= STAYS;
            if is_due && native.told.is_none_or(|told| told.elapsed() >= ASK_AGAIN) {
                native.told = Some(now);
                kins.push((self.at_home(found.kin), found.owner));
            }
            self.natives.insert(found.pid, native);
        }
        // Home must hear of the end of those for which it makes a deputy.
        self.natives.extend(known.into_iter().filter(|(_, native)| native.is_awaited()));
        if !kins.is_empty() {
            self.tell(&ToHome::Born(kins));
        }
    }

    /// The zombies among these leaders, unless home has their groups and sessions already (`home/leaders.rs`).
    fn ended_leaders(&self, leaders: &BTreeSet<i32>, natives: &[Found]) -> Vec<Found> {
        let has_ended = |&inside: &i32| {
            natives.iter().all(|found| found.kin.pid != inside)
                && self.guests.iter().all(|guest| guest.inside != inside)
                && self.wiring.is_relative(inside)
        };
        let is_at_home = |inside: i32| {
            let known = self.guests.iter().filter_map(|guest| Found::of(guest.pid));
            known.into_iter().any(|found| [found.kin.pgid, found.kin.sid].contains(&inside))
        };
        let ended = leaders.iter().copied().filter(has_ended).filter(|&inside| !is_at_home(inside));
        ended.filter_map(|inside| Found::of(self.wiring.pid_here(inside)?)).collect()
    }

    /// Tells home that all guests have ended, those included for which it may have made deputies too late.
    pub(super) fn give_up_natives(&mut self) {
        for native in std::mem::take(&mut self.natives).into_values().filter(|native| native.told.is_some()) {
            let (pid, status) = (native.inside, 0);
            self.tell(&ToHome::Event(crate::sandbox::HouseEvent::Ended { pid, status }));
        }
        self.tell(&ToHome::Over);
    }

    /// Whether home is still to make deputies.
    pub(super) fn awaits_deputies(&self) -> bool {
        self.natives.values().any(Native::is_awaited)
    }

    /// How a native is related at home. The parent is 0 if it is no guest.
    fn at_home(&self, kin: Kin) -> Kin {
        let is_guest = self.wiring.is_relative(kin.ppid);
        let (pgid, sid) = self.wiring.relation(kin.pgid, kin.sid);
        Kin { ppid: if is_guest { kin.ppid } else { 0 }, pgid, sid, ..kin }
    }

    /// The figures of each guest, with those of the natives that descend from it. Before them stand its PIDs at home and
    /// here, and whether PID 1 reports on it.
    pub(super) fn usage_of_all(&mut self) -> Vec<(i32, i32, bool, Usage)> {
        let natives = self.natives();
        let mut all = Vec::with_capacity(self.guests.len());
        for guest in &mut self.guests {
            let Some(mut usage) = preflight::usage(guest.pid) else { continue };
            guest.parent = Found::of(guest.pid).map_or(0, |found| found.kin.ppid);
            usage.cpu_ms += std::mem::take(&mut usage.children_ms);
            all.push((guest.inside, guest.pid, guest.top, usage));
        }
        let of_natives: Vec<_> =
            natives.iter().filter_map(|found| Some((found, preflight::usage(found.pid)?))).collect();
        let each = all
            .iter()
            .map(|(_, pid, _, usage)| (*pid, usage))
            .chain(of_natives.iter().map(|(found, usage)| (found.pid, usage)));
        let each = each.map(|(pid, &Usage { parent, rss_bytes, stack, .. })| {
            (pid, Resident { parent, bytes: rss_bytes, stack })
        });
        let common = self.common_pages.among(&each.collect());
        let common = |pid| common.get(&pid).copied().unwrap_or(0);
        all.iter_mut().for_each(|(_, pid, _, usage)| usage.common_bytes = common(*pid));
        for (found, usage) in of_natives {
            let mut above = found.kin.ppid;
            while let Some(parent) = natives.iter().find(|other| other.kin.pid == above) {
                above = parent.kin.ppid;
            }
            // An orphan counts for the first guest.
            let at = all.iter().position(|(inside, ..)| *inside == above).unwrap_or(0);
            let Some((.., sum)) = all.get_mut(at) else { continue };
            sum.cpu_ms += usage.cpu_ms + usage.children_ms;
            sum.rss_bytes += usage.rss_bytes - common(found.pid);
            sum.runnable += usage.runnable;
            sum.state = if usage.state == 'R' { 'R' } else { sum.state };
        }
        for (inside, .., usage) in &mut all {
            // The time of a guest that has ended was told as its own, and is its parent's now.
            let told = self.told_ms.get(inside).copied().unwrap_or(0);
            usage.cpu_ms = usage.cpu_ms.saturating_sub(told);
            self.guests
                .iter_mut()
                .filter(|guest| guest.inside == *inside)
                .for_each(|guest| guest.cpu_ms = usage.cpu_ms);
        }
        all
    }

    /// The group and session at home of the native `pid`.
    pub(super) fn relation_of(&self, pid: i32) -> (i32, i32) {
        self.wiring.relation_of(pid).unwrap_or_default()
    }

    /// The groups and sessions at home of the children of `pid`, by their numbers in the house.
    pub(super) fn relations_of_children(&self, pid: i32) -> HashMap<i32, (i32, i32)> {
        let children = tree::children(pid).into_iter().filter_map(Found::of);
        children.map(|Found { kin, .. }| (kin.pid, self.wiring.relation(kin.pgid, kin.sid))).collect()
    }

    /// Home has made deputies for these natives: they are known from here on.
    pub(super) fn have_deputies(&mut self, pids: &[i32]) {
        let natives = self.natives();
        self.natives.retain(|_, native| !pids.contains(&native.inside));
        for found in natives.iter().filter(|found| pids.contains(&found.kin.pid)) {
            let Ok(pidfd) = pidfd_open(found.pid) else { continue };
            self.wiring.guests.lock().insert(found.kin.pid, (found.pid, true));
            let (pid, inside) = (found.pid, found.kin.pid);
            // A new deputy runs, so home is still to hear of a stop.
            let stop = super::stops::Stop::known_at_home(None);
            let relation = self.wiring.relation(found.kin.pgid, found.kin.sid);
            self.relations.insert(inside, relation);
            let (parent, cpu_ms) = (found.kin.ppid, 0);
            let guest = Guest {
                pid,
                inside,
                pidfd,
                top: false,
                born: true,
                parent,
                cpu_ms,
                is_killed: false,
                stop,
                tracking: None,
            };
            self.guests.push(guest);
        }
        // The deputies of those that have ended meanwhile are to end too.
        for &pid in pids.iter().filter(|pid| !self.guests.iter().any(|guest| guest.inside == **pid)) {
            let is_zombie = self.wiring.is_relative(pid);
            let zombie = is_zombie.then(|| self.wiring.pid_here(pid)).flatten();
            let status = zombie.and_then(preflight::exit_status).unwrap_or(0);
            self.tell(&ToHome::Event(crate::sandbox::HouseEvent::Ended { pid, status }));
        }
        self.tell_appearances();
        self.tell_daemon("running");
    }
}
