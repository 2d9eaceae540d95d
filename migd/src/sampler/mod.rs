//! The thread that measures this node every second: running processes (guests and others apart), memory, and the
//! processes of jobs.
//!
//! An idle node costs next to nothing: as long as nothing runs and there are neither jobs nor guests, the kernel's
//! own count of running tasks is enough.

mod memory;
mod work_left;

use self::work_left::{Known, Look, WorkLeft};
use crate::balancer::spreading::series;
use crate::guests::guest::Guest;
use crate::jobs::{Process, batch};
use crate::node::processes::{self, Stat};
use crate::node::users;
use crate::{Daemon, State};
use api::NodeInfo;
use loadsched::Average;
use machine::common_pages::{CommonPages, Resident};
use machine::{Machine, Offer, STANDARD_SPEED};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{fs, io};

/// How often the node is measured.
const EVERY: Duration = Duration::from_millis(crate::jobs::LOOK_MS);
/// How many times runnable threads are counted within [`EVERY`], if a look takes no longer than [`CHEAP`]. A single
/// look says little.
const LOOKS: u32 = 4;
const CHEAP: Duration = Duration::from_millis(5);
/// How often an idle node is looked at as a whole. Processes in a group that has used up its quota are in no count of
/// the kernel's, and memory changes without anything running for long.
const LOOK_IDLE: Duration = Duration::from_secs(4);
/// CPU time used in a second below which a node counts as idle, ms.
const IDLE_MS: u64 = 20;

/// Starts the thread; it ends with the daemon.
pub fn start(daemon: &Arc<Daemon>) -> io::Result<()> {
    let weak = Arc::downgrade(daemon);
    let machine = Machine::find(daemon.config.capacity.cpus, daemon.config.capacity.mem_bytes);
    // The first sample takes most of a second. CPUs and memory are known before anybody can ask.
    let offer = memory::offer(daemon, &machine, &processes::scan(daemon.units).unwrap_or_default());
    daemon.lock().own.measured(offered(&offer), Instant::now());
    linux::threads::spawn("sampler", move || run(&weak, &machine))?;
    Ok(())
}

struct Before {
    at: Instant,
    cpu_ms: HashMap<(i32, u64), u64>,
    runnable: Average,
    steady_runnable: Average,
    guest_runnable: Average,
    available: Option<u64>,
    falls: Average,
    work_left: WorkLeft,
    /// Whether no thread has run, and next to no CPU time was used.
    is_idle: bool,
    /// The thread that last looked up names of users.
    naming: Option<JoinHandle<()>>,
}

/// Runnable threads by process, added up over several looks.
#[derive(Default)]
struct Seen {
    looks: u32,
    runnable: BTreeMap<i32, usize>,
    /// The parents of these processes, and of their ancestors.
    parents: HashMap<i32, i32>,
}

impl Seen {
    fn look(&mut self, stats: &BTreeMap<i32, Stat>, daemon: &Daemon, before: &Before) {
        self.looks += 1;
        // On an idle node no thread waits for a CPU. So a process that has used no CPU time has no thread
        // that wants one.
        let has_rested = |stat: &Stat| {
            before.is_idle && before.cpu_ms.get(&(stat.pid, stat.start_time)) == Some(&stat.cpu_ms)
        };
        for (pid, count) in processes::runnable(stats, daemon.units, has_rested) {
            // A node that counted its shepherds would send more away, the more it has sent.
            if stats.get(&pid).is_some_and(Stat::is_ours) {
                continue;
            }
            *self.runnable.entry(pid).or_default() += count;
            let mut at = pid;
            while let Some(stat) = stats.get(&at)
                && self.parents.insert(at, stat.parent) != Some(stat.parent)
            {
                at = stat.parent;
            }
        }
    }

    /// Runnable threads of each process and all its descendants.
    fn families(&self) -> HashMap<i32, f64> {
        let mut families = HashMap::new();
        for &pid in self.runnable.keys() {
            for ancestor in self.line_of(pid) {
                *families.entry(ancestor).or_default() += self.mean(pid);
            }
        }
        families
    }

    /// A process and its ancestors.
    fn line_of(&self, pid: i32) -> impl Iterator<Item = i32> {
        // The number of parents bounds the walk, whatever `/proc` has shown.
        std::iter::successors(Some(pid), |pid| self.parents.get(pid).copied()).take(self.parents.len() + 1)
    }

