//! Tells hosts when a stream may have become ready, and keeps kicking threads whose waits were cancelled.
//!
//! Each stream that was ever polled is in one epoll, edge-triggered: an edge at home is what an
//! edge-triggered epoll on the host is to see. An edge is passed on only if a host has polled since
//! the last (FUSE_POLL_SCHEDULE_NOTIFY), as its next poll will ask for the state anyway.

use crate::proto::fuse::Answer;
use crate::server::handles::Handle;
use crate::server::thread::Wait;
use parking_lot::Mutex;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};

/// Most events taken at once.
const BATCH: usize = 64;
/// Interval at which a cancelled wait is kicked until it has ended.
const KICK_EVERY: Duration = Duration::from_millis(20);
/// Most polls of one stream that can wait for its next edge. Further ones are not woken.
const MAX_ARMED: usize = 1024;
/// Epoll's number for the poller's own eventfd.
const OWN: u64 = u64::MAX;

/// The polls that wait for a change of one stream's readiness.
#[derive(Default)]
pub struct Watch {
    /// The poller whose epoll the file is in.
    pub poller: Option<Arc<Poller>>,
    /// Connection and kernel handle of each poll that is to be woken once.
    pub armed: Vec<(u64, u64)>,
}

/// The poller's shared part.
pub struct Poller {
    epoll: Epoll,
    own: EventFd,
    cancelled: Mutex<Vec<Arc<Wait>>>,
    closed: AtomicBool,
}

impl Poller {
    /// A poller without a thread; [`Poller::run`] is for that.
    pub fn new() -> io::Result<Arc<Poller>> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let own = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        epoll.add(own.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, OWN))?;
        Ok(Arc::new(Poller { epoll, own, cancelled: Mutex::default(), closed: AtomicBool::new(false) }))
    }

    /// Wakes (`connection`, `kernel`) at the next edge of `handle`.
    pub fn arm(self: &Arc<Self>, handle: &Handle, connection: u64, kernel: u64) -> Answer<()> {
        let Some(stream) = handle.stream() else { return Ok(()) };
        let mut watch = stream.watch.lock();
        if watch.poller.is_none() {
            let all = EpollFlags::EPOLLIN
                | EpollFlags::EPOLLOUT
                | EpollFlags::EPOLLPRI
                | EpollFlags::EPOLLRDHUP
                | EpollFlags::EPOLLET;
            match self.epoll.add(handle.file.as_fd(), EpollEvent::new(all, handle.id)) {
                // EPERM: the file is always ready, as /dev/null is. EEXIST: the epoll has the same description with the
                // same descriptor number already. This cannot be, but does no harm.
                Ok(()) | Err(Errno::EPERM | Errno::EEXIST) => watch.poller = Some(Arc::clone(self)),
                Err(errno) => return Err(errno),
            }
        }
        let who = (connection, kernel);
        if !watch.armed.contains(&who) && watch.armed.len() < MAX_ARMED {
            watch.armed.push(who);
        }
        Ok(())
    }

    /// Removes a file from the epoll. Closing the descriptor would not do it while others at home share the
    /// description.
    pub fn forget(&self, file: impl AsFd) {
        let _ = self.epoll.delete(file);
    }

    /// Kicks `wait` until its thread has noticed.
    pub fn keep_kicking(&self, wait: Arc<Wait>) {
        self.cancelled.lock().push(wait);
        let _ = self.own.write(1);
    }

    /// Ends [`Poller::run`].
    pub fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        let _ = self.own.write(1);
    }

    /// Runs on the poller's thread, and calls `edge` with each handle that had one.
    pub fn run(&self, edge: impl Fn(u64)) {
        let mut events = [EpollEvent::empty(); BATCH];
        while !self.closed.load(Ordering::SeqCst) {
            let timeout = if self.kick() { EpollTimeout::try_from(KICK_EVERY).ok() } else { None };
            let n = match self.epoll.wait(&mut events, timeout.unwrap_or(EpollTimeout::NONE)) {
                Ok(n) => n,
                Err(Errno::EINTR) => continue,
                Err(errno) => {
                    tracing::error!(%errno, "polling for guests failed; their poll calls will not wake");
                    return;
                }
            };
            for event in events.iter().take(n) {
                match event.data() {
                    OWN => drop(self.own.read()),
                    id => edge(id),
                }
            }
        }
    }

    /// Kicks the threads of all cancelled waits. True while one is left.
    fn kick(&self) -> bool {
        let mut list = self.cancelled.lock();
        list.retain(|wait| wait.cancel());
        !list.is_empty()
    }
}
