//! Whether the pages that a host has of a file are still valid when the file is opened again.
//!
//! The host's kernel drops its pages of a file whenever the file is opened, unless the answer says that they hold
//! (`fuse_finish_open`, fs/fuse/file.c). Programs and libraries are opened all the time and never change, so they are
//! compared as a backup would do it, by size and times. On an old kernel, times do not tell two changes within one tick
//! apart. Nor do they show a further write through memory to the same page until that is written back. So equal times
//! count only if neither can have happened when the pages were read: nobody was writing the file, or its last change was
//! long ago.

use super::devices::Found;
use linux::file_lock::nobody_writes;
use linux::rights::with_capabilities;
use nix::time::{ClockId, clock_gettime};
use std::fs;
use std::os::fd::BorrowedFd;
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

/// Whether any change of an open file from now on shows in its times. The times have to be looked at afterwards.
pub fn will_tell(file: BorrowedFd<'_>, found: &Found) -> bool {
    let changed = found.st.stx_mtime.tv_sec.max(found.st.stx_ctime.tv_sec);
    found.device.tells_changes
        && (changed < settled_before()
            || found.device.tells_at_once && with_capabilities(|| nobody_writes(file)))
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

/// State of a file when a host last opened it.
#[derive(Debug, Default)]
pub struct Seen(Mutex<Option<(u64, Stamp)>>);

impl Seen {
    /// Notes that the host behind `connection` opens the file, and says whether the pages that it has are valid. `tells`:
    /// see [`will_tell`]. Each host has pages of its own, and only those of the last one are known.
    pub fn still_holds(&self, connection: u64, found: &Found, tells: bool) -> bool {
        let seen = tells.then(|| (connection, stamp(found)));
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
    pub fn is_same(&self, connection: u64, found: &Found) -> bool {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) == Some((connection, stamp(found)))
    }
}

fn stamp(found: &Found) -> Stamp {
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
    fn only_what_tells_its_changes_and_is_the_same_holds() {
        let file = File::open("/proc/self/exe").expect("this program");
        let mut found = Devices::default().find(file.as_fd()).expect("statx");
        let seen = Seen::default();
        assert!(!seen.still_holds(1, &found, true), "never opened before");
        assert!(seen.still_holds(1, &found, true) && seen.is_same(1, &found));
        assert!(!seen.still_holds(2, &found, true) && !seen.still_holds(1, &found, true), "another host's");
        assert!(seen.still_holds(1, &found, true));
        found.st.stx_ctime.tv_nsec ^= 1;
        assert!(!seen.is_same(1, &found));
        assert!(!seen.still_holds(1, &found, true) && seen.still_holds(1, &found, true));
        // The pages were read while another change might have gone unseen.
        assert!(!seen.still_holds(1, &found, false) && !seen.still_holds(1, &found, true));
    }
}
