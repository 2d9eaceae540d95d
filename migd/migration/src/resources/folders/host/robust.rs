//! Keeps the end of a copy from showing in mapped files.
//!
//! The kernel marks the robust mutexes of a thread that ends (`exit_robust_list`, kernel/futex). In a shared folder, the mark would reach the
//! file while the same thread holds the mutex on another node.

use linux::{proc, process_vm, sched};

/// Empties the lists of robust mutexes in frozen processes that will never run again.
pub fn spare_mutexes(pids: impl IntoIterator<Item = i32>) {
    for tid in pids.into_iter().flat_map(|pid| proc::tids(pid).unwrap_or_default()) {
        if let Ok((head @ 1.., _)) = sched::robust_list(tid) {
            // `struct robust_list_head`: the first entry, an offset, and an entry that is being changed. A thread that has ended needs nothing.
            let _ = process_vm::write(tid, head, &[head, 0, 0].map(u64::to_ne_bytes).concat());
        }
    }
}
