//! Memory that changes all the time, with one kind of change for each case `busy-CASE`. When the test lets the process
//! go, it checks what it can know of its own memory.

use crate::calls::{
    PAGE, PRIVATE, RW, SHARED, advise, anonymous, at, end_of, fill, fork, is_filled, is_wrong, map, ok,
    protect, unmap,
};
use crate::{Meeting, fail, same};
use std::arch::asm;
use std::ffi::CString;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

const HUGE: usize = 512;

/// Runs a case. False if the case is none of these.
pub fn run(case: &str, meeting: &Meeting) -> bool {
    let Some(name) = case.strip_prefix("busy-") else { return false };
    match name {
        "writer" => writer(meeting),
        "threads" => threads(meeting),
        "mapper" => mapper(meeting),
        "replace" => replacer(meeting),
        "mremap" => mover(meeting),
        "brk" => heap(meeting),
        "advise" => adviser(meeting),
        "forks" => forks(meeting),
        "forking" => forking_threads(meeting),
        "reads" => reads(meeting),
        "direct" => direct(meeting),
        "huge" => huge(meeting),
        "hugetlb" => hugetlb(meeting),
        "files" => files(meeting),
        "stack" => stack(meeting),
        "sleeps" => sleeps(meeting),
        "protect" => protections(meeting),
        "exec" => exec(meeting),
        "shared" => shared(meeting),
        _ => return false,
    }
    true
}

/// A xorshift64 generator, which gives the same numbers each time.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % limit as u64) as usize
    }
}

/// Repeats `step` until the test lets the process go. The test's directory is looked at now and then.
fn until_let_go(meeting: &Meeting, mut step: impl FnMut(u64)) {
    let go = meeting.dir.join("go");
    step(0);
    meeting.tell_ready();
    for n in 1.. {
        step(n);
        if n % 64 == 0 && go.exists() {
            break;
        }
    }
}

/// Sleeps now and then, so that the steps are spread over all rounds of a tracker.
fn breathe(n: u64) {
    if n.is_multiple_of(32) {
        std::thread::sleep(std::time::Duration::from_micros(200));
    }
}

/// Number of pages that lack the pattern of their seed in `table`. A page whose seed is 0 has not been written.
fn wrong_pages(memory: *mut u8, table: &[u64]) -> usize {
    (0..table.len())
        .filter(|&page| table[page] != 0 && !is_filled(at(memory, page), PAGE, table[page]))
        .count()
}

/// Gives random pages new contents. A table, which is memory too, holds the contents that each page must have.
fn writer(meeting: &Meeting) {
    const PAGES: usize = 4096;
    let mut random = Random(1);
    let memory = anonymous(PAGES);
    let mut table = vec![0u64; PAGES];
    until_let_go(meeting, |n| {
        let page = random.below(PAGES);
        if table[page] != 0 && !is_filled(at(memory, page), PAGE, table[page]) {
            fail(&format!("page {page} is not as it was written in step {}", table[page]));
        }
        table[page] = n + 1;
        fill(at(memory, page), PAGE, n + 1);
        breathe(n);
    });
    same("pages that are wrong", wrong_pages(memory, &table), 0);
}

/// Sixteen threads write pages of their own, which lie side by side with those of the others.
fn threads(meeting: &Meeting) {
    const EACH: usize = 64;
    static STOP: AtomicBool = AtomicBool::new(false);
    let memory = anonymous(16 * EACH) as usize;
    let work = move |own: usize| {
        let mut random = Random(own as u64 + 1);
        let mut table = [0u64; EACH];
        for n in 1.. {
            let slot = random.below(EACH);
            let page = at(memory as *mut u8, slot * 16 + own);
            if table[slot] != 0 && !is_filled(page, PAGE, table[slot]) {
                fail("a thread's page is wrong");
            }
            table[slot] = n;
            fill(page, PAGE, n);
            // All threads together leave a CPU free: Linux 6.18 lets others wait for seconds behind threads that are
            // busy and sleep for moments.
            if n.is_multiple_of(32) {
                std::thread::sleep(std::time::Duration::from_millis(4));
            }
            if STOP.load(SeqCst) {
                break;
            }
        }
    };
    let all: Vec<_> = (0..16).map(|own| std::thread::spawn(move || work(own))).collect();
    until_let_go(meeting, |_| std::thread::sleep(std::time::Duration::from_micros(300)));
    STOP.store(true, SeqCst);
    all.into_iter().for_each(|thread| thread.join().expect("it ends"));
}

