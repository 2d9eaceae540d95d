//! Opens files that a guest has not asked for yet (`foresight.rs`).

use std::os::fd::AsFd;

use linux::rights::assume_own;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::Call;
use super::devices::Found;
use super::files::{guard, name_to_host, new_handle, put_open_with, stays, still_holds, wanted, witness};
use super::nodes::Node;
use crate::abi::{FMODE_EXEC, WITH_LOANS, fopen};
use crate::foresight::{MEDIUM, SMALL};

/// Opens and reads a small file that the guest has not asked for yet, if any change of it would show. The host's pages of
/// the file are not judged here ([`still_holds`]), as its kernel may never hear of this open. Writes the answer and the
/// contents, and returns the handle.
pub(super) fn open_ahead(call: &mut Call<'_>, node: &Node, found: &Found, flags: u32) -> Option<u64> {
    let is_small = found.st.stx_size <= SMALL as u64;
    is_small.then(|| open_medium_ahead(call, node, found, flags))?
}

/// [`open_ahead`] for a guest that reads larger files too.
pub(super) fn open_medium_ahead(call: &mut Call<'_>, node: &Node, found: &Found, flags: u32) -> Option<u64> {
    let (wanted, size) = (wanted(flags), found.st.stx_size as usize);
    let only_reads = !wanted.intersects(OFlag::O_ACCMODE | OFlag::O_TRUNC) && flags & FMODE_EXEC == 0;
    let may_show = found.device.tells_changes
        || found.device.hides_writes()
        || found.device.tells_writes && found.st.stx_uid == 0;
    if !only_reads || node.kind != libc::S_IFREG || size > MEDIUM || !may_show {
        return None;
    }
    // O_NONBLOCK: somebody may have a lease of the kernel's on the file.
    let open = |flags| call.shared.reopen(node.fd()?, wanted | OFlag::O_NONBLOCK | flags);
    // Only the owner and root may spare the time of last access. A change of rights takes longer than the open.
    let (caller, _) = call.shared.identity.squash(call.header.uid, call.header.gid);
    let file = match found.st.stx_uid == caller {
        true => open(OFlag::O_NOATIME).ok()?,
        false => {
            let file = open(OFlag::empty()).ok()?;
            assume_own();
            fcntl(&file, FcntlArg::F_SETFL(OFlag::O_NOATIME)).ok()?;
            file
        }
    };
    let witness =
        witness(call, node, file.as_fd(), found).filter(|_| !call.shared.is_mapped(file.as_fd()))?;
    // One byte more would show that the file has grown.
    let mut contents = vec![0; size + 1];
    nix::sys::uio::pread(&file, &mut contents, 0).ok().filter(|&got| got == size)?;
    fcntl(&file, FcntlArg::F_SETFL(wanted)).ok()?;
    contents.truncate(size);
    let handle = call
        .shared
        .handles
        .add(Some(call.connection.id), |id| new_handle(id, file, true, wanted, node.device))
        .ok()?;
    guard(call, node, &handle, Some(witness));
    put_open_with(call, &handle, handle.open_flags | stays(call.shared));
    call.thread.reply.bytes(&contents);
    Some(handle.id)
}

/// Opens a file that a guest has just picked, and of which the host has no pages. A small one is read too.
pub(super) fn open_picked(call: &mut Call<'_>, node: &Node, found: &Found, flags: u32) -> Option<u64> {
    let is_large = found.st.stx_size > SMALL as u64 && call.connection.wire.version() >= WITH_LOANS;
    if is_large { open_to_map(call, node, found, flags) } else { open_ahead(call, node, found, flags) }
}

/// Opens a file that a guest is about to map, if any change of it would show. Writes the answer, and returns the handle.
pub(super) fn open_to_map(call: &mut Call<'_>, node: &Node, found: &Found, flags: u32) -> Option<u64> {
    if node.kind != libc::S_IFREG || wanted(flags) != OFlag::O_RDONLY || flags & FMODE_EXEC != 0 {
        return None;
    }
    let file = call.shared.reopen(node.fd().ok()?, OFlag::O_RDONLY | OFlag::O_NONBLOCK).ok()?;
    fcntl(&file, FcntlArg::F_SETFL(OFlag::empty())).ok()?;
    witness(call, node, file.as_fd(), found).filter(|_| !call.shared.is_mapped(file.as_fd()))?;
    let make = |id| new_handle(id, file, true, OFlag::O_RDONLY, node.device);
    let handle = call.shared.handles.add(Some(call.connection.id), make).ok()?;
    let keep = if still_holds(call, node, &handle) { fopen::KEEP_CACHE } else { 0 };
    name_to_host(call, node.id, &handle);
    put_open_with(call, &handle, handle.open_flags | keep | fopen::UNREAD | stays(call.shared));
    Some(handle.id)
}
