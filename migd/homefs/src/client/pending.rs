//! The way to home, and the requests that are being served.

use crate::lease::Lease;
use crate::proto::fuse::{Answer, InHeader, Request, op};
use crate::proto::{self, Hints, MOST_ITEMS, Outcome, ToHome, Wire};
use foldhash::HashMap;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};
use zerocopy::IntoBytes;

/// Home's reply, for the thread that has asked.
pub struct Received {
    pub result: Answer<Outcome>,
    /// The frame, and the place of its payload.
    pub frame: (Vec<u8>, usize),
    /// The lease under which the reply may be repeated.
    pub repeatable: Option<Lease>,
    /// The [ticket](super::cache::Dentries::ticket) of the names that had changed by then.
    pub ticket: u64,
}

impl Received {
    pub fn payload(&self) -> &[u8] {
        &self.frame.0[self.frame.1..]
    }

    /// The body of the reply for the kernel, if home has made that.
    pub fn bytes(&self) -> Answer<&[u8]> {
        self.result.as_ref().map(|_| self.payload()).map_err(|errno| *errno)
    }

    pub fn failure(errno: Errno) -> Received {
        Received { result: Err(errno), frame: (Vec::new(), 0), repeatable: None, ticket: 0 }
    }
}

/// A request that is being served.
pub struct Waiter {
    pub header: InHeader,
    /// The names that the request makes or removes, with their folders.
    pub changed_names: Vec<(u64, Vec<u8>)>,
    /// The thread that serves it, which is unparked at each event.
    server: Thread,
    received: Mutex<Option<Received>>,
    /// Since when the request waits for a stream at home.
    waits_since: Mutex<Option<Instant>>,
    is_interrupted: AtomicBool,
    is_answered: AtomicBool,
}

impl Waiter {
    pub fn receive(&self, received: Received) {
        self.received.lock().get_or_insert(received);
        self.server.unpark();
    }

    pub fn fail(&self, errno: Errno) {
        self.receive(Received::failure(errno));
    }

    pub fn has_received(&self) -> bool {
        self.received.lock().is_some()
    }

    pub fn take(&self) -> Option<Received> {
        self.received.lock().take()
    }

    /// Waits for home's reply, whatever happens to the guest.
    pub fn wait(&self) -> Received {
        loop {
            match self.take() {
                Some(received) => return received,
                None => thread::park(),
            }
        }
    }

    pub fn begin_long_wait(&self) {
        *self.waits_since.lock() = Some(Instant::now());
    }

    /// Notes that a signal or a tracer's interrupt is pending for the guest's thread.
    pub fn interrupt(&self) {
        self.is_interrupted.store(true, SeqCst);
        self.server.unpark();
    }

    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(SeqCst)
    }

    /// Notes that the kernel gets its reply.
    pub fn answer(&self) {
        self.is_answered.store(true, SeqCst);
    }

    pub fn is_answered(&self) -> bool {
        self.is_answered.load(SeqCst)
    }
}

/// Home, as a host sees it.
pub struct Home {
    messages: AtomicU64,
    wire: Arc<dyn Wire>,
    waiters: Mutex<HashMap<u64, Arc<Waiter>>>,
    is_given_up: AtomicBool,
}

impl Home {
    pub fn new(wire: Arc<dyn Wire>) -> Home {
        Home { messages: 0.into(), wire, waiters: Mutex::default(), is_given_up: false.into() }
    }

    /// Notes that the calling thread serves a request, until [`Home::end`].
    pub fn begin(&self, request: Request<'_>) -> Arc<Waiter> {
        let names = match request.header.opcode {
            op::LOOKUP => Vec::new(),
            _ => request.names().unwrap_or_default(),
        };
        let waiter = Arc::new(Waiter {
            header: request.header,
            changed_names: names.into_iter().map(|(folder, name)| (folder, name.to_vec())).collect(),
            server: thread::current(),
            received: Mutex::default(),
            waits_since: Mutex::default(),
            is_interrupted: false.into(),
            is_answered: false.into(),
        });
        self.waiters.lock().insert(request.header.unique, Arc::clone(&waiter));
        waiter
    }

    pub fn end(&self, unique: u64) {
        self.waiters.lock().remove(&unique);
    }

    pub fn waiter(&self, unique: u64) -> Option<Arc<Waiter>> {
        self.waiters.lock().get(&unique).cloned()
    }

    /// Whether a request of this kind is being served.
    pub fn serves(&self, opcode: u32) -> bool {
        self.waiters.lock().values().any(|waiter| waiter.header.opcode == opcode)
    }

    pub fn waiting_writers(&self, time: Duration) -> Vec<i32> {
        let waits = |it: &&Arc<Waiter>| {
            it.header.opcode == op::WRITE
                && it.waits_since.lock().is_some_and(|since| since.elapsed() >= time)
        };
        self.waiters.lock().values().filter(waits).map(|it| it.header.tid()).collect()
    }

    /// Sends a request. Unless it `is_awaited`, it may wait for the next frames.
    pub fn ask(&self, request: Request<'_>, hints: Hints, is_awaited: bool) -> Answer<()> {
        self.send(
            proto::encode(&ToHome::Request(hints), &[request.header.as_bytes(), request.body]),
            is_awaited,
        )
    }

    pub fn tell(&self, message: &ToHome) -> Answer<()> {
        self.send(proto::encode(message, &[]), true)
    }

    /// Sends a message for which nobody waits. If home is lost, so is all that it is about.
    pub fn mention(&self, message: &ToHome) {
        let _ = self.send(proto::encode(message, &[]), false);
    }

    /// Ends one open of each handle.
    pub fn close(&self, handles: &[u64]) {
        handles.chunks(MOST_ITEMS).for_each(|some| self.mention(&ToHome::Close(some.to_vec())));
    }

    /// Counts a message from or to home.
    pub fn count_message(&self) {
        self.messages.fetch_add(1, SeqCst);
    }

    pub fn messages(&self) -> u64 {
        self.messages.load(SeqCst)
    }

    fn send(&self, frame: Vec<u8>, is_awaited: bool) -> Answer<()> {
        self.count_message();
        if self.is_given_up() {
            return Err(Errno::ENOTCONN);
        }
        let sent = if is_awaited { self.wire.send(frame) } else { self.wire.send_soon(frame) };
        sent.inspect_err(|error| tracing::debug!(%error, "home cannot be reached"))
            .map_err(|_| Errno::ENOTCONN)
    }

    /// Ends all waits for home, and sends nothing from here on.
    pub fn give_up(&self) {
        self.is_given_up.store(true, SeqCst);
        self.waiters.lock().values().for_each(|waiter| waiter.fail(Errno::ENOTCONN));
    }

    pub fn is_given_up(&self) -> bool {
        self.is_given_up.load(SeqCst)
    }
}
