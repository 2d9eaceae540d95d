//! While requests come densely, one reader is pinned to the CPU of the thread that asks, and serves them all.
//!
//! The kernel wakes a thread on an idle CPU if there is one, and such a CPU takes several times as long to wake as a request takes
//! that needs no home. A CPU with only threads of `SCHED_IDLE` counts as idle (`select_idle_sibling`, kernel/sched/fair.c). So a
//! reader of that policy on the guest's CPU keeps the guest there, and no other CPU is woken.
//!
//! The other readers keep away from the device meanwhile. Any work on that CPU holds the pinned reader up, so they watch it, and
//! unpin it if it does not get on.

use linux::proc::status::Stat;
use linux::sched;
use parking_lot::{Condvar, Mutex};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The requests in a row, each so soon after the one before, from which on a reader is pinned.
const IN_A_ROW: u32 = 4;
const SOON: Duration = Duration::from_millis(2);
/// The guest's CPU is looked at after so many requests.
const FOLLOW_EVERY: u32 = 16;
/// How often the others look at the pinned reader, and the fewest requests that it must have read since.
const WATCH_EVERY: Duration = Duration::from_millis(3);
const FEWEST: u32 = 2;
/// The time for which no reader is pinned if the node has no CPU to spare.
const PAUSE: Duration = Duration::from_millis(10);
/// The field of `/proc/PID/stat` with the CPU on which a thread ran last.
const PROCESSOR: usize = 39;

#[derive(Default)]
struct State {
    /// The pinned thread.
    reader: Option<i32>,
    watchers: u32,
    in_a_row: u32,
    /// The guest's thread that has asked last, and when.
    last: Option<(i32, Instant)>,
    free_until: Option<Instant>,
}

/// The scheduling and the CPUs of a reader that is not pinned.
struct Usual(Vec<u8>, Vec<u8>);

#[derive(Default)]
pub struct Pinning {
    state: Mutex<State>,
    freed: Condvar,
    /// `None`: a reader might not get its scheduling back, which takes `CAP_SYS_NICE`, or has only one CPU.
    usual: OnceLock<Option<Usual>>,
}

impl Pinning {
    fn usual(&self) -> Option<&Usual> {
        let of_this_thread = || {
            let attributes =
                sched::attributes(0).ok().filter(|it| sched::nice_of(it) < 0 && sched::cpus() > 1)?;
            Some(Usual(attributes, sched::affinity(0).ok()?))
        };
        self.usual.get_or_init(of_this_thread).as_ref()
    }

    /// Notes a request of a guest's thread. Threads that take turns need several readers.
    pub fn asked(&self, thread: i32) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        match state.last.replace((thread, now)) {
            Some((last, at)) if last == thread && now - at < SOON => state.in_a_row += 1,
            _ => self.free_in(&mut state),
        }
    }

    /// Returns when the calling reader is to read the next request.
    pub fn await_turn(self: &Arc<Self>, reader: i32) {
        let mut state = self.state.lock();
        let (Some(usual), Some((guest, now)), IN_A_ROW..) = (self.usual(), state.last, state.in_a_row) else {
            return;
        };
        if state.reader.is_none() && (state.free_until > Some(now) || !has_spare_cpu()) {
            state.free_until = state.free_until.filter(|until| *until > now).or(Some(now + PAUSE));
            return self.free_in(&mut state);
        }
        if state.reader.is_none() && state.watchers > 0 {
            // A new thread would inherit the pinned reader's scheduling.
            let pinning = Arc::clone(self);
            linux::threads::before_starts(move || pinning.free());
            state.reader = Some(reader);
            drop(state);
            follow(guest, usual);
            let _ = sched::set_attributes(
                0,
                &[&usual.0[..4], &libc::SCHED_IDLE.to_ne_bytes(), &usual.0[8..]].concat(),
            );
        } else if state.reader != Some(reader) {
            state.watchers += 1;
            while let before @ IN_A_ROW.. = state.in_a_row {
                if self.freed.wait_for(&mut state, WATCH_EVERY).timed_out()
                    && state.in_a_row < before + FEWEST
                {
                    self.free_in(&mut state);
                }
            }
            state.watchers -= 1;
            return;
        } else if state.in_a_row.is_multiple_of(FOLLOW_EVERY) {
            drop(state);
            follow(guest, usual);
        } else {
            return;
        }
        // The reader may have been unpinned meanwhile.
        if self.state.lock().reader != Some(reader) {
            usual.give_to(0);
        }
    }

    /// Ends the pinning, and has all readers go to the device again. A reader calls this before it waits.
    pub fn free(&self) {
        self.free_in(&mut self.state.lock());
    }

    fn free_in(&self, state: &mut State) {
        state.in_a_row = 0;
        if let Some((reader, usual)) = state.reader.take().and_then(|reader| Some((reader, self.usual()?))) {
            usual.give_to(reader);
        }
        self.freed.notify_all();
    }
}

impl Usual {
    fn give_to(&self, reader: i32) {
        // Both fail only if the thread has ended.
        let _ = sched::set_attributes(reader, &self.0);
        let _ = sched::set_affinity(reader, &self.1);
    }
}

/// Moves the calling reader to the CPU of a thread, if readers may use that.
fn follow(thread: i32, usual: &Usual) {
    let cpu = Stat::read(thread).ok().and_then(|stat| stat.number(PROCESSOR)).map(|cpu| cpu as usize);
    if let Some(cpu) = cpu.filter(|cpu| usual.1.get(cpu / 8).is_some_and(|byte| byte >> (cpu % 8) & 1 == 1)) {
        let _ = sched::keep_to(&[cpu]);
    }
}

/// Whether each thread that wants to run has a CPU, except for the calling one (proc_loadavg(5)).
fn has_spare_cpu() -> bool {
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    load.split([' ', '/'])
        .nth(3)
        .and_then(|count| count.parse().ok())
        .is_some_and(|count: usize| count <= sched::cpus() + 1)
}
