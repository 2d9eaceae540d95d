//! Makes sockets before the processes that have them: names and connections ([`unix`]), unread data ([`queues`]), TCP
//! and UDP ([`internet`]), and options ([`options`]).
//!
//! The kernel demands this order. A listener must exist before others connect. A datagram is sent before its receiver
//! accepts only its peer. A socket is written to before it is shut or closed. The kernel notes the maker of a
//! connection in that moment, so a child with that PID makes it.

pub mod backlog;
mod internet;
pub mod moving;
mod options;
mod queues;
mod unix;

pub use internet::port_of_ended_connection;

use super::cleanup::Cleanup;
use super::{RestoreError, shell};
use crate::holder::Held;
use crate::image::sockets::{Ids, MAX_SOCKETS, Peer, SocketImage};
use crate::image::{ConnectionsSupplement, FileKind, FilesImage, ProcessImage};
pub use internet::{packet, socket_of};
use linux::act_as::{Impersonation, act_many};
use linux::as_user::UserIds;
use linux::socket_address as address;

use nix::errno::Errno;
use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

/// The sockets of an image.
pub struct Sockets<'a> {
    images: &'a [SocketImage],
    more: &'a ConnectionsSupplement,
    by_ino: BTreeMap<u64, usize>,
    /// Sockets that have been made, by their places in the image.
    made: BTreeMap<usize, OwnedFd>,
    /// Files of sockets that have a name in the file system (`O_PATH`). Several sockets can have had the same name, one
    /// after the other.
    files: BTreeMap<usize, OwnedFd>,
    /// Ends that were closed, by the places of the sockets that had them as peers.
    gone: BTreeMap<usize, OwnedFd>,
    /// Ids of the first process that has each socket. A connection that is not accepted yet has these ids.
    owners: BTreeMap<u64, Ids>,
    hidden: OnceCell<HiddenRoot>,
    /// Names of sockets that were not there before.
    names: Cleanup,
    /// TCP sockets that were kept open.
    held: Option<Held>,
    /// The node to which the processes move; `None`: an image is restored. Processes that move live, so nobody can act
    /// under their PIDs. `SO_PEERCRED` then tells the right user and group, and the PID of this program.
    site: Option<Site<'a>>,
    /// The PIDs that tasks of a job which changes its home have got ahead. Nobody can act under these either.
    empty: BTreeSet<i32>,
}

/// A directory with a root for each name that nobody is to find. Dropped, it is removed.
struct HiddenRoot {
    path: PathBuf,
    names: Cell<u32>,
}

impl Drop for HiddenRoot {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.path);
    }
}

impl<'a> Sockets<'a> {
    /// Makes the sockets, and connects them.
    pub fn make(processes: &'a [ProcessImage], empty: BTreeSet<i32>) -> Result<Sockets<'a>, RestoreError> {
        let Some(root) = processes.first() else {
            return Err(RestoreError::Unfit("there is no process in the image".into()));
        };
        let (images, more) = (root.files.sockets.as_slice(), &root.supplement.connections);
        let mut owners = BTreeMap::new();
        for process in processes {
            for ino in of_table(&process.files) {
                let ids = Ids { pid: process.pid, uid: process.creds.uids[1], gid: process.creds.gids[1] };
                owners.entry(ino).or_insert(ids);
            }
        }
        let held = match root.supplement.holder.as_slice() {
            [] => None,
            key => Held::ask(key).map_err(|errno| RestoreError::file("asking for its connections", errno))?,
        };
        Sockets::connected(images, more, owners, held, None, empty)
    }

    fn connected(
        images: &'a [SocketImage],
        more: &'a ConnectionsSupplement,
        owners: BTreeMap<u64, Ids>,
        held: Option<Held>,
        site: Option<Site<'a>>,
        empty: BTreeSet<i32>,
    ) -> Result<Sockets<'a>, RestoreError> {
        let by_ino = images.iter().enumerate().map(|(place, image)| (image.ino, place)).collect();
        let (made, files, gone, hidden, names) = Default::default();
        let mut sockets =
            Sockets { images, more, by_ino, made, files, gone, owners, hidden, names, held, site, empty };
        sockets.check()?;
        unix::connect_all(&mut sockets)?;
        internet::make_all(&mut sockets)?;
        Ok(sockets)
    }

