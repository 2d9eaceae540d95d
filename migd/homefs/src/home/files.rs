//! Open regular files: open, read and write, and what is done to an open file.

use std::cmp::Reverse;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use linux::rights::assume_own;
use linux::rw_flags;
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fcntl, readlinkat};
use nix::unistd::{AccessFlags, Whence};

use super::devices::{Device, Found, Shown, put_attr};
use super::early_changes::{may_change_ahead, may_write_ahead};
use super::exec::Body as Request;
use super::handles::{Handle, HandleKind, Kind, Position, STREAM_FLAGS};
use super::nodes::{Body, Node};
use super::unchanged::{Witness, is_settled_software, stamp, will_tell};
use super::{
    Brings, Call, Connection, Done, Shared, attributes, delegations, kernel_files, loans, mapped, names,
    removed, streams,
};
use crate::abi::{
    Answer, FMODE_EXEC, MAX_WRITE, NOTIFY_NAME, OWNED, READ_LOCKOWNER, Reader, Reply, WANTS_ATTRIBUTES,
    WANTS_PREVIEW, WHOLE, WITH_FILE, WRITE_CACHE, fopen, provisional_node,
};
use crate::appends::GOES_ON;
use crate::digests::Version;
use crate::foresight::SMALL;
use crate::leased_files;
use crate::positions::{IS_SHARED, READS_AT, WRITES_AT};

/// Smallest file that hosts are told of, bytes. A smaller one comes with a single request.
const WORTH_NAMING: i64 = 32 << 10;
/// Length of `struct fuse_read_in`.
const READ_IN: usize = 40;

/// The flags of a guest's open that are passed to home's. Not among them: O_CREAT and O_EXCL (CREATE
/// has them), O_NOFOLLOW (the node is what it is), O_DIRECT (the guest's buffers are not here),
/// O_ASYNC.
pub(super) fn wanted(flags: u32) -> OFlag {
    OFlag::from_bits_truncate(flags as i32)
        & (OFlag::O_ACCMODE
            | OFlag::O_APPEND
            | OFlag::O_NONBLOCK
            | OFlag::O_DSYNC
            | OFlag::O_SYNC
            | OFlag::O_NOATIME
            | OFlag::O_TRUNC)
}

/// A handle for a regular file the guest has opened.
pub(super) fn new_handle(
    id: u64,
    file: OwnedFd,
    cached: bool,
    flags: OFlag,
    device: Option<Device>,
) -> Handle {
    let noflush = noflush(flags, device);
    Handle {
        id,
        file,
        kind: Kind::Regular(Position::Given),
        open_flags: noflush | if cached { 0 } else { fopen::DIRECT_IO },
        handed_over: false,
        append: AtomicBool::new(flags.contains(OFlag::O_APPEND)),
        held: Default::default(),
        append_seen: AtomicBool::new(flags.contains(OFlag::O_APPEND)),
        last_change: Default::default(),
        questions: Default::default(),
    }
}

/// `FOPEN_NOFLUSH`, if nothing is to be written when the descriptor is closed: it cannot write, or its file is on a
/// disk of this node. The host then sends no FLUSH, for which each close(2) would wait. Bytes of a write(2) are at home
/// by then.
fn noflush(flags: OFlag, device: Option<Device>) -> u32 {
    let reads_only = flags & OFlag::O_ACCMODE == OFlag::O_RDONLY;
    let is_done = reads_only || device.is_some_and(|device| !device.writes_at_close());
    if is_done { fopen::NOFLUSH } else { 0 }
}

/// Writes `struct fuse_open_out`.
pub(super) fn put_open(call: &mut Call<'_>, handle: &Handle) {
    put_open_with(call, handle, handle.open_flags);
}

/// Writes `struct fuse_open_out` for a handle of the deputy that is not opened to be mapped.
pub(super) fn put_open_of(call: &mut Call<'_>, handle: &Handle) {
    let flags = flags_of_open(call.shared, handle, false);
    put_open_with(call, handle, flags);
}

