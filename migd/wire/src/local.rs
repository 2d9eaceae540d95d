//! Messages and descriptors over a Unix stream socket, between processes of one node. A message is a length (u32,
//! little-endian) and its bytes in [`checkpoint::image::codec`].

use checkpoint::image::codec;
use linux::fd;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Longest message, bytes. A descriptor table comes with the contents of its pipes and sockets, as in an image.
pub const MAX_MESSAGE: usize = codec::LIMIT;

/// How long the rest of a message may take once its first byte is there.
const REST_LIMIT: Duration = Duration::from_secs(10);

pub fn send<T: Serialize>(mut socket: &UnixStream, message: &T) -> io::Result<()> {
    let body = codec::encode(message).map_err(io::Error::other)?;
    if body.len() > MAX_MESSAGE {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a message over the limit"));
    }
    let mut frame = Vec::with_capacity(4 + body.len());
    frame.extend_from_slice(&(body.len() as u32).to_le_bytes());
    frame.extend_from_slice(&body);
    socket.write_all(&frame)
}

/// Receives one message. `None`: the other side has closed. `TimedOut`: nothing has come within `limit`, and
/// nothing is lost.
pub fn receive<T: DeserializeOwned>(
    mut socket: &UnixStream,
    limit: Option<Duration>,
) -> io::Result<Option<T>> {
    if !wait_readable(socket, limit)? {
        return Err(io::ErrorKind::TimedOut.into());
    }
    socket.set_read_timeout(Some(REST_LIMIT))?;
    let mut length = [0; 4];
    match socket.read_exact(&mut length) {
        Ok(()) => {}
        Err(error)
            if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(error),
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_MESSAGE {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message over the limit"));
    }
    let mut body = vec![0; length];
    socket.read_exact(&mut body)?;
    codec::decode(&body).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Most descriptors in one message: fewer than the kernel's limit (`SCM_MAX_FD`, unix(7)).
const DESCRIPTORS: usize = 200;

/// Sends descriptors in several parts, each with one byte.
pub fn send_files(socket: &UnixStream, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    for part in files.chunks(DESCRIPTORS) {
        let numbers: Vec<RawFd> = part.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&numbers)];
        sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(b"f")], &rights, MsgFlags::empty(), None)?;
    }
    Ok(())
}

/// Receives `count` descriptors that [`send_files`] has sent.
pub fn receive_files(socket: &UnixStream, count: usize) -> io::Result<Vec<OwnedFd>> {
    let mut files = Vec::new();
    while files.len() < count {
        if !wait_readable(socket, Some(REST_LIMIT))? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (mut byte, mut space) = ([0], nix::cmsg_space!([RawFd; DESCRIPTORS]));
        let mut part = [IoSliceMut::new(&mut byte)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let got = recvmsg::<()>(socket.as_raw_fd(), &mut part, Some(&mut space), flags)?;
        let before = files.len();
        for message in got.cmsgs()? {
            if let ControlMessageOwned::ScmRights(numbers) = message {
                files.extend(numbers.into_iter().map(fd::own));
            }
        }
        if files.len() == before {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a message without descriptors"));
        }
    }
    Ok(files)
}

/// Waits until there is something to read, or an end; `false`: nothing came within `limit`.
pub fn wait_readable(socket: &UnixStream, limit: Option<Duration>) -> io::Result<bool> {
    let deadline = limit.map(|limit| Instant::now() + limit);
    loop {
        let timeout = match deadline {
            None => PollTimeout::NONE,
            Some(deadline) => {
                let left = deadline.saturating_duration_since(Instant::now()).as_millis();
                PollTimeout::from(u16::try_from(left).unwrap_or(u16::MAX))
            }
        };
        match poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout) {
            Ok(0) if deadline.is_none_or(|deadline| Instant::now() >= deadline) => return Ok(false),
            Ok(0) | Err(nix::errno::Errno::EINTR) => {}
            Ok(_) => return Ok(true),
            Err(errno) => return Err(errno.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_and_an_end_is_told() {
        let (a, b) = UnixStream::pair().expect("a pair");
        let command = (7, "kill".to_string());
        send(&a, &command).expect("sends");
        assert_eq!(receive(&b, None).expect("receives"), Some(command));
        let nothing = receive::<(i32, String)>(&b, Some(Duration::from_millis(1)));
        assert_eq!(nothing.expect_err("nothing there").kind(), io::ErrorKind::TimedOut);
        drop(a);
        assert_eq!(receive::<(i32, String)>(&b, None).expect("an end"), None);
    }

    #[test]
    fn a_lying_length_is_refused() {
        let (mut a, b) = UnixStream::pair().expect("a pair");
        a.write_all(&u32::MAX.to_le_bytes()).expect("writes");
        let error = receive::<(i32, String)>(&b, None).expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
