//! Tells a host on which descriptors lseek(2) concerns processes at home.
//!
//! The guests' filter is made before their files are known, and each call that it reports costs time. So this looks only at the
//! usual way to share a position: a file that a process has inherited, and that its parent still has.

use super::Home;
use super::peer::Host;
use crate::messages::session::ToHost;
use crate::preflight;
use linux::{file_identity, kcmp, proc};
use std::path::Path;

/// The most descriptors of a process that are looked at.
const MOST: usize = 256;

impl Home {
    /// Tells the target of a move these descriptors, if there are any.
    pub(super) fn announce_positions(&self, target: &Host) {
        let fds = inherited_files(self.args.pid);
        if !fds.is_empty() {
            // If the host is lost, its link tells that.
            let _ = target.tell(&ToHost::SharesPositions(fds));
        }
    }
}

fn inherited_files(pid: i32) -> Vec<u32> {
    let Some(parent) = preflight::parent(pid) else { return Vec::new() };
    let theirs = std::cell::LazyCell::new(|| proc::fds(parent));
    let is_regular = |fd: &i32| {
        file_identity::of(Path::new(&format!("/proc/{pid}/fd/{fd}")))
            .is_ok_and(|it| it.mode & libc::S_IFMT == libc::S_IFREG)
    };
    let is_inherited = |&fd: &i32| {
        let is_at = |&other: &i32| kcmp::same_file(pid, fd, parent, other) == Ok(true);
        is_at(&fd) || fd <= libc::STDERR_FILENO && theirs.iter().take(MOST).any(is_at)
    };
    proc::fds(pid)
        .into_iter()
        .take(MOST)
        .filter(is_regular)
        .filter(is_inherited)
        .map(|fd| fd as u32)
        .collect()
}