    /// Runnable threads of all processes, and of the guests with their descendants. Most programs of a script have ended by the
    /// last look, and count all the same.
    fn sums(&self, is_guest: impl Fn(i32) -> bool) -> (f64, f64) {
        let add = |(all, guests), &pid| {
            (
                all + self.mean(pid),
                guests + if self.line_of(pid).any(&is_guest) { self.mean(pid) } else { 0.0 },
            )
        };
        self.runnable.keys().fold((0.0, 0.0), add)
    }

    fn mean(&self, pid: i32) -> f64 {
        self.runnable.get(&pid).copied().unwrap_or(0) as f64 / f64::from(self.looks.max(1))
    }
}

fn run(daemon: &Weak<Daemon>, machine: &Machine) {
    let common_pages = CommonPages::default();
    let mut before = Before {
        at: Instant::now(),
        cpu_ms: HashMap::new(),
        runnable: Average::default(),
        steady_runnable: Average::steady(),
        guest_runnable: Average::default(),
        available: None,
        falls: Average::default(),
        work_left: WorkLeft::default(),
        is_idle: false,
        naming: None,
    };
    loop {
        let begun = Instant::now();
        let mut seen = Seen::default();
        loop {
            let Some(daemon) = daemon.upgrade() else { return };
            if before.is_idle && before.at.elapsed() < LOOK_IDLE && is_still_idle(&daemon) {
                daemon.load_now.notify_one();
                break;
            }
            let started = Instant::now();
            let mut stats = processes::scan(daemon.units).unwrap_or_default();
            seen.look(&stats, &daemon, &before);
            let is_cheap = started.elapsed() <= CHEAP;
            if before.is_idle || !is_cheap || seen.looks >= LOOKS {
                note_common_pages(&daemon, &common_pages, &mut stats);
                sample(&daemon, machine, &stats, &seen, &mut before);
                // On clocks of their own, the gossip and the balancer would use figures that are up to a second older.
                daemon.load_now.notify_one();
                if daemon.lock().jobs.has_processes() {
                    daemon.policy_now.notify_one();
                }
                if daemon.lock().jobs.has_unsaved() {
                    daemon.registry.save_soon();
                }
                break;
            }
            drop(daemon);
            std::thread::sleep(EVERY / LOOKS);
        }
        std::thread::sleep(EVERY.saturating_sub(begun.elapsed()).max(Duration::from_millis(50)));
    }
}

/// Fills in [`Stat::common_bytes`] for the children of jobs' processes and of guests. Other programs are left alone.
fn note_common_pages(daemon: &Daemon, pages: &CommonPages, stats: &mut BTreeMap<i32, Stat>) {
    let ours: HashSet<i32> = {
        let state = daemon.lock();
        state.guests.processes().map(|(pid, _)| pid).chain(state.jobs.all().map(|one| one.kept.pid)).collect()
    };
    let all = stats.values().filter(|stat| ours.contains(&stat.pid) || ours.contains(&stat.parent));
    let all = all
        .map(|stat| (stat.pid, Resident { parent: stat.parent, bytes: stat.rss_bytes, stack: stat.stack }));
    for (pid, bytes) in pages.among(&all.collect()) {
        stats.entry(pid).and_modify(|stat| stat.common_bytes = bytes);
    }
}

/// Whether nothing but this thread runs on the whole machine, and there are no processes to watch.
fn is_still_idle(daemon: &Daemon) -> bool {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    // In `0.00 0.01 0.05 1/123 4567`, the fourth field begins with the number of running tasks.
    let running = text.split(' ').nth(3).and_then(|field| field.split('/').next()?.parse::<u32>().ok());
    let mut state = daemon.lock();
    let is_idle = running.is_some_and(|running| running <= 1) && has_nobody(&state);
    if is_idle {
        state.own.confirm();
    }
    is_idle
}

