//! Services, and the routes to them. Each copy of a service is a job of the queue that starts again whenever it ends.
//! [`ServiceSpec`] and [`Route`] are stored as JSON, so their fields keep their names.

use crate::{Launch, Text};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

/// The ports that copies get as `$PORT`. They lie below those that the kernel gives to clients.
pub const PORTS: Range<u16> = 20_000..30_000;
/// The most copies that one user's services have together, and the most routes.
pub const MOST_OF_USER: u64 = 1000;
/// The same for the whole cluster.
pub const MOST_OF_CLUSTER: u64 = 10 * MOST_OF_USER;
/// The most bytes of a route's path, and of the path of a check.
const MAX_PATH: usize = 500;

/// A user's wishes for a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceSpec {
    /// Its name, which no other service of the cluster has.
    pub name: String,
    /// The number of copies.
    pub copies: u32,
    /// The address of the local network that its only copy has.
    pub address: Option<IpAddr>,
    /// The port of all copies. Absent: each gets one of [`PORTS`].
    pub port: Option<u16>,
    /// How a copy shows that it is healthy.
    pub check: Check,
    /// How long a copy may take to become healthy, ms.
    pub start_ms: u64,
    /// The CPUs that are reserved for each copy, which is held to them. 0: it shares those of its node.
    pub cpus: u32,
    /// The memory with which each copy begins, bytes. Absent: the queue's default for one CPU.
    pub memory: Option<u64>,
    /// Its copies run only on nodes of these names. Empty: on any.
    pub on: Vec<String>,
    /// The queue whose nodes and limits hold for it. Absent: the default one.
    pub queue: Option<String>,
    /// The most requests that one proxy gives a copy at a time.
    pub max_requests: Option<u32>,
    /// The folder of its logs.
    pub logs: Text,
    /// The time between two checkpoints of a copy in ms, and the folder for them.
    pub checkpoints: Option<(u64, Text)>,
}

/// A health check.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// Its port takes a connection.
    #[default]
    Tcp,
    /// A `GET` of this path has a status from 200 to 399.
    Http(String),
    /// This command of the shell ends with status 0.
    Command(Text),
    /// The copy runs.
    None,
}

impl ServiceSpec {
    /// The path of the log of the copy with this number.
    pub fn log(&self, copy: u32) -> Text {
        self.logs.path().join(format!("{}-{copy}.log", self.name)).into()
    }

    /// Fails with the reason if its parts do not fit together.
    pub fn validate(&self) -> Result<(), String> {
        let is_of_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        let is_name = self.name.len() <= 48
            && self.name.starts_with(|first: char| first.is_ascii_alphabetic())
            && self.name.bytes().all(is_of_name);
        let folders = || [&self.logs].into_iter().chain(self.checkpoints.iter().map(|(_, folder)| folder));
        first_of([
            (!is_name, "a service's name begins with a letter, and has at most 48 letters, digits and -_."),
            (self.address.is_some() && self.copies > 1, "a service with an address has one copy"),
            (self.address.is_some() && self.checkpoints.is_some(), "no checkpoint holds an address"),
            (
                self.port.is_some_and(|port| port == 0 || PORTS.contains(&port)),
                "its port is 0, or from 20000 to 29999",
            ),
            (self.max_requests == Some(0), "a copy takes one request at least"),
            (matches!(&self.check, Check::Http(path) if !is_path(path)), PATH_RULE),
            (
                matches!(&self.check, Check::Command(line) if line.0.contains(&0) || line.0.len() > 4096),
                "its check is no line of the shell",
            ),
            (
                folders().any(|folder| {
                    !folder.path().is_absolute() || folder.0.contains(&0) || folder.0.len() > 4096
                }),
                "a folder of it is no absolute path",
            ),
            (
                self.checkpoints.as_ref().is_some_and(|(every_ms, _)| *every_ms < 1000),
                "its checkpoints are 1 s apart at least",
            ),
        ])
    }
}

const PATH_RULE: &str =
    "a path begins with /, and has at most 500 characters as in a URL: write a space as %20";

fn is_path(text: &str) -> bool {
    text.starts_with('/') && text.len() <= MAX_PATH && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn first_of<const N: usize>(faults: [(bool, &str); N]) -> Result<(), String> {
    faults.into_iter().find(|(holds, _)| *holds).map_or(Ok(()), |(_, why)| Err(why.into()))
}

/// What a route's port speaks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// Each request goes to a copy, by its host and path.
    #[default]
    Http,
    /// Each connection goes to a copy, by its server name. The copies decrypt it.
    Tls,
    /// Each connection goes to a copy.
    Smtp,
    /// The same, for connections that may be idle for days.
    Tcp,
}

impl Protocol {
    /// All of them, with their names.
    pub const ALL: [(Protocol, &str); 4] =
        [(Protocol::Http, "http"), (Protocol::Tls, "tls"), (Protocol::Smtp, "smtp"), (Protocol::Tcp, "tcp")];
}

impl fmt::Display for Protocol {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        Protocol::ALL[*self as usize].1.fmt(out)
    }
}

/// The requests that go to a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    /// The port on all nodes.
    pub port: u16,
    /// The service's name.
    pub service: String,
    /// That of all routes of the port.
    pub protocol: Protocol,
    /// Only requests for this name, in lower case. `*.example.org` stands for all that end so.
    pub host: Option<String>,
    /// Only requests whose paths begin like this.
    pub path: Option<String>,
    /// An address of the local network that one of the nodes has, and another one when that dies.
    pub address: Option<IpAddr>,
}

