//! The addresses of home's loopback device with which a job's sockets of UDP are connected.
//!
//! If nobody receives at one, a send must fail at once, so the sandbox has nobody there either. Home looks for a newcomer before each
//! message by which a guest could learn of it, and then has the host pass the datagrams on.

use crate::mirror::{Carrier, tell_served};
use linux::sock_diag::Finder;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

#[derive(Default)]
pub struct Neighbours {
    finder: Option<Finder>,
    /// The addresses at which nobody receives, and those at which another program does.
    vacant: BTreeSet<SocketAddr>,
    served: BTreeSet<SocketAddr>,
    /// The host on which the guests run is among these, and the target of their move.
    hosts: Vec<Weak<dyn Carrier>>,
}

impl Neighbours {
    pub fn add_host(&mut self, host: &Arc<dyn Carrier>) {
        tell_served(&**host, self.served.iter().copied());
        let host = Arc::downgrade(host);
        self.hosts.retain(|known| known.strong_count() > 0 && !known.ptr_eq(&host));
        self.hosts.push(host);
    }

    /// Takes the addresses as they are now. `is_own` knows the job's sockets by their inode numbers.
    pub fn follow(&mut self, peers: BTreeSet<SocketAddr>, is_own: impl Fn(u64) -> bool) {
        if !peers.is_empty() && self.finder.is_none() {
            self.finder = Finder::new().ok();
        }
        self.served.retain(|at| peers.contains(at));
        self.vacant = &peers - &self.served;
        self.look(is_own);
    }

    /// Tells the hosts of newcomers. An address of the job's own needs no further look.
    pub fn look(&mut self, is_own: impl Fn(u64) -> bool) {
        let mut new = Vec::new();
        self.vacant.retain(|&at| {
            // Without a finder, somebody may be there.
            let found = self.finder.as_ref().map_or(Some(0), |finder| finder.udp_receiver(at));
            new.extend(found.filter(|&inode| !is_own(inode.into())).map(|_| at));
            found.is_none()
        });
        for at in new {
            self.hosts.iter().filter_map(Weak::upgrade).for_each(|host| tell_served(&*host, [at]));
            self.served.insert(at);
        }
    }
}
