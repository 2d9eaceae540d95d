//! What the queue's processes tell each other.
//!
//! The server connects to the launcher of each node, through that node's daemon. A launcher keeps the end of a run until the server
//! has it on disk, and tells all that it has when a server connects. So either side can die at any moment.

pub use loadsched::services::Claim;

use crate::gpus::NodeGpus;
use crate::shared_folders::Backing;
use queue_api::gpus::{GpuEntry, GpuUse};
use queue_api::services::{CopyEntry, Health, Listing, ProxyState, Route, ServiceEntry, ServiceSpec};
use queue_api::{Exit, Launch, Placement, Spec, StepEntry, frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

/// A connection of any kind.
pub type Stream = Box<dyn Duplex>;

/// See [`Stream`].
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// The beginning of the reason why a run gets no other home, if all nodes are closed or full.
pub const NO_OTHER_NODE: &str = "no other node on which it may run";

/// Names one start of a task. Later starts have larger ones.
pub type Serial = u64;

/// The user of a job or a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
    /// The number as text, if the user has no account.
    pub name: String,
    pub groups: Vec<u32>,
    /// Soft limits of the user's command that its jobs get too, by the numbers of their resources (getrlimit(2)).
    pub limits: Vec<(u32, u64)>,
}

impl Owner {
    /// Whether this is root, or the user of this number and name. On another node, the number alone may be another person's.
    pub fn may_act_for(&self, uid: u32, name: &str) -> bool {
        self.uid == 0 || (self.uid == uid && self.name == name)
    }
}

/// The first frame to a launcher.
#[derive(Debug, Serialize, Deserialize)]
pub enum Caller {
    /// The node's daemon: [`FromDaemon`] and [`ToDaemon`] follow.
    Daemon,
    /// The server: [`Order`]s and [`Report`]s follow. Of two, the one of the larger epoch counts.
    Server { epoch: u64 },
    /// A user's step follows.
    Step(Owner),
    /// The daemon of a node that is evacuated, with its state. The answer is a list of [`Listed`].
    List(Box<Pulse>),
    /// That daemon wants another home for this run, on none of these nodes. The answer is a `Result<Departure, String>`. The run is
    /// held until the daemon hangs up, and the daemon sends `true` before that if the run surely stays.
    Leave(Serial, Vec<String>),
    /// The daemon of a run's next home. The answer is a `Result<(), String>`, and then `migckpt` has the connection.
    Arrive(Arrival),
    /// The daemon of a node that is evacuated wants a copy of a service started elsewhere, as it cannot move. The launcher hangs up
    /// when the run has ended, or stays.
    Replace(Serial),
    /// The daemon wants a list of [`Processes`].
    Processes,
}

/// The processes of a run on its launcher's node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Processes {
    /// The name of its job, and its task as users write it.
    pub names: [String; 2],
    /// Its user.
    pub uid: u32,
    /// The node on which it runs.
    pub node: String,
    /// Their PIDs.
    pub pids: Vec<i32>,
    /// Its port, if it is the copy of a service.
    pub port: Option<u16>,
}

/// A run that the server has not written off.
#[derive(Debug, Serialize, Deserialize)]
pub struct Listed {
    /// Its serial on this node.
    pub serial: Serial,
    /// Its task, as users write it.
    pub task: String,
    /// Its processes here are gone.
    pub has_ended: bool,
}

/// A run that is about to get another home.
#[derive(Debug, Serialize, Deserialize)]
pub struct Departure {
    /// That home.
    pub node: String,
    /// Its first process.
    pub pid: i32,
    /// Its user.
    pub owner: Owner,
    /// The folder in which it has started.
    pub folder: OsString,
    /// See [`Arrival`].
    pub arrival: Arrival,
}

