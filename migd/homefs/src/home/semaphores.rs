//! Makes the accesses of guests to POSIX semaphores that have stayed here.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use linux::semaphore::Semaphore;
use nix::errno::Errno;
use nix::fcntl::OFlag;

use super::attributes::put_statx;
use super::devices::{Found, Shown, put_attr};
use super::handles::{Handle, Kind};
use super::{Call, Done, HomeView, files, names, streams};
use crate::abi::{Answer, Reader, fopen, op};
use crate::semaphore::{Access, Action, PREFIX, node_of};

/// Time that a guest has to take a semaphore for which it was woken.
const TAKEN_WITHIN: Duration = Duration::from_millis(20);

impl HomeView {
    /// Hands over a semaphore that is open for reading and writing, and gives the path by which a host maps it.
    pub fn add_semaphore(&self, file: OwnedFd) -> io::Result<PathBuf> {
        // The mark must end with the handle, whose own open file goes to a process that comes home.
        let kind = Kind::Semaphore(Semaphore::map(self.shared.reopen(&file, OFlag::O_RDWR)?)?);
        let handle = self.shared.handles.add(None, |id| {
            let mut handle = files::new_handle(id, file, true, OFlag::O_RDWR, None);
            (handle.kind, handle.open_flags) = (kind, fopen::NOFLUSH);
            handle
        })?;
        Ok(PathBuf::from("/").join(&self.shared.token_name).join(format!("{PREFIX}{}", handle.id)))
    }

    /// Whether guests have semaphores that have stayed here.
    pub fn has_semaphores(&self) -> bool {
        self.shared.handles.any(|handle| semaphore_of(handle).is_ok())
    }
}

fn semaphore_of(handle: &Handle) -> Answer<&Semaphore> {
    match &handle.kind {
        Kind::Semaphore(semaphore) => Ok(semaphore),
        _ => Err(Errno::EBADF),
    }
}

fn attributes(call: &Call<'_>, handle: &Handle) -> Answer<Found> {
    let mut found = call.shared.devices.find(handle.file.as_fd())?;
    // A host would take a file without a name along.
    found.st.stx_nlink = 1;
    Ok(found)
}

/// Writes the entry of a semaphore.
pub(super) fn put_entry(call: &mut Call<'_>, handle: &Handle) -> Answer<()> {
    let found = attributes(call, handle)?;
    names::put_entry(&mut call.thread.reply, node_of(handle.id), &found);
    Ok(())
}

/// Answers a request about the semaphore with this handle.
pub(super) fn answer(call: &mut Call<'_>, id: u64, body: Reader<'_>) -> Answer<Done> {
    let handle = call.shared.handles.get(id)?;
    let semaphore = semaphore_of(&handle)?;
    match call.header.opcode {
        op::OPEN => files::put_open(call, &*call.shared.handles.open(call.connection.id, id)?),
        op::RELEASE => call.shared.close(call.connection, id),
        opcode @ (op::GETATTR | op::STATX) => {
            let found = attributes(call, &handle)?;
            let out = &mut call.thread.reply;
            out.bytes(&[0; 16]); // time-outs
            if opcode == op::STATX {
                out.bytes(&[0; 16]); // spare
                put_statx(out, &found, false);
            } else {
                put_attr(out, &found, Shown::Plain);
            }
            if crate::home_stat::is_asked(opcode, body.0) {
                found.home_stat().put(out);
            }
        }
        op::SEMAPHORE => {
            let access = Access::read(body)?;
            let result = match access.action {
                Action::Wait(value) => {
                    return streams::go_on(call, move |call| wait(call, handle, access, value));
                }
                Action::Wake(count) => semaphore.wake(access.offset, count)?,
                _ => access.apply(semaphore.word(access.offset)?),
            };
            call.thread.reply.u64(result);
        }
        _ => return Err(Errno::EOPNOTSUPP),
    }
    Ok(Done::Reply)
}

/// Whether the bytes for which a guest waits have another value by now.
fn is_free(handle: &Handle, access: Access, value: u32) -> Answer<bool> {
    Ok(access.apply(semaphore_of(handle)?.word(access.offset)?) != u64::from(value))
}

/// Sleeps in a guest's place, in one queue with the processes at home.
fn wait(call: &mut Call<'_>, handle: Arc<Handle>, access: Access, value: u32) -> Answer<()> {
    loop {
        if call.wait.as_ref().is_some_and(|wait| wait.is_cancelled()) {
            return Err(if is_free(&handle, access, value)? { Errno::EAGAIN } else { Errno::EINTR });
        }
        match semaphore_of(&handle)?.wait(access.offset, value) {
            Err(Errno::EINTR) => {}
            woken => break call.thread.reply.u64(woken?),
        }
    }
    // The guest may have given up its wait just now. Then the wake-up belongs to the next sleeper.
    let pass_on = move || {
        std::thread::sleep(TAKEN_WITHIN);
        if is_free(&handle, access, value)? { semaphore_of(&handle)?.wake(access.offset, 1) } else { Ok(0) }
    };
    if let Err(work) = call.shared.waiters.run(Box::new(move |_| _ = pass_on())) {
        work(call.thread);
    }
    Ok(())
}
