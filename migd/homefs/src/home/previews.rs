//! Shows a host the next bytes of a pipe or a TCP socket that only its guests read (`host/previews.rs`).
//!
//! The bytes stay in the pipe until the host says that a guest has read them. So a move, a checkpoint and the writer find the
//! pipe as they would without a preview.

use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use linux::{pipe, proc, socket};
use nix::sys::socket::{MsgFlags, recv};

use super::handles::Handle;
use super::{Call, HomeView, Shared, streams};
use crate::abi::{Reader, WITH_SOCKET_PREVIEWS};

/// Most bytes of a preview, and most reads that it serves.
const MOST_BYTES: usize = 64 << 10;
const MOST_READS: usize = 4096;
/// Most bytes of a socket's preview. A read of more than a quarter of that gets none.
const MOST_OF_SOCKET: usize = 256 << 10;
/// The numbers of reads at which home looks for other readers. That takes a look at all processes.
const LOOKS_AT: [u32; 3] = [1 << 4, 1 << 10, 1 << 16];

/// Appends a preview to the answer to a read of `size` bytes.
pub(super) fn append(call: &mut Call<'_>, handle: &Arc<Handle>, size: usize) -> Option<()> {
    let stream = handle.stream().filter(|_| call.thread.reply.body().len() == size)?;
    (!stream.is_tcp || call.connection.wire.version() >= WITH_SOCKET_PREVIEWS).then_some(())?;
    next_bytes(call.shared, handle, size).map(|bytes| call.thread.reply.bytes(&bytes))
}

/// The preview behind a read that has got all of its `size` bytes.
fn next_bytes(shared: &Shared, handle: &Arc<Handle>, size: usize) -> Option<Vec<u8>> {
    let (stream, file) = (handle.stream()?, handle.file.as_fd());
    let length = match stream.pipe {
        Some(_) => pipe::filled(file).ok()?.min(MOST_BYTES).checked_div(size)?.min(MOST_READS) * size,
        // Reads of TLS take turns between a record's head and its body.
        None if stream.is_tcp && size <= MOST_OF_SOCKET / 4 => {
            socket::queued(file, false).ok()?.min(MOST_OF_SOCKET)
        }
        None => 0,
    };
    (length > 0).then_some(())?;
    if !stream.has_previews.load(Relaxed) {
        LOOKS_AT.contains(&handle.questions.fetch_add(1, Relaxed)).then(|| look_for_readers(shared, handle));
        return None;
    }
    if stream.is_tcp { peek_at_socket(file, length) } else { peek(file, length) }
}

/// The first bytes of a socket. `None` if the program looks at it by an offset of its own, which a look would move.
fn peek_at_socket(file: BorrowedFd<'_>, length: usize) -> Option<Vec<u8>> {
    (socket::number(file, libc::SOL_SOCKET, libc::SO_PEEK_OFF).unwrap_or(-1) < 0).then_some(())?;
    let mut bytes = vec![0; length];
    let got = recv(file.as_raw_fd(), &mut bytes, MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT).ok()?;
    bytes.truncate(got);
    Some(bytes)
}

impl HomeView {
    /// The preview behind a recv(2) that has got all of its `size` bytes.
    pub fn preview(&self, handle: u64, size: usize) -> Option<Vec<u8>> {
        next_bytes(&self.shared, &self.shared.handles.get(handle).ok()?, size)
    }

    /// Allows previews of a new socket, which no other process has.
    pub fn allow_previews(&self, handle: u64) {
        let handle = self.shared.handles.get(handle).ok();
        handle
            .iter()
            .filter_map(|it| it.stream())
            .for_each(|stream| stream.has_previews.store(true, Relaxed));
    }
}

