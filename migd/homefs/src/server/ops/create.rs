//! Files that are made as they are opened.

use super::files::{is_kept_at_home, wanted};
use crate::proto::Outcome;
use crate::proto::fuse::{Answer, CreateIn, Request};
use crate::server::call::Call;
use crate::server::handles::{Handle, Kind, Position};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl, openat};
use nix::sys::stat::Mode;
use std::os::fd::AsFd;

/// Makes a CREATE or a TMPFILE.
pub fn create(call: &mut Call<'_>, request: Request<'_>) -> Answer<Outcome> {
    let (folder, CreateIn { flags, mode, umask, .. }) = (call.node()?, request.arguments()?);
    if is_kept_at_home(call, &folder)? {
        return Ok(Outcome::InMemory);
    }
    let (wanted, mode) = (wanted(flags), Mode::from_bits_truncate(mode & 0o7777));
    let flags = wanted | OFlag::from_bits_truncate(flags as i32) & OFlag::O_EXCL | OFlag::O_CLOEXEC;
    // Capabilities over the folder must not open a file that somebody has just put there.
    let must_be_new = call.assume_over(&[&folder])? && !flags.contains(OFlag::O_EXCL);
    call.thread.umask(umask);
    let opened = match request.names()?.first() {
        Some(&(_, name)) => {
            let flags = flags | OFlag::O_CREAT | OFlag::O_NOFOLLOW | OFlag::O_NOCTTY | OFlag::O_NONBLOCK;
            let flags = if must_be_new { flags | OFlag::O_EXCL } else { flags };
            openat(folder.fd()?, name, flags, mode)
        }
        None => openat(folder.fd()?, ".", flags | OFlag::O_TMPFILE, mode),
    };
    // Somebody may just have made a link or a FIFO of this name, or a file with an fcntl(2) lease. After ESTALE the kernel looks it up again.
    let is_other = |errno| {
        matches!(errno, Errno::ELOOP | Errno::ENXIO | Errno::EWOULDBLOCK)
            || must_be_new && errno == Errno::EEXIST
    };
    let file = opened.map_err(|errno| if is_other(errno) { Errno::ESTALE } else { errno })?;
    let found = call.shared.devices.find(file.as_fd())?;
    if found.kind() != libc::S_IFREG {
        return Err(Errno::ESTALE);
    }
    fcntl(&file, FcntlArg::F_SETFL(wanted & (OFlag::O_APPEND | OFlag::O_NOATIME | OFlag::O_NONBLOCK)))?;
    let entry = call.enter_file(&file)?;
    let make = |id| Handle::new(id, file, Kind::Regular(Position::Given), Some(found.device));
    Ok(Outcome::Created(entry, call.shared.handles.add(Some(call.connection.id), make)?.opened()))
}
