//! Makes Unix sockets: pairs, names, listeners, connections (unix(7)).

use super::{HiddenRoot, Site, Sockets, failed, label};
use crate::image::sockets::{Ids, Peer, SocketImage};
use crate::restore::RestoreError;
use crate::restore::cleanup::Created;
use linux::act_as::{Impersonation, MOST, act};
use linux::fd::own;
use linux::{sock_diag, socket, socket_address as address};
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

/// Backlog while the connections are made, so that none has to wait.
const LONG_BACKLOG: u32 = 4096;

/// Makes all Unix sockets.
pub fn connect_all(sockets: &mut Sockets<'_>) -> Result<(), RestoreError> {
    let images = sockets.images;
    let listening = images.iter().filter(|image| image.listening.is_some());
    let listeners: BTreeSet<&[u8]> = listening.map(|image| image.name.as_slice()).collect();
    let all = || images.iter().enumerate().filter(|(_, image)| image.family == libc::AF_UNIX);
    let mut paired = BTreeSet::new();
    let mut pairs: BTreeMap<(Option<Ids>, i32), Vec<Pair>> = BTreeMap::new();
    for (place, image) in all() {
        if !paired.contains(&place) {
            match how(sockets, image, &listeners) {
                Method::Pair(other) => {
                    paired.extend(other);
                    pairs.entry((image.peer_ids, image.kind)).or_default().push((place, other));
                }
                Method::Alone => alone(sockets, place)?,
                // These are made when the sockets that they need are there.
                Method::Accepted(_) | Method::AcceptedOfGone => {}
            }
        }
    }
    for ((ids, _), alike) in &pairs {
        alike.chunks(MOST).try_for_each(|some| make_pairs(sockets, *ids, some))?;
    }
    for (place, image) in all() {
        match how(sockets, image, &listeners) {
            Method::Accepted(client) if !sockets.made.contains_key(&place) => {
                let client_image = &images[client];
                let made = duplicate(sockets, client)?;
                let server = connect(sockets, made.as_fd(), client_image, image)?;
                sockets.made.insert(place, server);
            }
            Method::AcceptedOfGone => {
                let client = new_one(image)?;
                // The client's end shows the ids of the process that listened. They are lost with it.
                let by_us = SocketImage { peer_ids: None, ..image.clone() };
                let server = connect(sockets, client.as_fd(), &by_us, image)?;
                sockets.made.insert(place, server);
                sockets.gone.insert(place, client);
            }
            Method::Alone if image.kind != libc::SOCK_DGRAM => of_gone(sockets, place)?,
            _ => {}
        }
    }
    Ok(())
}

/// How a socket is made.
enum Method {
    /// By socketpair(2), with this socket, or with one that is gone.
    Pair(Option<usize>),
    /// By accept(2), of the connection that this socket has made.
    Accepted(usize),
    /// By accept(2), of a connection whose other end is gone.
    AcceptedOfGone,
    /// By socket(2).
    Alone,
}

fn how(sockets: &Sockets<'_>, image: &SocketImage, listeners: &BTreeSet<&[u8]>) -> Method {
    let named = |name: &[u8]| name.len() > 2;
    let datagrams = image.kind == libc::SOCK_DGRAM;
    match &image.peer {
        // Among datagram sockets, only a pair tells the process that made it.
        Peer::Socket(_) | Peer::Gone { .. } if datagrams && image.peer_ids.is_none() => Method::Alone,
        Peer::Socket(peer) => {
            let other = sockets.by_ino[peer];
            let other_image = &sockets.images[other];
            match (named(&image.name), named(&other_image.name)) {
                _ if datagrams => Method::Pair(Some(other)),
                (false, false) => Method::Pair(Some(other)),
                (true, false) => Method::Accepted(other),
                (false, true) => Method::Alone,
                // Both have names: the socket that listened has given its own to the connection.
                (true, true) => {
                    let [this, that] =
                        [image, other_image].map(|one| listeners.contains(one.name.as_slice()));
                    if (this && !that) || (this == that && image.ino > other_image.ino) {
                        Method::Accepted(other)
                    } else {
                        Method::Alone
                    }
                }
            }
        }
        Peer::Gone { name, .. } => match (named(&image.name), named(name)) {
            _ if datagrams => Method::Pair(None),
            (_, true) => Method::Alone,
            (true, false) => Method::AcceptedOfGone,
            (false, false) => Method::Pair(None),
        },
        Peer::None | Peer::Waiting(_) | Peer::Server { .. } | Peer::Lost | Peer::Failed(_) => Method::Alone,
    }
}

