//! Makes TCP sockets: listening, connected with each other, with one that is gone, or waiting to be accepted.
//!
//! A connection with others ends. A connection within this program takes its place, and is reset when what was not read
//! is in it. An orderly end would be taken for the end of what the peer had to say.

use super::repaired::TCP_REPAIR;
use super::{
    Plan, address, as_owner, bound, is_bound, is_tcp, new_one, no_address, not_bound, refusal, repaired,
    taken,
};
use crate::image::sockets::{Peer, SocketImage, SocketOption};
use crate::inspect::sockets::internet::{connected_for, state, tcp_state};
use crate::restore::RestoreError;
use crate::restore::sockets::{Sockets, failed, options};
use linux::socket;
use linux::socket_message::send;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

/// Backlog while the connections are made, so that none has to wait.
const LONG_BACKLOG: u32 = 4096;
/// Longest wait for data and connections. What comes through a loopback device is there at once.
const LIMIT: Duration = Duration::from_secs(10);
/// A stream is sent in pieces of this size at most, bytes.
const PIECE: usize = 1 << 20;
/// Longest wait at one listening socket, in all, for clients to be connected one after the other.
const LONGEST_ORDER: Duration = Duration::from_millis(500);

/// Makes and connects all TCP sockets. Listeners come first: their addresses must be free, while a socket that connects
/// can have any.
pub fn make_all(sockets: &mut Sockets<'_>, plan: &Plan) -> Result<(), RestoreError> {
    let images = sockets.images;
    let all = || images.iter().enumerate().filter(|(_, image)| is_tcp(image));
    for (place, image) in all().filter(|(_, image)| image.listening.is_some()) {
        let made = bound(sockets, image, plan)?;
        listen(made.as_fd(), image)?;
        sockets.made.insert(place, made);
    }
    let mut temporary = Vec::new();
    for (place, image) in all().filter(|(_, image)| matches!(image.peer, Peer::Gone { .. })) {
        let (made, other) = match sockets.reserved() {
            Some(_) => repaired::of_gone(image, place)?,
            None => of_gone(sockets, &mut temporary, image)?,
        };
        sockets.made.insert(place, made);
        sockets.gone.insert(place, other);
    }
    for (place, image) in all().filter(|(_, image)| image.peer == Peer::Lost) {
        let (made, other) = of_others(image)?;
        sockets.made.insert(place, made);
        sockets.gone.insert(place, other);
    }
    for (place, image) in all().filter(|(_, image)| matches!(image.peer, Peer::Failed(_))) {
        let (made, other) = of_failed(image)?;
        sockets.made.insert(place, made);
        sockets.gone.extend(other.map(|other| (place, other)));
    }
    for (place, image) in all() {
        let Peer::Socket(peer) = image.peer else { continue };
        let other = sockets.by_ino[&peer];
        if !sockets.made.contains_key(&place) {
            let (made, made_other) = match sockets.reserved() {
                // Clients of other programs may wait where one of the two has listened.
                Some(_) => repaired::pair(image, &images[other])?,
                None => pair(sockets, &mut temporary, image, &images[other])?,
            };
            sockets.made.insert(place, made);
            sockets.made.insert(other, made_other);
        }
    }
    for (place, image) in all() {
        let alone = matches!(image.peer, Peer::None | Peer::Waiting(_)) && image.listening.is_none();
        if alone {
            let made = match image.peer {
                Peer::None if is_bound(image) => bound(sockets, image, plan)?,
                Peer::Waiting(_) => {
                    let made = new_one(image)?;
                    bind_anyway(made.as_fd(), image, &image.name)?;
                    made
                }
                _ => new_one(image)?,
            };
            sockets.made.insert(place, made);
        }
    }
    Ok(())
}

/// A socket that listens for connections that are made here.
struct Temporary {
    family: i32,
    name: SocketAddr,
    made: OwnedFd,
}

fn listen(made: BorrowedFd<'_>, image: &SocketImage) -> Result<(), RestoreError> {
    match socket::listen(made, LONG_BACKLOG) {
        Err(Errno::EADDRINUSE) => Err(taken(image)),
        other => other.map_err(|errno| failed(image, "listening", errno)),
    }
}

/// The sockets of the image that listen where this one was accepted, if it was.
fn listeners<'a>(sockets: &'a Sockets<'_>, server: &SocketImage) -> Vec<BorrowedFd<'a>> {
    let Some(name) = address::read(&server.name) else { return Vec::new() };
    let fits = |other: &SocketImage| {
        other.listening.is_some()
            && is_tcp(other)
            && other.family == server.family
            && address::read(&other.name).is_some_and(|at| {
                at.port() == name.port() && (at.ip() == name.ip() || at.ip().is_unspecified())
            })
    };
    let places = sockets.images.iter().enumerate().filter(|(_, other)| fits(other));
    places.filter_map(|(place, _)| sockets.made.get(&place).map(AsFd::as_fd)).collect()
}

