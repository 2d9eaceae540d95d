//! The job's terminal at home.

use super::messages::Question;
use super::requests;
use crate::error::MoveError;
use crate::job::{Job, Place};
use crate::preflight::Inventories;
use crate::resources::interface::{Answered, Asked, HomeSide};
use anyhow::Result;
use api::Blocker;
use checkpoint::image::{FilesImage, ProcessImage};
use homefs::HomeView;
use nix::errno::Errno;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use wire::session::{IN_BACKGROUND, NO_DEPUTY, Reply};

/// The controlling terminal of a job.
#[derive(Default)]
pub struct AtHome {
    /// Its handle, which is open on the host.
    pub handle: Option<u64>,
}

impl HomeSide for AtHome {
    fn prepare(&mut self, job: &Job, found: &Inventories) -> Result<(), MoveError> {
        refuse_masters(job, found.iter().map(|(pid, one)| (*pid, &one.files)))
    }

    fn leave(&mut self, job: &Job, images: &mut [ProcessImage]) -> Result<(), MoveError> {
        refuse_masters(job, images.iter().map(|image| (image.pid, &image.files)))
    }

    fn answer(&mut self, job: &mut Job, asked: &Asked<'_>) -> Option<Answered> {
        Some(reply(job, asked, asked.question.open()?).map(Some))
    }
}

/// Keeps a job with checkpoints at home while it has the master of a session's terminal: it could not start again with that.
fn refuse_masters<'a>(
    job: &Job,
    mut tables: impl Iterator<Item = (i32, &'a FilesImage)>,
) -> Result<(), MoveError> {
    let has_session =
        |pid, fd| linux::fd::copy_of(pid, fd).is_ok_and(|master| linux::pty::session(master.as_fd()).0 > 0);
    let has_such = |(pid, table): (i32, &FilesImage)| {
        table.numbered().any(|(fd, file)| file.is_master() && has_session(pid, fd))
    };
    if job.has_checkpoints() && tables.any(has_such) {
        let what = "the master side of a pseudo-terminal with a session, which a job with checkpoints cannot use away";
        return Err(MoveError::Blocked(vec![Blocker { kind: "fd".into(), what: what.into() }]));
    }
    Ok(())
}

fn reply(job: &mut Job, asked: &Asked<'_>, question: Question) -> Result<Reply, Errno> {
    let Place::Away(away) = &mut job.place else { return Err(Errno::EINTR) };
    match question {
        Question::Ioctl { handle, request, value, bytes, caller } => {
            Ok(requests::answer(asked.file(handle)?.as_fd(), (asked.pid, caller), request, value, &bytes))
        }
        Question::Foreground { owner, handle, group, request, caller } => {
            let file = asked.file(handle)?;
            // Any deputy of the terminal's session can make the call.
            let maker = away.outer_pid(owner).filter(|_| caller.is_none()).unwrap_or(asked.pid);
            if !requests::may_set_foreground(file.as_fd(), (maker, caller), request)? {
                return Ok(Reply::number(IN_BACKGROUND));
            }
            // Only a deputy passes the terminal's signals on.
            if caller.is_some_and(|(own, _)| own == group) && away.member(owner).is_none() {
                return Err(NO_DEPUTY);
            }
            away.found_group(group);
            let reply = away.have_done(away.numbers.inner(maker).ok_or(NO_DEPUTY)?, |deputy| {
                deputy.set_foreground(group)
            });
            job.witnesses.look_again();
            job.witnesses.complete(away);
            reply
        }
    }
}

/// The controlling terminal of the process, if it has one: its path, and the handle of a file that is
/// opened here and stands for `/dev/tty` on the host.
pub fn open_terminal(job: &Job, view: &HomeView) -> Option<(Vec<u8>, u64)> {
    let path = linux::pty::controlling(job.first_pid())?;
    let flags = libc::O_NOCTTY | libc::O_CLOEXEC;
    let file = fs::OpenOptions::new().read(true).write(true).custom_flags(flags).open(&path).ok()?;
    let handle = view.add_handle(OwnedFd::from(file), homefs::HandleKind::Stream).ok()?;
    Some((path.into_bytes(), handle))
}
