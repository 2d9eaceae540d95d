//! Keeps a family on one CPU while it is rebuilt. The restorer and the processes wait for each other all the time,
//! and waking a task on an idle CPU takes several times as long as switching to it.

use crate::image::ProcessImage;
use crate::tracee::Tracee;
use linux::sched;

/// Fewest processes for which one CPU pays. A few are done before it pays, and the threads of one process are set at
/// the same time.
const MANY: usize = 8;

/// Keeps the calling thread, and all tasks that it makes, on its present CPU until the drop.
pub struct OneCpu {
    /// The CPUs that the thread was allowed before. `None`: it keeps them.
    masks: Option<Vec<u8>>,
}

impl OneCpu {
    /// Takes one CPU for a restore of so many processes. If that is not possible, nothing changes.
    pub fn take(processes: usize) -> OneCpu {
        let masks = (processes >= MANY).then(pin).flatten();
        OneCpu { masks }
    }

    /// Whether the thread is kept on one CPU.
    pub fn is_taken(&self) -> bool {
        self.masks.is_some()
    }

    /// Gives the finished threads the CPUs that they had. If this machine has none of these, they get those of the
    /// restorer.
    pub fn release(&self, images: &[ProcessImage], tracees: &[Tracee]) {
        let Some(before) = &self.masks else { return };
        for (image, tracee) in images.iter().zip(tracees) {
            for tid in (0..tracee.thread_count()).map(|i| tracee.tid(i)) {
                let thread = image.threads.iter().find(|thread| thread.tid == tid);
                let its_own = thread.map(|thread| sched::set_affinity(tid, &thread.affinity));
                if !matches!(its_own, Some(Ok(()))) {
                    let _ = sched::set_affinity(tid, before);
                }
                // A deadline needs all CPUs, and could not be set before.
                if let Some(thread) = thread.filter(|thread| sched::is_deadline(&thread.sched)) {
                    let _ = sched::set_attributes(tid, &thread.sched);
                }
            }
        }
    }
}

impl Drop for OneCpu {
    fn drop(&mut self) {
        if let Some(before) = &self.masks {
            let _ = sched::set_affinity(0, before);
        }
    }
}

fn pin() -> Option<Vec<u8>> {
    let before = sched::affinity(0).ok()?;
    let cpu = nix::sched::sched_getcpu().ok()?;
    let mut one = vec![0; before.len()];
    *one.get_mut(cpu / 8)? |= 1 << (cpu % 8);
    sched::set_affinity(0, &one).ok()?;
    Some(before)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_for_many_and_only_for_a_while() {
        let before = sched::affinity(0).expect("a mask");
        drop(OneCpu::take(MANY - 1));
        let taken = OneCpu::take(MANY);
        let meanwhile = sched::affinity(0).expect("a mask");
        assert_eq!(meanwhile.iter().map(|byte| byte.count_ones()).sum::<u32>(), 1);
        drop(taken);
        assert_eq!(sched::affinity(0).expect("a mask"), before);
    }
}