/// The facts that the launcher of a run's next home needs from the old one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Arrival {
    /// The serial under which it is expected.
    pub(crate) serial: Serial,
    /// Its `$TMPDIR`.
    pub(crate) scratch: OsString,
    pub(crate) ran_ms: u64,
    /// It has got the signal that comes before its time limit.
    pub(crate) is_warned: bool,
}

/// What a node offers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// Its CPUs. A share of one counts as one.
    pub cpus: u32,
    /// Its memory, bytes.
    pub memory: u64,
    /// The memory that jobs of `mosrun` have declared there, bytes.
    pub declared: u64,
    /// Its counted resources, without GPUs.
    pub counted: BTreeMap<String, u32>,
    /// Its GPUs, also those that are out of service.
    pub gpus: Vec<GpuEntry>,
    /// Its classes.
    pub classes: Vec<String>,
    /// It takes no new jobs.
    pub is_draining: bool,
    /// It takes guests.
    pub takes_guests: bool,
    /// Why it cannot start jobs.
    pub trouble: Option<String>,
    /// What it has at the paths of the shared folders.
    pub folders: BTreeMap<std::path::PathBuf, Backing>,
}

/// How far the queue's database had got. Each node keeps the last one, by which a server knows a database that is empty or old.
/// This is stored as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mark {
    /// Tells the queues of clusters with different keys apart.
    pub cluster: String,
    /// See [`crate::store::records::Meta`] for this and the others.
    pub epoch: u64,
    pub numbers_below: u64,
    pub changes: u64,
}

/// What a launcher knows of a run, for a server whose database lacks it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Description {
    pub work: Work,
    /// For the copy of a service, also the service's routes.
    pub duty: Option<(Duty, Vec<Route>)>,
}

/// A process of this home that the daemon follows.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Followed {
    /// Its PID at home.
    pub pid: i32,
    /// The node on which it runs.
    pub node: String,
    /// Its resident memory there, bytes.
    pub rss_bytes: u64,
    /// The CPU time of its whole job, ms.
    pub job_cpu_ms: u64,
}

/// What a daemon tells its launcher each second.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Pulse {
    /// See [`Offer`].
    pub offer: Offer,
    /// The node sees less than half of the cluster, so the others may give it up.
    pub is_isolated: bool,
    /// See [`Followed`].
    pub processes: Vec<Followed>,
    /// The PIDs of processes that have just been lost with their hosts.
    pub lost: Vec<i32>,
    /// See [`NodeGpus`].
    pub gpus: NodeGpus,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum FromDaemon {
    Pulse(Box<Pulse>),
    /// The move of this process is over, or it has its address.
    Moved(i32, Result<(), String>),
    /// Whether the request for a lease with this number is granted.
    Leased(u64, bool),
    Proxy(ProxyState),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum ToDaemon {
    /// Moves a process with its descendants, and holds it there.
    Move(i32, String, CpuQuota),
    /// See [`Order::Reserved`].
    Reserved(u32, u64),
    /// Asks the cluster for a lease. Each request has another number.
    Lease(u64, Claim),
    /// Gives the network namespace of a process an address. `true`: an earlier start of its copy has had that.
    Address(i32, IpAddr, bool),
    /// Gives this run another home.
    Rehome(Serial),
    Table(Table),
}

/// What makes a run the copy of a service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Duty {
    pub service: ServiceSpec,
    pub number: u32,
    pub port: u16,
    /// It starts from its checkpoint, if it has one.
    pub goes_on: bool,
    /// It runs only as long as it has this lease.
    pub claim: Option<Claim>,
}

/// What the proxies of all nodes are to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// A later table has a larger one.
    pub version: u64,
    /// All routes.
    pub routes: Vec<Route>,
    /// The copies of their services, by the names of these.
    pub pools: BTreeMap<String, Pool>,
}

