//! The shepherd's side of its control socket: the shepherd listens at a path, and the daemon connects.
//!
//! That way round, a daemon that was restarted finds its shepherds again by looking through a folder. One
//! daemon is served at a time, and the newest wins. Every new connection first hears the latest event of each
//! lasting kind (such as where the process is), then the events that nobody has heard yet.
//!
//! The server blocks, and has two threads of its own. It knows nothing of what orders mean.

use crate::control::{HomeEvent, HostEvent};
use api::MAX_LINE;
use linux::next_pid;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Events that may wait for a daemon; the oldest are dropped.
const BACKLOG: usize = 64;

/// How long a daemon may take nothing before it is given up.
const WRITE_LIMIT: Duration = Duration::from_secs(2);

/// The fate of an event when no daemon listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// The event is dropped: it matters only at the moment.
    Drop,
    /// The latest event under this name is told first to every new daemon.
    Latest(&'static str),
    /// The event is told once, to the next daemon.
    Queue,
}

/// An event of a shepherd.
pub trait ControlEvent: Serialize {
    /// The fate of the event when no daemon listens.
    fn keep(&self) -> Keep;
}

impl ControlEvent for HomeEvent {
    fn keep(&self) -> Keep {
        match self {
            HomeEvent::Ready => Keep::Latest("0 ready"),
            HomeEvent::Moved { .. } => Keep::Latest("1 moved"),
            HomeEvent::CutOff { .. } => Keep::Latest("2 cut off"),
            // The next event of this kind comes soon.
            HomeEvent::GuestStat { .. } | HomeEvent::Progress { .. } | HomeEvent::Arrived { .. } => {
                Keep::Drop
            }
            // Without a daemon, the shepherd orders the way home itself.
            HomeEvent::Retreat { .. } => Keep::Drop,
            // These would crowd the other events out of the backlog.
            HomeEvent::Used { .. } | HomeEvent::Effort { .. } | HomeEvent::Checkpointed { .. } => Keep::Drop,
            HomeEvent::MoveFailed { .. }
            | HomeEvent::UsedElsewhere { .. }
            | HomeEvent::Restarted { .. }
            | HomeEvent::Gone { .. } => Keep::Queue,
        }
    }
}

impl ControlEvent for HostEvent {
    fn keep(&self) -> Keep {
        match self {
            HostEvent::Guest { .. } | HostEvent::Left { .. } => Keep::Latest("0 guest"),
            HostEvent::Gone { .. } => Keep::Queue,
        }
    }
}

#[derive(Default)]
struct State {
    daemon: Option<UnixStream>,
    connections: u64,
    /// Orders on connections up to this one do not count.
    hung_up: u64,
    latest: BTreeMap<&'static str, String>,
    backlog: VecDeque<String>,
}

/// The listening control socket of a shepherd.
pub struct ControlServer<E> {
    state: Arc<Mutex<State>>,
    event: std::marker::PhantomData<fn(E)>,
}

impl<E: ControlEvent> ControlServer<E> {
    /// Listens at `path`, and replaces whatever lies there. Every order that comes is handed to `order`, from
    /// a thread of this server's own.
    pub fn start<O: DeserializeOwned + 'static>(
        path: &Path,
        order: impl FnMut(O) + Send + 'static,
    ) -> io::Result<ControlServer<E>> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let order = Arc::new(Mutex::new(order));
        let listen = move || {
            for stream in listener.incoming() {
                let Ok(stream) = stream else {
                    // The shepherd may be out of descriptors, for example. The next attempt may succeed.
                    std::thread::sleep(Duration::from_millis(100));
                    continue;
                };
                let Some((reader, number)) = welcome(&shared, stream) else { continue };
                let (shared, order) = (Arc::clone(&shared), Arc::clone(&order));
                let serve = move || {
                    read_orders(reader, |read| {
                        let state = shared.lock();
                        if number > state.hung_up {
                            (order.lock())(read);
                        }
                    });
                    let mut state = shared.lock();
                    if state.connections == number {
                        state.daemon = None;
                    }
                };
                if let Err(error) = next_pid::thread("control-daemon", serve) {
                    tracing::error!(%error, "no thread for the daemon's connection");
                }
            }
        };
        next_pid::thread("control", listen)?;
        Ok(ControlServer { state, event: std::marker::PhantomData })
    }

    /// Tells the daemon, or keeps the event for the next one. Returns whether a daemon was told.
    pub fn send(&self, event: &E) -> bool {
        let line = match serde_json::to_string(event) {
            Ok(line) => line,
            Err(error) => {
                tracing::error!(%error, "an event could not be encoded");
                return false;
            }
        };
        let mut state = self.state.lock();
        if let Keep::Latest(name) = event.keep() {
            state.latest.insert(name, line.clone());
        }
        let told = state.tell(&line);
        if !told && event.keep() == Keep::Queue {
            if state.backlog.len() == BACKLOG {
                state.backlog.pop_front();
            }
            state.backlog.push_back(line);
        }
        told
    }

    /// Ends the daemon's connection, and forgets all events. No further order comes by that connection.
    pub fn hang_up(&self) {
        let mut state = self.state.lock();
        state.daemon.take().inspect(|daemon| _ = daemon.shutdown(Shutdown::Both));
        state.hung_up = state.connections;
        state.latest.clear();
        state.backlog.clear();
    }

    /// Ends the sending side: the daemon reads what was sent, then the end.
    pub fn flush(&self) {
        if let Some(daemon) = &self.state.lock().daemon {
            let _ = daemon.shutdown(Shutdown::Write);
        }
    }
}

