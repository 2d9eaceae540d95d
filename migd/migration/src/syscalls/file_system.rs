//! statfs(2) of home's files. The kernel here would say that their file system is FUSE, and programs treat that as one
//! whose files others change unseen: `tail -F` gives such a file up.

use super::{Outcome, SupervisorHooks, memory, program};
use crate::messages::session::Question;
use linux::path_call::path_at;
use linux::seccomp::{Answer, Call};

/// Has home answer for a file of its own. The kernel here answers for all others, and gives the errors.
pub fn describe(call: &Call, hooks: &dyn SupervisorHooks) -> Outcome {
    let native = Outcome::NATIVE;
    let Some(place) = place_of(call) else { return native };
    let Ok(reply) = hooks.ask(Question::FileSystem(place)) else { return Outcome::Again };
    if reply.result < 0 || memory::write(call.tid, call.args[1], &reply.bytes).is_err() {
        return native;
    }
    Outcome::Answer(Answer::Value(0))
}

/// Home's handle of the file in the arguments of a call.
fn place_of(call: &Call) -> Option<u64> {
    let tid = call.tid;
    if call.nr == libc::SYS_fstatfs {
        return homefs::host::place_of(tid, call.args[0] as i32).ok()?;
    }
    let path = path_at(tid, None, call.args[0])?;
    program::place_of(tid, &path, true).ok()?
}
