//! Reads, writes and copies.

use crate::proto::fuse::{
    Answer, CopyFileRangeIn, MAX_WRITE, NumberOut, Reader, Request, TransferIn, errno_of, fopen, op,
};
use crate::proto::{Hints, Outcome, Purpose, Written};
use crate::server::Shared;
use crate::server::call::{Call, Done};
use crate::server::handles::{Handle, Kind, Position};
use crate::server::streams;
use linux::rw_flags;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::uio::{pread, pwrite};
use nix::unistd::Whence;
use std::os::fd::AsFd;

/// The alignment of memory that any disk accepts with `O_DIRECT`.
const PAGE: usize = 4096;
/// Most bytes of one copy. The reply has 32 bits for the length, and a worker is not to be gone for long.
const LONGEST_COPY: u64 = 64 << 20;

/// Whether a request is a write for whose result no program waits.
pub fn is_taken_for_done(hints: &Hints, request: Request<'_>) -> bool {
    let is_write_back = || request.arguments().is_ok_and(|write: TransferIn| write.is_write_back());
    request.header.opcode == op::WRITE && (hints.purpose == Purpose::WriteBehind || is_write_back())
}

pub fn read(call: &mut Call<'_>, read: TransferIn) -> Answer<Done> {
    let (handle, size) = (call.shared.handles.get(read.fh)?, read.size.min(MAX_WRITE) as usize);
    match &handle.kind {
        // Bytes that went into the host's page cache, after readahead(2) for example, would never reach a read(2).
        Kind::Stream(_) if !read.is_direct() => return Err(Errno::EINVAL),
        Kind::Stream(_) => {
            let nonblock = handle.is_nonblocking(read.has(libc::O_NONBLOCK));
            return streams::read(call, handle, size, nonblock);
        }
        Kind::Directory(_) => return Err(Errno::EISDIR),
        Kind::Semaphore(_) => return Err(Errno::EBADF),
        Kind::Regular(_) => {}
    }
    // Files of the kernel's own judge each read.
    if handle.open_flags & fopen::DIRECT_IO != 0 {
        call.assume()?;
    }
    if call.hints.wants_lease && call.node()?.is_leasable() {
        super::attributes::getattr(call, None)?;
    }
    let room = call.thread.payload.aligned_room(size, PAGE);
    let got = handle.transfer(read.offset, !read.is_direct() || call.hints.reads_at, |at| match at {
        Some(offset) => pread(&handle.file, room, offset),
        None => nix::unistd::read(&handle.file, room),
    })?;
    call.thread.payload.advance(got);
    let is_same = matches!(call.hints.purpose, Purpose::ReadUnless(hash) if blake3::hash(call.thread.payload.bytes()) == hash);
    Ok(Done::Now(if is_same { Outcome::Same } else { Outcome::Bytes }))
}

pub fn write(call: &mut Call<'_>, request: Request<'_>) -> Answer<Done> {
    let mut r = Reader(request.body);
    let write: TransferIn = r.parse()?;
    let (shared, handle, mut bytes) = (call.shared, call.shared.handles.get(write.fh)?, r.0);
    if bytes.len() != write.size as usize {
        return Err(Errno::EINVAL);
    }
    let position = match &handle.kind {
        Kind::Stream(_) => {
            let nonblock = handle.is_nonblocking(write.has(libc::O_NONBLOCK));
            return streams::write(call, handle, bytes, nonblock);
        }
        Kind::Regular(position) => position,
        Kind::Directory(_) | Kind::Semaphore(_) => return Err(Errno::EBADF),
    };
    // Under the caller's ids, so that home's kernel takes set-user-ID off, and counts the blocks as the caller's.
    call.assume()?;
    if write.is_write_back() {
        write_pages(shared, &handle, bytes, write.offset)?;
        return Ok(Done::Now(Outcome::Written(Written { size: write.size, ..Written::default() })));
    }
    let appends = handle.follow_append(write.has(libc::O_APPEND))?;
    if write.has(libc::O_APPEND) && !call.hints.writes_at {
        // The host's kernel has taken the end of the file for the offset. That is no lseek(2).
        handle.is_away_at(write.offset);
    }
    if handle.flags().contains(OFlag::O_DIRECT) {
        let room = call.thread.payload.aligned_room(bytes.len(), PAGE);
        room.copy_from_slice(bytes);
        bytes = room;
    }
    // Only write(2) tells where an append has ended.
    let tells_end = appends && matches!(position, Position::Given);
    let mut size = 0;
    loop {
        let (rest, offset) = (&bytes[size..], write.offset.saturating_add(size as i64));
        let put = handle.transfer(offset, call.hints.writes_at, |at| {
            shared.last_removal.outwait(|| match at.filter(|_| !tells_end) {
                Some(offset) => pwrite(&handle.file, rest, offset),
                None => nix::unistd::write(&handle.file, rest),
            })
        })?;
        size += put;
        // A guest that takes the write for done would not repeat the rest.
        match (put, size == bytes.len() || call.hints.purpose != Purpose::WriteBehind) {
            (_, true) => break,
            (0, false) => return Err(Errno::EIO),
            _ => {}
        }
    }
    let end = tells_end.then(|| nix::unistd::lseek(&handle.file, 0, Whence::SeekCur)).transpose()?;
    Ok(Done::Now(Outcome::Written(Written { size: size as u32, end, room: handle.room() })))
}

/// Writes pages of a shared mapping at their own offset, whatever descriptor the kernel has guessed. If somebody has made the file
/// shorter, the bytes behind its end are dropped, as home's kernel would have dropped them.
fn write_pages(shared: &Shared, handle: &Handle, bytes: &[u8], mut offset: i64) -> Answer<()> {
    let room = handle.length().ok_or(Errno::EIO)?.saturating_sub(offset).max(0) as usize;
    let mut rest = &bytes[..bytes.len().min(room)];
    // With O_APPEND a pwrite(2) appends ("BUGS"), and with O_DIRECT it takes only whole blocks.
    let is_unfit = handle.flags().intersects(OFlag::O_APPEND | OFlag::O_DIRECT);
    let plain = is_unfit
        .then(|| linux::rights::with_capabilities(|| shared.reopen(&handle.file, OFlag::O_WRONLY)))
        .transpose()?;
    // The host's kernel does not look how much was written (`fuse_writepage_end`), so the reply is all of it, or an error.
    while !rest.is_empty() {
        match shared.last_removal.outwait(|| pwrite(plain.as_ref().unwrap_or(&handle.file), rest, offset))? {
            0 => return Err(Errno::EIO),
            put => (rest, offset) = (&rest[put..], offset + put as i64),
        }
    }
    Ok(())
}

pub fn copy(call: &mut Call<'_>, copy: CopyFileRangeIn) -> Answer<()> {
    let (from, to) = (call.shared.handles.get(copy.fh_in)?, call.shared.handles.get(copy.fh_out)?);
    let Hints { reads_at, writes_at, .. } = *call.hints;
    call.assume()?;
    let (start_in, start_out) =
        (from.start_of(copy.off_in, reads_at)?, to.start_of(copy.off_out, writes_at)?);
    let length = copy.len.min(LONGEST_COPY) as usize;
    let copied = rw_flags::copy_range(from.file.as_fd(), start_in, to.file.as_fd(), start_out, length)
        .map_err(errno_of)?;
    if !reads_at {
        from.has_copied(copy.off_in, start_in, copied)?;
    }
    if !writes_at {
        to.has_copied(copy.off_out, start_out, copied)?;
    }
    call.thread.payload.put(&NumberOut::new(copied));
    Ok(())
}
