//! A host's pump: the far ends of the guests' mirrors, and the bells of their listeners.

mod bells;
mod datagrams;
mod expected;
mod forged;
mod mirror;
mod network;
mod paths;
mod table;

use super::packets::{Ends, Id, Listener, Stage, ToHome, ToHost};
use super::pump::{Carrier, Pump};
use checkpoint::image::codec;
use checkpoint::image::sockets::SocketOption;
use checkpoint::inspect::sockets::bells::is_bell;
use linux::fd::events_now;
use linux::{loopback, socket};
use nix::errno::Errno;
use nix::sys::stat::fstat;
use nix::unistd::fchown;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use table::Table;

pub use expected::Ports;
pub(super) use network::Network;
pub use table::Place;

/// The longest wait for home and for the peers of direct paths, and the time between two looks.
const WAIT_LIMIT: Duration = Duration::from_secs(5);
const LOOK_EVERY: Duration = Duration::from_micros(200);

/// The longest wait for these peers while other guests run.
const WAIT_BESIDE_GUESTS: Duration = Duration::from_millis(300);

/// The way home, and what the pump needs of the host shepherd.
pub trait Home: Carrier {
    /// See [`homefs::HostView::suspend_write_behind`].
    fn suspend_write_behind(&self, is_suspended: bool) -> bool;
    /// A descriptor of the guests' socket that has an inode number.
    fn copy_of_socket(&self, inode: u64) -> Option<OwnedFd>;
}

/// A guest's socket that is a mirror.
#[derive(Debug, Clone, Copy)]
pub struct Found {
    pub id: Id,
    pub is_unix: bool,
    /// The socket does not tell the names of the real one.
    pub has_other_names: bool,
}

/// A connection for a guest's accept(2), and its peer's `struct sockaddr`.
pub type Accepted = (OwnedFd, Vec<u8>);

/// The mirrors of a sandbox.
#[derive(Clone)]
pub struct Mirrors(Arc<Pump<Table>>);

impl Default for Mirrors {
    fn default() -> Mirrors {
        Mirrors(Pump::new(Table::new))
    }
}

impl Mirrors {
    pub fn set_place(&self, place: Place) {
        self.0.change(|table| table.place = Some(place));
    }

    /// Has all messages of the guests pass through home from here on, as one of them uses locks.
    pub fn forbid_direct_paths(&self) {
        self.0.change(Table::forbid_paths);
    }

    /// Lets the guests' sockets have any address.
    pub fn open_network(&self) -> Result<(), Errno> {
        self.0.change(|table| table.network().map(drop))
    }

    /// Lets guests reach each other at an address of home's, from that same address.
    pub fn add_address(&self, ip: IpAddr) -> Result<(), Errno> {
        self.0.change(Table::network)?.within(|| loopback::add(ip))
    }

    /// Takes a frame from home.
    pub fn receive(&self, frame: &[u8]) -> io::Result<()> {
        let packets: Vec<ToHost> = codec::decode(frame).map_err(io::Error::other)?;
        self.0.change(|table| packets.into_iter().for_each(|packet| table.receive(packet)));
        Ok(())
    }

    /// Makes the sockets for those of these handles that home has described. The others have no mirrors.
    pub fn make(&self, ids: &[Id], ports: &Ports) -> Result<Vec<(Id, Arc<OwnedFd>)>, Errno> {
        self.0.change(|table| table.make_described(ids, ports))
    }

    /// Whether such a mirror will be connected.
    pub fn is_connected(&self, id: Id) -> bool {
        self.0.look(|table| {
            table.expected.described.get(&id).is_some_and(|it| matches!(it.stage, Stage::Open | Stage::Shut))
        })
    }

    /// Connects the sockets that [`Mirrors::make`] has made. The guests' listeners must have their addresses by now.
    pub fn arrive(&self) -> Result<(), Errno> {
        self.0.change(Table::arrive)
    }

    /// The mirror that has an inode number.
    pub fn find(&self, inode: u64) -> Option<Found> {
        self.0.look(|table| table.find(inode))
    }

    pub fn is_empty(&self) -> bool {
        self.0.look(Table::is_empty)
    }

    /// Makes sure that home gets what connected sockets of UDP send to an address.
    pub fn catch(&self, at: SocketAddr) -> Result<(), Errno> {
        self.0.change(|table| table.catch(at))
    }

    /// Whether that is so.
    pub fn catches(&self, at: SocketAddr) -> bool {
        self.0.look(|table| table.catchers.addresses().any(|known| known == at))
    }

    /// Connects a guest's socket of UDP to the `struct sockaddr` of `peer`, from home's address `own`.
    pub fn connect_datagrams(
        &self,
        socket: BorrowedFd<'_>,
        name: &[u8],
        own: IpAddr,
        peer: SocketAddr,
    ) -> Result<(), Errno> {
        self.0.change(|table| {
            table.catch(peer)?;
            table.network()?.choose_source(own, peer.ip())?;
            socket::connect(socket, name)
        })
    }

    /// Whether a socket of the shepherd's has this port in the name of a peer. A guest may want that port.
    pub fn has_far_port(&self, port: u16) -> bool {
        self.0.look(|table| table.peers().any(|peer| peer.port() == port))
    }

