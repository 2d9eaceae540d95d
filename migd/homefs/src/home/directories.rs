//! Open directories. Positions are the file system's own, so they mean the same on every host and
//! at home.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, PoisonError};

use linux::dirents;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::unistd::Whence;

use super::handles::{Handle, Kind};
use super::nodes::{Body, Node};
use super::places::Goal;
use super::{Call, early_opens, places};
use crate::abi::{Answer, Dirent, MAX_WRITE, ROOT_ID, Reader, WHOLE, WITH_OPENED_FOLDERS};

/// Length of `struct linux_dirent64` before the name.
const LINUX_DIRENT: usize = 19;
/// Length of the longest one with its name. A batch that leaves room for it is most likely the last.
const LONGEST_DIRENT: usize = 280;
/// Most bytes of entries that home's kernel is asked for at once.
const BATCH: usize = 32 << 10;

pub(super) fn open(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let node = call.shared.nodes.get(call.header.nodeid)?;
    let flags = r.u32()?;
    let handed_over = match &node.body {
        Body::TokenDir | Body::Link(..) => return Err(Errno::EACCES),
        Body::Handle(_, false) => Some(node.view),
        _ => match places::arrive(call, node.id) {
            Some(Goal::Handle(handle)) => Some(handle),
            _ => None,
        },
    };
    let handle = match handed_over {
        Some(handle) => call.shared.handles.open(call.connection.id, handle)?,
        None => {
            call.is_opened = true;
            early_opens::supply(call);
            open_anew(call, &node, flags)?
        }
    };
    call.shared.moves.open(call.shared, handle.id, node.id);
    call.thread.reply.u64(handle.id);
    call.thread.reply.u32(0);
    call.thread.reply.u32(0);
    // opendir(3) calls fstat(2) next.
    let is_plain = call.is_opened && node.view == 0 && node.id != ROOT_ID;
    let is_local = node.device.is_some_and(|device| device.changes_only_here);
    if is_plain && is_local && call.connection.wire.version() >= WITH_OPENED_FOLDERS {
        super::files::put_file(call, &handle, false);
    }
    Ok(())
}

/// Opens a folder with the guest's rights.
pub(super) fn open_anew(call: &mut Call<'_>, node: &Node, flags: u32) -> Answer<Arc<Handle>> {
    call.assume()?;
    let file = call.shared.reopen(node.fd()?, wanted(flags))?;
    call.shared.handles.add(Some(call.connection.id), |id| new_handle(id, file))
}

/// The flags with which home opens a folder for a guest's.
pub(super) fn wanted(flags: u32) -> OFlag {
    OFlag::from_bits_truncate(flags as i32) & (OFlag::O_NOATIME | OFlag::O_NONBLOCK) | OFlag::O_DIRECTORY
}

/// A handle for a folder that was just opened.
pub(super) fn new_handle(id: u64, file: OwnedFd) -> Handle {
    Handle {
        id,
        file,
        kind: Kind::Directory(Mutex::new(Some(0))),
        open_flags: 0,
        handed_over: false,
        append: AtomicBool::new(false),
        held: Default::default(),
        append_seen: AtomicBool::new(false),
        last_change: Default::default(),
        questions: Default::default(),
    }
}

pub(super) fn read(call: &mut Call<'_>, mut r: Reader<'_>) -> Answer<()> {
    let handle = call.shared.handles.get(r.u64()?)?;
    let Kind::Directory(reading) = &handle.kind else { return Err(Errno::ENOTDIR) };
    let mut position = r.offset()?;
    let limit = (r.u32()?).min(MAX_WRITE) as usize;
    let mut left_at = reading.lock().unwrap_or_else(PoisonError::into_inner);
    // A seek is made only if the position has moved. Where the file system finds a position by counting entries, a seek
    // in a directory that changes would miss some of them.
    if left_at.take() != Some(position) {
        nix::unistd::lseek(handle.file.as_fd(), position, Whence::SeekSet)?;
    }
    let mut batch = std::mem::take(&mut call.thread.scratch);
    batch.resize(BATCH, 0);
    let ask = limit.clamp(512, BATCH);
    let result = loop {
        let got = match dirents::read(handle.file.as_fd(), &mut batch[..ask]) {
            Ok(0) => {
                // The host need not ask for the end of the list.
                call.brings.marks |= WHOLE;
                break Ok(());
            }
            Ok(got) => got,
            Err(error) => break Err(Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO))),
        };
        let (next, full) = put_batch(call, &batch[..got], limit, position);
        position = next;
        if full {
            // Entries that did not fit are read again by the next request. Home's position is to be where the guest's
            // is.
            break nix::unistd::lseek(handle.file.as_fd(), position, Whence::SeekSet).map(drop);
        }
        if got + LONGEST_DIRENT > ask && limit - call.thread.reply.body_len().min(limit) < BATCH {
            break Ok(());
        }
    };
    call.thread.scratch = batch;
    *left_at = result.is_ok().then_some(position);
    match result {
        Err(errno) if call.thread.reply.body_len() == 0 => Err(errno),
        _ => Ok(()),
    }
}

/// Appends the entries of one getdents64 as far as they fit; gives the position after the last one,
/// and whether one did not fit.
fn put_batch(call: &mut Call<'_>, batch: &[u8], limit: usize, mut position: i64) -> (i64, bool) {
    let mut rest = Reader(batch);
    while let Some(entry) = entry(&mut rest) {
        if call.thread.reply.body_len() + entry.size() > limit {
            return (position, true);
        }
        entry.put(&mut call.thread.reply);
        position = entry.next as i64;
    }
    (position, false)
}

/// The next record of getdents64(2).
pub(super) fn entry<'a>(r: &mut Reader<'a>) -> Option<Dirent<'a>> {
    let (inode, next, length) = (r.u64().ok()?, r.u64().ok()?, r.u16().ok()?);
    let rest = r.bytes(usize::from(length).checked_sub(LINUX_DIRENT - 1)?).ok()?;
    let (kind, name) = rest.split_first()?;
    let end = name.iter().position(|b| *b == 0)?;
    Some(Dirent { inode, next, kind: *kind, name: &name[..end] })
}
