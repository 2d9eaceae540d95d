//! Pages that a process needs at once when it goes on. Post-copy does not leave them behind.

use crate::image::{ProcessImage, ThreadImage};
use linux::mapping::PAGE;

/// Bytes around the stack pointer that are hot. The next calls use the stack below it, and return addresses lie above
/// it.
const BELOW: u64 = 2 * PAGE;
const ABOVE: u64 = 8 * PAGE;
/// Indexes of registers in `struct user_regs_struct` (sys/user.h).
const RIP: usize = 16;
const RSP: usize = 19;
const FS_BASE: usize = 21;

/// Addresses of the hot pages, in rising order: the ends of stacks, the threads' own data (TLS), and the memory that
/// the kernel writes to for a thread. The kernel writes there even while the process is parked at its source.
pub fn pages(image: &ProcessImage) -> Vec<u64> {
    let mut pages: Vec<u64> = image.threads.iter().flat_map(of_thread).map(|at| at & !(PAGE - 1)).collect();
    pages.sort_unstable();
    pages.dedup();
    pages
}

fn of_thread(thread: &ThreadImage) -> impl Iterator<Item = u64> {
    let register = |n: usize| thread.regs.get(n).copied().unwrap_or(0);
    let (stack, own) = (register(RSP), register(FS_BASE));
    let around = |at: u64, below: u64, above: u64| {
        (at.saturating_sub(below)..at.saturating_add(above)).step_by(PAGE as usize)
    };
    // A `struct rseq` may end on the next page.
    let rseq = [thread.rseq.addr, thread.rseq.addr.saturating_add(thread.rseq.len.into())];
    let single = [register(RIP), thread.clear_child_tid, thread.robust_list.0].into_iter().chain(rseq);
    around(stack, BELOW, ABOVE).chain(around(own, 2 * PAGE, 2 * PAGE)).chain(single)
}