/// Writes `struct fuse_open_out` with other `FOPEN_*` flags than the handle's.
pub(super) fn put_open_with(call: &mut Call<'_>, handle: &Handle, flags: u32) {
    call.thread.reply.u64(handle.id);
    call.thread.reply.u32(flags);
    call.thread.reply.u32(0);
}

/// The way in which any change of a file that has just been opened will show. A handle of the file needs a [`guard`] then.
pub(super) fn witness(call: &Call<'_>, node: &Node, file: BorrowedFd<'_>, found: &Found) -> Option<Witness> {
    match found.device.hides_writes() {
        true => call.shared.leases.spell(call.shared, node.id, file).map(Witness::Watch),
        false => (will_tell(file, found) || is_settled_software(file, found)).then_some(Witness::Times),
    }
}

pub(super) fn guard(call: &Call<'_>, node: &Node, handle: &Arc<Handle>, witness: Option<Witness>) {
    if let Some(Witness::Watch(_)) = witness {
        call.shared.leases.guard(call.shared, node.id, handle);
    }
}

/// Whether the pages that the host has of a file are still valid when the file is opened.
pub(super) fn still_holds(call: &Call<'_>, node: &Node, handle: &Arc<Handle>) -> bool {
    let (holds, witness) = judge_pages(call, node, handle.file.as_fd());
    guard(call, node, handle, witness);
    holds
}

fn judge_pages(call: &Call<'_>, node: &Node, file: BorrowedFd<'_>) -> (bool, Option<Witness>) {
    let find = || call.shared.devices.find(file);
    let before = find().ok().and_then(|found| Some((stamp(&found), witness(call, node, file, &found)?)));
    let Ok(found) = find() else { return (false, None) };
    let witness = before.filter(|(old, _)| *old == stamp(&found)).map(|(_, witness)| witness);
    (node.seen.still_holds(call.connection.id, &found, witness), witness)
}

/// `FOPEN_*` for a handle of the deputy that is opened to be mapped, or not.
fn flags_of_open(shared: &Shared, handle: &Handle, maps: bool) -> u32 {
    match maps {
        // A mapping reads and writes pages at their own offsets, even where read(2) follows a position that others
        // share. Bytes written through memory go home with the last close(2) too.
        true => {
            let flags = fcntl(&handle.file, FcntlArg::F_GETFL).map_or(OFlag::O_RDWR, OFlag::from_bits_retain);
            handle.open_flags & !(fopen::DIRECT_IO | fopen::NOFLUSH) | noflush(flags, None)
        }
        false if shared.is_mapped(handle.file.as_fd()) => handle.open_flags | fopen::DIRECT_IO,
        false => handle.open_flags,
    }
}

/// Answers the open of a handle that a guest brings along. The host's kernel drops its pages of the file at this open, so
/// later reads can go by a lease, like those of a file that is opened away.
fn open_brought(call: &mut Call<'_>, node: &Node, handle: &Handle, maps: bool) {
    let flags = flags_of_open(call.shared, handle, maps);
    put_open_with(call, handle, flags);
    let is_read =
        || fcntl(&handle.file, FcntlArg::F_GETFL).is_ok_and(|it| it & libc::O_ACCMODE == libc::O_RDONLY);
    if node.kind == libc::S_IFREG && !maps && flags & fopen::DIRECT_IO == 0 && is_read() {
        // The look for writers changes the owner of its open file, so it must not use the job's.
        let own = call
            .assume()
            .and_then(|()| call.shared.reopen(&handle.file, OFlag::O_RDONLY | OFlag::O_NONBLOCK));
        own.into_iter().for_each(|file| _ = judge_pages(call, node, file.as_fd()));
    }
}

