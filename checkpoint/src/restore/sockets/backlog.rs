//! Puts the connections that have followed an image ([`crate::dump::sockets::backlog`]) into their listeners' queues.

use super::internet::{free_ports, tcp};
use super::moving::MovingSockets;
use super::{failed, options, queues};
use crate::image::sockets::{Ids, SocketImage, Unaccepted};
use crate::restore::RestoreError;
use linux::as_user::UserIds;
use linux::rights::Rights;
use linux::{socket, socket_address as address};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};

/// A socket that was made, with its image.
type Made<'a> = (BorrowedFd<'a>, &'a SocketImage);

/// The number of connections that this node can promise to make. `None`: it may not enlarge buffers for their data.
pub fn room() -> Option<u32> {
    let probe = socket::make(libc::AF_UNIX, libc::SOCK_STREAM, 0).ok()?;
    socket::set_option(probe.as_fd(), libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, &[0; 4]).ok()?;
    let longest: u32 = std::fs::read_to_string("/proc/sys/net/core/somaxconn").ok()?.trim().parse().ok()?;
    // Clients of other programs may wait too.
    Some(longest / 2)
}

/// Connects the clients in their order, and has them send again what they had sent.
pub fn connect_all(
    sockets: &MovingSockets,
    images: &[SocketImage],
    all: &[Unaccepted],
) -> Result<(), RestoreError> {
    let made: BTreeMap<u64, Made<'_>> =
        images.iter().filter_map(|image| Some((image.ino, (sockets.get(image.ino)?, image)))).collect();
    let get = |ino: u64| made.get(&ino).copied().ok_or_else(inconsistent);
    // The kernel chooses among the listeners of one address.
    let called: BTreeSet<_> = all.iter().filter_map(|one| Some(&made.get(&one.listener)?.1.name)).collect();
    let listen = |is_long: bool| {
        made.values().filter(|(_, image)| called.contains(&image.name)).try_for_each(|&(listener, image)| {
            let Some(listening) = &image.listening else { return Ok(()) };
            let backlog = if is_long { i32::MAX as u32 } else { listening.backlog };
            act_as(image.peer_ids, &|| socket::listen(listener, backlog))
                .map_err(|errno| failed(image, "listening", errno))
        })
    };
    let taken = free_ports(
        all.iter().filter_map(|one| one.addresses).flat_map(|(from, to)| [from.port(), to.port()]).collect(),
    );
    listen(true)?;
    all.iter()
        .try_for_each(|one| connect(one, get(one.listener)?, one.client.map(get).transpose()?, &taken))?;
    listen(false)
}

fn inconsistent() -> RestoreError {
    RestoreError::inconsistent("a connection that waits to be accepted")
}

fn connect(
    one: &Unaccepted,
    (listener, image): Made<'_>,
    open: Option<Made<'_>>,
    taken: &BTreeSet<(SocketAddr, SocketAddr)>,
) -> Result<(), RestoreError> {
    let at = |errno| failed(image, "a connection that waits there", errno);
    let of_closed = one.addresses.map_or(libc::AF_UNIX, |(from, _)| address::family(from));
    let family = open.map_or(of_closed, |(_, image)| image.family);
    let made = match open {
        Some((client, _)) => client.try_clone_to_owned().map_err(|_| Errno::EMFILE),
        None => socket::make(family, image.kind, 0),
    };
    let made = made.map_err(at)?;
    let client = made.as_fd();
    // After a call that does not wait, the next connect(2) of TCP succeeds, which an interrupted program is going to make.
    let flags = OFlag::from_bits_retain(fcntl(client, FcntlArg::F_GETFL).map_err(at)?);
    fcntl(client, FcntlArg::F_SETFL(flags | OFlag::O_NONBLOCK)).map_err(at)?;
    match (one.addresses, address::read(&image.name)) {
        _ if image.listening.is_none() => return Err(inconsistent()),
        (Some((from, to)), Some(own)) if to.port() == own.port() && to.ip().is_loopback() => {
            let name = |at| address::write(family, at).ok_or_else(inconsistent);
            // Another port is better than no way home.
            let port = if taken.contains(&(from, to)) { 0 } else { from.port() };
            tcp::bind_anyway(client, image, &name(SocketAddr::new(from.ip(), port))?)?;
            tcp::begin(client, image, &name(to)?)?;
        }
        (None, None) => connect_unix(client, (listener, image), one.ids).map_err(at)?,
        _ => return Err(inconsistent()),
    }
    fcntl(client, FcntlArg::F_SETFL(flags)).map_err(at)?;
    send_again(client, image, one)?;
    tcp::shut_down(client, image, one.shutdown)?;
    match open {
        Some((_, image)) => options::set_buffers(client, image),
        None if one.reset => tcp::abort(made).map_err(at),
        None => Ok(()),
    }
}

/// Sends without waiting, as nobody reads yet. The client's buffer grows for that.
fn send_again(client: BorrowedFd<'_>, image: &SocketImage, one: &Unaccepted) -> Result<(), RestoreError> {
    let at = |errno| failed(image, "the data of a connection that waits there", errno);
    options::make_room(client, one.sent.iter().map(|it| it.data.len()).sum(), one.sent.len()).map_err(at)?;
    // Only TCP has this second limit.
    let limit = socket::number(client, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT).ok();
    let set = |to: i32| {
        socket::set_option(client, libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, &to.to_ne_bytes()).map_err(at)
    };
    limit.map_or(Ok(()), |_| set(i32::MAX))?;
    one.sent.iter().try_for_each(|message| queues::send_one(client, image, message, &[], &[], true))?;
    limit.map_or(Ok(()), set)
}

fn connect_unix(client: BorrowedFd<'_>, (listener, image): Made<'_>, ids: Option<Ids>) -> Result<(), Errno> {
    let file = socket::file(listener).ok();
    let to = file.as_ref().map_or_else(|| image.name.clone(), |file| address::of_file(file.as_fd()));
    act_as(ids, &|| socket::connect(client, &to))
}

/// Works under the ids that `SO_PEERCRED` is to tell. The rights of the socket's file were checked when the client came.
fn act_as(ids: Option<Ids>, work: &(dyn Fn() -> Result<(), Errno> + Sync)) -> Result<(), Errno> {
    const DAC_OVERRIDE: u64 = 1 << 1;
    let Some(Ids { uid, gid, .. }) = ids else { return work() };
    let rights = Rights { person: UserIds { uid, gid }, groups: vec![gid], capabilities: DAC_OVERRIDE };
    rights.act(work).map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EPERM)))?
}
