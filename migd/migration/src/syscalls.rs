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
//! the same house.

pub mod affinity;
mod askers;
mod caller;
mod confined;
mod descriptors;
mod device;
mod errands;
mod fd_paths;
mod file_system;
mod filter;
mod freezing;
mod home_sockets;
mod hooks;
mod install;
mod ipc;
mod leases;
mod locks;
mod mappings;
mod net_devices;
mod network;
mod own_addresses;
mod own_locks;
mod pinned;
mod policy;
mod program;
mod queues;
mod retries;
mod segments;
mod setting_call;
mod settings;
mod shared_files;
mod sleep;
pub mod uname;
mod unix_sockets;
mod urings;
mod vfork;
mod watches;

pub use errands::{AT_HOME_ONLY, Errand, NO_DEPUTY};
pub use freezing::{admit_trackers, freeze, is_told, pause};
pub use home_sockets::{NewSocket, Received, Sent, SocketRequest, Waited};
pub use hooks::SupervisorHooks;
pub use install::{LeftAtHome, install, install_confined};
pub use ipc::IpcCall;
pub use leases::LeaseCall;
pub use locks::LockRequest;
pub use mappings::{LeasedFiles, Mapping};
pub use network::{AddressRequest, Endpoint, is_carried_option, needs_home_socket};
pub use own_addresses::OwnAddresses;
pub use own_locks::OwnLocks;
pub use queues::QueueRequest;
pub use segments::{Segment, SegmentCall};
pub use setting_call::SettingCall;
pub use shared_files::{Part, Reported, SHARED_FLAGS, Seek, SharedFile, SharedFiles};
pub use unix_sockets::is_of_host;
pub use vfork::holds_its_parent;
pub use watches::WatchRequest;

use super::messages::session::{IdentityQuestion, Question, Reply};
use crate::priority;
pub(crate) use caller::person_of;
use caller::{has_thread, table_of};
use checkpoint::image::cpu::CpuImage;
use checkpoint::inspect::tree;
use checkpoint::restore::has_protection_keys;
use checkpoint::tracee::{Tracee, TraceeError};
use freezing::Waiting;
use linux::proc::process_of;
use linux::proc::status::Status;
use linux::process_vm as memory;
use linux::seccomp::{self, ARCH_X86_64, Answer, Call};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::eventfd::{EfdFlags, EventFd};
use parking_lot::{Mutex, MutexGuard};
use policy::{Rule, What, When};
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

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
enum Outcome {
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
    /// The call does not wait any more.
    Nothing,
    /// The call was answered already.
    Answered,
}

impl Outcome {
    /// The kernel here makes the call, or gives the right error.
    const NATIVE: Outcome = Outcome::Answer(Answer::Continue);

    /// The call ends with home's result.
    fn of(reply: io::Result<Reply>) -> Outcome {
        match reply {
            Ok(reply) if reply.result < 0 => Outcome::Answer(Answer::Error(errno_of(reply.result))),
            Ok(reply) => Outcome::Answer(Answer::Value(reply.result)),
            Err(_) => Outcome::Again,
        }
    }

    /// The call is made here if home's result is `wanted`, and otherwise at home.
    fn native_if(reply: io::Result<Reply>, wanted: i64, reason: impl Into<String>) -> Outcome {
        match reply {
            Ok(reply) if reply.result == wanted => Outcome::NATIVE,
            Ok(_) => Outcome::Retreat(reason.into()),
            Err(_) => Outcome::Again,
        }
    }
}

/// A call that is held.
struct Held {
    call: Call,
    /// The reason for a retreat, which is asked for again. A call without one is looked at anew.
    retreat: Option<String>,
    since: Instant,
}

struct Shared {
    listener: OwnedFd,
    guest: i32,
    hooks: Arc<dyn SupervisorHooks>,
    /// Held calls by thread: each thread has one at most.
    held: Mutex<HashMap<i32, Held>>,
    waiting: Mutex<Waiting>,
    askers: AtomicUsize,
}

