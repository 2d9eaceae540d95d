//! The protocol between daemons: frames of one message each, over mutual TLS.
//!
//! ```text
//! 0..4   b"mgP1"
//! 4..8   length of the body, little-endian, at most MAX_FRAME
//! 8..12  CRC32C of the body
//! ```
//!
//! The dialling side says [`PeerMessage::Hello`] first. It sends gossip, load and questions; the other
//! side only answers. So two daemons that both have something to say have two connections.
//!
//! The frame, the hello and its refusal ([`TO_HELLO`]) never change: by them, two versions tell each other that they differ.

pub use wire::session::VERSION;

use api::jobs::JobInfo;
use api::{JobSpec, NodeInfo};
use checkpoint::image::codec;
use machine::core_files::CorePattern;
use migration::transfer::handover::Terms;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use wire::control::Owner;

/// Largest body of a frame, bytes.
pub const MAX_FRAME: usize = 256 << 10;
/// The number of the answer that refuses a hello. Questions have larger numbers.
pub const TO_HELLO: u64 = 0;
const MAGIC: &[u8; 4] = b"mgP1";
const HEADER: usize = 12;

/// A message between two daemons.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerMessage {
    /// The first message of the daemon that dials.
    Hello {
        /// The [`VERSION`] of its protocol.
        version: u32,
        name: String,
        /// The address at which it listens.
        address: String,
    },
    /// A packet of the membership protocol.
    Gossip(Vec<u8>),
    /// The sender's knowledge of the load of some nodes, in the form of [`loadsched::gossip`].
    Load(Vec<u8>),
    /// A question, to which an answer is expected.
    Ask {
        /// The number of the question. It comes back in the answer.
        id: u64,
        question: Question,
    },
    /// The answer to a question.
    Answer { id: u64, answer: Answer },
    /// The addresses of routes that the sender has, and those that it has just given up.
    Floating { held: Vec<IpAddr>, released: Vec<IpAddr> },
    /// The names of the votes that the sender has, if these are not just its own or have changed.
    Votes(BTreeSet<String>),
}

/// A question from one daemon to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// Asks whether the node takes a guest. If it does, a session with the guest's token may come in the next seconds.
    PrepareGuest(Box<Coming>),
    /// Asks whether the node meets these needs, without a move.
    Fits(Needs),
    /// Asks whether a balancer may take a process away from the node, and so change its load now.
    MayLeave,
    /// Asks for the node's own line in the list of nodes.
    Figures,
    /// Asks a home to take a process of its own away from the host that asks.
    TakeAway {
        /// PID at home.
        pid: i32,
        /// The node to which the process is to go.
        to: String,
        limit_ms: u64,
    },
    /// Sends the node's guests away, by order of root on another node. Answered when they have left.
    Drain {
        /// Time limit, ms. Guests that cannot be away by then stay.
        deadline_ms: Option<u64>,
    },
    /// Lets guests come to the node again.
    Undrain,
    /// Asks the node to become the home of a job. Answered when it waits for the connections.
    Adopt(Box<Adoption>),
    /// Tells the node that such a job is frozen, and that the servers of the shared folders have all its writes. Answered when the
    /// node's caches are no older.
    CatchUp(Owner),
    /// Asks whether that job runs there. Answered when that is decided.
    Adopted {
        token: [u8; 15],
        /// The CPU time that a detached job has used before, ms.
        cpu_ms: Option<u64>,
    },
    /// A request for a user ([`super::relay`]).  
    Relay {
        /// The user and the request.
        json: String,
    },
    /// Tells the node that the sender wants an address for a job, and asks who has it.
    ClaimAddress(IpAddr),
    /// Tells the node that the sender has that address no more.
    ReleaseAddress(IpAddr),
    /// Asks for the node's part of a lease.
    Lease(queue::Claim),
    /// Hands a vote to the node.
    TakeVote(loadsched::services::Ballot),
    /// Asks the node to hand the sender's own vote back, if it has that.
    ReturnVote,
}

/// What a node knows of an address.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AddressReport {
    /// The node has the address.
    pub is_there: bool,
    /// The label of the living job that has it, if the node is its home.
    pub job: Option<String>,
    /// The nodes that have asked for it, and have not given it up.
    pub claimants: BTreeSet<String>,
}

/// What a job has asked for.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Declared {
    /// The job's number at home.
    pub job: u64,
    /// Its memory (`mosrun -m`), bytes.
    pub bytes: u64,
    /// The CPUs that the batch queue has reserved for it.
    pub quota: Option<queue::CpuQuota>,
}

/// A guest that wants to come.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Coming {
    pub token: [u8; 16],
    pub home: String,
    /// PID at home.
    pub pid: i32,
    pub bytes: u64,
    /// What the guest's job has asked for.
    pub declared: Declared,
    /// CPU time that the guest has used so far, ms.
    pub worked_ms: u64,
    /// What the node must have in common with home.
    pub needs: Needs,
    /// The guest's job or its user has asked for this very node.
    pub is_named: bool,
    /// Only a balancer has asked for the move.
    pub by_balancer: bool,
}

