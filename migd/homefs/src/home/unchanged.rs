//! Whether the pages that a host has of a file are still valid when the file is opened again.
//!
//! The host's kernel drops its pages of a file whenever the file is opened, unless the answer says that they hold
//! (`fuse_finish_open`, fs/fuse/file.c). Programs and libraries are opened all the time and never change, so they are
//! compared as a backup would do it, by size and times. On an old kernel, times do not tell two changes within one tick
//! apart. Nor do they show a further write through memory to the same page until that is written back. So equal times
//! count only if neither can have happened when the pages were read: nobody was writing the file and the tick of its last
//! change was over, or that change was long ago.

use super::devices::Found;
use super::leases::Spell;
use crate::digests::is_compiled;
use linux::file_lock::nobody_writes;
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use std::fs;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Margin for writing back dirty pages, beside the times that the kernel is told, s.
const MARGIN: i64 = 60;
/// Time for which the kernel's settings are remembered: a laptop changes them when it is unplugged.
const REMEMBERED: Duration = Duration::from_secs(10);

/// Age of the last change from which a file counts as settled, s. Bytes written through memory by then have been
/// written back, and a later write shows in the file's times (Documentation/admin-guide/sysctl/vm.rst). It is a minute
/// and a half with the kernel's defaults.
fn settled_after() -> i64 {
    static KNOWN: Mutex<Option<(Instant, i64)>> = Mutex::new(None);
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    match *known {
        Some((read, seconds)) if read.elapsed() < REMEMBERED => seconds,
        _ => {
            let seconds = written_back_after().map_or(i64::MAX, |seconds| seconds.saturating_add(MARGIN));
            *known = Some((Instant::now(), seconds));
            seconds
        }
    }
}

/// The time (s of CLOCK_REALTIME) before which a file must have changed last to be settled.
fn settled_before() -> i64 {
    let now = clock_gettime(ClockId::CLOCK_REALTIME).map_or(0, |time| time.tv_sec());
    now.saturating_sub(settled_after())
}

fn is_settled(found: &Found) -> bool {
    found.st.stx_mtime.tv_sec.max(found.st.stx_ctime.tv_sec) < settled_before()
}

/// Whether a file is judged by times that may miss a write through memory. Each start of a program would read all of its libraries again
/// otherwise. That holds for compiled code and for root's installed files, which their tools replace or truncate.
pub fn is_settled_software(file: BorrowedFd<'_>, found: &Found) -> bool {
    let is_installed = || {
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()));
        path.is_ok_and(|path| path.starts_with("/etc") || super::loans::is_installed(&path))
    };
    let is_roots = found.st.stx_uid == 0 && found.st.stx_mode & 0o022 == 0;
    // Only a disk's own file system knows the writers.
    found.device.tells_writes
        && is_settled(found)
        && (is_roots && is_installed() || is_compiled(file))
        && (found.device.writes_at_close() || nobody_writes(file))
}

/// Whether any change of an open file from now on shows in its times. That holds only for the times that were `found`.
pub fn will_tell(file: BorrowedFd<'_>, found: &Found) -> bool {
    let is_distinct = || {
        let libc::statx_timestamp { tv_sec, tv_nsec, .. } = found.st.stx_ctime;
        found.device.tells_at_once && tv_nsec != 0
            || clock_gettime(ClockId::CLOCK_REALTIME_COARSE).is_ok_and(|now| is_over(tv_sec, tv_nsec, now))
    };
    found.device.tells_changes && (is_settled(found) || is_distinct() && nobody_writes(file))
}

/// Whether a change gets a later time than this one, if the kernel's coarse clock (`current_time`, fs/inode.c) shows `now`.
fn is_over(seconds: i64, nanoseconds: u32, now: TimeSpec) -> bool {
    // Small inodes of ext4 have whole seconds only.
    match nanoseconds {
        0 => seconds < now.tv_sec(),
        _ => (seconds, nanoseconds.into()) < (now.tv_sec(), now.tv_nsec()),
    }
}

/// [`will_tell`] for a file that no view serves.
pub(crate) fn shows_changes(file: BorrowedFd<'_>) -> bool {
    super::devices::Devices::default().find(file).is_ok_and(|found| will_tell(file, &found))
}

/// Time after which dirty pages are written back, s; `None`: it is not known, or they are never written back by
/// themselves.
fn written_back_after() -> Option<i64> {
    let seconds = |name: &str| {
        let text = fs::read_to_string(format!("/proc/sys/vm/dirty_{name}_centisecs")).ok()?;
        text.trim().parse::<i64>().ok().map(|hundredths| hundredths / 100 + 1)
    };
    // The setting is 0 if no thread looks for dirty pages.
    let every = seconds("writeback")?;
    (every > 1).then(|| seconds("expire")?.checked_add(every)).flatten()
}