impl Table {
    /// What a node can tell of services without the server: its routes, and the copies to which they lead.
    pub fn listing(self, members: &crate::Members, proxy: (String, ProxyState)) -> Listing {
        let copy = |(number, (endpoint, weight)): (u32, (SocketAddr, u32))| CopyEntry {
            number,
            state: Health::Healthy,
            node: members
                .up
                .iter()
                .find(|(_, address)| address.ip() == endpoint.ip())
                .map(|(name, _)| name.clone()),
            endpoint: Some(endpoint),
            weight,
            ..CopyEntry::default()
        };
        let service = |(name, pool): (String, Pool)| ServiceEntry {
            name,
            user: "-".into(),
            wanted: pool.weights.len() as u32,
            copies: (1..).zip(pool.weights).map(copy).collect(),
            ..ServiceEntry::default()
        };
        let services = self.pools.into_iter().map(service).collect();
        Listing { services, routes: self.routes, proxies: [proxy].into(), version: self.version }
    }
}

/// The copies of a service that get requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// See [`ServiceSpec`].
    pub max_requests: Option<u32>,
    /// Their weights, by their endpoints.
    pub weights: BTreeMap<SocketAddr, u32>,
}

/// The CPUs that all processes of a task have together on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CpuQuota {
    /// The task's number.
    pub task: u64,
    /// The number of CPUs.
    pub cpus: u32,
}

/// What all tasks of a job have in common.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Work {
    pub spec: Spec,
    pub launch: Launch,
    pub owner: Owner,
}

/// One launcher's part of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Part {
    pub serial: Serial,
    /// The serial that it has had before any change of home.
    pub born: Serial,
    pub placement: Placement,
    /// The place of its share. The launcher of the first one starts the program.
    pub share: usize,
    /// How long it may run, ms.
    pub limit_ms: Option<u64>,
    /// It goes on from its image.
    pub resumes: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    /// The work of the starts that follow.
    Work(Box<Work>),
    Start(Box<Part>),
    Run(Serial, RunOrder),
    /// The end of this run is on disk.
    Forget(Serial),
    /// Removes the image of the task with this number.
    Discard(u64),
    /// The CPUs and bytes of this node that the queue has reserved. This comes each second.
    Reserved(u32, u64),
    /// A run is to come from another home. It is [`Held::is_expected`] until it has, and ends as [`Cause::Unfit`] if it does not.
    Expect(Box<Part>),
    /// The answer to [`Report::Echo`].
    Echo,
    /// The run that is started or expected next is a copy of a service.
    Duty(Box<Duty>),
    Table(Table),
    Mark(Mark),
    /// Asks for [`Report::Described`].
    Describe(Serial),
    Copy(Serial, CopyOrder),
}