pub(super) fn open(call: &mut Call<'_>, body: Request) -> Answer<Done> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let flags = body.reader().u32()?;
    if let Some(intent) = names::take_intent(call.shared, call.connection, &call.header)
        && intent.node == node.id
    {
        let handle = call.shared.handles.open(call.connection.id, intent.handle)?;
        if intent.maps {
            call.shared.note_mapped(&handle);
        }
        open_brought(call, &node, &handle, intent.maps);
        return Ok(Done::Reply);
    }
    if let Some(handle) = names::take_named(call, &node) {
        let handle = call.shared.handles.open(call.connection.id, handle)?;
        open_brought(call, &node, &handle, false);
        return Ok(Done::Reply);
    }
    if let Body::Handle(..) = &node.body {
        let handle = call.shared.handles.open(call.connection.id, node.view)?;
        // A second open by way of `/proc` has flags of its own, and the same handle.
        handle.append_seen.fetch_and(wanted(flags).contains(OFlag::O_APPEND), Ordering::SeqCst);
        put_open(call, &handle);
        return Ok(Done::Reply);
    }
    if node.is_stream() {
        return streams::open(call, &node, wanted(flags));
    }
    if flags & FMODE_EXEC != 0 {
        attributes::check_access(call, &node, AccessFlags::X_OK)?;
    }
    call.assume()?;
    let open = |flags| outwait_deputy(|| call.shared.reopen(node.fd()?, flags));
    let is_repeatable = flags & (FMODE_EXEC | libc::O_NONBLOCK as u32) == 0
        && call.connection.wire.version() >= leased_files::WITH_LEASED_FILES;
    let file = if is_repeatable {
        leased_files::open_soon(open, wanted(flags))?
    } else {
        Some(open(wanted(flags))?)
    };
    let Some(file) = file else {
        call.connection.send(&crate::abi::bare_reply(call.header.unique, leased_files::IS_LEASED));
        return Ok(Done::Unanswered);
    };
    let cached = node.device.is_some_and(|d| d.cached) && !call.shared.is_mapped(file.as_fd());
    let handle = call
        .shared
        .handles
        .add(Some(call.connection.id), |id| new_handle(id, file, cached, wanted(flags), node.device))?;
    let keep = if cached && still_holds(call, &node, &handle) { fopen::KEEP_CACHE } else { 0 };
    if cached && wanted(flags) & OFlag::O_ACCMODE == OFlag::O_RDONLY {
        name_to_host(call, node.id, &handle);
    }
    let stays = match flags & FMODE_EXEC {
        0 => stays(call.shared),
        _ => {
            handle.last_change.ignore();
            0
        }
    };
    call.is_opened = cached;
    put_open_with(call, &handle, handle.open_flags | keep | stays);
    let access = wanted(flags) & OFlag::O_ACCMODE;
    let takes_changes =
        cached && access != OFlag::O_RDONLY && may_change_ahead(call, node.device, &handle, wanted(flags));
    if takes_changes {
        call.brings.grant = delegations::of_file(call, &node, handle.file.as_fd());
    }
    if cached {
        put_file(call, &handle, keep == 0 && access == OFlag::O_RDONLY);
    } else if access == OFlag::O_RDONLY && node.device.is_some_and(|device| !device.cached) {
        kernel_files::put_contents(call, handle.file.as_fd());
    }
    let (caller, _) = call.shared.identity.squash(call.header.uid, call.header.gid);
    // No flag guards a file that can be emptied.
    let is_callers = || nix::sys::stat::fstat(&handle.file).is_ok_and(|found| found.st_uid == caller);
    if takes_changes && wanted(flags).contains(OFlag::O_TRUNC) && is_callers() {
        call.brings.marks |= OWNED;
    }
    Ok(Done::Reply)
}

/// Repeats a change of a program's file for a moment while it is refused. The host's kernel has found that no guest runs the
/// program, but a deputy may have it for a second longer than its guest.
pub(super) fn outwait_deputy<T>(change: impl Fn() -> Answer<T>) -> Answer<T> {
    for pause_ms in [1, 2, 5, 12, 30, 100, 250, 600, 500] {
        match change() {
            Err(Errno::ETXTBSY) => std::thread::sleep(std::time::Duration::from_millis(pause_ms)),
            done => return done,
        }
    }
    change()
}

/// [`fopen::STAYS`], if there are descriptors to spare.
pub(super) fn stays(shared: &Shared) -> u32 {
    if shared.nodes.keeper.lets_stay(shared.handles.len()) { fopen::STAYS } else { 0 }
}

