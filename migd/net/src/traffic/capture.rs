//! Picks the packets of one job. They are read first, and then compared with its sockets, so that a new connection is whole.

use super::tap::Tap;
use super::{Ends, LISTEN, Namespace, OPEN, Subject, namespaces};
use crate::rtnetlink::Rtnetlink;
use linux::sock_diag::{self, InetSocket};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// The most bytes of a packet, and of all that wait.
const LONGEST: u32 = 256 << 10;
const ROOM: i32 = 32 << 20;
/// How long a connection still counts after the job has closed it.
const LINGER: Duration = Duration::from_millis(500);

/// The taps of the namespaces in which the job has been.
#[derive(Default)]
pub struct Capture(BTreeMap<u64, Watched>);

struct Watched {
    tap: Tap,
    /// When the job was last seen with each connection.
    connections: HashMap<Ends, Instant>,
    listeners: Vec<InetSocket>,
    /// The connections that others had when the job had got these listeners.
    foreign: HashSet<Ends>,
    addresses: Vec<IpAddr>,
}

impl Watched {
    fn refresh(&mut self, namespace: &Namespace, daemons: &[SocketAddr]) -> io::Result<()> {
        let (sockets, addresses) =
            namespace.within(|| Ok((sock_diag::tcp_sockets(OPEN)?, Rtnetlink::open()?.addresses()?)))?;
        let (own, others): (Vec<_>, Vec<_>) =
            sockets.into_iter().partition(|one| namespace.owners.contains_key(&one.ino));
        let (listeners, connected): (Vec<_>, Vec<_>) = own.into_iter().partition(|one| one.state == LISTEN);
        let ends = |one: &InetSocket| (one.local(), one.remote());
        // The links of the job's shepherd are not the job's.
        let connected = connected.iter().filter(|one| !daemons.contains(&one.remote()));
        self.connections.extend(connected.map(|one| (ends(one), Instant::now())));
        if !listeners.iter().map(|one| one.ino).eq(self.listeners.iter().map(|one| one.ino)) {
            self.foreign = others.iter().filter(|one| one.ino != 0).map(ends).collect();
        }
        (self.listeners, self.addresses) =
            (listeners, addresses.into_iter().map(|(_, own)| own.addr()).collect());
        Ok(())
    }

    fn is_own(&self, ends: &Ends) -> bool {
        let ip = ends.0.ip();
        let takes = |listener: &InetSocket| {
            let at = listener.local();
            let has_family = at.is_ipv4() == ip.is_ipv4() || at.is_ipv6() && !listener.is_v6_only;
            let has_all =
                at.ip().is_unspecified() && has_family && (ip.is_loopback() || self.addresses.contains(&ip));
            at.port() == ends.0.port() && (at.ip() == ip || has_all)
        };
        self.connections.contains_key(ends)
            || self.listeners.iter().any(takes) && !self.foreign.contains(ends)
    }
}

impl Capture {
    /// The job's packets since the last call, and the number of frames for which there was no room.
    pub fn next(
        &mut self,
        job: &[Subject],
        daemons: &[SocketAddr],
    ) -> io::Result<(Vec<api::traffic::Packet>, u32)> {
        let mut read = Vec::new();
        for (id, watched) in &mut self.0 {
            watched
                .tap
                .drain(1 << 16, |packet| read.push((*id, packet.ends, packet.at_us, packet.bytes.to_vec())));
        }
        let present = namespaces(job);
        for (id, namespace) in &present {
            if !self.0.contains_key(id) {
                let (tap, (connections, listeners, foreign, addresses)) =
                    (namespace.within(|| Tap::open(LONGEST, ROOM))?, Default::default());
                self.0.insert(*id, Watched { tap, connections, listeners, foreign, addresses });
            }
            self.0.get_mut(id).map_or(Ok(()), |watched| watched.refresh(namespace, daemons))?;
        }
        let own = read
            .into_iter()
            .filter(|(id, ends, ..)| ends.iter().flatten().any(|ends| self.0[id].is_own(ends)));
        let packets = own.map(|(.., at_us, bytes)| (at_us, bytes)).collect();
        let dropped = self.0.values().map(|watched| watched.tap.dropped()).sum();
        // A tap would keep a namespace alive that the job has left.
        self.0.retain(|id, _| present.contains_key(id));
        self.0.values_mut().for_each(|watched| watched.connections.retain(|_, seen| seen.elapsed() < LINGER));
        Ok((packets, dropped))
    }
}