/// The listeners by which a connection can come out as `server`: those of the image, or a new one. `None`: another
/// program has that address.
fn where_to<'a>(
    sockets: &'a Sockets<'_>,
    temporary: &'a mut Vec<Temporary>,
    server: &SocketImage,
) -> Result<Option<Vec<BorrowedFd<'a>>>, RestoreError> {
    let known = listeners(sockets, server);
    if !known.is_empty() {
        return Ok(Some(known));
    }
    let Some(name) = address::read(&server.name) else { return Ok(None) };
    let is_it = |other: &Temporary| other.family == server.family && other.name == name;
    if let Some(known) = temporary.iter().position(is_it) {
        return Ok(Some(vec![temporary[known].made.as_fd()]));
    }
    let made = new_one(server)?;
    let reuse = 1i32.to_ne_bytes();
    let tried = socket::set_option(made.as_fd(), libc::SOL_SOCKET, libc::SO_REUSEADDR, &reuse)
        .and_then(|()| socket::bind(made.as_fd(), &server.name))
        .and_then(|()| socket::listen(made.as_fd(), LONG_BACKLOG));
    match tried {
        Ok(()) => {}
        Err(Errno::EADDRINUSE) => return Ok(None),
        Err(errno) => return Err(failed(server, "listening for a connection", errno)),
    }
    temporary.push(Temporary { family: server.family, name, made });
    Ok(temporary.last().map(|last| vec![last.made.as_fd()]))
}

/// Makes both ends of a connection. Either end can be the one that listened. If the image does not tell, it is the end
/// whose address nobody else has.
fn pair(
    sockets: &Sockets<'_>,
    temporary: &mut Vec<Temporary>,
    image: &SocketImage,
    other: &SocketImage,
) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    let swap = listeners(sockets, image).is_empty() && !listeners(sockets, other).is_empty();
    let swap = swap || listeners(sockets, image).is_empty() && other.ino > image.ino;
    let order = [(image, other), (other, image)];
    for (server, client) in if swap { [order[1], order[0]] } else { order } {
        let Some(at) = where_to(sockets, temporary, server)? else { continue };
        let connecting = new_one(client)?;
        bind_anyway(connecting.as_fd(), client, &client.name)?;
        let accepted = connect(&at, connecting.as_fd(), client, &client.peer_name, server)?;
        let is_server = std::ptr::eq(server, image);
        return Ok(if is_server { (accepted, connecting) } else { (connecting, accepted) });
    }
    Err(taken(image))
}

/// Makes a socket whose peer was closed, and an end that is closed when it has sent what was not read. The image does
/// not show which of the two listened.
fn of_gone(
    sockets: &Sockets<'_>,
    temporary: &mut Vec<Temporary>,
    image: &SocketImage,
) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    let unfit = || RestoreError::inconsistent("the address of a TCP socket");
    let name = address::read(&image.name).ok_or_else(unfit)?;
    let peer = address::read(&image.peer_name);
    if let Some(at) = where_to(sockets, temporary, image)? {
        let family = address::family(name);
        let other =
            socket::make(family, libc::SOCK_STREAM, 0).map_err(|errno| failed(image, "socket", errno))?;
        if let Some(peer) = peer {
            bind_anyway(other.as_fd(), image, &address::write(family, peer).ok_or_else(unfit)?)?;
        }
        let to = address::write(family, name).ok_or_else(unfit)?;
        let made = connect(&at, other.as_fd(), image, &to, image)?;
        return Ok((made, other));
    }
    // Another program has the socket's address to listen at. To connect from, the socket can have it too.
    let far = SocketAddr::new(name.ip(), 0);
    let far = address::write(image.family, peer.unwrap_or(far)).ok_or_else(unfit)?;
    let server = SocketImage { name: far, options: Vec::new(), ..image.clone() };
    let Some(at) = where_to(sockets, temporary, &server)? else { return Err(taken(image)) };
    let to = socket::name(at[0]).map_err(|errno| failed(image, "the address of its peer", errno))?;
    let made = new_one(image)?;
    bind_anyway(made.as_fd(), image, &image.name)?;
    let other = connect(&at, made.as_fd(), image, &to, &server)?;
    Ok((made, other))
}

