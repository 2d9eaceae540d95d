//! Stacks that grow downwards by themselves (`MAP_GROWSDOWN`, mmap(2)), and the gap that is kept below them.

use crate::calls::{PAGE, PRIVATE, RW, at, fill, is_filled, map, pipe, unmap};
use crate::{Meeting, same};
use std::hint::black_box;

/// Pages of address space that belong to each stack.
const ROOM: usize = 2048;
/// Pages that a stack has from the beginning.
const FIRST: usize = 16;
/// Pages that the kernel keeps free between a stack and the mapping below it (`stack_guard_gap`, mm/mmap.c).
const GAP: usize = 256;

/// A range of address space with one stack and nothing else in it.
struct Room {
    start: *mut u8,
}

impl Room {
    /// Makes several rooms, none of which has its stack in the free part of another.
    fn several<const N: usize>() -> [Room; N] {
        let reserve = |_| map(0, ROOM, libc::PROT_NONE, PRIVATE | libc::MAP_NORESERVE, -1);
        [(); N].map(reserve).map(Room::at)
    }

    fn at(start: *mut u8) -> Room {
        unmap(start, ROOM);
        let stack = at(start, ROOM - FIRST);
        let flags = PRIVATE | libc::MAP_GROWSDOWN | libc::MAP_FIXED_NOREPLACE;
        assert_eq!(map(stack as usize, FIRST, RW, flags, -1), stack, "not there");
        Room { start }
    }

    /// The page that begins `below` pages below the end.
    fn page(&self, below: usize) -> *mut u8 {
        at(self.start, ROOM - below)
    }

    /// Whether the page can be read. A system call grows a stack as the program itself does, and reports if it cannot.
    fn can_be_read(&self, below: usize) -> bool {
        let pipe = pipe(0);
        // SAFETY: the descriptors are ours; what cannot be read is told by EFAULT.
        unsafe {
            let wrote = libc::write(pipe[1], self.page(below).cast(), 1);
            libc::close(pipe[0]);
            libc::close(pipe[1]);
            wrote == 1
        }
    }

    fn grow(&self, pages: std::ops::RangeInclusive<usize>, seed: u64) {
        pages.for_each(|below| fill(self.page(below), PAGE, seed + below as u64));
    }

    /// The first page whose contents are wrong.
    fn wrong(&self, mut pages: std::ops::RangeInclusive<usize>, seed: u64) -> Option<usize> {
        pages.find(|&below| !is_filled(self.page(below), PAGE, seed + below as u64))
    }
}

/// Uses this many pages of the stack on which the thread runs.
#[inline(never)]
fn deep(pages: u64) -> u64 {
    let page = black_box([pages as u8; PAGE]);
    let below = if pages == 0 { 0 } else { deep(pages - 1) };
    below + u64::from(page[black_box(17)])
}

pub fn run(meeting: &Meeting) {
    let [free, bounded] = Room::several();
    free.grow(1..=300, 1000);
    // This mapping lies below the second stack, near enough to be in its way before the stack fills its room.
    let below = map(bounded.start as usize, 8, RW, PRIVATE | libc::MAP_FIXED_NOREPLACE, -1);
    fill(below, 8 * PAGE, 7);
    bounded.grow(1..=600, 5000);
    let used = deep(64);
    meeting.pause();
    same("a stack that has grown", free.wrong(1..=300, 1000), None);
    free.grow(301..=900, 1000);
    same("a stack that has grown further", free.wrong(1..=900, 1000), None);
    same("a stack above something", bounded.wrong(1..=600, 5000), None);
    let most = ROOM - 8 - GAP;
    same("the last page above the gap", bounded.can_be_read(most), true);
    same("the gap", bounded.can_be_read(most + 1), false);
    same("what is below the gap", is_filled(below, 8 * PAGE, 7), true);
    same("the stack of the process", deep(64), used);
    // This depth is far more than the stack had when it was saved. The limit is 8 MiB or more everywhere.
    same("the stack of the process, deeper", deep(1000) > used, true);
}
