//! Operations on names: lookup, create, link, rename, remove.
//!
//! Each operation works on one component below an `O_PATH` directory and never follows a symbolic link, so a
//! path is resolved by the host's kernel step by step, within the served tree.

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};

use linux::rights::assume_own;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, RenameFlags};
use nix::sys::stat::{Mode, SFlag, fstatat};
use nix::unistd::UnlinkatFlags;

use super::devices::{Found, Shown, decode_dev, put_attr};
use super::fd_cache::Kept;
use super::handles::{Handle, Kind};
use super::leases::VALID_AT;
use super::listings::folds_case;
use super::nodes::{Body, Key, Node, NodeFd};
use super::places::{Goal, Known};
use super::unchanged::Seen;
use super::{
    Brings, Call, Connection, Done, Intent, Shared, delegations, files, kernel_files, new_files, number,
    places, sockets,
};
use crate::abi::{
    self, Answer, COVERED, ENTRY, FRESH, InHeader, OWNED, ROOT_ID, Reader, Reply, TOKEN_DIR_ID, op,
};
use crate::automounts;
use crate::home_stat::INODE_BITS;

/// A name as system calls want it.
pub(super) fn c_name(r: &mut Reader<'_>) -> Answer<CString> {
    CString::new(r.name()?).map_err(|_| Errno::EINVAL)
}

/// Prefix of a name in the directory of handles: the number of an inode follows. The file is opened to be mapped.
pub(super) const BY_INODE: &str = "i";
/// Prefix of a name in the directory of handles: a handle's number follows. The file is opened to be mapped.
pub(super) const FOR_MAPPING: &str = "m";
/// Prefix of a name in the directory of handles: a handle's number follows. The file is opened by its own name next.
pub(super) const BY_NAME: &str = "o";
/// Most intents of threads that are kept; beyond them all are dropped.
const MAX_INTENTS: usize = 4096;

pub(super) fn lookup(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<Done> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let name = r.name()?;
    clear_intent(call);
    if parent.id == ROOT_ID && name == call.shared.token_name.as_bytes() {
        return put_token_dir(call).map(|()| Done::Reply);
    }
    if parent.id == TOKEN_DIR_ID {
        return lookup_handle(call, name).map(|()| Done::Reply);
    }
    if places::step(call, parent.id, name)? {
        return Ok(Done::Reply);
    }
    let name = CString::new(name).map_err(|_| Errno::EINVAL)?;
    call.assume()?;
    if kernel_files::is_fixed(call.shared, &parent, name.as_bytes()) {
        return enter_for_a_second(call, &parent, &name).map(|()| Done::Reply);
    }
    let said = call.shared.said.load(Ordering::SeqCst);
    let (file, found) = find(call, &parent, &name, OFlag::empty()).inspect_err(|errno| {
        if *errno == Errno::EACCES {
            call.shared.moves.refuse(call.shared, parent.id, name.as_bytes());
        }
    })?;
    if found.is_trigger() && call.connection.wire.version() >= automounts::WITH_AUTOMOUNTS {
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_default();
        let mut frame = [&[0; abi::OUT_HEADER], path.as_os_str().as_encoded_bytes()].concat();
        abi::put_header(&mut frame, call.header.unique, automounts::IS_TRIGGER);
        call.connection.send(&frame);
        return Ok(Done::Unanswered);
    }
    enter_found(call, &parent, &name, (file, found))?;
    bring_attributes(call, &found, said);
    if found.device.changes_only_here && found.kind() == libc::S_IFREG {
        let node = Reader(call.thread.reply.body()).u64()?;
        call.connection.trails.found(call.header.unique, node);
        call.brings.grant = delegations::of_name(call, &parent, &name, node, &found);
    }
    Ok(Done::Reply)
}

/// Answers the second question about an automount ([`automounts`]).
pub(super) fn lookup_trigger(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let (parent, name) = (call.shared.nodes.get(call.header.nodeid)?, c_name(&mut r)?);
    call.assume()?;
    // The wish for a folder makes the kernel mount.
    let flags = if call.header.opcode == automounts::ENTER { OFlag::O_DIRECTORY } else { OFlag::empty() };
    enter_found(call, &parent, &name, find(call, &parent, &name, flags)?).map(drop)
}

