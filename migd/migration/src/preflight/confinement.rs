//! Finds restrictions of a process at home that would not hold for its guest. Such a process stays at home.
//!
//! Restrictions under which the daemon or its guests run too are the node's, and every node has its own.

use super::limits::{self, NodeGroups};
use super::of_one;
use api::Blocker;
use linux::as_user::UserIds;
use machine::core_files::{self, CorePattern};
use machine::process::owner;
use std::collections::HashSet;
use std::fs;

const SANDBOX: &str =
    "it is in a Landlock sandbox without no_new_privs, which would not hold on another node";

/// The kind of blockers that are limits of control groups.
pub const LIMIT: &str = "limit";

/// The blockers of a process at home and its descendants, which follow it.
pub fn blockers(pids: &[i32], node: &NodeGroups) -> Vec<Blocker> {
    let limit = limits::at_departure(pids, node).err().map(|what| Blocker { kind: LIMIT.into(), what });
    limit.into_iter().chain(beside_limits(pids)).collect()
}

/// The blockers that have nothing to do with control groups. The devices and CPUs of a group hold anyway: a guest goes home for a
/// device, and for more CPUs than it had.
pub fn beside_limits(pids: &[i32]) -> Vec<Blocker> {
    let text = |pid, name| linux::proc::text(pid, name).unwrap_or_default();
    let own = std::process::id() as i32;
    let mut seen = HashSet::from([text(own, "attr/current")]);
    let (mut cores, mut found) = (CorePattern::here().needs_home(), Vec::new());
    let mut users = HashSet::new();
    for &pid in pids {
        let label = text(pid, "attr/current");
        let is_enforced = || fs::read("/sys/fs/selinux/enforce").map_or(true, |mode| mode != b"0");
        let label = (seen.insert(label.clone()) && is_enforced()).then(|| confining(&label)).flatten();
        let sandbox = linux::landlock::confines_with_privileges(pid).then(|| SANDBOX.into());
        let cores = cores.take_if(|_| core_files::are_wanted_by(pid)).map(|what| (core_files::KIND, what));
        let key = owner(pid).filter(|uid| users.insert(*uid)).and_then(key_to_files);
        let all = [label, sandbox, key].into_iter().flatten().map(|what| ("kernel", what)).chain(cores);
        found.extend(all.map(|(kind, what)| of_one(pids[0], pid, Blocker { kind: kind.into(), what })));
    }
    found
}

/// The control group of version 2 that a process is in, unless this process is in it too.
pub fn other_group(pid: i32) -> Option<fs::File> {
    let path = |pid: &str| machine::group_path(&linux::proc::text(pid, "cgroup").ok()?, "");
    let theirs = path(&pid.to_string()).filter(|theirs| Some(theirs) != path("self").as_ref())?;
    fs::File::open(machine::group_root("")?.join(theirs.trim_start_matches('/'))).ok()
}

/// Describes a key of a user's that a file system seeks in the keyrings of its caller: fscrypt with a policy of version 1, CIFS
/// and AFS. Home acts for a guest without its keyrings.
fn key_to_files(uid: u32) -> Option<String> {
    const LOGONS: [&str; 5] = ["fscrypt:", "ext4:", "f2fs:", "ubifs:", "cifs:"];
    // The kernel lists the keys that the reader may see (keyrings(7)).
    let keys = UserIds { uid, gid: uid }.act(|| fs::read("/proc/keys")).ok()?.ok()?;
    String::from_utf8_lossy(&keys).lines().find_map(|line| {
        let [.., kind, name] = *line.split_whitespace().collect::<Vec<_>>().first_chunk::<9>()?;
        let is_for_files =
            kind == "rxrpc" || kind == "logon" && LOGONS.iter().any(|one| name.starts_with(one));
        is_for_files.then(|| {
            format!("its user has a key to files that only serves at home: {}", name.trim_end_matches(':'))
        })
    })
}

/// Describes a label of AppArmor, SELinux or Smack, unless it restricts nothing.
fn confining(label: &str) -> Option<String> {
    let label = label.trim_end_matches(['\0', '\n']);
    let is_free = ["", "unconfined", "kernel", "_"].contains(&label)
        || [" (unconfined)", " (complain)"].iter().any(|mode| label.ends_with(mode))
        || label.split(':').nth(2).is_some_and(|kind| kind.starts_with("unconfined_"));
    (!is_free)
        .then(|| format!("a security module confines it as `{label}`, which would not hold on another node"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_that_restrict_are_told_from_others() {
        let free = [
            "unconfined\n",
            "kernel\0",
            "code (unconfined)\n",
            "unconfined_u:unconfined_r:unconfined_t:s0\0",
        ];
        assert_eq!(free.map(confining), [None, None, None, None]);
        for label in
            ["/usr/bin/man (enforce)\n", "unconfined_u:system_r:httpd_t:s0\0", "a//&unconfined (mixed)"]
        {
            assert!(confining(label).is_some(), "{label}");
        }
    }
}
