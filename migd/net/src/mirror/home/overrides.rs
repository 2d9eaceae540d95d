//! The options of a real socket. Some have the pump's values while the job is away, and get the program's back afterwards.

use crate::mirror::options::{self, is};
use checkpoint::image::sockets::SocketOption;
use libc::{IPPROTO_TCP, SOL_SOCKET};
use std::os::fd::BorrowedFd;

/// Level and name of these options, the pump's value, and that of a new socket. The mirror has done what the program's values ask for.
const OVERRIDDEN: [(i32, i32, &[i32], &[i32]); 5] = [
    (IPPROTO_TCP, libc::TCP_CORK, &[0], &[0]),
    (IPPROTO_TCP, libc::TCP_NODELAY, &[1], &[0]),
    (SOL_SOCKET, libc::SO_RCVLOWAT, &[1], &[1]),
    (SOL_SOCKET, libc::SO_LINGER, &[0, 0], &[0, 0]),
    // The count of peeked bytes must not depend on urgent ones.
    (SOL_SOCKET, libc::SO_OOBINLINE, &[1], &[0]),
];

fn option(level: i32, name: i32, value: &[i32]) -> SocketOption {
    SocketOption { level, name, value: value.iter().flat_map(|word| word.to_ne_bytes()).collect() }
}

/// The options that a program has set.
pub struct Overrides {
    own: Vec<SocketOption>,
    are_set: bool,
}

impl Overrides {
    pub fn of(own: Vec<SocketOption>) -> Overrides {
        Overrides { own, are_set: false }
    }

    pub fn own(&self) -> &[SocketOption] {
        &self.own
    }

    /// Level and name of each option in which pump and program differ, with the value of either.
    fn differences(&self) -> impl Iterator<Item = [SocketOption; 2]> {
        let both = OVERRIDDEN.into_iter().map(|(level, name, pumps, usual)| {
            let own = self.own.iter().find(|own| is(own, level, name)).cloned();
            [option(level, name, pumps), own.unwrap_or_else(|| option(level, name, usual))]
        });
        both.filter(|[pumps, own]| pumps != own)
    }

    /// Sets the pump's values. An idle connection never needs them.
    pub fn set(&mut self, socket: BorrowedFd<'_>) {
        if !std::mem::replace(&mut self.are_set, true) {
            // A Unix socket lacks those of TCP.
            self.differences().for_each(|[pumps, _]| _ = options::set(socket, &pumps));
        }
    }

    /// Sets the program's values again.
    pub fn restore(&mut self, socket: BorrowedFd<'_>) {
        if std::mem::take(&mut self.are_set) {
            self.differences().for_each(|[_, own]| _ = options::set(socket, &own));
        }
    }

    /// Sets an option for the program. The kernel judges each value, and makes room for a large `SO_RCVLOWAT`.
    pub fn set_own(&mut self, socket: BorrowedFd<'_>, wanted: SocketOption) {
        let (level, name) = (wanted.level, wanted.name);
        if !options::may_be_set(&wanted) || options::set(socket, &wanted).is_err() {
            return;
        }
        self.own.retain(|own| !is(own, level, name));
        let overridden = OVERRIDDEN.iter().find(|one| (one.0, one.1) == (level, name));
        self.own.push(overridden.and_then(|_| options::read(socket, level, name)).unwrap_or(wanted));
        if let Some((_, _, pumps, _)) = overridden.filter(|_| self.are_set) {
            let _ = options::set(socket, &option(level, name, pumps));
        }
    }
}