/// Writes what the guest asks for next: the file's attributes, and its contents if it is small and the host `lacks` them.
pub(super) fn put_file(call: &mut Call<'_>, handle: &Handle, lacks: bool) {
    let mut brings =
        Brings { marks: WITH_FILE, said: call.shared.said.load(Ordering::SeqCst), ..call.brings };
    let Ok(found) = call.shared.devices.find(handle.file.as_fd()) else { return };
    let size = usize::try_from(found.st.stx_size).unwrap_or(usize::MAX);
    put_attr(&mut call.thread.reply, &found, Shown::Plain);
    found.home_stat().put(&mut call.thread.reply);
    if lacks && size <= SMALL {
        // One byte more would show that the file has grown.
        let got = nix::sys::uio::pread(&handle.file, call.thread.reply.room(size + 1), 0);
        if got == Ok(size) {
            call.thread.reply.advance(size);
            brings.marks |= WHOLE;
        }
    }
    call.brings = brings;
}

/// Tells the host which file is opened, since the host may have the same file ([`crate::host`]). The notice goes out
/// before the answer, and so before anything is read.
pub(super) fn name_to_host(call: &mut Call<'_>, node: u64, handle: &Handle) {
    let Ok(libc::stat { st_size: size, st_mode: mode, .. }) = nix::sys::stat::fstat(&handle.file) else {
        return;
    };
    if size < WORTH_NAMING {
        return;
    }
    let number = handle.file.as_raw_fd().to_string();
    if let Ok(path) = readlinkat(&call.shared.descriptors, number.as_str()) {
        let mut notice = Reply::empty();
        notice.u64(handle.id);
        notice.u64(size as u64);
        let digest = Version::of(handle.file.as_fd()).and_then(|version| {
            // A file system that lets one user in has this thread become that user.
            nix::unistd::getuid().is_root().then(assume_own)?;
            version.digest(handle.file.as_fd())
        });
        if digest.is_some() {
            loans::offer(call, node, handle.file.as_fd(), path.as_ref());
        }
        notice.bytes(&digest.map_or([0; 32], Into::into));
        // A file that its owner keeps from others is not to outlast the job on another node's disk.
        notice.u32(u32::from(mode & libc::S_IROTH != 0));
        notice.bytes(path.as_bytes());
        call.connection.send_by(|wire| wire.send_soon(notice.finish_notification(NOTIFY_NAME)));
    }
}

impl Shared {
    /// Whether files may be open that no guest has open.
    pub(super) fn has_descriptors(&self) -> bool {
        self.nodes.keeper.has_room(self.handles.len())
    }

    /// Ends one open of a file or folder.
    pub(super) fn close(&self, connection: &Connection, handle: u64) {
        self.moves.close(handle);
        self.handles.release(connection.id, handle);
    }

