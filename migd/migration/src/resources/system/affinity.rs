//! sched_setaffinity(2) for a guest's own threads. Runtimes ask which CPUs they have, and bind threads to them: LLVM's and Intel's
//! OpenMP visit each CPU as they start, and .NET gives each new thread all of them.
//!
//! The host serves such calls for a job that has come with all CPUs. In the images of a move, an empty mask says that a thread has
//! all CPUs of its node.
//!
//! A guest runs only on CPUs whose numbers home has too. Allocators index arrays by the number of the present CPU (getcpu(2),
//! rseq), and have sized them by home's `/sys`. Nothing can change the number that the kernel tells.

use crate::syscalls::caller::thread_of;
use checkpoint::image::ProcessImage;
use linux::seccomp::{Answer, Call};
use linux::{process_vm as memory, sched};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The longest mask, bytes (`CONFIG_NR_CPUS` is 8192 at most).
const LONGEST: usize = 1024;

/// Says that only the deputy has the thread's mask. The kernel refuses a mask without a CPU, so it changes nothing at home.
const AS_AT_HOME: [u8; 1] = [0];

/// Most different masks of one stay.
const MOST: usize = 4096;

fn covers(mask: &[u8], other: &[u8]) -> bool {
    other.iter().enumerate().all(|(at, cpus)| cpus & !mask.get(at).unwrap_or(&0) == 0)
}

/// Empties the masks of threads that leave home with all of its CPUs.
pub fn leave_home(images: &mut [ProcessImage]) {
    let Ok(all) = sched::affinity(0) else { return };
    let threads = images.iter_mut().flat_map(|image| &mut image.threads);
    threads.filter(|thread| covers(&thread.affinity, &all)).for_each(|thread| thread.affinity.clear());
}

/// The masks of a sandbox's guests.
#[derive(Debug)]
pub struct Affinities {
    /// The CPUs that the node's owner has given to the daemon.
    offered: Vec<u8>,
    /// See [`machine::possible_cpus`].
    cpus_at_home: AtomicUsize,
    /// The masks that guests have chosen, and that lack some CPU. `None`: the job has come with such a mask.
    chosen: Mutex<Option<BTreeSet<Vec<u8>>>>,
}

impl Default for Affinities {
    fn default() -> Affinities {
        Affinities {
            offered: sched::affinity(0).unwrap_or_default(),
            cpus_at_home: AtomicUsize::new(8 * LONGEST),
            chosen: Mutex::default(),
        }
    }
}

impl Affinities {
    /// The offered CPUs whose numbers home has.
    fn usable(&self) -> Vec<u8> {
        let count = self.cpus_at_home.load(Ordering::Relaxed);
        let below = |at: usize| ((1u16 << count.saturating_sub(8 * at).min(8)) - 1) as u8;
        self.offered.iter().enumerate().map(|(at, cpus)| cpus & below(at)).collect()
    }

    /// Keeps the threads of a guest that has not run yet on these CPUs.
    pub fn confine(&self, pid: i32) -> nix::Result<()> {
        let usable = self.usable();
        let tids =
            if usable == self.offered { Vec::new() } else { linux::proc::tids(pid).unwrap_or_default() };
        tids.into_iter().try_for_each(|tid| sched::set_affinity(tid, &usable))
    }

    /// Begins a stay of these processes.
    pub fn arrive<'a>(&self, images: impl Iterator<Item = &'a ProcessImage>, cpus_at_home: usize) {
        self.cpus_at_home.store(cpus_at_home, Ordering::Relaxed);
        let have_all = images.flat_map(|image| &image.threads).all(|thread| thread.affinity.is_empty());
        *self.chosen.lock() = have_all.then(BTreeSet::new);
    }

    /// Leaves only those masks in the image of a guest that the job has chosen.
    pub fn leave(&self, image: &mut ProcessImage) {
        for thread in &mut image.threads {
            match &*self.chosen.lock() {
                Some(chosen) if chosen.contains(&thread.affinity) => {}
                Some(_) => thread.affinity.clear(),
                None => thread.affinity = AS_AT_HOME.into(),
            }
        }
    }

    /// Makes the call, as the guest could change its mask after a check. `None`: it needs home.
    pub fn set(&self, call: &Call) -> Option<Answer> {
        let mut wanted = vec![0; (call.args[1] as u32 as usize).min(LONGEST)];
        if memory::read(call.tid, call.args[2], &mut wanted).is_err() {
            return (call.args[2] == 0).then_some(Answer::Error(nix::errno::Errno::EFAULT));
        }
        let tid = match call.args[0] as i32 {
            0 => call.tid,
            other => thread_of(call.tid, other)?,
        };
        let mut chosen = self.chosen.lock();
        let (chosen, before) =
            (chosen.as_mut().filter(|chosen| chosen.len() < MOST)?, sched::affinity(tid).ok()?);
        // The kernel takes out the CPUs that the guest's control group lacks.
        let give = |mask: &[u8]| sched::set_affinity(tid, mask).and_then(|()| sched::affinity(tid)).ok();
        let all = give(&self.usable())?;
        if !covers(&wanted, &all) {
            let Some(given) = covers(&all, &wanted).then(|| give(&wanted)).flatten() else {
                give(&before);
                return None;
            };
            chosen.insert(given);
        }
        Some(Answer::Value(0))
    }
}