/// Makes a socket that was connected with others, and the end that takes their place. The socket has its own address,
/// if the machine has that.
fn of_others(image: &SocketImage) -> Result<(OwnedFd, OwnedFd), RestoreError> {
    let at = |errno| failed(image, "ending its connection", errno);
    let made = new_one(image)?;
    let own = address::read(&image.name).filter(|_| bind_anyway(made.as_fd(), image, &image.name).is_ok());
    let loopback =
        if image.family == libc::AF_INET { IpAddr::from([127, 0, 0, 1]) } else { Ipv6Addr::LOCALHOST.into() };
    let near = SocketAddr::new(own.map_or(loopback, |own| own.ip()), 0);
    let name = address::write(image.family, near).ok_or_else(|| at(Errno::EINVAL))?;
    let other = connect_to_new(made.as_fd(), image, &name)?;
    Ok((made, other))
}

/// Makes a socket that was refused, or one with a peer that is to reset it. It has given up its port, and gets any.
fn of_failed(image: &SocketImage) -> Result<(OwnedFd, Option<OwnedFd>), RestoreError> {
    let at = |errno| failed(image, "its error", errno);
    let made = new_one(image)?;
    if image.peer == Peer::Failed(libc::ECONNREFUSED) {
        refusal::earn(made.as_fd(), image).map_err(at)?;
        return Ok((made, None));
    }
    let name = refusal::any_port_near(image).ok_or_else(|| at(Errno::EINVAL))?;
    let other = connect_to_new(made.as_fd(), image, &name)?;
    Ok((made, Some(other)))
}

/// Connects a socket with a new one at this address, and returns that.
fn connect_to_new(made: BorrowedFd<'_>, image: &SocketImage, name: &[u8]) -> Result<OwnedFd, RestoreError> {
    let at = |errno| failed(image, "ending its connection", errno);
    let listener = socket::make(image.family, libc::SOCK_STREAM, 0).map_err(at)?;
    socket::bind(listener.as_fd(), name).and_then(|()| socket::listen(listener.as_fd(), 1)).map_err(at)?;
    let to = socket::name(listener.as_fd()).map_err(at)?;
    connect(&[listener.as_fd()], made, image, &to, image)
}

/// Binds a socket that is to connect. Others may have its address too: the kernel asks only whether there is such a
/// connection already.
pub fn bind_anyway(made: BorrowedFd<'_>, image: &SocketImage, name: &[u8]) -> Result<(), RestoreError> {
    let set = |level, option, value: i32| socket::set_option(made, level, option, &value.to_ne_bytes());
    let reuse = socket::number(made, libc::SOL_SOCKET, libc::SO_REUSEADDR).unwrap_or(0);
    let by_force = || {
        // A socket that is being repaired can have any address (inet_csk_get_port).
        let repaired = set(libc::IPPROTO_TCP, TCP_REPAIR, 1).is_ok();
        if !repaired {
            set(libc::SOL_SOCKET, libc::SO_REUSEADDR, 1)?;
        }
        let done = socket::bind(made, name);
        if repaired {
            set(libc::IPPROTO_TCP, TCP_REPAIR, 0)?;
            set(libc::SOL_SOCKET, libc::SO_REUSEADDR, reuse)?;
        }
        done
    };
    let done = match socket::bind(made, name) {
        Err(Errno::EADDRINUSE) => by_force(),
        other => other,
    };
    done.map_err(|errno| not_bound(image, errno))
}

