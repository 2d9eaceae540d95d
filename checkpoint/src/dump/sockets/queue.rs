//! Unread messages of a Unix socket. They are read, and stay in the queue.
//!
//! `MSG_PEEK` shows the first message, and with `SO_PEEK_OFF` the messages behind it (socket(7)). Credentials are
//! shown only with `SO_PASSCRED`. Both options get their old values back. Peeking at an empty queue would take a
//! pending error (`sock_error` in net/unix/af_unix.c), so an empty queue is left alone.

use crate::image::sockets::MAX_MESSAGES;
use linux::fd::events_now;
use linux::socket;
use linux::socket_message::{Peeked, peek, peek_before_last};
use nix::errno::Errno;
use nix::poll::PollFlags;
use std::os::fd::BorrowedFd;

/// Buffer size for one message, bytes.
const ROOM: usize = 1 << 18;

/// Contents of a queue.
#[derive(Debug, Default)]
pub struct Queue {
    pub messages: Vec<Peeked>,
    /// The peer was closed without having read everything, so that an error is pending.
    pub reset: bool,
}

/// A reason why a queue cannot be carried.
#[derive(Debug)]
pub enum Unreadable {
    What(&'static str),
    Kernel(Errno),
}

impl From<Errno> for Unreadable {
    fn from(errno: Errno) -> Unreadable {
        Unreadable::Kernel(errno)
    }
}

/// A changed socket option. Dropping this sets the old value again.
pub struct ChangedOption<'a> {
    socket: BorrowedFd<'a>,
    level: i32,
    name: i32,
    before: i32,
}

impl<'a> ChangedOption<'a> {
    fn set(socket: BorrowedFd<'a>, name: i32, value: i32) -> Result<ChangedOption<'a>, Errno> {
        ChangedOption::set_at(socket, (libc::SOL_SOCKET, name), value)
    }

    /// Changes an option of any level.
    pub fn set_at(
        socket: BorrowedFd<'a>,
        (level, name): (i32, i32),
        value: i32,
    ) -> Result<ChangedOption<'a>, Errno> {
        let before = socket::number(socket, level, name)?;
        if before != value {
            socket::set_option(socket, level, name, &value.to_ne_bytes())?;
        }
        Ok(ChangedOption { socket, level, name, before })
    }
}

impl Drop for ChangedOption<'_> {
    fn drop(&mut self) {
        // The value is written even if it seems unchanged, because peeking has moved the offset.
        let _ = socket::set_option(self.socket, self.level, self.name, &self.before.to_ne_bytes());
    }
}

/// Reads the queue of a frozen process' socket.
pub fn read(copy: BorrowedFd<'_>, kind: i32) -> Result<Queue, Unreadable> {
    let told = PollFlags::from_bits_truncate(events_now(copy, libc::POLLIN as u16)? as i16);
    let reset = told.contains(PollFlags::POLLERR);
    let length = socket::queued(copy, false)?;
    let mut queue = Queue { reset, ..Queue::default() };
    if !told.contains(PollFlags::POLLIN) || (kind == libc::SOCK_STREAM && length == 0) {
        return Ok(queue);
    }
    if kind != libc::SOCK_STREAM && reset {
        if length > 0 || kind == libc::SOCK_DGRAM {
            return Err(Unreadable::What("which has an error to tell before its messages"));
        }
        return Ok(queue);
    }
    let _credentials = ChangedOption::set(copy, libc::SO_PASSCRED, 1)?;
    // The offset is set only if there is more than one message. An earlier offset comes back in any case.
    let _offset = without_offset(copy)?;
    queue.messages = match kind {
        libc::SOCK_STREAM => stream(copy, length)?,
        _ => messages(copy, kind, length)?,
    };
    Ok(queue)
}

/// Reads a stream as parts. Each part has one sender, and the descriptors that came with it.
fn stream(copy: BorrowedFd<'_>, length: usize) -> Result<Vec<Peeked>, Unreadable> {
    if peek(copy, 1, libc::MSG_OOB).is_ok() {
        return Err(Unreadable::What("which has out-of-band data to be read"));
    }
    let first = peek(copy, length, 0)?;
    if first.data.len() == length && first.descriptors.is_empty() {
        return Ok(vec![first]);
    }
    drop(first);
    let _offset = ChangedOption::set(copy, libc::SO_PEEK_OFF, 0)?;
    let seek = |at: usize| {
        let at = i32::try_from(at).map_err(|_| Errno::EOVERFLOW)?;
        socket::set_option(copy, libc::SOL_SOCKET, libc::SO_PEEK_OFF, &at.to_ne_bytes())
    };
    let mut out = Vec::new();
    let mut at = 0;
    while at < length {
        if out.len() >= MAX_MESSAGES {
            return Err(Unreadable::What("which has too many messages queued"));
        }
        seek(at)?;
        let part = peek(copy, length - at, 0)?;
        if part.data.is_empty() {
            return Err(Unreadable::Kernel(Errno::EIO));
        }
        if !part.descriptors.is_empty() {
            // Descriptors belong to the last data of the part. Data before that was sent without them.
            seek(at)?;
            let before = peek_before_last(copy, part.data.len())?;
            if before > 0 {
                at += before;
                let data = part.data[..before].to_vec();
                out.push(Peeked { data, credentials: part.credentials, ..Peeked::default() });
                continue;
            }
        }
        at += part.data.len();
        out.push(part);
    }
    Ok(out)
}

