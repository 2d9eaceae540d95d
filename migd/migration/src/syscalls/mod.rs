//! The supervisor of a guest's system calls. A seccomp filter tells it of the calls that the host must not answer.
//!
//! ```mermaid
//! stateDiagram-v2
//!   [*] --> Told: the filter says so
//!   Told --> [*]: Continue (a thread made, a program run, a file that is not home's)
//!   Told --> Asked: identity, terminal
//!   Asked --> [*]: home's answer
//!   Asked --> Held: home cannot be reached, SIGTTOU is on its way
//!   Held --> Asked: after a while
//!   Told --> Held: retreat
//!   Asked --> Frozen: freeze
//!   Held --> Frozen: freeze
//!   Frozen --> [*]: the call is made at home
//!   Frozen --> Told: the move has failed
//! ```
//!
//! A call that was told waits in the kernel, and only a signal that kills can end the wait. Otherwise a
//! signal whose action has no `SA_RESTART` would end the call with an `EINTR` that fork(2) does not have. The
//! call waits in this way only after it has been received, which takes a few µs. One that a signal ends before
//! then is repeated (`retries`).
//!
//! A tracer's interrupt does not end such a call either. The guest must therefore be frozen by
//! [`freeze`], which lets its calls go. If the freeze ends at home, the calls are repeated there,
//! natively. If the move fails, they are repeated here, and told again. The fate of each call stands in
//! `policy`.
//!
//! The supervisor makes no call for the guest, and never decides only by what it has read of the guest's
//! memory, as another thread may write there. At worst, a thread that was to be allowed becomes a process of
//! the same sandbox.

mod askers;
pub mod caller;
pub mod confined;
pub mod deputy_calls;
pub mod descriptors;
mod filter;
pub mod freezing;
pub mod hooks;
pub mod install;
pub mod paths;
mod pinned;
pub mod policy;
pub mod program;
mod retries;
pub mod sleep;
pub mod vfork;

use caller::table_of;
use checkpoint::tracee::{Tracee, TraceeError};
use freezing::{Waiting, freeze};
use hooks::SupervisorHooks;
use linux::proc::process_of;
use linux::seccomp::{self, ARCH_X86_64, Answer, Call};
use machine::priority;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::Mutex;
use policy::{Rule, What};
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use wire::session::Reply;

/// Calls that may be asked about at the same time; further ones are held for a moment.
const MAX_ASKERS: usize = 64;

/// How often held calls are looked at, ms.
const LOOK_EVERY_MS: u16 = 250;

const IDLE_LOOK_EVERY_MS: u16 = 5000;

/// Time after which a question that could not be answered is asked again.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Time after which a retreat that did not happen is asked for again.
const RETREAT_AGAIN: Duration = Duration::from_secs(5);

static REPORTED: AtomicU64 = AtomicU64::new(0);

/// The number of calls that all supervisors of this process have received.
pub fn reported() -> u64 {
    REPORTED.load(Ordering::Relaxed)
}

/// The outcome of a look at a call.
pub enum Outcome {
    Answer(Answer),
    /// The call returns `value`, with these bytes at the address.
    Filled {
        address: u64,
        bytes: Vec<u8>,
        value: i64,
    },
    Retreat(String),
    /// Home could not answer: the call is looked at again later.
    Again,
    /// A handler that was asked has cleared the way: the call is offered to all handlers again.
    Anew,
    /// The call does not wait any more.
    Nothing,
    /// The answer to a call that stays pinned until it has got it. The handler has closed its copies of the caller's descriptors by then.
    Pinned(Answer),
    /// The call was answered already.
    Answered,
}

impl Outcome {
    /// The kernel here makes the call, or gives the right error.
    pub const NATIVE: Outcome = Outcome::Answer(Answer::Continue);

    pub fn error(errno: Errno) -> Outcome {
        Outcome::Answer(Answer::Error(errno))
    }

    /// The call ends with home's result.
    pub fn of(reply: io::Result<Reply>) -> Outcome {
        match reply {
            Ok(reply) if reply.result < 0 => Outcome::error(errno_of(reply.result)),
            Ok(reply) => Outcome::Answer(Answer::Value(reply.result)),
            Err(_) => Outcome::Again,
        }
    }

    /// The call is made here if home's result is `wanted`, and otherwise at home.
    pub fn native_if(reply: io::Result<Reply>, wanted: i64, reason: impl Into<String>) -> Outcome {
        match reply {
            Ok(reply) if reply.result == wanted => Outcome::NATIVE,
            Ok(_) => Outcome::Retreat(reason.into()),
            Err(_) => Outcome::Again,
        }
    }
}

struct Held {
    call: Call,
    /// The reason for a retreat, which is asked for again. A call without one is looked at anew.
    retreat: Option<String>,
    since: Instant,
}

/// The state that the threads of a supervisor share.
pub struct Supervision {
    pub listener: OwnedFd,
    guest: i32,
    pub hooks: Arc<dyn SupervisorHooks>,
    handlers: Vec<Arc<dyn Handler>>,
    /// Held calls by thread: each thread has one at most.
    held: Mutex<HashMap<i32, Held>>,
    waiting: Mutex<Waiting>,
    askers: AtomicUsize,
}

