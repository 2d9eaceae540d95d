//! The ids of a user namespace below this program's, and a new namespace with the same ids (user_namespaces(7)).

use super::Namespaces;
use crate::proc;
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

/// A range of ids: the first one inside, the first one as this program knows it, and their number.
type Range = [u32; 3];

/// How a user namespace maps its ids to this program's. Namespaces in between do not show.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserMaps {
    users: Vec<Range>,
    groups: Vec<Range>,
    /// The text of `setgroups`.
    sets_groups: String,
}

fn parse(text: &str) -> Vec<Range> {
    let numbers: Vec<u32> = text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect();
    numbers.as_chunks().0.to_vec()
}

fn inner(ranges: &[Range], outer: u32) -> Option<u32> {
    ranges
        .iter()
        .find_map(|&[inner, first, count]| Some(inner + outer.checked_sub(first).filter(|&at| at < count)?))
}

impl UserMaps {
    /// The maps of a process. `None`: it is in this program's user namespace.
    pub fn of(pid: i32) -> io::Result<Option<UserMaps>> {
        if !Namespaces::of(pid).has_own("user") {
            return Ok(None);
        }
        let [users, groups, sets_groups] =
            ["uid_map", "gid_map", "setgroups"].map(|name| proc::text(pid, name));
        Ok(Some(UserMaps { users: parse(&users?), groups: parse(&groups?), sets_groups: sets_groups? }))
    }

    /// The number that a user has inside. `None`: it has none.
    pub fn inner_user(&self, outer: u32) -> Option<u32> {
        inner(&self.users, outer)
    }

    /// The number that a group has inside.
    pub fn inner_group(&self, outer: u32) -> Option<u32> {
        inner(&self.groups, outer)
    }

    /// Whether capabilities of the namespace count for a file with this user and group (`capable_wrt_inode_uidgid`).
    pub fn cover(&self, (user, group): (u32, u32)) -> bool {
        self.inner_user(user).is_some() && self.inner_group(group).is_some()
    }

    /// Makes a namespace with these maps, and opens it. It belongs to this program's user, and owns no other namespace.
    pub fn make(&self) -> io::Result<File> {
        // A zombie keeps its credentials.
        let child = crate::fork::ended_child_with(libc::CLONE_NEWUSER | libc::CLONE_FILES)?;
        let made = self.give(child).and_then(|()| File::open(format!("/proc/{child}/ns/user")));
        crate::wait::child(child)?;
        made
    }

    /// Gives these maps to the new user namespace of a child.
    pub fn give(&self, child: i32) -> io::Result<()> {
        let path = |name: &str| format!("/proc/{child}/{name}");
        let write = |name, ranges: &[Range]| {
            let lines = ranges.iter().map(|[inner, outer, count]| format!("{inner} {outer} {count}\n"));
            if ranges.is_empty() { Ok(()) } else { fs::write(path(name), lines.collect::<String>()) }
        };
        fs::write(path("setgroups"), &self.sets_groups)?;
        write("uid_map", &self.users).and_then(|()| write("gid_map", &self.groups))
    }

    /// Whether the namespace has a user and a group with these numbers inside.
    pub fn has_inner(&self, (user, group): (u32, u32)) -> bool {
        let has = |ranges: &[Range], id: u32| {
            ranges.iter().any(|&[first, _, count]| id.wrapping_sub(first) < count)
        };
        has(&self.users, user) && has(&self.groups, group)
    }
}

/// The user namespaces below this program's down to that of a process, the outermost first (ioctl_nsfs(2)).
pub fn users_down_to(pid: i32) -> io::Result<Vec<File>> {
    let (ours, mut next) =
        (fs::metadata("/proc/self/ns/user")?.ino(), File::open(format!("/proc/{pid}/ns/user"))?);
    let mut line = Vec::new();
    while next.metadata()?.ino() != ours {
        // SAFETY: the request takes no argument.
        let parent = Errno::result(unsafe { libc::ioctl(next.as_raw_fd(), libc::NS_GET_PARENT) })?;
        line.insert(0, std::mem::replace(&mut next, crate::fd::own(parent).into()));
    }
    Ok(line)
}

/// The user who has made a user namespace.
pub fn owner(namespace: &File) -> io::Result<u32> {
    let mut user = 0u32;
    // SAFETY: the kernel writes one `uid_t`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_OWNER_UID, &raw mut user) })?;
    Ok(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_translated_within_their_ranges() {
        let users = parse("         0       1000          1\n         1     100000      65536\n");
        let maps = UserMaps { users, groups: parse("0 100 1\n"), sets_groups: "allow".into() };
        let inner = [999, 1000, 1001, 100_000, 165_535, 165_536].map(|outer| maps.inner_user(outer));
        assert_eq!(inner, [None, Some(0), None, Some(1), Some(65_536), None]);
        assert_eq!([(1000, 100), (1000, 0), (0, 100)].map(|owner| maps.cover(owner)), [true, false, false]);
    }
}
