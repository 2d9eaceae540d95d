//! Opens of regular files, and what is done to an open file besides reading and writing.

use super::{attributes, token_dir};
use crate::digests::FileState;
use crate::lease::{Lease, Object};
use crate::proto::fuse::{Answer, FallocateIn, FsyncIn, LseekIn, OpenIn, fopen};
use crate::proto::{self, Described, Fact, Opened, Outcome, Prefetch, ToHost};
use crate::server::Shared;
use crate::server::call::{Call, Done};
use crate::server::delegations::Delegation;
use crate::server::handles::{Handle, Kind, Position};
use crate::server::leases::{lets_everybody, versions};
use crate::server::nodes::{Body, Node};
use crate::server::streams;
use checkpoint::deputy::ProgramHold;
use checkpoint::inspect::ties::is_installed;
use linux::file_lock::ReadLease;
use linux::rights::assume_own;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fcntl};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::unistd::{AccessFlags, Whence};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Largest file whose contents come with its open, bytes.
const SMALL: usize = 64 << 10;
/// Smallest file of which a host looks for a copy of its own, bytes.
const WORTH_A_COPY: u64 = 32 << 10;

/// The flags of a guest's open that are passed to home's. Not among them: O_CREAT and O_EXCL (CREATE has them), O_NOFOLLOW (the
/// node is what it is), O_DIRECT (the guest's buffers are not here), O_ASYNC.
pub fn wanted(flags: u32) -> OFlag {
    let syncs = OFlag::O_DSYNC | OFlag::O_SYNC;
    let passed = OFlag::O_ACCMODE | OFlag::O_APPEND | OFlag::O_NONBLOCK | OFlag::O_NOATIME | OFlag::O_TRUNC;
    OFlag::from_bits_truncate(flags as i32) & (passed | syncs)
}

/// Whether a guest may not write this file, or new files in this folder ([`Outcome::InMemory`]).
pub fn is_kept_at_home(call: &Call<'_>, node: &Node) -> Answer<bool> {
    Ok(call.shared.keeps_tmpfs.load(Ordering::Relaxed)
        && fstatfs(node.fd()?)?.filesystem_type() == TMPFS_MAGIC)
}

pub fn open(call: &mut Call<'_>, open: OpenIn) -> Answer<Done> {
    let (shared, node, flags) = (call.shared, call.node()?, wanted(open.flags));
    let intent = shared.intents.take(call).filter(|intent| intent.node == node.id);
    if let Some(handle) =
        intent.map(|intent| intent.handle).or_else(|| shared.intents.take_named(call, &node))
    {
        let handle = shared.handles.open(call.connection.id, handle)?;
        handle.stamp.renew(handle.file.as_fd());
        return Ok(Done::Now(Outcome::Opened(match intent.is_some_and(|intent| intent.maps) {
            true => {
                shared.note_mapped(&handle);
                shared.leases.begin_length(&node, &handle);
                handle.opened_for_mapping()
            }
            false => with_version(call, &node, &handle),
        })));
    }
    if let Body::Handle(..) = &node.body {
        let handle = shared.handles.open(call.connection.id, node.view)?;
        // A second open by way of `/proc` has flags of its own, and the same handle.
        handle.opened_again(flags.contains(OFlag::O_APPEND));
        return Ok(Done::Now(Outcome::Opened(handle.opened())));
    }
    if node.is_stream() {
        return streams::open(call, &node, flags);
    }
    if open.writes() && is_kept_at_home(call, &node)? {
        return Ok(Done::Now(Outcome::InMemory));
    }
    // Each start of a program comes home, where it keeps writers away. The kernel does not keep them from the program's loader.
    let is_program = open.executes() && !shared.path_of(node.fd()?).is_ok_and(|path| is_loader(&path));
    let is_reusable = !open.writes() && !is_program;
    let lease = is_reusable.then(|| shared.leases.begin(&node, Object::attributes(node.id))).flatten();
    if open.executes() {
        attributes::check_access(call, &node, AccessFlags::X_OK)?;
    }
    call.assume_over(&[&node])?;
    let reopen = |flags| attributes::outwait_deputy(|| shared.reopen(node.fd()?, flags));
    let file = match open.executes() || flags.contains(OFlag::O_NONBLOCK) {
        true => reopen(flags)?,
        false => match open_unless_leased(reopen, flags)? {
            Some(file) => file,
            None => return Ok(Done::Now(Outcome::Busy)),
        },
    };
    let program = open.executes().then(|| ProgramHold::take(file.as_fd())).transpose()?;
    Ok(Done::Now(Outcome::Opened(add(call, &node, (file, program.filter(|_| is_program)), lease, SMALL)?)))
}

