//! The directory of handles: the hidden folder in a guest's root, through which a host opens what the job had open at home.

use crate::proto::fuse::Answer;
use crate::proto::paths::{BY_INODE, BY_NAME, FOR_MAPPING, Goal};
use crate::proto::{Entry, Stat, semaphore};
use crate::server::call::Call;
use crate::server::handles::{Handle, Kind};
use crate::server::intents::Intent;
use crate::server::nodes::{Body, Key, Node};
use crate::server::streams::semaphores;
use crate::server::{Shared, places, sockets};
use linux::rights::assume_own;
use nix::errno::Errno;
use std::cmp::Reverse;
use std::os::fd::AsFd;
use std::sync::Arc;

pub fn lookup(call: &mut Call<'_>, name: &[u8]) -> Answer<Entry> {
    // A handle may be another user's.
    if call.header.uid != 0 && call.shared.identity.is_mixed() {
        return Err(Errno::EACCES);
    }
    let named = str::from_utf8(name).ok().and_then(|name| name.strip_prefix(BY_NAME)?.parse().ok());
    call.shared.intents.set_named(call, named);
    if named.is_some() {
        return Err(Errno::ENOENT);
    }
    assume_own();
    if let Some(node) = sockets::root_named(name) {
        return Ok(Entry { node, stat: call.stat_of_token_dir()? });
    }
    let handle = match Goal::named(name) {
        Some((goal, up)) => match (places::link(call, goal, up), goal) {
            (Err(Errno::ENOTDIR), Goal::Node(id)) => {
                return call.enter_file(call.shared.nodes.get(id)?.fd()?);
            }
            (Err(Errno::ENOTDIR), _) => named_handle(call.shared, name)?,
            // The directory is outside of the root, and is opened below the directory of handles.
            (Err(Errno::EXDEV), Goal::Handle(handle)) if up == 0 => call.shared.handles.get(handle)?,
            (Err(Errno::EXDEV), _) if up == 0 => return call.enter_file(places::open(call.shared, goal)?),
            (done, _) => return done,
        },
        None => named_handle(call.shared, name)?,
    };
    let entry = enter_handle(call, &handle)?;
    if matches!(handle.kind, Kind::Regular(_)) {
        let maps = [BY_INODE, FOR_MAPPING].iter().any(|prefix| name.starts_with(prefix.as_bytes()));
        call.shared.intents.set(call, Intent { node: entry.node, handle: handle.id, maps });
    }
    Ok(entry)
}

/// The entry by which a host opens a handle. That of a regular file is the file's own, so that the host has one page cache for it.
pub fn enter_handle(call: &Call<'_>, handle: &Arc<Handle>) -> Answer<Entry> {
    match handle.kind {
        Kind::Regular(_) => call.enter_file(&handle.file),
        Kind::Semaphore(_) => {
            Ok(Entry { node: semaphore::node_of(handle.id), stat: semaphores::stat(call, handle)? })
        }
        Kind::Directory(_) | Kind::Stream(_) => {
            let found = call.shared.devices.find(handle.file.as_fd())?;
            let key = Key { view: handle.id, mount: 0, dev: 0, ino: 0 };
            let body = Body::Handle(Arc::downgrade(handle), handle.is_stream());
            let make = |id| Node {
                view: handle.id,
                device: Some(found.device),
                ..Node::new(id, body, found.kind())
            };
            let node = call.shared.nodes.enter(call.connection.id, key, make)?;
            Ok(Entry { node, stat: Stat { is_stream: handle.is_stream(), ..found.stat() } })
        }
    }
}

/// The handle with this name in the directory of handles: its number, or that of its inode.
pub fn named_handle(shared: &Shared, name: &[u8]) -> Answer<Arc<Handle>> {
    let text = str::from_utf8(name).map_err(|_| Errno::ENOENT)?;
    let number = |text: &str| text.parse::<u64>().ok().filter(|number| number.to_string() == text); // not 007
    let handle = match text.strip_prefix(BY_INODE) {
        Some(inode) => number(inode).and_then(|inode| handle_of_inode(shared, inode)),
        None => {
            let text =
                text.strip_prefix(FOR_MAPPING).or(text.strip_prefix(semaphore::PREFIX)).unwrap_or(text);
            number(text).and_then(|handle| shared.handles.get(handle).ok())
        }
    };
    handle.ok_or(Errno::ENOENT)
}

/// The handle that suits a mapping of a regular file best. `inode` is the file's inode number as hosts are told it.
pub fn handle_of_inode(shared: &Shared, inode: u64) -> Option<Arc<Handle>> {
    let is_it = |handle: &Arc<Handle>| {
        handle.access() != libc::O_WRONLY
            && shared.devices.find(handle.file.as_fd()).is_ok_and(|it| it.shown_inode() == inode)
    };
    // Of equally good handles, the oldest is taken: the choice is the same every time.
    shared
        .handles
        .regular()
        .into_iter()
        .filter(is_it)
        .max_by_key(|it| (it.access() == libc::O_RDWR, Reverse(it.id)))
}
