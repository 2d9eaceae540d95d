//! Mirrors in a move: the target makes them, and the source names them by their real sockets.

use super::OnHost;
use crate::resources::sockets::socket_handle;
use anyhow::Context;
use checkpoint::dump::sockets::connecting;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::sockets::SocketImage;
use checkpoint::image::{FileKind, FilesImage, ProcessImage};
use checkpoint::inspect::sockets::internet::is_of_loopback;
use linux::fd::copy_of;
use linux::socket_address as address;
use net::mirror::host::Ports;
use net::mirror::{Id, Listener, options};
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// The name under which a sandbox is given the mirror of a handle. No device has that number.
pub fn mirror_key(handle: u64) -> ObjectKey {
    (u64::MAX - 2, handle)
}

/// Descriptors of frozen guests' mirrors, by inode number: a process on this node, and its number of the descriptor.
pub type Holders = HashMap<u64, (i32, i32)>;

impl OnHost {
    /// Makes the sockets that become the mirrors of processes which have come. [`OnHost::connect_mirrors`] must follow.
    pub fn make_mirrors(&self, images: &mut [ProcessImage]) -> anyhow::Result<Vec<(Id, Arc<OwnedFd>)>> {
        self.late.await_all();
        let is_far = |it: &SocketImage| {
            !is_of_loopback(&it.name)
                || !is_of_loopback(&it.peer_name)
                || it.queue.iter().any(|one| one.packet.is_some())
        };
        if images.iter().flat_map(|image| &image.files.sockets).any(is_far) {
            self.mirrors.open_network().context("giving its sockets home's addresses")?;
        }
        let files = images.iter().flat_map(|image| &image.files.files);
        let handles: BTreeMap<Id, u64> =
            files.filter_map(|file| Some((socket_handle(file)?, file.stat.1))).collect();
        let connected: BTreeSet<u64> =
            handles.iter().filter(|(id, _)| self.mirrors.is_connected(**id)).map(|(_, ino)| *ino).collect();
        connecting::end_calls_on(images, &connected);
        let mut ports = Ports::default();
        for socket in images.iter().flat_map(|image| &image.files.sockets) {
            let own = [&socket.name, &socket.peer_name]
                .into_iter()
                .filter_map(|name| Some(address::read(name)?.port()));
            let shares = socket.options.contains(&options::number(libc::SOL_SOCKET, libc::SO_REUSEADDR, 1));
            ports.exclusive.extend(own.clone().filter(|_| !shares || socket.listening.is_none()));
            ports.all.extend(own);
        }
        self.mirrors.make(&Vec::from_iter(handles.into_keys()), &ports).context("making its sockets")
    }

    /// Connects them, when the processes are rebuilt.
    pub fn connect_mirrors(&self) -> anyhow::Result<()> {
        self.mirrors.arrive().context("connecting its sockets")
    }

    /// Has home get the datagrams of the connected sockets of UDP that processes have brought along, unless these are for one of them.
    pub(super) fn catch_for(&self, guests: &[(i32, &ProcessImage)]) -> Result<(), Errno> {
        let all = || {
            guests.iter().flat_map(|(_, image)| &image.files.sockets).filter(|it| it.kind == libc::SOCK_DGRAM)
        };
        let own: BTreeSet<SocketAddr> = all().filter_map(|it| address::read(&it.name)).collect();
        let is_own = |peer: &SocketAddr| {
            let any =
                [IpAddr::from([0; 4]), IpAddr::from([0; 16])].map(|any| SocketAddr::new(any, peer.port()));
            own.contains(peer) || peer.ip().is_loopback() && any.iter().any(|any| own.contains(any))
        };
        all()
            .filter_map(|it| address::read(&it.peer_name))
            .filter(|peer| !is_own(peer))
            .try_for_each(|peer| self.mirrors.catch(peer))
    }

    /// Notes the Unix listeners that processes have brought along, so that bells can find them.
    pub(super) fn know_listeners(&self, guests: &[(i32, &ProcessImage)]) -> Result<(), Errno> {
        let sockets = guests.iter().flat_map(|(_, image)| &image.files.sockets);
        let mut left: BTreeSet<u64> =
            sockets.filter(|it| it.listening.is_some() && it.file.is_some()).map(|it| it.ino).collect();
        for (pid, image) in guests {
            for (fd, _) in image
                .files
                .numbered()
                .filter(|(_, file)| file.kind == FileKind::MovingSocket && left.remove(&file.stat.1))
            {
                let copy = copy_of(*pid, fd)?;
                Listener::of(copy.as_fd())
                    .map(|listener| self.mirrors.know_listener(listener, copy.as_fd()))
                    .transpose()?;
            }
        }
        Ok(())
    }

    /// Replaces the mirrors in the table of a frozen process by the handles of their real sockets.
    pub fn name_mirrors(&self, pid: i32, table: &mut FilesImage, holders: &mut Holders) {
        for (fd, file) in table.first_fds().into_iter().zip(&mut table.files) {
            if let Some((fd, found)) = fd
                .filter(|_| file.stat.2 & libc::S_IFMT == libc::S_IFSOCK)
                .zip(self.mirrors.find(file.stat.1))
            {
                file.kind = FileKind::Foreign { handle: found.id };
                holders.insert(file.stat.1, (pid, fd));
            }
        }
    }

    /// Has home's sockets get all that the frozen guests have done with their mirrors.
    pub fn freeze_mirrors(&self, holders: &Holders) -> Result<(), Errno> {
        self.late.await_all();
        self.mirrors.freeze(|inode| holders.get(&inode).map(|&(pid, fd)| copy_of(pid, fd)))
    }
}
