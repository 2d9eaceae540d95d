//! Finds restrictions of a process at home that would not hold for its guest. Such a process stays at home.
//!
//! Restrictions under which the daemon or its guests run too are the node's, and every node has its own.

use super::of_one;
use api::Blocker;
use linux::as_user::UserIds;
use machine::Machine;
use machine::core_files::{self, CorePattern};
use machine::process::owner;
use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The files of control groups that set limits, of both versions. The devices and CPUs of a group hold anyway: a guest
/// goes home for a device, and for more CPUs than it had.
const LIMITS: &str = "memory.max memory.high memory.swap.max memory.limit_in_bytes memory.memsw.limit_in_bytes \
    cpu.max cpu.cfs_quota_us pids.max io.max blkio.throttle.read_bps_device blkio.throttle.write_bps_device \
    blkio.throttle.read_iops_device blkio.throttle.write_iops_device";

const SANDBOX: &str =
    "it is in a Landlock sandbox without no_new_privs, which would not hold on another node";

const CONTROLLERS: [&str; 5] = ["", "memory", "cpu", "pids", "blkio"];

/// The blockers of a process and its descendants, which follow it. `guest_group`: the setting of this node.
pub fn blockers(pids: &[i32], guest_group: Option<&Path>) -> Vec<Blocker> {
    let text = |pid, name| linux::proc::text(pid, name).unwrap_or_default();
    let own = std::process::id() as i32;
    let mut seen = HashSet::from([text(own, "cgroup"), text(own, "attr/current")]);
    let (mut cores, mut found) = (CorePattern::here().needs_home(), Vec::new());
    let mut users = HashSet::new();
    for &pid in pids {
        let [groups, label] = ["cgroup", "attr/current"].map(|name| text(pid, name));
        let limit = seen.insert(groups.clone()).then(|| own_limit(&groups, guest_group)).flatten();
        let is_enforced = || fs::read("/sys/fs/selinux/enforce").map_or(true, |mode| mode != b"0");
        let label = (seen.insert(label.clone()) && is_enforced()).then(|| confining(&label)).flatten();
        let sandbox = linux::landlock::confines_with_privileges(pid).then(|| SANDBOX.into());
        let cores = cores.take_if(|_| core_files::are_wanted_by(pid)).map(|what| (core_files::KIND, what));
        let key = owner(pid).filter(|uid| users.insert(*uid)).and_then(key_to_files);
        let all =
            [limit, label, sandbox, key].into_iter().flatten().map(|what| ("kernel", what)).chain(cores);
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

/// Describes a limit of these groups (the text of `/proc/PID/cgroup`) that is not the node's.
fn own_limit(groups: &str, guest_group: Option<&Path>) -> Option<String> {
    let (mounts, ours) =
        (linux::proc::text("self", "mountinfo").ok()?, linux::proc::text("self", "cgroup").ok()?);
    let folders = |groups| {
        CONTROLLERS.into_iter().flat_map(|name| Machine::folders(&mounts, groups, name)).collect::<Vec<_>>()
    };
    let ours = folders(&ours);
    let is_nodes = |folder: &PathBuf| {
        ours.contains(folder) || guest_group.is_some_and(|group| group.starts_with(folder))
    };
    let usual_tasks = usual_tasks();
    folders(groups)
        .into_iter()
        .filter(|folder| !is_nodes(folder))
        .find_map(|folder| limit_in(&folder, usual_tasks))
}

/// systemd limits the tasks of each service and each login to 15 % of the machine's or more (systemd-system.conf(5),
/// `DefaultTasksMax`). A limit from this number on protects the machine, and is not the job's own.
fn usual_tasks() -> u64 {
    let read = |path: &str| fs::read_to_string(path).ok()?.trim().parse::<u64>().ok();
    let of_machine = ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max", "/sys/fs/cgroup/pids.max"];
    // pid_max is raised after systemd has taken its share of the kernel's default.
    of_machine.into_iter().filter_map(read).fold(32_768, u64::min) / 7
}

fn limit_in(folder: &Path, usual_tasks: u64) -> Option<String> {
    LIMITS.split_whitespace().find_map(|name| {
        let text = fs::read_to_string(folder.join(name)).ok()?;
        let line = text.lines().next()?;
        let first = line.split(' ').next()?;
        // Version 1 tells -1, or a number close to 2^63, for no limit. A limit of a device begins with `MAJOR:MINOR`.
        let none_from = if name == "pids.max" { usual_tasks } else { 1 << 62 };
        let is_set = first.contains(':') || first.parse::<u64>().is_ok_and(|limit| limit < none_from);
        let why = "its control group has a limit that would not hold on another node";
        is_set.then(|| format!("{why}: {} is {line}", folder.join(name).display()))
    })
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

    #[test]
    fn the_defaults_of_a_login_are_no_limits() {
        let limits = |name: &str, text: &str| {
            let folder = tempfile::tempdir().expect("a folder");
            fs::write(folder.path().join(name), text).expect("written");
            limit_in(folder.path(), 32_768 / 7).is_some()
        };
        for (name, usual, own) in [
            ("pids.max", "4915\n", "64\n"),
            ("memory.max", "max\n", "1073741824\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n", "1073741824\n"),
            ("cpu.max", "max 100000\n", "50000 100000\n"),
            ("cpu.cfs_quota_us", "-1\n", "50000\n"),
            ("io.max", "", "8:0 rbps=1000 wbps=max\n"),
        ] {
            assert!(!limits(name, usual) && limits(name, own), "{name}");
        }
    }
}
