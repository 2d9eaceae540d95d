//! The identity that home acts under: the ids of the job, and its deputy.
//!
//! The ids in a request come from another machine. A member of the cluster that has been taken over
//! could name any, so once the deputy is known, ids that are not the job's are replaced by the job's:
//! a host can do at home what the job's user could, and no more.

use linux::as_user::UserIds;
use linux::namespaces::{PidNamespace, UserMaps};
use linux::proc::status::Status;
use linux::rights::Rights;
use nix::errno::Errno;
use parking_lot::RwLock;
use std::sync::Arc;

/// Most ancestors of a process that are looked at.
const MAX_PARENTS: usize = 1 << 12;
/// `CAP_CHOWN`, `CAP_DAC_OVERRIDE`, `CAP_DAC_READ_SEARCH`, `CAP_FOWNER` and `CAP_FSETID`, which a user namespace has over its own files.
const OF_FILES: u64 = 0x1f;

#[derive(Debug, Default)]
struct State {
    /// The rights of the job's processes, each once and the first one's first; empty: a request may name any ids.
    rights: Vec<Arc<Rights>>,
    deputy: Option<i32>,
    /// The deputies of the whole subtree, and the PIDs by which they and the hosts know them.
    family: Vec<i32>,
    inner_family: Vec<i32>,
    numbers: PidNamespace,
    /// The ids of the job's user namespace, if it has one. Its capabilities then are not among `rights`.
    maps: Option<UserMaps>,
    /// The rights of such a job for the files whose ids it maps, if they are greater.
    over_own_files: Option<Arc<Rights>>,
}

/// The rights of the job, and its deputies.
#[derive(Debug)]
pub struct Identity {
    state: RwLock<State>,
    /// The supplementary groups until the job's rights are known.
    groups: Vec<u32>,
}

impl Identity {
    pub fn new(groups: Vec<u32>) -> Identity {
        Identity { state: RwLock::default(), groups }
    }

    pub fn set_deputy(&self, pid: i32, maps: Option<UserMaps>) {
        {
            let mut state = self.state.write();
            (state.deputy, state.numbers, state.maps) = (Some(pid), PidNamespace::of(pid), maps);
        }
        self.set_family(vec![pid]);
    }

    /// Sets the rights of the job's processes. Returns whether they replace other ones.
    pub fn set_rights(&self, all: impl IntoIterator<Item = Rights>) -> bool {
        let mut rights: Vec<Arc<Rights>> = Vec::new();
        for one in all {
            match rights.iter_mut().find(|known| known.person == one.person) {
                Some(known) => Arc::make_mut(known).capabilities |= one.capabilities,
                None => rights.push(Arc::new(one)),
            }
        }
        let mut state = self.state.write();
        if rights.is_empty() {
            return false;
        }
        let mut greater = None;
        if state.maps.is_some() {
            let capabilities = rights[0].capabilities & OF_FILES;
            greater =
                (capabilities != 0).then(|| Arc::new(Rights { capabilities, ..Rights::clone(&rights[0]) }));
            rights.iter_mut().for_each(|one| Arc::make_mut(one).capabilities = 0);
        }
        let before = (
            std::mem::replace(&mut state.rights, rights),
            std::mem::replace(&mut state.over_own_files, greater),
        );
        !before.0.is_empty() && (&before.0, &before.1) != (&state.rights, &state.over_own_files)
    }

    /// Whether all processes of the subtree are known to have the same rights.
    pub fn is_one(&self) -> bool {
        self.state.read().rights.len() == 1
    }

    /// Whether they are known to differ.
    pub fn is_mixed(&self) -> bool {
        self.state.read().rights.len() > 1
    }

    pub fn set_family(&self, pids: Vec<i32>) {
        let mut state = self.state.write();
        state.inner_family = pids.iter().filter_map(|&pid| state.numbers.inner(pid)).collect();
        state.family = pids;
    }

    /// The PIDs by which hosts know the deputies.
    pub fn inner_family(&self) -> Vec<i32> {
        self.state.read().inner_family.clone()
    }