    /// Makes a handle of an open file of the deputy; see [`super::HomeView::add_handle`].
    pub(super) fn hand_over(&self, file: OwnedFd, kind: HandleKind) -> io::Result<u64> {
        let found = self.devices.find(file.as_fd())?;
        let flags = OFlag::from_bits_retain(fcntl(&file, FcntlArg::F_GETFL)?);
        let kind = match kind {
            HandleKind::Stream => Kind::Stream(streams::state_of(&file, &found)),
            HandleKind::Directory if found.kind() == libc::S_IFDIR => {
                Kind::Directory(nix::unistd::lseek(&file, 0, Whence::SeekCur).ok().into())
            }
            HandleKind::Place if found.kind() == libc::S_IFDIR => Kind::Directory(Default::default()),
            HandleKind::Place => Kind::Regular(Position::Given),
            HandleKind::Regular { shared_position } if found.kind() == libc::S_IFREG => {
                Kind::Regular(match shared_position {
                    false => Position::Given,
                    true => Position::Shared(nix::unistd::lseek(&file, 0, Whence::SeekCur)?.into()),
                })
            }
            kind => {
                let what = format!("descriptor is not of the kind {kind:?} (type {:o})", found.kind());
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
        };
        let open_flags = flags_of(&kind, &found, flags);
        let handle = self.handles.add(None, |id| Handle {
            id,
            file,
            kind,
            open_flags,
            handed_over: true,
            append: AtomicBool::new(flags.contains(OFlag::O_APPEND)),
            held: Default::default(),
            append_seen: AtomicBool::new(flags.contains(OFlag::O_APPEND)),
            last_change: Default::default(),
            questions: Default::default(),
        })?;
        Ok(handle.id)
    }
}

/// The handle that suits a mapping of a regular file best. `inode` is the file's inode number as hosts are told it.
pub(super) fn handle_of_inode(shared: &Shared, inode: u64) -> Option<Arc<Handle>> {
    let inode_of = |file: BorrowedFd<'_>| shared.devices.find(file).ok().map(|it| it.shown_inode());
    let of_node = |node| inode_of(shared.nodes.get(node).ok()?.fd().ok()?.as_fd());
    let inode = provisional_node(inode).and_then(of_node).unwrap_or(inode);
    let fitness = |handle: &Handle| {
        if inode_of(handle.file.as_fd())? != inode {
            return None;
        }
        match OFlag::from_bits_retain(fcntl(&handle.file, FcntlArg::F_GETFL).ok()?) & OFlag::O_ACCMODE {
            OFlag::O_RDWR => Some(2),
            OFlag::O_RDONLY => Some(1),
            _ => None,
        }
    };
    let all = shared.handles.regular().into_iter();
    let fitting = all.filter_map(|handle| Some((fitness(&handle)?, handle)));
    // Of equally good handles, the oldest is taken: the choice is the same every time.
    fitting.max_by_key(|(fitness, handle)| (*fitness, Reverse(handle.id))).map(|(_, handle)| handle)
}

fn flags_of(kind: &Kind, found: &Found, flags: OFlag) -> u32 {
    match kind {
        Kind::Stream(_) => STREAM_FLAGS,
        Kind::Directory(_) | Kind::Semaphore(_) => 0,
        Kind::Regular(position) => {
            let direct = match position {
                Position::Shared(_) => fopen::DIRECT_IO | IS_SHARED,
                Position::Given if found.device.cached => 0,
                Position::Given => fopen::DIRECT_IO,
            };
            direct | noflush(flags, Some(found.device))
        }
    }
}

pub(super) fn read(call: &mut Call<'_>, body: Request) -> Answer<Done> {
    let mut r = body.reader();
    let handle = call.shared.handles.get(r.u64()?)?;
    let offset = r.offset()?;
    let size = r.u32()?.min(MAX_WRITE) as usize;
    let read_flags = r.u32()?;
    let for_cache = read_flags & READ_LOCKOWNER == 0;
    let _lock_owner = r.u64()?;
    let flags = OFlag::from_bits_retain(r.u32()? as i32);
    match &handle.kind {
        // Bytes that went into the host's page cache, after readahead(2) for example, would never reach a read(2).
        Kind::Stream(_) if for_cache => return Err(Errno::EINVAL),
        Kind::Stream(_) => {
            return streams::read(
                call,
                handle,
                size,
                flags.contains(OFlag::O_NONBLOCK),
                read_flags & WANTS_PREVIEW != 0,
            );
        }
        Kind::Directory(_) => return Err(Errno::EISDIR),
        Kind::Semaphore(_) => return Err(Errno::EBADF),
        Kind::Regular(_) => {
            // Files of the kernel's own judge each read.
            if handle.open_flags & fopen::DIRECT_IO != 0 {
                call.assume()?;
            }
            let room = call.thread.reply.room(size);
            let got = handle.transfer(offset, for_cache || read_flags & READS_AT != 0, |at| match at {
                Some(offset) => nix::sys::uio::pread(&handle.file, room, offset),
                None => nix::unistd::read(&handle.file, room),
            })?;
            call.thread.reply.advance(got);
        }
    }
    Ok(Done::Reply)
}

/// Reads like [`read`]. If the host has the same bytes, the answer says only that ([`op::READ_UNLESS`]).
pub(super) fn read_unless(call: &mut Call<'_>, mut body: Request) -> Answer<Done> {
    let mut r = body.reader();
    // Streams have threads of their own to wait in. A file that is not read at the request's offset has no local copy
    // at the host.
    let handle = call.shared.handles.get(r.u64()?)?;
    if !matches!(handle.kind, Kind::Regular(Position::Given)) {
        return Err(Errno::EINVAL);
    }
    let hash: [u8; 32] =
        body.bytes().get(READ_IN..).and_then(|hash| hash.try_into().ok()).ok_or(Errno::EINVAL)?;
    body.truncate(READ_IN);
    read(call, body)?;
    match blake3::hash(call.thread.reply.body()) == hash {
        true => Ok(Done::Same),
        false => Ok(Done::Reply),
    }
}

pub(super) fn write(call: &mut Call<'_>, mut body: Request) -> Answer<Done> {
    let mut r = body.reader();
    let handle = call.shared.handles.get(r.u64()?)?;
    let offset = r.offset()?;
    let size = r.u32()? as usize;
    let write_flags = r.u32()?;
    let _lock_owner = r.u64()?;
    let flags = OFlag::from_bits_retain(r.u32()? as i32);
    r.u32()?;
    if r.0.len() != size {
        return Err(Errno::EINVAL);
    }
    body.skip(40);
    if handle.is_stream() {
        return streams::write(call, handle, body, flags.contains(OFlag::O_NONBLOCK));
    }
    let Kind::Regular(_) = &handle.kind else { return Err(Errno::EBADF) };
    // Under the caller's ids, so that home's kernel takes set-user-ID off as it would for him, and
    // counts the blocks as his.
    call.assume()?;
    let from_cache = write_flags & WRITE_CACHE != 0;
    if !from_cache {
        follow_append(&handle, flags)?;
    }
    let put = if from_cache {
        write_page(call.shared, &handle, body.bytes(), offset)?
    } else {
        handle.held.write(body.bytes(), write_flags & GOES_ON != 0, |bytes| {
            handle.transfer(offset, write_flags & WRITES_AT != 0, |at| {
                removed::outwait(call.shared, || match at {
                    Some(offset) => nix::sys::uio::pwrite(&handle.file, bytes, offset),
                    None => nix::unistd::write(&handle.file, bytes),
                })
            })
        })?
    };
    if !from_cache {
        mapped::written(call, &handle, offset as u64, put as u64);
    }
    call.thread.reply.u32(put as u32);
    let device = call.shared.nodes.get(call.header.nodeid).ok().and_then(|node| node.device);
    let may_go_ahead = !from_cache && may_write_ahead(call, device, &handle, flags);
    call.thread.reply.u32(may_go_ahead.into());
    Ok(Done::Reply)
}

/// Follows the guest's O_APPEND. A FUSE server is not told of fcntl(F_SETFL), but each write says whether O_APPEND is
/// on. The flag is taken off only if it was seen on, so that a forgotten flag never turns an append into an overwrite.
fn follow_append(handle: &Handle, flags: OFlag) -> Answer<()> {
    let wants = flags.contains(OFlag::O_APPEND);
    let seen = handle.append_seen.swap(wants, Ordering::SeqCst);
    let has = handle.append.load(Ordering::SeqCst);
    if wants == has || (!wants && !seen) {
        return Ok(());
    }
    let mut now = OFlag::from_bits_retain(fcntl(&handle.file, FcntlArg::F_GETFL)?);
    now.set(OFlag::O_APPEND, wants);
    fcntl(&handle.file, FcntlArg::F_SETFL(now))?;
    handle.append.store(wants, Ordering::SeqCst);
    Ok(())
}

/// Writes a page of a shared mapping at its own offset, whatever descriptor the kernel has guessed: a pwrite to one
/// with O_APPEND would append the page (pwrite(2), "BUGS"). If somebody has made the file shorter, bytes behind its end
/// are dropped, as home's kernel would have dropped the page.
fn write_page(shared: &Shared, handle: &Handle, data: &[u8], offset: i64) -> Answer<usize> {
    let room = nix::sys::stat::fstat(&handle.file)?.st_size.saturating_sub(offset).max(0) as usize;
    let kept = &data[..data.len().min(room)];
    let mut put = 0;
    // The host's kernel does not look how much was written (fuse_writepage_end), so the answer is all of it, or an
    // error.
    while put < kept.len() {
        match write_at(shared, handle, &kept[put..], offset.saturating_add(put as i64))? {
            0 => return Err(Errno::EIO),
            more => put += more,
        }
    }
    Ok(data.len())
}

fn write_at(shared: &Shared, handle: &Handle, data: &[u8], offset: i64) -> Answer<usize> {
    if !handle.append.load(Ordering::SeqCst) {
        return nix::sys::uio::pwrite(&handle.file, data, offset);
    }
    match rw_flags::write(handle.file.as_fd(), data, offset, rw_flags::NOAPPEND) {
        Ok(put) => Ok(put),
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => {
            let other = shared.reopen(&handle.file, OFlag::O_WRONLY)?;
            nix::sys::uio::pwrite(other, data, offset)
        }
        Err(error) => Err(Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))),
    }
}