/// Whether a file is the system's dynamic loader, which execve(2) opens like a program (ld.so(8)).
fn is_loader(path: &std::path::Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    is_installed(path) && name.starts_with("ld-") && name.contains(".so")
}

/// Opens a file that a guest is likely to read. `room`: the bytes of contents that the reply can still take.
pub fn prefetch_file(call: &mut Call<'_>, node: u64, prefetch: Prefetch, room: &mut usize) -> Option<()> {
    let shared = call.shared;
    let node = shared.nodes.get(node).ok().filter(|node| node.kind == libc::S_IFREG)?;
    may_stay_open(shared, &node).then_some(())?;
    let lease = shared.leases.begin(&node, Object::attributes(node.id))?;
    call.assume().ok()?;
    let file = shared.reopen(node.fd().ok()?, OFlag::O_NONBLOCK).ok()?;
    fcntl(&file, FcntlArg::F_SETFL(OFlag::empty())).ok()?;
    let most = if prefetch == Prefetch::Contents { SMALL.min(*room) } else { 0 };
    let file = add(call, &node, (file, None), Some(lease), most).ok()?;
    *room -= file.contents.as_ref().map_or(0, Vec::len);
    call.facts.push((None, Fact::Opened { node: node.id, file }));
    call.assume().ok()
}

fn may_stay_open(shared: &Shared, node: &Node) -> bool {
    node.may_stay_open() && shared.nodes.fd_cache.lets_stay(shared.handles.len())
}

/// Makes the handle of a file that was just opened, with all that its first reads need. Contents of up to `most` bytes come along.
fn add(
    call: &mut Call<'_>,
    node: &Node,
    (file, program): (OwnedFd, Option<ProgramHold>),
    lease: Option<Lease>,
    most: usize,
) -> Answer<Opened> {
    let shared = call.shared;
    let found = shared.devices.find(file.as_fd())?;
    let make = |id| Handle::new(id, file, Kind::Regular(Position::Given), node.device).running(program);
    let handle = shared.handles.add(Some(call.connection.id), make)?;
    handle.stamp.renew(handle.file.as_fd());
    call.add_leased(lease, Fact::Stat { node: node.id, stat: found.stat() });
    let mut opened = with_version(call, node, &handle);
    let size = found.st.stx_size;
    if size >= WORTH_A_COPY && handle.open_flags & fopen::DIRECT_IO == 0 {
        opened.described = describe(call, node, &handle, size);
    }
    if opened.version.is_none() {
        return Ok(opened);
    }
    opened.lease = lease.filter(|_| may_stay_open(shared, node));
    let has_copy = opened.described.as_ref().is_some_and(|file| file.digest.is_some());
    if size <= most as u64 && opened.version != call.hints.pages && !has_copy && node.is_leasable() {
        // One byte more would show that the file has grown.
        let mut contents = vec![0; size as usize + 1];
        if nix::sys::uio::pread(&handle.file, &mut contents, 0) == Ok(size as usize) {
            contents.pop();
            opened.contents = Some(contents);
        }
    }
    Ok(opened)
}

fn with_version(call: &mut Call<'_>, node: &Node, handle: &Arc<Handle>) -> Opened {
    let version = versions::of_contents(call, node, handle);
    Opened { version, is_changing: version.is_none(), ..opened(call.shared, handle) }
}

/// How a host is to open a handle that is not for a mapping.
fn opened(shared: &Shared, handle: &Handle) -> Opened {
    let direct = if shared.mapping_of(handle.file.as_fd()).is_some() { fopen::DIRECT_IO } else { 0 };
    Opened { flags: handle.open_flags | direct, ..handle.opened() }
}

/// Describes a file to a host that may have a copy, and delegates it if it is fit for that.
fn describe(call: &Call<'_>, node: &Node, handle: &Handle, size: u64) -> Option<Described> {
    let path = call.shared.path_of(&handle.file).ok()?;
    let digest = FileState::of(handle.file.as_fd()).and_then(|state| {
        // A file system that lets one user in has this thread become that user.
        nix::unistd::getuid().is_root().then(assume_own)?;
        state.digest(handle.file.as_fd())
    });
    if digest.is_some() {
        delegate(call, node.id, handle.file.as_fd(), &path);
    }
    let lets = |path: &std::path::Path, mode| {
        std::ffi::CString::new(path.as_os_str().as_bytes()).is_ok_and(|path| lets_everybody(&path, mode))
    };
    let is_public = lets(&path, 0o444) && path.ancestors().skip(1).all(|folder| lets(folder, 0o111));
    Some(Described { path: path.into(), size, digest: digest.map(Into::into), is_public })
}

