//! Processes with namespaces of their own: which of them move, and what keeps them at home (docs/internals/namespaces.md).

use super::is_restorer;
use crate::resources::checkpoints::subject::Subject;
use checkpoint::container::find::is_reaper;
use checkpoint::deputy::WITNESS_NAME;
use checkpoint::inspect::{Blocker, tree};
use linux::namespaces::{Namespaces, inner_id};
use linux::proc::{self, status::Status};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::{Mode, fstat};
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;

/// The process that leaves for this one: itself, or the one that it has restored into namespaces.
pub fn behind_restorers(pid: i32) -> i32 {
    let restored = is_restorer(pid).then(|| Subject::of(pid)).flatten().map(|subject| subject.pid);
    restored.filter(|&restored| is_apart(pid, restored)).unwrap_or(pid)
}

/// Whether two processes cannot move together, as they are in different namespaces.
fn is_apart(one: i32, other: i32) -> bool {
    let has_other_clocks =
        || matches!([one, other].map(|pid| proc::link(pid, "ns/time")), [Ok(one), Ok(other)] if one != other);
    Namespaces::of(one).differences(&Namespaces::of(other)).next().is_some()
        || is_restorer(one) && has_other_clocks()
}

/// Whether a process keeps namespaces for this child of its own, and so stays at home when the child moves.
pub fn encloses(parent: i32, child: i32) -> bool {
    is_apart(parent, child) || is_reaper(parent)
}

/// The first processes of the subtrees below `root` that run in namespaces of their own. Empty: the tree has no such subtree, or
/// is one itself.
pub fn payloads(root: i32) -> Vec<i32> {
    let all = tree::descendants(root);
    let parents: Vec<_> = all.iter().map(|&pid| machine::process::parent(pid)).collect();
    let mut staying = BTreeSet::new();
    // Children come after their parents.
    for (&pid, parent) in all.iter().zip(&parents).skip(1).rev() {
        staying.extend(parent.filter(|&parent| staying.contains(&pid) || encloses(parent, pid)));
    }
    let is_payload = |&(&pid, parent): &(&i32, &Option<i32>)| {
        parent.is_some_and(|parent| staying.contains(&parent) && (is_apart(root, pid) || is_reaper(parent)))
            && !staying.contains(&pid)
            && tree::lives(pid)
            && proc::text(pid, "comm").is_ok_and(|name| name.trim_end() != WITNESS_NAME)
            && !serves_files(pid)
    };
    all.iter().zip(&parents).filter(is_payload).map(|(&pid, _)| pid).collect()
}

/// Whether a process, or the one that it has restored, has descendants in other namespaces.
pub fn holds_container(pid: i32) -> bool {
    !payloads(behind_restorers(pid)).is_empty()
}

/// Opens a place in the tree of a process, past no link.
fn place(pid: i32, path: &str) -> Option<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let root = open(format!("/proc/{pid}/root").as_str(), flags, Mode::empty()).ok()?;
    openat2(root, path, OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_NO_SYMLINKS)).ok()
}

/// Whether the `/proc` of a process is that of its own PID namespace, as a sandbox's is.
fn has_own_proc(pid: i32) -> bool {
    let is_proc = |folder| fstatfs(&folder).is_ok_and(|found| found.filesystem_type() == PROC_SUPER_MAGIC);
    let inner = inner_id(pid).unwrap_or(pid);
    place(pid, "proc").is_some_and(is_proc)
        && proc::link(pid, &format!("root/proc/{inner}/ns/pid")).ok() == proc::link(pid, "ns/pid").ok()
}

fn has_devices(pid: i32) -> bool {
    let is_device = |file| fstat(&file).is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFCHR);
    ["dev/null", "dev/zero", "dev/urandom"].iter().all(|path| place(pid, path).is_some_and(is_device))
}

