//! The rights of a subtree that is away.
//!
//! Home learns only the user and the group of whoever asks for a file, or is forked on a host. So a subtree leaves only if these
//! tell all of a process' rights, for the whole stay. A guest goes home for each call that changes rights, but not for
//! execve(2), which must therefore change none.

use api::Blocker;
use checkpoint::image::CredsImage;
use linux::as_user::UserIds;
use linux::namespaces::UserMaps;
use linux::proc::status::Owner;
use linux::rights::Rights;
use nix::errno::Errno;

/// `CAP_NET_BIND_SERVICE`, `CAP_IPC_LOCK` and `CAP_SYS_NICE`. Administrators give them to the files of interpreters, and they open no
/// file and no process.
const HARMLESS: u64 = 1 << 10 | 1 << 14 | 1 << 23;

/// `CAP_DAC_OVERRIDE` and `CAP_DAC_READ_SEARCH`. An ordinary user's access(2) ignores them, and home cannot tell that call from others.
const OPEN_FILES: u64 = 1 << 1 | 1 << 2;

/// `SECBIT_NOROOT`, with which root's programs get no capabilities.
const NO_ROOT: u32 = 1;

/// `SECBIT_KEEP_CAPS`, which ends with the program.
const KEEP_CAPS: u32 = 1 << 4;

/// The credentials with which the processes have left home, one for each user and group.
#[derive(Debug, Default)]
pub struct Users {
    all: Vec<CredsImage>,
    /// Their capabilities are those of a user namespace of their own, and count for nothing in home's.
    are_enclosed: bool,
}

impl Users {
    /// Takes the credentials of all processes, the first one's first.
    pub fn of<'a>(all: impl Iterator<Item = &'a CredsImage>, are_enclosed: bool) -> Users {
        let mut users = Users { all: Vec::new(), are_enclosed };
        for creds in all {
            if users.find(creds.owner()).is_none() {
                // Each process brings this flag home by itself.
                users.all.push(CredsImage { no_new_privs: false, ..creds.clone() });
            }
        }
        users
    }

    /// The credentials of the processes with this user and group.
    pub fn find(&self, owner: Owner) -> Option<&CredsImage> {
        self.all.iter().find(|creds| creds.owner() == owner)
    }

    /// The rights of a guest of which a host says that it has this user and group.
    pub fn rights(&self, owner: Owner) -> Result<Rights, Errno> {
        self.find(owner).map(|creds| at_home(creds, self.are_enclosed)).ok_or(Errno::EACCES)
    }

    /// All users, each with its group.
    pub fn people(&self) -> Vec<UserIds> {
        self.all.iter().map(|creds| Rights::of(creds).person).collect()
    }

    /// The credentials of all processes, if they have one user and one group.
    pub fn only(&self) -> Option<&CredsImage> {
        self.all.first().filter(|_| self.all.len() == 1)
    }

    /// The rights of the first process.
    pub fn first(&self) -> Result<Rights, Errno> {
        self.all.first().map(|creds| at_home(creds, self.are_enclosed)).ok_or(Errno::EACCES)
    }
}

/// The rights with which a thread of home's acts for a process. `is_enclosed`: the process has a user namespace of its own.
pub fn at_home(creds: &CredsImage, is_enclosed: bool) -> Rights {
    let rights = Rights::of(creds);
    Rights { capabilities: if is_enclosed { 0 } else { rights.capabilities }, ..rights }
}

/// The blockers of processes with these PIDs and credentials. `maps`: those of their user namespace, if they have one.
pub fn blockers<'a>(
    all: impl Iterator<Item = (i32, &'a CredsImage)>,
    maps: Option<&UserMaps>,
) -> Vec<Blocker> {
    let is_root = |creds: &CredsImage| {
        maps.map_or(Some(creds.owner().0), |maps| maps.inner_user(creds.owner().0)) == Some(0)
    };
    let (mut firsts, mut found) = (Vec::<(i32, &CredsImage)>::new(), Vec::new());
    let rest = |creds: &'a CredsImage| {
        let capabilities = (creds.caps.map(|set| set & !HARMLESS), creds.securebits & !KEEP_CAPS);
        // A login lists the user's own group among the others, which gives no further right.
        let others: Vec<_> = creds.groups.iter().filter(|&&group| group != creds.owner().1).collect();
        (others, capabilities)
    };
    for (pid, creds) in all {
        match firsts.iter().find(|(_, first)| first.owner() == creds.owner()) {
            _ if !outlast_programs(creds, is_root(creds)) => found.push(format!(
                "process {pid} has several ids, or capabilities that end with its program (set-user-ID, seteuid, setcap)"
            )),
            _ if !is_root(creds) && creds.caps[2] & OPEN_FILES != 0 => {
                found.push(format!("process {pid} is an ordinary user's, with a capability that opens all files"))
            }
            Some((other, first)) if rest(first) != rest(creds) => found.push(format!(
                "processes {other} and {pid} have one user but other groups or capabilities, and cannot move together"
            )),
            Some(_) => {}
            None if let Some((other, _)) = maps.and(firsts.first()) => found.push(format!(
                "processes {other} and {pid} are different users of one user namespace, and cannot move together"
            )),
            None => firsts.push((pid, creds)),
        }
    }
    found.into_iter().map(|what| Blocker { kind: "identity".into(), what }).collect()
}

/// Whether a process has one user and one group, and the execve(2) of an ordinary program leaves its capabilities (capabilities(7)).
fn outlast_programs(creds: &CredsImage, is_root: bool) -> bool {
    let ((uid, gid), [inheritable, permitted, effective, bounding, ambient]) = (creds.owner(), creds.caps);
    let given = if is_root && creds.securebits & NO_ROOT == 0 { inheritable | bounding } else { ambient };
    let next = if creds.no_new_privs { given & permitted } else { given };
    let stays = |set: u64| (set ^ next) & !HARMLESS == 0;
    (creds.uids, creds.gids) == ([uid; 4], [gid; 4]) && stays(permitted) && stays(effective)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(id: u32, caps: [u64; 5]) -> CredsImage {
        CredsImage { uids: [id; 4], gids: [id; 4], groups: vec![], caps, securebits: 0, no_new_privs: false }
    }

    fn may_leave(all: &[&CredsImage]) -> bool {
        blockers((1..).zip(all.iter().copied()), None).is_empty()
    }

    #[test]
    fn user_and_group_must_tell_all_rights() {
        let (root, plain) = (user(0, [0, 7, 7, 7, 0]), user(5, [0, 0, 0, 7, 0]));
        let (weak_root, strong, server) =
            (user(0, [0; 5]), user(5, [1, 1, 1, 7, 1]), user(5, [0, 1024, 1024, 7, 0]));
        assert!(may_leave(&[&root, &plain, &server, &CredsImage { no_new_privs: true, ..plain.clone() }]));
        assert!(may_leave(&[&weak_root, &strong]));
        assert!(!may_leave(&[&root, &weak_root]) && !may_leave(&[&plain, &strong]));
        assert!(!may_leave(&[&user(5, [4, 4, 4, 7, 4])]));
        assert!(!may_leave(&[&plain, &CredsImage { groups: vec![9], ..plain.clone() }]));
        assert!(may_leave(&[&plain, &CredsImage { groups: vec![5], ..plain.clone() }]));
        assert!(!may_leave(&[&CredsImage { uids: [5, 5, 0, 5], ..plain }]));
        assert!(!may_leave(&[&user(5, [0, 4, 4, 7, 0])]) && !may_leave(&[&user(0, [0, 7, 0, 7, 0])]));
    }
}
