//! Gives a socket the error `ECONNREFUSED`, by calling at a port that this program holds and where it takes nothing.

use super::address;
use crate::image::sockets::SocketImage;
use linux::socket;
use linux::socket_message::send;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, poll};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};

/// Longest wait for the refusal, ms. What comes through a loopback device is there at once.
const LIMIT_MS: u16 = 5000;

pub fn earn(made: BorrowedFd<'_>, image: &SocketImage) -> Result<(), Errno> {
    let deaf = socket::make(image.family, image.kind, 0)?;
    socket::bind(deaf.as_fd(), &any_port_near(image).ok_or(Errno::EINVAL)?)?;
    let to = socket::name(deaf.as_fd())?;
    if image.kind == libc::SOCK_DGRAM {
        // A connected socket takes only what its peer sends.
        socket::connect(deaf.as_fd(), &to)?;
        socket::connect(made, &to)?;
        send(made, b"x", &[], &[], None)?;
    } else {
        // A call that waits would take the error.
        fcntl(made, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        match socket::connect(made, &to) {
            Err(Errno::EINPROGRESS) => fcntl(made, FcntlArg::F_SETFL(OFlag::empty()))?,
            other => return other.and(Err(Errno::EISCONN)),
        };
    }
    match poll(&mut [PollFd::new(made, PollFlags::empty())], LIMIT_MS)? {
        0 => Err(Errno::ETIMEDOUT),
        _ => Ok(()),
    }
}

/// An address that the socket can reach.
pub fn any_port_near(image: &SocketImage) -> Option<Vec<u8>> {
    let own = address::read(&image.name).map(|own| own.ip()).filter(|ip| !ip.is_unspecified());
    let loopback =
        if image.family == libc::AF_INET { IpAddr::from([127, 0, 0, 1]) } else { Ipv6Addr::LOCALHOST.into() };
    address::write(image.family, SocketAddr::new(own.unwrap_or(loopback), 0))
}
