//! Locks files of home's for guests ([`LockRequest`]).

use super::{Away, Home, Member, MoveError};
use crate::messages::session::Reply;
use crate::syscalls::LockRequest;
use api::Blocker;
use checkpoint::deputy::{Deputy, pass_directly};
use checkpoint::image::{LockKind, ProcessImage};
use checkpoint::tracee::{TraceeError, goes_on};
use linux::file_lock;
use nix::errno::Errno;
use std::os::fd::BorrowedFd;

/// Carries out a request, which never waits.
pub(super) fn answer(file: BorrowedFd<'_>, request: &LockRequest) -> Reply {
    match carry_out(file, request) {
        Ok(bytes) => Reply { result: 0, bytes },
        Err(errno) => Reply { result: -i64::from(errno as i32), bytes: Vec::new() },
    }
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
pub(super) fn later() -> Reply {
    Reply { result: -i64::from(libc::EINTR), bytes: Vec::new() }
}

/// The answer if a step of a deputy has failed. The guest of one that was killed must not live to see an error.
fn failed(owner: i32, error: impl std::fmt::Display) -> Reply {
    if !goes_on(owner) {
        return later();
    }
    tracing::warn!(%error, owner, "a deputy could not change its locks");
    Reply::refused(Errno::ENOLCK)
}

impl Home {
    /// Keeps a job with checkpoints at home while it has a lease, which a checkpoint from away would lack.
    pub(super) fn check_leases(&self, images: &[ProcessImage]) -> Result<(), MoveError> {
        let mut locks = images.iter().flat_map(|image| &image.files.files).flat_map(|file| &file.locks);
        if self.checkpoints.are_planned() && locks.any(|lock| lock.kind == LockKind::Lease) {
            let what = "a lease, which a job with checkpoints cannot have away".into();
            return Err(MoveError::Blocked(vec![Blocker { kind: "lock".into(), what }]));
        }
        Ok(())
    }
}

impl Away {
    /// Ends the locks that a deputy has taken through these descriptors, which lead to one file.
    pub(super) fn unlock(&mut self, owner: i32, fds: &[i32]) -> Result<Reply, Errno> {
        let member = self.member(owner).filter(|member| !member.deputy.is_killed()).ok_or(Errno::ESRCH)?;
        // A descriptor that the deputy has closed has taken the locks along.
        for &fd in fds.iter().filter(|fd| member.carried.locked.contains(fd)) {
            match member.deputy.unlock(fd) {
                Ok(true) => {}
                Ok(false) => return Ok(later()),
                Err(error) => return Ok(failed(owner, error)),
            }
        }
        Ok(Reply::number(0))
    }

    /// Gives a deputy a file under its guest's descriptor, unless it has that. Returns the deputy's place among the members.
    pub(super) fn pass(
        &mut self,
        owner: i32,
        (fd, handle, file): (i32, u64, BorrowedFd<'_>),
    ) -> Result<usize, Reply> {
        let Some(at) = self.members.iter().position(|member| member.deputy.pid() == owner) else {
            return Err(Reply::refused(Errno::ESRCH));
        };
        if self.members[at].carried.fds.get(&fd) != Some(&handle) {
            if self.members[at].stopping.is_some() {
                return Err(later());
            }
            let mut passed = Ok(());
            let member = self.members.remove(at).with_deputy(|deputy, _| {
                let (mut tracee, caught) = deputy.freeze()?;
                passed = pass_directly(&mut tracee, (fd, file, false));
                Deputy::park_prefilled(tracee, caught)
            });
            let member: Result<Member, TraceeError> = member;
            match member {
                Ok(member) => self.members.insert(at, member),
                Err(error) => {
                    self.host.kill_guest(Some(owner));
                    return Err(failed(owner, error));
                }
            }
            if let Err(error) = passed {
                return Err(failed(owner, error));
            }
            self.members[at].carried.fds.insert(fd, handle);
            self.members[at].carried.locked.remove(&fd);
        }
        Ok(at)
    }

    /// Has a deputy set, clear or look for a lock of its own. The file is given by the guest's descriptor, its handle, and
    /// home's own descriptor.
    ///
    /// A process loses its locks on a file when it closes any descriptor of that file. So the deputy has the file open
    /// under the number that the guest uses, and the home-coming leaves that descriptor as it is.
    pub(super) fn lock(
        &mut self,
        owner: i32,
        (fd, handle, file): (i32, u64, BorrowedFd<'_>),
        command: i32,
        range: &[u8],
    ) -> Reply {
        let refused = |errno: i32| Reply { result: -i64::from(errno), bytes: Vec::new() };
        let Ok(mut range) = range.try_into() else { return refused(libc::EINVAL) };
        if ![libc::F_SETLK, libc::F_GETLK].contains(&command) {
            return refused(libc::EINVAL);
        }
        let at = match self.pass(owner, (fd, handle, file)) {
            Ok(at) => at,
            Err(refusal) => return refusal,
        };
        let member = &mut self.members[at];
        if member.deputy.is_stopped() {
            return later();
        }
        let is_new = member.carried.locked.insert(fd);
        if (is_new || member.carried.locked.len() > 1) && !member.deputy.has_locks(fd, &member.carried.locked)
        {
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
            Err(error) => failed(owner, error),
        }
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