    /// The socket with this inode number.
    pub fn get(&self, ino: u64) -> Option<BorrowedFd<'_>> {
        self.by_ino.get(&ino).and_then(|place| self.made.get(place)).map(AsFd::as_fd)
    }

    /// Sockets that have held the addresses of processes that come home.
    fn reserved(&self) -> Option<&'a dyn Reserved> {
        match self.site? {
            Site::Home(reserved) => Some(reserved),
            Site::Host(_) => None,
        }
    }

    /// An address that leads to the socket at this place, which has a name.
    fn address_of(&self, place: usize) -> Vec<u8> {
        match self.files.get(&place) {
            Some(file) => address::of_file(file.as_fd()),
            None => self.images[place].name.clone(),
        }
    }

    /// Fills the queues and sets what is left. `in_flight`: descriptor numbers of the files that messages carry. Gives
    /// the names that were made, and the holder that is to be told when the processes run.
    pub fn finish(mut self, in_flight: &[Option<i32>]) -> Result<(Cleanup, Option<Held>), RestoreError> {
        queues::fill(&mut self, in_flight)?;
        for (place, image) in self.images.iter().enumerate() {
            let Some(made) = self.made.get(&place) else { continue };
            let done_by_peer = matches!(image.peer, Peer::Gone { .. }) && image.kind != libc::SOCK_DGRAM;
            let done_by_peer = done_by_peer || internet::is_tcp(image);
            if image.shutdown != 0 && !done_by_peer {
                // 1: receiving, 2: sending; shutdown(2) counts from 0.
                let done = linux::socket::shutdown(made.as_fd(), i32::from(image.shutdown & 3) - 1);
                match done {
                    Ok(()) | Err(Errno::ENOTCONN) => {}
                    Err(errno) => return Err(failed(image, "shutting it down", errno)),
                }
            }
        }
        let are_held = self.held.is_some();
        if !are_held {
            internet::tcp::finish(&mut self)?;
        }
        self.gone.clear();
        unix::settle(&self)?;
        for (place, image) in self.images.iter().enumerate() {
            // A socket that was kept open has its options.
            let made = self.made.get(&place).filter(|_| !(are_held && internet::is_tcp(image)));
            if let Some(made) = made {
                options::set(made.as_fd(), image)?;
            }
        }
        Ok((self.names, self.held))
    }

    /// Fails if the sockets of the image contradict themselves or each other.
    fn check(&self) -> Result<(), RestoreError> {
        let unfit = |what: &str| Err(RestoreError::inconsistent(what));
        if self.images.len() > MAX_SOCKETS || self.by_ino.len() != self.images.len() {
            return unfit("two sockets are the same");
        }
        for image in self.images {
            let known = |ino: &u64| self.by_ino.get(ino).map(|&place| &self.images[place]);
            let kinds = [libc::SOCK_STREAM, libc::SOCK_DGRAM, libc::SOCK_SEQPACKET];
            let of_internet = matches!(image.family, libc::AF_INET | libc::AF_INET6);
            if image.family != libc::AF_UNIX && !of_internet || !kinds.contains(&image.kind) {
                return unfit("a socket of an unknown kind");
            }
            if of_internet && !internet::is_consistent(image) {
                return unfit("a TCP or UDP socket");
            }
            let connected = image.kind != libc::SOCK_DGRAM;
            let fits = match &image.peer {
                Peer::None | Peer::Gone { .. } => true,
                Peer::Server { name } => {
                    let is_name = |name: &[u8]| (3..=110).contains(&name.len());
                    let has_name = is_name(name) && is_name(&image.peer_name) && !of_internet;
                    has_name && !connected && image.peer_ids.is_none()
                }
                Peer::Lost => internet::is_tcp(image),
                Peer::Failed(_) => of_internet,
                Peer::Socket(peer) => known(peer).is_some_and(|other| {
                    let alike = other.kind == image.kind && of_internet == (other.family != libc::AF_UNIX);
                    alike && (!connected || other.peer == Peer::Socket(image.ino))
                }),
                Peer::Waiting(at) => known(at).is_some_and(|other| {
                    let waits =
                        |listening: &crate::image::sockets::Listening| listening.waiting.contains(&image.ino);
                    let alike = other.kind == image.kind && of_internet == (other.family != libc::AF_UNIX);
                    alike && connected && other.listening.as_ref().is_some_and(waits)
                }),
            };
            let mut waiting = image.listening.iter().flat_map(|listening| &listening.waiting);
            let waits = |ino: &u64| known(ino).is_some_and(|other| other.peer == Peer::Waiting(image.ino));
            if !fits || !waiting.all(waits) || image.listening.is_some() && !connected {
                return unfit("a socket whose peer is missing");
            }
            if image.name.len() < 2
                || image.name.len() > 110
                || image.queue.iter().any(|m| m.from.len() > 110)
            {
                return unfit("the address of a socket");
            }
        }
        Ok(())
    }

    /// Does `work` as the process with these ids.
    fn act_as(
        &self,
        ids: Option<Ids>,
        image: &SocketImage,
        what: &'static str,
        work: impl Fn() -> Result<(), Errno> + Sync,
    ) -> Result<(), RestoreError> {
        let done = self.act_as_many(ids, image, what, || work().map(|()| vec![[0; 2]]))?;
        if done.is_empty() { Err(failed(image, what, Errno::ECHILD)) } else { Ok(()) }
    }

    /// Does several things at once as the process with these ids.
    fn act_as_many(
        &self,
        ids: Option<Ids>,
        image: &SocketImage,
        what: &'static str,
        work: impl Fn() -> Result<Vec<[i32; 2]>, Errno> + Sync,
    ) -> Result<Vec<[i32; 2]>, RestoreError> {
        let Some(ids) = ids else { return work().map_err(|errno| failed(image, what, errno)) };
        if ids.pid <= 0 && self.site.is_none() {
            return Err(RestoreError::Unfit(
                "a socket was connected by a process of another PID namespace".into(),
            ));
        }
        let groups = [ids.gid];
        if self.site.is_some() || self.empty.contains(&ids.pid) {
            let done = UserIds { uid: ids.uid, gid: ids.gid }.act(&work);
            let done = done.map_err(|source| RestoreError::file(what, source))?;
            return done.map_err(|errno| failed(image, what, errno));
        }
        // PID 1 is never free.
        let who =
            Impersonation { pid: (ids.pid != 1).then_some(ids.pid), ids: Some((ids.uid, ids.gid, &groups)) };
        match shell::act_under(ids.pid, || act_many(&who, &work)) {
            Err(Errno::EEXIST) => Err(shell::taken(ids.pid)),
            other => other.map_err(|errno| failed(image, what, errno)),
        }
    }
}

