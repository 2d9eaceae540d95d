//! Restores how much parents know of their children's stops.
//!
//! A child is stopped by the signal that had stopped it, while it stands in its stub. Calls can be injected into it
//! nevertheless, and it stands stopped when it is released. Its parent is made to notice the stop if it had done so
//! before. In a [`Family`], this causes no SIGCHLD: until their own actions are set, all processes have one that wants none
//! (`SA_NOCLDSTOP`, sigaction(2)). A live move finishes one process after the other, so a parent may get a SIGCHLD too many.

use super::Family;
use super::create_children::forget_signals;
use crate::image::ProcessImage;
use crate::restore::RestoreError;
use crate::tracee::{Call, Tracee, TraceeError};

/// Stops each descendant that the image has stopped. A descendant that runs again after a stop, and whose parent has
/// not noticed that, is stopped and continued. The root is stopped when it is released.
pub(super) fn stop_again(family: &mut Family<'_>) -> Result<(), RestoreError> {
    for (who, image) in family.images.iter().enumerate().skip(1) {
        let Some(member) = &mut family.members[who] else { continue };
        let Some(signal) = image.signals.stopped_by else {
            continue_again(&mut member.tracee, image)?;
            continue;
        };
        member.tracee.stop_by(signal.into())?;
        if image.report.stop_taken
            && let Some(Some(parent)) = family.place_of(image.ppid).map(|up| family.members[up].as_mut())
        {
            parent.tracee.must(0, "waiting for a stop", libc::SYS_waitid, taking(image, libc::WSTOPPED))?;
        }
    }
    Ok(())
}

/// Stops and continues a process in its stub, if its parent is still to hear that it runs again.
pub fn continue_again(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), RestoreError> {
    if !image.report.continued {
        return Ok(());
    }
    tracee.stop_and_continue()?;
    // The child blocks SIGCONT, so that the signal stays pending. It is not one that the image has pending.
    forget_signals(tracee, 1 << (libc::SIGCONT - 1))
}

/// Has a deputy in its stub take the reports that its children run again. They are about the children's deputies.
pub fn forget_continued(parent: &mut Tracee, images: &[ProcessImage]) -> Result<(), RestoreError> {
    let pid = parent.inner_pid();
    let children = images.iter().filter(|image| image.ppid == pid);
    let take = |child| Call::may("waitid", libc::SYS_waitid, taking(child, libc::WCONTINUED));
    let calls: Vec<Call> = children.map(take).collect();
    if !calls.is_empty() {
        parent.must_all(0, &calls)?;
    }
    Ok(())
}

/// Has the finished process `pid` take the reports of its finished children's stops, as far as it had done so before.
pub fn take_stops(parent: &mut Tracee, pid: i32, images: &[ProcessImage]) -> Result<(), RestoreError> {
    for child in images.iter().filter(|image| image.ppid == pid && image.report.stop_taken) {
        match parent.call_without_stub(libc::SYS_waitid, taking(child, libc::WSTOPPED)) {
            // A report too many is no reason to refuse a move.
            Ok(_) | Err(TraceeError::Unfit { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The arguments of a waitid(2) that takes one kind of report about a child, if there is one.
fn taking(child: &ProcessImage, kind: i32) -> [u64; 6] {
    [libc::P_PID.into(), child.pid as u64, 0, (kind | libc::WNOHANG | libc::__WALL) as u64, 0, 0]
}
