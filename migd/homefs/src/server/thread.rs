//! The threads that do the work at home, each under the identity of the caller it works for.
//!
//! Linux keeps credentials for each thread ([`linux::rights`]), and the umask too once it is unshared.

use crate::proto::fuse::Answer;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use zerocopy::{Immutable, IntoBytes};

use linux::{rights, thread_kick};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::CloneFlags;
use nix::sys::eventfd::{EfdFlags, EventFd};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::stat::Mode;

/// A buffer that is kept from one reply to the next, so that a large READ costs no fresh memory.
#[derive(Default)]
pub struct Payload {
    buffer: Vec<u8>,
    used: std::ops::Range<usize>,
}

impl Payload {
    pub fn clear(&mut self) {
        self.used = 0..0;
    }

    pub fn bytes(&self) -> &[u8] {
        &self.buffer[self.used.clone()]
    }

    /// Begins anew with room for `size` bytes, which hold old contents. [`Payload::advance`] then says how many were used.
    pub fn room(&mut self, size: usize) -> &mut [u8] {
        self.aligned_room(size, 1)
    }

    /// [`Payload::room`] at an address that is a multiple of `alignment`.
    pub fn aligned_room(&mut self, size: usize, alignment: usize) -> &mut [u8] {
        self.buffer.resize(self.buffer.len().max(size + alignment), 0);
        let start = self.buffer.as_ptr().align_offset(alignment);
        self.used = start..start;
        &mut self.buffer[start..start + size]
    }

    pub fn advance(&mut self, size: usize) {
        self.used.end += size;
    }

    /// Makes a structure or some bytes the payload.
    pub fn put<T: IntoBytes + Immutable + ?Sized>(&mut self, value: &T) {
        self.room(size_of_val(value)).copy_from_slice(value.as_bytes());
        self.advance(size_of_val(value));
    }
}

pub struct Thread {
    /// The bytes of the reply that the thread is making.
    pub payload: Payload,
    umask: Option<u32>,
    wake: Arc<Wake>,
}

impl Thread {
    /// Makes a worker of the calling thread, which is changed for good: use it on a thread of one's own only.
    pub fn new() -> std::io::Result<Thread> {
        rights::assume_own();
        nix::sched::unshare(CloneFlags::CLONE_FS)?;
        linux::namespaces::see_joined_groups()?;
        SigSet::from_iter([Signal::SIGPIPE, Signal::SIGTTIN, Signal::SIGTTOU, Signal::SIGXFSZ])
            .thread_block()?;
        thread_kick::accept()?;
        let wake = Wake {
            tid: nix::unistd::gettid().as_raw(),
            event: EventFd::from_flags(EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK)?,
        };
        Ok(Thread { payload: Payload::default(), umask: None, wake: Arc::new(wake) })
    }

    /// Makes files with this umask from here on.
    pub fn umask(&mut self, umask: u32) {
        let umask = umask & 0o777;
        if self.umask != Some(umask) {
            nix::sys::stat::umask(Mode::from_bits_truncate(umask));
            self.umask = Some(umask);
        }
    }

    /// Waits for one of `events` on `fd` (or an error there), for at most `timeout`. `EINTR` if the
    /// thread was woken instead.
    pub fn wait_for(&self, fd: impl AsFd, events: PollFlags, timeout: Option<Duration>) -> Answer<PollFlags> {
        let timeout = timeout.map_or(PollTimeout::NONE, |time| time.try_into().unwrap_or(PollTimeout::MAX));
        let event = self.wake.event.as_fd();
        let mut set = [PollFd::new(fd.as_fd(), events), PollFd::new(event, PollFlags::POLLIN)];
        poll(&mut set, timeout)?;
        if set[1].revents().is_some_and(|e| !e.is_empty()) {
            let _ = self.wake.event.read();
            return Err(Errno::EINTR);
        }
        Ok(set[0].revents().unwrap_or(PollFlags::empty()))
    }
}

/// A handle that brings a thread out of its wait.
pub struct Wake {
    tid: i32,
    event: EventFd,
}

/// A request that may wait for long, and can be cancelled: by the host for a signal, or because the
/// host is gone.
#[derive(Default)]
pub struct Wait {
    cancelled: AtomicBool,
    waiter: Mutex<Option<Arc<Wake>>>,
}

impl Wait {
    pub fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::SeqCst)
    }

    /// Cancels the request. True if a thread waits for it and may have to be kicked again, as it may have been about to
    /// enter a blocking call.
    pub fn cancel(&self) -> bool {
        self.cancelled.store(true, Ordering::SeqCst);
        let waiter = self.waiter.lock();
        let Some(wake) = waiter.as_ref() else { return false };
        let _ = wake.event.write(1);
        let _ = thread_kick::kick(wake.tid);
        true
    }

    /// Records that `thread` waits for the request from here until [`Wait::leave`].
    pub fn enter(&self, thread: &Thread) {
        *self.waiter.lock() = Some(Arc::clone(&thread.wake));
    }

    /// Records that the wait of `thread` is over.
    pub fn leave(&self, thread: &Thread) {
        *self.waiter.lock() = None;
        let _ = thread.wake.event.read();
    }
}