    /// The options that a guest has set on a stream.
    pub fn options_of(&self, socket: BorrowedFd<'_>) -> Result<Vec<SocketOption>, Errno> {
        self.0.change(Table::network)?.options_of(socket)
    }

    /// Makes a guest's own socket the mirror of a real one, which home has connected or is connecting.
    pub fn connect(
        &self,
        id: Id,
        socket: BorrowedFd<'_>,
        ends: Option<Ends>,
        options: &[SocketOption],
    ) -> Result<(), Errno> {
        self.0.change(|table| {
            table.close_inode(fstat(socket)?.st_ino);
            let added = table.add(id, socket, ends, options);
            table.outbox.push(if added.is_ok() {
                ToHome::Attach(id)
            } else {
                ToHome::Close { id, resets: true }
            });
            added
        })
    }

    /// Has home set an option that the guest sets on a mirror.
    pub fn set_option(&self, id: Id, option: SocketOption) {
        // The guest may ask home for the value next.
        self.0.change_and_send(|table| table.set_option(id, option));
    }

    /// Notes a Unix socket with a file that listens, or is about to.
    pub fn know_listener(&self, listener: Listener, socket: BorrowedFd<'_>) -> Result<(), Errno> {
        self.0.change(|table| table.network().map(|network| table.bells.know(listener, socket, &network)))
    }

    /// Takes the next client of a guest's listener, here or at home. `EAGAIN`: none waits.
    pub fn accept(&self, socket: BorrowedFd<'_>, listener: &Listener) -> Result<Accepted, Errno> {
        // All calls of accept(2) come here, so a connection that is seen under the lock is still there.
        let (accepted, peer) = self.0.change(|table| {
            if events_now(socket, libc::POLLIN as u16)? != libc::POLLIN as u16 {
                return Err(Errno::EAGAIN);
            }
            let (accepted, peer) = socket::accept_from(socket)?;
            if is_bell(&peer) {
                table.bells.answer(listener);
            }
            Ok((accepted, peer))
        })?;
        if !is_bell(&peer) {
            let owner = fstat(socket)?;
            return fchown(&accepted, Some(owner.st_uid.into()), Some(owner.st_gid.into()))
                .map(|()| (accepted, peer));
        }
        let (options, (tell, told)) = (self.options_of(socket).unwrap_or_default(), mpsc::channel());
        self.0.change_and_send(|table| {
            let ticket = table.await_accept(tell);
            table.outbox.push(ToHome::Accept { ticket, listener: listener.clone(), options });
        });
        // The link is lost, or the guests have left.
        told.recv().unwrap_or(Err(Errno::EAGAIN))
    }

    /// Sends home what the guests have written so far, as far as it has room. So no later message of theirs overtakes that.
    pub fn catch_up(&self) {
        if !self.is_empty() {
            self.0.change_and_send(Table::catch_up);
        }
    }

    /// Like [`Mirrors::catch_up`], after a guest has ended. Home gets all of the mirrors that this has closed.
    pub fn send_closes(&self) {
        if !self.is_empty() {
            // The pump goes on with a path that takes longer.
            let begun = Instant::now();
            let _ = await_until(|| {
                self.0.change_and_send(Table::settle_closed_paths) || begun.elapsed() > WAIT_BESIDE_GUESTS
            });
            self.0.change_and_send(Table::close_all_closed);
        }
    }

    /// Like [`Mirrors::send_closes`], after the last guest has ended. The peer of a direct path may be cut off for as long as its
    /// patience lasts, and is to get the guest's last bytes then.
    pub fn send_last_closes(&self) {
        let begun = Instant::now();
        while !self.0.change_and_send(Table::settle_closed_paths) {
            std::thread::sleep((begun.elapsed() / 8).clamp(LOOK_EVERY, WAIT_BESIDE_GUESTS));
        }
        self.send_closes();
    }

    /// Makes the real sockets complete: the guests are frozen. `copy` gives a descriptor of the mirror that has an inode number, or
    /// `None` if no guest has it. From here on home hears of no close, as this copy of the guests may be ended.
    pub fn freeze(&self, mut copy: impl FnMut(u64) -> Option<Result<OwnedFd, Errno>>) -> Result<(), Errno> {
        await_until(|| self.0.change_and_send(|table| table.suspend_paths(&mut copy)))?;
        self.0.change_and_send(|table| table.freeze(copy))
    }

    /// The guests run on.
    pub fn thaw(&self) {
        self.0.change(Table::thaw);
    }

    /// Ends all waits for home, which is lost.
    pub fn give_up(&self) {
        self.0.change(Table::give_up);
    }

    /// Forgets all mirrors: the guests have left.
    pub fn clear(&self) {
        self.0.change(Table::clear);
    }
}

fn await_until(mut is_done: impl FnMut() -> bool) -> Result<(), Errno> {
    let begun = Instant::now();
    while !is_done() {
        if begun.elapsed() > WAIT_LIMIT {
            return Err(Errno::ETIMEDOUT);
        }
        std::thread::sleep(LOOK_EVERY);
    }
    Ok(())
}