/// A running supervisor of a guest and of all processes that descend from it here, as these have the same filter.
/// Dropping it stops it: filtered calls then fail with `ENOSYS` when the last copy of the listener is closed, so all of
/// them must have ended or be frozen for good by then.
pub struct Supervisor {
    shared: Arc<Supervision>,
    stop: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
}

impl Supervisor {
    /// Supervises the process `guest` (as the caller numbers it).
    pub fn start(
        listener: OwnedFd,
        guest: i32,
        hooks: Arc<dyn SupervisorHooks>,
        handlers: Vec<Arc<dyn Handler>>,
    ) -> io::Result<Supervisor> {
        if let Err(errno) = seccomp::wake_in_turn(listener.as_fd()) {
            tracing::debug!(%errno, "calls that are told are received a little later");
        }
        let shared = Arc::new(Supervision {
            listener,
            guest,
            hooks,
            handlers,
            held: Mutex::default(),
            waiting: Mutex::default(),
            askers: AtomicUsize::new(0),
        });
        let stop = Arc::new(EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?);
        let (theirs, stopped) = (Arc::clone(&shared), Arc::clone(&stop));
        let thread = linux::threads::spawn("supervisor", move || run(&theirs, &stopped))?;
        Ok(Supervisor { shared, stop, thread: Some(thread) })
    }

    /// Freezes the guest, whatever call it waits in.
    pub fn freeze(&self) -> Result<Tracee, TraceeError> {
        freeze(self.shared.guest, std::iter::once(self), &|| {})
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _ = self.stop.write(1);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn run(shared: &Arc<Supervision>, stop: &EventFd) {
    // Until a call is received a signal can end it.
    priority::hurry();
    loop {
        let mut ready = [
            PollFd::new(shared.listener.as_fd(), PollFlags::POLLIN),
            PollFd::new(stop.as_fd(), PollFlags::POLLIN),
        ];
        // A large job has thousands of supervisors. A call that is asked about may be held at any time.
        let is_idle = shared.askers.load(Ordering::Acquire) == 0 && shared.waiting.lock().calls.is_empty();
        let is_idle = is_idle && shared.held.lock().is_empty();
        match poll(&mut ready, if is_idle { IDLE_LOOK_EVERY_MS } else { LOOK_EVERY_MS }) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return tracing::error!(%error, "the guest's calls are not supervised any more"),
        }
        let [told, stopped] = ready.map(|fd| fd.revents().unwrap_or(PollFlags::empty()));
        if !stopped.is_empty() {
            return;
        }
        if told.contains(PollFlags::POLLIN) {
            match seccomp::receive(shared.listener.as_fd()) {
                Ok(call) => shared.take(call),
                // The call was interrupted before it was taken.
                Err(Errno::ENOENT | Errno::EINTR) => {}
                Err(error) => return tracing::error!(%error, "the guest's calls cannot be heard"),
            }
        } else if told.intersects(PollFlags::POLLHUP | PollFlags::POLLERR) {
            // No process has the filter any more: the guest has ended.
            return;
        }
        shared.look_at_held();
    }
}

impl Supervision {
    fn take(self: &Arc<Self>, call: Call) {
        REPORTED.fetch_add(1, Ordering::Relaxed);
        self.waiting.lock().receipts.note(&call);
        if self.admit(&call) {
            self.tell(call);
        }
    }

    /// Offers a call to each handler in turn. One that none of them takes is made at home.
    fn tell(self: &Arc<Self>, call: Call) {
        // The thread makes a new call, so the one before is over.
        self.held.lock().remove(&call.tid);
        if call.arch == ARCH_X86_64
            && self.hooks.is_confined()
            && let Some(reason) = confined::needs_home(call.nr)
        {
            return self.settle(call, Outcome::Retreat(reason));
        }
        let Some(rule) = policy::rule(call.nr).filter(|_| call.arch == ARCH_X86_64) else {
            return self.settle(call, Outcome::Retreat(format!("the 32-bit system call {}", call.nr)));
        };
        if rule.what == What::Return {
            return self.end_handler(call);
        }
        if rule.what == What::Lock {
            self.hooks.uses_locks();
        }
        match self.handlers.iter().find_map(|handler| Some((handler.screen(self, &call, rule)?, handler))) {
            Some((Verdict::Now(outcome), _)) => self.settle(call, outcome),
            Some((Verdict::Ask(what), handler)) => self.ask(call, what, Arc::clone(handler)),
            None => self.settle(call, Outcome::Retreat(rule.name.into())),
        }
    }