/// Delegates a file that is being opened for reading, if it is fit for that. The thread has to act as root.
fn delegate(call: &Call<'_>, node: u64, file: BorrowedFd<'_>, path: &std::path::Path) -> Option<()> {
    let Call { shared, connection, .. } = call;
    is_installed(path).then_some(())?;
    let mut described = None;
    let node = connection.delegations.add(node, shared.nodes.fd_cache.allowed(), || {
        let lease = ReadLease::take(shared.reopen(file, OFlag::O_RDONLY).ok()?).ok()?;
        let digest = Some(FileState::of_protected(lease.as_fd())?.digest(lease.as_fd())?.into());
        let found = shared.devices.find(file).ok()?;
        described = Some(Described { path: path.into(), size: found.st.stx_size, digest, is_public: false });
        // With this look-up, the file keeps its node if the host's kernel forgets it.
        let node = call.enter_file(file).ok()?.node;
        let mapped = shared.reopen(file, OFlag::O_RDONLY).ok()?;
        let make = |id| Handle::new(id, mapped, Kind::Regular(Position::Given), Some(found.device));
        Some((node, Delegation { lease, handle: shared.handles.add(Some(connection.id), make).ok()?.id }))
    })?;
    connection.send_frame(proto::encode(&ToHost::Delegated { node, file: described? }, &[]), false);
    Some(())
}

/// Answers the LOOKUP and the OPEN of many handles. One that fails is left out: the host then asks for it alone, and is refused.
pub fn open_handles(call: &Call<'_>, handles: &[u64]) -> Outcome {
    assume_own();
    let open = |&id| {
        let handle = call.shared.handles.get(id).ok()?;
        matches!(handle.kind, Kind::Regular(_) | Kind::Stream(_)).then_some(())?;
        handle.stamp.renew(handle.file.as_fd());
        Some((token_dir::enter_handle(call, &handle).ok()?, opened(call.shared, &handle)))
    };
    Outcome::OpenedHandles(handles.iter().take(crate::proto::MOST_ITEMS).filter_map(open).collect())
}

/// Opens a file with flags that lack `O_NONBLOCK`. `None`: a lease of fcntl(2) is still in the way after a moment. No signal or freeze
/// could end a longer wait.
fn open_unless_leased(open: impl Fn(OFlag) -> Answer<OwnedFd>, flags: OFlag) -> Answer<Option<OwnedFd>> {
    for pause_ms in [1, 2, 5, 12, 30, 50, 100, 100, 0] {
        match open(flags | OFlag::O_NONBLOCK) {
            Err(Errno::EWOULDBLOCK) => std::thread::sleep(Duration::from_millis(pause_ms)),
            opened => {
                return opened.and_then(|file| fcntl(&file, FcntlArg::F_SETFL(flags)).map(|_| Some(file)));
            }
        }
    }
    Ok(None)
}

/// Answers the close(2) of one descriptor. Network file systems write at this point, and may fail.
pub fn flush(call: &mut Call<'_>, handle: u64) -> Answer<()> {
    let handle = call.shared.handles.get(handle)?;
    if handle.is_stream() { Ok(()) } else { nix::unistd::close(nix::unistd::dup(&handle.file)?) }
}

pub fn fsync(call: &mut Call<'_>, FsyncIn { fh, fsync_flags, .. }: FsyncIn) -> Answer<()> {
    let handle = call.shared.handles.get(fh)?;
    if fsync_flags & 1 != 0 { nix::unistd::fdatasync(&handle.file) } else { nix::unistd::fsync(&handle.file) }
}

pub fn fallocate(
    call: &mut Call<'_>,
    FallocateIn { fh, offset, length, mode, .. }: FallocateIn,
) -> Answer<()> {
    let handle = call.shared.handles.get(fh)?;
    let mode = FallocateFlags::from_bits(mode as i32).ok_or(Errno::EOPNOTSUPP)?;
    call.assume()?;
    call.shared.last_removal.outwait(|| nix::fcntl::fallocate(&handle.file, mode, offset, length))
}

/// Finds data or a hole: only SEEK_DATA and SEEK_HOLE come here. The position of a description that others may share must not move,
/// so the file is opened once more.
pub fn lseek(call: &mut Call<'_>, LseekIn { fh, offset, whence, .. }: LseekIn) -> Answer<()> {
    let handle = call.shared.handles.get(fh)?;
    let whence = match whence as i32 {
        libc::SEEK_DATA => Whence::SeekData,
        libc::SEEK_HOLE => Whence::SeekHole,
        _ => return Err(Errno::EINVAL),
    };
    let found = match handle.handed_over {
        true => {
            assume_own();
            let own = call.shared.reopen(&handle.file, OFlag::O_RDONLY | OFlag::O_NONBLOCK)?;
            nix::unistd::lseek(own, offset, whence)?
        }
        false => nix::unistd::lseek(&handle.file, offset, whence)?,
    };
    call.thread.payload.put(&found);
    Ok(())
}
