//! Measures flows. A rate needs two samples: those of two looks, or else two in a short window. In that window, packets are read if the
//! protocol of a flow is not known. So one who keeps looking at the same flows only has the kernel list its sockets.

use super::tap::Tap;
use super::{Ends, LISTEN, Namespace, OPEN, Subject, namespaces, protocols};
use api::traffic::{Flow, Link, MAX_FLOWS};
use linux::sock_diag::{self, Figures};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The length of the window, and the pause between two reads of the taps in it.
const WINDOW: Duration = Duration::from_millis(60);
const PAUSE: Duration = Duration::from_millis(10);
/// The age up to which a sample serves for a rate, and up to which a protocol is remembered.
const FRESH: Duration = Duration::from_secs(20);
const KEPT: Duration = Duration::from_mins(10);
/// A flow is given up when its bytes have told nothing in so many windows. So many bytes of each packet are read.
const TRIES: u8 = 4;
const BYTES_READ: u32 = 512;

/// The samples and protocols that earlier looks have found.
#[derive(Default)]
pub struct Meter {
    /// By namespace and cookie.
    samples: HashMap<(u64, u64), Sample>,
    /// The protocol of each server, by namespace and address. It holds for those of its flows that have shown none.
    servers: HashMap<(u64, SocketAddr), (&'static str, Instant)>,
}

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    figures: Figures,
    rates: [u64; 2],
    protocol: Option<&'static str>,
    tries: u8,
}

/// A socket of a subject, or one to another node's daemon.
struct Socket {
    key: (u64, u64),
    ends: Ends,
    is_incoming: bool,
    party: Party,
    figures: Figures,
}

/// A place among the subjects, or among the nodes.
#[derive(Clone, Copy)]
enum Party {
    Job(usize),
    Node(usize),
}

impl Socket {
    fn server(&self) -> (u64, SocketAddr) {
        (self.key.0, if self.is_incoming { self.ends.0 } else { self.ends.1 })
    }
}

/// Lists the sockets. `nodes`: the daemons, this node's first.
fn list(all: &BTreeMap<u64, Namespace>, own: u64, nodes: &[(String, SocketAddr)]) -> io::Result<Vec<Socket>> {
    let mut found = Vec::new();
    for (id, namespace) in all.iter().filter(|(id, namespace)| **id == own || !namespace.owners.is_empty()) {
        let sockets = namespace.within(|| Ok(sock_diag::tcp_figures(OPEN)?))?;
        let ports: HashSet<u16> =
            sockets.iter().filter(|(one, _)| one.state == LISTEN).map(|(one, _)| one.local.1).collect();
        for (socket, figures) in sockets.into_iter().filter(|(one, _)| one.state != LISTEN) {
            let ends = (socket.local(), socket.remote());
            let is_link = |(_, daemon): &(String, SocketAddr)| {
                *daemon == ends.1 || daemon.ip() == ends.1.ip() && ends.0.port() == nodes[0].1.port()
            };
            let node = nodes.iter().position(is_link).filter(|_| *id == own).map(Party::Node);
            let party = node.or_else(|| namespace.owners.get(&socket.ino).copied().map(Party::Job));
            let (key, is_incoming) = ((*id, socket.cookie()), ports.contains(&ends.0.port()));
            found.extend(party.map(|party| Socket { key, ends, is_incoming, party, figures }));
        }
    }
    match found.len() <= MAX_FLOWS {
        true => Ok(found),
        false => Err(io::Error::other(format!("it has more than {MAX_FLOWS} connections"))),
    }
}

impl Meter {
    /// The flows of these subjects, and this node's links. `nodes`: the names and addresses of all daemons, this node's first.
    pub fn look(
        &mut self,
        subjects: &[Subject],
        nodes: &[(String, SocketAddr)],
    ) -> io::Result<(Vec<Flow>, Vec<Link>)> {
        let (mut all, (own, namespace)) = (namespaces(subjects), Namespace::open("self")?);
        all.entry(own).or_insert(namespace);
        let (begun, first) = (Instant::now(), list(&all, own, nodes)?);
        let is_known =
            |socket: &&Socket| self.samples.get(&socket.key).is_some_and(|sample| begun - sample.at < FRESH);
        let has_rates = 2 * first.iter().filter(is_known).count() > first.len();
        let (unknown, mut second) = (self.unknown(&first), None);
        if !has_rates || !unknown.is_empty() {
            let mut reading = Reading::open(&all, unknown)?;
            let opened = Instant::now();
            self.sample(&first, begun);
            self.read_packets(&mut reading, begun + WINDOW);
            std::thread::sleep(WINDOW.saturating_sub(begun.elapsed()));
            second = Some((Instant::now(), list(&all, own, nodes)?));
            self.read_packets(&mut reading, opened + WINDOW);
        }
        let (at, sockets) = second.unwrap_or((begun, first));
        self.sample(&sockets, at);
        let (mut flows, mut links) = (Vec::with_capacity(sockets.len()), BTreeMap::<usize, Link>::new());
        for socket in &sockets {
            let (Sample { rates, .. }, figures) = (self.samples[&socket.key], socket.figures);
            match socket.party {
                Party::Job(at) => flows.push(Flow {
                    job: subjects[at].names[0].clone(),
                    uid: subjects[at].uid,
                    home: subjects[at].home.clone(),
                    node: subjects[at].node.clone(),
                    local: socket.ends.0,
                    peer: socket.ends.1,
                    is_incoming: socket.is_incoming,
                    protocol: self.protocol(socket).unwrap_or("tcp").into(),
                    sent_bytes: figures.sent,
                    received_bytes: figures.received,
                    sent_bytes_per_sec: rates[0],
                    received_bytes_per_sec: rates[1],
                    rtt_us: figures.rtt_us,
                    retransmits: figures.retransmits,
                }),
                Party::Node(0) => {}
                Party::Node(to) => {
                    let new =
                        || Link { from: nodes[0].0.clone(), to: nodes[to].0.clone(), ..Link::default() };
                    let link = links.entry(to).or_insert_with(new);
                    link.connections += 1;
                    link.sent_bytes += figures.sent;
                    link.sent_bytes_per_sec += rates[0];
                }
            }
        }
        self.samples
            .retain(|_, sample| at - sample.at < if sample.protocol.is_some() { 3 * FRESH } else { FRESH });
        self.servers.retain(|_, (_, seen)| at.saturating_duration_since(*seen) < KEPT);
        Ok((flows, links.into_values().collect()))
    }

