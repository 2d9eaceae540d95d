//! Lets one thread of a root process act with the rights of another process, and return.
//!
//! The file-system id alone would not do. The kernel judges `/proc/sys` by the effective id, and a thread that keeps
//! its other capabilities passes quotas and sees into all processes. The real and saved ids stay root's, so the user
//! cannot signal the thread. glibc's functions would change all threads (nptl(7)).

use super::capabilities::{set_effective_capabilities, set_thread_groups};
use crate::as_user::UserIds;
use crate::proc::status::CredsImage;
use rustix::thread::{self, CapabilitySet, Gid, Uid};
use std::cell::RefCell;
use std::io;
use std::sync::Arc;

/// The credentials by which the kernel judges a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    /// The effective user and group.
    pub person: UserIds,
    /// Supplementary groups.
    pub groups: Vec<u32>,
    /// Effective capabilities, a bit for each.
    pub capabilities: u64,
}

/// The credentials of this thread. A new thread has those of its maker, which are unknown.
#[derive(Default)]
struct ThreadCredentials {
    /// `Some(None)`: its own.
    rights: Option<Option<Arc<Rights>>>,
    groups: Option<Vec<u32>>,
}

thread_local! {
    static PRESENT: RefCell<ThreadCredentials> = RefCell::default();
    /// Other threads cannot change their rights.
    static IS_ROOTS: bool = nix::unistd::getuid().is_root();
}

impl Rights {
    /// The rights of a process with these credentials.
    pub fn of(creds: &CredsImage) -> Rights {
        let ((uid, gid), [_, _, capabilities, ..]) = (creds.owner(), creds.caps);
        Rights { person: UserIds { uid, gid }, groups: creds.groups.clone(), capabilities }
    }

    /// Whether it may bind ports below `ip_unprivileged_port_start`.
    pub fn binds_low_ports(&self) -> bool {
        self.capabilities & CapabilitySet::NET_BIND_SERVICE.bits() != 0
    }

    /// Whether it could take any user id.
    pub fn may_be_anybody(&self) -> bool {
        self.capabilities & CapabilitySet::SETUID.bits() != 0
    }

    /// Has this thread act with these rights from here on. After an error it must not act for them.
    pub fn assume(self: &Arc<Self>) -> io::Result<()> {
        let has_them = |now: &ThreadCredentials| matches!(&now.rights, Some(Some(rights)) if rights == self);
        if !IS_ROOTS.with(|is| *is) || PRESENT.with_borrow(has_them) {
            return Ok(());
        }
        assume_own();
        PRESENT.with_borrow_mut(|now| {
            now.rights = None;
            if now.groups.as_ref() != Some(&self.groups) {
                set_thread_groups(&self.groups)?;
                now.groups = Some(self.groups.clone());
            }
            if self.person != ROOT {
                set_effective_ids(self.person)?;
            }
            if !self.follow_from_ids() {
                set_effective_capabilities(self.capabilities)?;
            }
            now.rights = Some(Some(Arc::clone(self)));
            Ok(())
        })
    }

    /// Has this process, which has one thread, and its children be this user to file servers. They keep root's capabilities, for which no
    /// server cares. This clears the signal at the parent's end.
    pub fn open_files_as(&self) -> io::Result<()> {
        set_thread_groups(&self.groups)?;
        nix::unistd::setfsgid(self.person.gid.into());
        nix::unistd::setfsuid(self.person.uid.into());
        set_effective_capabilities(u64::MAX).map(drop)
    }

    /// Whether the change of ids alone gives these capabilities (capabilities(7)).
    fn follow_from_ids(&self) -> bool {
        static OWN: std::sync::OnceLock<(u64, bool)> = std::sync::OnceLock::new();
        let &(permitted, loses_them) = OWN.get_or_init(|| {
            let keeps = thread::CapabilitiesSecureBits::NO_SETUID_FIXUP;
            let loses = thread::capabilities_secure_bits().is_ok_and(|bits| !bits.contains(keeps));
            (thread::capabilities(None).map_or(u64::MAX, |own| own.permitted.bits()), loses)
        });
        match self.person.uid {
            0 => self.capabilities & permitted == permitted,
            _ => self.capabilities == 0 && loses_them,
        }
    }

