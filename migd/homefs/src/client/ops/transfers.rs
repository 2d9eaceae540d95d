//! Reads of regular files, writes, and copies.

use super::opens::note_use;
use crate::client::call::Call;
use crate::client::local::copies::LocalCopy;
use crate::client::open_files::OpenFile;
use crate::client::streams;
use crate::client::threads::{appends, forked_buffers, repeat};
use crate::client::write_behind::Write;
use crate::proto::fuse::{Answer, CopyFileRangeIn, InvalInodeOut, NumberOut, Reader, TransferIn, notify};
use crate::proto::{Hints, Outcome, Purpose};
use nix::errno::Errno;
use std::time::Instant;
use zerocopy::IntoBytes;

pub fn read(call: &Call<'_>) -> Answer<()> {
    let (view, read): (_, TransferIn) = (call.view, call.request.arguments()?);
    let file = call.file().ok_or(Errno::EBADF)?;
    if read.is_direct() && repeat::at_home_if_mapped(call) {
        return Ok(());
    }
    note_use(view, &file);
    let wants_lease = !read.is_direct() && !view.cache.reads_pages(file.node) && file.state().reads_pages;
    let is_unchanged = view.cache.has_version(file.node, file.opened.version);
    if let Some(bytes) = is_unchanged.then(|| from_contents(&file, read)).flatten() {
        return answer_read(call, read, &bytes);
    }
    let copy = file
        .copy
        .get_or_init(|| LocalCopy::open(file.opened.described.as_ref()?, view.local.disk_cache.get()));
    let own = copy.as_ref().and_then(|copy| copy.read(read.offset as u64, read.size));
    if let Some(own) = own.as_ref().filter(|_| is_unchanged && copy.as_ref().is_some_and(LocalCopy::is_same))
    {
        return answer_read(call, read, own);
    }
    let purpose = own.as_ref().map_or(Purpose::Plain, |own| Purpose::ReadUnless(blake3::hash(own).into()));
    let received = call.exchange(Hints {
        purpose,
        wants_lease,
        ..offsets(call, read.is_direct() && file.opened.shares_position)
    });
    let same = own.as_deref().filter(|_| matches!(received.result, Ok(Outcome::Same)));
    answer_read(call, read, same.map_or(received.bytes(), Ok)?)?;
    match (copy, same) {
        (Some(copy), Some(_)) => copy.has_matched(),
        (Some(copy), None) => copy.has_missed(read.offset as u64, received.payload()),
        (None, _) => {}
    }
    Ok(())
}

/// Answers the READ of a file or a stream.
pub fn answer_read(call: &Call<'_>, read: TransferIn, bytes: &[u8]) -> Answer<()> {
    if !read.is_direct() {
        // The kernel cannot drop a page that waits for its bytes.
        call.answer_now(Ok(bytes));
        return Ok(());
    }
    forked_buffers::fill(call.tid(), read.offset as u64, bytes);
    call.answer(bytes)
}

/// The bytes of a read, if the contents have come with the open. They are let go with their end.
fn from_contents(file: &OpenFile, read: TransferIn) -> Option<Vec<u8>> {
    let contents = &mut file.state().contents;
    let rest = contents.as_ref()?.get(usize::try_from(read.offset).ok()?..)?;
    let bytes = rest[..rest.len().min(read.size as usize)].to_vec();
    if bytes.len() == rest.len() {
        *contents = None;
    }
    Some(bytes)
}

