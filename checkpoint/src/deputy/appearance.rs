//! Keeps what `ps`, `pkill` and their like see of a deputy in step with its guest.

use super::Deputy;
use crate::image::ProcessImage;
use crate::inspect::tree;
use crate::patches::stub;
use crate::tracee::TraceeError;
use linux::namespaces::inner_id;
use serde::{Deserialize, Serialize};
use std::os::unix::fs::FileExt;

/// `TASK_COMM_LEN`.
const NAME: usize = 16;
/// Longest command line that a deputy shows, bytes.
const LONGEST: u64 = 64 << 10;

/// A process as others see it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Appearance {
    /// `/proc/PID/comm`, without its line feed.
    pub name: Vec<u8>,
    /// `/proc/PID/cmdline`.
    pub command: Vec<u8>,
    /// The process group.
    pub pgid: i32,
    /// The session.
    pub sid: i32,
}

impl Deputy {
    /// Takes on the appearance of a guest that runs another program. The command line replaces the old one and the
    /// environment, which `image` tells the place of, and is cut to their length.
    pub fn appear_as(&mut self, guest: &Appearance, image: &ProcessImage) -> Result<(), TraceeError> {
        let at = self.stub + stub::SCRATCH;
        let mut scratch = guest.name.clone();
        scratch.resize(NAME, 0);
        let mut calls = Vec::new();
        if guest.sid == self.inner_pid {
            calls.push((libc::SYS_setsid, [0; 6]));
        } else if guest.pgid > 0 {
            calls.push((libc::SYS_setpgid, [0, guest.pgid as u64, 0, 0, 0, 0]));
        }
        let mut layout = image.mm.layout;
        let [.., arg_start, arg_end, env_start, env_end] = &mut layout;
        let length = env_end.saturating_sub(*arg_start).min(guest.command.len() as u64).min(LONGEST);
        if let Some((_, words)) = guest.command[..length as usize].split_last()
            && !self.stopped
            && self.mem.write_all_at(&[words, b"\0"].concat(), *arg_start).is_ok()
        {
            (*arg_end, *env_start) = (*arg_start + length, *env_end);
            // `struct prctl_mm_map`: the layout, no auxiliary vector, no program.
            scratch.extend(layout.iter().chain(&[0, u64::MAX << 32]).flat_map(|word| word.to_le_bytes()));
            let (map, size) = (at + NAME as u64, (scratch.len() - NAME) as u64);
            calls.push((
                libc::SYS_prctl,
                [libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, map, size, 0, 0],
            ));
        }
        // Last, since the daemon reads the command line again when the name has changed.
        calls.push((libc::SYS_prctl, [libc::PR_SET_NAME as u64, at, 0, 0, 0, 0]));
        self.make_calls(calls, &scratch)
    }

    /// Waits for the children that have ended since `image` was read. A long build would otherwise leave thousands of
    /// zombies. The home-coming makes those anew that the guest has not waited for ([`super::children::leave_zombies`]).
    /// That is impossible while a group or session has the number, so those for which `is_leader` holds stay.
    pub fn reap(&mut self, image: &ProcessImage, is_leader: impl Fn(i32) -> bool) -> Result<(), TraceeError> {
        let ended =
            tree::children(self.pid).into_iter().filter(|&child| !tree::lives(child) && !is_leader(child));
        let is_new = |&child: &i32| image.zombies.iter().all(|zombie| zombie.pid != child);
        let wait =
            |child: i32| (libc::SYS_wait4, [child as u64, 0, (libc::WNOHANG | libc::__WALL) as u64, 0, 0, 0]);
        self.make_calls(ended.filter_map(inner_id).filter(is_new).map(wait).collect(), &[])
    }
}
