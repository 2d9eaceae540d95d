//! `mosctl cluster join`: gets the cluster key, remembers a member, and starts the daemon.

use super::node::{Files, Node};
use super::{NAME_STATE_DIR, START_BY_HAND, failed, snapshot, start};
use api::{ApiError, ErrorKind};
use cluster_key::join::{JoinError, fetch};
use cluster_key::token::Token;
use cluster_key::{ClusterKey, KeyError};
use command_line::arguments::Socket;
use command_line::output;
use command_line::progress::Progress;
use setup::config::{self, DEFAULT_PORT};
use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const WHAT: &str = "this node has not joined";
/// The time limit for connecting to each address of the member.
const DIAL_LIMIT: Duration = Duration::from_secs(5);
/// How long a daemon that was started may take to hear from a member.
const MEETING_LIMIT: Duration = Duration::from_secs(20);

/// Options of `mosctl cluster join`.
#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(group = clap::ArgGroup::new("proof").required(true))]
pub struct Join {
    /// A member's IP address or host name, with its port unless that is 7700
    address: String,
    /// The token that this member has printed; `-` reads it from standard input
    #[arg(long, group = "proof")]
    token: Option<String>,
    /// Instead of a token: the key file, copied here from a member
    #[arg(long, value_name = "FILE", group = "proof")]
    key: Option<PathBuf>,
    /// Where to install the key [default: that of the settings]
    #[arg(long, value_name = "FILE")]
    install: Option<PathBuf>,
    /// Do not start the daemon
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    files: Files,
}

/// Runs the verb.
pub fn run(join: &Join, socket: &Socket, json: bool) -> Result<(), ApiError> {
    let member = config::seed(&join.address).map_err(|why| {
        let next = "name it as 10.0.0.1, 10.0.0.1:7700 or by a name that this machine can look up";
        output::error(ErrorKind::Usage, WHAT, &why, next)
    })?;
    let node = join.files.node(join.install.as_deref(), WHAT)?;
    if let Some(token) = &join.token {
        install_fetched(&member, &read_token(token)?, &node)?;
    } else if let Some(copy) = join.key.as_ref().filter(|copy| !same_contents(copy, &node.key)) {
        cluster_key::install(copy, &node.key).map_err(unusable)?;
    }
    ClusterKey::load(&node.key).map_err(unusable)?;
    config::record_seed(&node.state_dir, &member).map_err(|why| {
        let why = format!("{member} cannot be remembered in {}: {why}", node.state_dir.display());
        failed(WHAT, &why, NAME_STATE_DIR)
    })?;
    let started = !join.no_start && start(&node)?;
    let members = if started { meet(&node.socket(socket), &member)? } else { Vec::new() };
    if json {
        output::json(&serde_json::json!({ "key": node.key, "member": member, "started": started }));
    } else if started {
        output::line(&format!("joined; the nodes are {}", members.join(", ")));
    } else {
        output::line(&format!("this node has the key, and its daemon will ask {member}"));
        output::line(START_BY_HAND);
    }
    Ok(())
}

fn unusable(error: KeyError) -> ApiError {
    failed(WHAT, &error, &error.next())
}

fn read_token(text: &str) -> Result<Token, ApiError> {
    let wrong = |why: &dyn std::fmt::Display| {
        let next = "copy the whole line that `mosctl cluster token` prints on a member";
        output::error(ErrorKind::Usage, WHAT, &why.to_string(), next)
    };
    let mut line = text.to_string();
    if text == "-" {
        line.clear();
        io::stdin().read_line(&mut line).map_err(|why| wrong(&why))?;
    }
    line.parse().map_err(|why| wrong(&why))
}

/// Gets the key from the member and installs it. Whatever can fail here is tried before the token is spent.
fn install_fetched(member: &str, token: &Token, node: &Node) -> Result<(), ApiError> {
    match ClusterKey::load(&node.key) {
        // Joining twice is no mistake.
        Ok(key) if key.fingerprint() == token.fingerprint => return Ok(()),
        Ok(_) => {
            let why = format!("{} is the key of another cluster", node.key.display());
            return Err(failed(WHAT, &why, "`mosctl cluster leave` first, then repeat this"));
        }
        Err(KeyError::Missing(_)) => {}
        Err(error) => return Err(unusable(error)),
    }
    let folder = node.key.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
    std::fs::create_dir_all(folder)
        .and_then(|()| Ok(nix::unistd::access(folder, nix::unistd::AccessFlags::W_OK)?))
        .map_err(|source| unusable(KeyError::Io { path: node.key.clone(), source }))?;
    let stream = dial(member).map_err(|why| {
        let next =
            "is migd running there, and does a firewall let TCP through to its port? the token is still good";
        output::error(ErrorKind::NodeDown, WHAT, &format!("{member} cannot be reached: {why}"), next)
    })?;
    let text = fetch(stream, token).map_err(|error| {
        let another = "`mosctl cluster token` on a member prints a new line";
        let (kind, next) = match error {
            JoinError::NoMember(_) => {
                (ErrorKind::NodeDown, "check the port, and that migd there is as new as here")
            }
            JoinError::OtherCluster => {
                (ErrorKind::Refused, "compare address and token with the printed line")
            }
            JoinError::Exchange(_) => (ErrorKind::Failed, another),
            JoinError::Refused(_) => (ErrorKind::Refused, another),
        };
        output::error(kind, WHAT, &format!("{member}: {error}"), next)
    })?;
    cluster_key::install_text(&text, &node.key).map_err(unusable)
}

fn dial(member: &str) -> io::Result<TcpStream> {
    let host = if member.contains(':') { member.to_string() } else { format!("{member}:{DEFAULT_PORT}") };
    let mut last = io::Error::other("it has no address");
    for address in host.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, DIAL_LIMIT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Waits until the daemon knows the load of another node, so that the next command can send a job there. Returns the
/// names of the nodes that are up.
fn meet(socket: &Socket, member: &str) -> Result<Vec<String>, ApiError> {
    let _progress = Progress::begin(format!("waiting to hear from {member}"));
    let deadline = Instant::now() + MEETING_LIMIT;
    while Instant::now() < deadline {
        let up: Vec<_> = snapshot(socket)?.nodes.into_iter().filter(|node| node.state == "up").collect();
        if up.iter().filter(|node| node.cpus > 0.0).count() > 1 {
            return Ok(up.into_iter().map(|node| node.name).collect());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Err(output::error(
        ErrorKind::NodeDown,
        "this node has the key and its daemon runs, but it is alone",
        &format!("it has not heard from {member} in {} s", MEETING_LIMIT.as_secs()),
        "the member must reach this node's port too, and each node needs a name of its own; see `mosctl doctor`",
    ))
}

/// Whether the key is installed already. Joining twice is no mistake.
fn same_contents(key: &Path, install: &Path) -> bool {
    matches!((std::fs::read(key), std::fs::read(install)), (Ok(new), Ok(old)) if new == old)
}