/// The first bytes of a pipe. `None` if a packet is among them (`O_DIRECT`, pipe(2)).
fn peek(pipe: BorrowedFd<'_>, length: usize) -> Option<Vec<u8>> {
    let (mut copy, mut into) = io::pipe().ok()?;
    let copied = pipe::tee(pipe, into.as_fd(), length).ok()?;
    // A read ends with a packet, so it would not get a byte behind it. That byte may need a further buffer.
    pipe::set_capacity(into.as_fd(), 2 * MOST_BYTES as u32).ok()?;
    into.write_all(&[0]).ok()?;
    let mut bytes = vec![0; copied + 1];
    (copy.read(&mut bytes).ok()? > copied).then_some(())?;
    bytes.pop();
    Some(bytes)
}

/// Allows previews soon, if the job has only this end of a pipe and nobody else can read it. Anybody may open a FIFO.
fn look_for_readers(shared: &Shared, handle: &Arc<Handle>) -> Option<()> {
    let us = std::process::id() as i32;
    handle.stream()?.pipe.is_none_or(|pipe| shared.handles.ends_of(pipe) == 1).then_some(())?;
    let (fd, handle, mut ours) = (handle.file.as_raw_fd(), Arc::downgrade(handle), shared.identity.family());
    ours.push(us);
    let look = move || {
        linux::rights::assume_own();
        let name = proc::link(us, &format!("fd/{fd}")).ok().filter(|name| !name.starts_with(b"/"))?;
        let may_read = |pid| !ours.contains(&pid) && reads(pid, &name).unwrap_or(true);
        // A reader may hand its end to a new child during the first look.
        let is_shared = (0..2).any(|_| proc::pids().into_iter().any(may_read));
        handle.upgrade()?.stream().map(|stream| stream.has_previews.store(!is_shared, Relaxed))
    };
    linux::threads::spawn("pipe-readers", look).ok().map(drop)
}

/// Whether a process has a pipe open for reading. The mode of a link in `/proc/PID/fd` tells how its file is open (proc(5)).
fn reads(pid: i32, pipe: &[u8]) -> io::Result<bool> {
    let unless_gone = |error: io::Error| match error.raw_os_error() {
        Some(libc::ENOENT | libc::ESRCH) => Ok(false),
        _ => Err(error),
    };
    let is_end = |link: io::Result<fs::DirEntry>| {
        let link = link?;
        Ok(fs::read_link(link.path())?.as_os_str().as_encoded_bytes() == pipe
            && link.metadata()?.mode() & libc::S_IRUSR != 0)
    };
    fs::read_dir(format!("/proc/{}/fd", proc::face(pid))).map_or_else(unless_gone, |mut links| {
        links.try_fold(false, |found, link| Ok(found || is_end(link).or_else(unless_gone)?))
    })
}

/// Takes the bytes out of a stream that guests have read from its preview.
pub(super) fn taken(shared: &Shared, handle: u64, body: &[u8]) -> Option<()> {
    let handle = shared.handles.get(handle).ok()?;
    let stream = handle.stream().filter(|stream| stream.pipe.is_some() || stream.is_tcp)?;
    let mut room = vec![0; MOST_OF_SOCKET.min(Reader(body).u64().ok()? as usize)];
    if streams::read_now(shared, &handle, &mut room) != Ok(room.len())
        && stream.has_previews.swap(false, Relaxed)
    {
        tracing::warn!(
            "a process that was not seen reads a pipe or socket of the job, and both have got the same bytes"
        );
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::fcntl::OFlag;
    use nix::unistd::{pipe2, write};

    #[test]
    fn a_peek_takes_nothing_and_shows_no_packets() {
        for flags in [OFlag::empty(), OFlag::O_DIRECT] {
            let (from, to) = pipe2(flags | OFlag::O_CLOEXEC).expect("a pipe");
            assert_eq!([b"abc", b"def"].map(|bytes| write(&to, bytes)), [Ok(3); 2]);
            for length in 1..=6 {
                assert_eq!(
                    peek(from.as_fd(), length).as_deref(),
                    flags.is_empty().then(|| &b"abcdef"[..length])
                );
            }
            assert_eq!(pipe::filled(from.as_fd()), Ok(6));
        }
    }
}
