//! Descriptors: what they share, their flags, and the kinds that have no file behind them.

use crate::calls::{block, millis, ok, pipe, raise, read, write};
use crate::deadlines::{MILLISECOND, SECOND, timerfd};
use crate::{Meeting, fail, same, wait_until};
use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

fn open(path: &Path, flags: i32) -> i32 {
    let path = CString::new(path.as_os_str().as_bytes()).expect("no NUL in the path");
    // SAFETY: a NUL-terminated string.
    ok("open", unsafe { libc::open(path.as_ptr(), flags, 0o600) })
}

fn position(fd: i32) -> i64 {
    // SAFETY: no pointers.
    unsafe { libc::lseek(fd, 0, libc::SEEK_CUR) }
}

fn flags(fd: i32) -> (i32, i32) {
    // SAFETY: no pointers.
    unsafe { (libc::fcntl(fd, libc::F_GETFL), libc::fcntl(fd, libc::F_GETFD)) }
}

fn word(fd: i32) -> u64 {
    read(fd, 8).try_into().map(u64::from_ne_bytes).unwrap_or(u64::MAX)
}

/// Data of all events that are ready on an epoll, sorted.
fn ready(epoll: i32) -> Vec<u64> {
    let mut events = [libc::epoll_event { events: 0, u64: 0 }; 8];
    // SAFETY: the array has the length given.
    let n = ok("epoll_wait", unsafe { libc::epoll_wait(epoll, events.as_mut_ptr(), 8, 0) });
    let mut found: Vec<u64> = events[..n as usize].iter().map(|event| event.u64).collect();
    found.sort_unstable();
    found
}

fn watch(epoll: i32, fd: i32, data: u64) {
    let mut event = libc::epoll_event { events: libc::EPOLLIN as u32, u64: data };
    // SAFETY: `event` outlives the call.
    ok("epoll_ctl", unsafe { libc::epoll_ctl(epoll, libc::EPOLL_CTL_ADD, fd, &raw mut event) });
}

/// Sets a timerfd to expire in a millisecond, and gives the whole seconds that it had left.
fn hasten(fd: i32) -> i64 {
    let spec = libc::itimerspec { it_interval: millis(0), it_value: millis(1) };
    let mut old = spec;
    // SAFETY: both outlive the call.
    ok("timerfd_settime", unsafe { libc::timerfd_settime(fd, 0, &raw const spec, &raw mut old) });
    old.it_value.tv_sec
}

struct Kernel {
    count: i32,
    semaphore: i32,
    far: i32,
    expired: i32,
    signals: i32,
    small: [i32; 2],
    full: [i32; 2],
    orphan: i32,
    epoll: i32,
    outer: i32,
}

const USR1: i32 = libc::SIGUSR1;

impl Kernel {
    fn make() -> Kernel {
        let set = block(&[USR1, libc::SIGRTMIN() + 5]);
        // SAFETY: no pointers but to a set that outlives the calls.
        let (count, semaphore, signals) = unsafe {
            (
                ok("eventfd", libc::eventfd(7, libc::EFD_NONBLOCK)),
                ok("eventfd", libc::eventfd(3, libc::EFD_SEMAPHORE | libc::EFD_NONBLOCK)),
                ok("signalfd", libc::signalfd(-1, &raw const set, libc::SFD_NONBLOCK)),
            )
        };
        raise(USR1);
        let (small, full) = (pipe(libc::O_NONBLOCK), pipe(libc::O_NONBLOCK | libc::O_CLOEXEC));
        // SAFETY: no pointers.
        ok("F_SETPIPE_SZ", unsafe { libc::fcntl(full[1], libc::F_SETPIPE_SZ, 256 << 10) });
        write(small[1], b"in the pipe");
        while write(full[1], &[b'x'; 4096]) > 0 {}
        let [orphan, writer] = pipe(libc::O_NONBLOCK);
        write(writer, b"left");
        // SAFETY: ours. Its reader must see the end of the file.
        unsafe { libc::close(writer) };
        // SAFETY: no pointers.
        let (epoll, outer) = unsafe {
            (ok("epoll", libc::epoll_create1(libc::EPOLL_CLOEXEC)), ok("epoll", libc::epoll_create1(0)))
        };
        let far = timerfd(libc::CLOCK_MONOTONIC, 0, 10_000 * SECOND, 0);
        let expired = timerfd(libc::CLOCK_MONOTONIC, 0, MILLISECOND, MILLISECOND);
        watch(epoll, small[0], 11);
        watch(epoll, far, 12);
        watch(epoll, signals, 13);
        watch(outer, epoll, 21);
        std::thread::sleep(std::time::Duration::from_millis(50));
        Kernel { count, semaphore, far, expired, signals, small, full, orphan, epoll, outer }
    }

