//! The identity that home acts under: the ids of the job, and its deputy.
//!
//! The ids in a request come from another machine. A member of the cluster that has been taken over
//! could name any, so once the deputy is known, ids that are not the job's are replaced by the job's:
//! a host can do at home what the job's user could, and no more.

use linux::as_user::UserIds;
use linux::proc::status::Status;
use linux::rights::Rights;
use nix::errno::Errno;
use parking_lot::RwLock;
use std::sync::Arc;

/// Most ancestors of a process that are looked at.
const MAX_PARENTS: usize = 1 << 12;

#[derive(Debug, Default)]
struct State {
    /// The rights of the job's processes, each once and the first one's first; empty: a request may name any ids.
    rights: Vec<Arc<Rights>>,
    deputy: Option<i32>,
    /// The deputies of the whole subtree.
    family: Vec<i32>,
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

    pub fn set_deputy(&self, pid: i32) {
        let mut state = self.state.write();
        (state.deputy, state.family) = (Some(pid), vec![pid]);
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
        let before = std::mem::replace(&mut state.rights, rights);
        !before.is_empty() && before != state.rights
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
        self.state.write().family = pids;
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
