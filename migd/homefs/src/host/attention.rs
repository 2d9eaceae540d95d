//! Decides when one reader serves all requests from the guest's own CPU ([`Seat`]).
//!
//! The host answers most requests of a walker, a loader or a script itself, in a few microseconds. If such requests come one
//! after the other and the guest has a CPU to itself, one reader takes the seat. The other readers keep away from the device
//! meanwhile, as the kernel would wake one of them for each request. They come back when several threads ask at the same time,
//! or when the reader in the seat does not get on.
//!
//! If the guest waits for home meanwhile, the thread that brings home's answers takes a second seat on the same CPU. Only one CPU
//! then has to wake for an answer. Large frames are better decrypted beside the guest.

use super::seat::Seat;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Requests in a row, each soon after the answer before, from which on a reader takes the seat.
const IN_A_ROW: u32 = 8;
/// Longest time between an answer and a request that counts as soon.
const SOON: Duration = Duration::from_micros(300);
/// The guest may be on another CPU if its next request takes so long. Its CPU is looked at after so many requests in any case.
/// A look takes longer than an answer, so each one in vain doubles the requests until the next.
const FAR: Duration = Duration::from_micros(30);
const FOLLOW_EVERY: u64 = 64;
/// A request that comes between two of another thread adds this to the doubts, and any other one takes 1 away. Beyond the
/// limit, the seat stays free for a while.
const DOUBT: u32 = 4;
const MOST_DOUBTS: u32 = 32;
/// The time for which a look at the node's load counts, and for which the seat stays free after too many doubts.
const LOOK_LASTS: Duration = Duration::from_millis(10);
/// How often readers that keep away look at the one in the seat, and the fewest requests that it must have read since.
const WATCH_EVERY: Duration = Duration::from_millis(2);
const FEWEST: u64 = 4;
/// Largest frame that is small, bytes, and the number of small frames in a row after which their thread takes the second seat.
const SMALL: usize = 4096;
const SMALL_IN_A_ROW: u32 = 16;

/// The readers' view of how densely requests come.
#[derive(Default)]
pub struct Attention {
    seat: Arc<Seat>,
    second_seat: Arc<Seat>,
    /// Home's small frames in a row.
    small_frames: AtomicU32,
    /// The thread that has asked last, and the other one before it.
    askers: [AtomicU32; 2],
    in_a_row: AtomicU32,
    requests: AtomicU64,
    /// The request at which the guest's CPU was last looked at, and the number of requests for which that counts.
    followed: [AtomicU64; 2],
    answered: Mutex<Option<Instant>>,
    doubts: AtomicU32,
    /// Until when the last look at the load counts, and whether it has found a CPU for the guest.
    load: Mutex<Option<(Instant, bool)>>,
    is_dense: AtomicBool,
    /// Readers that keep away. The seat is taken only while one of them watches it.
    watchers: AtomicU32,
    away: (Mutex<()>, Condvar),
}

impl Attention {
    /// Notes a request of a thread; 0: of the kernel itself.
    pub fn asked(&self, thread: u32) {
        let number = self.requests.fetch_add(1, Relaxed);
        if thread == 0 {
            return;
        }
        let last = self.askers[0].swap(thread, Relaxed);
        let takes_turns = last != thread && self.askers[1].swap(last, Relaxed) == thread;
        self.doubt(takes_turns);
        let answered = *self.answered.lock().unwrap_or_else(PoisonError::into_inner);
        let pause = answered.map_or(Duration::MAX, |at| at.elapsed());
        if pause < SOON {
            self.in_a_row.fetch_add(1, Relaxed);
        } else if !self.is_dense.load(Relaxed) {
            self.in_a_row.store(0, Relaxed);
        }
        let [at, lasts] = &self.followed;
        let since = number.wrapping_sub(at.load(Relaxed));
        let is_due = since >= FOLLOW_EVERY || pause >= FAR && since >= lasts.load(Relaxed);
        if last != thread {
            lasts.store(0, Relaxed);
        } else if is_due && self.seat.is_ours() {
            let has_moved = self.seat.follow(thread as i32);
            at.store(number, Relaxed);
            lasts
                .store(if has_moved { 1 } else { (2 * lasts.load(Relaxed)).clamp(2, FOLLOW_EVERY) }, Relaxed);
        }
    }

    fn doubt(&self, takes_turns: bool) {
        let doubts = self.doubts.load(Relaxed);
        let doubts = if takes_turns { doubts + DOUBT } else { doubts.saturating_sub(1) };
        self.doubts.store(doubts.min(MOST_DOUBTS), Relaxed);
        if doubts > MOST_DOUBTS {
            self.call_back();
            *self.load.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((Instant::now() + LOOK_LASTS, false));
        }
    }

    /// Returns when the calling reader is to read the next request.
    pub fn await_turn(&self) {
        *self.answered.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        // A reader in the seat has a CPU, or its watchers call it back. The load would count those who answer it.
        let has_cpu = || self.seat.is_ours() || self.seat.is_taken() || self.has_cpu_for_guest();
        if self.in_a_row.load(Relaxed) < IN_A_ROW || !self.seat.is_of_use() || !has_cpu() {
            return self.free_seat();
        }
        self.is_dense.store(true, Relaxed);
        if self.seat.is_ours() {
            return;
        }
        if self.seat.is_taken() || self.watchers.load(Relaxed) == 0 {
            return self.keep_away();
        }
        self.seat.take();
        self.followed[1].store(0, Relaxed);
        // The watchers may have been called back just before.
        if !self.is_dense.load(Relaxed) {
            self.seat.free();
        }
    }