/// An order that the copy of a service follows at once, whatever its run is doing.
#[derive(Debug, Serialize, Deserialize)]
pub enum CopyOrder {
    /// A new [`Duty::claim`].
    Lease(Option<Claim>),
    /// Its end does not wait for transfers.
    Hurry,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RunOrder {
    /// Ends it: at once, or with `SIGTERM` and a grace.
    Stop {
        at_once: bool,
    },
    /// Saves and ends it.
    Park,
    Move(String),
    Signal {
        signal: i32,
        to_script: bool,
        to_ranks: bool,
    },
    /// An allocation has lost its command. It ends when no step has run in it for so many ms.
    Abandon(u64),
    /// It has its command again.
    Reclaim,
    /// A new [`Part::limit_ms`].
    Limit(Option<u64>),
    /// The answer to [`RunReport::Outgrown`]: its new memory. `None`: it gets no more.
    Memory(Option<u64>),
    /// The answer to [`RunReport::Leaves`]: its next home and its serial there, or why it stays.
    Rehome(Result<(String, Serial), String>),
    /// An expected run does not come, unless it has begun to.
    CallOff,
    /// A copy of a service is to ask for another home.
    Rebalance,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// The first one: all that the launcher has.
    Hello(Offer, Vec<Held>, Mark),
    /// This comes each second, with the memory that runs use.
    Alive(Offer, Vec<(Serial, u64)>),
    Run(Serial, RunReport),
    /// Asks the server to answer behind all that it has ordered so far.
    Echo,
    Proxy(ProxyState),
    /// Absent: the run has ended before the launcher's start.
    Described(Serial, Option<Box<Description>>),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum RunReport {
    Ended(End),
    /// It uses so many bytes, which is more than it has. This is repeated until there is an answer.
    Outgrown(u64),
    /// It runs on this node now. With a reason, a move has failed.
    Moved(String, Option<String>),
    /// It cannot be parked, for this reason, and runs on.
    NotSaved(String),
    /// News of its steps.
    Steps(Vec<StepEntry>),
    /// It needs another home, which is none of these nodes. This is repeated until there is an answer.
    Leaves(Vec<String>),
    /// It has not gone to the home where it was expected under this serial.
    Stayed(Serial),
    /// It was expected, and runs here now.
    Arrived,
    /// The state of a copy. This comes at each change, and each second.
    Health(CopyState),
    /// See [`Caller::Replace`]. A refusal is a [`RunOrder::Rehome`].
    Unwanted,
}

/// See [`RunReport::Health`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct CopyState {
    pub health: Health,
    /// The mean number of its threads that want a CPU.
    pub runnable: f64,
    /// It runs only with a lease.
    pub has_claim: bool,
}

/// A run that a launcher has. Those that have ended are stored as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Held {
    /// Its shares are those of the present.
    pub part: Part,
    pub ran_ms: u64,
    /// It has not come from its other home yet.
    pub is_expected: bool,
    /// Its program is on the way to a host.
    pub is_moving: bool,
    pub end: Option<End>,
}

/// How a part has ended.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct End {
    pub cause: Cause,
    pub exit: Option<Exit>,
    pub is_saved: bool,
    pub ran_ms: u64,
    pub cpu_ms: u64,
    pub peak_bytes: u64,
    pub gpu_use: GpuUse,
    pub note: Option<String>,
    pub steps: Vec<StepEntry>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    /// Its program has ended.
    #[default]
    Exited,
    /// Its folder, a file of its streams or its program cannot be used. That is the job's fault, unless the node lacks a shared folder.
    NotStarted,
    Stopped,
    Parked,
    TimeLimit,
    OutOfMemory,
    /// It was lost with a node.
    Lost,
    /// Nothing has run, and another node may do.
    Unfit,
}

/// Reads a frame.
pub async fn read<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin)) -> io::Result<T> {
    let mut header = [0; 4];
    from.read_exact(&mut header).await?;
    let (length, mut bytes) = (frame::length(header)?, Vec::new());
    // Memory is taken as the bytes come.
    match from.take(length as u64).read_to_end(&mut bytes).await? == length {
        true => frame::decode(&bytes),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Writes a frame.
pub async fn write(to: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame::append(&mut bytes, value)?;
    to.write_all(&bytes).await?;
    to.flush().await
}

/// Sends what comes from a channel, and hands on what arrives, until either ends.
pub async fn exchange<In: DeserializeOwned, Out: Serialize>(
    stream: impl AsyncRead + AsyncWrite,
    mut outgoing: mpsc::UnboundedReceiver<Out>,
    mut arrived: impl FnMut(In),
) -> io::Result<()> {
    let (reader, mut writer) = tokio::io::split(stream);
    let receiving = async {
        let mut reader = tokio::io::BufReader::new(reader);
        loop {
            arrived(read(&mut reader).await?);
        }
    };
    let sending = async {
        let mut values = Vec::new();
        while outgoing.recv_many(&mut values, 256).await > 0 {
            let mut bytes = Vec::new();
            values.drain(..).try_for_each(|value| frame::append(&mut bytes, &value))?;
            writer.write_all(&bytes).await?;
            writer.flush().await?;
        }
        Ok(())
    };
    tokio::select! { ended = receiving => ended, ended = sending => ended }
}
