//! Locks files of home's for guests ([`LockRequest`]).

use super::messages::{LeaseCall, LockRequest, Question};
use crate::error::MoveError;
use crate::job::deputies::Away;
use crate::job::{Job, Place};
use crate::resources::interface::{Answered, Asked, HomeSide};
use api::Blocker;
use checkpoint::deputy::pass_directly;
use checkpoint::image::{LockKind, ProcessImage};
use checkpoint::tracee::goes_on;
use linux::{file_identity, file_lock};
use nix::errno::Errno;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use wire::session::{AT_HOME_ONLY, NO_DEPUTY, Reply};

/// The deputies and home's open files have the locks, so there is nothing else to know.
#[derive(Default)]
pub struct AtHome;

impl HomeSide for AtHome {
    /// Keeps a job with checkpoints at home while it has a lease, which a checkpoint from away would lack.
    fn leave(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        let mut locks = images.iter().flat_map(|image| &image.files.files).flat_map(|file| &file.locks);
        if job.has_checkpoints() && locks.any(|lock| lock.kind == LockKind::Lease) {
            let what = "a lease, which a job with checkpoints cannot have away".into();
            return Err(MoveError::Blocked(vec![Blocker { kind: "lock".into(), what }]));
        }
        Ok(())
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        Some(reply(job, asked, asked.question.open()?).map(Some))
    }
}

fn reply(job: &mut Job, asked: &Asked<'_>, question: Question) -> Result<Reply, Errno> {
    let has_checkpoints = job.has_checkpoints();
    let Place::Away(away) = &mut job.place else { return Err(Errno::EINTR) };
    let shared_file = |handle| {
        asked.file(handle).ok().filter(|_| asked.view.shared_with_deputy(handle)).ok_or(Errno::EBADF)
    };
    match question {
        Question::Lock { handle, request: LockRequest::Own(owner, fd, command, range) } => {
            let file = shared_file(handle)?;
            Ok(lock(away, owner, (fd, handle, file.as_fd()), command, &range))
        }
        Question::Lock { handle, request } => {
            let file = asked.file(handle)?;
            let reply = answer(file.as_fd(), &request);
            // The lock that is in the way may be one that a guest has given up by a close.
            let is_taken = reply.result == -i64::from(libc::EAGAIN);
            Ok(if is_taken && owes_close_of(job, file.as_fd()) { later() } else { reply })
        }
        Question::Unlock { owner, fds } => unlock(away, owner, &fds),
        // A job that starts again from a checkpoint would lack the lease.
        Question::Lease(_, call) if !call.is_for_deputy() || has_checkpoints => Err(AT_HOME_ONLY),
        Question::Lease(owner, LeaseCall { handle, fd, command, value }) => {
            let file = shared_file(handle)?;
            away.member(owner).ok_or(NO_DEPUTY)?;
            if let Err(refusal) = pass(away, owner, (fd, handle, file.as_fd())) {
                return Ok(refusal);
            }
            asked.view.recall(file.as_fd());
            let arguments = [fd, command, value].map(|argument| argument as u64);
            file_lock::without_trials(|| {
                away.have_done(owner, |deputy| deputy.call(libc::SYS_fcntl, arguments))
            })
        }
    }
}

/// Whether a deputy still has this file open for a descriptor that its guest has closed.
fn owes_close_of(job: &Job, file: BorrowedFd<'_>) -> bool {
    let Place::Away(away) = &job.place else { return false };
    let identity = |pid: i32, fd: i32| file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref()).ok();
    away.members.iter().any(|member| {
        let mut owed = member.carried.fds.iter().filter(|(_, of)| job.closing.contains(of));
        let ours = || identity(std::process::id() as i32, file.as_raw_fd());
        owed.any(|(&fd, _)| identity(member.deputy.pid(), fd).is_some_and(|it| Some(it) == ours()))
    })
}

/// Carries out a request, which never waits.
pub fn answer(file: BorrowedFd<'_>, request: &LockRequest) -> Reply {
    carry_out(file, request).map_or_else(Reply::refused, |bytes| Reply { result: 0, bytes })
}

fn carry_out(file: BorrowedFd<'_>, request: &LockRequest) -> Result<Vec<u8>, Errno> {
    match request {
        LockRequest::Whole(operation) => file_lock::whole(file, *operation).map(|()| Vec::new()),
        LockRequest::Range(command, bytes) => {
            let mut range = bytes.as_slice().try_into().map_err(|_| Errno::EINVAL)?;
            match *command {
                libc::F_OFD_SETLK => file_lock::set_range(file, &range).map(|()| Vec::new()),
                libc::F_OFD_GETLK => file_lock::get_range(file, &mut range).map(|()| range.to_vec()),
                _ => Err(Errno::EINVAL),
            }
        }
        // That is a matter of the deputy.
        LockRequest::Own(..) => Err(Errno::EINVAL),
    }
}

/// The answer to a question that must be asked again.
pub fn later() -> Reply {
    Reply::refused(Errno::EINTR)
}

/// The answer if a step of a deputy has failed. The guest of one that was killed must not live to see an error.
fn failed(owner: i32, error: impl std::fmt::Display) -> Reply {
    if !goes_on(owner) {
        return later();
    }
    tracing::warn!(%error, owner, "a deputy could not change its locks");
    Reply::refused(Errno::ENOLCK)
}

