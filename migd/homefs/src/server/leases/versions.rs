//! The version of a file's contents, by which a host knows whether its pages are right.
//!
//! A file has a version only if any later change will show: in its times ([`crate::devices::times`]), or by the end of a lease.

use crate::devices::Times;
use crate::devices::times::by_times;
use crate::proto::fuse::fopen;
use crate::proto::{Fact, MOST_ITEMS, ToHost, Version};
use crate::server::Shared;
use crate::server::call::Call;
use crate::server::connections::Connection;
use crate::server::handles::Handle;
use crate::server::nodes::{Key, Node};
use linux::file_lock::nobody_writes;
use std::os::fd::AsFd;
use std::sync::Arc;

/// The version of an open file that a host reads through its pages. The reply gets it as a fact, if it can be leased.
pub fn of_contents(call: &mut Call<'_>, node: &Node, handle: &Arc<Handle>) -> Option<Version> {
    let (file, device) = (handle.file.as_fd(), node.device?);
    (node.kind == libc::S_IFREG && handle.open_flags & fopen::DIRECT_IO == 0).then_some(())?;
    // The look for writers would take its owner from an open file of the job's.
    (!handle.handed_over || linux::file_owner::get(file).is_ok_and(|(_, owner, _)| owner == 0))
        .then_some(())?;
    let lease = call.shared.leases.begin_contents(node, handle);
    let found =
        call.shared.devices.find(file).ok().filter(|_| !device.knows_writers || nobody_writes(file))?;
    let version = match by_times(&found) {
        None if device.times != Times::Layered => Version::Lease(lease?.generation),
        version => version?,
    };
    call.add_leased(lease, Fact::Contents { node: node.id, version });
    Some(version)
}

/// Tells the target of a move which files have changed since it opened them, as the process ran on at its source meanwhile. The
/// kernel asks nobody before an access to a mapping. A file that guests write through memory changes by their own doing.
pub fn tell_changed_files(shared: &Shared, connection: &Connection) {
    let has_changed = |it: &Arc<Handle>| {
        it.stamp.renew(it.file.as_fd())
            && it.access() != libc::O_WRONLY
            && shared.mapping_of(it.file.as_fd()).is_none()
    };
    let node_of = |handle: Arc<Handle>| {
        let found = shared.devices.find(handle.file.as_fd()).ok()?;
        shared
            .nodes
            .number(&Key::of(&found, 0))
            .filter(|_| found.device.cached && found.kind() == libc::S_IFREG)
    };
    let nodes: Vec<u64> =
        shared.handles.regular().into_iter().filter(has_changed).filter_map(node_of).collect();
    nodes.chunks(MOST_ITEMS).for_each(|some| connection.send(&ToHost::Changed(some.to_vec())));
}