fn new_one(image: &SocketImage) -> Result<OwnedFd, RestoreError> {
    socket::make(libc::AF_UNIX, image.kind, 0).map_err(|errno| failed(image, "socket", errno))
}

fn duplicate(sockets: &Sockets<'_>, place: usize) -> Result<OwnedFd, RestoreError> {
    let image = &sockets.images[place];
    let missing = || RestoreError::Unfit(format!("the client of a socket{} is missing", label(&image.name)));
    let made = sockets.made.get(&place).ok_or_else(missing)?;
    made.try_clone().map_err(|source| RestoreError::file("copying a descriptor", source))
}

/// The places of both ends of a pair. `None`: the other end is gone.
type Pair = (usize, Option<usize>);

/// Makes pairs of one kind, as the process that `SO_PEERCRED` names.
fn make_pairs(sockets: &mut Sockets<'_>, ids: Option<Ids>, pairs: &[Pair]) -> Result<(), RestoreError> {
    let Some(&(first, _)) = pairs.first() else { return Ok(()) };
    let image = &sockets.images[first];
    let one = |_: &Pair| {
        let (a, b) = socket::pair(libc::AF_UNIX, image.kind, 0)?;
        Ok([a.into_raw_fd(), b.into_raw_fd()])
    };
    let made = sockets.act_as_many(ids, image, "socketpair", || pairs.iter().map(one).collect())?;
    let ends: Vec<[OwnedFd; 2]> = made.into_iter().map(|ends| ends.map(own)).collect();
    for (&(place, other), [a, b]) in pairs.iter().zip(ends) {
        if let Some(reserved) = sockets.reserved() {
            // No socket that has held a name can become the end of a pair, so it gives the name up.
            [place].into_iter().chain(other).for_each(|end| drop(reserved.take(&sockets.images[end])));
        }
        give_name(sockets, a.as_fd(), place)?;
        sockets.made.insert(place, a);
        match other {
            Some(other) => {
                give_name(sockets, b.as_fd(), other)?;
                sockets.made.insert(other, b);
            }
            None => drop(sockets.gone.insert(place, b)),
        }
    }
    Ok(())
}

/// Makes a socket that stands alone until it connects, with its name, and listening if it did.
fn alone(sockets: &mut Sockets<'_>, place: usize) -> Result<(), RestoreError> {
    let image = &sockets.images[place];
    let named = sockets.site.and_then(|(Site::Home(source) | Site::Host(source))| source.take(image));
    let made = match named {
        Some(made) => {
            sockets.files.extend(socket::file(made.as_fd()).map(|file| (place, file)));
            made
        }
        None => {
            let made = new_one(image)?;
            give_name(sockets, made.as_fd(), place)?;
            made
        }
    };
    if image.listening.is_some() {
        listen(sockets, made.as_fd(), image, LONG_BACKLOG, image.peer_ids)?;
    }
    sockets.made.insert(place, made);
    Ok(())
}

/// Gives a socket the name that it has in the image.
fn give_name(sockets: &mut Sockets<'_>, made: BorrowedFd<'_>, place: usize) -> Result<(), RestoreError> {
    let image = &sockets.images[place];
    if image.name.len() > 2
        && let Some(file) = bind(sockets, made, image)?
    {
        sockets.files.insert(place, file);
    }
    Ok(())
}

fn listen(
    sockets: &Sockets<'_>,
    made: BorrowedFd<'_>,
    image: &SocketImage,
    backlog: u32,
    ids: Option<Ids>,
) -> Result<(), RestoreError> {
    sockets.act_as(ids, image, "listening", || socket::listen(made, backlog))
}

/// Connects a client whose server has closed.
fn of_gone(sockets: &mut Sockets<'_>, place: usize) -> Result<(), RestoreError> {
    let image = &sockets.images[place];
    let Peer::Gone { name, .. } = &image.peer else { return Ok(()) };
    let client = duplicate(sockets, place)?;
    let server = SocketImage { name: name.clone(), file: None, peer_ids: None, ..image.clone() };
    let end = connect(sockets, client.as_fd(), image, &server)?;
    sockets.gone.insert(place, end);
    Ok(())
}

