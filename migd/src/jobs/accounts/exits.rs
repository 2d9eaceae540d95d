//! Finds out when and how the first process of a job has ended ([`linux::exit_status`]).
//!
//! A pidfd tells the moment, and since Linux 6.15 the status. On older kernels, and for jobs beyond the descriptors that
//! the daemon can spare, the process events connector tells the status. In a container neither may work: then the
//! status is known only if the daemon sees the zombie.

use crate::node::unix_ms;
use linux::exit_status::{self, Exits};
use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::Semaphore;

/// Descriptors that are left for the daemon's other work, beside half of the rest.
const RESERVED: u64 = 512;
/// How often the connector is read. Waking for each fork of the machine would cost more.
const READ_EVERY: Duration = Duration::from_millis(50);
/// The first kernel whose pidfds keep the status.
const KEEPS_STATUS: (u32, u32) = (6, 15);

/// The end of a process, as far as it is known.
#[derive(Debug, Clone, Copy, Default)]
pub struct Exit {
    /// The moment, Unix time in ms.
    pub unix_ms: Option<u64>,
    status: Option<i32>,
    /// The status of the thread that has ended last, and the moment.
    last_thread: Option<(i32, u64)>,
}

impl Exit {
    /// The wait status. To be asked only when the process has ended.
    pub fn wait_status(self) -> Option<i32> {
        self.status.or(self.last_thread.map(|(status, _)| status))
    }

    /// The moment, or nearly so, Unix time in ms. To be asked only when the process has ended.
    pub fn moment(self) -> Option<u64> {
        self.unix_ms.or(self.last_thread.map(|(_, unix_ms)| unix_ms))
    }
}

/// The processes that the connector is read for, by PID; `None`: it is not read.
type Wanted = Arc<Mutex<Option<HashMap<i32, Arc<Mutex<Exit>>>>>>;

/// Watches the first processes of jobs.
#[derive(Debug)]
pub struct Watcher {
    descriptors: Arc<Semaphore>,
    pidfd_suffices: bool,
    wanted: Wanted,
}

impl Default for Watcher {
    fn default() -> Watcher {
        let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
        let spare = (limit.saturating_sub(RESERVED) / 2).min(1 << 16);
        Watcher {
            descriptors: Arc::new(Semaphore::new(spare as usize)),
            pidfd_suffices: linux::kernel::version() >= KEEPS_STATUS,
            wanted: Wanted::default(),
        }
    }
}

impl Watcher {
    /// Begins to watch a process that lives. The result is filled in at its end.
    pub fn watch(&self, pid: i32) -> Arc<Mutex<Exit>> {
        let exit = Arc::<Mutex<Exit>>::default();
        // The sampler's thread has no runtime. It opens only accounts of jobs whose first process is not known.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return exit };
        let permit = Arc::clone(&self.descriptors).try_acquire_owned().ok();
        let pidfd = permit.and_then(|permit| Some((linux::fd::pidfd_open(pid).ok()?, permit)));
        if pidfd.is_none() || !self.pidfd_suffices {
            let mut wanted = self.wanted.lock();
            if wanted.is_none()
                && let Ok(exits) = Exits::listen()
            {
                *wanted = Some(HashMap::new());
                runtime.spawn(read_connector(exits, Arc::clone(&self.wanted)));
            }
            if let Some(wanted) = wanted.as_mut() {
                wanted.insert(pid, Arc::clone(&exit));
            }
        }
        if let Some((pidfd, permit)) = pidfd {
            let exit = Arc::clone(&exit);
            runtime.spawn(async move {
                await_exit(pid, pidfd, &exit).await;
                drop(permit);
            });
        }
        exit
    }

    /// Stops reading the connector for processes that are not known any more: their PIDs may be given out again.
    pub fn keep(&self, is_known: impl Fn(i32) -> bool) {
        if let Some(wanted) = self.wanted.lock().as_mut() {
            wanted.retain(|pid, _| is_known(*pid));
        }
    }
}

async fn await_exit(pid: i32, pidfd: OwnedFd, exit: &Mutex<Exit>) {
    // This type is tokio's way to wait for a descriptor without `unsafe`. Nothing is read from it.
    let Ok(pidfd) = Receiver::from_owned_fd_unchecked(pidfd) else { return };
    if pidfd.readable().await.is_err() {
        return;
    }
    let unix_ms = Some(unix_ms());
    // The pidfd has the status before the zombie is gone (`release_task` in kernel/exit.c), so one of them has it.
    let of_zombie = machine::process::exit_status(pid);
    let status = exit_status::of_pidfd(pidfd.as_fd()).or(of_zombie);
    let mut exit = exit.lock();
    (exit.unix_ms, exit.status) = (unix_ms, status);
}

async fn read_connector(exits: Exits, wanted: Wanted) {
    /// The most exits that are read before other tasks have their turn.
    const AT_ONCE: usize = 4096;
    loop {
        tokio::time::sleep(READ_EVERY).await;
        let told =
            (0..AT_ONCE).map(|_| exits.next()).take_while(|told| matches!(told, Ok(_) | Err(Errno::ENOBUFS)));
        let told: Vec<Result<(i32, i32), Errno>> = told.collect();
        let mut wanted = wanted.lock();
        let Some(processes) = wanted.as_ref().filter(|processes| !processes.is_empty()) else {
            *wanted = None;
            return;
        };
        if told.contains(&Err(Errno::ENOBUFS)) {
            // The kernel has dropped exits, so the last one that is known of a process may be that of an earlier thread.
            processes.values().for_each(|exit| exit.lock().last_thread = None);
        }
        let after_gap = told.rsplit(Result::is_err).next().unwrap_or_default();
        for &(pid, status) in after_gap.iter().flatten() {
            if let Some(exit) = processes.get(&pid) {
                exit.lock().last_thread = Some((status, unix_ms()));
            }
        }
    }
}
