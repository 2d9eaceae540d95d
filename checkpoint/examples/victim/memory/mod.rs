//! Every kind of mapping, and the map as a whole.

pub(super) mod aio;
pub(super) mod huge_pages;
pub(super) mod pkeys;
pub(super) mod stacks;

use crate::calls::{
    PAGE, PRIVATE, RW, SHARED, advise, anonymous, at, fill, flags_of, is_filled, map, ok, protect, status,
    unmap,
};
use crate::{Meeting, fail, same, same_each};
use std::os::fd::AsRawFd;

/// Reads `/proc/self/maps` into memory that is there already, so that the read changes nothing.
fn maps(buffer: &mut Vec<u8>) -> String {
    use std::io::Read;
    buffer.clear();
    let mut file = std::fs::File::open("/proc/self/maps").expect("maps");
    file.read_to_end(buffer).expect("reads maps");
    String::from_utf8_lossy(buffer).into_owned()
}

/// Lines of the map. Neighbours that are alike count as one: the kernel may have kept them apart for a reason that only
/// it knows, for example because one of them was writable once.
fn merged(maps: &str) -> Vec<(u64, u64, String)> {
    let mut out: Vec<(u64, u64, String)> = Vec::new();
    for line in maps.lines() {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let hex = |text: &str| u64::from_str_radix(text, 16).expect("hexadecimal");
        let (start, end) = words[0].split_once('-').expect("a range");
        let (start, end, offset) = (hex(start), hex(end), hex(words[2]));
        // The kernel gives shared memory a new number whenever it is made.
        let rest = if words[4] == "0" || words.get(5) == Some(&"/dev/zero") {
            format!("{} {}", words[1], words[5..].join(" "))
        } else {
            format!("{} {} {}", words[1], offset.wrapping_sub(start), words[3..].join(" "))
        };
        match out.last_mut() {
            Some(last) if last.1 == start && last.2 == rest => last.1 = end,
            _ => out.push((start, end, rest)),
        }
    }
    out
}

/// Uses about a mebibyte and a half of the stack.
#[inline(never)]
fn descend(depth: u64) -> u64 {
    let mut room = [depth; 512];
    std::hint::black_box(&mut room);
    if depth == 0 { room[0] } else { descend(depth - 1) + room[511] }
}