fn sample(
    daemon: &Arc<Daemon>,
    machine: &Machine,
    stats: &BTreeMap<i32, Stat>,
    seen: &Seen,
    before: &mut Before,
) {
    let now = Instant::now();
    let elapsed = now.saturating_duration_since(before.at).as_secs_f64().max(0.001);
    // The first sample is the whole of the node's average, and so must be the whole of each process' part in it.
    let weighs = if before.available.is_some() { elapsed } else { f64::INFINITY };
    let cpu_ms: HashMap<(i32, u64), u64> =
        stats.values().map(|stat| ((stat.pid, stat.start_time), stat.cpu_ms)).collect();
    let used_ms: u64 =
        cpu_ms.iter().map(|(id, ms)| ms.saturating_sub(before.cpu_ms.get(id).copied().unwrap_or(*ms))).sum();
    (before.at, before.cpu_ms) = (now, cpu_ms);
    let offer = memory::offer(daemon, machine, stats);
    let fallen = before.available.replace(offer.mem_available_bytes);
    let fallen = fallen.map_or(0.0, |bytes| bytes as f64 - offer.mem_available_bytes as f64);

    let uptime_ms = processes::uptime_ms();
    let activities = activities(daemon, stats, uptime_ms);
    let (look, nameless) = {
        let mut state = daemon.lock();
        let (known, arrived) = (&known(&state), just_arrived(&state));
        let (runnable, of_guests) = seen.sums(|pid| matches!(known.get(&pid), Some(Known::Guest(_))));
        let speed = f64::from(state.own.speed.max(1)) / f64::from(STANDARD_SPEED);
        // An idle node is measured seldom.
        let thread_ms = elapsed.min(EVERY.as_secs_f64()) * 1000.0 * (offer.cpus / runnable.max(1.0)).min(1.0);
        before.work_left.see(&Look { stats, seen, known, arrived, speed, thread_ms });
        let arrived = memory::take_arrivals(&mut state, fallen as u64, Duration::from_secs_f64(elapsed));
        before.falls.see((fallen - arrived as f64) / elapsed, elapsed);
        before.runnable.see(runnable, elapsed);
        before.steady_runnable.see(runnable, elapsed);
        before.guest_runnable.see(of_guests, elapsed);
        before.is_idle = runnable == 0.0 && (used_ms as f64) < IDLE_MS as f64 * elapsed;
        let figures = NodeInfo {
            cpu_pct: round((used_ms as f64 / 10.0 / elapsed / offer.cpus.max(0.01)).min(100.0)),
            runnable: round(before.runnable.value()),
            steady_runnable: round(before.steady_runnable.value()),
            guest_runnable: round(before.guest_runnable.value()),
            work_left_ms: before.work_left.all_ms.round(),
            longest_left_ms: before.work_left.longest_ms.round(),
            mem_falls_bytes_per_sec: before.falls.value().max(0.0) as u64,
            load: round(before.runnable.value() / speed / offer.cpus.max(0.01)),
            ..offered(&offer)
        };
        state.own.measured(figures, now);
        let news = daemon.lineage.news(&state.jobs, stats);
        let mut look = state.jobs.inherit(stats, &news.descendants);
        look.extend(state.jobs.scanned(stats, now));
        let terms = batch::Terms {
            bytes_per_sec: state.policy.slowest_rate(&state.settings.balancer),
            min_age_ms: state.settings.balancer.min_age_ms,
            is_crowded: runnable > offer.cpus.max(1.0) + 0.5,
            has_room: runnable < offer.cpus.max(1.0) - 0.5,
            refused: &crate::balancer::refused_parents(&state, now),
        };
        batch::find(&mut state.jobs, terms, now);
        let State { jobs, accounts, events, .. } = &mut *state;
        if accounts.settle(jobs, events, stats) {
            daemon.registry.save_soon();
        }
        let families = seen.families();
        for process in state.jobs.all_mut() {
            let Some(stat) = stats.get(&process.kept.pid) else { continue };
            let activity = activities.get(&stat.pid).copied().unwrap_or_default();
            process.observed(stat, stat.age_ms(daemon.units, uptime_ms), activity.typed_ms);
            process.program.note_fed(activity.is_fed);
            if process.place.node() == daemon.config.name && process.place.moving().is_none() {
                process.demand.wants(seen.mean(stat.pid), now);
                process.demand.counted_at_home(seen.mean(stat.pid), weighs);
                process.demand.family_wants(families.get(&stat.pid).copied().unwrap_or(0.0), elapsed);
                process.looked_at_children(stat, elapsed);
                if let Some(reading) = activity.reading {
                    let starts = news.starts.get(&stat.pid).copied().unwrap_or(0);
                    process.home_calls.at_home(stat, reading, starts);
                }
            }
        }
        series::count(&mut state);
        state.guests.sampled(stats);
        (look, state.jobs.nameless())
    };
    let looked: Vec<_> =
        look.iter().map(|pid| (*pid, processes::command_line(*pid), processes::owner(*pid))).collect();
    if !nameless.is_empty() && before.naming.as_ref().is_none_or(JoinHandle::is_finished) {
        before.naming = name_users(daemon, nameless).ok();
    }
    let mut state = daemon.lock();
    for (pid, command, uid) in looked {
        state.jobs.looked(pid, command, uid);
    }
}