/// Maps and unmaps all the time: places are used again, at once or later, with another content.
fn mapper(meeting: &Meeting) {
    const SLOTS: usize = 24;
    let mut random = Random(3);
    let mut there: [(*mut u8, usize, u64); SLOTS] = [(std::ptr::null_mut(), 0, 0); SLOTS];
    // A range of its own, in which mappings replace each other.
    let fixed = map(0, 64, libc::PROT_NONE, PRIVATE, -1);
    until_let_go(meeting, |n| {
        let slot = random.below(SLOTS);
        let (old, pages, seed) = there[slot];
        if !old.is_null() {
            if !is_filled(old, pages * PAGE, seed) {
                fail(&format!("step {n}: {}", is_wrong(old, pages * PAGE, seed)));
            }
            unmap(old, pages);
        }
        let pages = 1 + random.below(40);
        let fresh = anonymous(pages);
        fill(fresh, pages * PAGE, n + 1);
        there[slot] = (fresh, pages, n + 1);
        let (from, count) = (random.below(60), 1 + random.below(4));
        let flags = PRIVATE | libc::MAP_FIXED;
        // SAFETY: inside the place that is kept for it.
        unsafe { libc::mmap(at(fixed, from).cast(), count * PAGE, RW, flags, -1, 0) };
        if n % 3 != 0 {
            fill(at(fixed, from), PAGE, n);
        }
        breathe(n);
    });
}

/// Anonymous mappings and mappings of a file take each other's places, each with contents of its own.
fn replacer(meeting: &Meeting) {
    const SLOTS: usize = 48;
    const EACH: usize = 16;
    let path = meeting.dir.join("mapped");
    std::fs::write(&path, vec![7; EACH * PAGE]).expect("written");
    let file = std::fs::File::open(&path).expect("just written");
    let mut random = Random(9);
    let memory = anonymous(SLOTS * EACH);
    let mut seeds = [0; SLOTS];
    until_let_go(meeting, |n| {
        let slot = random.below(SLOTS);
        let place = at(memory, slot * EACH);
        if seeds[slot] != 0 {
            same("what took a place", is_filled(place, EACH * PAGE, seeds[slot]), true);
        }
        let (flags, fd) = match random.below(2) {
            0 => (PRIVATE, -1),
            _ => (libc::MAP_PRIVATE, file.as_raw_fd()),
        };
        // SAFETY: inside its own mapping, to which nothing points.
        let got = unsafe { libc::mmap(place.cast(), EACH * PAGE, RW, flags | libc::MAP_FIXED, fd, 0) };
        assert_eq!(got, place.cast(), "mmap");
        seeds[slot] = n + 1;
        fill(place, EACH * PAGE, n + 1);
        breathe(n);
    });
    for (slot, seed) in seeds.into_iter().enumerate().filter(|(_, seed)| *seed != 0) {
        same("what took a place last", is_filled(at(memory, slot * EACH), EACH * PAGE, seed), true);
    }
}