/// Lets an entry serve the stat(2) that follows. `said`: [`Shared::said`] before the look at the file.
pub(super) fn bring_attributes(call: &mut Call<'_>, found: &Found, said: u64) {
    // The look-up of a network file system may have brought old attributes.
    let is_plain = matches!(found.kind(), libc::S_IFREG | libc::S_IFDIR) && found.device.changes_only_here;
    if is_plain && found.st.stx_ino >> INODE_BITS == 0 {
        call.brings = Brings { marks: FRESH, said, ..call.brings };
    }
}

/// Looks a name up, and lets the host remember for a second what is there, or that nothing is.
fn enter_for_a_second(call: &mut Call<'_>, folder: &Node, name: &CString) -> Answer<()> {
    match enter_name(call, folder, name) {
        Err(Errno::ENOENT) => call.thread.reply.bytes(&[0; ENTRY]),
        found => _ = found?,
    }
    call.thread.reply.put_u64_at(VALID_AT, 1);
    Ok(())
}

/// Looks `name` up below `parent` and writes the entry.
pub(super) fn enter_name(call: &mut Call<'_>, parent: &Node, name: &CString) -> Answer<Found> {
    enter_found(call, parent, name, find(call, parent, name, OFlag::empty())?)
}

fn find(call: &Call<'_>, parent: &Node, name: &CString, flags: OFlag) -> Answer<(OwnedFd, Found)> {
    let flags = flags | OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let fd = nix::fcntl::openat(parent.fd()?, name.as_c_str(), flags, Mode::empty())?;
    call.shared.devices.find_entry(fd.as_fd()).map(|found| (fd, found))
}

fn enter_found(
    call: &mut Call<'_>,
    parent: &Node,
    name: &CString,
    (fd, found): (OwnedFd, Found),
) -> Answer<Found> {
    let id = enter(call.shared, call.connection, fd, parent.view, &found)?;
    if found.kind() == libc::S_IFDIR {
        call.shared.nodes.get(id)?.place.learn(parent.id, name.as_bytes());
    }
    let covered = parent.id == ROOT_ID && COVERED.contains(&name.as_bytes());
    let stream = matches!(found.kind(), libc::S_IFIFO | libc::S_IFCHR);
    let shown = if stream { Shown::StreamEntry } else { Shown::Plain };
    put_entry_as(&mut call.thread.reply, id, &found, shown, if covered { COVERED_SECONDS } else { 0 });
    Ok(found)
}

/// The node for an `O_PATH` descriptor, counted as looked up.
pub(super) fn enter(
    shared: &Shared,
    connection: &Connection,
    fd: OwnedFd,
    view: u64,
    found: &Found,
) -> Answer<u64> {
    let view = if found.kind() == libc::S_IFDIR { view } else { 0 };
    let make = |id, kept| file_node(id, kept, view, found);
    shared.nodes.enter_file(connection.id, Some(Key::of(found, view)), found.mount(), fd, make)
}

pub(super) fn file_node(id: u64, mut kept: Kept, view: u64, found: &Found) -> Node {
    let (kind, device) = (found.kind(), Some(found.device));
    if found.device.is_nfs && kind != libc::S_IFDIR {
        kept.make_brief();
    }
    Node { id, body: Body::File(kept), view, kind, device, seen: Seen::default(), place: Known::default() }
}

/// Time for which a host may remember the [`COVERED`] names, s.
const COVERED_SECONDS: u64 = 3600;

/// Writes `struct fuse_entry_out`, of which the host may remember nothing.
pub(super) fn put_entry(out: &mut Reply, id: u64, found: &Found) {
    let stream = matches!(found.kind(), libc::S_IFIFO | libc::S_IFCHR);
    put_entry_as(out, id, found, if stream { Shown::StreamEntry } else { Shown::Plain }, 0);
}