    /// Decides about a call by its open files. `decide` gets the call's name, and a pidfd of the caller's descriptor table.
    pub fn on_descriptor(
        &self,
        call: &Call,
        decide: impl FnOnce(&str, BorrowedFd<'_>) -> Outcome,
    ) -> Outcome {
        match table_of(call.tid) {
            Ok(pidfd) => decide(policy::rule(call.nr).map_or("a call", |rule| rule.name), pidfd.as_fd()),
            Err(Errno::EMFILE | Errno::ENFILE) => Outcome::Again,
            // The process has just ended.
            Err(_) => Outcome::Nothing,
        }
    }

    /// Asks home in another thread, as that takes a round trip.
    fn ask(self: &Arc<Self>, call: Call, what: What, handler: Arc<dyn Handler>) {
        if self.askers.fetch_add(1, Ordering::AcqRel) >= MAX_ASKERS {
            self.askers.fetch_sub(1, Ordering::AcqRel);
            return self.settle(call, Outcome::Again);
        }
        let shared = Arc::clone(self);
        let ask = move || {
            let outcome = handler.decide(&shared, &call, what);
            shared.askers.fetch_sub(1, Ordering::AcqRel);
            match outcome {
                Outcome::Anew if seccomp::is_waiting(shared.listener.as_fd(), call.id) => shared.tell(call),
                outcome => shared.settle(call, outcome),
            }
        };
        let asker = match what {
            What::Exec => askers::in_new_thread(ask),
            _ => askers::in_any_thread(ask),
        };
        if asker.is_err() {
            self.askers.fetch_sub(1, Ordering::AcqRel);
            self.settle(call, Outcome::Again);
        }
    }

    fn settle(&self, call: Call, outcome: Outcome) {
        let retreat = match outcome {
            Outcome::Nothing | Outcome::Anew => return,
            Outcome::Answered => return self.forget(&call),
            Outcome::Pinned(answer) => return self.answer_pinned(&call, answer),
            Outcome::Filled { address, bytes, value } => return self.fill(&call, address, &bytes, value),
            Outcome::Answer(Answer::Continue) if self.continues_awake(&call) => return,
            Outcome::Answer(answer) => {
                // ENOENT: a freeze was quicker, and the call is repeated; or the thread was killed.
                let _ = seccomp::answer(self.listener.as_fd(), call.id, answer);
                return self.forget(&call);
            }
            Outcome::Retreat(reason)
                if self.hooks.is_local(call.tid) && vfork::holds_its_parent(process_of(call.tid)) =>
            {
                tracing::warn!(reason, "a child that holds its parent up cannot come home: its call fails");
                return self.settle(call, Outcome::error(Errno::EAGAIN));
            }
            Outcome::Again => None,
            // The caller was killed, which may be all that home has found wrong, or it makes its call again.
            Outcome::Retreat(_) if !seccomp::is_waiting(self.listener.as_fd(), call.id) => return,
            Outcome::Retreat(reason) => {
                self.hooks.retreat(reason.clone());
                Some(reason)
            }
        };
        // A freeze may have had the thread repeat its call meanwhile, and that one must not be forgotten.
        let mut held = self.held.lock();
        if seccomp::is_waiting(self.listener.as_fd(), call.id) {
            held.insert(call.tid, Held { call, retreat, since: Instant::now() });
        }
    }

    /// Forgets a call that was answered.
    fn forget(&self, call: &Call) {
        let mut waiting = self.waiting.lock();
        if waiting.calls.get(&call.tid) == Some(&call.id) {
            waiting.calls.remove(&call.tid);
        }
    }

    /// Forgets calls that wait no more, and asks again for those that have waited for long.
    fn look_at_held(self: &Arc<Self>) {
        let mut due = Vec::new();
        self.held.lock().retain(|_, held| {
            if !seccomp::is_waiting(self.listener.as_fd(), held.call.id) {
                return false;
            }
            let limit = if held.retreat.is_some() { RETREAT_AGAIN } else { ASK_AGAIN };
            if held.since.elapsed() >= limit {
                held.since = Instant::now();
                due.push((held.call, held.retreat.clone()));
            }
            true
        });
        for (call, retreat) in due {
            match retreat {
                Some(reason) => self.hooks.retreat(reason),
                None => self.tell(call),
            }
        }
    }
}

/// The error of a negative result. A result that is no known error counts as `EIO`.
pub fn errno_of(result: i64) -> Errno {
    match result.checked_neg().and_then(|errno| i32::try_from(errno).ok()).map(Errno::from_raw) {
        None | Some(Errno::UnknownErrno) => Errno::EIO,
        Some(errno) => errno,
    }
}

/// The first look at a call.
pub enum Verdict {
    Now(Outcome),
    /// [`Handler::decide`] is to treat it as a call of this kind.
    Ask(What),
}

impl Verdict {
    pub const NATIVE: Verdict = Verdict::Now(Outcome::NATIVE);
}

/// Decides about the calls that concern one resource.
pub trait Handler: Send + Sync {
    /// Looks at a call in the supervisor's thread, which must not wait. `None`: it does not concern this resource.
    fn screen(&self, _calls: &Supervision, _call: &Call, _rule: &Rule) -> Option<Verdict> {
        None
    }

    /// Decides about a call in a thread that may wait for home.
    fn decide(&self, _calls: &Supervision, call: &Call, _what: What) -> Outcome {
        deputy_calls::retreat(call)
    }
}
