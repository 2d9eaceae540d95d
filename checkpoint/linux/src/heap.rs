//! Settings of the C library's allocator for freed memory, and large buffers that it need not clear.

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

/// Zeros that take memory only where they are written, for a buffer that lives long and is seldom full. With
/// [`keep_freed`], calloc(3) would touch each page.
pub fn untouched(len: usize) -> Vec<u8> {
    // SAFETY: 0 is a byte.
    unsafe { untouched_of(len) }
}

/// Like [`untouched`].
///
/// # Safety
/// Zeros must be a value of `T`.
pub(crate) unsafe fn untouched_of<T>(count: usize) -> Vec<T> {
    const PAGE: usize = 4096;
    let mut all = Vec::<T>::with_capacity(count);
    let (start, len) = (all.as_mut_ptr().cast::<u8>(), count * size_of::<T>());
    let head = start.align_offset(PAGE).min(len);
    let pages = (len - head) / PAGE * PAGE;
    // SAFETY: all three ranges lie in the allocation, and together cover `count` values. The heap is private anonymous
    // memory, which reads as zeros after `MADV_DONTNEED` (madvise(2)).
    unsafe {
        let is_dropped = libc::madvise(start.add(head).cast(), pages, libc::MADV_DONTNEED) == 0;
        let tail = if is_dropped { head + pages } else { head };
        start.write_bytes(0, head);
        start.add(tail).write_bytes(0, len - tail);
        all.set_len(count);
    }
    all
}

#[cfg(test)]
mod tests {
    #[test]
    fn memory_that_was_used_before_is_zero() {
        for len in [0, 1, 4095, 4096, 8193, 100_000] {
            drop(std::hint::black_box(vec![7_u8; len]));
            assert!(super::untouched(len) == vec![0; len], "{len} bytes");
        }
    }
}
