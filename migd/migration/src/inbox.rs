//! The inbox of a shepherd's ptrace thread: messages from other threads, and state changes of its tracees and children.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How many events may wait before further ones are refused: far more than the protocol can have under way.
const LIMIT: usize = 65_536;

struct Shared<T> {
    queue: Mutex<VecDeque<T>>,
    wake: EventFd,
}

pub struct Sender<T>(Arc<Shared<T>>);

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(Arc::clone(&self.0))
    }
}

impl<T> Sender<T> {
    /// Adds an event; `false` if far too many wait.
    pub fn push(&self, event: T) -> bool {
        let mut queue = self.0.queue.lock();
        if queue.len() >= LIMIT {
            return false;
        }
        queue.push_back(event);
        // The write fails only when the counter is full, and then the reader is awake anyway.
        let _ = self.0.wake.write(1);
        true
    }
}

/// The ptrace thread's side. It must be made before any other thread, as it blocks SIGCHLD for all of them.
pub struct Inbox<T> {
    shared: Arc<Shared<T>>,
    children: SignalFd,
}

impl<T> Inbox<T> {
    /// Makes an inbox, and blocks SIGCHLD in this thread and those that it will start.
    pub fn new() -> io::Result<Inbox<T>> {
        let mut set = SigSet::empty();
        set.add(Signal::SIGCHLD);
        set.thread_block()?;
        let children = SignalFd::with_flags(&set, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
        let wake = EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?;
        Ok(Inbox { shared: Arc::new(Shared { queue: Mutex::default(), wake }), children })
    }

    pub fn sender(&self) -> Sender<T> {
        Sender(Arc::clone(&self.shared))
    }

    pub fn pop(&self) -> Option<T> {
        self.shared.queue.lock().pop_front()
    }

    /// The first event of a kind, without waiting. The others keep their order.
    pub fn pick(&self, is_wanted: impl Fn(&T) -> bool) -> Option<T> {
        let mut queue = self.shared.queue.lock();
        queue.iter().position(is_wanted).and_then(|at| queue.remove(at))
    }

    /// Whether an event of a kind waits.
    pub fn has(&self, is_wanted: impl Fn(&T) -> bool) -> bool {
        self.shared.queue.lock().iter().any(is_wanted)
    }

    /// Puts an event back to the front.
    pub fn unpop(&self, event: T) {
        self.shared.queue.lock().push_front(event);
    }

    /// Waits for an event, a SIGCHLD, or something readable on `more`, but not longer than `until`.
    pub fn wait(&self, until: Instant, more: &[BorrowedFd<'_>]) -> io::Result<()> {
        if !self.shared.queue.lock().is_empty() {
            return Ok(());
        }
        let left = until.saturating_duration_since(Instant::now()) + Duration::from_micros(999);
        let timeout = PollTimeout::try_from(left.as_millis().min(60_000) as i32).unwrap_or(PollTimeout::ZERO);
        let mut fds = vec![
            PollFd::new(self.shared.wake.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.children.as_fd(), PollFlags::POLLIN),
        ];
        fds.extend(more.iter().map(|&fd| PollFd::new(fd, PollFlags::POLLIN)));
        match poll(&mut fds, timeout) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
        let _ = self.shared.wake.read();
        // Several SIGCHLD may have become one: the caller asks each of its tracees.
        while let Ok(Some(_)) = self.children.read_signal() {}
        Ok(())
    }
}
