//! Page streams on their way to a host shepherd: the daemon accepts them on its port, and hands them on by a
//! socket of their own. A new connection for the link itself comes the same way.

use super::inbound::Inbound;
use super::{PAGE_STREAMS, Sender, TlsStream, greeted};
use crate::link::{GONE, Link, is_reconnect};
use crate::local::{receive_files, send_files};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long page streams that home has dialled may take to arrive.
const ARRIVAL_LIMIT: Duration = Duration::from_secs(10);

/// Most moves whose page streams are kept. The page streams of a move end with it.
const MOVES: usize = 4;

/// The path at which a host shepherd waits for page streams, beside its control socket.
pub fn path(control: &Path) -> PathBuf {
    control.with_extension("lanes")
}

/// Hands a connection on to a host shepherd. Called by the daemon.
pub fn hand_on(path: &Path, mut connection: &TcpStream) -> io::Result<()> {
    const READ_WITHIN: Duration = Duration::from_secs(1);
    match UnixStream::connect(path) {
        Ok(socket) => send_files(&socket, &[connection.as_fd()]),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            // A close with unread bytes would be a reset, which may overtake the answer.
            connection.set_read_timeout(Some(READ_WITHIN))?;
            connection.read(&mut [0; 4096]).and_then(|_| connection.write_all(GONE))
        }
        Err(error) => Err(error),
    }
}

#[derive(Default)]
struct State {
    /// Page streams that bring pages here, by the numbers of their moves.
    inbound: BTreeMap<u64, Arc<Inbound>>,
    outbound: BTreeMap<u64, Vec<TlsStream>>,
    /// Page streams on which pages are requested, by the number of the move, and whether the answers come from here.
    asking: BTreeMap<(u64, bool), TlsStream>,
    ended: Option<String>,
}

/// All page streams of a host shepherd.
#[derive(Default)]
pub struct PageStreams {
    state: Mutex<State>,
    changed: Condvar,
    /// The link beside which the page streams are.
    pub link: OnceLock<Link>,
}

impl PageStreams {
    /// Begins to wait for connections at `path`.
    pub fn listen(path: &Path, config: Arc<rustls::ServerConfig>) -> io::Result<Arc<PageStreams>> {
        let _ = fs::remove_file(path);
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        let page_streams = Arc::<PageStreams>::default();
        let all = Arc::clone(&page_streams);
        linux::threads::spawn("pages-accept", move || {
            for socket in listener.incoming() {
                let taken = socket.and_then(|socket| receive_files(&socket, 1));
                let connection = match taken.map(|mut files| files.pop()) {
                    Ok(Some(connection)) => TcpStream::from(connection),
                    other => {
                        tracing::warn!(?other, "a page stream did not arrive");
                        continue;
                    }
                };
                let (all, config) = (Arc::clone(&all), Arc::clone(&config));
                let welcome = move || {
                    if let Err(error) = all.welcome(connection, config) {
                        tracing::debug!(%error, "a page stream is not taken");
                    }
                };
                let started = linux::threads::spawn("pages-greet", welcome);
                if let Err(error) = started {
                    tracing::warn!(%error, "a page stream has no thread");
                }
            }
        })?;
        Ok(page_streams)
    }

    fn welcome(&self, connection: TcpStream, config: Arc<rustls::ServerConfig>) -> io::Result<()> {
        if is_reconnect(&connection)? {
            return self.link.get().ok_or(io::ErrorKind::NotConnected)?.resume(connection);
        }
        let mut page_stream = TlsStream::accept(connection, config)?;
        let (epoch, sender) = greeted(&mut page_stream)?;
        match sender {
            Sender::Home => self.inbound(epoch).add(page_stream),
            Sender::Asked | Sender::Asks => {
                let mut state = self.state.lock();
                if state.ended.is_none() {
                    // Page streams of moves that are over are dropped.
                    state.asking.retain(|&(other, _), _| other >= epoch);
                    state.asking.insert((epoch, sender == Sender::Asks), page_stream);
                }
                drop(state);
                self.changed.notify_all();
                Ok(())
            }
            Sender::Host => {
                let mut state = self.state.lock();
                if state.ended.is_none() && state.outbound.len() < MOVES {
                    state.outbound.entry(epoch).or_default().push(page_stream);
                }
                drop(state);
                self.changed.notify_all();
                Ok(())
            }
        }
    }

    /// The page streams that bring pages here for a move.
    pub fn inbound(&self, epoch: u64) -> Arc<Inbound> {
        let mut state = self.state.lock();
        let inbound = Arc::clone(state.inbound.entry(epoch).or_default());
        if let Some(why) = &state.ended {
            inbound.end(why);
        }
        while state.inbound.len() > MOVES {
            state.inbound.pop_first();
        }
        inbound
    }

    /// The page stream on which pages of a move are requested, which home has dialled. The requests come from
    /// this host, or (`answers`) from the other one.
    pub fn asking(&self, epoch: u64, answers: bool) -> Option<TlsStream> {
        let is_late =
            |state: &mut State| state.ended.is_none() && !state.asking.contains_key(&(epoch, answers));
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, is_late, ARRIVAL_LIMIT);
        state.asking.remove(&(epoch, answers))
    }

    /// The page streams for a move away, which home has dialled.
    pub fn outbound(&self, epoch: u64) -> io::Result<Vec<TlsStream>> {
        let some = |state: &mut State| {
            state.ended.is_none()
                && state.outbound.get(&epoch).is_none_or(|page_streams| page_streams.len() < PAGE_STREAMS)
        };
        let mut state = self.state.lock();
        self.changed.wait_while_for(&mut state, some, ARRIVAL_LIMIT);
        if let Some(why) = &state.ended {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, why.clone()));
        }
        let page_streams =
            state.outbound.remove(&epoch).filter(|page_streams| page_streams.len() >= PAGE_STREAMS);
        // Page streams of moves that were given up are dropped.
        state.outbound.retain(|&other, _| other > epoch);
        page_streams
            .ok_or(io::Error::new(io::ErrorKind::TimedOut, "home has not made the connections for the pages"))
    }

    /// Ends the page streams of a move that is off, or all of them if home is lost. Nothing is received or
    /// sent on them any more. The end of one move does not touch later ones.
    pub fn end(&self, epoch: Option<u64>, why: &str) {
        let mut state = self.state.lock();
        if epoch.is_none() {
            state.ended.get_or_insert_with(|| why.to_string());
        }
        let is_meant = |&other: &u64| epoch.is_none_or(|epoch| other == epoch);
        state.inbound.iter().filter(|(other, _)| is_meant(other)).for_each(|(_, inbound)| inbound.end(why));
        state.outbound.retain(|other, page_streams| {
            for socket in page_streams
                .iter()
                .filter(|_| is_meant(other))
                .filter_map(|page_stream| page_stream.socket().ok())
            {
                let _ = socket.shutdown(Shutdown::Both);
            }
            !is_meant(other)
        });
        drop(state);
        self.changed.notify_all();
    }
}