    /// The PID namespace of the deputies.
    pub fn numbers(&self) -> PidNamespace {
        self.state.read().numbers.clone()
    }

    /// The rights of a job that has capabilities in a user namespace of its own, if these count for files with all of these owners.
    /// No thread of home's can enter that namespace, so it takes them for one request.
    pub fn over_files(&self, mut owners: impl Iterator<Item = Option<(u32, u32)>>) -> Option<Arc<Rights>> {
        let (rights, maps) = {
            let state = self.state.read();
            (state.over_own_files.clone()?, state.maps.clone()?)
        };
        owners.all(|owner| owner.is_some_and(|owner| maps.cover(owner))).then_some(rights)
    }

    /// The deputy's process id, if it is known.
    pub fn deputy(&self) -> Option<i32> {
        self.state.read().deputy
    }

    /// The deputies of the subtree; empty if none is known.
    pub fn family(&self) -> Vec<i32> {
        self.state.read().family.clone()
    }

    /// The job's user.
    pub fn person(&self) -> UserIds {
        let state = self.state.read();
        state.rights.first().map_or(UserIds { uid: 0, gid: 0 }, |first| first.person)
    }

    /// Whether a thread belongs to the job: to a deputy, or to a descendant of one.
    pub fn is_related(&self, thread: i32) -> bool {
        let family = self.family();
        let number = |pid, key| Some(Status::read(pid).ok()?.decimal(key)? as i32);
        let mut pid = number(thread, "Tgid");
        // No process has so many ancestors.
        for _ in 0..MAX_PARENTS {
            match pid {
                Some(known) if family.contains(&known) => return true,
                Some(other) if other > 1 => pid = number(other, "PPid"),
                _ => return false,
            }
        }
        false
    }

    /// The rights for a request that names these ids.
    fn rights(&self, uid: u32, gid: u32) -> Arc<Rights> {
        let (person, all) = (UserIds { uid, gid }, &self.state.read().rights);
        let found = all.iter().find(|known| known.person == person);
        match found.or_else(|| all.first().filter(|_| !all.iter().any(|known| known.may_be_anybody()))) {
            Some(known) => Arc::clone(known),
            None => {
                let groups = if all.is_empty() { self.groups.clone() } else { Vec::new() };
                Arc::new(Rights { person, groups, capabilities: if uid == 0 { u64::MAX } else { 0 } })
            }
        }
    }

    /// The ids to act under for a request that names these.
    pub fn squash(&self, uid: u32, gid: u32) -> (u32, u32) {
        let UserIds { uid, gid } = self.rights(uid, gid).person;
        (uid, gid)
    }

    /// Has this thread act for a request that names these ids.
    pub fn assume(&self, uid: u32, gid: u32) -> Result<(), Errno> {
        // Pages are written back in nobody's name.
        let [uid, gid] = [uid, gid].map(|id| if id == u32::MAX { 0 } else { id });
        let assumed = self.rights(uid, gid).assume();
        assumed
            .inspect_err(|error| tracing::warn!(uid, gid, %error, "a guest's rights cannot be taken on"))
            .map_err(|_| Errno::EACCES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(id: u32) -> Rights {
        Rights { person: UserIds { uid: id, gid: id }, groups: vec![id + 50], capabilities: 0 }
    }

    #[test]
    fn strangers_become_the_job() {
        let identity = Identity::new(vec![]);
        assert_eq!(identity.squash(77, 78), (77, 78), "no deputy known yet");
        assert!(!identity.set_rights([user(1), user(1)]) && identity.is_one());
        assert_eq!(*identity.rights(0, 0), user(1));
        assert!(identity.set_rights([user(1), user(2)]) && identity.is_mixed());
        assert_eq!(*identity.rights(2, 2), user(2), "a child with other ids");
        assert_eq!(*identity.rights(2, 3), user(1));
        identity.set_rights([Rights { capabilities: u64::MAX, ..user(0) }]);
        assert_eq!(identity.squash(33, 33), (33, 33), "root may be anybody");
    }
}
