//! `mosctl cluster`: makes a cluster, lets machines in, and takes this one out.
//!
//! Where the daemon is a service of systemd, these verbs start and stop it, so that each is the only command to type.

mod join;
mod node;
mod service;

use api::{ApiError, ErrorKind, Request, Snapshot};
use cluster_key::ClusterKey;
use cluster_key::token::Tokens;
use command_line::arguments::Socket;
use command_line::{output, quantity};
use node::{Files, Node};
use setup::config::{self, DEFAULT_PORT};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How long a token is valid, unless the command line says otherwise.
const TOKEN_LIFE: Duration = Duration::from_mins(15);
/// A token is as good as the key while it is valid, so none is valid for longer.
const MAX_TOKEN_LIFE: Duration = Duration::from_hours(24);
const START_BY_HAND: &str = "start the daemon here: `systemctl enable --now migd`, or `migd` without systemd";
const NAME_STATE_DIR: &str = "be root, or name the daemon's state directory with --state-dir";

/// See the module.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Make a cluster of this machine: make its key, start the daemon, and print the line for the next machine
    Init {
        /// Where to put the key [default: that of the settings]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        /// Do not start the daemon
        #[arg(long)]
        no_start: bool,
        #[command(flatten)]
        files: Files,
    },
    /// Print the line that lets one more machine join
    Token {
        /// How long the token is valid, a day at most [default: 15m]
        #[arg(long, value_name = "DUR", value_parser = token_life)]
        valid_for: Option<Duration>,
        /// Make no token: make those worthless that this node has made
        #[arg(long, conflicts_with = "valid_for")]
        revoke: bool,
        /// The key [default: that of the settings]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        #[command(flatten)]
        files: Files,
    },
    /// Become a member: get the cluster's key, remember a member to ask, and start the daemon
    Join(join::Join),
    /// Stop being a member: stop the daemon, which brings processes home, forget the others, and put the key aside
    Leave {
        /// The key [default: that of the settings]
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
        #[command(flatten)]
        files: Files,
    },
    /// Stop calling a node that has left for good
    Forget {
        /// Its name or address
        node: String,
        #[command(flatten)]
        files: Files,
    },
    /// The members as this node sees them
    Members,
}

/// Runs the verbs that need no daemon; `None`: this verb needs one.
pub fn without_daemon(verb: &Verb, socket: &Socket, json: bool) -> Option<Result<(), ApiError>> {
    Some(match verb {
        Verb::Init { key, no_start, files } => init(key.as_deref(), files, *no_start, socket, json),
        Verb::Token { revoke: true, files, .. } => revoke(files, json),
        Verb::Token { valid_for, key, files, .. } => {
            token(key.as_deref(), files, valid_for.unwrap_or(TOKEN_LIFE), socket, json)
        }
        Verb::Join(options) => join::run(options, socket, json),
        Verb::Leave { key, files } => leave(key.as_deref(), files, socket, json),
        Verb::Forget { node, files } => forget(node, files, socket, json),
        Verb::Members => return None,
    })
}

fn token_life(text: &str) -> Result<Duration, String> {
    let life = quantity::duration(text)?;
    (!life.is_zero() && life <= MAX_TOKEN_LIFE)
        .then_some(life)
        .ok_or("it must be above 0, and a day at most".into())
}

fn failed(what: &str, why: &dyn std::fmt::Display, next: &str) -> ApiError {
    output::error(ErrorKind::Failed, what, &why.to_string(), next)
}

fn snapshot(socket: &Socket) -> Result<Snapshot, ApiError> {
    crate::snapshot(&mut socket.connect()?)
}

/// Starts the daemon if it is a service. Returns whether it is one.
fn start(node: &Node) -> Result<bool, ApiError> {
    if !node.is_service() {
        return Ok(false);
    }
    service::start().map(|()| true).map_err(|why| {
        let next = "`journalctl -u migd` says why; mend that, then `systemctl restart migd`";
        failed("this node has the key, but its daemon has not started", &why, next)
    })
}

fn init(
    key: Option<&Path>,
    files: &Files,
    no_start: bool,
    socket: &Socket,
    json: bool,
) -> Result<(), ApiError> {
    let what = "no cluster key was made";
    let node = files.node(key, what)?;
    cluster_key::create(&node.key).map_err(|why| failed(what, &why, &why.next()))?;
    if node.is_loose_key {
        if json {
            output::json(&serde_json::json!({ "key": node.key }));
        } else {
            output::line(&format!("made {}, readable by you alone", node.key.display()));
            output::line("copy it to every node by a safe way (scp), and there:");
            output::line("  mosctl cluster join ADDRESS-OF-A-NODE --key COPY");
        }
        return Ok(());
    }
    // Tokens for an earlier key must not give this one.
    revoke_tokens(&node, what)?;
    let started = !no_start && start(&node)?;
    if !json {
        let daemon = if started { ", and started the daemon" } else { "" };
        output::line(&format!("made the cluster key {}{daemon}", node.key.display()));
    }
    invite(&node, TOKEN_LIFE, socket, json)
}

fn token(
    key: Option<&Path>,
    files: &Files,
    life: Duration,
    socket: &Socket,
    json: bool,
) -> Result<(), ApiError> {
    let what = "no token was made";
    let node = files.node(key, what)?;
    if node.is_loose_key {
        let why = format!("{} is not the key of the settings", node.key.display());
        return Err(output::error(ErrorKind::Usage, what, &why, "name its daemon's --state-dir too"));
    }
    invite(&node, life, socket, json)
}