/// A running supervisor of a guest and of all processes that descend from it here, as these have the same filter.
/// Dropping it stops it: filtered calls then fail with `ENOSYS` when the last copy of the listener is closed, so all of
/// them must have ended or be frozen for good by then.
pub struct Supervisor {
    shared: Arc<Shared>,
    stop: Arc<EventFd>,
    thread: Option<JoinHandle<()>>,
}

impl Supervisor {
    /// Supervises the process `guest` (as the caller numbers it).
    pub fn start(listener: OwnedFd, guest: i32, hooks: Arc<dyn SupervisorHooks>) -> io::Result<Supervisor> {
        if let Err(errno) = seccomp::wake_in_turn(listener.as_fd()) {
            tracing::debug!(%errno, "calls that are told are received a little later");
        }
        let shared = Arc::new(Shared {
            listener,
            guest,
            hooks,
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

fn run(shared: &Arc<Shared>, stop: &EventFd) {
    // Until a call is received a signal can end it.
    priority::hurry();
    loop {
        let mut ready = [
            PollFd::new(shared.listener.as_fd(), PollFlags::POLLIN),
            PollFd::new(stop.as_fd(), PollFlags::POLLIN),
        ];
        // A large job has thousands of supervisors. A call that is asked about may be held at any time.
        let is_idle = shared.askers.load(Ordering::Acquire) == 0 && shared.waiting().calls.is_empty();
        let is_idle = is_idle && shared.held().is_empty();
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

impl Shared {
    fn take(self: &Arc<Self>, call: Call) {
        REPORTED.fetch_add(1, Ordering::Relaxed);
        self.waiting().receipts.note(&call);
        if self.admit(&call) {
            self.tell(call);
        }
    }

    fn tell(self: &Arc<Self>, call: Call) {
        // The thread makes a new call, so the one before is over.
        self.held().remove(&call.tid);
        if call.arch == ARCH_X86_64
            && self.hooks.is_confined()
            && let Some(reason) = confined::needs_home(call.nr)
        {
            return self.settle(call, Outcome::Retreat(reason));
        }
        let rule = policy::rule(call.nr).filter(|_| call.arch == ARCH_X86_64);
        let Some(rule) = rule else {
            return self.settle(call, Outcome::Retreat(format!("the 32-bit system call {}", call.nr)));
        };
        match rule.what {
            what if what == What::Position || shared_files::is_about_flags(&call) => {
                match shared_files::may_concern_others(&call, &*self.hooks) {
                    true => self.ask(call, What::Position),
                    false => self.settle(call, Outcome::NATIVE),
                }
            }
            _ if rule.names_socket() && self.hooks.lacks_sockets() && self.names_file_of_home(&call) => {
                self.ask(call, What::HomeSocket)
            }
            What::Return => self.end_handler(call),
            What::Link => self.settle(call, fd_paths::link(&call)),
            What::HomeSocket => self.settle(call, Outcome::NATIVE),
            What::SetOption if network::carries_option(&call) => self.settle(call, Outcome::NATIVE),
            What::Clock if settings::reads_clock(&call) => self.settle(call, Outcome::NATIVE),
            What::Control if settings::follows_parent_here(&call, &*self.hooks) => {
                self.settle(call, Outcome::NATIVE)
            }
            What::OwnThread(_) | What::Settings | What::Affinity
                if settings::priority_of(&call)
                    .or_else(|| setting_call::target_of(&call))
                    .is_some_and(|pid| self.is_outside(&call, pid)) =>
            {
                self.ask(call, rule.what);
            }
            What::Affinity => {
                let answer = self.hooks.affinities().and_then(|affinities| affinities.set(&call));
                self.settle(call, answer.map_or_else(|| Outcome::Retreat(reason(rule)), Outcome::Answer));
            }
            What::Retreat | What::Capabilities | What::Clock | What::Control | What::SetOption => {
                self.settle(call, Outcome::Retreat(reason(rule)))
            }
            What::Clone3 => {
                let outcome = self.clone3(&call, rule);
                self.settle(call, outcome);
            }
            What::OwnThread(arg) => {
                let outcome = self.own_thread(&call, rule, arg);
                self.settle(call, outcome);
            }
            What::Fork => {
                let outcome = self.fork(call.args[0], call.nr, rule);
                self.settle(call, outcome);
            }
            What::Ids => {
                let outcome = match settings::changes_ids(&call) {
                    true => Outcome::Retreat(reason(rule)),
                    false => Outcome::NATIVE,
                };
                self.settle(call, outcome);
            }
            What::Own(arg) => {
                let wanted = call.args.get(usize::from(arg)).copied().unwrap_or(0) as i32;
                let own = || Status::read(process_of(call.tid)).ok().and_then(|status| status.inner_id());
                let is_own = wanted == 0 || own() == Some(wanted);
                // setpgid(2) may also name a child, as shells with job control do.
                let is_child = call.nr == libc::SYS_setpgid && !is_own && self.is_born_here(wanted);
                match is_child {
                    true => self.regroup_here(call, wanted),
                    false => self.own(call, rule, is_own),
                }
            }
            // A child that has no deputy yet would get it in the new session.
            What::OwnSelf
                if call.nr == libc::SYS_setsid && !tree::children(process_of(call.tid)).is_empty() =>
            {
                self.settle(call, Outcome::Retreat("setsid of a process with children".into()));
            }
            What::OwnSelf => self.own(call, rule, true),
            What::Settings => {
                let is_right = || self.hooks.is_native(call.tid) || settings::is_allowed_alike(&call);
                let is_alike = || settings::is_for_relative(&call, |pid| self.hooks.is_relative(pid));
                let outcome = match settings::may_be_native(&call, &*self.hooks)
                    && (settings::is_own(&call) && is_right()
                        || is_alike()
                        || settings::is_for_sibling(&call))
                {
                    true => Outcome::NATIVE,
                    false => Outcome::Retreat(reason(rule)),
                };
                self.settle(call, outcome);
            }
            What::Relative => {
                let wanted = call.args[0] as i32;
                let is_here = match wanted {
                    0 => self.hooks.is_native(call.tid) && self.is_all_here(errands::group_of(call.tid)),
                    ..=-2 => self.is_all_here(-wanted),
                    _ => self.hooks.is_relative(wanted),
                };
                match is_here {
                    true => self.settle(call, self.signal_here(&call)),
                    false => self.ask(call, rule.what),
                }
            }
            // Its parent is here, or the process that has taken it when its parent had ended.
            What::ParentPid if self.hooks.is_native(call.tid) => {
                self.settle(call, Outcome::NATIVE);
            }
            What::Exec
                if !self.hooks.has_copies()
                    && program::runs_here(&call)
                    && self.hooks.may_execute(call.tid) =>
            {
                self.settle(call, Outcome::NATIVE);
            }
            What::Ioctl if net_devices::is_asked_by(&call) => self.ask(call, rule.what),
            What::Ioctl if call.args[1] as u32 == libc::FIOASYNC as u32 => {
                self.settle(call, Outcome::Retreat("signal-driven input (FIOASYNC)".into()));
            }
            What::Ioctl => match device::answer_for_plain_file(&call, self.hooks.closes_quietly()) {
                Some(answer) => self.settle(call, Outcome::Answer(answer)),
                None if !descriptors::concerns_home(&call) => self.settle(call, Outcome::NATIVE),
                None => self.ask(call, rule.what),
            },
            What::Network if network::is_plainly_native(&call) => {
                self.settle(call, Outcome::NATIVE);
            }
            What::Map | What::Splice | What::CopyBytes if !descriptors::concerns_home(&call) => {
                self.settle(call, Outcome::NATIVE)
            }
            What::Map if mappings::is_leased(&call, &*self.hooks) => self.settle(call, Outcome::NATIVE),
            What::Splice | What::CopyBytes if descriptors::is_ready_to_copy(&call, &*self.hooks) => {
                self.settle(call, Outcome::NATIVE)
            }
            What::FileSystem if file_system::names_nothing(&call) => self.settle(call, Outcome::NATIVE),
            What::FileSystem => match file_system::describe_again(&call, &*self.hooks) {
                Some(outcome) => self.settle(call, outcome),
                None => self.ask(call, rule.what),
            },
            What::Map
            | What::CopyBytes
            | What::Splice
            | What::Position
            | What::NewWatcher
            | What::ProtectionKey
            | What::Uname
            | What::ParentPid
            | What::ProcessGroup
            | What::Session
            | What::Network
            | What::Watch
            | What::Exec
            | What::Uring
            | What::Ipc
            | What::Segment
            | What::Queue
            | What::Flush
            | What::Lock => self.ask(call, rule.what),
        }
    }

    /// Asks home in another thread, as that takes a round trip.
    fn ask(self: &Arc<Self>, call: Call, what: What) {
        if self.askers.fetch_add(1, Ordering::AcqRel) >= MAX_ASKERS {
            self.askers.fetch_sub(1, Ordering::AcqRel);
            return self.settle(call, Outcome::Again);
        }
        let shared = Arc::clone(self);
        let ask = move || {
            let outcome = shared.answer_of_home(&call, what);
            shared.askers.fetch_sub(1, Ordering::AcqRel);
            shared.settle(call, outcome);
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

    /// Answers which group or session a process is in. Home may not know one that was born here.
    fn place_of(&self, call: &Call, what: What) -> Outcome {
        let asked = if call.nr == libc::SYS_getpgrp { 0 } else { call.args[0] as i32 };
        let target = if asked == 0 { Some(call.tid) } else { self.hooks.pid_here(asked) };
        let (known, question) = match (target.and_then(|pid| self.hooks.place_at_home(pid)), what) {
            (place, What::Session) => (place.map(|(_, session)| session), IdentityQuestion::Session(asked)),
            (place, _) => (place.map(|(group, _)| group), IdentityQuestion::ProcessGroup(asked)),
        };
        match known {
            Some(number) => Outcome::Answer(Answer::Value(number.into())),
            None => Outcome::of(self.hooks.identity(question).map(Reply::number)),
        }
    }

    /// Whether a process was born here, by its number in the house.
    fn is_born_here(&self, inside: i32) -> bool {
        !self.hooks.is_stand_in(inside)
            && self.hooks.pid_here(inside).is_some_and(|pid| self.hooks.is_native(pid))
    }

    /// Whether a group was made here, and so has no members elsewhere.
    fn is_all_here(&self, group: i32) -> bool {
        !self.hooks.was_brought(group) && self.is_born_here(group)
    }

    fn answer_of_home(&self, call: &Call, what: What) -> Outcome {
        let names_process =
            matches!(call.nr, libc::SYS_getpgid | libc::SYS_getsid) && call.args[0] as i32 != 0;
        if names_process && has_thread(call.tid, call.args[0] as i32) {
            // Home does not know the threads that were made here.
            return self.answer_of_home(&Call { args: [0; 6], ..*call }, what);
        }
        let question = match what {
            What::ParentPid => IdentityQuestion::ParentPid,
            What::Relative => return self.signal_outside(call),
            What::OwnThread(_) | What::Settings | What::Affinity => return self.setting_outside(call),
            What::Own(_) | What::OwnSelf => return self.regroup(call),
            What::ProcessGroup | What::Session => return self.place_of(call, what),
            What::Exec => return self.execute(call),
            What::Uname => return uname::decide(call, &*self.hooks),
            What::Ipc => return self.ipc(call),
            What::Segment => return self.on_segment(call),
            What::FileSystem => return file_system::describe(call, &*self.hooks),
            What::NewWatcher => return watches::make(call, self.listener.as_fd(), &*self.hooks),
            What::ProtectionKey if !has_protection_keys(CpuImage::here()) => return Outcome::NATIVE,
            What::ProtectionKey => {
                return Outcome::native_if(self.hooks.ask(Question::HasProtectionKeys), 1, "pkey_alloc");
            }
            _ => return self.on_descriptor(call, what),
        };
        Outcome::of(self.hooks.identity(question).map(Reply::number))
    }

    /// Decides where a program is started.
    fn execute(&self, call: &Call) -> Outcome {
        self.hooks.close_stale_copies();
        match program::needs_home(call) {
            Some(reason) if vfork::holds_its_parent(process_of(call.tid)) => {
                if let Err(errno) =
                    vfork::begin_program(call, self.listener.as_fd(), program::only_runs(call))
                {
                    tracing::warn!(%errno, reason, "a program that needs its home could not be begun");
                }
                Outcome::Answered
            }
            Some(reason) => Outcome::Retreat(reason.into()),
            None if self.hooks.may_execute(call.tid) => Outcome::NATIVE,
            None => Outcome::Again,
        }
    }

    /// Decides about a call by the open file that it names.
    fn on_descriptor(&self, call: &Call, what: What) -> Outcome {
        let pidfd = match table_of(call.tid) {
            Ok(pidfd) => pidfd,
            Err(Errno::EMFILE | Errno::ENFILE) => return Outcome::Again,
            // The process has just ended.
            Err(_) => return Outcome::Nothing,
        };
        let (name, guest, hooks) =
            (policy::rule(call.nr).map_or("a call", |rule| rule.name), pidfd.as_fd(), &*self.hooks);
        let waits = || seccomp::is_waiting(self.listener.as_fd(), call.id);
        match what {
            What::Network if call.nr == libc::SYS_bind => {
                self.once(call, || network::decide(call, name, guest, hooks))
            }
            What::Network => match network::decide(call, name, guest, hooks) {
                Outcome::Retreat(reason) if hooks.lacks_sockets() && needs_home_socket(&reason) => {
                    self.connect_through_home(call, name, guest).unwrap_or(Outcome::Retreat(reason))
                }
                outcome => outcome,
            },
            What::Uring => urings::decide(self, call, name, guest),
            What::Flush => file_system::flush(call, guest, hooks),
            What::CopyBytes | What::Splice => match shared_files::prepare_copy(call, name, guest, hooks) {
                Ok(()) if what == What::Splice => descriptors::splice(call, name, guest, hooks),
                Ok(()) => descriptors::copy(call, name, guest, hooks),
                Err(outcome) => outcome,
            },
            What::Map => mappings::decide(call, guest, hooks),
            What::HomeSocket => self.on_home_socket(call, name, guest),
            What::Queue => self.on_queue(call, guest),
            What::Lock if call.nr == libc::SYS_fcntl && leases::is_about_lease(call.args[1] as i32) => {
                self.lease(call, guest)
            }
            What::Lock => locks::lock(self, call, name, guest),
            What::Position if call.nr == libc::SYS_lseek => {
                self.once(call, || shared_files::decide(call, name, guest, hooks))
            }
            What::Position => shared_files::decide(call, name, guest, hooks),
            What::Watch => self.once(call, || watches::decide(call, name, guest, hooks)),
            What::Ioctl if net_devices::is_asked_by(call) => self.on_net_device(call, guest),
            _ => device::request(self, call, guest, waits),
        }
    }

    /// Decides about clone3(2), whose flags are in memory.
    fn clone3(&self, call: &Call, rule: &Rule) -> Outcome {
        let mut flags = [0; 8];
        match memory::read(call.tid, call.args[0], &mut flags).map(|()| u64::from_le_bytes(flags)) {
            Ok(flags) if flags & libc::CLONE_THREAD as u64 == 0 => self.fork(flags, call.nr, rule),
            // If the flags cannot be read, the kernel gives the error.
            _ => Outcome::NATIVE,
        }
    }

    /// Decides about a new process. fork(2) and vfork(2) have no flags.
    fn fork(&self, flags: u64, nr: i64, rule: &Rule) -> Outcome {
        let has_flags = ![libc::SYS_fork, libc::SYS_vfork].contains(&nr);
        match !has_flags || policy::makes_plain_child(flags) {
            // A child of vfork(2) could not go home to run its program.
            _ if self.hooks.is_confined() => Outcome::Retreat(confined::reason(rule)),
            true => Outcome::NATIVE,
            false => Outcome::Retreat(format!("a special {}", rule.name)),
        }
    }

    /// Decides about a change of group or session that a process makes to itself, or to another one that came from home.
    fn own(self: &Arc<Self>, call: Call, rule: &Rule, is_own: bool) {
        // A process that leads a group only here could not leave it.
        let own = Status::read(process_of(call.tid)).ok().and_then(|status| status.inner_id());
        match own.filter(|&own| is_own && !self.hooks.is_stand_in(own)) {
            Some(own) if self.hooks.is_native(call.tid) => self.regroup_here(call, own),
            Some(_) => self.ask(call, rule.what),
            None => self.settle(call, Outcome::Retreat(reason(rule))),
        }
    }

    /// Lets the kernel here change the group or session of the native `pid`. Its deputy follows later.
    fn regroup_here(&self, call: Call, pid: i32) {
        self.hooks.has_regrouped(pid);
        self.settle(call, Outcome::NATIVE);
    }

    /// Whether a number in the house is that of no thread of a guest.
    fn is_outside(&self, call: &Call, tid: i32) -> bool {
        let has_it = |pid| has_thread(pid, tid);
        tid != 0
            && !self.hooks.is_relative(tid)
            && !has_it(process_of(call.tid))
            && !self.hooks.all_guests().into_iter().any(has_it)
    }

    fn own_thread(&self, call: &Call, rule: &Rule, arg: u8) -> Outcome {
        let names_thread = match rule.when {
            When::UnlessOwnProcess(which) => call.args[0] as u32 == which,
            _ => true,
        };
        let wanted = call.args.get(usize::from(arg)).copied().unwrap_or(0) as i32;
        if names_thread && !self.is_outside(call, wanted) {
            return Outcome::NATIVE;
        }
        Outcome::Retreat(format!("{} of another process", rule.name))
    }

    fn settle(&self, call: Call, outcome: Outcome) {
        let retreat = match outcome {
            Outcome::Nothing => return,
            Outcome::Answered => return self.forget(&call),
            Outcome::Filled { address, bytes, value } => return self.fill(&call, address, &bytes, value),
            Outcome::Answer(Answer::Continue) if self.continues_awake(&call) => return,
            Outcome::Answer(answer) => {
                // ENOENT: a freeze was quicker, and the call is repeated; or the thread was killed.
                let _ = seccomp::answer(self.listener.as_fd(), call.id, answer);
                return self.forget(&call);
            }
            Outcome::Retreat(reason)
                if self.hooks.is_native(call.tid) && vfork::holds_its_parent(process_of(call.tid)) =>
            {
                tracing::warn!(reason, "a child that holds its parent up cannot come home: its call fails");
                let _ = seccomp::answer(self.listener.as_fd(), call.id, Answer::Error(Errno::EAGAIN));
                return self.forget(&call);
            }
            Outcome::Again => None,
            Outcome::Retreat(reason) => {
                self.hooks.retreat(reason.clone());
                Some(reason)
            }
        };
        // A freeze may have had the thread repeat its call meanwhile, and that one must not be forgotten.
        let mut held = self.held();
        if seccomp::is_waiting(self.listener.as_fd(), call.id) {
            held.insert(call.tid, Held { call, retreat, since: Instant::now() });
        }
    }

    /// Forgets a call that was answered.
    fn forget(&self, call: &Call) {
        let mut waiting = self.waiting();
        if waiting.calls.get(&call.tid) == Some(&call.id) {
            waiting.calls.remove(&call.tid);
        }
    }

    /// Forgets calls that wait no more, and asks again for those that have waited for long.
    fn look_at_held(self: &Arc<Self>) {
        let mut due = Vec::new();
        self.held().retain(|_, held| {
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

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    fn held(&self) -> MutexGuard<'_, HashMap<i32, Held>> {
        self.held.lock()
    }
}

/// The error of a negative result. A result that is no known error counts as `EIO`.
fn errno_of(result: i64) -> Errno {
    match result.checked_neg().and_then(|errno| i32::try_from(errno).ok()).map(Errno::from_raw) {
        None | Some(Errno::UnknownErrno) => Errno::EIO,
        Some(errno) => errno,
    }
}

fn reason(rule: &Rule) -> String {
    rule.name.into()
}