/// Whether a process may trace root's processes, but cannot leave its container by itself.
fn may_only_trace(pid: i32) -> bool {
    const SYS_PTRACE: u64 = 1 << 19;
    const SYS_ADMIN: u64 = 1 << 21;
    let bounding = Status::read(pid).ok().and_then(|status| status.mask("CapBnd"));
    bounding.is_some_and(|set| set & (SYS_PTRACE | SYS_ADMIN) == SYS_PTRACE)
}

/// Whether a process has a file system in user space that is not among this program's mounts. The kernel lets no task outside of
/// the mount's user namespace use that (`fuse_allow_current_process`, fs/fuse/dir.c). An overlay above it is open to all.
fn has_own_fuse(pid: i32) -> bool {
    let devices = |pid: i32| {
        let mounts = proc::text(pid, "mountinfo").unwrap_or_default();
        let of_fuse =
            mounts.lines().filter(|line| line.split_once(" - ").is_some_and(|(_, kind)| is_fuse(kind)));
        BTreeSet::from_iter(of_fuse.filter_map(|line| line.split(' ').nth(2).map(String::from)))
    };
    !devices(pid).is_subset(&devices(std::process::id() as i32))
}

/// Whether the runtime of a container serves a file system in user space, such as its image.
pub fn runtime_serves_files(pid: i32) -> bool {
    let line = std::iter::successors(Some(pid), |&pid| machine::process::parent(pid));
    let outermost = line.take_while(|&pid| !Namespaces::of(pid).are_ours()).last();
    outermost
        .and_then(machine::process::parent)
        .is_some_and(|runtime| tree::descendants(runtime).into_iter().any(serves_files))
}

fn serves_files(pid: i32) -> bool {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    files.filter_map(|file| std::fs::read_link(file.path()).ok()).any(|name| name.ends_with("dev/fuse"))
}

fn is_fuse(kind: &str) -> bool {
    ["fuse ", "fuse.", "fuseblk"].iter().any(|start| kind.starts_with(start))
}

/// The reasons why no sandbox can stand for the namespaces of a subtree's first process.
pub fn blockers(pid: i32) -> Vec<Blocker> {
    let namespaces = Namespaces::of(pid);
    let (has_mounts, has_pids) = (namespaces.has_own("mnt"), namespaces.has_own("pid"));
    // Nothing else can be seen of such a container.
    let is_closed = has_mounts && has_own_fuse(pid);
    let found = [
        (has_pids && is_reaper(pid), "it keeps the PID namespace of the processes below it"),
        (
            (has_mounts || has_pids) && !is_closed && !has_own_proc(pid),
            "its container has no /proc of its own PID namespace, and a host would give it one",
        ),
        (
            has_mounts && !is_closed && !has_devices(pid),
            "its container lacks /dev/null, /dev/zero or /dev/urandom, and a host would give it these",
        ),
        (is_closed, "its container has a FUSE file system of its own, which home may not read for it"),
        (
            has_pids && !namespaces.has_own("user") && may_only_trace(pid),
            "its container has CAP_SYS_PTRACE, by which it could take over the process of root's that sets its PIDs",
        ),
    ];
    // A process that is ending has no root.
    let found = found.into_iter().filter(|(holds, _)| *holds && tree::lives(pid));
    found.map(|(_, what)| Blocker { kind: "namespace", what: what.into() }).collect()
}

/// The names in a container's `/proc` over which it has mounted something else, mostly to hide them.
pub fn covered_in_proc(pid: i32) -> Vec<String> {
    let mounts = Namespaces::of(pid).has_own("mnt").then(|| proc::text(pid, "mountinfo").ok()).flatten();
    let name = |line: &str| {
        let (mount, kind) = line.split_once(" - ")?;
        let name = mount.split(' ').nth(4)?.strip_prefix("/proc/")?;
        let is_hiding = !["proc ", "binfmt_misc ", "autofs "].iter().any(|own| kind.starts_with(own));
        is_hiding.then(|| name.to_string())
    };
    mounts.unwrap_or_default().lines().filter_map(name).collect()
}