/// Grows, shrinks and moves a mapping by mremap(2), and leaves the old place mapped (`MREMAP_DONTUNMAP`).
fn mover(meeting: &Meeting) {
    let mut random = Random(4);
    let (mut pages, mut seed) = (8, 1);
    let mut memory = anonymous(pages);
    fill(memory, pages * PAGE, seed);
    until_let_go(meeting, |n| {
        let new = 1 + random.below(200);
        let kept = pages.min(new);
        // SAFETY: the only pointer to it is replaced.
        let moved = unsafe { libc::mremap(memory.cast(), pages * PAGE, new * PAGE, libc::MREMAP_MAYMOVE) };
        assert_ne!(moved, libc::MAP_FAILED, "mremap");
        (memory, pages) = (moved.cast(), new);
        same("what was moved", is_filled(memory, kept * PAGE, seed), true);
        seed = n + 2;
        fill(memory, pages * PAGE, seed);
        if n % 5 == 0 {
            let flags = libc::MREMAP_MAYMOVE | libc::MREMAP_DONTUNMAP;
            let length = pages * PAGE;
            // The C library passes the last argument on with this flag too.
            let anywhere = std::ptr::null_mut::<libc::c_void>();
            // SAFETY: as above; the old place stays mapped and empty, and is unmapped.
            let moved = unsafe { libc::mremap(memory.cast(), length, length, flags, anywhere) };
            assert_ne!(moved, libc::MAP_FAILED, "mremap without unmapping");
            // SAFETY: mapped, and zero.
            same("the place left", unsafe { memory.read() }, 0);
            unmap(memory, pages);
            memory = moved.cast();
        }
        breathe(n);
    });
    same("what was moved last", is_filled(memory, pages * PAGE, seed), true);
}

/// Moves the end of the heap up and down.
fn heap(meeting: &Meeting) {
    let mut random = Random(5);
    let (mut pages, mut seed) = (0usize, 0);
    // The system call is made directly: the C library's allocator must not see that the end moves.
    // SAFETY: asks for the end.
    let start = (unsafe { libc::syscall(libc::SYS_brk, 0) } as usize).next_multiple_of(PAGE) + 64 * PAGE;
    until_let_go(meeting, |n| {
        if pages > 0 {
            same("the heap", is_filled(start as *mut u8, pages * PAGE, seed), true);
        }
        pages = random.below(100);
        // SAFETY: only what this function has is given back; what is above is its own.
        ok("brk", unsafe { libc::syscall(libc::SYS_brk, start + pages * PAGE) });
        seed = n + 1;
        fill(start as *mut u8, pages * PAGE, seed);
        breathe(n);
    });
}

/// Drops pages, some at a time and whole page tables of them, and checks that they read as zeros.
fn adviser(meeting: &Meeting) {
    const PAGES: usize = 4 * HUGE;
    let mut random = Random(6);
    let memory = anonymous(PAGES);
    let file = std::fs::File::open("/proc/self/exe").expect("opens");
    let copied = map(0, 64, RW, libc::MAP_PRIVATE, file.as_raw_fd());
    let guards = 102;
    // Under tests/restless, freed pages would become zeros while a test compares them.
    let free = if std::env::var_os("RESTLESS").is_some() { libc::MADV_COLD } else { libc::MADV_FREE };
    until_let_go(meeting, |n| {
        let (page, count) = (random.below(PAGES - 64), 1 + random.below(64));
        match n % 8 {
            0 => advise(at(memory, page), count, libc::MADV_DONTNEED),
            1 => {
                advise(at(memory, HUGE), 2 * HUGE, libc::MADV_DONTNEED);
                // SAFETY: mapped, and zero now.
                same("a dropped page", unsafe { at(memory, HUGE + 5).read() }, 0);
            }
            2 => advise(at(memory, page), count, free),
            3 => advise(at(copied, page % 60), 2, libc::MADV_DONTNEED),
            4 => fill(at(copied, page % 64), PAGE, n),
            // Guard pages are installed and removed, which drops the contents. Older kernels do not know them.
            // SAFETY: inside the mapping.
            5 => unsafe {
                if libc::madvise(at(memory, 100).cast(), 3 * PAGE, guards) == 0 {
                    libc::madvise(at(memory, 101).cast(), PAGE, guards + 1);
                }
            },
            _ => {
                let page = if (99..110).contains(&page) { 200 } else { page };
                let count = if page < 100 { count.min(99 - page.min(98)).max(1) } else { count };
                fill(at(memory, page), count * PAGE, n);
            }
        }
        breathe(n);
    });
}

/// Forks all the time. Children write to their copies, and nothing of that may reach the parent.
fn forks(meeting: &Meeting) {
    const PAGES: usize = 256;
    let mut random = Random(7);
    let memory = anonymous(PAGES);
    let mut table = [0u64; PAGES];
    until_let_go(meeting, |n| {
        let child = fork(|| {
            let wrong = wrong_pages(memory, &table);
            fill(at(memory, random.below(PAGES)), PAGE, u64::MAX >> 30);
            wrong == 0
        });
        for _ in 0..4 {
            let page = random.below(PAGES);
            table[page] = n + 1;
            fill(at(memory, page), PAGE, n + 1);
        }
        same("what a child found", end_of(child), 0);
    });
    same("pages that are wrong", wrong_pages(memory, &table), 0);
}