pub fn run(meeting: &Meeting) {
    let private = anonymous(2048);
    fill(private, 2048 * PAGE, 1);
    let (hole, guard, constant) = (at(private, 100), at(private, 200), at(private, 300));
    unmap(hole, 1);
    protect(guard, 4, libc::PROT_NONE);
    protect(constant, 4, libc::PROT_READ);
    let sparse = map(0, 4096, RW, PRIVATE | libc::MAP_NORESERVE, -1);
    fill(at(sparse, 4000), PAGE, 2);

    let shared = map(0, 16, RW, SHARED, -1);
    fill(shared, 16 * PAGE, 3);
    // SAFETY: a second mapping of shared memory (mremap(2), old size 0).
    let again = unsafe { libc::mremap(shared.cast(), 0, 16 * PAGE, libc::MREMAP_MAYMOVE) }.cast::<u8>();
    assert_ne!(again.cast(), libc::MAP_FAILED);
    let read_only_shared = map(0, 4, RW, SHARED, -1);
    fill(read_only_shared, 4 * PAGE, 4);
    protect(read_only_shared, 4, libc::PROT_READ);

    let path = meeting.dir.join("mapped");
    let original: Vec<u8> = (0..16 * PAGE).map(|n| (n % 251) as u8 | 1).collect();
    std::fs::write(&path, &original).expect("writes the file");
    let file = std::fs::File::options().read(true).write(true).open(&path).expect("opens");
    let copied = map(0, 16, RW, libc::MAP_PRIVATE, file.as_raw_fd());
    let read_only = map(0, 16, libc::PROT_READ, libc::MAP_PRIVATE, file.as_raw_fd());
    drop(file);
    let of_file = std::fs::File::open(&path).expect("opens");
    let shared_file = map(0, 16, libc::PROT_READ, libc::MAP_SHARED, of_file.as_raw_fd());
    drop(of_file);
    fill(at(copied, 3), PAGE, 5);
    // SAFETY: a page of the private mapping above.
    unsafe { at(copied, 5).write_bytes(0, PAGE) };
    fill(at(copied, 6), PAGE, 6);
    protect(at(copied, 6), 1, libc::PROT_READ);
    let huge = anonymous(4096);
    advise(huge, 4096, libc::MADV_HUGEPAGE);
    fill(huge, 4096 * PAGE, 7);
    let advised = anonymous(8);
    // Other flags than its neighbours' keep this range a mapping of its own.
    advise(advised, 8, libc::MADV_DONTFORK);
    advise(advised, 8, libc::MADV_DONTDUMP);
    advise(advised, 8, libc::MADV_NOHUGEPAGE);
    let locked = anonymous(8);
    // SAFETY: the mapping just made.
    ok("mlock", unsafe { libc::mlock(locked.cast(), 8 * PAGE) });
    descend(10);

    let wanted = [flags_of(huge), flags_of(advised), flags_of(locked), status("VmLck")];
    let mut buffer = Vec::with_capacity(1 << 16);
    // Three strings are made and dropped, so that the heap has room for those that follow.
    drop([maps(&mut buffer), maps(&mut buffer), maps(&mut buffer)]);
    let before = maps(&mut buffer);
    // SAFETY: asks for the end.
    let heap_end = unsafe { libc::sbrk(0) } as usize;
    meeting.pause();
    // SAFETY: asks for the end.
    same("the heap's end", unsafe { libc::sbrk(0) } as usize, heap_end);
    let after = maps(&mut buffer);
    let (after, before) = (merged(&after), merged(&before));
    same("mappings", after.len(), before.len());
    same_each("a line of the map", after, before);
    same("flags", [flags_of(huge), flags_of(advised), flags_of(locked), status("VmLck")], wanted);

    let intact = |from: usize, pages: usize| {
        // The pattern depends on the position in the whole mapping.
        let scratch = anonymous(2048);
        fill(scratch, 2048 * PAGE, 1);
        // SAFETY: both are mapped and readable over that length.
        let equal =
            unsafe { libc::memcmp(at(private, from).cast(), at(scratch, from).cast(), pages * PAGE) == 0 };
        unmap(scratch, 2048);
        equal
    };
    protect(guard, 4, libc::PROT_READ);
    same("private memory", [intact(0, 100), intact(101, 1947)], [true; 2]);
    same("sparse memory", is_filled(at(sparse, 4000), PAGE, 2), true);
    // SAFETY: within the mapping.
    same("its zeros", unsafe { sparse.read() }, 0);
    same("shared memory", is_filled(again, 16 * PAGE, 3), true);
    same("constant shared memory", is_filled(read_only_shared, 4 * PAGE, 4), true);
    fill(shared, PAGE, 8);
    same("shared memory is one", is_filled(again, PAGE, 8), true);
    // SAFETY: pages of the private mapping.
    unsafe {
        same("a changed page", is_filled(copied.add(3 * PAGE), PAGE, 5), true);
        same("a zeroed page", (0..PAGE).all(|n| copied.add(5 * PAGE + n).read() == 0), true);
        same("a constant page", is_filled(copied.add(6 * PAGE), PAGE, 6), true);
        for mapping in [copied, read_only, shared_file] {
            let page = std::slice::from_raw_parts(mapping.add(7 * PAGE), PAGE);
            same("a page of the file", page == &original[7 * PAGE..8 * PAGE], true);
        }
    }
    same("the file", std::fs::read(&path).expect("reads") == original, true);
    same("huge pages", is_filled(huge, 4096 * PAGE, 7), true);
    // SAFETY: moves the heap's end up; malloc knows that others do.
    unsafe {
        let end = libc::sbrk(1 << 20);
        fill(end.cast(), 1 << 20, 9);
        same("a larger heap", libc::sbrk(0) as usize, end as usize + (1 << 20));
    }
    if descend(400) == 0 {
        fail("the stack");
    }
}
