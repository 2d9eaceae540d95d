//! Readies the next folder of a guest that removes a tree (`host/removals.rs`).
//!
//! Each removal of a folder ends what has come ahead about its siblings. So the guest would wait for the next one's name, for its
//! open, and for the removal of its first file. The first of these waits brings what the others need.

use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::unistd::AccessFlags;

use super::nodes::Node;
use super::{Call, attributes, foresight, listings, names};
use crate::abi::{NOTIFY_REMOVALS, Reader, Reply, op};
use crate::foresight::{Part, Wish};

/// Tells of the folder that a LOOKUP is about to find. Returns its node, of which one look-up is to be forgotten afterwards.
pub(super) fn before_lookup(call: &mut Call<'_>, wish: &Wish, body: &[u8]) -> Option<u64> {
    let (above, name) = (call.shared.nodes.get(wish.folder).ok()?, names::c_name(&mut Reader(body)).ok()?);
    call.assume().ok()?;
    call.thread.reply.clear();
    let found = names::enter_name(call, &above, &name).ok()?;
    let folder = Reader(call.thread.reply.body()).u64().ok()?;
    if found.kind() == libc::S_IFDIR && !found.is_trigger() && permit(call, folder).is_some() {
        // The host asks by itself for what does not come.
        let _ = foresight::of_folder(call, &Wish { folder, ..wish.clone() }, Part::FURTHER, &[]);
    }
    Some(folder)
}

/// Lets the host answer the removals in a folder early, if nothing is in sight that could hinder them.
pub(super) fn permit(call: &mut Call<'_>, folder: u64) -> Option<()> {
    let takes_writes = |node: &Node| node.device.is_some_and(|device| device.takes_writes());
    let node = call.shared.nodes.get(folder).ok().filter(|node| takes_writes(node))?;
    call.assume().ok()?;
    // The list comes first, as it ends with any right.
    call.shared
        .listings
        .list(call.shared, call.connection, &node, || listings::has_folding_flag(&node).ok_or(Errno::EAGAIN));
    attributes::check_access(call, &node, AccessFlags::W_OK | AccessFlags::X_OK).ok()?;
    names::may_remove_ahead(call, &node, node.fd().ok()?.as_fd()).then_some(())?;
    let mut notice = Reply::empty();
    notice.u64(folder);
    notice.u32(call.header.uid);
    notice.u32(call.header.gid);
    notice.u32(is_ordinary(call, &node).is_some().into());
    call.connection.send_by(|wire| wire.send_soon(notice.finish_notification(NOTIFY_REMOVALS)));
    Some(())
}

/// `None`: a folder may be a mount point or a subvolume, which rmdir(2) refuses.
fn is_ordinary(call: &Call<'_>, folder: &Node) -> Option<()> {
    const MOUNT_ROOT: u64 = libc::STATX_ATTR_MOUNT_ROOT as u64;
    let above = call.shared.nodes.get(folder.place.get()?.0).ok()?;
    let found = call.shared.devices.find(folder.fd().ok()?.as_fd()).ok()?;
    (above.device == folder.device && found.st.stx_attributes & MOUNT_ROOT == 0).then_some(())
}

/// Takes the mark of a remover off a wish. `false`: it has none.
pub(super) fn take_mark(wish: &mut Wish) -> bool {
    wish.questions.pop_if(|(opcode, _)| *opcode == op::UNLINK).is_some()
}
