//! Tells whether the next change of a file will show in its times.
//!
//! Nobody may have the file open for writing, as a store through a mapping makes no event, and no new time while its page is dirty.
//! And the next change must get another time than the last one.

use super::{Devices, Found, Times};
use crate::proto::Version;
use linux::file_lock::nobody_writes;
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use std::os::fd::BorrowedFd;

/// Age from which coarse times are over, s: those of FAT, and those of a server with a clock of its own.
const COARSE: i64 = 3;
/// Age from which the pages of a mapping that an overlay does not know have been written back, s. The kernel's default is 35.
const WRITTEN_BACK: i64 = 90;

/// Whether any change of a file that no view serves will show in its times.
pub fn shows_changes(file: BorrowedFd<'_>) -> bool {
    let found = Devices::default()
        .find(file)
        .ok()
        .filter(|found| matches!(found.device.times, Times::Fine | Times::Ticking));
    found.is_some_and(|found| by_times(&found).is_some() && nobody_writes(file))
}

pub fn by_times(found: &Found) -> Option<Version> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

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
