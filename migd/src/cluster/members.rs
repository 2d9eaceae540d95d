//! The other members of the cluster, and the seeds through which it is joined.

use super::troubles::Troubles;
use api::{ApiError, DoctorCheck, ErrorKind, error};
use foca::State;
use serde::{Deserialize, Serialize};
use setup::config::{Config, parse_address};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a node that is down is still shown.
const SHOW_DOWN: Duration = Duration::from_mins(10);
/// The trouble with two nodes of one name, and what to do about it.
pub const DOUBLED: &str = "two nodes have one name, and nothing moves to or from them; \
                           name one otherwise: `name = \"…\"` in its /etc/migd/migd.toml, and restart it";

/// A node as the protocol knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The address at which the node's daemon listens.
    pub address: SocketAddr,
    /// The number of this identity; a larger one is newer. It begins with the number of the daemon's start, and grows
    /// each time that the node was declared down.
    pub bump: u64,
    pub name: String,
}

impl foca::Identity for Identity {
    type Addr = SocketAddr;

    fn renew(&self) -> Option<Self> {
        Some(Identity { bump: self.bump.wrapping_add(1), ..self.clone() })
    }

    fn addr(&self) -> SocketAddr {
        self.address
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.bump > adversary.bump
    }
}

/// A member of the cluster, as the protocol sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub identity: Identity,
    pub state: State,
}

/// The other members, as the membership protocol sees them.
#[derive(Debug)]
pub struct Members {
    /// This node's name and address.
    own: (String, SocketAddr),
    all: Vec<Member>,
    down_since: HashMap<SocketAddr, Instant>,
    known_names: BTreeSet<String>,
    seeds: Vec<String>,
    /// The addresses of those seeds that are host names.
    resolved: HashMap<String, Vec<SocketAddr>>,
    troubles: Arc<Troubles>,
}

impl Members {
    pub fn new(config: &Config, address: SocketAddr) -> Members {
        let (all, down_since, known_names, resolved, troubles) = Default::default();
        let (own, seeds) = ((config.name.clone(), address), config.seeds.clone());
        Members { own, all, down_since, known_names, seeds, resolved, troubles }
    }

    pub fn all(&self) -> &[Member] {
        &self.all
    }

    /// The members that are not down.
    pub fn up(&self) -> impl Iterator<Item = &Identity> {
        self.all.iter().filter(|member| member.state != State::Down).map(|member| &member.identity)
    }

    pub fn up_addresses(&self) -> Vec<SocketAddr> {
        self.up().map(|member| member.address).collect()
    }

    pub fn up_names(&self) -> BTreeSet<String> {
        self.up().map(|member| member.name.clone()).collect()
    }

    /// The members that lists show, each with its state.
    pub fn listed(&self) -> impl Iterator<Item = (&Identity, &'static str)> {
        self.all.iter().filter_map(|Member { identity, state }| match state {
            State::Alive => Some((identity, "up")),
            State::Suspect => Some((identity, "suspect")),
            State::Down => {
                (self.down_since.get(&identity.address)?.elapsed() <= SHOW_DOWN).then_some((identity, "down"))
            }
        })
    }

    /// The address of a node's daemon. If the node is unknown or down, the error says that `what` has failed.
    pub fn address_of(&self, node: &str, what: &str) -> Result<SocketAddr, ApiError> {
        if let Some(member) = self.up().find(|member| member.name == node) {
            return Ok(member.address);
        }
        let (kind, why) = match self.all.iter().any(|member| member.identity.name == node) {
            true => (ErrorKind::NodeDown, format!("node {node} is down")),
            false => (ErrorKind::Failed, format!("there is no node `{node}`")),
        };
        Err(error(kind, what, why, "see `mosctl nodes`"))
    }

    /// The names that several nodes have which are not down, each with the addresses. Moves would go astray.
    pub fn doubled_names(&self) -> BTreeMap<String, Vec<String>> {
        let mut names = BTreeMap::<String, BTreeSet<String>>::new();
        for (name, address) in
            self.up().map(|one| (&one.name, one.address)).chain([(&self.own.0, self.own.1)])
        {
            names.entry(name.clone()).or_default().insert(address.to_string());
        }
        names.retain(|_, addresses| addresses.len() > 1);
        names.into_iter().map(|(name, addresses)| (name, Vec::from_iter(addresses))).collect()
    }

    /// The names of all members so far, including those that are down for long.
    pub fn known_names(&self) -> &BTreeSet<String> {
        &self.known_names
    }

    pub fn set_known_names(&mut self, names: BTreeSet<String>) {
        self.known_names = names;
    }

    /// What keeps other nodes from being members.
    pub fn troubles(&self) -> &Arc<Troubles> {
        &self.troubles
    }

    /// The troubles as checks of `mosctl doctor`, with the names of their nodes.
    pub fn trouble_checks(&self) -> Vec<DoctorCheck> {
        self.troubles.checks(|ip| Some(self.up().find(|member| member.address.ip() == ip)?.name.clone()))
    }

    /// Takes in the protocol's view. Returns the addresses that have gone down, and whether more members are up than before.
    pub fn update(&mut self, mut members: Vec<Member>) -> (Vec<SocketAddr>, bool) {
        let down = members.iter().filter(|member| member.state == State::Down);
        let mut down: Vec<SocketAddr> = down.map(|member| member.identity.address).collect();
        let has_grown = members.len() - down.len() > self.up().count();
        self.down_since.retain(|address, _| down.contains(address));
        down.retain(|address| !self.down_since.contains_key(address));
        self.down_since.extend(down.iter().map(|address| (*address, Instant::now())));
        // A restarted node has a new identity at the old address; the old one is of no interest.
        let all: Vec<_> =
            members.iter().map(|member| (member.identity.address, member.identity.bump)).collect();
        members.retain(|Member { identity, .. }| {
            all.iter().all(|&(address, bump)| address != identity.address || bump <= identity.bump)
        });
        let doubled = self.doubled_names();
        self.all = members;
        for (name, addresses) in
            self.doubled_names().into_iter().filter(|(name, _)| !doubled.contains_key(name))
        {
            tracing::error!(name, ?addresses, "{DOUBLED}");
        }
        (down, has_grown)
    }

    /// The members to join, by address or host name.
    pub fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Returns whether the seeds are new.
    pub fn set_seeds(&mut self, seeds: Vec<String>) -> bool {
        std::mem::replace(&mut self.seeds, seeds) != self.seeds
    }

    /// The addresses of a seed, as far as they are known.
    pub fn addresses_of_seed(&self, seed: &str) -> Vec<SocketAddr> {
        parse_address(seed)
            .map_or_else(|| self.resolved.get(seed).cloned().unwrap_or_default(), |one| vec![one])
    }

    pub fn seed_resolved(&mut self, name: String, addresses: Vec<SocketAddr>) {
        self.resolved.insert(name, addresses);
    }

    /// The seeds that are host names and have no address that is up.
    pub fn missing_seeds(&self) -> Vec<String> {
        let up = self.up_addresses();
        let is_up =
            |name| self.addresses_of_seed(name).iter().any(|one| up.contains(one) || *one == self.own.1);
        self.seeds.iter().filter(|seed| parse_address(seed).is_none() && !is_up(seed)).cloned().collect()
    }
}
