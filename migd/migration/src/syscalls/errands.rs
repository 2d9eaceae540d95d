//! Calls that concern processes at home or the job's terminal, and that a deputy makes for its guest: signals and
//! priorities for processes outside of the job, groups and sessions, the terminal's foreground group.
//!
//! The deputy has the PID, the ids and the session of its guest, so the kernel at home judges the call as it would there.

use super::{Outcome, Shared, errno_of, memory, policy, process_of, reason};
use crate::messages::session::{IdentityQuestion, Question, Reply};
use linux::proc::status::Status;
use linux::ptrace::SIGINFO_LEN;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::{Duration, Instant};

/// Home's answer if a process or a group has no deputy yet. No errand has this error of its own.
pub const NO_DEPUTY: Errno = Errno::ECHILD;
/// Home's answer if the call can be made right only when the job is there.
pub const AT_HOME_ONLY: Errno = Errno::EXDEV;
/// How long home may take to make the deputies that an errand needs.
pub(super) const DEPUTY_LIMIT: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_micros(500);
const LONGEST_PAUSE: Duration = Duration::from_millis(30);

/// A call that a deputy makes for its guest.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Errand {
    /// A call whose arguments are plain numbers: its number, and these.
    Plain(i64, [u64; 3]),
    /// rt_sigqueueinfo(2): the process, the signal, and its siginfo.
    Queue(i32, i32, Vec<u8>),
    /// tcsetpgrp(3).
    Foreground {
        /// The terminal's handle in the home view.
        handle: u64,
        /// The group that is to be in the foreground.
        group: i32,
        /// The request with its flags of [`crate::terminal`].
        request: u64,
        /// Group and session at home of a caller that was born away.
        caller: Option<(i32, i32)>,
    },
    /// A call on a semaphore set, message queue or segment.
    Ipc(super::IpcCall),
    /// A call about the limits or the scheduling of a process outside of the job.
    Setting(super::SettingCall),
    /// A call about the lease of a file.
    Lease(super::LeaseCall),
}

/// The PID in the house of a thread's process.
pub(super) fn inside(tid: i32) -> i32 {
    Status::read(process_of(tid)).ok().and_then(|status| status.inner_id()).unwrap_or(0)
}

/// The group of a thread, by its number in the house.
pub(super) fn group_of(tid: i32) -> i32 {
    Status::read(tid).ok().and_then(|status| status.numbers("NSpgid").last().copied()).unwrap_or(0) as i32
}

pub(super) fn retreat(call: &Call) -> Outcome {
    Outcome::Retreat(policy::rule(call.nr).map_or("a call".into(), reason))
}

fn plain(call: &Call) -> Errand {
    Errand::Plain(call.nr, [call.args[0], call.args[1], call.args[2]])
}

impl Shared {
    /// Has the caller's deputy run an errand, once. `finish` makes the call's answer of home's; `None`: home is asked again.
    pub(super) fn run(
        &self,
        call: &Call,
        errand: &Errand,
        finish: impl Fn(i64) -> Option<Answer>,
    ) -> Outcome {
        self.run_for_reply(call, errand, &|reply| finish(reply.result))
    }

