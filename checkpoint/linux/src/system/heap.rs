//! Settings of the C library's allocator for freed memory.

/// Allocations from this length on are mappings of their own, which are unmapped when they are freed, bytes.
const MAPPED_FROM: i32 = 4 << 20;
/// Length of free memory at the end of a heap from which on it is returned to the kernel, bytes.
const KEPT: i32 = 8 << 20;
/// Number of heaps, which all threads share.
const HEAPS: i32 = 4;

/// Keeps freed memory for the next allocations, up to 32 MiB of it. Buffers of a megabyte come and go with each
/// message. A fresh buffer costs a page fault and a page of zeros for each 4 KiB, which takes longer than filling it
/// (mallopt(3)).
pub fn keep_freed() {
    #[cfg(target_env = "gnu")]
    for (what, value) in
        [(libc::M_MMAP_THRESHOLD, MAPPED_FROM), (libc::M_TRIM_THRESHOLD, KEPT), (libc::M_ARENA_MAX, HEAPS)]
    {
        // SAFETY: it sets a number of the allocator's.
        unsafe { libc::mallopt(what, value) };
    }
}