/// Writes `struct fuse_entry_out` of a folder or a regular file, whose name the host may remember for `seconds`.
pub(super) fn put_plain_entry(out: &mut Reply, id: u64, found: &Found, seconds: u64) {
    put_entry_as(out, id, found, Shown::Plain, seconds);
}

/// Writes `struct fuse_entry_out`. The host may remember the name for `seconds`.
fn put_entry_as(out: &mut Reply, id: u64, found: &Found, shown: Shown, seconds: u64) {
    out.u64(id);
    out.u64(0); // generation
    out.u64(seconds);
    out.bytes(&[0; 16]); // the time-out of its attributes, and nanoseconds
    put_attr(out, found, shown);
}

fn put_token_dir(call: &mut Call<'_>) -> Answer<()> {
    put_token_dir_attr(call, |out| {
        out.u64(TOKEN_DIR_ID);
        out.u64(0); // generation
        // The directory's name never changes, and each open of a handle begins with it.
        out.u64(TOKEN_DIR_SECONDS);
        out.bytes(&[0; 16]); // the time-out of its attributes, and nanoseconds
    })
}

/// Time for which a host may remember the directory of handles, s.
const TOKEN_DIR_SECONDS: u64 = 3600;

/// Writes the attributes of the directory of handles: those of the root, except for a few.
pub(super) fn put_token_dir_attr(call: &mut Call<'_>, head: impl FnOnce(&mut Reply)) -> Answer<()> {
    let root = call.shared.nodes.get(ROOT_ID)?;
    let mut found = call.shared.devices.find(root.fd()?.as_fd())?;
    found.st.stx_ino = u64::MAX;
    found.st.stx_mode = (libc::S_IFDIR | 0o555) as u16;
    found.st.stx_nlink = 2;
    (found.st.stx_uid, found.st.stx_gid) = (0, 0);
    let out = &mut call.thread.reply;
    head(out);
    put_attr(out, &found, Shown::Plain);
    Ok(())
}