/// Attributes that change with a file: size, times of contents and of attributes (seconds, ns). Nobody can set the last
/// one.
type Stamp = (u64, (i64, u32), (i64, u32));

/// The way in which any change of a file will show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Witness {
    /// See [`will_tell`] and [`is_settled_software`].
    Times,
    /// This spell ends.
    Watch(Spell),
}

/// State of a file when a host last opened it.
#[derive(Debug, Default)]
pub struct Seen(Mutex<Option<(u64, Stamp, Witness)>>);

impl Seen {
    /// Notes that the host behind `connection` opens the file, and says whether the pages that it has are valid.
    /// Each host has pages of its own, and only those of the last one are known.
    pub fn still_holds(&self, connection: u64, found: &Found, witness: Option<Witness>) -> bool {
        let seen = witness.map(|witness| (connection, stamp(found), witness));
        let mut before = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let holds = seen.is_some() && *before == seen;
        *before = seen;
        holds
    }

    /// Notes that a host has opened the file without a look at its times.
    pub fn forget(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// Whether the file is as it was when the host behind `connection` opened it last, and any change would show.
    pub fn is_same(&self, connection: u64, found: &Found, spell: Option<Spell>) -> bool {
        let witness = spell.filter(|_| found.device.hides_writes()).map_or(Witness::Times, Witness::Watch);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) == Some((connection, stamp(found), witness))
    }
}

/// The attributes by which changes are told.
pub fn stamp(found: &Found) -> Stamp {
    let time = |time: libc::statx_timestamp| (time.tv_sec, time.tv_nsec);
    (found.st.stx_size, time(found.st.stx_mtime), time(found.st.stx_ctime))
}

#[cfg(test)]
mod tests {
    use super::super::devices::Devices;
    use super::*;
    use std::fs::File;
    use std::os::fd::AsFd;

    #[test]
    fn a_change_in_the_present_tick_or_whole_second_may_have_a_twin() {
        let changes = [(8, 900), (9, 499), (8, 0), (9, 500), (9, 0), (10, 1)];
        let over = changes.map(|(seconds, ns)| is_over(seconds, ns, TimeSpec::new(9, 500)));
        assert_eq!(over, [true, true, true, false, false, false]);
    }

    #[test]
    fn the_next_change_shows_as_soon_as_a_new_file_is_trusted() {
        use std::os::unix::fs::FileExt;
        let folder = std::env::current_exe().expect("this program").with_file_name("");
        let path = tempfile::NamedTempFile::new_in(folder).expect("made").into_temp_path();
        let (file, devices) = (File::open(&path).expect("opened"), Devices::default());
        let find = || devices.find(file.as_fd()).expect("statx");
        if !find().device.tells_changes {
            return skips::skip_this("needs ext4, xfs or btrfs");
        }
        let begun = Instant::now();
        for turn in 0..40 {
            let mut before = find();
            before.device.tells_at_once &= turn % 2 == 0;
            while !will_tell(file.as_fd(), &before) {
                assert!(begun.elapsed().as_secs() < MARGIN as u64, "it is trusted only when it has settled");
            }
            let writer = File::options().write(true).open(&path).expect("opened");
            assert!(!will_tell(file.as_fd(), &before), "it may be written through memory");
            writer.write_all_at(&[turn], 0).expect("written");
            assert_ne!(stamp(&find()), stamp(&before), "change {turn}");
        }
    }

    #[test]
    fn only_what_tells_its_changes_and_is_the_same_holds() {
        let file = File::open("/proc/self/exe").expect("this program");
        let mut found = Devices::default().find(file.as_fd()).expect("statx");
        let (seen, times) = (Seen::default(), Some(Witness::Times));
        assert!(!seen.still_holds(1, &found, times), "never opened before");
        assert!(seen.still_holds(1, &found, times) && seen.is_same(1, &found, None));
        assert!(!seen.still_holds(2, &found, times) && !seen.still_holds(1, &found, times), "another host's");
        assert!(seen.still_holds(1, &found, times));
        found.st.stx_ctime.tv_nsec ^= 1;
        assert!(!seen.is_same(1, &found, None));
        assert!(!seen.still_holds(1, &found, times) && seen.still_holds(1, &found, times));
        // The pages were read while another change might have gone unseen.
        assert!(!seen.still_holds(1, &found, None) && !seen.still_holds(1, &found, times));
    }
}