/// Inode numbers of the sockets in a table.
fn of_table(files: &FilesImage) -> impl Iterator<Item = u64> {
    let sockets = files.files.iter().filter(|file| matches!(file.kind, FileKind::Socket { .. }));
    sockets.map(|file| file.stat.1)
}

fn failed(image: &SocketImage, what: &str, errno: Errno) -> RestoreError {
    RestoreError::file(format!("making a socket{}: {what}", label(&image.name)), errno)
}

/// Describes a socket in a message: ` named …` if it has a name, ` at …` if it has an address.
fn label(name: &[u8]) -> String {
    match (address::read(name), address::unix_label(name)) {
        (Some(address), _) => format!(" at {address}"),
        (None, name) if name.is_empty() => String::new(),
        (None, name) => format!(" named {name}"),
    }
}

/// Sockets that have held the addresses of a job while it was away.
pub trait Reserved {
    /// The socket that has the address of this one, if there is one.
    fn take(&self, image: &SocketImage) -> Option<OwnedFd>;
}

/// The node on which sockets are made, with the source of those whose addresses are taken already.
#[derive(Clone, Copy)]
pub enum Site<'a> {
    /// Home, where sockets have held the addresses. Clients of other programs may wait at them.
    Home(&'a dyn Reserved),
    /// A host, where Unix sockets are bound to their files at home.
    Host(&'a dyn Reserved),
}
