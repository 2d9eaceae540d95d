//! Calls about whole file systems of home's.

use super::errands::{AT_HOME_ONLY, retreat};
use super::{Outcome, SupervisorHooks, descriptors, errno_of, program};
use crate::messages::session::Question;
use linux::path_call::path_at;
use linux::seccomp::Call;
use linux::statx::statx;
use nix::fcntl::AT_FDCWD;
use std::collections::BTreeSet;
use std::ffi::CString;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Home's result for a file system whose folders all have the same description.
pub const IS_UNIFORM: i64 = 1;

/// Has home answer for a file of its own. The kernel here answers for all others, and gives the errors.
///
/// That kernel would say that home's file system is FUSE, and programs treat that as one whose files others change unseen:
/// `tail -F` gives such a file up.
pub fn describe(call: &Call, hooks: &dyn SupervisorHooks) -> Outcome {
    let native = Outcome::NATIVE;
    let Some(place) = place_of(call) else { return native };
    let Ok(reply) = hooks.ask(Question::FileSystem(place)) else { return Outcome::Again };
    if reply.result < 0 {
        return native;
    }
    if let Some(folder) = folder_of(call) {
        let told = (reply.result == IS_UNIFORM).then(|| (reply.bytes.clone(), Instant::now()));
        walker().note(call.tid, folder, told);
    }
    Outcome::Filled { address: call.args[1], bytes: reply.bytes, value: 0 }
}

/// Answers the fstatfs(2) of a walker as home has answered its last one.
pub fn describe_again(call: &Call) -> Option<Outcome> {
    let is_walker = walker().thread == call.tid;
    let folder = is_walker.then(|| folder_of(call))??;
    Some(Outcome::Filled { address: call.args[1], bytes: walker().answer(call.tid, folder)?, value: 0 })
}

/// The inode number of the folder of home's that an fstatfs(2) names.
fn folder_of(call: &Call) -> Option<u64> {
    (call.nr == libc::SYS_fstatfs && descriptors::concerns_home(call)).then_some(())?;
    let link = CString::new(format!("/proc/{}/fd/{}", call.tid, call.args[0] as i32)).ok()?;
    let found = statx(AT_FDCWD, &link, libc::AT_STATX_DONT_SYNC, libc::STATX_INO | libc::STATX_TYPE).ok()?;
    (u32::from(found.stx_mode) & libc::S_IFMT == libc::S_IFDIR).then_some(found.stx_ino)
}

/// A thread that asks about one folder after the other. fts(3) does so for each tree of a command line, to learn the kind of its file
/// system. Each wait would let home's answers that come ahead run dry.
///
/// A program that watches the free room asks about the same folder again, and home answers that.
#[derive(Default)]
struct Walker {
    thread: i32,
    /// The folders, all of one file system.
    folders: BTreeSet<u64>,
    /// Home's last answer, if it holds for all folders there.
    told: Option<(Vec<u8>, Instant)>,
}

fn walker() -> MutexGuard<'static, Walker> {
    static WALKER: LazyLock<Mutex<Walker>> = LazyLock::new(Mutex::default);
    WALKER.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Walker {
    /// The folders for which home is asked in any case, and the most that are remembered.
    const FOLDERS: Range<usize> = 3..4096;
    const LASTS: Duration = Duration::from_secs(1);

    fn goes_on(&self, thread: i32, folder: u64) -> bool {
        let is_beside = |other: &u64| other >> homefs::INODE_BITS == folder >> homefs::INODE_BITS;
        self.thread == thread
            && self.folders.first().is_some_and(is_beside)
            && !self.folders.contains(&folder)
    }

    fn note(&mut self, thread: i32, folder: u64, told: Option<(Vec<u8>, Instant)>) {
        if !self.goes_on(thread, folder) || self.folders.len() >= Self::FOLDERS.end {
            self.folders.clear();
        }
        self.folders.insert(folder);
        (self.thread, self.told) = (thread, told);
    }

    fn answer(&mut self, thread: i32, folder: u64) -> Option<Vec<u8>> {
        let (bytes, _) = self.told.as_ref().filter(|(_, at)| at.elapsed() < Self::LASTS)?;
        (self.goes_on(thread, folder) && Self::FOLDERS.contains(&self.folders.len())).then_some(())?;
        self.folders.insert(folder);
        Some(bytes.clone())
    }
}

/// Whether a call is sure to fail. `sed`, `ls`, `cp` and many more look for the file system of SELinux twice at their start.
pub fn names_nothing(call: &Call) -> bool {
    call.nr == libc::SYS_statfs
        && path_at(call.tid, None, call.args[0])
            .is_some_and(|path| program::is_known_as_missing(call.tid, &path))
}

/// Has home write a file system, or all of them, to its disks.
pub fn flush(call: &Call, guest: BorrowedFd<'_>, hooks: &dyn SupervisorHooks) -> Outcome {
    let handle = match call.nr {
        libc::SYS_sync => None,
        _ => match descriptors::handle_of(guest, call.args[0]) {
            Ok(handle) => Some(handle),
            Err(outcome) => return outcome,
        },
    };
    match hooks.ask(Question::Flush(handle)) {
        Ok(reply) if errno_of(reply.result) != AT_HOME_ONLY => Outcome::of(Ok(reply)),
        _ => retreat(call),
    }
}

/// Home's handle of the file in the arguments of a call.
fn place_of(call: &Call) -> Option<u64> {
    let tid = call.tid;
    if call.nr == libc::SYS_fstatfs {
        return homefs::client::place_of(tid, call.args[0] as i32).ok()?;
    }
    let path = path_at(tid, None, call.args[0])?;
    program::place_of(tid, &path, true).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_further_folders_of_a_walk_get_an_old_answer() {
        let mut walker = Walker::default();
        let mut is_known = |thread, folder, is_uniform: bool| {
            let is_known = walker.answer(thread, folder).is_some();
            if !is_known {
                walker.note(thread, folder, is_uniform.then(|| (Vec::new(), Instant::now())));
            }
            is_known
        };
        let elsewhere = 1 << homefs::INODE_BITS;
        for (thread, last) in [(7, 5), (7, elsewhere), (8, 9)] {
            assert_eq!(
                [1, 2, 3, 4, 5].map(|folder| is_known(7, folder, true)),
                [false, false, false, true, true]
            );
            assert!(!is_known(thread, last, true));
            is_known(0, 0, true);
        }
        assert_eq!([1, 2, 3, 4, 5].map(|folder| is_known(7, folder, false)), [false; 5]);
    }
}