/// Connects a client to a socket with the server's name, and accepts the connection. Gives the server's end.
fn connect(
    sockets: &Sockets<'_>,
    client: BorrowedFd<'_>,
    client_image: &SocketImage,
    server: &SocketImage,
) -> Result<OwnedFd, RestoreError> {
    let listens = |other: &&SocketImage| {
        other.listening.is_some() && other.name == server.name && other.kind == server.kind
    };
    let known = sockets.images.iter().position(|other| listens(&other)).and_then(|place| {
        let made = sockets.made.get(&place).filter(|made| is_ours_alone(sockets, place, made.as_fd()))?;
        Some((made.try_clone().ok()?, &sockets.images[place], sockets.address_of(place)))
    });
    let (listener, listener_image, to, _file) = match known {
        Some((made, image, to)) => (made, image, to, None),
        None => {
            // This listener serves this connection alone.
            let made = new_one(server)?;
            let (to, file) = stand_in(sockets, made.as_fd(), &server.name)
                .map_err(|errno| failed(server, "binding it", errno))?;
            (made, server, to, file)
        }
    };
    // The client sees the ids of the process that listened, and the server those of the process that connects.
    if client_image.peer_ids != listener_image.peer_ids || listener_image.listening.is_none() {
        listen(sockets, listener.as_fd(), listener_image, LONG_BACKLOG, client_image.peer_ids)?;
    }
    connect_to(sockets, client, client_image, &to, server.peer_ids)?;
    let accepted = socket::accept(listener.as_fd()).map_err(|errno| failed(server, "accepting", errno))?;
    if client_image.peer_ids != listener_image.peer_ids && listener_image.listening.is_some() {
        listen(sockets, listener.as_fd(), listener_image, LONG_BACKLOG, listener_image.peer_ids)?;
    }
    Ok(accepted)
}

/// Whether the next client that a listener accepts is one that this program has connected. At home, other programs call
/// too. A path can be had a second time, in a hidden root, but an abstract name cannot.
fn is_ours_alone(sockets: &Sockets<'_>, place: usize, listener: BorrowedFd<'_>) -> bool {
    let nobody_waits = || poll(&mut [PollFd::new(listener, PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(0);
    sockets.reserved().is_none() || !sockets.files.contains_key(&place) && nobody_waits()
}

/// connect(2) by the process with these ids.
pub fn connect_to(
    sockets: &Sockets<'_>,
    client: BorrowedFd<'_>,
    image: &SocketImage,
    to: &[u8],
    ids: Option<Ids>,
) -> Result<(), RestoreError> {
    sockets.act_as(ids, image, "connecting", || socket::connect(client, to))
}

/// Gives a socket its name. A hidden name is in a root of its own. Gives the name's file, if it has one.
fn bind(
    sockets: &Sockets<'_>,
    made: BorrowedFd<'_>,
    image: &SocketImage,
) -> Result<Option<OwnedFd>, RestoreError> {
    let Some(path) = address::path(&image.name) else {
        return socket::bind(made, &image.name)
            .map(|()| None)
            .map_err(|errno| failed(image, "binding it", errno));
    };
    let file = image.file.as_ref();
    if file.is_none_or(|file| file.hidden) {
        let bound = bind_hidden(sockets, made, &image.name, path);
        return bound.map(Some).map_err(|source| {
            RestoreError::file(format!("making a hidden socket{}", label(&image.name)), source)
        });
    }
    let directory = file.map(|file| file.directory.as_slice()).unwrap_or_default();
    let at = Path::new(OsStr::from_bytes(directory)).join(OsStr::from_bytes(path));
    let renamed = sockets.more.renamed.iter().find(|(ino, _)| *ino == image.ino);
    let renamed = renamed.map(|(_, path)| Path::new(OsStr::from_bytes(path)));
    let was_there = make_way(renamed.unwrap_or(&at))?;
    if renamed.is_some() && make_way(&at)? {
        return Err(in_the_way(&at));
    }
    let done = match directory.is_empty() {
        true => socket::bind(made, &image.name),
        false => act(&Impersonation::default(), || {
            // Only the child changes its working directory.
            nix::unistd::chdir(OsStr::from_bytes(directory))?;
            socket::bind(made, &image.name).map(|()| [0; 2])
        })
        .map(drop),
    };
    done.map_err(|errno| failed(image, "binding it", errno))?;
    let at = match renamed {
        Some(renamed) => {
            let io = |source| RestoreError::file(format!("renaming {}", at.display()), source);
            fs::rename(&at, renamed).map_err(io)?;
            renamed.to_path_buf()
        }
        None => at,
    };
    let file = open_place(&at).map_err(|errno| failed(image, "finding its name", errno))?;
    if !was_there {
        sockets.names.add(Created::Name(at));
    }
    Ok(Some(file))
}

fn open_place(at: &Path) -> Result<OwnedFd, Errno> {
    open(at, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())
}

/// Gives a socket the name of one that is gone, for as long as it takes to send or connect. Gives an address that leads
/// to the socket, and the file that the address needs.
pub fn stand_in(
    sockets: &Sockets<'_>,
    made: BorrowedFd<'_>,
    name: &[u8],
) -> Result<(Vec<u8>, Option<OwnedFd>), Errno> {
    let Some(path) = address::path(name) else {
        match socket::bind(made, name) {
            // A job must be able to come home. The kernel chooses another name (unix(7), "Autobind feature").
            Err(Errno::EADDRINUSE) if sockets.reserved().is_some() => socket::bind(made, &name[..2])?,
            bound => bound?,
        }
        return Ok((socket::name(made)?, None));
    };
    let file = bind_hidden(sockets, made, name, path)
        .map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO)))?;
    Ok((address::of_file(file.as_fd()), Some(file)))
}