    /// Runs `work` in a thread whose real ids are the user's too, as limits for users need it.
    pub fn act<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let limited = || set_effective_capabilities(self.capabilities).map(|_| work());
        match IS_ROOTS.with(|is| *is) {
            true => self.person.act_in(&self.groups, limited)?,
            false => self.person.act(limited)?,
        }
    }
}

const ROOT: UserIds = UserIds { uid: 0, gid: 0 };

/// Has this thread act as root from here on. Its groups stay.
pub fn assume_own() {
    PRESENT.with_borrow_mut(|now| {
        let (sets_ids, sets_capabilities) = match now.rights.replace(None) {
            Some(None) => return,
            Some(Some(rights)) => (rights.person != ROOT, !rights.follow_from_ids()),
            None if IS_ROOTS.with(|is| *is) => (true, true),
            None => return,
        };
        let capabilities = if sets_capabilities { set_effective_capabilities(u64::MAX) } else { Ok(0) };
        let ids = if sets_ids { set_effective_ids(ROOT) } else { Ok(()) };
        if let Err(error) = capabilities.and(ids) {
            tracing::warn!(%error, "a thread does not get root's rights back");
            now.rights = None;
        }
    });
}

/// Runs `work` with all capabilities that this thread may have, for whomever it acts.
pub fn with_capabilities<T>(work: impl FnOnce() -> T) -> T {
    let before = set_effective_capabilities(u64::MAX);
    let done = work();
    if let Ok(before) = before {
        set_effective_capabilities(before).expect("a thread may always give up capabilities");
    }
    done
}

fn set_effective_ids(UserIds { uid, gid }: UserIds) -> io::Result<()> {
    // To the kernel, this number means "as before".
    if uid == u32::MAX || gid == u32::MAX {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let user = || thread::set_thread_res_uid(None, Uid::from_raw(uid), None);
    let group = || thread::set_thread_res_gid(None, Gid::from_raw(gid), None);
    // Only root may choose any group.
    Ok(if uid == 0 { user().and_then(|()| group()) } else { group().and_then(|()| user()) }?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proc::status::Status;

    fn present() -> Rights {
        let creds = Status::read(nix::unistd::gettid().as_raw())
            .ok()
            .and_then(|it| it.credentials(0))
            .expect("its status");
        assert_eq!(creds.uids, [0, creds.owner().0, 0, creds.owner().0]);
        Rights::of(&CredsImage { no_new_privs: true, ..creds })
    }

    #[test]
    fn a_thread_goes_from_any_rights_to_any_others() {
        if !nix::unistd::geteuid().is_root() {
            return skips::skip_this("needs root");
        }
        let all = present().capabilities;
        let cases = [(0, 0, all), (0, 0, 0), (0, 7, 1), (0, 7, all), (5, 6, 0), (5, 0, 1)];
        let cases = cases.map(|(uid, gid, capabilities)| {
            Arc::new(Rights { person: UserIds { uid, gid }, groups: vec![gid + 1], capabilities })
        });
        let check = move || {
            for (from, to) in cases.iter().flat_map(|from| cases.iter().map(move |to| (from, to))) {
                let go_on = || to.assume().map(|()| present()).expect("assumed");
                from.assume().expect("assumed");
                assert_eq!((with_capabilities(present).capabilities, &present()), (all, &**from));
                let of_new_thread = std::thread::scope(|scope| scope.spawn(go_on).join().expect("ends"));
                assert_eq!([&of_new_thread, &go_on()], [&**to; 2]);
                assume_own();
                assert_eq!((present().person, present().capabilities), (ROOT, all));
            }
        };
        std::thread::spawn(check).join().expect("ends");
    }
}
