//! The version of a file's contents, by which a host knows whether its pages are right.
//!
//! A file has a version only if any later change will show. Nobody may have it open for writing, as a store through a mapping makes
//! no event, and no new time while its page is dirty. And the next change must get another time than the last one, or end a lease.

use crate::proto::fuse::fopen;
use crate::proto::{Fact, MOST_ITEMS, ToHost, Version};
use crate::server::Shared;
use crate::server::call::Call;
use crate::server::connections::Connection;
use crate::server::devices::{Devices, Found, Times};
use crate::server::handles::Handle;
use crate::server::nodes::{Key, Node};
use linux::file_lock::nobody_writes;
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// Age from which coarse times are over, s: those of FAT, and those of a server with a clock of its own.
const COARSE: i64 = 3;
/// Age from which the pages of a mapping that an overlay does not know have been written back, s. The kernel's default is 35.
const WRITTEN_BACK: i64 = 90;

/// The version of an open file that a host reads through its pages. The reply gets it as a fact, if it can be leased.
pub fn of_contents(call: &mut Call<'_>, node: &Node, handle: &Arc<Handle>) -> Option<Version> {
    let (file, device) = (handle.file.as_fd(), node.device?);
    (node.kind == libc::S_IFREG && handle.open_flags & fopen::DIRECT_IO == 0).then_some(())?;
    // The look for writers would take its owner from an open file of the job's.
    (!handle.handed_over || linux::file_owner::get(file).is_ok_and(|(_, owner, _)| owner == 0))
        .then_some(())?;
    let lease = call.shared.leases.begin_contents(node, handle);
    let found =
        call.shared.devices.find(file).ok().filter(|_| !device.knows_writers || nobody_writes(file))?;
    let version = match by_times(&found) {
        None if device.times != Times::Layered => Version::Lease(lease?.generation),
        version => version?,
    };
    call.add_leased(lease, Fact::Contents { node: node.id, version });
    Some(version)
}

/// Whether any change of a file that no view serves will show in its times.
pub fn shows_changes(file: BorrowedFd<'_>) -> bool {
    let found = Devices::default()
        .find(file)
        .ok()
        .filter(|found| matches!(found.device.times, Times::Fine | Times::Ticking));
    found.is_some_and(|found| by_times(&found).is_some() && nobody_writes(file))
}

fn by_times(found: &Found) -> Option<Version> {
    let stat = found.stat();
    let now = clock_gettime(ClockId::CLOCK_REALTIME_COARSE).ok()?;
    let is_distinct = match found.device.times {
        Times::Fine if stat.changed.1 != 0 => true,
        Times::Fine | Times::Ticking => is_over(stat.changed, now),
        Times::Coarse => stat.changed.0 < now.tv_sec() - COARSE,
        Times::Layered => stat.changed.0 < now.tv_sec() - WRITTEN_BACK,
        Times::Blind => false,
    };
    is_distinct.then_some(Version::Times(stat.size, stat.modified, stat.changed))
}

/// Whether a change gets a later time than this one, if the kernel's coarse clock (`current_time`, fs/inode.c) shows `now`.
fn is_over((seconds, nanoseconds): (i64, u32), now: TimeSpec) -> bool {
    // Small inodes of ext4 have whole seconds only.
    match nanoseconds {
        0 => seconds < now.tv_sec(),
        _ => (seconds, nanoseconds.into()) < (now.tv_sec(), now.tv_nsec()),
    }
}

/// Tells the target of a move which files have changed since it opened them, as the process ran on at its source meanwhile. The
/// kernel asks nobody before an access to a mapping. A file that guests write through memory changes by their own doing.
pub fn tell_changed_files(shared: &Shared, connection: &Connection) {
    let has_changed = |it: &Arc<Handle>| {
        it.stamp.renew(it.file.as_fd())
            && it.access() != libc::O_WRONLY
            && shared.mapping_of(it.file.as_fd()).is_none()
    };
    let node_of = |handle: Arc<Handle>| {
        let found = shared.devices.find(handle.file.as_fd()).ok()?;
        shared
            .nodes
            .number(&Key::of(&found, 0))
            .filter(|_| found.device.cached && found.kind() == libc::S_IFREG)
    };
    let nodes: Vec<u64> =
        shared.handles.regular().into_iter().filter(has_changed).filter_map(node_of).collect();
    nodes.chunks(MOST_ITEMS).for_each(|some| connection.send(&ToHost::Changed(some.to_vec())));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tick_is_over_when_the_clock_has_gone_on() {
        let now = TimeSpec::new(10, 500);
        assert_eq!([(10, 499), (9, 0), (9, 900)].map(|time| is_over(time, now)), [true; 3]);
        assert_eq!([(10, 500), (10, 0), (11, 1)].map(|time| is_over(time, now)), [false; 3]);
    }

    #[test]
    fn the_next_change_shows_as_soon_as_a_new_file_has_a_version() {
        use std::os::unix::fs::FileExt;
        let folder = std::env::current_exe().expect("this program").with_file_name("");
        let (file, devices) = (tempfile::tempfile_in(folder).expect("made"), Devices::default());
        let find = || devices.find(file.as_fd()).expect("statx");
        if !matches!(find().device.times, Times::Fine | Times::Ticking) {
            return skips::skip_this("needs ext4, xfs or btrfs");
        }
        for turn in 0..40 {
            let mut before = find();
            if turn % 2 == 0 {
                before.device.times = Times::Ticking;
            }
            while by_times(&before).is_none() {
                std::thread::yield_now();
            }
            file.write_all_at(&[turn], 0).expect("written");
            assert_ne!(find().stat().changed, before.stat().changed, "change {turn}");
        }
    }
}