/// Sixteen threads fork all the time. Each child waits until it has no userfaultfd: nobody here has made one, so the
/// child must not keep one.
fn forking_threads(meeting: &Meeting) {
    static STOP: AtomicBool = AtomicBool::new(false);
    let descriptors: Vec<_> =
        (3..64).map(|fd| CString::new(format!("/proc/self/fd/{fd}")).expect("no NUL")).collect();
    // A child may keep other descriptors for good: the C library reads files in one thread while another one forks.
    let is_userfaultfd = |descriptor: &CString| {
        const KIND: &[u8] = b"anon_inode:[userfaultfd]";
        let mut target = [0u8; KIND.len()];
        // SAFETY: both outlive the call, which writes no more than there is room for.
        unsafe { libc::readlink(descriptor.as_ptr(), target.as_mut_ptr().cast(), target.len()) };
        target == KIND
    };
    let work = move || {
        while !STOP.load(SeqCst) {
            // The child makes system calls only.
            let child = fork(|| {
                const LOOKS: usize = 500;
                (0..LOOKS).any(|_| {
                    std::thread::sleep(std::time::Duration::from_millis(20));
                    !descriptors.iter().any(is_userfaultfd)
                })
            });
            same("a child that kept a userfaultfd", end_of(child), 0);
        }
    };
    let threads: Vec<_> = (0..16).map(|_| std::thread::spawn(work.clone())).collect();
    until_let_go(meeting, |_| std::thread::sleep(std::time::Duration::from_micros(300)));
    STOP.store(true, SeqCst);
    threads.into_iter().for_each(|thread| thread.join().expect("it ends"));
}

/// The kernel writes to memory: read(2) of a file, recv(2), and calls that fill small structures.
fn reads(meeting: &Meeting) {
    const PAGES: usize = 128;
    let mut random = Random(8);
    let memory = anonymous(PAGES);
    let file = std::fs::File::open("/proc/self/exe").expect("opens");
    let mut ends = [0; 2];
    // SAFETY: the array outlives the call.
    ok("socketpair", unsafe { libc::socketpair(libc::AF_UNIX, libc::SOCK_STREAM, 0, ends.as_mut_ptr()) });
    let text: Vec<u8> = (0..2 * PAGE).map(|n| n as u8).collect();
    until_let_go(meeting, |n| {
        let to = at(memory, random.below(PAGES - 3));
        // SAFETY: all of these write at most two pages into the mapping.
        unsafe {
            match n % 3 {
                0 => {
                    let offset = (random.below(40) * 1000) as i64;
                    ok("pread", libc::pread(file.as_raw_fd(), to.cast(), 2 * PAGE, offset) as i64);
                }
                1 => {
                    ok("send", libc::send(ends[0], text.as_ptr().cast(), text.len(), 0) as i64);
                    ok("recv", libc::recv(ends[1], to.cast(), text.len(), libc::MSG_WAITALL) as i64);
                    same("what came", std::slice::from_raw_parts(to, text.len()) == text, true);
                }
                _ => {
                    ok("clock_gettime", libc::clock_gettime(libc::CLOCK_MONOTONIC, to.cast()));
                    ok("fstat", libc::fstat(file.as_raw_fd(), at(to, 1).cast()));
                }
            }
        }
        breathe(n);
    });
}