/// Whether a name in the directory of handles is for a mapping.
fn is_for_mapping(name: &[u8]) -> bool {
    [BY_INODE, FOR_MAPPING].iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// The handle with this name in the directory of handles: its number, or that of its inode.
pub(super) fn named_handle(shared: &Shared, name: &[u8]) -> Answer<Arc<Handle>> {
    let text = std::str::from_utf8(name).map_err(|_| Errno::ENOENT)?;
    let number = |text: &str| text.parse::<u64>().ok().filter(|number| number.to_string() == text); // not 007
    let handle = match text.strip_prefix(BY_INODE) {
        Some(inode) => files::handle_of_inode(shared, number(inode).ok_or(Errno::ENOENT)?),
        None => {
            let text = text
                .strip_prefix(FOR_MAPPING)
                .or(text.strip_prefix(crate::semaphore::PREFIX))
                .unwrap_or(text);
            shared.handles.get(number(text).ok_or(Errno::ENOENT)?).ok()
        }
    };
    handle.ok_or(Errno::ENOENT)
}

/// Looks up a name in the directory of handles.
fn lookup_handle(call: &mut Call<'_>, name: &[u8]) -> Answer<()> {
    // A handle may be another user's.
    if call.header.uid != 0 && call.shared.identity.is_mixed() {
        return Err(Errno::EACCES);
    }
    note_named(call, name)?;
    assume_own();
    if let Some(root) = sockets::root_named(name) {
        return sockets::put_folder(call, root);
    }
    let handle = match Goal::named(name) {
        Some((goal, up)) => match (places::put_link(call, goal, up), goal) {
            (Err(Errno::ENOTDIR), Goal::Node(id)) => return enter_node(call, id),
            (Err(Errno::ENOTDIR), _) => named_handle(call.shared, name)?,
            // The directory is outside of the root, and is opened below the directory of handles.
            (Err(Errno::EXDEV), Goal::Handle(handle)) if up == 0 => call.shared.handles.get(handle)?,
            (Err(Errno::EXDEV), _) if up == 0 => return enter_place(call, goal.open(call.shared)?),
            (done, _) => return done,
        },
        None => named_handle(call.shared, name)?,
    };
    call.thread.reply.clear();
    let found = call.shared.devices.find(handle.file.as_fd())?;
    match &handle.kind {
        Kind::Regular(_) => {
            // The answer is the file's own node, so that the host has one page cache for the file, whichever way it is
            // opened. OPEN names a node only, so this thread's next OPEN is taken as one of the handle.
            let fd = call.shared.reopen(&handle.file, OFlag::O_PATH)?;
            let node = enter(call.shared, call.connection, fd, 0, &found)?;
            set_intent(call, Intent { node, handle: handle.id, maps: is_for_mapping(name) });
            put_entry(&mut call.thread.reply, node, &found);
        }
        Kind::Semaphore(_) => super::semaphores::put_entry(call, &handle)?,
        Kind::Directory(_) | Kind::Stream(_) => {
            let node = enter_handle(call, &handle, &found)?;
            let stream = handle.is_stream();
            let shown = if stream { Shown::StreamEntry } else { Shown::Plain };
            put_entry_as(&mut call.thread.reply, node, &found, shown, 0);
        }
    }
    Ok(())
}

/// Remembers which handle the thread means when it next opens a file by its own name. `ENOENT`: the lookup had no other
/// purpose. Any other lookup in the directory of handles shows that the thread has not opened the file.
fn note_named(call: &Call<'_>, name: &[u8]) -> Answer<()> {
    let number = std::str::from_utf8(name).ok().and_then(|name| name.strip_prefix(BY_NAME)?.parse().ok());
    let mut named = call.shared.named.lock().unwrap_or_else(PoisonError::into_inner);
    let thread = (call.connection.id, call.header.pid);
    let Some(handle) = number else {
        named.remove(&thread);
        return Ok(());
    };
    if named.len() >= MAX_INTENTS {
        named.clear();
    }
    named.insert(thread, handle);
    Err(Errno::ENOENT)
}

/// The handle that the thread means, if `node` is the same file or the same terminal.
pub(super) fn take_named(call: &Call<'_>, node: &Node) -> Option<u64> {
    let thread = (call.connection.id, call.header.pid);
    let number = call.shared.named.lock().unwrap_or_else(PoisonError::into_inner).remove(&thread)?;
    let handle = call.shared.handles.get(number).ok()?;
    let found = call.shared.devices.find(node.fd().ok()?.as_fd()).ok()?;
    let meant = call.shared.devices.find(handle.file.as_fd()).ok()?;
    let identity = |found: &Found| match found.kind() {
        libc::S_IFCHR => (0, u64::from(found.st.stx_rdev_major), u64::from(found.st.stx_rdev_minor)),
        _ => (1, found.dev(), found.own_number()),
    };
    (identity(&found) == identity(&meant)).then_some(number)
}

/// Writes what LOOKUP and OPEN would answer for each of many handles
/// ([`op::OPEN_HANDLES`](crate::abi::op::OPEN_HANDLES)).
pub(super) fn open_handles(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    assume_own();
    while let Ok(id) = r.u64() {
        // A handle that fails here is left out: the host then asks for it alone, and is refused.
        let _ = open_handle(call, id);
    }
    Ok(())
}

fn open_handle(call: &mut Call<'_>, id: u64) -> Answer<()> {
    let handle = call.shared.handles.get(id)?;
    let found = call.shared.devices.find(handle.file.as_fd())?;
    match handle.kind {
        Kind::Regular(_) => {
            let file = call.shared.reopen(&handle.file, OFlag::O_PATH)?;
            let node = enter(call.shared, call.connection, file, 0, &found)?;
            call.thread.reply.u64(id);
            put_entry(&mut call.thread.reply, node, &found);
        }
        Kind::Stream(_) if call.connection.wire.version() >= crate::abi::WITH_STREAMS_AHEAD => {
            let node = enter_handle(call, &handle, &found)?;
            call.thread.reply.u64(id);
            put_entry_as(&mut call.thread.reply, node, &found, Shown::StreamEntry, 0);
        }
        _ => return Err(Errno::ENOTSUP),
    }
    files::put_open_of(call, &handle);
    Ok(())
}

/// Writes the entry of a file that hosts know already.
fn enter_node(call: &mut Call<'_>, id: u64) -> Answer<()> {
    let file = call.shared.reopen(call.shared.nodes.get(id)?.fd()?, OFlag::O_PATH)?;
    enter_place(call, file)
}

fn enter_place(call: &mut Call<'_>, file: OwnedFd) -> Answer<()> {
    let found = call.shared.devices.find(file.as_fd())?;
    let node = enter(call.shared, call.connection, file, 0, &found)?;
    put_entry(&mut call.thread.reply, node, &found);
    Ok(())
}

fn enter_handle(call: &Call<'_>, handle: &Arc<Handle>, found: &Found) -> Answer<u64> {
    let key = Key { view: handle.id, mount: 0, dev: 0, ino: 0 };
    call.shared.nodes.enter(call.connection.id, key, |id| Node {
        id,
        body: Body::Handle(Arc::downgrade(handle), handle.is_stream()),
        view: handle.id,
        kind: found.kind(),
        device: Some(found.device),
        seen: Seen::default(),
        place: Known::default(),
    })
}

/// Remembers the handle that a thread has looked up, as the thread opens it next: an open is a LOOKUP and an OPEN of
/// one thread. Any other lookup of the thread shows that it did not.
fn set_intent(call: &Call<'_>, intent: Intent) {
    let mut intents = call.shared.intents.lock().unwrap_or_else(PoisonError::into_inner);
    if intents.len() >= MAX_INTENTS {
        intents.clear();
    }
    intents.insert((call.connection.id, call.header.pid), intent);
    call.shared.intents_count.store(intents.len(), Ordering::SeqCst);
}

fn clear_intent(call: &Call<'_>) {
    if call.shared.intents_count.load(Ordering::SeqCst) > 0 {
        take_intent(call.shared, call.connection, &call.header);
    }
}

/// Takes the handle that the thread has just looked up, if it was a regular file's.
pub(super) fn take_intent(shared: &Shared, connection: &Connection, header: &InHeader) -> Option<Intent> {
    if shared.intents_count.load(Ordering::SeqCst) == 0 {
        return None;
    }
    let mut intents = shared.intents.lock().unwrap_or_else(PoisonError::into_inner);
    let taken = intents.remove(&(connection.id, header.pid));
    shared.intents_count.store(intents.len(), Ordering::SeqCst);
    taken
}

pub(super) fn forget(shared: &Shared, connection: &Connection, header: &InHeader, body: &[u8]) -> Answer<()> {
    let mut r = Reader(body);
    if header.opcode == crate::abi::op::FORGET {
        shared.nodes.forget(connection.id, header.nodeid, r.u64()?);
        return Ok(());
    }
    let count = r.u32()?;
    r.u32()?;
    for _ in 0..count {
        let (node, lookups) = (r.u64()?, r.u64()?); // ends with the frame at the latest
        shared.nodes.forget(connection.id, node, lookups);
    }
    Ok(())
}

pub(super) fn readlink(call: &mut Call<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    if let Body::Link(goal, up) = node.body {
        let target = places::read_link(call, goal, up)?;
        call.thread.reply.bytes(&target);
        return Ok(());
    }
    call.assume()?;
    let target = nix::fcntl::readlinkat(node.fd()?, "")?;
    call.thread.reply.bytes(target.as_bytes());
    Ok(())
}

/// Makes something with a new name in a folder.
pub(super) fn make<T>(
    call: &Call<'_>,
    folder: &Node,
    name: &CString,
    make: impl FnOnce(&NodeFd) -> Answer<T>,
) -> Answer<T> {
    let (fd, change) = (folder.fd()?, [(libc::IN_CREATE, folder, name.as_c_str())]);
    let made = call.shared.listings.change(call.shared, call.connection, &change, || make(&fd))?;
    call.shared.listings.list(call.shared, call.connection, folder, || folds_case(folder, name));
    Ok(made)
}

pub(super) fn symlink(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let name = c_name(&mut r)?;
    let target = r.string()?;
    call.assume()?;
    make(call, &parent, &name, |folder| nix::unistd::symlinkat(target, folder, name.as_c_str()))?;
    enter_name(call, &parent, &name).map(drop)
}

pub(super) fn mkdir(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let (mode, umask) = (r.u32()?, r.u32()?);
    let name = c_name(&mut r)?;
    call.assume()?;
    call.thread.umask(umask);
    let mode = Mode::from_bits_truncate(mode & 0o7777);
    make(call, &parent, &name, |folder| nix::sys::stat::mkdirat(folder, name.as_c_str(), mode))?;
    let said = call.shared.said.load(Ordering::SeqCst);
    let found = enter_name(call, &parent, &name)?;
    bring_attributes(call, &found, said);
    let (owner, _) = call.shared.identity.squash(call.header.uid, call.header.gid);
    if found.st.stx_uid == owner && found.device.takes_writes() {
        call.brings.marks |= OWNED;
    }
    let folder = Reader(call.thread.reply.body()).u64().and_then(|folder| call.shared.nodes.get(folder))?;
    call.shared.listings.list(call.shared, call.connection, &folder, || folds_case(&parent, &name));
    new_files::permit_if_wanted(call, &folder, umask);
    Ok(())
}

pub(super) fn mknod(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let (mode, rdev, umask, _) = (r.u32()?, r.u32()?, r.u32()?, r.u32()?);
    let name = c_name(&mut r)?;
    let kind = match mode & libc::S_IFMT {
        0 => libc::S_IFREG,
        kind => kind,
    };
    let rdev = match kind {
        libc::S_IFREG | libc::S_IFIFO | libc::S_IFSOCK => 0,
        // Home's kernel wants CAP_MKNOD, which a thread that acts for a user does not have.
        libc::S_IFCHR | libc::S_IFBLK => {
            let (major, minor) = decode_dev(rdev);
            nix::sys::stat::makedev(u64::from(major), u64::from(minor))
        }
        _ => return Err(Errno::EINVAL),
    };
    call.assume()?;
    // bind(2) takes no mode.
    call.thread.umask(umask | !mode);
    let permissions = Mode::from_bits_truncate(mode & 0o7777);
    let flag = SFlag::from_bits_truncate(kind);
    make(call, &parent, &name, |folder| {
        let bound = if kind == libc::S_IFSOCK { sockets::bind(call, &name) } else { None };
        bound.unwrap_or_else(|| nix::sys::stat::mknodat(folder, name.as_c_str(), flag, permissions, rdev))
    })?;
    if !matches!(kind, libc::S_IFIFO | libc::S_IFCHR) {
        return enter_name(call, &parent, &name).map(drop);
    }
    // The kernel insists on the type it asked for (create_new_entry), where a LOOKUP would show a
    // stream: so this answer has a node of its own, which the next lookup of the name replaces.
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let fd = nix::fcntl::openat(parent.fd()?, name.as_c_str(), flags, Mode::empty())?;
    let found = call.shared.devices.find(fd.as_fd())?;
    // S_IFSOCK stands for any type that is not shown as a stream.
    let make = |id, kept| Node { kind: libc::S_IFSOCK, ..file_node(id, kept, 0, &found) };
    let id = call.shared.nodes.enter_file(call.connection.id, None, found.mount(), fd, make)?;
    put_entry_as(&mut call.thread.reply, id, &found, Shown::Plain, 0);
    Ok(())
}

pub(super) fn unlink(call: &mut Call<'_>, mut r: Reader<'_>, directory: bool) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let name = c_name(&mut r)?;
    call.assume()?;
    let flag = if directory { UnlinkatFlags::RemoveDir } else { UnlinkatFlags::NoRemoveDir };
    let folds = folds_before_removal(call, &parent, &name);
    let (folder, change) = (parent.fd()?, [(libc::IN_DELETE, &*parent, name.as_c_str())]);
    call.shared.listings.change(call.shared, call.connection, &change, || {
        nix::unistd::unlinkat(&folder, name.as_c_str(), flag)
    })?;
    call.shared.listings.list(call.shared, call.connection, &parent, || folds);
    if call.header.opcode == op::UNLINK && may_remove_ahead(call, &parent, folder.as_fd()) {
        call.brings.marks |= OWNED;
    }
    Ok(())
}

