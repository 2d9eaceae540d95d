//! A process that saves itself: `migckpt dump` is one of the descendants that it is to save.
//!
//! The command is left out. In the image it is a child that has just ended with status 0, as it is about to do.

use crate::image::{FileKind, OpenFile, ProcessImage, ZombieImage};
use crate::inspect::{Blocker, tree};
use nix::sys::stat::fstat;
use nix::unistd::{getpgrp, getppid, getsid, getuid};

/// This command as its parent's child.
pub struct Caller {
    parent: i32,
    ended: ZombieImage,
}

impl Caller {
    /// `None`: this command does not descend from the process. Otherwise no later look at the family finds it.
    pub fn below(pid: i32) -> Option<Caller> {
        let (own, parent) = (std::process::id() as i32, getppid().as_raw());
        tree::descendants(pid).contains(&own).then_some(())?;
        let (thread, _) = tree::children_of_threads(parent).into_iter().find(|&(_, child)| child == own)?;
        tree::leave_out(own);
        let (pgid, sid) = (getpgrp().as_raw(), getsid(None).ok()?.as_raw());
        let ended =
            ZombieImage { pid: own, pgid, sid, status: 0, exit_signal: libc::SIGCHLD, parent_tid: thread };
        Some(Caller { parent, ended })
    }

    /// Puts the end of this command into the images.
    pub fn end_in(&self, images: &mut [ProcessImage]) -> Result<(), Blocker> {
        let outputs =
            [fstat(std::io::stdout()), fstat(std::io::stderr())].map(|found| found.ok().map(|it| it.st_ino));
        let reads_us = |file: &OpenFile| {
            matches!(file.kind, FileKind::Pipe { .. })
                && file.flags as i32 & libc::O_ACCMODE == libc::O_RDONLY
                && outputs.contains(&Some(file.stat.1))
        };
        if images.iter().flat_map(|image| &image.files.files).any(reads_us) {
            let what = "it reads the output of this command through a pipe; send that to a file".into();
            return Err(Blocker { kind: "fd", what });
        }
        let Some(parent) = images.iter_mut().find(|image| image.pid == self.parent) else { return Ok(()) };
        let number = libc::SIGCHLD.to_ne_bytes();
        if parent.signals.actions[libc::SIGCHLD as usize - 1][0] == libc::SIG_IGN as u64 {
            return Ok(());
        }
        parent.zombies.push(self.ended);
        if !parent.signals.pending.iter().any(|info| info.starts_with(&number)) {
            // siginfo_t: number, errno, code, padding, PID, user, status.
            let words = [libc::SIGCHLD, 0, libc::CLD_EXITED, 0, self.ended.pid, getuid().as_raw() as i32];
            let mut info: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
            info.resize(size_of::<libc::siginfo_t>(), 0);
            parent.signals.pending.push(info);
        }
        Ok(())
    }
}
