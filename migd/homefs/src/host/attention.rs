//! A reader that stays awake for a thread which asks all the time.
//!
//! The host answers most requests of a walker or a loader itself, in a few microseconds. Waking the reader on an idle CPU
//! takes ten times as long. So if one thread keeps asking and the node has a CPU to spare, one reader looks for the next
//! request without sleeping. The other readers keep away from the device meanwhile, as the kernel would wake one of them
//! for each request. They come back when another thread asks, or when that reader is held up.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// Requests of one thread in a row, each soon after the answer before, from which on a reader stays awake.
const IN_A_ROW: u32 = 16;
/// Longest time between an answer and a request that counts as soon.
const SOON: Duration = Duration::from_micros(300);
/// Longest time for which a reader stays awake in vain.
const AWAKE: Duration = Duration::from_micros(80);
/// A wait in vain adds this to the doubts, and a good one takes 1 away. Beyond the limit, readers sleep for a while: the
/// guest computes between its requests, or waits for the CPU of the very reader.
const DOUBT: u32 = 4;
const MOST_DOUBTS: u32 = 32;
/// The time for which a look at the node's load counts, and for which readers sleep after too many doubts.
const LOOK_LASTS: Duration = Duration::from_millis(10);
/// How often readers that keep away look whether the one at the device is held up.
const WATCH_EVERY: Duration = Duration::from_millis(2);

/// The readers' view of how densely requests come.
#[derive(Default)]
pub struct Attention {
    /// The thread that has asked last, and how often in a row.
    asker: AtomicU32,
    in_a_row: AtomicU32,
    requests: AtomicU64,
    answered: Mutex<Option<Instant>>,
    doubts: AtomicU32,
    /// Until when the last look at the load counts, and whether it has found a CPU to spare.
    load: Mutex<Option<(Instant, bool)>>,
    /// Readers that wait at the device, asleep or not.
    waiting: AtomicUsize,
    is_dense: AtomicBool,
    away: (Mutex<()>, Condvar),
}

impl Attention {
    /// Notes a request of a thread; 0: of the kernel itself.
    pub fn asked(&self, thread: u32) {
        self.requests.fetch_add(1, Relaxed);
        if thread == 0 {
            return;
        }
        let is_same = self.asker.swap(thread, Relaxed) == thread;
        let answered = *self.answered.lock().unwrap_or_else(PoisonError::into_inner);
        let is_soon = answered.is_some_and(|at| at.elapsed() < SOON);
        if is_same && is_soon {
            self.in_a_row.fetch_add(1, Relaxed);
        } else if !is_same || !self.is_dense.load(Relaxed) {
            self.in_a_row.store(0, Relaxed);
            self.call_back();
        }
    }

    /// Lets a reader wait for its next request with `read`. `is_answered`: no guest waits for home, so the next request may
    /// come at once. `has_come` tells whether there is a request, without waiting.
    pub fn await_request<T>(
        &self,
        is_answered: bool,
        has_come: impl Fn() -> bool,
        read: impl FnOnce() -> T,
    ) -> T {
        *self.answered.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
        let is_dense = self.in_a_row.load(Relaxed) >= IN_A_ROW && self.has_spare_cpu();
        match is_dense {
            true => self.is_dense.store(true, Relaxed),
            false => self.call_back(),
        }
        if is_dense && self.waiting.load(Relaxed) > 0 {
            self.keep_away();
        }
        if self.waiting.fetch_add(1, Relaxed) == 0 && is_answered {
            self.stay_awake(has_come);
        }
        let request = read();
        self.waiting.fetch_sub(1, Relaxed);
        request
    }

    /// Looks for an event for a moment without sleeping, if requests come densely. Returns whether it has come.
    pub fn stay_awake(&self, mut has_come: impl FnMut() -> bool) -> bool {
        if !self.is_dense.load(Relaxed) {
            return false;
        }
        let begun = Instant::now();
        while begun.elapsed() < AWAKE {
            if has_come() {
                self.doubts.store(self.doubts.load(Relaxed).saturating_sub(1), Relaxed);
                return true;
            }
        }
        if self.doubts.fetch_add(DOUBT, Relaxed) >= MOST_DOUBTS {
            self.doubts.store(0, Relaxed);
            *self.load.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((Instant::now() + LOOK_LASTS, false));
            self.call_back();
        }
        false
    }