/// [`folds_case`] of a folder that is not listed yet. Only a name that is still there can tell.
fn folds_before_removal(call: &Call<'_>, folder: &Node, name: &CString) -> Answer<bool> {
    let is_new = call.brings.knows.is_none() && !call.header.is_ahead();
    if is_new { folds_case(folder, name) } else { Err(Errno::EAGAIN) }
}

/// Whether a caller who may remove a file of a folder can remove any other one there too.
pub(super) fn may_remove_ahead(call: &Call<'_>, folder: &Node, file: BorrowedFd<'_>) -> bool {
    const GUARDED: u64 = (libc::STATX_ATTR_APPEND | libc::STATX_ATTR_IMMUTABLE) as u64;
    let takes = folder.device.is_some_and(|device| device.takes_writes());
    takes
        && call.shared.listings.begin(call.connection, folder.id).is_some()
        && call.shared.devices.find(file).is_ok_and(|found| {
            // In a folder like /tmp, each file belongs to somebody.
            u32::from(found.st.stx_mode) & libc::S_ISVTX == 0 && found.st.stx_attributes & GUARDED == 0
        })
}

pub(super) fn rename(call: &mut Call<'_>, mut r: Reader<'_>, with_flags: bool) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let target = call.shared.nodes.get(r.u64()?)?;
    let flags = if with_flags {
        let flags = r.u32()?;
        r.u32()?;
        RenameFlags::from_bits(flags).ok_or(Errno::EINVAL)?
    } else {
        RenameFlags::empty()
    };
    let (old, new) = (c_name(&mut r)?, c_name(&mut r)?);
    call.assume()?;
    let folds = folds_before_removal(call, &parent, &old);
    let (from, to) = (parent.fd()?, target.fd()?);
    let moves = |(from, old), (to, new)| [(libc::IN_MOVED_FROM, from, old), (libc::IN_MOVED_TO, to, new)];
    let (here, there) = ((&*parent, old.as_c_str()), (&*target, new.as_c_str()));
    let changes = match flags.contains(RenameFlags::RENAME_EXCHANGE) {
        true => [moves(here, there), moves(there, here)].concat(),
        false => moves(here, there).to_vec(),
    };
    call.shared.listings.change(call.shared, call.connection, &changes, || {
        nix::fcntl::renameat2(&from, old.as_c_str(), to, new.as_c_str(), flags)
    })?;
    call.shared.listings.list(call.shared, call.connection, &target, || folds_case(&target, &new));
    call.shared.listings.list(call.shared, call.connection, &parent, || folds);
    // The old name stays after an exchange, and if both names are of one file.
    let is_gone = || fstatat(&from, old.as_c_str(), AtFlags::AT_SYMLINK_NOFOLLOW) == Err(Errno::ENOENT);
    call.brings.knows = call.brings.knows.filter(|_| is_gone());
    // The host's kernel moves directories by itself.
    places::learn_name(call.shared, &target, &new);
    if flags.contains(RenameFlags::RENAME_EXCHANGE) {
        places::learn_name(call.shared, &parent, &old);
    }
    Ok(())
}

pub(super) fn link(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let parent = call.shared.nodes.get(call.header.nodeid)?;
    let old = call.shared.nodes.get(r.u64()?)?;
    let name = c_name(&mut r)?;
    call.assume()?;
    // The file is named by its link in /proc: AT_EMPTY_PATH would need a capability that is given up for a user.
    let from = number(old.fd()?);
    let descriptors = call.shared.descriptors.as_fd();
    make(call, &parent, &name, |folder| {
        nix::unistd::linkat(descriptors, from.as_str(), folder, name.as_c_str(), AtFlags::AT_SYMLINK_FOLLOW)
    })?;
    let said = call.shared.said.load(Ordering::SeqCst);
    enter_name(call, &parent, &name).map(|found| bring_attributes(call, &found, said))
}