impl State {
    fn tell(&mut self, line: &str) -> bool {
        let Some(daemon) = &mut self.daemon else { return false };
        let told = daemon.write_all(line.as_bytes()).and_then(|()| daemon.write_all(b"\n"));
        if told.is_err() {
            let _ = daemon.shutdown(Shutdown::Both);
            self.daemon = None;
        }
        told.is_ok()
    }
}

/// Makes this connection the one that is served.
fn welcome(shared: &Mutex<State>, stream: UnixStream) -> Option<(UnixStream, u64)> {
    let reader = stream.try_clone().ok()?;
    stream.set_write_timeout(Some(WRITE_LIMIT)).ok()?;
    let mut state = shared.lock();
    if let Some(old) = state.daemon.replace(stream) {
        let _ = old.shutdown(Shutdown::Both);
    }
    state.connections += 1;
    let first: Vec<String> = state.latest.values().cloned().collect();
    for line in first {
        state.tell(&line);
    }
    while let Some(line) = state.backlog.pop_front() {
        if !state.tell(&line) {
            state.backlog.push_front(line);
            break;
        }
    }
    Some((reader, state.connections))
}

fn read_orders<O: DeserializeOwned>(stream: UnixStream, order: impl Fn(O)) {
    let mut reader = BufReader::new(stream);
    loop {
        let mut line = Vec::new();
        match (&mut reader).take(MAX_LINE as u64).read_until(b'\n', &mut line) {
            Ok(0) | Err(_) => return,
            Ok(_) if line.last() != Some(&b'\n') => return,
            Ok(_) => {}
        }
        match serde_json::from_slice(&line) {
            Ok(parsed) => order(parsed),
            Err(error) => tracing::warn!(%error, "an order is not understood"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::{Fate, HomeOrder, MoveFigures};
    use api::{ApiError, ErrorKind};

    fn lines(stream: &UnixStream, count: usize) -> Vec<String> {
        stream.set_read_timeout(Some(Duration::from_secs(5))).expect("set");
        let lines: Vec<String> =
            BufReader::new(stream).lines().take(count).map(|line| line.expect("a line")).collect();
        assert_eq!(lines.len(), count);
        lines
    }

    #[test]
    fn a_daemon_that_comes_back_hears_where_things_are() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("home-1.sock");
        let (tell, told) = std::sync::mpsc::channel();
        let server = ControlServer::<HomeEvent>::start(&path, move |order: HomeOrder| {
            tell.send(order).expect("the test listens");
        })
        .expect("starts");
        server.send(&HomeEvent::Ready);
        for (id, node) in [(1, "a".into()), (2, "b".into())] {
            server.send(&HomeEvent::Moved { id, node, figures: MoveFigures::default(), pids: vec![] });
        }
        assert!(!server.send(&HomeEvent::Retreat { reason: "fork".into() }), "nobody listens");
        let (kind, what, why, next) =
            (ErrorKind::Failed, "not moved".into(), "no room".into(), String::new());
        let error = ApiError { kind, what, why, next, blockers: Vec::new() };
        server.send(&HomeEvent::MoveFailed { id: 3, error, is_restless: false });

        let mut first = UnixStream::connect(&path).expect("connects");
        let heard = lines(&first, 3);
        assert!(heard[0].contains("ready") && heard[1].contains("\"b\"") && heard[2].contains("move_failed"));
        first.write_all(b"nonsense\n{\"order\":\"cancel\",\"id\":7}\n").expect("written");
        let order = told.recv_timeout(Duration::from_secs(5)).expect("an order");
        std::assert_matches!(order, HomeOrder::Cancel { id: 7 });

        // The newest daemon wins, and is not told again what was heard.
        let second = UnixStream::connect(&path).expect("connects");
        lines(&second, 2);
        assert_eq!(first.read(&mut [0; 64]).expect("the end"), 0);
        server.send(&HomeEvent::Gone { how: Fate::Home, detail: String::new() });
        server.flush();
        assert!(lines(&second, 1)[0].contains("gone"));
    }
}
