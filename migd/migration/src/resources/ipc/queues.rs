//! Makes the calls of guests on POSIX message queues ([`QueueRequest`]).

use super::messages::QueueRequest;
use crate::error::MoveError;
use crate::job::Job;
use api::Blocker;
use checkpoint::image::{OpenFile, ProcessImage};
use homefs::{HandleKind, HomeView};
use linux::message_queue;
use linux::rights::Rights;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use std::ffi::CString;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use wire::session::{AT_HOME_ONLY, Reply};

/// Refuses the move of a job that has both checkpoints and an open queue.
pub fn check_queues(job: &Job, images: &[ProcessImage]) -> Result<(), MoveError> {
    let has_queue = images.iter().flat_map(|image| &image.files.files).any(OpenFile::is_queue);
    if !has_queue || !job.has_checkpoints() {
        return Ok(());
    }
    let what = "a POSIX message queue, which a job with checkpoints cannot use away".into();
    Err(MoveError::Blocked(vec![Blocker { kind: "fd".into(), what }]))
}

/// Carries out a request with the rights of `caller`, and the limit of `deputy`.
pub fn call_queue(job: &Job, deputy: i32, caller: &Rights, request: QueueRequest) -> Result<Reply, Errno> {
    if job.has_checkpoints() {
        return Err(AT_HOME_ONLY);
    }
    // The kernel judges a new queue by the limit of the process that makes it.
    let limit_of = |pid| linux::proc::limits::of(pid, libc::RLIMIT_MSGQUEUE);
    if matches!(request, QueueRequest::Open { flags, .. } if flags & libc::O_CREAT != 0)
        && limit_of(deputy) != limit_of(std::process::id() as i32)
    {
        return Err(AT_HOME_ONLY);
    }
    let view = job.view.as_deref().ok_or(Errno::EBADF)?;
    caller.act(|| carry_out(view, request)).map_err(|_| AT_HOME_ONLY)?
}

/// Runs in a thread of its own.
fn carry_out(view: &HomeView, request: QueueRequest) -> Result<Reply, Errno> {
    let file = |handle| view.handle_file(handle).ok_or(Errno::EBADF);
    let ended = |name| CString::new(name).map_err(|_| Errno::EINVAL);
    let bytes = match request {
        QueueRequest::Open { name, flags, mode, attributes } => {
            unshare(CloneFlags::CLONE_FS)?;
            umask(Mode::empty());
            let queue = message_queue::open(&ended(name)?, flags, mode, attributes.as_ref())?;
            let handle = view.add_handle(queue, HandleKind::Stream).map_err(|_| Errno::ENFILE)?;
            view.handle_path(handle).into_os_string().into_vec()
        }
        QueueRequest::Unlink(name) => message_queue::unlink(&ended(name)?).map(|()| Vec::new())?,
        QueueRequest::Send(handle, text, priority) => {
            message_queue::send(file(handle)?.as_fd(), &text, priority).map(|()| Vec::new())?
        }
        QueueRequest::Receive(handle, room) => {
            return match message_queue::receive(
                file(handle)?.as_fd(),
                room.min(QueueRequest::LONGEST) as usize,
            ) {
                Err(Errno::EMSGSIZE) if room > QueueRequest::LONGEST => Err(AT_HOME_ONLY),
                taken => taken.map(|(bytes, priority)| Reply { result: priority.into(), bytes }),
            };
        }
        QueueRequest::Attributes(handle) => {
            message_queue::attributes(file(handle)?.as_fd())?.map(i64::to_le_bytes).concat()
        }
    };
    Ok(Reply { result: 0, bytes })
}
