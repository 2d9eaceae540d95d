//! Files and folders that a guest takes for open already (`host/early_opens.rs`).

use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Mutex, PoisonError};

use linux::rights::with_capabilities;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::fstat;

use super::nodes::Node;
use super::{Call, Done, directories, files};
use crate::abi::{Answer, NOTIFY_HANDLES, OWNED, Reader, Reply, WITH_EARLY_OPENS};

/// Numbers that a host gets at once. It gets new ones when it has used half.
const AT_ONCE: u64 = 128;

/// The count of numbers for handles that a host has left.
#[derive(Default)]
pub struct Numbers(Mutex<u64>);

/// Notes an open, and keeps the host supplied with numbers as long as home has descriptors to spare.
pub(super) fn supply(call: &Call<'_>) {
    if call.connection.wire.version() < WITH_EARLY_OPENS {
        return;
    }
    let mut left = call.connection.numbers.0.lock().unwrap_or_else(PoisonError::into_inner);
    *left = left.saturating_sub(call.header.is_ahead().into());
    *left = match call.shared.has_descriptors() {
        true if *left <= AT_ONCE / 2 => AT_ONCE,
        false if *left > 0 => 0,
        _ => return,
    };
    let (first, mut notice) = (call.shared.handles.reserve(*left), Reply::empty());
    notice.u64(first);
    notice.u64(first + *left);
    call.connection.send_by(|wire| wire.send_soon(notice.finish_notification(NOTIFY_HANDLES)));
}

pub(super) fn file(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let (flags, _, id) = (files::wanted(r.u32()?), r.u32()?, r.u64()?);
    if node.kind != libc::S_IFREG {
        return Err(Errno::EINVAL);
    }
    let (file, opened) = open(call, &node, flags)?;
    node.seen.forget();
    let handle = files::new_handle(id, file, true, flags, node.device);
    if opened.is_ok() && super::early_changes::may_change_ahead(call, node.device, &handle, flags) {
        call.brings.marks |= OWNED;
    }
    call.shared.handles.add_reserved(call.connection.id, handle).and(opened)
}

pub(super) fn folder(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<Done> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let (flags, _, id) = (directories::wanted(r.u32()?), r.u32()?, r.u64()?);
    let (file, _) = open(call, &node, flags)?;
    call.shared.handles.add_reserved(call.connection.id, directories::new_handle(id, file))?;
    call.shared.moves.open(call.shared, id, node.id);
    Ok(Done::Unanswered)
}

/// Opens a node. After a refusal, the descriptor is one of `O_PATH`: the guest could not move with one that leads nowhere.
fn open(call: &Call<'_>, node: &Node, flags: OFlag) -> Answer<(OwnedFd, Answer<()>)> {
    supply(call);
    call.assume()?;
    let place = node.fd()?;
    let open = |flags| call.shared.reopen(place.as_fd(), flags);
    let (caller, _) = call.shared.identity.squash(call.header.uid, call.header.gid);
    let opened = match open(flags) {
        // A chmod(2) has crossed the open, which counts as the first. An owner could give himself the right anyway.
        Err(Errno::EACCES) if fstat(&place)?.st_uid == caller => with_capabilities(|| open(flags)),
        opened => opened,
    };
    opened.map(|file| (file, Ok(()))).or_else(|errno| {
        tracing::warn!(%errno, "a file or folder that a guest takes for open cannot be opened");
        Ok((open(OFlag::O_PATH)?, Err(errno)))
    })
}