    /// Notes that the calling thread brings a frame of home's.
    pub fn brings(&self, bytes: usize) {
        if bytes > SMALL {
            return self.free_second_seat();
        }
        if self.small_frames.load(Relaxed) < SMALL_IN_A_ROW {
            self.small_frames.fetch_add(1, Relaxed);
            return;
        }
        let second = &self.second_seat;
        let Some(cpu) = self.seat.cpu().filter(|_| self.seat.is_taken() && second.is_of_use()) else {
            return;
        };
        second.take();
        if second.is_ours() && second.cpu() != Some(cpu) {
            second.go_to(cpu);
        }
        // Nobody watches a second seat that was taken after the first one was freed.
        if !self.seat.is_taken() {
            second.free();
        }
    }

    /// Gives the thread that brings home's frames its usual scheduling.
    pub fn free_second_seat(&self) {
        self.small_frames.store(0, Relaxed);
        self.second_seat.free();
    }

    /// Frees the seats, and has all readers go to the device again. A reader must call this before it waits.
    pub fn call_back(&self) {
        self.in_a_row.store(0, Relaxed);
        self.free_seat();
    }

    fn free_seat(&self) {
        let was_dense = self.is_dense.swap(false, Relaxed);
        self.seat.free();
        self.second_seat.free();
        if was_dense {
            self.away.1.notify_all();
        }
    }

    /// Waits as long as other readers get on with the requests.
    fn keep_away(&self) {
        let mut guard = self.away.0.lock().unwrap_or_else(PoisonError::into_inner);
        self.watchers.fetch_add(1, Relaxed);
        while self.is_dense.load(Relaxed) {
            let before = self.requests.load(Relaxed);
            guard = self.away.1.wait_timeout(guard, WATCH_EVERY).unwrap_or_else(PoisonError::into_inner).0;
            if self.requests.load(Relaxed) < before + FEWEST {
                self.call_back();
            }
        }
        self.watchers.fetch_sub(1, Relaxed);
    }

    fn has_cpu_for_guest(&self) -> bool {
        let mut load = self.load.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let known = load.filter(|(until, _)| now < *until);
        let look = || (now + LOOK_LASTS, look_at_load(self.seat.cpus()).unwrap_or(false));
        load.insert(known.unwrap_or_else(look)).1
    }
}

/// Whether every thread that wants to run has a CPU, the calling one and the guest's among them.
fn look_at_load(cpus: usize) -> Option<bool> {
    static LOAD: OnceLock<Option<File>> = OnceLock::new();
    let mut text = [0; 128];
    let length =
        LOAD.get_or_init(|| File::open("/proc/loadavg").ok()).as_ref()?.read_at(&mut text, 0).ok()?;
    Some(has_room(str::from_utf8(&text[..length]).ok()?, cpus))
}

/// Whether the runnable threads of `/proc/loadavg` fit on so many CPUs.
fn has_room(loadavg: &str, cpus: usize) -> bool {
    let runnable = loadavg.split([' ', '/']).nth(3).and_then(|count| count.parse::<usize>().ok());
    cpus > 1 && runnable.is_some_and(|runnable| runnable <= cpus)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;

    /// Readers that one thread keeps busy, on a node with room.
    fn dense() -> Option<Attention> {
        let attention = Attention { seat: super::super::seat::tests::seat()?, ..Attention::default() };
        attention.asked(7);
        attention.in_a_row.store(IN_A_ROW, Relaxed);
        *attention.load.lock().expect("free") = Some((Instant::now() + Duration::from_secs(3600), true));
        Some(attention)
    }

    #[test]
    fn no_reader_takes_the_seat_on_a_busy_node() {
        assert!(has_room("0.10 0.20 0.30 2/400 99\n", 2));
        assert!(!has_room("0.10 0.20 0.30 3/400 99\n", 2));
        assert!(!has_room("0.10 0.20 0.30 1/400 99\n", 1));
        assert!(!has_room("", 8));
    }

    #[test]
    fn the_seat_serves_one_thread_after_the_other_but_not_two_at_once() {
        let Some(attention) = dense() else { return };
        attention.watchers.store(1, Relaxed);
        attention.await_turn();
        (8..100).for_each(|thread| attention.asked(thread));
        assert!(attention.seat.is_ours());
        (0..MOST_DOUBTS).for_each(|turn| attention.asked(7 + turn % 2));
        assert!(!attention.seat.is_ours());
    }

    #[test]
    fn the_second_seat_is_for_small_frames_while_a_reader_has_the_first() {
        let Some((first, second_seat)) = dense().zip(super::super::seat::tests::seat()) else { return };
        let attention = Attention { second_seat, ..first };
        let is_seated_after = |frames: &[usize]| {
            frames.iter().for_each(|&bytes| attention.brings(bytes));
            attention.second_seat.is_ours()
        };
        let small = [SMALL; SMALL_IN_A_ROW as usize + 1];
        assert!(!is_seated_after(&small));
        let (cpu, seated, done) = (linux::sched::current_cpu(), Barrier::new(2), Barrier::new(2));
        let seen = std::thread::scope(|scope| {
            scope.spawn(|| {
                attention.seat.take();
                attention.seat.go_to(cpu);
                seated.wait();
                done.wait();
            });
            seated.wait();
            let mut seen = [&small[..], &[SMALL + 1], &small[1..], &[1]].map(is_seated_after).to_vec();
            seen.push(linux::sched::allowed() == [cpu]);
            attention.call_back();
            seen.push(is_seated_after(&small));
            done.wait();
            seen
        });
        assert_eq!(seen, [true, false, false, true, true, false]);
    }

    #[test]
    fn a_reader_that_is_held_up_loses_the_seat() {
        let Some(attention) = dense() else { return };
        attention.seat.take();
        std::thread::scope(|scope| _ = scope.spawn(|| attention.await_turn()));
        assert!(!attention.seat.is_ours());
    }
}