/// Switches the peek offset off as long as the result lives. `None`: it was off.
pub fn without_offset(copy: BorrowedFd<'_>) -> Result<Option<ChangedOption<'_>>, Errno> {
    // TCP has no such offset before Linux 6.9.
    let before = socket::number(copy, libc::SOL_SOCKET, libc::SO_PEEK_OFF).unwrap_or(-1);
    (before >= 0).then(|| ChangedOption::set(copy, libc::SO_PEEK_OFF, -1)).transpose()
}

/// Reads datagrams, or the records of a connection.
pub fn messages(copy: BorrowedFd<'_>, kind: i32, length: usize) -> Result<Vec<Peeked>, Unreadable> {
    let mut out: Vec<Peeked> = Vec::new();
    let mut total = 0;
    let mut offset = None;
    let mut cut = false;
    loop {
        if out.len() >= MAX_MESSAGES {
            return Err(Unreadable::What("which has too many messages queued"));
        }
        let next = match peek(copy, ROOM, 0) {
            Ok(next) => next,
            Err(Errno::EAGAIN) => return Ok(out),
            Err(errno) => return Err(errno.into()),
        };
        // An empty read here is the end of the connection, not a message without data.
        if kind == libc::SOCK_SEQPACKET && next.data.is_empty() && total >= length && !out.is_empty() {
            return Ok(out);
        }
        if kind == libc::SOCK_SEQPACKET && next.data.is_empty() && length == 0 && next.credentials.is_none() {
            return Ok(out);
        }
        total += next.data.len();
        let goes_on = std::mem::replace(&mut cut, next.cut);
        match out.last_mut() {
            Some(last) if goes_on => last.data.extend_from_slice(&next.data),
            _ => out.push(next),
        }
        if offset.is_none() {
            offset = Some(ChangedOption::set(copy, libc::SO_PEEK_OFF, total as i32)?);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::socket_message::send;
    use std::os::fd::{AsFd, AsRawFd};

    fn texts(queue: &Queue) -> Vec<(String, usize)> {
        let one = |m: &Peeked| (String::from_utf8_lossy(&m.data).into_owned(), m.descriptors.len());
        queue.messages.iter().map(one).collect()
    }

    fn wanted(list: &[(&str, usize)]) -> Vec<(String, usize)> {
        list.iter().map(|&(text, n)| (text.to_string(), n)).collect()
    }

    #[test]
    fn a_stream_with_descriptors_in_it() {
        let (a, b) = socket::pair(libc::AF_UNIX, libc::SOCK_STREAM, 0).expect("a pair");
        let null = std::fs::File::open("/dev/null").expect("opens");
        let fds = [null.as_raw_fd(); 2];
        for (text, n) in [("plain", 0), ("two", 2), ("more", 0), ("again", 0), ("x", 1), ("last", 0)] {
            send(a.as_fd(), text.as_bytes(), &[], &fds[..n], None).expect("sends");
        }
        let parts = wanted(&[("plain", 0), ("two", 2), ("moreagain", 0), ("x", 1), ("last", 0)]);
        for _ in 0..3 {
            assert_eq!(texts(&read(b.as_fd(), libc::SOCK_STREAM).expect("reads")), parts);
        }
        assert_eq!(socket::number(b.as_fd(), libc::SOL_SOCKET, libc::SO_PEEK_OFF), Ok(-1));
        assert_eq!(socket::number(b.as_fd(), libc::SOL_SOCKET, libc::SO_PASSCRED), Ok(0));
        assert_eq!(socket::queued(b.as_fd(), false), Ok(22));
    }

    #[test]
    fn messages_keep_their_bounds() {
        for kind in [libc::SOCK_DGRAM, libc::SOCK_SEQPACKET] {
            let (a, b) = socket::pair(libc::AF_UNIX, kind, 0).expect("a pair");
            assert!(read(b.as_fd(), kind).expect("reads").messages.is_empty());
            let null = std::fs::File::open("/dev/null").expect("opens");
            socket::set_option(a.as_fd(), libc::SOL_SOCKET, libc::SO_SNDBUF, &(1i32 << 20).to_ne_bytes())
                .expect("set");
            let long = "l".repeat(ROOM / 2 + 1);
            for (text, n) in [("one", 0), ("", 0), ("three", 1), (long.as_str(), 0), ("five", 0)] {
                send(a.as_fd(), text.as_bytes(), &[], &[null.as_raw_fd()][..n], None).expect("sends");
            }
            let list = wanted(&[("one", 0), ("", 0), ("three", 1), (&long, 0), ("five", 0)]);
            assert_eq!(texts(&read(b.as_fd(), kind).expect("reads")), list);
        }
    }

    #[test]
    fn an_error_stays_to_be_told() {
        let (a, b) = socket::pair(libc::AF_UNIX, libc::SOCK_STREAM, 0).expect("a pair");
        send(a.as_fd(), b"data", &[], &[], None).expect("sends");
        send(b.as_fd(), b"unread", &[], &[], None).expect("sends");
        drop(a);
        for _ in 0..2 {
            let queue = read(b.as_fd(), libc::SOCK_STREAM).expect("reads");
            assert_eq!((texts(&queue), queue.reset), (wanted(&[("data", 0)]), true));
        }
        let mut buffer = [0; 9];
        assert_eq!(nix::unistd::read(&b, &mut buffer), Ok(4));
        assert_eq!(nix::unistd::read(&b, &mut buffer), Err(Errno::ECONNRESET));
        assert_eq!(nix::unistd::read(&b, &mut buffer), Ok(0));
    }
}