/// A device writes to memory: files are read past the page cache, into pages that were used before.
fn direct(meeting: &Meeting) {
    const PAGES: usize = 512;
    const BLOCKS: usize = 8;
    let mut random = Random(17);
    let path = meeting.dir.join("direct");
    let contents: Vec<u8> = (0..BLOCKS * 256 * PAGE).map(|n| (n / PAGE) as u8).collect();
    std::fs::write(&path, contents).expect("writes the file");
    use std::os::unix::fs::OpenOptionsExt;
    let file = std::fs::File::options().read(true).custom_flags(libc::O_DIRECT).open(&path).expect("opens");
    let memory = anonymous(PAGES);
    until_let_go(meeting, |_| {
        let (page, block) = (random.below(PAGES - 256), random.below(BLOCKS));
        let (to, offset) = (at(memory, page), (block * 256 * PAGE) as i64);
        // SAFETY: 256 pages inside the mapping.
        let got = unsafe { libc::pread(file.as_raw_fd(), to.cast(), 256 * PAGE, offset) };
        same("bytes read", ok("pread", got as i64), 256 * PAGE as i64);
        // SAFETY: as above.
        let wrong = (0..256).any(|n| unsafe { at(to, n).read_volatile() } != (block * 256 + n) as u8);
        same("a page that was not read", wrong, false);
    });
}

/// Huge pages by advice: written here and there, dropped in part, moved.
fn huge(meeting: &Meeting) {
    const COUNT: usize = 12;
    let mut random = Random(9);
    let whole = anonymous((COUNT + 1) * HUGE);
    let memory = (whole as usize).next_multiple_of(HUGE * PAGE) as *mut u8;
    advise(memory, COUNT * HUGE, libc::MADV_HUGEPAGE);
    fill(memory, COUNT * HUGE * PAGE, 1);
    until_let_go(meeting, |n| {
        let page = random.below(COUNT * HUGE);
        match n % 50 {
            0 => advise(at(memory, page / HUGE * HUGE), HUGE, libc::MADV_DONTNEED),
            // The memory comes as a huge page again.
            1 => fill(at(memory, page), 64, n),
            2 => advise(at(memory, page), 1, libc::MADV_DONTNEED),
            _ => fill(at(memory, page), PAGE, n),
        }
        breathe(n);
    });
}

/// Explicit huge pages: written and dropped. The test has put some into the pool.
fn hugetlb(meeting: &Meeting) {
    const COUNT: usize = 4;
    let memory = map(0, COUNT * HUGE, RW, PRIVATE | libc::MAP_HUGETLB, -1);
    let mut random = Random(10);
    until_let_go(meeting, |n| {
        let page = random.below(COUNT * HUGE);
        if n % 100 == 0 {
            advise(at(memory, page / HUGE * HUGE), HUGE, libc::MADV_DONTNEED);
        }
        if n % 100 > 50 {
            fill(at(memory, page), PAGE, n);
        }
        breathe(n);
    });
}

/// Private pages of files, which become the process' own and then the file's again.
fn files(meeting: &Meeting) {
    const PAGES: usize = 256;
    let mut random = Random(11);
    let path = meeting.dir.join("mapped");
    let contents: Vec<u8> = (0..PAGES * PAGE).map(|n| (n % 251) as u8 | 1).collect();
    std::fs::write(&path, &contents).expect("writes the file");
    let file = std::fs::File::open(&path).expect("opens");
    let memory = map(0, PAGES, RW, libc::MAP_PRIVATE, file.as_raw_fd());
    until_let_go(meeting, |n| {
        let page = random.below(PAGES - 8);
        match n % 16 {
            0 => {
                advise(at(memory, page), 8, libc::MADV_DONTNEED);
                // SAFETY: inside the mapping.
                let found = unsafe { std::slice::from_raw_parts(at(memory, page), PAGE) };
                same("a page of the file", found == &contents[page * PAGE..(page + 1) * PAGE], true);
            }
            1 => {
                protect(at(memory, page), 4, libc::PROT_READ | libc::PROT_EXEC);
                protect(at(memory, page), 4, RW);
            }
            // These zeros are not the file's.
            // SAFETY: inside the mapping.
            2 => unsafe { at(memory, page).write_bytes(0, PAGE) },
            // A page that is only read stays the file's.
            // SAFETY: inside the mapping.
            3..=6 => drop(std::hint::black_box(unsafe { at(memory, page).read_volatile() })),
            _ => fill(at(memory, page), 64, n),
        }
        breathe(n);
    });
}