/// Ends the locks that a deputy has taken through these descriptors, which lead to one file.
pub fn unlock(away: &mut Away, owner: i32, fds: &[i32]) -> Result<Reply, Errno> {
    let member = away.member(owner).filter(|member| !member.deputy.is_killed()).ok_or(Errno::ESRCH)?;
    // A descriptor that the deputy has closed has taken the locks along.
    for &fd in fds.iter().filter(|fd| member.carried.locked.contains(fd)) {
        match member.deputy.unlock(fd) {
            Ok(true) => {}
            Ok(false) => return Ok(later()),
            Err(error) => return Ok(failed(member.deputy.pid(), error)),
        }
    }
    Ok(Reply::number(0))
}

/// Gives a deputy a file under its guest's descriptor, unless it has that. Returns the deputy's place among the members.
pub fn pass(
    away: &mut Away,
    owner: i32,
    (fd, handle, file): (i32, u64, BorrowedFd<'_>),
) -> Result<usize, Reply> {
    let Some(at) = away.place_of(owner) else { return Err(Reply::refused(Errno::ESRCH)) };
    let deputy = away.members[at].deputy.pid();
    if away.members[at].carried.fds.get(&fd) != Some(&handle) {
        if away.members[at].stopping.is_some() {
            return Err(later());
        }
        let mut passed = Ok(());
        let give = |tracee: &mut _, _: &_| passed = pass_directly(tracee, (fd, file, false));
        match away.members.remove(at).while_frozen(give) {
            Ok(member) => away.members.insert(at, member),
            Err(error) => {
                away.host.kill_guest(Some(owner));
                return Err(failed(deputy, error));
            }
        }
        passed.map_err(|error| failed(deputy, error))?;
        away.members[at].carried.fds.insert(fd, handle);
        away.members[at].carried.locked.remove(&fd);
    }
    Ok(at)
}

/// Has a deputy set, clear or look for a lock of its own. The file is given by the guest's descriptor, its handle, and
/// home's own descriptor.
///
/// A process loses its locks on a file when it closes any descriptor of that file. So the deputy has the file open
/// under the number that the guest uses, and the home-coming leaves that descriptor as it is.
pub fn lock(
    away: &mut Away,
    owner: i32,
    (fd, handle, file): (i32, u64, BorrowedFd<'_>),
    command: i32,
    range: &[u8],
) -> Reply {
    let Ok(mut range) = range.try_into() else { return Reply::refused(Errno::EINVAL) };
    if ![libc::F_SETLK, libc::F_GETLK].contains(&command) {
        return Reply::refused(Errno::EINVAL);
    }
    let at = match pass(away, owner, (fd, handle, file)) {
        Ok(at) => at,
        Err(refusal) => return refusal,
    };
    let member = &mut away.members[at];
    if member.deputy.is_stopped() {
        return later();
    }
    let is_new = member.carried.locked.insert(fd);
    if (is_new || member.carried.locked.len() > 1) && !member.deputy.has_locks(fd, &member.carried.locked) {
        // The guest may have closed these long ago, and a child's copy keeps them open. To close them later would end
        // the new lock.
        let others = member.deputy.others_of_file(fd);
        if member.deputy.close_fds(&others).is_ok() {
            member.carried.fds.retain(|fd, _| !others.contains(fd));
            member.carried.locked.retain(|fd| !others.contains(fd));
        }
    }
    match member.deputy.lock(fd, command, &mut range) {
        Ok(Some(result)) if result >= 0 && command == libc::F_GETLK => {
            Reply { result, bytes: range.to_vec() }
        }
        // The host learns whether there are locks left to be watched.
        Ok(Some(result)) => {
            Reply { result, bytes: vec![member.deputy.has_locks(fd, &member.carried.locked).into()] }
        }
        Ok(None) => later(),
        Err(error) => failed(member.deputy.pid(), error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    #[test]
    fn an_open_file_locks_out_another_one() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let [one, other] = [(); 2].map(|()| file.reopen().expect("opens"));
        let whole = |file: &std::fs::File, how| answer(file.as_fd(), &LockRequest::Whole(how)).result;
        assert_eq!((whole(&one, libc::LOCK_EX), whole(&one, libc::LOCK_EX)), (0, 0));
        assert_eq!(whole(&other, libc::LOCK_SH), -i64::from(libc::EAGAIN), "it does not wait");
        assert_eq!((whole(&one, libc::LOCK_UN), whole(&other, libc::LOCK_SH)), (0, 0));
        // A write lock on the whole file: type 1, from the start.
        let mut bytes = vec![0; file_lock::RANGE_BYTES];
        bytes[0] = 1;
        let range =
            |file: &std::fs::File, command| answer(file.as_fd(), &LockRequest::Range(command, bytes.clone()));
        assert_eq!(range(&one, libc::F_OFD_SETLK).result, 0);
        assert_eq!(range(&other, libc::F_OFD_SETLK).result, -i64::from(libc::EAGAIN));
        let found = range(&other, libc::F_OFD_GETLK);
        assert_eq!((found.result, found.bytes[0]), (0, 1), "it tells who is in the way");
        assert_eq!(range(&one, libc::F_SETLK).result, -i64::from(libc::EINVAL), "not a process' own lock");
    }
}
