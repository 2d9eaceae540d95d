//! The files of sysfs, procfs and control groups that programs read when they start: glibc counts the CPUs, Go and jemalloc ask
//! for huge pages, Java and Node.js for their limits.
//!
//! No watch tells of changes there, so no answer is leased. But these names stay, and reading these files has no effect.

use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::Ordering;

use nix::fcntl::readlinkat;
use nix::sys::statfs::{
    CGROUP_SUPER_MAGIC, CGROUP2_SUPER_MAGIC, FsType, PROC_SUPER_MAGIC, SYSFS_MAGIC, fstatfs,
};

use super::devices::{Shown, put_attr};
use super::leases::lets_everybody_in;
use super::nodes::Node;
use super::{Brings, Call, Shared};
use crate::abi::{WHOLE, WITH_FILE};

/// Paths that the kernel makes when it boots, or never.
const OF_BOOT: [&str; 8] = [
    "/sys/devices/system/cpu/online",
    "/sys/devices/system/cpu/possible",
    "/sys/devices/system/cpu/present",
    "/sys/fs/cgroup",
    "/sys/fs/selinux",
    "/sys/kernel/mm/hugepages",
    "/sys/kernel/mm/transparent_hugepage/enabled",
    "/sys/kernel/mm/transparent_hugepage/hpage_pmd_size",
];
/// Longest contents that come with an open, bytes.
const LONGEST: usize = 64 << 10;

/// The file system and the path of an open file.
fn place_of(shared: &Shared, file: BorrowedFd<'_>) -> Option<(FsType, String)> {
    let path = readlinkat(&shared.descriptors, file.as_raw_fd().to_string().as_str()).ok()?;
    Some((fstatfs(file).ok()?.filesystem_type(), path.into_string().ok()?))
}

/// The paths of the folders on the way to `path`, and that itself.
fn steps_to(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').skip(1).map(|(end, _)| &path[..end]).chain([path])
}

/// Whether a name stays as it is. A control group cannot be removed while the job is in it.
pub(super) fn is_fixed(shared: &Shared, folder: &Node, name: &[u8]) -> bool {
    let look = || {
        folder.device.filter(|device| !device.cached)?;
        let folder = folder.fd().ok()?;
        let (kind, above) = place_of(shared, folder.as_fd())?;
        let path = format!("{above}/{}", str::from_utf8(name).ok()?);
        let leads_to = |goal: &str| steps_to(goal).any(|step| path.ends_with(step));
        Some(match kind {
            SYSFS_MAGIC => OF_BOOT.into_iter().any(leads_to),
            CGROUP_SUPER_MAGIC | CGROUP2_SUPER_MAGIC if lets_everybody_in(folder.as_fd()) => {
                let groups = linux::proc::read(shared.identity.deputy()?, "cgroup").ok()?;
                str::from_utf8(&groups)
                    .ok()?
                    .lines()
                    .filter_map(|line| line.get(line.find('/')?..))
                    .any(leads_to)
            }
            _ => false,
        })
    };
    look().unwrap_or(false)
}

/// Whether a file may be read before a guest does so.
fn may_read_ahead(kind: FsType, path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    match kind {
        SYSFS_MAGIC => OF_BOOT.iter().any(|known| path.ends_with(known)),
        // Each open file has a peak of its own.
        CGROUP_SUPER_MAGIC | CGROUP2_SUPER_MAGIC => {
            (name.starts_with("cpu") || name.starts_with("memory.")) && !name.ends_with(".peak")
        }
        PROC_SUPER_MAGIC => matches!(name, "cgroup" | "mountinfo" | "mounts"),
        _ => false,
    }
}

/// Appends the attributes and the contents of such a file to the answer to its open (`host/fresh.rs`).
pub(super) fn put_contents(call: &mut Call<'_>, file: BorrowedFd<'_>) -> Option<()> {
    place_of(call.shared, file).filter(|(kind, path)| may_read_ahead(*kind, path))?;
    let said = call.shared.said.load(Ordering::SeqCst);
    let (found, mut contents, mut page) = (call.shared.devices.find(file).ok()?, Vec::new(), [0; 4096]);
    // The attributes do not tell the length.
    while let got @ 1.. = nix::sys::uio::pread(file, &mut page, contents.len() as i64).ok()? {
        contents.extend_from_slice(&page[..got]);
        (contents.len() <= LONGEST).then_some(())?;
    }
    put_attr(&mut call.thread.reply, &found, Shown::Plain);
    found.home_stat().put(&mut call.thread.reply);
    call.thread.reply.bytes(&contents);
    call.brings = Brings { marks: WITH_FILE | WHOLE, said, ..call.brings };
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_a_read_empties_or_that_wait_are_not_read_ahead() {
        assert!(may_read_ahead(PROC_SUPER_MAGIC, "/proc/7/mountinfo"));
        assert!(!may_read_ahead(PROC_SUPER_MAGIC, "/proc/kmsg"));
        assert!(!may_read_ahead(SYSFS_MAGIC, "/sys/power/wakeup_count"));
        assert!(!may_read_ahead(SYSFS_MAGIC, "/sys/class/power_supply/AC/online"));
    }
}