/// The stack grows, is written, and is left.
fn stack(meeting: &Meeting) {
    #[inline(never)]
    fn descend(depth: usize, mark: u64) -> u64 {
        let mut room = [mark ^ depth as u64; 512];
        std::hint::black_box(&mut room);
        let below = if depth == 0 { 0 } else { descend(depth - 1, mark) };
        below + u64::from(std::hint::black_box(room)[511] != mark ^ depth as u64)
    }
    let mut random = Random(12);
    until_let_go(meeting, |n| {
        // The stack gets deeper as time goes by.
        let depth = random.below(20 + (n as usize / 4).min(300));
        same("frames that are wrong", descend(depth, n), 0);
        breathe(n);
    });
}

/// Sleeps with the stack pointer right above a page that was never touched. A freeze writes data below the stack
/// pointer, for the sleep to go on with, and so into a page of its own.
fn sleeps(meeting: &Meeting) {
    const PAGES: usize = 64;
    let stack = anonymous(PAGES);
    let mut random = Random(14);
    until_let_go(meeting, |n| {
        let page = 1 + random.below(PAGES - 1);
        if n.is_multiple_of(16) {
            advise(stack, PAGES, libc::MADV_DONTNEED);
        }
        let asked = std::time::Duration::from_micros(200 + 100 * random.below(20) as u64);
        let mut time = [0, asked.as_nanos() as i64];
        let begun = std::time::Instant::now();
        let mut result = libc::SYS_clock_nanosleep;
        // SAFETY: the stack pointer is as before when anything else uses it; no handler runs here.
        unsafe {
            asm!("xchg rsp, r12", "syscall", "mov rsp, r12",
                 inout("r12") at(stack, page).add(16) => _, inout("rax") result, in("rdi") libc::CLOCK_MONOTONIC,
                 in("rsi") 0, in("rdx") &raw const time, in("r10") &raw mut time, out("rcx") _, out("r11") _);
        }
        same("the end of a sleep", result, 0);
        if begun.elapsed() < asked {
            fail(&format!("a sleep of {asked:?} has ended after {:?}", begun.elapsed()));
        }
    });
}

/// Protections change all the time; a part is locked.
fn protections(meeting: &Meeting) {
    const PAGES: usize = 128;
    let mut random = Random(13);
    let memory = anonymous(PAGES);
    // SAFETY: inside the mapping.
    ok("mlock", unsafe { libc::mlock(at(memory, 100).cast(), 16 * PAGE) });
    until_let_go(meeting, |n| {
        let (page, count) = (random.below(PAGES - 8), 1 + random.below(8));
        protect(at(memory, page), count, RW);
        fill(at(memory, page), count * PAGE, n + 1);
        protect(at(memory, page), count, [libc::PROT_NONE, libc::PROT_READ, RW, RW][random.below(4)]);
        breathe(n);
    });
}

/// Executes itself again and again, and writes a little memory after each exec.
fn exec(meeting: &Meeting) {
    let memory = anonymous(64);
    let seed = u64::from(std::process::id()) ^ memory as u64;
    let mut passes = 0;
    until_let_go(meeting, |n| {
        fill(at(memory, (n % 64) as usize), PAGE, seed + n);
        breathe(n);
        passes += 1;
        if passes == 3000 {
            use std::os::unix::process::CommandExt;
            let mut arguments = std::env::args_os();
            let program = arguments.next().expect("its name");
            panic!("exec: {}", std::process::Command::new(program).args(arguments).exec());
        }
    });
}

/// Memory shared with a child that writes to it, and private memory beside it.
fn shared(meeting: &Meeting) {
    let memory = map(0, 64, RW, SHARED, -1);
    let private = anonymous(64);
    let child = fork(|| {
        let mut random = Random(14);
        for n in 1..u64::MAX {
            fill(at(memory, 32 + random.below(32)), PAGE, n);
            std::thread::sleep(std::time::Duration::from_micros(50));
        }
        true
    });
    let mut random = Random(15);
    until_let_go(meeting, |n| {
        fill(at(memory, random.below(32)), PAGE, n + 1);
        fill(at(private, random.below(64)), PAGE, n + 1);
        breathe(n);
    });
    let _ = linux::wait::kill(child, libc::SIGKILL);
}