    /// Like [`Self::run`], for an errand that brings bytes.
    pub(super) fn run_for_reply(
        &self,
        call: &Call,
        errand: &Errand,
        finish: &dyn Fn(&Reply) -> Option<Answer>,
    ) -> Outcome {
        let (owner, begun, mut pause) = (inside(call.tid), Instant::now(), FIRST_PAUSE);
        loop {
            let Some(pinned) = self.pin(call) else { return Outcome::Nothing };
            let reply = match self.hooks.ask(Question::Errand { owner, errand: errand.clone() }) {
                Ok(reply) => reply,
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return retreat(call),
                Err(_) => return Outcome::Again,
            };
            if reply.result == crate::terminal::IN_BACKGROUND {
                return Outcome::Again;
            }
            if let Some(answer) = finish(&reply) {
                pinned.answer(answer);
                return Outcome::Answered;
            }
            drop(pinned);
            match errno_of(reply.result) {
                NO_DEPUTY | Errno::ESRCH | Errno::EPERM if begun.elapsed() < DEPUTY_LIMIT => {
                    self.hooks.wants_deputies()
                }
                // Home moves the guests at this moment, or the deputy is stopped.
                Errno::EINTR => {}
                _ => return retreat(call),
            }
            std::thread::sleep(pause);
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Decides about a signal, or a pidfd, for a process that is no guest.
    pub(super) fn signal_outside(&self, call: &Call) -> Outcome {
        let target = call.args[0] as i32;
        let signal = call.args[if call.nr == libc::SYS_tgkill { 2 } else { 1 }] as i32;
        self.hooks.view().filter(|_| signal != 0).inspect(|view| view.send_all_closes());
        if target <= 0 {
            return if call.nr == libc::SYS_kill { self.signal_group(call) } else { Outcome::NATIVE };
        }
        // A process that does not exist needs no deputy.
        match self.hooks.identity(IdentityQuestion::ProcessGroup(target)) {
            Ok(value) if errno_of(value) == Errno::ESRCH => {
                return Outcome::Answer(Answer::Error(Errno::ESRCH));
            }
            Ok(_) => {}
            Err(_) => return Outcome::Again,
        }
        match call.nr {
            libc::SYS_kill | libc::SYS_tgkill => self.run(call, &plain(call), answer_of),
            libc::SYS_rt_sigqueueinfo => {
                let mut info = vec![0; SIGINFO_LEN];
                match memory::read(call.tid, call.args[2], &mut info) {
                    Ok(()) => self.run(call, &Errand::Queue(target, call.args[1] as i32, info), answer_of),
                    Err(_) => Outcome::Answer(Answer::Error(Errno::EFAULT)),
                }
            }
            _ => retreat(call),
        }
    }

    /// Decides about kill(2) for a group that was not made here. A process must have its own signal when the call returns,
    /// which home cannot see to.
    fn signal_group(&self, call: &Call) -> Outcome {
        let group = match call.args[0] as i32 {
            0 => group_of(call.tid),
            target => target.wrapping_neg(),
        };
        if group <= 1 || self.hooks.is_stand_in(group) {
            return retreat(call);
        }
        if self.hooks.has_group(group) {
            match self.hooks.ask(Question::HasStrangers(group)) {
                Ok(Reply { result: 0, .. }) => return self.signal_here(call),
                Ok(_) => {}
                Err(_) => return Outcome::Again,
            }
        }
        if group == group_of(call.tid) { retreat(call) } else { self.run(call, &plain(call), answer_of) }
    }

    /// Lets the kernel here send a signal to guests.
    pub(super) fn signal_here(&self, call: &Call) -> Outcome {
        if call.nr == libc::SYS_kill && call.args[1] as i32 == libc::SIGCONT {
            self.hooks.continues_guests();
        }
        Outcome::NATIVE
    }

    /// Decides about a limit, the priority or the scheduling of one process that is no guest.
    pub(super) fn setting_outside(&self, call: &Call) -> Outcome {
        if super::settings::priority_of(call).is_some() {
            return self.run(call, &plain(call), answer_of);
        }
        // Home's kernel knows best which error a wrong address or length is.
        let Some(wanted) = super::SettingCall::of(call) else { return retreat(call) };
        self.run_for_reply(call, &Errand::Setting(wanted.clone()), &|reply| match answer_of(reply.result)? {
            Answer::Value(_) if wanted.fill(call.tid, reply).is_err() => Some(Answer::Error(Errno::EFAULT)),
            answer => Some(answer),
        })
    }

    /// Decides about setpgid(2) or setsid(2) of a process for itself, if it has come from home. Its deputy makes the call
    /// first, and then the process does.
    pub(super) fn regroup(&self, call: &Call) -> Outcome {
        let (own, group) = (inside(call.tid), call.args[1] as i32);
        let is_here =
            call.nr == libc::SYS_setsid || group <= 0 || group == own || self.hooks.has_group(group);
        if !is_here
            || self.hooks.is_stand_in(own)
            || call.nr == libc::SYS_setpgid && self.hooks.is_stand_in(group)
        {
            return retreat(call);
        }
        self.run(call, &plain(call), |result| match answer_of(result)? {
            Answer::Value(_) => {
                self.hooks.has_regrouped(own);
                Some(Answer::Continue)
            }
            error => Some(error),
        })
    }

    /// Decides about tcsetpgrp(3) on home's open file `handle`.
    pub(super) fn set_foreground(&self, call: &Call, handle: u64, request: u64) -> Outcome {
        let mut group = [0; 4];
        if memory::read(call.tid, call.args[2], &mut group).is_err() {
            return Outcome::Answer(Answer::Error(Errno::EFAULT));
        }
        let (group, caller) = (i32::from_le_bytes(group), self.hooks.place_at_home(call.tid));
        self.run(call, &Errand::Foreground { handle, group, request, caller }, |result| {
            match errno_of(result) {
                // The group was made here, and its deputies are still to come.
                Errno::ESRCH | Errno::EPERM if self.hooks.has_group(group) => None,
                // The group's processes have ended, and none of them can use the terminal.
                Errno::ESRCH | Errno::EPERM if self.hooks.is_relative(group) => Some(Answer::Value(0)),
                _ => answer_of(result),
            }
        })
    }
}

/// The answer for a result of home's; `None` if the deputy has made no call.
pub(super) fn answer_of(result: i64) -> Option<Answer> {
    match errno_of(result) {
        _ if result >= 0 => Some(Answer::Value(result)),
        NO_DEPUTY | AT_HOME_ONLY | Errno::EINTR | Errno::ENOSYS => None,
        errno => Some(Answer::Error(errno)),
    }
}
