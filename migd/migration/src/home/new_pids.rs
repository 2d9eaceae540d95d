//! Chooses the numbers of the threads and processes that guests make. A task cannot come home while its number is in use
//! there, so the numbers keep clear of home's tasks, of those that home makes next, and of other jobs that are away.

use linux::next_pid;
use nix::fcntl::{FcntlArg, fcntl};
use std::fs::File;
use std::ops::Range;
use std::path::Path;

/// Numbers that a job has to itself. A job that makes more tasks goes on behind them.
const RESERVED: i32 = 256;
/// Places that are tried. The last is taken in any case, as few of its numbers are likely to be in use.
const TRIES: usize = 64;

/// The numbers that a job has reserved, as locks on the bytes of a file that all shepherds of this home share.
pub(super) struct NewPids(Option<File>);

impl NewPids {
    pub(super) fn new(shared: &Path) -> NewPids {
        NewPids(File::options().write(true).open(shared).ok())
    }

    /// Reserves numbers for a stay on a host, and returns the first.
    pub(super) fn reserve(&self, pid_max: i32) -> i32 {
        let places = places(pid_max, next_pid::last().unwrap_or(0));
        let any = || rand::random_range(places.clone());
        let is_clear = |&first: &i32| !(first..first + RESERVED).any(next_pid::is_in_use) && self.lock(first);
        std::iter::repeat_with(any).take(TRIES).find(is_clear).unwrap_or_else(any)
    }

    fn lock(&self, first: i32) -> bool {
        let range = libc::flock {
            l_type: libc::F_WRLCK as i16,
            l_whence: libc::SEEK_SET as i16,
            l_start: first.into(),
            l_len: RESERVED.into(),
            l_pid: 0,
        };
        self.0.as_ref().is_none_or(|file| fcntl(file, FcntlArg::F_OFD_SETLK(&range)).is_ok())
    }
}

/// A quarter of all numbers that home's counter will not reach soon.
fn places(pid_max: i32, last: i32) -> Range<i32> {
    let eighth = pid_max / 8;
    match last / eighth {
        3..=6 => eighth..3 * eighth,
        _ => 4 * eighth..6 * eighth,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_gives_out_an_eighth_of_its_numbers_before_it_reaches_those_of_a_guest() {
        for last in (0..32_768).step_by(97) {
            let places = places(32_768, last);
            assert!(!places.contains(&last) && (places.start - last).rem_euclid(32_768) >= 4096, "{last}");
        }
    }

    #[test]
    fn jobs_get_different_numbers() {
        let shared = tempfile::NamedTempFile::new().expect("a file");
        let jobs: Vec<NewPids> = (0..400).map(|_| NewPids::new(shared.path())).collect();
        let mut firsts: Vec<i32> = jobs.iter().map(|job| job.reserve(1 << 22)).collect();
        firsts.sort_unstable();
        assert!(firsts.windows(2).all(|pair| pair[1] - pair[0] >= RESERVED));
    }
}
