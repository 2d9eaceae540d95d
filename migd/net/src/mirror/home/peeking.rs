//! Reads a stream ahead of its program. The bytes stay in the socket until the program has read them elsewhere.

use crate::mirror::options::set_number;
use linux::socket;
use linux::socket_message::{Peeked, peek};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv};
use std::os::fd::{AsRawFd, BorrowedFd};

/// The most bytes that are peeked and not taken. Without an offset, each look copies them again.
const MOST_AHEAD: usize = 4 << 20;
const MOST_AHEAD_WITHOUT_OFFSET: usize = 512 << 10;

/// The place of the pump in a stream.
#[derive(Default)]
pub struct Peeking {
    /// The bytes that were taken out of the socket, and those behind them that were peeked.
    taken: u64,
    ahead: usize,
    /// Whether the socket has `SO_PEEK_OFF`, which TCP has since Linux 6.9. `None`: the pump has not set it.
    has_offset: Option<bool>,
}

impl Peeking {
    /// Forgets what was peeked, and leaves the socket as its program knows it.
    pub fn reset(&mut self, socket: BorrowedFd<'_>) {
        if std::mem::take(self).has_offset == Some(true) {
            set_number(socket, libc::SOL_SOCKET, libc::SO_PEEK_OFF, -1);
        }
    }

    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Runs `look` on a socket that has no offset.
    pub fn without_offset<T>(&self, socket: BorrowedFd<'_>, look: impl FnOnce() -> T) -> T {
        let set = |offset| {
            self.has_offset.inspect(|_| set_number(socket, libc::SOL_SOCKET, libc::SO_PEEK_OFF, offset))
        };
        set(-1);
        let found = look();
        set(self.ahead as i32);
        found
    }

    /// The bytes that have not been peeked, and how many of them may be now.
    pub fn news(&self, socket: BorrowedFd<'_>) -> (usize, usize) {
        let new = socket::queued(socket, false).unwrap_or(0).saturating_sub(self.ahead);
        let most = if self.has_offset == Some(false) { MOST_AHEAD_WITHOUT_OFFSET } else { MOST_AHEAD };
        (new, new.min(most.saturating_sub(self.ahead)))
    }

    /// Peeks at bytes that [`Peeking::news`] has found. A call that finds none would take the socket's error away.
    pub fn next(&mut self, socket: BorrowedFd<'_>, count: usize) -> Result<Peeked, Errno> {
        let start =
            || socket::set_option(socket, libc::SOL_SOCKET, libc::SO_PEEK_OFF, &0i32.to_ne_bytes()).is_ok();
        let known = if *self.has_offset.get_or_insert_with(start) { 0 } else { self.ahead };
        let mut peeked = peek(socket, known + count, 0)?;
        peeked.data.drain(..known.min(peeked.data.len()));
        self.ahead += peeked.data.len();
        Ok(peeked)
    }

    /// Takes bytes out, until that has happened to `total` of them. `is_tcp`: the kernel can drop them without a copy.
    pub fn take(&mut self, socket: BorrowedFd<'_>, total: u64, is_tcp: bool) {
        let mut left = total.saturating_sub(self.taken).min(self.ahead as u64) as usize;
        let mut room = if is_tcp { Vec::new() } else { vec![0; left.min(1 << 16)] };
        while left > 0 {
            let most = left.min(room.len());
            let taken = match is_tcp {
                true => socket::discard(socket, left),
                false => recv(socket.as_raw_fd(), &mut room[..most], MsgFlags::MSG_DONTWAIT),
            };
            let Ok(taken @ 1..) = taken else { return };
            (self.taken, self.ahead, left) = (self.taken + taken as u64, self.ahead - taken, left - taken);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::os::fd::AsFd;

    #[test]
    fn the_program_reads_what_was_not_taken() {
        for has_offset in [None, Some(false)] {
            let listener = TcpListener::bind("127.0.0.1:0").expect("binds");
            let mut peer = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
            let (mut own, _) = listener.accept().expect("accepts");
            let mut peeking = Peeking { has_offset, ..Peeking::default() };
            for (part, total) in [(b"abc", 1), (b"def", 4)] {
                peer.write_all(part).expect("writes");
                while peeking.news(own.as_fd()) != (3, 3) {
                    std::thread::yield_now();
                }
                assert_eq!(peeking.next(own.as_fd(), 3).expect("peeks").data, part);
                peeking.take(own.as_fd(), total, true);
            }
            peeking.reset(own.as_fd());
            let mut rest = [0; 9];
            assert_eq!(
                (own.peek(&mut rest).ok(), own.read(&mut rest).ok(), &rest[..2]),
                (Some(2), Some(2), &b"ef"[..])
            );
        }
    }
}
