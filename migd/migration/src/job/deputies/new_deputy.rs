//! Deputies of processes that were forked on a host ([`checkpoint::deputy::births`]). Home makes them when the host tells of
//! the processes, and at the latest when these come home.

use super::{Away, Carried, Member};
use crate::error::MoveError;
use crate::rights::Users;
use checkpoint::deputy::{Deputy, children, rights};
use checkpoint::image::{CredsImage, ProcessImage};
use checkpoint::restore::RestoreError;
use checkpoint::tracee::Tracee;
use linux::namespaces::{inner_id, inner_session};
use linux::proc::status::Owner;
use std::collections::{BTreeMap, BTreeSet};
use wire::sandbox::ProcessIds;

impl Away {
    pub fn fork_deputy(&mut self, ids: ProcessIds, owner: Owner, users: &Users) -> Result<(), MoveError> {
        let unknown = || MoveError::Failed("no process of the job has its user".into());
        let creds = users.find(owner).ok_or_else(unknown)?;
        let maker = Maker::among(&self.pids(), ids, Some(creds))?;
        let (mut made, family) = (None, &mut self.family);
        let maker_pid = self.members[maker.at].inner_pid();
        let relative = self.members.remove(maker.at).while_frozen(|tracee, image| {
            let forked = maker.make(tracee, libc::SIGCHLD, family);
            made =
                Some(forked.and_then(|forked| Deputy::park_again(forked, image).map_err(RestoreError::from)));
        });
        // Nobody would attend to the new deputy if its maker has been killed.
        let relative = relative.inspect_err(|_| {
            self.host.kill_guest(Some(maker_pid));
            made.take().into_iter().flatten().for_each(Deputy::kill_and_reap)
        })?;
        let deputy = made.unwrap_or(Err(RestoreError::Unfit("nobody has made it".into())));
        let forked = deputy.map(|deputy| Member {
            stopping: None,
            ..Member::new(deputy, of_child(&relative.image, ids), maker.passes_on(&relative.carried), true)
        });
        self.members.insert(maker.at, relative);
        self.members.push(forked.map_err(MoveError::failed)?);
        Ok(())
    }
}

/// The deputy that is to make that of a new process.
pub struct Maker<'a> {
    /// Its place among the deputies.
    pub at: usize,
    /// The new process.
    ids: ProcessIds,
    /// The credentials of the new process, if the maker is another user's.
    pub other_user: Option<&'a CredsImage>,
}

impl<'a> Maker<'a> {
    /// Chooses the parent. If that has ended, it is a relative of the same user, or else one of root's. Those in the new
    /// process' session come first. `deputies`: their outer PIDs.
    pub fn among(
        deputies: &[i32],
        ids: ProcessIds,
        creds: Option<&'a CredsImage>,
    ) -> Result<Maker<'a>, MoveError> {
        let owner = |pid: i32| rights::of(pid).ok().map(|creds| creds.owner());
        let is_alike = |&pid: &i32| creds.is_none_or(|creds| owner(pid) == Some(creds.owner()));
        let parent = deputies.iter().position(|&pid| inner_id(pid) == Some(ids.ppid));
        let is_roots = |&pid: &i32| owner(pid).is_some_and(|(uid, _)| uid == 0);
        let is_in_session = |&pid: &i32| [inner_id(pid), inner_session(pid)].contains(&Some(ids.sid));
        let at = parent
            .or_else(|| deputies.iter().position(|pid| is_in_session(pid) && is_alike(pid)))
            .or_else(|| deputies.iter().position(|pid| is_in_session(pid) && is_roots(pid)))
            .or_else(|| deputies.iter().position(is_alike))
            .or_else(|| deputies.iter().position(is_roots))
            .unwrap_or(0);
        let maker = deputies.get(at).ok_or(MoveError::Ended)?;
        Ok(Maker { at, ids, other_user: creds.filter(|_| !is_alike(maker)) })
    }

    /// Makes the process. The maker is frozen.
    pub fn make(
        &self,
        maker: &mut Tracee,
        exit_signal: i32,
        family: &mut BTreeSet<i32>,
    ) -> Result<Tracee, RestoreError> {
        let ProcessIds { pid, ppid, pgid, sid } = self.ids;
        family.insert(pid);
        let own = maker.inner_pid();
        if own == sid {
            // The deputy may not have heard yet that its guest has begun the session.
            children::relate(maker, sid, sid);
        }
        let mut forked = match own == ppid {
            true => children::fork_child(maker, pid, exit_signal)?,
            false => {
                let (forked, between) = children::fork_orphan(maker, pid, sid, exit_signal)?;
                family.insert(between);
                forked
            }
        };
        if let Some(Err(error)) = self.other_user.map(|creds| rights::change_user(&mut forked, creds)) {
            children::unmake(maker, forked)?;
            return Err(error);
        }
        children::relate(&mut forked, pgid, sid);
        Ok(forked)
    }

    /// The files that the new process has of the maker's. It has none of the maker's own locks.
    pub fn passes_on(&self, carried: &Carried) -> Carried {
        let fds = if self.other_user.is_some() { BTreeMap::new() } else { carried.fds.clone() };
        Carried { fds, locked: BTreeSet::new(), shared: carried.shared.clone() }
    }
}

/// The state of a new process: that of its maker, but for its relations.
pub fn of_child(maker: &ProcessImage, ids: ProcessIds) -> ProcessImage {
    let mut image = maker.clone();
    (image.pid, image.ppid, image.pgid, image.sid) = (ids.pid, ids.ppid, ids.pgid, ids.sid);
    image.zombies.clear();
    image.threads.truncate(1);
    image
}