/// Makes a token, and prints the line to type on the next machine.
fn invite(node: &Node, life: Duration, socket: &Socket, json: bool) -> Result<(), ApiError> {
    let what = "no token was made";
    let key = ClusterKey::load(&node.key).map_err(|why| failed(what, &why, &why.next()))?;
    let config = node.settings.clone().resolve().map_err(|why| failed(what, &why, "correct the settings"))?;
    // A daemon that runs knows its address best: it may have flags that the settings do not show.
    let socket = node.socket(socket);
    let running = snapshot(&socket).ok().and_then(|seen| {
        seen.nodes.into_iter().find(|one| one.name == seen.node).and_then(|own| own.address.parse().ok())
    });
    let address = running.unwrap_or_else(|| config.own_address(config.listen.port()));
    let token =
        Tokens::of(&node.state_dir).issue(key.fingerprint(), SystemTime::now(), life).map_err(|why| {
            let why = format!("it cannot be kept in {}: {why}", node.state_dir.display());
            failed(what, &why, NAME_STATE_DIR)
        })?;
    let place = match address {
        _ if address.port() == DEFAULT_PORT => address.ip().to_string(),
        // Shells take brackets for a pattern.
        std::net::SocketAddr::V6(_) => format!("'{address}'"),
        std::net::SocketAddr::V4(_) => address.to_string(),
    };
    let command = format!("mosctl cluster join {place} --token {token}");
    if json {
        output::json(&serde_json::json!({
            "key": node.key,
            "address": address,
            "token": token.to_string(),
            "valid_for_ms": life.as_millis() as u64,
            "command": command,
        }));
        return Ok(());
    }
    if running.is_none() {
        output::line(START_BY_HAND);
    }
    let within = quantity::millis(life.as_millis() as f64);
    output::line(&format!("on the next machine, as root, within {within}:"));
    output::line(&format!("  {command}"));
    output::line("the line works once; `mosctl cluster token` prints another");
    Ok(())
}

fn revoke_tokens(node: &Node, what: &str) -> Result<(), ApiError> {
    Tokens::of(&node.state_dir).revoke_all().map_err(|why| {
        let why = format!("the tokens in {} cannot be removed: {why}", node.state_dir.display());
        failed(what, &why, NAME_STATE_DIR)
    })
}

fn revoke(files: &Files, json: bool) -> Result<(), ApiError> {
    let what = "the tokens are still valid";
    revoke_tokens(&files.node(None, what)?, what)?;
    if json {
        output::json(&serde_json::json!({ "done": true }));
    } else {
        output::line("no token that this node has made is valid any more");
    }
    Ok(())
}

fn leave(key: Option<&Path>, files: &Files, socket: &Socket, json: bool) -> Result<(), ApiError> {
    let what = "this node has not left";
    let node = files.node(key, what)?;
    if node.is_service() {
        service::stop().map_err(|why| failed(what, &why, "be root"))?;
    }
    let socket = node.socket(socket);
    if socket.connect().is_ok() {
        let next = "stop it first (SIGTERM): that brings processes home and says good-bye";
        return Err(failed(what, &"its daemon runs, and would remember the others again", next));
    }
    // The key is renamed, not removed, as it may be the last copy.
    let aside = node.key.with_extension("key.left");
    match std::fs::rename(&node.key, &aside) {
        Err(why) if why.kind() != std::io::ErrorKind::NotFound => {
            return Err(failed(what, &format!("{} cannot be renamed: {why}", node.key.display()), "be root"));
        }
        _ => {}
    }
    revoke_tokens(&node, what)?;
    config::forget_members(&node.state_dir).map_err(|why| {
        let why = format!("the members in {} cannot be forgotten: {why}", node.state_dir.display());
        failed(what, &why, NAME_STATE_DIR)
    })?;
    if json {
        output::json(&serde_json::json!({ "key": aside }));
        return Ok(());
    }
    output::line("this node has left, and has forgotten the others");
    if aside.exists() {
        output::line(&format!("the key lies in {}: delete it unless it is the last copy", aside.display()));
    }
    if !node.settings.join.is_empty() {
        output::line("members named in the settings (`join`) are called again at the next start");
    }
    Ok(())
}

fn forget(other: &str, files: &Files, socket: &Socket, json: bool) -> Result<(), ApiError> {
    let what = format!("{other} is not forgotten");
    let node = files.node(None, &what)?;
    let mut daemon = node.socket(socket).connect().ok();
    if let Some(daemon) = &mut daemon {
        let address = config::parse_address(other).map(|address| address.to_string());
        let is_meant = |one: &&api::NodeInfo| one.name == other || Some(&one.address) == address.as_ref();
        if crate::snapshot(daemon)?.nodes.iter().filter(is_meant).any(|one| one.state != "down") {
            let next = "`mosctl cluster leave` there first";
            return Err(output::error(ErrorKind::Refused, &what, "it is up", next));
        }
    }
    let was_known = config::forget_member(&node.state_dir, other).map_err(|why| {
        let why = format!("the members in {} cannot be changed: {why}", node.state_dir.display());
        failed(&what, &why, "be root")
    })?;
    if !was_known {
        let next = "name it as `mosctl doctor` does; a member under `join` in the settings is removed there";
        return Err(failed(&what, &"this node remembers no member of that name or address", next));
    }
    if let Some(daemon) = &mut daemon {
        daemon.call(&Request::Reload)?;
    }
    if json {
        output::json(&serde_json::json!({ "done": true }));
    } else {
        output::line(&format!("this node has forgotten {other}; each of the others has to be told too"));
    }
    Ok(())
}
