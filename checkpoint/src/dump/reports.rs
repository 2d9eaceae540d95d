//! Finds the stops of children that a process has not been told of yet (waitid(2)).

use super::DumpError;
use crate::bytes::u32_at;
use crate::tracee::{Call, Tracee};

/// `CLD_STOPPED`: the child is stopped, and its parent has not waited for that.
pub const STOPPED: i32 = 5;
/// `CLD_CONTINUED`: the child runs again after a stop, and its parent has not waited for that.
pub const CONTINUED: i32 = 6;

/// For each child, the report that a wait for stops would return. The report stays untaken (`WNOWAIT`).
pub(super) fn untold(parent: &mut Tracee, children: &[i32]) -> Result<Vec<Option<i32>>, DumpError> {
    if children.is_empty() {
        return Ok(Vec::new());
    }
    let flags = libc::WSTOPPED | libc::WCONTINUED | libc::WNOHANG | libc::WNOWAIT | libc::__WALL;
    let ask = |&child: &i32| {
        let args = [libc::P_PID.into(), child as u64, 0, flags as u64, 0, 0];
        Call::may("waitid", libc::SYS_waitid, args).output(2, 128)
    };
    let calls: Vec<Call> = children.iter().map(ask).collect();
    let replies = parent.must_all(0, &calls)?;
    // siginfo_t: signo, errno, code. signo is 0 if there is no report.
    let told = |reply: &crate::tracee::Reply| {
        let info = reply.answer(0);
        (reply.value == 0 && u32_at(info, 0) != 0).then(|| u32_at(info, 8) as i32)
    };
    Ok(replies.iter().map(told).collect())
}
