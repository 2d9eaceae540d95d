//! Starts the shepherds of arriving guests, and takes in their reports.

use super::guest::Guest;
use super::{Announced, priority};
use crate::node::users;
use crate::{Daemon, shepherds};
use std::io;
use std::sync::Arc;
use tokio::net::{TcpStream, UnixStream};
use wire::control::HostEvent;
use wire::page_streams;

/// Starts a host shepherd for a session that has arrived. Only an announced session gets one.
pub fn session_arrived(daemon: &Arc<Daemon>, token: [u8; 16], stream: TcpStream) -> io::Result<()> {
    let announced = daemon.lock().guests.take_announced(&token);
    let announced = announced.ok_or(io::Error::other("a session that nobody has announced"))?;
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    start_host(daemon, &shepherds::hex(&token), &stream, announced)
}

/// Hands a further connection of a session to its shepherd, which asks for certificates as well.
pub async fn page_stream_arrived(daemon: &Arc<Daemon>, token: [u8; 16], stream: TcpStream) -> io::Result<()> {
    let path = page_streams::arrivals::path(&shepherds::host_socket(&daemon.config, &shepherds::hex(&token)));
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    let handed_on = tokio::task::spawn_blocking(move || page_streams::arrivals::hand_on(&path, &stream));
    handed_on.await.map_err(io::Error::other)?
}

/// Starts the shepherd of an arriving guest, with the connection of its session.
fn start_host(
    daemon: &Arc<Daemon>,
    token: &str,
    session: &std::net::TcpStream,
    announced: Announced,
) -> io::Result<()> {
    let path = shepherds::host_socket(&daemon.config, token);
    let (cache, bytes) = (daemon.config.state_dir.join("files"), daemon.config.file_cache_bytes.to_string());
    let (cache, limited) = (cache.to_string_lossy(), super::quota::limited_group(&daemon.config));
    let mut more = vec!["--cache", &cache, "--cache-bytes", &bytes, "--limited-group", &limited];
    more.extend(
        daemon
            .config
            .guest_group
            .iter()
            .filter_map(|group| Some(["--guest-group", group.to_str()?]))
            .flatten(),
    );
    more.extend(daemon.config.trusted_network.then_some("--trusted-network"));
    let process = shepherds::start("host", &daemon.config, &more, &path, Some(session))?;
    let guest = Guest::arriving(announced.bytes, Some((announced.pid, announced.home)));
    daemon.lock().guests.add(token.to_string(), guest);
    let (daemon, token) = (Arc::clone(daemon), token.to_string());
    tokio::spawn(async move {
        match shepherds::connect(&path, &process).await {
            Ok(stream) => serve_host(&daemon, token, stream).await,
            Err(error) => {
                tracing::error!(%error, path = %path.display(), "the guest's shepherd does not listen");
                daemon.lock().guests.remove(&token);
            }
        }
    });
    Ok(())
}

async fn serve_host(daemon: &Arc<Daemon>, token: String, stream: UnixStream) {
    let (orders, mut events) = shepherds::talk(stream);
    while let Some(event) = events.next().await {
        match event {
            HostEvent::Guest { home_pid, home, pid, uid, state, command, others } => {
                let user = tokio::task::spawn_blocking(move || users::user_name(uid)).await;
                let user = (uid, user.unwrap_or_else(|_| uid.to_string()));
                daemon.lock().guests.reporting(&token).described(
                    (home_pid, home),
                    pid,
                    others,
                    user,
                    state,
                    command,
                );
                priority::apply(daemon);
            }
            HostEvent::Left { bytes } => {
                daemon.lock().guests.left(&token, bytes, orders.clone());
                daemon.policy_now.notify_one();
            }
            HostEvent::Gone { detail } => tracing::debug!(token, detail, "the guest has gone"),
        }
    }
    daemon.lock().guests.remove(&token);
    priority::apply(daemon);
    daemon.policy_now.notify_one();
}

/// Serves a host shepherd that an earlier daemon has left.
pub async fn serve_again(daemon: &Arc<Daemon>, token: &str, stream: UnixStream) {
    daemon.lock().guests.add(token.to_string(), Guest::arriving(0, None));
    serve_host(daemon, token.to_string(), stream).await;
}