/// Work for a [`Pool`].
pub type Work = Box<dyn FnOnce(&mut Thread) + Send>;

/// Threads that come and go with the work: a thread for each piece, kept for a while after.
pub struct Pool {
    name: &'static str,
    limit: usize,
    /// Pieces that may wait for a thread when all are busy.
    backlog: usize,
    state: Mutex<PoolState>,
    work: Condvar,
    room: Condvar,
}

#[derive(Default)]
struct PoolState {
    queue: VecDeque<Work>,
    threads: usize,
    idle: usize,
    /// Pieces that threads have taken so far.
    taken: u64,
    /// A thread looks whether the others get on.
    is_watched: bool,
    closed: bool,
}

/// Time after which an idle thread ends.
const IDLE: Duration = Duration::from_secs(10);
/// Time without progress after which a pool with a backlog gets a further thread: all others may wait for a dead file server.
const STUCK: Duration = Duration::from_millis(20);
/// Most threads of such a pool.
const MOST_STUCK: usize = 1024;
/// Stack of a worker, bytes: nothing here is deep.
const STACK: usize = 256 << 10;

impl Pool {
    /// A pool of `limit` threads, or more if these are [`STUCK`]; `backlog` pieces of work may wait for one.
    pub fn new(name: &'static str, limit: usize, backlog: usize) -> Arc<Pool> {
        Arc::new(Pool {
            name,
            limit,
            backlog,
            state: Mutex::default(),
            work: Condvar::new(),
            room: Condvar::new(),
        })
    }

    /// Does `work` on one of the threads. If the backlog is full, this call waits. A pool without a backlog gives the
    /// work back instead.
    pub fn run(self: &Arc<Self>, work: Work) -> Result<(), Work> {
        let mut state = self.state.lock();
        while !state.closed && state.threads >= self.limit && state.queue.len() >= self.backlog + state.idle {
            if self.backlog == 0 {
                return Err(work);
            }
            self.room.wait(&mut state);
        }
        if state.closed {
            return Err(work);
        }
        state.queue.push_back(work);
        if state.queue.len() > state.idle && state.threads < self.limit {
            state.threads += 1;
            let pool = Arc::clone(self);
            let builder = std::thread::Builder::new().name(self.name.into()).stack_size(STACK);
            let spawned = linux::next_pid::guarded(|| builder.spawn(move || pool.serve()));
            if let Err(error) = spawned {
                state.threads -= 1;
                tracing::warn!(%error, "no further thread for the home file system");
                if state.threads == 0 {
                    return state.queue.pop_back().map_or(Ok(()), Err);
                }
            }
        }
        self.watch(&mut state);
        drop(state);
        self.work.notify_one();
        Ok(())
    }

    /// Has a further thread begin if work waits, and none is taken for long.
    fn watch(self: &Arc<Self>, state: &mut PoolState) {
        if state.is_watched
            || state.queue.len() <= state.idle
            || !(self.limit..MOST_STUCK).contains(&state.threads)
        {
            return;
        }
        let (pool, mut taken) = (Arc::clone(self), state.taken);
        let watch = move || loop {
            std::thread::sleep(STUCK);
            let mut state = pool.state.lock();
            if state.queue.is_empty() {
                state.is_watched = false;
                return;
            }
            if std::mem::replace(&mut taken, state.taken) == state.taken {
                state.is_watched = false;
                state.threads += 1;
                pool.watch(&mut state);
                drop(state);
                return pool.serve();
            }
        };
        state.is_watched = linux::next_pid::guarded(|| {
            std::thread::Builder::new().name(self.name.into()).stack_size(STACK).spawn(watch)
        })
        .is_ok();
    }

    /// Ends the threads once they have done what is queued.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.work.notify_all();
        self.room.notify_all();
    }

    fn serve(self: Arc<Self>) {
        let mut thread = match Thread::new() {
            Ok(thread) => thread,
            Err(error) => {
                tracing::error!(%error, "a worker of the home file system cannot start");
                self.state.lock().threads -= 1;
                return;
            }
        };
        let mut state = self.state.lock();
        loop {
            if let Some(work) = state.queue.pop_front() {
                state.taken += 1;
                drop(state);
                self.room.notify_one();
                work(&mut thread);
                rights::assume_own();
                state = self.state.lock();
                continue;
            }
            if state.closed {
                break;
            }
            state.idle += 1;
            let timed_out = self.work.wait_for(&mut state, IDLE);
            state.idle -= 1;
            if timed_out.timed_out() && state.queue.is_empty() {
                break;
            }
        }
        state.threads -= 1;
    }
}