impl Route {
    /// Fails with the reason if its parts do not fit together.
    pub fn validate(&self) -> Result<(), String> {
        let is_label = |label: &str| {
            !label.is_empty()
                && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
        };
        let is_host = |host: &str| {
            host.len() <= 253 && host.strip_prefix("*.").unwrap_or(host).split('.').all(is_label)
        };
        first_of([
            (
                self.port == 0 || PORTS.contains(&self.port),
                "its port is 0, or one of those for copies: 20000 to 29999",
            ),
            (self.path.is_some() && self.protocol != Protocol::Http, "only HTTP has paths"),
            (self.host.is_some() && self.protocol > Protocol::Tls, "only HTTP and TLS name a host"),
            (
                self.host.as_deref().is_some_and(|host| !is_host(host)),
                "a host is a name such as www.example.org or *.example.org, in ASCII and without a port",
            ),
            (self.path.as_deref().is_some_and(|path| !is_path(path)), PATH_RULE),
            (
                self.path.as_deref().is_some_and(|path| path.contains(['?', '#'])),
                "a path ends before ? and #",
            ),
        ])
    }

    /// Whether both take the same requests.
    pub fn is_like(&self, other: &Route) -> bool {
        (self.port, &self.host, &self.path) == (other.port, &other.host, &other.path)
    }
}

/// A change of services. Only a service's owner and root may make one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Wish {
    /// Begins a service. Its launch has no outputs.
    Start(Box<ServiceSpec>, Box<Launch>),
    /// Changes the number of its copies.
    Scale(String, u32),
    /// Starts its copies again, one after the other.
    Restart(String),
    /// Ends it, with its routes.
    Stop(String),
    /// Adds a route.
    AddRoute(Route),
    /// Removes the route with this one's port, host and path.
    RemoveRoute(Route),
}

/// The state of a copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Health {
    /// It waits for room, or for the end of its pause.
    #[default]
    Waiting,
    /// It runs, and has not passed a check yet.
    Starting,
    /// It gets requests.
    Healthy,
    /// It has failed its last checks.
    Failing,
    /// It finishes its requests before it moves or ends.
    Leaving,
    /// A long request keeps it from answering its check, or from leaving. It gets requests only if no other copy is healthy.
    Busy,
}

impl fmt::Display for Health {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        ["waiting", "starting", "healthy", "failing", "leaving", "busy"][*self as usize].fmt(out)
    }
}

/// One copy in a list.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CopyEntry {
    /// Its number in its service, from 1.
    pub number: u32,
    /// Its number in the queue.
    pub job: u64,
    /// Its state.
    pub state: Health,
    /// The node on which it runs.
    pub node: Option<String>,
    /// Where it listens.
    pub endpoint: Option<SocketAddr>,
    /// Its share of the requests, against that of the other copies.
    pub weight: u32,
    /// How often it has started again.
    pub restarts: u32,
    /// How often it has failed in a row.
    pub failures: u32,
    /// It is still to be restarted.
    pub is_outdated: bool,
    /// Why it waits, or why it has ended last. Only its owner and root see this.
    pub note: Option<String>,
}

/// One service in a list.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceEntry {
    /// Its name.
    pub name: String,
    /// Its owner's name.
    pub user: String,
    /// The number of copies that it is to have.
    pub wanted: u32,
    /// See [`ServiceSpec`].
    pub address: Option<IpAddr>,
    /// The folder of its logs. Only its owner and root see this.
    pub logs: Option<Text>,
    /// Its copies.
    pub copies: Vec<CopyEntry>,
}

impl ServiceEntry {
    /// The number of its copies that get requests.
    pub fn healthy(&self) -> u32 {
        self.copies.iter().filter(|copy| copy.state == Health::Healthy).count() as u32
    }
}

/// What a node tells of its proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyState {
    /// The version of the last table that it has dealt with.
    pub version: u64,
    /// Why it serves no route, or not those of that table.
    pub trouble: Option<String>,
    /// The ports of routes that other programs have there.
    pub taken_ports: BTreeSet<u16>,
    /// The addresses of routes that the node has.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses of routes for which a machine outside of the cluster answers.
    pub foreign_addresses: BTreeSet<IpAddr>,
}

/// All services and routes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Listing {
    /// By their names.
    pub services: Vec<ServiceEntry>,
    /// By their ports.
    pub routes: Vec<Route>,
    /// The proxies of the nodes that are up, by their names.
    pub proxies: BTreeMap<String, ProxyState>,
    /// The version of the table that the proxies are to have.
    pub version: u64,
}

impl Listing {
    /// The nodes that do not serve a route, each with the reason.
    pub fn troubles(&self, route: &Route) -> Vec<(&str, String)> {
        let taken = |proxy: &ProxyState| {
            proxy
                .taken_ports
                .contains(&route.port)
                .then(|| format!("another program has port {}", route.port))
        };
        let all = self.proxies.iter();
        all.filter_map(|(node, proxy)| Some((node.as_str(), proxy.trouble.clone().or_else(|| taken(proxy))?)))
            .collect()
    }

    /// The node that has a route's address.
    pub fn holder(&self, route: &Route) -> Option<&str> {
        let has_it = |proxy: &ProxyState| route.address.is_some_and(|ip| proxy.addresses.contains(&ip));
        self.proxies.iter().find(|(_, proxy)| has_it(proxy)).map(|(node, _)| node.as_str())
    }
}
