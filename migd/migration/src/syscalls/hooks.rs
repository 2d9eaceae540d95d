//! The supervisor's view of its host shepherd, and through that of home.

use super::policy::Differences;
use anyhow::Result;
use checkpoint::tracee::{Tracee, TraceeError};
use linux::seccomp::Call;
use std::io;
use wire::parcel::Parcel;
use wire::session::Reply;

/// Functions of the host shepherd that the supervisor needs. They are called from several threads at a time,
/// and may block for a round trip home.
pub trait SupervisorHooks: Send + Sync {
    /// How this node differs from home.
    fn differences(&self) -> Differences {
        Default::default()
    }
    /// Whether the guests are being frozen, or have left.
    fn is_freezing(&self) -> bool {
        false
    }
    /// Asks home, and waits for the answer. An error: home cannot be asked now, and will be again.
    fn round_trip(&self, question: Parcel) -> io::Result<Reply>;

    /// Sends home a question whose answer nobody waits for.
    fn tell(&self, _question: Parcel) {}

    /// Whether this shepherd has copies of the guests' descriptors, for a move or a checkpoint. Must not wait.
    fn has_copies(&self) -> bool {
        false
    }
    /// Closes the copies of descriptors that the guests have closed, and waits for that.
    fn close_stale_copies(&self) {}
    /// Whether the guest is in a Landlock domain at home.
    fn is_confined(&self) -> bool {
        false
    }
    /// The sandbox's view of home's files.
    fn view(&self) -> Option<&homefs::HostView> {
        None
    }
    /// Whether sockets of the job have stayed at home.
    fn lacks_sockets(&self) -> bool {
        false
    }
    /// Whether the first argument of a call, which has this handle, shares its position with processes elsewhere.
    fn shares_position(&self, _call: &Call, _handle: u64) -> bool {
        false
    }

    /// The PIDs on this node of all guests of the sandbox.
    fn all_guests(&self) -> Vec<i32> {
        Vec::new()
    }
    /// Has a call made by its frozen thread, unless the guests are busy with a move or a checkpoint.
    fn make_in_freeze(&self, _call: Box<dyn FrozenCall>) {}
    /// A guest is about to make a call about locks.
    fn uses_locks(&self) {}
    /// Home is to make deputies for all processes that were forked here.
    fn wants_deputies(&self) {}
    /// Whether this is the PID of a guest of the same sandbox: calls that concern such a guest are made here.
    fn is_relative(&self, _pid: i32) -> bool {
        false
    }
    /// Whether a process group of the sandbox stands for one that has another number at home.
    fn is_stand_in(&self, _group: i32) -> bool {
        false
    }
    /// Whether a group was there before the guests came. It may have further members elsewhere.
    fn was_brought(&self, _group: i32) -> bool {
        false
    }
    /// Whether a living guest is in this group of the sandbox.
    fn has_group(&self, _group: i32) -> bool {
        false
    }
    /// Group and session at home of a thread whose process [`Self::is_local`]. Its deputy may be missing, or behind.
    fn place_at_home(&self, _tid: i32) -> Option<(i32, i32)> {
        None
    }
    /// A guest, given by its number in the sandbox, is about to change its group or session.
    fn has_regrouped(&self, _pid: i32) {}
    /// A guest is about to send others SIGCONT.
    fn continues_guests(&self) {}
    /// The PID on this node of a guest, by its number in the sandbox.
    fn pid_here(&self, _pid: i32) -> Option<i32> {
        None
    }
    /// Whether the process of this thread was forked here, or runs a program that was started here.
    fn is_local(&self, _tid: i32) -> bool {
        false
    }
    /// Whether the process of this thread may run another program now. If so, it counts as a local child from here on.
    fn may_execute(&self, _tid: i32) -> bool {
        true
    }
    /// Whether home hears nothing when a copy of a guest's descriptor is closed.
    fn closes_quietly(&self) -> bool {
        false
    }
    /// See [`homefs::HostView::has_right_pages`].
    fn has_right_pages(&self, _tid: i32, _fd: i32) -> bool {
        false
    }
    /// Asks for the way home, as the guest wants something that it can have only there. Its thread waits, and
    /// the supervisor asks again every few seconds meanwhile.
    fn retreat(&self, reason: String);
}

impl dyn SupervisorHooks + '_ {
    /// See [`SupervisorHooks::round_trip`].
    pub fn ask(&self, question: impl Into<Parcel>) -> io::Result<Reply> {
        self.round_trip(question.into())
    }
}

/// A call that is made by other calls of its frozen thread.
pub trait FrozenCall: Send {
    /// The call, if it still waits. After a freeze its thread makes it anew.
    fn waiting(&self) -> Option<&Call>;

    /// Makes the call in its frozen process, unless the thread has left it. `false`: it has to be made at home.
    fn make(&self, tracee: &mut Tracee) -> Result<bool, TraceeError>;

    /// The reason for that.
    fn name(&self) -> &'static str;
}
