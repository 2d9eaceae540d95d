//! Makes the accesses of guests to POSIX semaphores that have stayed here.

use crate::proto::fuse::{Answer, op};
use crate::proto::semaphore::{Access, Action};
use crate::proto::{Outcome, Purpose, Stat};
use crate::server::call::{Call, Done};
use crate::server::handles::{Handle, Kind};
use crate::server::streams::go_on;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use linux::semaphore::Semaphore;
use nix::errno::Errno;

/// Time that a guest has to take a semaphore for which it was woken.
const TAKEN_WITHIN: Duration = Duration::from_millis(20);

fn semaphore_of(handle: &Handle) -> Answer<&Semaphore> {
    match &handle.kind {
        Kind::Semaphore(semaphore) => Ok(semaphore),
        _ => Err(Errno::EBADF),
    }
}

/// The attributes of a semaphore. It has a name, as a host would take a file without one along.
pub fn stat(call: &Call<'_>, handle: &Handle) -> Answer<Stat> {
    Ok(Stat { links: 1, ..call.shared.devices.find(handle.file.as_fd())?.stat() })
}

/// Answers a request about the semaphore with this handle.
pub fn answer(call: &mut Call<'_>, id: u64) -> Answer<Done> {
    let handle = call.shared.handles.get(id)?;
    let semaphore = semaphore_of(&handle)?;
    Ok(Done::Now(match (call.header.opcode, &call.hints.purpose) {
        (op::OPEN, _) => Outcome::Opened(call.shared.handles.open(call.connection.id, id)?.opened()),
        (op::GETATTR | op::STATX, _) => Outcome::Stat { stat: stat(call, &handle)?, version: None },
        (op::READ, &Purpose::Semaphore(access)) if access.is_aligned() => {
            let result = match access.action {
                Action::Wait(value) => {
                    return go_on(call, move |call| {
                        wait(call, handle, access, value).map(|()| Outcome::Bytes)
                    });
                }
                Action::Wake(count) => semaphore.wake(access.offset, count)?,
                _ => access.apply(semaphore.word(access.offset)?),
            };
            call.thread.payload.put(&result);
            Outcome::Bytes
        }
        _ => return Err(Errno::EOPNOTSUPP),
    }))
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
            woken => break call.thread.payload.put(&woken?),
        }
    }
    // The guest may have given up its wait just now. Then the wake-up belongs to the next sleeper.
    let pass_on = move || {
        std::thread::sleep(TAKEN_WITHIN);
        if is_free(&handle, access, value)? { semaphore_of(&handle)?.wake(access.offset, 1) } else { Ok(0) }
    };
    if let Err(work) = call.shared.streams.waiters.run(Box::new(move |_| _ = pass_on())) {
        work(call.thread);
    }
    Ok(())
}
