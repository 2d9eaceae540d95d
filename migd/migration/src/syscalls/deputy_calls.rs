//! Calls that concern processes at home or the job's terminal, and that a deputy makes for its guest: signals and
//! priorities for processes outside of the job, groups and sessions, the terminal's foreground group.
//!
//! The deputy has the PID, the ids and the session of its guest, so the kernel at home judges the call as it would there.

use super::caller::inner_id;
use super::{Outcome, Supervision, errno_of, policy};
use linux::proc::process_of;
use linux::proc::status::Status;
use linux::seccomp::{Answer, Call};
use nix::errno::Errno;
use std::io;
use std::time::{Duration, Instant};
use wire::parcel::Parcel;
use wire::session::{self, AT_HOME_ONLY, NO_DEPUTY, Reply};

/// How long home may take to make the deputies that a deputy call needs.
pub const DEPUTY_LIMIT: Duration = Duration::from_secs(10);

const FIRST_PAUSE: Duration = Duration::from_micros(500);

const LONGEST_PAUSE: Duration = Duration::from_millis(30);

/// The PID in the sandbox of a thread's process.
pub fn inside(tid: i32) -> i32 {
    inner_id(process_of(tid)).unwrap_or(0)
}

/// The group of a thread, by its number in the sandbox.
pub fn group_of(tid: i32) -> i32 {
    Status::read(tid).ok().and_then(|status| status.numbers("NSpgid").last().copied()).unwrap_or(0) as i32
}

pub fn retreat(call: &Call) -> Outcome {
    Outcome::Retreat(policy::rule(call.nr).map_or("a call", |rule| rule.name).into())
}

impl Supervision {
    /// Has the caller's deputy run a deputy call, once. `finish` makes the call's answer of home's; `None`: home is asked again.
    pub fn run(&self, call: &Call, question: Parcel, finish: impl Fn(i64) -> Option<Answer>) -> Outcome {
        self.run_for_reply(call, question, &|reply| finish(reply.result))
    }

    /// Like [`Self::run`], for a deputy call that brings bytes.
    pub fn run_for_reply(
        &self,
        call: &Call,
        question: Parcel,
        finish: &dyn Fn(&Reply) -> Option<Answer>,
    ) -> Outcome {
        let (begun, mut pause) = (Instant::now(), FIRST_PAUSE);
        loop {
            let Some(pinned) = self.pin(call) else { return Outcome::Nothing };
            let reply = match self.hooks.ask(question.clone()) {
                Ok(reply) => reply,
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return retreat(call),
                Err(_) => return Outcome::Again,
            };
            if reply.result == session::IN_BACKGROUND {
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
}

/// The answer for a result of home's; `None` if the deputy has made no call.
pub fn answer_of(result: i64) -> Option<Answer> {
    match errno_of(result) {
        _ if result >= 0 => Some(Answer::Value(result)),
        NO_DEPUTY | AT_HOME_ONLY | Errno::EINTR | Errno::ENOSYS => None,
        errno => Some(Answer::Error(errno)),
    }
}