/// A job that is to get another home.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Adoption {
    pub adoptee: Adoptee,
    pub owner: Owner,
    pub needs: Needs,
    /// The setting `shared` of its home.
    pub shared: Vec<PathBuf>,
    /// The token of its connections, and what both ends are told. `None`: the node is only asked whether it would take the job.
    pub way: Option<([u8; 15], Terms)>,
}

/// The kinds of such jobs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Adoptee {
    Detached {
        spec: Box<JobSpec>,
        /// Its account so far.
        account: Box<JobInfo>,
        /// Its memory.
        bytes: u64,
        /// The secret of its journal at the new home, if it has checkpoints.
        secret: [u8; 32],
    },
    Queued(queue::Arrival),
}

impl Adoptee {
    /// The number of a detached job.
    pub fn number(&self) -> Option<u64> {
        if let Adoptee::Detached { account, .. } = self { Some(account.id) } else { None }
    }
}

/// The needs of a process and its descendants.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Needs {
    /// The features of home's CPU and kernel that programs may rely on.
    pub features: Vec<String>,
    /// See [`machine::possible_cpus`].
    pub cpus: usize,
    pub accounts: Vec<Account>,
    /// Home's pattern, if a process wants core files.
    pub cores: Option<CorePattern>,
    /// Home's settings `fs.protected_*`.
    pub protections: [String; 4],
    /// The time on home's wall clock.
    pub unix_ms: u64,
}

/// A user of a home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    pub uid: u32,
    /// `None`: home has no account with this number.
    pub name: Option<String>,
}

/// An answer to a [`Question`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// Yes, or done.
    Ok,
    /// The node's figures.
    Figures(Box<NodeInfo>),
    /// No, for this reason.
    Refused {
        /// The kind of reason: `cpu`, `limits`, `policy`, `kernel`, `drain` or `version`.
        kind: String,
        reason: String,
    },
    /// The names of the votes that agree to a lease, or that are handed back.
    Votes(BTreeSet<String>),
    /// The answer to [`Question::Relay`]: JSON, compressed with zstd.
    Relayed(Vec<u8>),
    /// The node meets the needs of a guest, and takes it if that was asked.
    Fits {
        /// The users of the guest that have no account on the node.
        strangers: Vec<u32>,
    },
    /// The answer to [`Question::ClaimAddress`].
    Address(AddressReport),
}

impl Answer {
    pub fn refused(kind: &str, reason: impl ToString) -> Answer {
        Answer::Refused { kind: kind.into(), reason: reason.to_string() }
    }
}

/// Writes one frame; does not flush.
pub async fn write<W: AsyncWrite + Unpin>(writer: &mut W, message: &PeerMessage) -> io::Result<()> {
    let body = codec::encode(message).map_err(io::Error::other)?;
    if body.len() > MAX_FRAME {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "message over the limit"));
    }
    let mut header = [0; HEADER];
    header[..4].copy_from_slice(MAGIC);
    header[4..8].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[8..].copy_from_slice(&crc32c::crc32c(&body).to_le_bytes());
    writer.write_all(&header).await?;
    writer.write_all(&body).await
}

/// Reads one frame.
pub async fn read<R: AsyncRead + Unpin>(reader: &mut R) -> io::Result<PeerMessage> {
    let bad = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
    let mut header = [0; HEADER];
    reader.read_exact(&mut header).await?;
    if &header[..4] != MAGIC {
        return Err(bad("not a frame"));
    }
    let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    let length = word(4) as usize;
    if length > MAX_FRAME {
        return Err(bad("a frame over the limit"));
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body).await?;
    if crc32c::crc32c(&body) != word(8) {
        return Err(bad("a frame's checksum is wrong"));
    }
    codec::decode(&body).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[tokio::test]
    async fn a_message_comes_back_and_a_bent_one_does_not() {
        let figures = NodeInfo { name: "a".into(), ..NodeInfo::default() };
        let message = PeerMessage::Answer { id: 7, answer: Answer::Figures(Box::new(figures)) };
        let mut bytes = Vec::new();
        write(&mut bytes, &message).await.expect("writes");
        let read_again = read(&mut bytes.as_slice()).await.expect("reads");
        let PeerMessage::Answer { answer: Answer::Figures(info), .. } = read_again else {
            panic!("another message");
        };
        assert_eq!(info.name, "a");
        for at in 0..bytes.len() {
            let mut bent = bytes.clone();
            bent[at] ^= 0x20;
            assert!(read(&mut bent.as_slice()).await.is_err(), "byte {at}");
        }
        assert!(read(&mut &bytes[..bytes.len() - 1]).await.is_err());
    }

    proptest! {
        #[test]
        fn nothing_that_arrives_panics(body in proptest::collection::vec(any::<u8>(), 0..256)) {
            let mut frame = MAGIC.to_vec();
            frame.extend((body.len() as u32).to_le_bytes());
            frame.extend(crc32c::crc32c(&body).to_le_bytes());
            frame.extend(&body);
            let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
            let _ = runtime.block_on(read(&mut frame.as_slice()));
        }
    }
}
