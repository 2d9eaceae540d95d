//! Chooses the PID of the next task of this PID namespace (`ns_last_pid` in pid_namespaces(7)). Needs root.

use crate::fork::Side;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File};
use std::io;
use std::time::Duration;

const LAST: &str = "/proc/sys/kernel/ns_last_pid";
/// Attempts to get the lock, and the pause between two. Any user can hold the lock, so it is not awaited for ever.
const LOCK_TRIES: usize = 2000;
const PAUSE: Duration = Duration::from_micros(500);

/// Runs `make`, whose first new task gets `pid` unless another task is quicker.
///
/// The counter is put back afterwards. Otherwise the node would go on to give out the numbers behind `pid`, which the
/// next processes of the same job have on their host.
pub fn with<T>(pid: i32, make: impl FnOnce() -> T) -> io::Result<T> {
    let _lock = lock(FlockArg::LockExclusiveNonblock);
    let before = fs::read(LAST)?;
    fs::write(LAST, (pid - 1).to_string())?;
    let made = make();
    // A write to this file has just succeeded.
    let _ = fs::write(LAST, before);
    Ok(made)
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
    unchosen(|| std::thread::Builder::new().name(name.into()).spawn(work)).map(drop)
}

fn lock(how: FlockArg) -> Option<Flock<File>> {
    let attempt =
        |_| Flock::lock(File::open(LAST).ok()?, how).inspect_err(|_| std::thread::sleep(PAUSE)).ok();
    (0..LOCK_TRIES).find_map(attempt)
}
