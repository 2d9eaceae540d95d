//! The target's end of a move: rebuilds the connections in a closed namespace, and opens that after the commit.

use super::backlog::Listeners;
use super::departure::copies;
use super::repair::{self, Tcp, ends_of};
use super::segments::{Ends, Injector};
use super::{AddressError, During, Network, Result};
use checkpoint::image::{FileKind, OpenFile, ProcessImage};
use checkpoint::inspect::parallel;
use etherparse::TcpHeader;
use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Connections that are rebuilt, and of which no peer has heard. Dropped, they end in silence.
pub struct Arrival {
    network: Arc<Network>,
    is_open: bool,
    peer: Injector,
    neighbours: Vec<(IpAddr, [u8; 6])>,
    /// Segments for the connections that have something to send.
    wakes: Vec<(Ends, TcpHeader)>,
    /// Sockets whose SYN had no answer yet.
    connecting: Vec<(OwnedFd, Ends)>,
}

impl Arrival {
    /// Makes the new sockets of processes that have not run yet their connections.
    pub fn build(
        network: &Arc<Network>,
        pids: &[i32],
        images: &[impl Borrow<ProcessImage>],
    ) -> Result<Arrival> {
        let unfit = |what: &str| AddressError::Refused(format!("the image {what}"));
        let own = images.first().and_then(|first| first.borrow().supplement.own_address.as_deref());
        let own = own.filter(|own| own.ip == network.ip()).ok_or_else(|| unfit("lacks its address"))?;
        let peer = network.within(|| Injector::open(own.ip).during("opening a raw socket"))?;
        let wakes = own.connections.iter().filter_map(|(_, connection)| repair::wake(connection)).collect();
        let (network, neighbours) = (Arc::clone(network), own.neighbours.clone());
        let mut arrival =
            Arrival { network, is_open: false, peer, neighbours, wakes, connecting: Vec::new() };

        let is_connection = |file: &OpenFile| matches!(file.kind, FileKind::OwnConnection { .. });
        let mut sockets = copies(pids, images, is_connection).during("taking its sockets")?;
        if !sockets.keys().eq(own.connections.iter().map(|(ino, _)| ino)) {
            return Err(unfit("has other connections than its processes"));
        }
        let rebuilt = parallel::over(&Vec::from_iter(&own.connections), |(ino, connection)| {
            Tcp(sockets[ino].as_fd()).rebuild(connection, &arrival.peer)
        });
        rebuilt.into_iter().collect::<io::Result<()>>().during("rebuilding a connection")?;
        let connecting = own.connections.iter().filter(|(_, connection)| connection.is_opening);
        arrival.connecting.extend(
            connecting.filter_map(|(ino, connection)| Some((sockets.remove(ino)?, ends_of(connection)))),
        );
        if !own.unaccepted.is_empty() {
            let listening = images[0]
                .borrow()
                .files
                .sockets
                .iter()
                .filter(|socket| socket.listening.is_some() && socket.family != libc::AF_UNIX);
            let listening = BTreeSet::from_iter(listening.map(|socket| socket.ino));
            let is_listener = |file: &OpenFile| {
                matches!(file.kind, FileKind::MovingSocket | FileKind::Socket { .. })
                    && listening.contains(&file.stat.1)
            };
            let put = || {
                Listeners::widen(copies(pids, images, is_listener)?.into_values().collect())?
                    .put(&own.unaccepted, &arrival.peer)
            };
            arrival.network.within(|| put().during("rebuilding connections that wait to be accepted"))?;
        }
        Ok(arrival)
    }

    /// Opens the namespace, and tells the network. The source must be closed for good.
    pub fn open(mut self) -> Result<()> {
        self.is_open = true;
        self.network.open_quietly(&self.neighbours)?;
        // The peers' answers go to the source until they hear the announcement, and are passed on from there.
        let woken = self.wakes.drain(..).try_for_each(|(ends, header)| self.peer.send(ends, header, &[]));
        let connected =
            self.connecting.iter().try_for_each(|(socket, ends)| Tcp(socket.as_fd()).connect_again(*ends));
        self.network.announce().and(woken.and(connected).during("letting its connections send"))
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        if !self.is_open
            && let Err(error) = self.network.end_connections()
        {
            tracing::warn!(%error, "copies of a job's connections stay for a while");
        }
    }
}
