//! The open files of a job at home.

pub mod carry;
pub mod descriptors;
pub mod directories;
mod file_system;
pub mod mapped;
mod shared;
mod watches;

pub use shared::{AtHome, held_by_others, shared_among};

use super::messages::Question;
use crate::error::MoveError;
use crate::job::host_link::HostLink;
use crate::job::{Job, Place};
use crate::preflight::Inventories;
use crate::resources::interface::{Answered, Asked, HomeSide};
use anyhow::Result;
use checkpoint::image::ProcessImage;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use std::os::fd::AsFd;
use wire::session::Reply;

impl HomeSide for AtHome {
    fn prepare(&mut self, job: &Job, _: &Inventories) -> Result<(), MoveError> {
        *self = AtHome::of(job.top.pid);
        Ok(())
    }

    fn announce(&self, target: &HostLink) {
        target.notify(self.notice());
    }

    fn seal(&mut self, _: &Job, target: &HostLink, _: &[ProcessImage]) -> Result<(), MoveError> {
        self.announce(target);
        Ok(())
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        Some(reply(job, asked, asked.question.open()?))
    }

    fn closed(&mut self, job: &mut Job, handle: u64) {
        close_in_deputies(job, handle);
    }
}

fn reply(job: &Job, asked: &Asked<'_>, question: Question) -> Answered {
    Ok(Some(match question {
        Question::FileSystem(handle) => return file_system::describe(asked, handle),
        Question::Flush(handle) => return file_system::flush(asked, handle),
        Question::Watch { request, person } => {
            watches::answer(asked.view, &request, &job.users.rights(person)?)?
        }
        Question::Seek(seek) => {
            Reply::number(asked.view.seek(seek.handle, seek.position, seek.offset, seek.whence)?)
        }
        Question::Flags { handle, mask, values } => {
            shared::share_flags(asked.file(handle)?.as_fd(), mask, values)?
        }
        Question::PipeSize { handle, wanted, person } => {
            let file = asked.file(handle)?;
            let ask = || fcntl(&file, wanted.map_or(FcntlArg::F_GETPIPE_SZ, FcntlArg::F_SETPIPE_SZ));
            Reply::number(job.users.rights(person)?.act(ask).map_err(|_| Errno::ENOMEM)??)
        }
    }))
}

/// Closes the deputies' descriptors of a file that the guests have closed for good.
pub fn close_in_deputies(job: &mut Job, handle: u64) {
    let Place::Away(away) = &mut job.place else { return };

    for member in &mut away.members {
        let fds: Vec<i32> =
            member.carried.fds.iter().filter(|&(_, &of)| of == handle).map(|(&fd, _)| fd).collect();
        for fd in &fds {
            member.carried.fds.remove(fd);
            member.carried.locked.remove(fd);
        }
        if !fds.is_empty()
            && let Err(error) = member.deputy.close_fds(&fds)
            && checkpoint::tracee::goes_on(member.deputy.pid())
        {
            tracing::warn!(%error, "a deputy's descriptors could not be closed");
        }
    }
}
