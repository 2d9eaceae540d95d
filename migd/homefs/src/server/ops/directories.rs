//! Open directories. Positions are the file system's own, so they mean the same on every host and at home.

use crate::lease::Object;
use crate::proto::fuse::{Answer, Dirent, DirentHead, MAX_WRITE, OpenIn, Reader, TransferIn, errno_of};
use crate::proto::paths::Goal;
use crate::proto::{Fact, Opened, Outcome};
use crate::server::call::Call;
use crate::server::handles::{Handle, Kind};
use crate::server::nodes::Body;
use crate::server::places;
use linux::dirents;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use nix::unistd::{Whence, lseek};
use std::os::fd::{AsFd, BorrowedFd};

/// Length of `struct linux_dirent64` before its type and name.
const LINUX_DIRENT: usize = 18;
/// Most bytes of entries that home's kernel is asked for at once.
const BATCH: usize = 32 << 10;
/// Longest list that a host gets whole, bytes: some 10,000 names.
const LONGEST_LIST: usize = 512 << 10;

pub fn open(call: &mut Call<'_>, OpenIn { flags, .. }: OpenIn) -> Answer<Outcome> {
    let (shared, node) = (call.shared, call.node()?);
    let handed_over = match (&node.body, places::arrive(call, node.id)) {
        (Body::TokenDir | Body::Link(..), _) => return Err(Errno::EACCES),
        (Body::Handle(_, false), _) => Some(node.view),
        (_, Some(Goal::Handle(handle))) => Some(handle),
        _ => None,
    };
    let opened = match handed_over {
        Some(handle) => shared.handles.open(call.connection.id, handle)?.opened(),
        None => {
            let lease = shared.leases.begin(&node, Object::attributes(node.id));
            call.assume_over(&[&node])?;
            let flags = OFlag::from_bits_truncate(flags as i32) & (OFlag::O_NOATIME | OFlag::O_NONBLOCK);
            let file = shared.reopen(node.fd()?, flags | OFlag::O_DIRECTORY)?;
            if lease.is_some() {
                let stat = shared.devices.find(file.as_fd())?.stat();
                call.add_leased(lease, Fact::Stat { node: node.id, stat });
            }
            let make = |id| Handle::new(id, file, Kind::Directory(Some(0).into()), node.device);
            let handle = shared.handles.add(Some(call.connection.id), make)?;
            Opened {
                lease: lease.filter(|_| shared.nodes.fd_cache.lets_stay(shared.handles.len())),
                ..handle.opened()
            }
        }
    };
    shared.moves.open(shared, opened.handle, node.id);
    Ok(Outcome::Opened(opened))
}

pub fn read(call: &mut Call<'_>, read: TransferIn) -> Answer<()> {
    let handle = call.shared.handles.get(read.fh)?;
    let Kind::Directory(left_at) = &handle.kind else { return Err(Errno::ENOTDIR) };
    let (mut left_at, mut entries) = (left_at.lock(), Vec::new());
    // A seek is made only if the position has moved. Where the file system finds a position by counting entries, a seek in a
    // directory that changes would miss some of them.
    if left_at.take() != Some(read.offset) {
        lseek(&handle.file, read.offset, Whence::SeekSet)?;
    }
    let has_all = fill(handle.file.as_fd(), &mut entries, read.size.min(MAX_WRITE) as usize, false)?;
    let position = Dirent::all(&entries).last().map_or(read.offset, |last| last.head.off as i64);
    if !has_all {
        // The next request reads the entries again that did not fit. Home's position is to be where the guest's is.
        lseek(&handle.file, position, Whence::SeekSet)?;
    }
    *left_at = Some(position);
    call.thread.payload.put(&entries[..]);
    Ok(())
}

/// Adds the list of the request's folder, if that can be leased. The host also learns from it which names are missing.
pub fn add_list(call: &mut Call<'_>) -> Option<()> {
    let (folder, mut entries) = (call.node().ok()?, Vec::new());
    let lease = call.shared.leases.begin_in_folder(call.shared, &folder, Object::attributes(folder.id))?;
    // The way by `.` takes the right to search the folder, as a look-up does.
    let open =
        |flags| openat(folder.fd()?, ".", flags | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
    let is_read = call.header.opcode == crate::proto::fuse::op::OPENDIR;
    let file = open(if is_read { OFlag::empty() } else { OFlag::O_NOATIME })
        .or_else(|_| open(OFlag::empty()))
        .ok()?;
    fill(file.as_fd(), &mut entries, LONGEST_LIST, true).ok()?.then_some(())?;
    call.add_leased(Some(lease), Fact::List { folder: folder.id, entries });
    Some(())
}

/// Reads one batch of entries, or batches `to_end`, as far as they fit into `limit` bytes. Returns whether all have.
fn fill(folder: BorrowedFd<'_>, entries: &mut Vec<u8>, limit: usize, to_end: bool) -> Answer<bool> {
    // An entry takes at most 8 bytes more in a reply than the 24 or more that it has here. So a batch mostly fits.
    let mut batch = vec![0; (limit / 4 * 3).clamp(512, BATCH)];
    loop {
        let got = dirents::read(folder, &mut batch).map_err(errno_of)?;
        let mut rest = Reader(&batch[..got]);
        while let Some(entry) = next_entry(&mut rest) {
            if entries.len() + entry.size() > limit {
                return Ok(false);
            }
            entry.put(entries);
        }
        if got == 0 || !to_end {
            return Ok(true);
        }
    }
}

/// The next record of getdents64(2).
fn next_entry<'a>(r: &mut Reader<'a>) -> Option<Dirent<'a>> {
    let (ino, off, length) = (r.parse().ok()?, r.parse().ok()?, r.parse::<u16>().ok()?);
    let mut rest = Reader(r.bytes(usize::from(length).checked_sub(LINUX_DIRENT)?).ok()?);
    let (kind, name) = (rest.parse::<u8>().ok()?, rest.string().ok()?);
    Some(Dirent { head: DirentHead { ino, off, namelen: name.len() as u32, kind: kind.into() }, name })
}