/// Looks up the names of users on a thread of its own: a directory service that does not answer must not keep this node
/// from telling its load.
fn name_users(daemon: &Arc<Daemon>, uids: Vec<u32>) -> io::Result<JoinHandle<()>> {
    let daemon = Arc::clone(daemon);
    linux::threads::spawn("users", move || {
        let names = uids.into_iter().map(|uid| (uid, users::user_name(uid))).collect();
        daemon.lock().jobs.name_users(names);
    })
}

fn offered(offer: &Offer) -> NodeInfo {
    NodeInfo {
        cpus: offer.cpus,
        mem_total_bytes: offer.mem_total_bytes,
        mem_available_bytes: offer.mem_available_bytes,
        swap_total_bytes: offer.swap_total_bytes,
        swap_used_bytes: offer.swap_used_bytes,
        psi_cpu_some_pct: offer.psi_cpu_pct,
        psi_memory_some_pct: offer.psi_memory_pct,
        psi_io_some_pct: offer.psi_io_pct,
        ..NodeInfo::default()
    }
}

/// Whether there is no process to look after: neither jobs nor guests.
fn has_nobody(State { jobs, guests, accounts, .. }: &State) -> bool {
    jobs.is_empty() && guests.is_empty() && guests.announced().next().is_none() && accounts.is_empty()
}

/// The processes that have come since the last measurement, by their PIDs here: guests, and those that have come home.
fn just_arrived(state: &State) -> HashSet<i32> {
    let guests = state.guests.all().filter(|guest| guest.since.elapsed() < EVERY);
    let back = state.jobs.back_within(EVERY).map(|process| process.kept.pid);
    guests.flat_map(Guest::processes).map(|(pid, _)| pid).chain(back).collect()
}

/// The activity of a job's process beside computing: its reads and writes, and the time since somebody typed
/// at its terminal.
#[derive(Clone, Copy, Default)]
struct Activity {
    reading: Option<processes::Reading>,
    typed_ms: Option<u64>,
    is_fed: bool,
}

fn activities(daemon: &Daemon, stats: &BTreeMap<i32, Stat>, uptime_ms: u64) -> HashMap<i32, Activity> {
    let home = &daemon.config.name;
    // The processes of jobs. Those at home have their number of reads so far.
    let known: Vec<(i32, Option<u64>)> = {
        let state = daemon.lock();
        let reads = |process: &Process| (process.place.node() == *home).then(|| process.home_calls.reads());
        let known = state.jobs.all().map(|process| (process.kept.pid, reads(process)));
        known.chain(state.jobs.first_programs(stats).into_iter().map(|pid| (pid, Some(0)))).collect()
    };
    let known = known.into_iter().filter_map(|(pid, reads)| Some((stats.get(&pid)?, reads)));
    let of = |(stat, reads): (&Stat, Option<u64>)| {
        let typed_ms = processes::typed_ms(stat, stat.age_ms(daemon.units, uptime_ms));
        let reading = reads.and_then(|reads| processes::reading(stat.pid, reads, &daemon.config.shared));
        let is_fed = reading.is_some_and(|it| Some(it.reads) != reads) && machine::process::is_fed(stat.pid);
        (stat.pid, Activity { reading, typed_ms, is_fed })
    };
    known.map(of).collect()
}

/// The guests, and the processes of this node's jobs. The shell in which a user types is left out: its past tells nothing of
/// the next command.
fn known(state: &State) -> HashMap<i32, Known> {
    let own = state.jobs.all().filter_map(|process| {
        let known = match process.place.node() == state.own.name {
            true if process.leads_terminal() => return None,
            true => Known::AtHome(process.whole_cpu_ms()),
            false => Known::Deputy,
        };
        Some((process.kept.pid, known))
    });
    own.chain(state.guests.processes().map(|(pid, ms)| (pid, Known::Guest(ms)))).collect()
}

fn round(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_is_one_runnable_thread_if_each_look_finds_another_program() {
        let programs = [(11, 10), (12, 10), (13, 10), (14, 10), (21, 20), (22, 20)];
        let seen =
            Seen { looks: 4, runnable: programs.map(|(pid, _)| (pid, 1)).into(), parents: programs.into() };
        assert_eq!(seen.sums(|pid| pid == 10), (1.5, 1.0));
    }
}
