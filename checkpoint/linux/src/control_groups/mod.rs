//! Finds the control groups of processes, in version 1 and 2 (cgroups(7)).

pub mod devices;
mod limits;
pub mod memory;

pub use limits::{LimitedGroup, Limits};

use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// This process' own control group in the hierarchy that has this controller. An empty name stands for the
/// hierarchy of version 2.
pub fn own_group(controller: &str) -> Option<PathBuf> {
    let groups = crate::proc::text("self", "cgroup").ok()?;
    let path = group_path(&groups, controller)?;
    let own = group_root(controller)?.join(path.trim_start_matches('/'));
    own.is_dir().then_some(own)
}

/// The mount point of the hierarchy that has this controller.
pub fn group_root(controller: &str) -> Option<PathBuf> {
    group_mount(&crate::proc::text("self", "mountinfo").ok()?, controller)
}

/// The path of this process' group in `/proc/self/cgroup`. An empty controller stands for the unified hierarchy.
pub fn group_path(groups: &str, controller: &str) -> Option<String> {
    groups.lines().find_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, path) = (parts.next()?, parts.next()?);
        controllers.split(',').any(|name| name == controller).then(|| path.to_string())
    })
}

/// The mount point of the hierarchy that has this controller (`/proc/PID/mountinfo`, proc(5)).
pub fn group_mount(mounts: &str, controller: &str) -> Option<PathBuf> {
    mounts.lines().find_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        let mut kind = kind.split(' ');
        let (name, options) = (kind.next()?, kind.nth(1).unwrap_or_default());
        let fits = match controller {
            "" => name == "cgroup2",
            _ => name == "cgroup" && options.split(',').any(|option| option == controller),
        };
        fits.then(|| place.split(' ').nth(4).map(PathBuf::from)).flatten()
    })
}

/// The folders of a group and of the groups above it, whose limits hold as well.
fn upwards(mount: &Path, path: &str) -> Vec<PathBuf> {
    let path = Path::new(path.trim_start_matches('/'));
    path.ancestors().map(|above| mount.join(above)).filter(|folder| folder.is_dir()).take(16).collect()
}

/// The folders of a process' group with this controller, and of the groups above it.
pub fn folders(mounts: &str, groups: &str, controller: &str) -> Vec<PathBuf> {
    let place = group_mount(mounts, controller).zip(group_path(groups, controller));
    place.map(|(mount, path)| upwards(&mount, &path)).unwrap_or_default()
}

/// The groups that set limits for a process but not for this one, each with the result of [`Limits::of`].
pub fn limited_folders(pid: i32) -> Vec<(PathBuf, Result<Limits, String>)> {
    let text = |pid, name| crate::proc::text(pid, name).unwrap_or_default();
    let own = std::process::id() as i32;
    let (theirs, ours) = (text(pid, "cgroup"), text(own, "cgroup"));
    if theirs == ours {
        return Vec::new();
    }
    let mounts = text(own, "mountinfo");
    let all =
        |groups| ["", "memory", "cpu", "pids", "blkio"].map(|name| folders(&mounts, groups, name)).concat();
    let (mut theirs, ours) = (all(&theirs), all(&ours));
    theirs.retain(|folder| !ours.contains(folder));
    let each = theirs.into_iter().map(|folder| (Limits::of(&folder), folder));
    each.filter(|(limits, _)| *limits != Ok(Limits::default()))
        .map(|(limits, folder)| (folder, limits))
        .collect()
}

/// Takes a helper that a job's process has forked out of the job's limit of tasks, if there is one.
pub fn uncount(pid: i32) -> std::io::Result<()> {
    let counts =
        limited_folders(pid).iter().any(|(_, limits)| limits.as_ref().is_ok_and(|it| it.tasks.is_some()));
    let own = counts.then(|| own_group("pids").or_else(|| own_group(""))).flatten();
    own.map_or(Ok(()), |own| std::fs::write(own.join("cgroup.procs"), pid.to_string()))
}

/// Whether the groups of a process have rules for devices that this one's have not. A [`devices::DeviceFilter`] does not count:
/// it belongs to the node, which gives a restored job a new one.
pub fn restricts_devices(pid: i32) -> bool {
    let mounts = crate::proc::text("self", "mountinfo").unwrap_or_default();
    let rules = |pid: i32| {
        let groups = crate::proc::text(pid, "cgroup").unwrap_or_default();
        let [first, second] = ["devices", ""].map(|name| folders(&mounts, &groups, name).into_iter().next());
        (
            first.and_then(|it| std::fs::read(it.join("devices.list")).ok()),
            second.and_then(|it| device_programs(&it)),
        )
    };
    let (theirs, ours) = (rules(pid), rules(std::process::id() as i32));
    theirs.0 != ours.0 || theirs.1 > ours.1
}

/// The number of others' BPF programs that judge the devices of a group of version 2. Only root is told.
fn device_programs(group: &Path) -> Option<usize> {
    crate::bpf::devices::foreign_programs(std::fs::File::open(group).ok()?.as_fd()).ok()
}
