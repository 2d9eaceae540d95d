//! The seat beside a guest: one reader runs on the CPU of the thread that asks, and the two take turns there.
//!
//! The kernel wakes a thread on an idle CPU if there is one, and an idle CPU takes several times as long to wake as a request
//! takes. A CPU on which only threads of `SCHED_IDLE` run counts as idle (`select_idle_sibling`, kernel/sched/fair.c). So a
//! reader of that policy on the guest's CPU keeps the guest there, and no other CPU is woken.
//!
//! Any other work on that CPU holds the reader up. So every thread can free the seat, and needs no lock for that.

use linux::proc::status::Stat;
use linux::sched;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};

/// Field of `/proc/PID/stat` with the CPU on which a thread ran last.
const PROCESSOR: usize = 39;

/// The scheduling that readers have outside of the seat.
struct Usual {
    attributes: Vec<u8>,
    cpus: Vec<u8>,
}

impl Usual {
    /// The scheduling of the calling thread. `None`: the thread might not get it back, which takes `CAP_SYS_NICE`.
    fn of_this_thread() -> Option<Usual> {
        let attributes = sched::attributes(0).ok().filter(|attributes| sched::nice_of(attributes) < 0)?;
        Some(Usual { attributes, cpus: sched::affinity(0).ok()? })
    }

    fn give_to(&self, tid: i32) {
        // Both fail only if the thread has ended.
        let _ = sched::set_attributes(tid, &self.attributes);
        let _ = sched::set_affinity(tid, &self.cpus);
    }
}

/// See the module.
#[derive(Default)]
pub struct Seat {
    /// The TID of the reader that has the seat; 0: it is free.
    reader: AtomicI32,
    /// See [`Seat::cpu`], plus 1.
    cpu: AtomicUsize,
    usual: OnceLock<Option<Usual>>,
}

fn this_thread() -> i32 {
    thread_local!(static TID: i32 = nix::unistd::gettid().as_raw());
    TID.with(|tid| *tid)
}

impl Seat {
    /// Whether the calling reader has the right to take the seat, and more than one CPU to choose from.
    pub fn is_of_use(&self) -> bool {
        self.usual.get_or_init(|| Usual::of_this_thread().filter(|_| sched::cpus() > 1)).is_some()
    }

    /// The number of CPUs that readers may use.
    pub fn cpus(&self) -> usize {
        self.usual().map_or(1, |usual| usual.cpus.iter().map(|byte| byte.count_ones() as usize).sum())
    }

    fn usual(&self) -> Option<&Usual> {
        self.usual.get()?.as_ref()
    }

    /// Whether the calling reader has the seat.
    pub fn is_ours(&self) -> bool {
        self.reader.load(SeqCst) == this_thread()
    }

    /// Whether another reader has the seat.
    pub fn is_taken(&self) -> bool {
        ![0, this_thread()].contains(&self.reader.load(SeqCst))
    }

    /// Gives the calling reader the seat if that is free. The reader loses it when it starts a thread, which would inherit its scheduling.
    pub fn take(self: &Arc<Self>) {
        if self.reader.compare_exchange(0, this_thread(), SeqCst, SeqCst).is_ok() {
            let seat = Arc::clone(self);
            linux::threads::before_starts(move || seat.change(|_| false));
            self.cpu.store(0, SeqCst);
            self.change(|usual| sched::set_attributes(0, &sched::when_idle(&usual.attributes)).is_ok());
        }
    }

    /// Moves the reader that has the seat, which calls this, to the CPU of a thread. Returns whether the reader was elsewhere.
    pub fn follow(&self, tid: i32) -> bool {
        let cpu = Stat::read(tid).ok().and_then(|stat| stat.number(PROCESSOR));
        cpu.is_some_and(|cpu| self.go_to(cpu as usize))
    }

    /// The CPU to which the seat was last moved since it was taken.
    pub fn cpu(&self) -> Option<usize> {
        self.cpu.load(SeqCst).checked_sub(1)
    }

    /// Like [`Seat::follow`], for a CPU.
    pub fn go_to(&self, cpu: usize) -> bool {
        let was_elsewhere = sched::current_cpu() != cpu;
        self.cpu.store(cpu + 1, SeqCst);
        self.change(|usual| {
            let mut only = vec![0; usual.cpus.len()];
            only.get_mut(cpu / 8).into_iter().for_each(|byte| *byte = usual.cpus[cpu / 8] & 1 << (cpu % 8));
            sched::set_affinity(0, &only).is_ok()
        });
        was_elsewhere
    }

    /// Changes the calling reader's scheduling. It gets the usual one if that fails, or if the seat was freed meanwhile.
    fn change(&self, change: impl FnOnce(&Usual) -> bool) {
        let Some(usual) = self.usual() else { return };
        if !change(usual) || !self.is_ours() {
            let _ = self.reader.compare_exchange(this_thread(), 0, SeqCst, SeqCst);
            usual.give_to(0);
        }
    }

    /// Gives the reader in the seat its usual scheduling.
    pub fn free(&self) {
        if let (reader @ 1.., Some(usual)) = (self.reader.swap(0, SeqCst), self.usual()) {
            usual.give_to(reader);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A seat for the calling thread, whatever priority that has. `None`: the test lacks the right to leave it.
    pub fn seat() -> Option<Arc<Seat>> {
        let usual = Usual { attributes: sched::attributes(0).ok()?, cpus: sched::affinity(0).ok()? };
        let seat = Arc::new(Seat { usual: Some(usual).into(), ..Seat::default() });
        let has_right = nix::unistd::geteuid().is_root();
        has_right.then_some(seat).or_else(|| {
            skips::skip_this("only root gets back from SCHED_IDLE");
            None
        })
    }

    #[test]
    fn another_thread_gives_a_reader_back_what_the_seat_took() {
        let Some(seat) = seat() else { return };
        let now = || (sched::attributes(0), sched::cpus());
        let before = now();
        seat.take();
        seat.follow(this_thread());
        assert!(seat.is_ours() && now().0 != before.0 && now().1 == 1);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                assert!(seat.is_taken());
                seat.free();
            });
        });
        assert_eq!(now(), before);
        seat.follow(this_thread());
        assert_eq!(now(), before, "a reader that has lost the seat does not stay on one CPU");
    }

    #[test]
    fn a_new_thread_inherits_nothing_of_the_seat() {
        let now = || (sched::attributes(0), sched::cpus());
        let seated = move || {
            let Some(seat) = seat() else { return };
            let before = now();
            seat.take();
            seat.follow(this_thread());
            assert_eq!(linux::threads::aside("new", now).ok(), Some(before));
            assert!(!seat.is_ours());
        };
        std::thread::spawn(seated).join().expect("as before");
    }
}
