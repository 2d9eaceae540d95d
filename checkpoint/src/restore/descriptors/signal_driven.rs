//! Signal-driven sockets and pipes (`O_ASYNC`, `F_SETOWN`) of processes that move between nodes.
//!
//! The processes make the calls themselves, with their own credentials: the kernel sends a signal only if the caller of `F_SETOWN`
//! could have sent it (`sigio_perm`, fs/fcntl.c).

use crate::image::{OpenFile, ProcessImage};
use crate::inspect::owners::{OWNER_PGRP, goes_along};
use crate::tracee::{Call, Tracee, TraceeError};
use linux::file_owner::{F_SETOWN_EX, F_SETSIG};

/// Gives the files that were made anew their owners, and has them send signals again.
///
/// The first process that has a file does so. Its owner does so again, as the owner's descriptor is the one that a signal names.
pub(crate) fn arm(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    let is_set = |file: &OpenFile| file.is_signal_driven() || file.owner != (0, 0, 0);
    let files: Vec<_> = image.files.numbered().filter(|(_, file)| goes_along(file) && is_set(file)).collect();
    let control =
        |fd: i32, command: i32, argument: i32| [fd as u64, command as u64, argument as u64, 0, 0, 0];
    let ask = |&(fd, _): &(i32, _)| Call::may("F_GETOWN", libc::SYS_fcntl, control(fd, libc::F_GETOWN, 0));
    let owners = tracee.must_all(0, &files.iter().map(ask).collect::<Vec<_>>())?;
    let mut calls = Vec::new();
    for ((fd, file), present) in files.into_iter().zip(owners) {
        let (kind, id, signal) = file.owner;
        let is_owner =
            kind != OWNER_PGRP && (id == image.pid || image.threads.iter().any(|thread| thread.tid == id));
        if present.value != 0 && !is_owner {
            continue;
        }
        calls.push(Call::must("F_SETSIG", libc::SYS_fcntl, control(fd, F_SETSIG, signal)));
        // This fails for an owner that has ended, and for a thread of a later process, which will set itself.
        let owner = [kind.to_le_bytes(), id.to_le_bytes()].concat();
        calls.push(Call::may("F_SETOWN_EX", libc::SYS_fcntl, control(fd, F_SETOWN_EX, 0)).input(2, &owner));
        if file.is_signal_driven() {
            calls.extend(is_owner.then(|| switch(Call::must, fd, false)));
            calls.push(switch(Call::must, fd, true));
        }
    }
    tracee.must_all(0, &calls).map(drop)
}

/// Silences the files that a deputy still has of its guest's. The close of one end would send the owner of the other a signal.
pub(crate) fn disarm(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    let armed = image.files.numbered().filter(|(_, file)| goes_along(file) && file.is_signal_driven());
    let calls: Vec<Call> = armed.map(|(fd, _)| switch(Call::may, fd, false)).collect();
    if calls.is_empty() { Ok(()) } else { tracee.batch(0, &calls).map(drop) }
}

fn switch(call: fn(&'static str, libc::c_long, [u64; 6]) -> Call, fd: i32, is_on: bool) -> Call {
    call("FIOASYNC", libc::SYS_ioctl, [fd as u64, libc::FIOASYNC, 0, 0, 0, 0])
        .input(2, &i32::from(is_on).to_le_bytes())
}