pub fn write(call: &Call<'_>) -> Answer<()> {
    let (view, mut r) = (call.view, Reader(call.request.body));
    let (write, bytes): (TransferIn, _) = (r.parse()?, r.0);
    let file = call.file().ok_or(Errno::EBADF)?;
    if write.is_direct() && repeat::at_home_if_mapped(call) {
        return Ok(());
    }
    if let Some(number) = lone_number(bytes).filter(|_| call.may_wait) {
        view.hooks.writes_number(call.tid(), number);
    }
    file.state().is_written = true;
    let hints = offsets(call, write.is_direct() && file.opened.shares_position);
    if hints.writes_at && write.has(libc::O_APPEND) && !file.is_stream() {
        // The kernel has replaced the program's offset, but a process elsewhere may have ended that flag.
        repeat::at_home(call, "pwrite of a file with O_APPEND that other processes share");
        return Ok(());
    }
    // Only home knows where an append ends, and the program may ask for that next.
    let appends = write.has(libc::O_APPEND) && !file.is_stream() && !file.opened.shares_position;
    let behind = Write {
        unique: call.header.unique,
        node: file.node,
        handle: write.fh,
        size: write.size,
        at: Instant::now(),
    };
    if let Some(is_awaited) =
        (!appends && !write.is_write_back()).then(|| view.write_behind.begin(behind)).flatten()
    {
        view.cache.begin_write(file.node);
        view.streams.readiness.may_have_changed();
        view.home.ask(call.request, Hints { purpose: Purpose::WriteBehind, ..hints }, is_awaited)?;
        drop_pages(call, &file, write);
        call.answer_now(Ok(NumberOut::new(bytes.len()).as_bytes()));
        return Ok(());
    }
    let _reserved =
        if appends && !write.is_write_back() { appends::reserve(call, write.size)? } else { None };
    let outcome = if file.is_stream() { streams::write(call) } else { call.ask(hints) };
    let Outcome::Written(written) = outcome? else { return Err(Errno::EIO) };
    let answer = || _ = call.answer_now(Ok(NumberOut::new(written.size as usize).as_bytes()));
    if write.is_write_back() {
        answer();
        return Ok(());
    }
    view.write_behind.tell(write.fh, written.room);
    let offset = written.end.map_or(write.offset, |end| end - i64::from(written.size));
    drop_pages(call, &file, TransferIn { offset, ..write });
    file.state().append_end = written.end;
    match written.end.is_some_and(|end| end != write.offset + i64::from(written.size)) {
        true => call.settled(|| appends::correct_position(call, &file, answer)),
        false => call.settled(answer),
    }
    Ok(())
}

/// Drops the pages that a write has bypassed. Before Linux 6.7 the kernel leaves them, and later ones may have read them again.
fn drop_pages(call: &Call<'_>, file: &OpenFile, write: TransferIn) {
    if write.is_direct() && call.view.cache.has_pages(file.node) {
        // The kernel does not know the true offset of a shared position.
        let (off, len) = if file.opened.shares_position { (0, 0) } else { (write.offset, write.size.into()) };
        call.view.device.notify(notify::INVAL_INODE, InvalInodeOut { ino: file.node, off, len }.as_bytes());
    }
}

/// The number that a write has, if it has only blanks beside it.
fn lone_number(bytes: &[u8]) -> Option<i32> {
    const LONGEST: usize = 16;
    str::from_utf8(Some(bytes).filter(|bytes| bytes.len() <= LONGEST)?.trim_ascii()).ok()?.parse().ok()
}

pub fn copy(call: &Call<'_>) -> Answer<()> {
    let copy: CopyFileRangeIn = call.request.arguments()?;
    call.view.open_files.get(copy.fh_out).inspect(|target| target.state().is_written = true);
    let shares_position = call.view.shares_position(copy.fh_in) || call.view.shares_position(copy.fh_out);
    call.forward(offsets(call, shares_position))
}

/// The hints for a file whose position may be shared, as in `{ mosrun a & b; } >out`. Each request names an offset, whether the
/// program has given it or the kernel has taken the file's position. Home follows its own position in the second case only.
fn offsets(call: &Call<'_>, shares_position: bool) -> Hints {
    let program_call = shares_position.then(|| linux::proc::call_of_asker(call.tid())).flatten();
    let (reads_at, writes_at) = program_call
        .map(|(number, arguments)| crate::client::threads::named_offsets(number, arguments))
        .unwrap_or_default();
    Hints { reads_at, writes_at, ..Hints::default() }
}
