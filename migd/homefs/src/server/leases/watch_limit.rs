//! The watches that a job may have. The node's other programs must not go short of them.

use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::OnceLock;

use linux::as_user::UserIds;
use linux::inotify;
use nix::errno::Errno;

/// Most watches of a job. The tables of a host have room for the answers about so many files.
const MOST: usize = 56 << 10;
/// The part of the limit that every job may take, and that which a job with a large tree may take.
const USUAL_PART: usize = 16;
const LARGE_PART: usize = 4;
/// Jobs of a node that may have the large part at the same time.
const LARGE_JOBS: usize = 2;
/// The first of a range of user ids that no account has (systemd's UIDS-GIDS.md). There is room for each PID behind it.
const UNUSED_IDS: u32 = 0x7000_0000;

/// Makes an instance of inotify(7) for this job.
///
/// The kernel allows a user 128 instances, and 32 jobs would take all of root's: then not even systemd gets one. So the instance
/// is made under an id of the job's own, where the user namespace has that id.
pub fn new_inotify() -> Result<OwnedFd, Errno> {
    let id = UNUSED_IDS + std::process::id();
    UserIds { uid: id, gid: id }.act(|| inotify::make(true)).unwrap_or_else(|_| inotify::make(true))
}

#[derive(Default)]
pub struct WatchLimit {
    /// The permit for a large part.
    large: Option<UnixDatagram>,
}

impl WatchLimit {
    /// Most watches at present.
    pub fn most(&self) -> usize {
        static OF_USER: OnceLock<Option<usize>> = OnceLock::new();
        let part = if self.large.is_some() { LARGE_PART } else { USUAL_PART };
        OF_USER
            .get_or_init(|| limit("inotify/max_user_watches"))
            .map_or(MOST, |limit: usize| MOST.min(limit / part))
    }

    /// Takes a large part, if one is free and would help.
    pub fn raise(&mut self) {
        if self.large.is_none() && self.most() < MOST {
            self.large = (0..LARGE_JOBS).find_map(permit);
        }
    }
}

/// Takes the permit with this number. The kernel frees its name when this process ends.
fn permit(number: usize) -> Option<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("migd-watches-{number}")).ok()?).ok()
}

fn limit(name: &str) -> Option<usize> {
    std::fs::read_to_string(format!("/proc/sys/fs/{name}")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_at_its_limit_of_instances_leaves_root_its_own() {
        let may_open = crate::allow_descriptors().expect("a limit") as usize;
        let most = limit("inotify/max_user_instances").filter(|&most| most <= 1024.min(may_open / 2));
        let (Some(most), Ok(())) = (most, UserIds { uid: UNUSED_IDS, gid: UNUSED_IDS }.act(|| ())) else {
            return skips::skip_this("needs root, and a usual limit of inotify instances");
        };
        let all: Vec<_> = (0..=most).map(|_| new_inotify()).collect();
        assert!(all[0].is_ok() && all[most].is_err());
        inotify::make(true).expect("an instance for root");
    }

    #[test]
    fn few_jobs_have_the_large_part_at_a_time() {
        let raised = || {
            let mut limit = WatchLimit::default();
            limit.raise();
            limit
        };
        let usual = WatchLimit::default().most();
        if usual == MOST {
            return skips::skip_this("every job has all watches that it can use");
        }
        let jobs: Vec<WatchLimit> = (0..=LARGE_JOBS).map(|_| raised()).collect();
        assert!(jobs[0].most() > usual && jobs[LARGE_JOBS].most() == usual);
        drop(jobs);
        assert!(raised().most() > usual);
    }
}