/// Connects a client. Gives the socket that was accepted for it.
fn connect(
    listeners: &[BorrowedFd<'_>],
    client: BorrowedFd<'_>,
    image: &SocketImage,
    to: &[u8],
    server: &SocketImage,
) -> Result<OwnedFd, RestoreError> {
    begin(client, image, to)?;
    let name = socket::name(client).map_err(|errno| failed(image, "its address", errno))?;
    let ours = address::read(&name);
    let deadline = Instant::now() + LIMIT;
    loop {
        let mut asked: Vec<PollFd<'_>> =
            listeners.iter().map(|&at| PollFd::new(at, PollFlags::POLLIN)).collect();
        let timeout = PollTimeout::from(100u8);
        poll(&mut asked, timeout).map_err(|errno| failed(server, "accepting", errno))?;
        let ready = asked.iter().position(|one| one.any() == Some(true));
        if let Some(ready) = ready {
            let made = as_owner(server.owner, &|| socket::accept(listeners[ready]))
                .map_err(|errno| failed(server, "accepting", errno))?;
            let from = socket::peer_name(made.as_fd()).ok();
            if from.as_deref().and_then(address::read) == ours {
                return Ok(made);
            }
            // This connection is another program's, which has come too early.
        }
        if Instant::now() > deadline {
            return Err(failed(server, "accepting", Errno::ETIMEDOUT));
        }
    }
}

/// Connects a socket within this machine, also one that does not wait.
pub fn begin(client: BorrowedFd<'_>, image: &SocketImage, to: &[u8]) -> Result<(), RestoreError> {
    if !socket::is_here(to) {
        return Err(no_address(&SocketImage { name: to.to_vec(), ..image.clone() }));
    }
    let at = |errno| {
        let to = address::read(to).map_or(String::new(), |to| format!(" to {to}"));
        failed(image, &format!("connecting{to}"), errno)
    };
    match socket::connect(client, to) {
        Err(Errno::EINPROGRESS) => {
            await_event(client, PollFlags::POLLOUT, Instant::now() + LIMIT).map_err(at)?;
            match tcp_state(client) {
                state::ESTABLISHED => Ok(()),
                _ => Err(at(Errno::ECONNREFUSED)),
            }
        }
        other => other.map_err(at),
    }
}

fn await_event(made: BorrowedFd<'_>, wanted: PollFlags, deadline: Instant) -> Result<(), Errno> {
    let left = deadline.saturating_duration_since(Instant::now());
    let left = PollTimeout::try_from(left.as_millis().min(60_000) as i32).unwrap_or(PollTimeout::ZERO);
    match poll(&mut [PollFd::new(made, wanted)], left)? {
        0 => Err(Errno::ETIMEDOUT),
        _ => Ok(()),
    }
}

/// Sets the largest segment. The image has it as the kernel tells it of a connection: without the room for time stamps.
pub fn set_segments(made: BorrowedFd<'_>, option: &SocketOption) {
    const TIME_STAMP: i32 = 12;
    /// `MAX_TCP_WINDOW`: a larger value was not set by hand.
    const LARGEST: i32 = 32_767;
    let Ok(value) = <[u8; 4]>::try_from(option.value.as_slice()).map(i32::from_ne_bytes) else { return };
    // Nobody has asked for a value that cannot be.
    if value > 0
        && value + TIME_STAMP <= LARGEST
        && socket::option(made, option.level, option.name, 4).is_ok()
    {
        let value = value + TIME_STAMP;
        let _ = socket::set_option(made, option.level, option.name, &value.to_ne_bytes());
    }
}

/// Sends again what was not read, shuts and closes what was shut and closed, and connects the clients that wait to be
/// accepted.
pub fn finish(sockets: &mut Sockets<'_>) -> Result<(), RestoreError> {
    let images = sockets.images;
    let all = || images.iter().enumerate().filter(|(_, image)| is_tcp(image));
    for (place, image) in all() {
        if !image.queue.is_empty() || !image.underway.is_empty() {
            fill(sockets, place, image)?;
        }
    }
    for (place, image) in all() {
        shut(sockets, place, image)?;
    }
    let deadline = Instant::now() + LIMIT;
    for (place, image) in all().filter(|(_, image)| image.underway.is_empty()) {
        let ends = match image.peer {
            Peer::Socket(peer) => images[sockets.by_ino[&peer]].shutdown & 2 != 0,
            Peer::Gone { .. } | Peer::Lost | Peer::Failed(_) => true,
            _ => false,
        };
        if let (true, Some(made)) = (ends, sockets.made.get(&place)) {
            let not_yet = || {
                matches!(tcp_state(made.as_fd()), state::ESTABLISHED | state::FIN_WAIT1 | state::FIN_WAIT2)
            };
            while not_yet() && Instant::now() < deadline {
                std::thread::sleep(Duration::from_micros(200));
            }
        }
    }
    for (place, image) in all() {
        let (Some(listening), Some(made)) = (&image.listening, sockets.made.get(&place)) else { continue };
        let in_order = Instant::now() + LONGEST_ORDER;
        // The options come first: TCP_DEFER_ACCEPT counts for the clients that come.
        options::set(made.as_fd(), image)?;
        for ino in &listening.waiting {
            let client = sockets.by_ino[ino];
            let Some(made) = sockets.made.get(&client) else { continue };
            begin(made.as_fd(), &images[client], &images[client].peer_name)?;
            // The next dump can tell the order of the clients by this clock only.
            while connected_for(made.as_fd()) == 0 && Instant::now() < in_order {
                std::thread::sleep(Duration::from_micros(200));
            }
            shut_down(made.as_fd(), &images[client], images[client].shutdown)?;
        }
        socket::listen(made.as_fd(), listening.backlog).map_err(|errno| failed(image, "listening", errno))?;
    }
    Ok(())
}

fn fill(sockets: &Sockets<'_>, place: usize, image: &SocketImage) -> Result<(), RestoreError> {
    let at = |errno| failed(image, "filling its queue", errno);
    let missing = || RestoreError::Unfit("a socket without peer has been sent something".into());
    let sender = match image.peer {
        Peer::Socket(peer) => sockets.get(peer),
        _ => sockets.gone.get(&place).map(AsFd::as_fd),
    };
    let (sender, receiver) = (sender.ok_or_else(missing)?, sockets.made.get(&place).ok_or_else(missing)?);
    let receiver = receiver.as_fd();
    let queued: usize = image.queue.iter().map(|message| message.data.len()).sum();
    let deadline = Instant::now() + LIMIT;
    options::make_room(sender, queued + image.underway.len(), 1).map_err(at)?;
    options::make_room_to_receive(receiver, queued, 16).map_err(at)?;
    for message in &image.queue {
        send_all(sender, &message.data, deadline).map_err(at)?;
    }
    while socket::queued(receiver, false).map_err(at)? < queued {
        if Instant::now() > deadline {
            return Err(at(Errno::ETIMEDOUT));
        }
        std::thread::sleep(Duration::from_micros(200));
    }
    if !image.underway.is_empty() {
        // The receiver takes no more than it had taken.
        options::set_buffers(receiver, image)?;
        send_all(sender, &image.underway, deadline).map_err(at)?;
    }
    Ok(())
}

fn send_all(sender: BorrowedFd<'_>, data: &[u8], deadline: Instant) -> Result<(), Errno> {
    let mut at = 0;
    while at < data.len() {
        match send(sender, &data[at..data.len().min(at + PIECE)], &[], &[], None) {
            Ok(n) => at += n,
            Err(Errno::EAGAIN) => await_event(sender, PollFlags::POLLOUT, deadline)?,
            Err(errno) => return Err(errno),
        }
    }
    Ok(())
}

/// Shuts and closes what was shut and closed of a connection.
fn shut(sockets: &mut Sockets<'_>, place: usize, image: &SocketImage) -> Result<(), RestoreError> {
    let closed = sockets.gone.remove(&place);
    let Some(made) = sockets.made.get(&place) else { return Ok(()) };
    match image.peer {
        Peer::Socket(peer) => {
            // A socket that receives no more was shut by its own process or by its peer.
            let by_peer = sockets.images[sockets.by_ino[&peer]].shutdown & 2 != 0;
            let how = if by_peer { image.shutdown & 2 } else { image.shutdown };
            shut_down(made.as_fd(), image, how)
        }
        Peer::Gone { .. } => {
            if let Some(closed) = closed {
                // A closed end keeps its port for a minute, at which a server may want to listen again.
                for name in [libc::SO_REUSEADDR, libc::SO_REUSEPORT] {
                    socket::set_option(closed.as_fd(), libc::SOL_SOCKET, name, &1i32.to_ne_bytes())
                        .map_err(|errno| failed(image, "closing its other end", errno))?;
                }
            }
            shut_down(made.as_fd(), image, image.shutdown & 2)
        }
        Peer::Lost | Peer::Failed(_) => {
            let Some(other) = closed else { return Ok(()) };
            if image.shutdown & 1 != 0 {
                // The others had said all that they had to say, and the process has heard that.
                shut_down(other.as_fd(), image, 2)?;
            }
            shut_down(made.as_fd(), image, image.shutdown & 2)?;
            abort(other).map_err(|errno| failed(image, "ending its connection", errno))
        }
        Peer::None | Peer::Waiting(_) | Peer::Server { .. } => Ok(()),
    }
}

/// Closes an end so that the other one is told of a reset (socket(7), `SO_LINGER`).
pub fn abort(end: OwnedFd) -> Result<(), Errno> {
    let linger: Vec<u8> = [1i32, 0].iter().flat_map(|word| word.to_ne_bytes()).collect();
    socket::set_option(end.as_fd(), libc::SOL_SOCKET, libc::SO_LINGER, &linger)
}

/// Shuts a socket down. `how`: what the kernel calls 1 (receiving) and 2 (sending).
pub fn shut_down(made: BorrowedFd<'_>, image: &SocketImage, how: u8) -> Result<(), RestoreError> {
    if how & 3 == 0 {
        return Ok(());
    }
    match socket::shutdown(made, i32::from(how & 3) - 1) {
        Ok(()) | Err(Errno::ENOTCONN) => Ok(()),
        Err(errno) => Err(failed(image, "shutting it down", errno)),
    }
}
