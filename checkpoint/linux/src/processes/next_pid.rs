//! Chooses the PID of the next task of this PID namespace (`ns_last_pid` in pid_namespaces(7)). Needs root.

use crate::exclusive_cpus::Spinners;
use crate::fork::Side;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag, openat};
use nix::sys::stat::Mode;
use std::cell::Cell;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The counter.
pub const LAST: &str = "/proc/sys/kernel/ns_last_pid";
/// Attempts to get the lock, and the pause between two. Any user can hold the lock, so it is not awaited for ever.
const LOCK_TRIES: usize = 2000;
const PAUSE: Duration = Duration::from_micros(500);

/// See [`guard_threads`].
static GUARDS_THREADS: AtomicBool = AtomicBool::new(false);
thread_local!(static HAS_LOCK: Cell<bool> = const { Cell::new(false) });

/// From now on, [`crate::threads::spawn`] starts the threads of this process by way of [`unchosen`]. That is for a process that lives as
/// long as a stay, in the PID namespace of jobs.
pub fn guard_threads() {
    GUARDS_THREADS.store(true, Relaxed);
}

/// Starts a thread, by way of [`unchosen`] if this process [guards](guard_threads) its threads.
pub fn guarded<T>(start: impl FnOnce() -> T) -> T {
    if GUARDS_THREADS.load(Relaxed) && !HAS_LOCK.get() { unchosen(start) } else { start() }
}

/// Opens the counter for writing. A container has `/proc/sys` read-only, although the counter is that of its own PID namespace. It is
/// then opened in a proc file system that is mounted nowhere.
pub fn open_counter() -> io::Result<File> {
    match File::options().write(true).open(LAST) {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
            let (root, flags) =
                (crate::mounts::new(c"proc").map_err(|_| error)?, OFlag::O_WRONLY | OFlag::O_CLOEXEC);
            Ok(openat(root, "sys/kernel/ns_last_pid", flags, Mode::empty())?.into())
        }
        opened => opened,
    }
}

/// Runs `make`, in which the task `maker` makes a task. That gets `pid` if the number is free.
///
/// Any other new task of the node would take `pid`, or one of the numbers behind it, which the next processes of the same
/// job have on their host. So other tasks stand still where that is allowed, and the counter is put back afterwards.
pub fn with<T>(pid: i32, maker: i32, spinners: &mut Spinners, make: impl FnOnce() -> T) -> io::Result<T> {
    let counter = open_counter()?;
    let set = |last: i32| counter.write_all_at(last.to_string().as_bytes(), 0);
    let _lock = lock(FlockArg::LockExclusiveNonblock);
    HAS_LOCK.set(true);
    let _exclusive = spinners.stop_all_but(maker);
    HAS_LOCK.set(false);
    let before = last()?;
    set(pid - 1)?;
    let made = make();
    // A write to this file has just succeeded.
    let _ = set(before);
    Ok(made)
}

/// The number that was given out last.
pub fn last() -> io::Result<i32> {
    fs::read_to_string(LAST)?.trim().parse().map_err(io::Error::other)
}

/// Sets the counter to the number that `beyond` makes of its value, if any.
pub fn skip(beyond: impl Fn(i32) -> Option<i32>) {
    let wanted = || last().ok().and_then(&beyond);
    if wanted().is_some() {
        // If the counter cannot be set, no job can come home with new tasks either.
        unchosen(|| wanted().map(|last| open_counter()?.write_all_at(last.to_string().as_bytes(), 0)));
    }
}

/// Whether a process or thread has this number.
pub fn is_in_use(pid: i32) -> bool {
    nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid))) != Err(Errno::ESRCH)
}

/// Runs `make` while no caller of [`with`] has chosen a PID. A task that lives long would keep a job from its PID for good.
pub fn unchosen<T>(make: impl FnOnce() -> T) -> T {
    let _lock = lock(FlockArg::LockSharedNonblock);
    make()
}

/// Like [`unchosen`], for a fork whose child shares the table of descriptors. The lock's descriptor is the parent's
/// alone.
pub fn unchosen_sharing(fork: impl FnOnce() -> Result<Side, Errno>) -> Result<Side, Errno> {
    let lock = lock(FlockArg::LockSharedNonblock);
    let side = fork()?;
    if side == Side::Child {
        std::mem::forget(lock);
    }
    Ok(side)
}

/// Starts a thread that lives long, by way of [`unchosen`].
pub fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    unchosen(|| crate::threads::spawn(name, work)).map(drop)
}

fn lock(how: FlockArg) -> Option<Flock<File>> {
    let attempt =
        |_| Flock::lock(File::open(LAST).ok()?, how).inspect_err(|_| std::thread::sleep(PAUSE)).ok();
    (0..LOCK_TRIES).find_map(attempt)
}