    /// Has all readers go to the device again.
    pub fn call_back(&self) {
        if self.is_dense.swap(false, Relaxed) {
            self.away.1.notify_all();
        }
    }

    /// Waits as long as another reader gets on with the requests.
    fn keep_away(&self) {
        let mut guard = self.away.0.lock().unwrap_or_else(PoisonError::into_inner);
        while self.is_dense.load(Relaxed) {
            let before = self.requests.load(Relaxed);
            guard = self.away.1.wait_timeout(guard, WATCH_EVERY).unwrap_or_else(PoisonError::into_inner).0;
            if self.requests.load(Relaxed) == before {
                self.in_a_row.store(0, Relaxed);
                self.call_back();
            }
        }
    }

    fn has_spare_cpu(&self) -> bool {
        let mut load = self.load.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        let known = load.filter(|(until, _)| now < *until);
        load.insert(known.unwrap_or_else(|| (now + LOOK_LASTS, look_for_spare_cpu().unwrap_or(false)))).1
    }
}

/// Whether every thread that wants to run has a CPU, the calling one and the guest's among them.
fn look_for_spare_cpu() -> Option<bool> {
    static LOAD: OnceLock<Option<File>> = OnceLock::new();
    let mut text = [0; 128];
    let length =
        LOAD.get_or_init(|| File::open("/proc/loadavg").ok()).as_ref()?.read_at(&mut text, 0).ok()?;
    Some(has_room(str::from_utf8(&text[..length]).ok()?, linux::sched::cpus()))
}

/// Whether the runnable threads of `/proc/loadavg` fit on so many CPUs.
fn has_room(loadavg: &str, cpus: usize) -> bool {
    let runnable = loadavg.split([' ', '/']).nth(3).and_then(|count| count.parse::<usize>().ok());
    cpus > 1 && runnable.is_some_and(|runnable| runnable <= cpus)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::channel;

    /// Readers that one thread keeps busy, on a node with room.
    fn dense() -> Attention {
        let attention = Attention::default();
        attention.asked(7);
        attention.in_a_row.store(IN_A_ROW, Relaxed);
        *attention.load.lock().expect("free") = Some((Instant::now() + Duration::from_secs(3600), true));
        attention
    }

    #[test]
    fn no_reader_stays_awake_on_a_busy_node() {
        assert!(has_room("0.10 0.20 0.30 2/400 99\n", 2));
        assert!(!has_room("0.10 0.20 0.30 3/400 99\n", 2));
        assert!(!has_room("0.10 0.20 0.30 1/400 99\n", 1));
        assert!(!has_room("", 8));
    }

    #[test]
    fn a_reader_stays_awake_for_one_thread_only() {
        let attention = dense();
        attention.await_request(false, || unreachable!("a guest waits for home"), || ());
        assert!(attention.is_dense.load(Relaxed));
        attention.asked(8);
        attention.await_request(true, || unreachable!("two threads ask"), || ());
    }

    #[test]
    fn waits_in_vain_put_the_readers_to_sleep() {
        let attention = dense();
        (0..=MOST_DOUBTS / DOUBT).for_each(|_| attention.await_request(true, || false, || ()));
        assert!(!attention.is_dense.load(Relaxed));
    }

    #[test]
    fn a_reader_that_is_held_up_is_replaced() {
        let (attention, (is_there, has_gone), (goes_on, may_go_on)) = (dense(), channel(), channel());
        std::thread::scope(|scope| {
            let attention = &attention;
            let held = move || is_there.send(()).map(|()| may_go_on.recv());
            scope.spawn(move || attention.await_request(false, || false, held));
            has_gone.recv().expect("the first reader waits");
            attention.await_request(true, || false, || goes_on.send(())).expect("the second one reads");
        });
    }
}