pub(super) fn release(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    call.shared.close(call.connection, r.u64()?);
    Ok(())
}

/// Answers the close(2) of one descriptor: network file systems write at this point, and may fail.
pub(super) fn flush(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let handle = call.shared.handles.get(r.u64()?)?;
    if handle.is_stream() {
        return Ok(());
    }
    let copy = nix::unistd::dup(&handle.file)?;
    nix::unistd::close(copy)
}

pub(super) fn fsync(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let handle = call.shared.handles.get(r.u64()?)?;
    let flags = r.u32()?;
    let data_only = flags & 1 != 0;
    if data_only { nix::unistd::fdatasync(&handle.file) } else { nix::unistd::fsync(&handle.file) }?;
    if flags & WANTS_ATTRIBUTES != 0 {
        put_file(call, &handle, false);
    }
    Ok(())
}

pub(super) fn fallocate(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let handle = call.shared.handles.get(r.u64()?)?;
    let (offset, length, mode) = (r.offset()?, r.offset()?, r.u32()?);
    let mode = FallocateFlags::from_bits(mode as i32).ok_or(Errno::EOPNOTSUPP)?;
    call.assume()?;
    removed::outwait(call.shared, || nix::fcntl::fallocate(&handle.file, mode, offset, length))
}

/// Finds data or a hole: only SEEK_DATA and SEEK_HOLE come here. The position of a description that others may share
/// must not move, so the file is opened once more.
pub(super) fn lseek(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let handle = call.shared.handles.get(r.u64()?)?;
    let offset = r.offset()?;
    let whence = match r.u32()? as i32 {
        libc::SEEK_DATA => Whence::SeekData,
        libc::SEEK_HOLE => Whence::SeekHole,
        _ => return Err(Errno::EINVAL),
    };
    let found = if handle.handed_over {
        assume_own();
        let other = call.shared.reopen(&handle.file, OFlag::O_RDONLY | OFlag::O_NONBLOCK)?;
        nix::unistd::lseek(other, offset, whence)?
    } else {
        nix::unistd::lseek(&handle.file, offset, whence)?
    };
    call.thread.reply.u64(found as u64);
    Ok(())
}

pub(super) fn copy_file_range(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let from = call.shared.handles.get(r.u64()?)?;
    let offset_in = r.offset()?;
    let _node = r.u64()?;
    let to = call.shared.handles.get(r.u64()?)?;
    let offset_out = r.offset()?;
    let length = usize::try_from(r.u64()?).map_err(|_| Errno::EINVAL)?;
    // The answer has 32 bits for the length, and a worker is not to be gone for long.
    let length = length.min(64 << 20);
    call.assume()?;
    let named = r.u32()?;
    let start_in = from.start_of(offset_in, named & READS_AT != 0)?;
    let start_out = to.start_of(offset_out, named & WRITES_AT != 0)?;
    let copied = rw_flags::copy_range(from.file.as_fd(), start_in, to.file.as_fd(), start_out, length)
        .map_err(|e| Errno::from_raw(e.raw_os_error().unwrap_or(libc::EIO)))?;
    if named & READS_AT == 0 {
        from.has_copied(offset_in, start_in, copied)?;
    }
    if named & WRITES_AT == 0 {
        to.has_copied(offset_out, start_out, copied)?;
    }
    call.thread.reply.u32(copied as u32);
    call.thread.reply.u32(0);
    Ok(())
}
