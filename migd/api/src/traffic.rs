//! The connections of jobs. There can be very many, so they have a socket of their own beside the daemon's, with the frames of the
//! queue's connections: one [`Ask`], and then [`Told`] until the daemon hangs up.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The most flows that one node tells of.
pub const MAX_FLOWS: usize = 200_000;

/// The socket for traffic, which lies beside the daemon's.
pub fn socket_beside(daemons: &Path) -> PathBuf {
    daemons.with_extension("traffic")
}

/// A request. A user gets only the flows and packets of the user's own jobs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Ask {
    /// Asks for the flows of the jobs that have their homes on this node, or on any.
    Flows {
        /// The flows of all homes are wanted.
        of_cluster: bool,
    },
    /// Asks all nodes for the packets of the job of this name or number, until the client hangs up.
    Capture(String),
}

/// The Unix time in µs, and a packet of IP.
pub type Packet = (u64, Vec<u8>);

/// A part of an answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Told {
    /// Some of the flows of one node.
    Flows(Vec<Flow>),
    /// The connections of one daemon and its shepherds with other nodes. This ends its flows.
    Links(Vec<Link>),
    /// A node has begun to capture, and tells whether it has the job.
    Capturing(bool),
    /// So many nodes are asked.
    Asked(usize),
    /// Some of the job's packets.
    Packets(Vec<Packet>),
    /// The answer lacks something, for this reason.
    Gap(String),
}

/// One TCP connection of a job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Flow {
    /// The job's name or number.
    pub job: String,
    /// The job's owner.
    pub uid: u32,
    /// The job's home.
    pub home: String,
    /// The node on which the job runs.
    pub node: String,
    /// The job's end.
    pub local: SocketAddr,
    /// The other end.
    pub peer: SocketAddr,
    /// The job has accepted the connection.
    pub is_incoming: bool,
    /// The protocol that its bytes have shown, such as `http`, `tls` or `redis`. Otherwise `tcp`.
    pub protocol: String,
    /// The bytes that the job has sent, with those that were sent again.
    pub sent_bytes: u64,
    /// The bytes that it has received.
    pub received_bytes: u64,
    /// The present rate of the first.
    pub sent_bytes_per_sec: u64,
    /// The present rate of the second.
    pub received_bytes_per_sec: u64,
    /// The smoothed round trip, µs.
    pub rtt_us: u32,
    /// The segments that were sent again.
    pub retransmits: u32,
}

/// The cluster's own connections from one node to another: for moves, for guests' files and sockets, and among daemons.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// The node that sends.
    pub from: String,
    /// The node that receives.
    pub to: String,
    /// The number of connections.
    pub connections: u32,
    /// The bytes of these.
    pub sent_bytes: u64,
    /// Their present rate.
    pub sent_bytes_per_sec: u64,
}

/// All flows of a job with one machine.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Talker {
    /// See [`Flow`].
    pub job: String,
    /// The machine's address.
    pub peer: String,
    /// See [`Flow`].
    pub protocol: String,
    /// The number of flows.
    pub flows: u32,
    /// Their bytes in both directions.
    pub bytes: u64,
    /// The present rate of these.
    pub bytes_per_sec: u64,
}

/// The answer to [`Ask::Flows`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct Traffic {
    /// The flows, in no order.
    pub flows: Vec<Flow>,
    /// The traffic between nodes.
    pub links: Vec<Link>,
    /// See [`Told::Gap`].
    pub gaps: Vec<String>,
}

impl Traffic {
    /// Takes in a part of the answer.
    pub fn add(&mut self, told: Told) {
        match told {
            Told::Flows(flows) => self.flows.extend(flows),
            Told::Links(links) => self.links.extend(links),
            Told::Gap(why) => self.gaps.push(why),
            Told::Capturing(_) | Told::Asked(_) | Told::Packets(_) => {}
        }
    }

    /// The busiest talkers, at most so many.
    pub fn top_talkers(&self, most: usize) -> Vec<Talker> {
        let mut sums = BTreeMap::<_, Talker>::new();
        for flow in &self.flows {
            let sum = sums.entry((&flow.job, flow.uid, flow.peer.ip(), &flow.protocol)).or_default();
            sum.flows += 1;
            sum.bytes += flow.sent_bytes + flow.received_bytes;
            sum.bytes_per_sec += flow.sent_bytes_per_sec + flow.received_bytes_per_sec;
        }
        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, sum)| std::cmp::Reverse((sum.bytes_per_sec, sum.bytes)));
        let named = sums.into_iter().take(most).map(|((job, _, peer, protocol), sum)| Talker {
            job: job.clone(),
            peer: peer.to_string(),
            protocol: protocol.clone(),
            ..sum
        });
        named.collect()
    }
}
