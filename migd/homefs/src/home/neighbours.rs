//! Answers about the next files of a folder, for a guest that walks through it (`host/walks.rs`).
//!
//! Each answer is the one that the guest's own request would get, with the guest's rights, and is sent only under a lease
//! (`leases.rs`). Small files are opened and read too if the guest opens files. Their times of last access do not change.
//!
//! ```text
//! notice:     request's number u64, folder u64, next position u64 (0: the end), neighbours
//! neighbour:  name and NUL, fuse_entry_out, attributes (`put_stat`), handle u64
//!             with a handle: FOPEN flags u32, length u32, contents
//! ```

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use linux::dirents;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::unistd::{Whence, lseek};

use super::devices::Found;
use super::handles::Handle;
use super::leases::Ticket;
use super::nodes::Node;
use super::{Call, attributes, directories, files, names, places};
use crate::abi::{Answer, NAME_SECONDS, NOTIFY_NEIGHBOURS, ROOT_ID, Reader, Reply, op};

/// Most files in one notice.
const MOST: usize = 128;
/// Contents that a notice has for each file that was asked for, on average, bytes.
const BYTES_FOR_A_FILE: usize = 4 << 10;

/// A host's wish for neighbours.
#[derive(Clone, Copy)]
pub(super) struct Wish {
    pub folder: u64,
    pub position: i64,
    pub count: usize,
}

struct Neighbour {
    name: Vec<u8>,
    node: u64,
    found: Found,
    opened: Option<(Arc<Handle>, Vec<u8>)>,
}

/// Tells the host of neighbours. `body` is that of the guest's own request.
pub(super) fn tell(call: &mut Call<'_>, wish: Wish, body: &[u8]) -> Answer<()> {
    let (shared, connection) = (call.shared, call.connection);
    let folder = shared.nodes.get(wish.folder)?;
    // Some names in the root mean something else on a host.
    if folder.id == ROOT_ID || places::is_led(shared, connection, &call.header) {
        return Ok(());
    }
    let ticket = shared.leases.ticket(shared, &folder).ok_or(Errno::EBUSY)?;
    let (neighbours, next) = look_at_all(call, &folder, wish, body)?;
    send(call, ticket, (folder.id, next), neighbours);
    Ok(())
}

/// Looks at the files from a position on. Returns the next position too.
fn look_at_all(call: &mut Call<'_>, folder: &Node, wish: Wish, body: &[u8]) -> Answer<(Vec<Neighbour>, i64)> {
    call.assume();
    let list = call.shared.reopen(folder.fd()?, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?;
    lseek(&list, wish.position, Whence::SeekSet)?;
    let flags = Reader(body).u32().ok().filter(|_| call.header.opcode == op::OPEN);
    let (count, mut batch) = (wish.count.min(MOST), vec![0; 8 << 10]);
    let (mut all, mut seen, mut bytes) = (Vec::new(), 0, 0);
    while let Ok(got @ 1..) = dirents::read(list.as_fd(), &mut batch) {
        let mut rest = Reader(&batch[..got]);
        while let Some((_, next, kind, name)) = directories::entry(&mut rest) {
            let is_wanted = kind == libc::DT_REG || kind == libc::DT_DIR && !matches!(name, b"." | b"..");
            if is_wanted && let Ok(one) = look_at(call, (folder, &list), name, flags) {
                bytes += one.opened.as_ref().map_or(0, |(_, contents)| contents.len());
                all.push(one);
            }
            seen += 1;
            if seen >= count || bytes >= count * BYTES_FOR_A_FILE {
                return Ok((all, next));
            }
        }
    }
    Ok((all, 0))
}

/// Looks a name up, and opens its file with these flags.
fn look_at(
    call: &mut Call<'_>,
    (folder, list): (&Node, &OwnedFd),
    name: &[u8],
    flags: Option<u32>,
) -> Answer<Neighbour> {
    let (shared, connection) = (call.shared, call.connection);
    call.assume();
    // Another file system may hang, and the guest has not asked for it.
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
    let file = openat2(list, name, how.resolve(ResolveFlag::RESOLVE_NO_XDEV))?;
    let first = shared.devices.find(file.as_fd())?;
    let node = shared.nodes.get(names::enter(shared, connection, file, 0, &first)?)?;
    if node.kind == libc::S_IFDIR {
        node.place.learn(folder.id, name);
    }
    // Attributes count only if they were read after the watch began.
    let watched = shared.leases.ticket(shared, &node).ok_or(Errno::EBUSY);
    let found = watched.and_then(|_| shared.devices.find(node.fd()?.as_fd()));
    let found = found.inspect_err(|_| shared.nodes.forget(connection.id, node.id, 1))?;
    let flags = flags.filter(|_| node.id != call.header.nodeid);
    let opened = flags.and_then(|flags| files::open_ahead(call, &node, &found, flags));
    Ok(Neighbour { name: name.to_vec(), node: node.id, found, opened })
}

/// Sends the neighbours that have not changed meanwhile, and gives the others up.
fn send(call: &Call<'_>, ticket: Ticket, (folder, next): (u64, i64), neighbours: Vec<Neighbour>) {
    let (shared, connection) = (call.shared, call.connection);
    let mut notice = Reply::default();
    notice.clear();
    [call.header.unique, folder, next as u64].into_iter().for_each(|word| notice.u64(word));
    let stays = files::stays(shared);
    shared.moves.settle();
    let mut lease = shared.leases.of_folder(shared, ticket);
    let (right, changed): (Vec<_>, Vec<_>) =
        neighbours.into_iter().partition(|one| lease.extend_to(one.node));
    for one in &right {
        notice.bytes(&one.name);
        notice.bytes(&[0]);
        names::put_plain_entry(
            &mut notice,
            one.node,
            &one.found,
            if lease.lets_in { NAME_SECONDS } else { 0 },
        );
        attributes::put_stat(&mut notice, &one.found);
        notice.u64(one.opened.as_ref().map_or(0, |(handle, _)| handle.id));
        if let Some((handle, contents)) = &one.opened {
            notice.u32(handle.open_flags | stays);
            notice.u32(contents.len() as u32);
            notice.bytes(contents);
        }
    }
    connection.send(notice.finish_notification(NOTIFY_NEIGHBOURS));
    drop(lease);
    for one in changed {
        shared.nodes.forget(connection.id, one.node, 1);
        one.opened.iter().for_each(|(handle, _)| shared.handles.release(connection.id, handle.id));
    }
}
