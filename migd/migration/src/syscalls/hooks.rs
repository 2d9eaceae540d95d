//! The supervisor's view of its host shepherd, and through that of home.

use super::{LockRequest, OwnAddresses, OwnLocks};
use crate::messages::session::{IdentityQuestion, Question, Reply};
use std::io;
use std::sync::Arc;

/// Functions of the host shepherd that the supervisor needs. They are called from several threads at a time,
/// and may block for a round trip home.
pub trait SupervisorHooks: Send + Sync {
    /// The CPU masks of the guests, if these may change them here.
    fn affinities(&self) -> Option<&super::affinity::Affinities> {
        None
    }
    /// How this node differs from home.
    fn differences(&self) -> crate::host::Differences {
        Default::default()
    }
    /// Asks home about the guest's identity. An error: home cannot be asked now, and will be again.
    fn identity(&self, question: IdentityQuestion) -> io::Result<i64>;
    /// Makes a request (with its flags of [`crate::terminal`]) on an open file of home's: see
    /// [`crate::terminal::answer`]. `tid` makes it. An error: home cannot be asked now, and will be again.
    fn terminal(&self, tid: i32, handle: u64, request: u64, value: u64, bytes: &[u8]) -> io::Result<Reply>;
    /// Locks an open file of home's, or unlocks it. An error: home cannot be asked now, and will be again.
    fn lock(&self, _handle: u64, _request: &LockRequest) -> io::Result<Reply> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// The POSIX locks of the house. Without them, such a lock ends with its open file.
    fn own_locks(&self) -> Option<&Arc<OwnLocks>> {
        None
    }
    /// The addresses that home holds for the house.
    fn own_addresses(&self) -> Option<&OwnAddresses> {
        None
    }
    /// Whether the guests are being frozen, or have left.
    fn is_freezing(&self) -> bool {
        false
    }
    /// Asks home any other question. An error: home cannot be asked now, and will be again.
    fn ask(&self, _question: Question) -> io::Result<Reply> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Sends home a question whose answer nobody waits for.
    fn tell(&self, _question: Question) {}
    /// Whether this shepherd has copies of the guests' descriptors, for a move or a checkpoint. Must not wait.
    fn has_copies(&self) -> bool {
        false
    }
    /// Closes the copies of descriptors that the guests have closed, and waits for that.
    fn close_stale_copies(&self) {}
    /// A guest maps a file of home's, whose pages are to be written back from here on.
    fn has_mapped(&self) {}
    /// Whether the guest is in a sandbox of landlock(7) at home.
    fn is_confined(&self) -> bool {
        false
    }
    /// The house's view of home's files.
    fn view(&self) -> Option<&homefs::HostView> {
        None
    }
    /// Whether sockets of the job have stayed at home.
    fn lacks_sockets(&self) -> bool {
        false
    }
    /// The open files that processes elsewhere may have too.
    fn shared_files(&self) -> Option<&super::SharedFiles> {
        None
    }
    /// The files that guests may map without a question.
    fn leased_files(&self) -> Option<&super::LeasedFiles> {
        None
    }
    /// The PIDs on this node of all guests of the house.
    fn all_guests(&self) -> Vec<i32> {
        Vec::new()
    }
    /// Has a call made by its frozen thread, unless the guests are busy with a move or a checkpoint.
    fn make_in_freeze(&self, _call: super::SegmentCall) {}
    /// Home is to make deputies for all processes that were born here.
    fn wants_deputies(&self) {}
    /// Whether this is the PID of a guest of the same house: calls that concern such a guest are made here.
    fn is_relative(&self, _pid: i32) -> bool {
        false
    }
    /// Whether a process group of the house stands for one that has another number at home.
    fn is_stand_in(&self, _group: i32) -> bool {
        false
    }
    /// Whether a group was there before the guests came. It may have further members elsewhere.
    fn was_brought(&self, _group: i32) -> bool {
        false
    }
    /// Whether a living guest is in this group of the house.
    fn has_group(&self, _group: i32) -> bool {
        false
    }
    /// Group and session at home of a thread whose process [`Self::is_native`]. Its deputy may be missing, or behind.
    fn place_at_home(&self, _tid: i32) -> Option<(i32, i32)> {
        None
    }
    /// A guest, given by its number in the house, is about to change its group or session.
    fn has_regrouped(&self, _pid: i32) {}
    /// A guest is about to send others SIGCONT.
    fn continues_guests(&self) {}
    /// The PID on this node of a guest, by its number in the house.
    fn pid_here(&self, _pid: i32) -> Option<i32> {
        None
    }
    /// Whether the process of this thread was born here, or runs a program that was started here.
    fn is_native(&self, _tid: i32) -> bool {
        false
    }
    /// Whether the process of this thread may run another program now. If so, it is a native from here on.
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