    fn protocol(&self, socket: &Socket) -> Option<&'static str> {
        let own = self.samples.get(&socket.key).and_then(|sample| sample.protocol);
        own.or_else(|| Some(self.servers.get(&socket.server())?.0))
    }

    /// The flows whose packets may tell something new, by namespace and ends. One that is silent is left alone.
    fn unknown<'a>(&self, sockets: &'a [Socket]) -> HashMap<(u64, Ends), &'a Socket> {
        let is_worth_it = |socket: &&Socket| {
            let talks = |before: &Sample| {
                before.tries < TRIES
                    && (before.figures.sent, before.figures.received)
                        != (socket.figures.sent, socket.figures.received)
            };
            matches!(socket.party, Party::Job(_))
                && self.protocol(socket).is_none()
                && self.samples.get(&socket.key).is_none_or(talks)
        };
        sockets.iter().filter(is_worth_it).map(|socket| ((socket.key.0, socket.ends), socket)).collect()
    }

    fn sample(&mut self, sockets: &[Socket], at: Instant) {
        self.samples.reserve(sockets.len().saturating_sub(self.samples.len()));
        for Socket { key, figures, .. } in sockets {
            let new = Sample { at, figures: *figures, rates: [0; 2], protocol: None, tries: 0 };
            let sample = self.samples.entry(*key).or_insert(new);
            if at - sample.at >= WINDOW {
                let rate = |now: u64, before: u64| {
                    (now.saturating_sub(before) as f64 / (at - sample.at).as_secs_f64()) as u64
                };
                let rates = [
                    rate(figures.sent, sample.figures.sent),
                    rate(figures.received, sample.figures.received),
                ];
                *sample = Sample { at, figures: *figures, rates, ..*sample };
            }
        }
    }

    /// Reads packets until each server has shown its protocol, or the time is over.
    fn read_packets(&mut self, Reading { taps, unknown, servers, heard }: &mut Reading<'_>, until: Instant) {
        while !taps.is_empty() {
            std::thread::sleep(PAUSE.min(until.saturating_duration_since(Instant::now())));
            for (id, tap) in &mut *taps {
                tap.drain(2000, |packet| {
                    let protocol = protocols::of(packet.payload);
                    for ends in packet.ends.into_iter().flatten().filter(|_| !packet.payload.is_empty()) {
                        let Some(socket) = unknown.get(&(*id, ends)) else { continue };
                        let Some(sample) = self.samples.get_mut(&socket.key) else { continue };
                        sample.tries += u8::from(heard.insert(socket.key));
                        sample.protocol = sample.protocol.or(protocol);
                        if let Some(protocol) = protocol {
                            self.servers.insert(socket.server(), (protocol, Instant::now()));
                            servers.remove(&socket.server());
                        }
                    }
                });
            }
            taps.retain(|_, _| !servers.is_empty());
            if Instant::now() >= until {
                return;
            }
        }
    }
}

/// The search for the protocols of some flows.
struct Reading<'a> {
    /// By namespace.
    taps: BTreeMap<u64, Tap>,
    /// The flows, by namespace and ends, and their servers.
    unknown: HashMap<(u64, Ends), &'a Socket>,
    servers: HashSet<(u64, SocketAddr)>,
    /// The flows of which some bytes were read.
    heard: HashSet<(u64, u64)>,
}

impl<'a> Reading<'a> {
    fn open(
        all: &BTreeMap<u64, Namespace>,
        unknown: HashMap<(u64, Ends), &'a Socket>,
    ) -> io::Result<Reading<'a>> {
        let servers: HashSet<_> = HashSet::from_iter(unknown.values().map(|socket| socket.server()));
        let wanted = all.iter().filter(|(id, _)| servers.iter().any(|(own, _)| own == *id));
        let taps =
            wanted.map(|(id, namespace)| Ok((*id, namespace.within(|| Tap::open(BYTES_READ, 1 << 20))?)));
        Ok(Reading { taps: taps.collect::<io::Result<_>>()?, unknown, servers, heard: HashSet::new() })
    }
}