/// Binds a socket to the name that it had, in a root of its own, where nobody finds it.
fn bind_hidden(
    sockets: &Sockets<'_>,
    made: BorrowedFd<'_>,
    name: &[u8],
    path: &[u8],
) -> std::io::Result<OwnedFd> {
    if sockets.hidden.get().is_none() {
        // On a host, all other folders are home's.
        let is_away = matches!(sockets.site, Some(Site::Host(_)));
        let folder = if is_away { "/dev".into() } else { std::env::temp_dir() };
        let template = folder.join("migckpt-names-XXXXXX");
        let path = nix::unistd::mkdtemp(&template)?;
        let _ = sockets.hidden.set(HiddenRoot { path, names: Cell::new(0) });
    }
    let hidden = sockets.hidden.get().expect("it has been made");
    let number = hidden.names.get();
    hidden.names.set(number + 1);
    let root = hidden.path.join(number.to_string());
    let parts = Path::new(OsStr::from_bytes(path)).components();
    let within: PathBuf = parts.filter(|part| matches!(part, Component::Normal(_))).collect();
    let at = root.join(within);
    fs::create_dir_all(at.parent().unwrap_or(&root))?;
    let root = open_place(&root)?;
    socket::bind_within(made, name, root.as_fd(), root.as_fd())?;
    // Clients connect as their own users, through a descriptor. The folder above keeps everybody else out.
    fs::set_permissions(&at, fs::Permissions::from_mode(0o777))?;
    Ok(open_place(&at)?)
}

/// Removes the file of a socket that nobody has any more. Gives whether there was such a file.
fn make_way(at: &Path) -> Result<bool, RestoreError> {
    let io = |source| RestoreError::file(format!("replacing the dead socket {}", at.display()), source);
    let Ok(meta) = fs::symlink_metadata(at) else { return Ok(false) };
    let of_it = |socket: &sock_diag::UnixSocket| socket.file.is_some_and(|(ino, _)| ino == meta.ino() as u32);
    let living = sock_diag::unix_sockets().map_err(|errno| io(errno.into()))?;
    if !meta.file_type().is_socket() || living.iter().any(of_it) {
        return Err(in_the_way(at));
    }
    fs::remove_file(at).map(|()| true).map_err(io)
}

fn in_the_way(at: &Path) -> RestoreError {
    RestoreError::Unfit(format!("there is something else named {} now", at.display()))
}

/// Does what comes last: connections that nobody has accepted, the backlog, and the files' owners.
pub fn settle(sockets: &Sockets<'_>) -> Result<(), RestoreError> {
    let images = || sockets.images.iter().enumerate().filter(|(_, image)| image.family == libc::AF_UNIX);
    for (place, image) in images() {
        let (Some(listening), Some(made)) = (&image.listening, sockets.made.get(&place)) else { continue };
        for ino in &listening.waiting {
            let client = sockets.by_ino[ino];
            let Some(made) = sockets.made.get(&client) else { continue };
            let ids = sockets.owners.get(ino).copied().or(image.peer_ids);
            connect_to(sockets, made.as_fd(), &sockets.images[client], &sockets.address_of(place), ids)?;
        }
        listen(sockets, made.as_fd(), image, listening.backlog, image.peer_ids)?;
    }
    for (place, image) in images() {
        let (Some(made), Some(file)) = (sockets.files.get(&place), &image.file) else { continue };
        if file.hidden {
            continue;
        }
        let at = PathBuf::from(format!("/proc/self/fd/{}", made.as_raw_fd()));
        let (mode, uid, gid) = file.mode;
        let io = |source| RestoreError::file(format!("the owner of a socket{}", label(&image.name)), source);
        std::os::unix::fs::chown(&at, Some(uid), Some(gid)).map_err(io)?;
        fs::set_permissions(&at, fs::Permissions::from_mode(mode & 0o7777)).map_err(io)?;
    }
    Ok(())
}