    fn check(&self) {
        same("an epoll in an epoll", ready(self.outer), vec![21]);
        same("an epoll", ready(self.epoll), vec![11, 13]);
        same("a pipe", read(self.small[0], 100), b"in the pipe".to_vec());
        same("an eventfd", word(self.count), 7);
        same("a semaphore", [word(self.semaphore), word(self.semaphore)], [1, 1]);
        if word(self.expired) < 10 {
            fail("a timerfd has lost expirations");
        }
        same("a signalfd", read(self.signals, 128).first().copied(), Some(USR1 as u8));
        raise(libc::SIGRTMIN() + 5);
        same("a signalfd later", read(self.signals, 128).first().copied(), Some(libc::SIGRTMIN() as u8 + 5));
        same("an epoll later", ready(self.epoll), vec![]);
        // SAFETY: no pointers.
        same("a pipe's size", unsafe { libc::fcntl(self.full[0], libc::F_GETPIPE_SZ) }, 256 << 10);
        let all: usize = std::iter::from_fn(|| Some(read(self.full[0], 4096).len()).filter(|&n| n > 0)).sum();
        same("a full pipe", all, 256 << 10);
        same(
            "a pipe without writer",
            [read(self.orphan, 9), read(self.orphan, 9)],
            [b"left".to_vec(), vec![]],
        );
        let left = hasten(self.far);
        if !(9_000..=10_000).contains(&left) {
            fail(&format!("a timerfd had {left} s left"));
        }
        wait_until("the timerfd has not expired", || ready(self.epoll) == [12]);
        same("a timerfd", word(self.far), 1);
    }
}

pub fn run(meeting: &Meeting) {
    let path = meeting.dir.join("file");
    std::fs::write(&path, b"0123456789").expect("writes");
    let first = open(&path, libc::O_RDWR | libc::O_CLOEXEC);
    // SAFETY: the number is not in use.
    let copy = ok("dup3", unsafe { libc::dup3(first, 500, 0) });
    let other = open(&path, libc::O_RDONLY);
    let append = open(&path, libc::O_WRONLY | libc::O_APPEND);
    let directory = open(&meeting.dir, libc::O_RDONLY | libc::O_DIRECTORY);
    let named = open(&path, libc::O_PATH);
    let null = open(Path::new("/dev/null"), libc::O_RDWR);
    let random = open(Path::new("/dev/urandom"), libc::O_RDONLY);
    read(first, 4);
    read(other, 7);
    let kernel = Kernel::make();
    let all = [
        first,
        copy,
        other,
        append,
        directory,
        named,
        null,
        random,
        kernel.small[0],
        kernel.full[0],
        kernel.epoll,
    ];
    let before = all.map(flags);
    meeting.pause();
    same("flags", all.map(flags), before);
    same("positions", [position(first), position(copy), position(other)], [4, 4, 7]);
    same("a copy reads on", read(copy, 2), b"45".to_vec());
    same("the position is shared", position(first), 6);
    write(append, b"end");
    same("the end", read(other, 100), b"789end".to_vec());
    // SAFETY: a NUL-terminated string.
    let inside = ok("openat", unsafe { libc::openat(directory, c"file".as_ptr(), libc::O_RDONLY) });
    same("a directory", read(inside, 100), b"0123456789end".to_vec());
    same("null and urandom", (read(null, 4).len(), read(random, 4).len(), write(null, b"x")), (0, 4, 1));
    kernel.check();
}
