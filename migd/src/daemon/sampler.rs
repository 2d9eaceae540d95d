//! The thread that measures this node every second: running processes (guests and others apart), memory, and the
//! processes of jobs.
//!
//! An idle node costs next to nothing: as long as nothing runs and there are neither jobs nor guests, the kernel's
//! own count of running tasks is enough.

mod memory;
mod work_left;

use self::work_left::{Known, Look, WorkLeft};
use super::Daemon;
use super::jobs::Process;
use super::processes::{self, Stat};
use super::state::State;
use loadsched::Average;
use migration::common_pages::{CommonPages, Resident};
use migration::machine::{Machine, Offer, STANDARD_SPEED};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How often the node is measured.
const EVERY: Duration = Duration::from_millis(super::jobs::LOOK_MS);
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
    let machine = Machine::find(daemon.config.cpus, daemon.config.mem_bytes);
    // The first sample takes most of a second. CPUs and memory are known before anybody can ask.
    let offer = memory::offer(daemon, &machine, &processes::scan(daemon.units).unwrap_or_default());
    offered(&mut daemon.lock(), &offer);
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
                if !daemon.lock().jobs.processes.is_empty() {
                    daemon.policy_now.notify_one();
                }
                if daemon.lock().jobs.has_unsaved() {
                    daemon.save_now.notify_one();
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
        state.guest_processes().map(|(pid, _)| pid).chain(state.jobs.processes.keys().copied()).collect()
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
    let is_idle = running.is_some_and(|running| running <= 1) && state.has_nobody();
    if is_idle {
        state.measured = Instant::now();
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
    let habits = habits(daemon, stats, uptime_ms);
    let (look, nameless) = {
        let mut state = daemon.lock();
        let (known, arrived) = (&known(&state), state.arrived_within(EVERY).collect());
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
        state.measured = now;
        let info = &mut state.own;
        info.cpu_pct = round((used_ms as f64 / 10.0 / elapsed / offer.cpus.max(0.01)).min(100.0));
        info.runnable = round(before.runnable.value());
        info.steady_runnable = round(before.steady_runnable.value());
        info.guest_runnable = round(before.guest_runnable.value());
        info.work_left_ms = before.work_left.all_ms.round();
        info.longest_left_ms = before.work_left.longest_ms.round();
        info.mem_falls_bytes_per_sec = before.falls.value().max(0.0) as u64;
        info.load = round(before.runnable.value() / speed / offer.cpus.max(0.01));
        offered(&mut state, &offer);
        let news = daemon.news_of_jobs(&state, stats);
        let mut look = state.jobs.inherit(&daemon.config.name, stats, &news.heirs);
        look.extend(state.jobs.scanned(&daemon.config.name, stats, now));
        let terms = super::jobs::batch::Terms {
            bytes_per_sec: state.policy.slowest_rate(),
            min_age_ms: state.policy.settings.min_age_ms,
            is_crowded: runnable > offer.cpus.max(1.0) + 0.5,
            has_room: runnable < offer.cpus.max(1.0) - 0.5,
            refused: &super::policy::refused_parents(&state, now),
        };
        state.jobs.find_batches(terms, now);
        if state.settle_accounts(stats) {
            daemon.save_now.notify_one();
        }
        let families = seen.families();
        for process in state.jobs.processes.values_mut() {
            let Some(stat) = stats.get(&process.kept.pid) else { continue };
            process.age_ms = stat.age_ms(daemon.units, uptime_ms);
            process.leads_terminal = stat.terminal != 0 && stat.session == stat.pid;
            let habit = habits.get(&stat.pid).copied().unwrap_or_default();
            process.terminal_ms = habit.typed_ms;
            process.is_fed |= habit.is_fed;
            if process.node == daemon.config.name && process.moving.is_none() {
                process.wants(seen.mean(stat.pid), now);
                process.shown.see(seen.mean(stat.pid), weighs);
                process.family_wants(families.get(&stat.pid).copied().unwrap_or(0.0), elapsed);
                process.looked_at_children(stat, elapsed);
                if let Some(reading) = habit.reading {
                    let starts = news.starts.get(&stat.pid).copied().unwrap_or(0);
                    process.home_calls.at_home(stat, reading, starts);
                }
            }
        }
        super::spreading::series::count(&mut state);
        for guest in state.guests.values_mut() {
            guest.sampled(stats);
        }
        (look, state.jobs.nameless())
    };
    let looked: Vec<_> =
        look.iter().map(|pid| (*pid, processes::command_line(*pid), processes::owner(*pid))).collect();
    if !nameless.is_empty() {
        name_users(daemon, nameless);
    }
    let mut state = daemon.lock();
    for (pid, command, uid) in looked {
        state.jobs.looked(pid, command, uid);
    }
}

/// Looks up the names of users on a thread of its own: a directory service that does not answer must not keep this node
/// from telling its load.
fn name_users(daemon: &Arc<Daemon>, uids: Vec<u32>) {
    if daemon.is_naming.swap(true, Ordering::AcqRel) {
        return;
    }
    let shared = Arc::clone(daemon);
    let started = linux::threads::spawn("users", move || {
        let names = uids.into_iter().map(|uid| (uid, user_name(uid))).collect();
        shared.lock().jobs.name_users(names);
        shared.is_naming.store(false, Ordering::Release);
    });
    if started.is_err() {
        daemon.is_naming.store(false, Ordering::Release);
    }
}

fn offered(state: &mut State, offer: &Offer) {
    let info = &mut state.own;
    info.cpus = offer.cpus;
    info.mem_total_bytes = offer.mem_total_bytes;
    info.mem_available_bytes = offer.mem_available_bytes;
    info.swap_total_bytes = offer.swap_total_bytes;
    info.swap_used_bytes = offer.swap_used_bytes;
    info.psi_cpu_some_pct = offer.psi_cpu_pct;
    info.psi_memory_some_pct = offer.psi_memory_pct;
    info.psi_io_some_pct = offer.psi_io_pct;
}

/// The activity of a job's process beside computing: its reads and writes, and the time since somebody typed
/// at its terminal.
#[derive(Clone, Copy, Default)]
struct Habit {
    reading: Option<processes::Reading>,
    typed_ms: Option<u64>,
    is_fed: bool,
}

fn habits(daemon: &Daemon, stats: &BTreeMap<i32, Stat>, uptime_ms: u64) -> HashMap<i32, Habit> {
    let home = &daemon.config.name;
    // The processes of jobs. Those at home have their number of reads so far.
    let known: Vec<(i32, Option<u64>)> = {
        let state = daemon.lock();
        let reads = |process: &Process| (process.node == *home).then(|| process.home_calls.reads());
        let known = state.jobs.processes.values().map(|process| (process.kept.pid, reads(process)));
        known.chain(state.jobs.first_programs(home, stats).into_iter().map(|pid| (pid, Some(0)))).collect()
    };
    let known = known.into_iter().filter_map(|(pid, reads)| Some((stats.get(&pid)?, reads)));
    let of = |(stat, reads): (&Stat, Option<u64>)| {
        let typed_ms = processes::typed_ms(stat, stat.age_ms(daemon.units, uptime_ms));
        let reading = reads.and_then(|reads| processes::reading(stat.pid, reads));
        let is_fed =
            reading.is_some_and(|it| Some(it.reads) != reads) && migration::preflight::is_fed(stat.pid);
        (stat.pid, Habit { reading, typed_ms, is_fed })
    };
    known.map(of).collect()
}

/// The guests, and the processes of this node's jobs. The shell in which a user types is left out: its past tells nothing of
/// the next command.
fn known(state: &State) -> HashMap<i32, Known> {
    let own = state.jobs.processes.values().filter_map(|process| {
        let known = match process.node == state.own.name {
            true if process.leads_terminal => return None,
            true => Known::AtHome(process.whole_cpu_ms()),
            false => Known::Deputy,
        };
        Some((process.kept.pid, known))
    });
    own.chain(state.guest_processes().map(|(pid, ms)| (pid, Known::Guest(ms)))).collect()
}

fn round(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

/// The name of a user, or the number if there is none. This may ask the network, so it must not be called by a task.
pub fn user_name(uid: u32) -> String {
    let user = nix::unistd::User::from_uid(nix::unistd::Uid::from_raw(uid));
    user.ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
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
