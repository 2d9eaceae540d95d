//! The monitor's connections to the daemon, on threads of their own: a stream of snapshots that is resumed when it
//! breaks, requests, one at a time, and views of the batch queue or the network while that is shown.

use crate::monitor::Pane;
use crate::{network, queue};
use api::cluster::Cluster;
use api::{ApiError, Request, Response, Snapshot};
use command_line::arguments::Socket;
use command_line::output;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, TrySendError, channel, sync_channel};
use std::time::Duration;

/// Interval of the snapshots.
const PERIOD: Duration = Duration::from_secs(1);
/// Pause between two attempts to reach the daemon.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Limit of news that wait to be shown. A slow terminal holds up the daemon's stream instead of filling memory.
const NEWS: usize = 4;
/// Limit of requests that wait for the daemon.
const REQUESTS: usize = 4;

/// News from the daemon.
#[derive(Debug)]
pub enum News {
    /// A new snapshot of the cluster.
    Snapshot(Box<Snapshot>),
    /// A new view of the jobs of all nodes.
    Cluster(Box<Cluster>),
    /// A new view of the batch queue, or why there is none.
    Queue(Box<Result<queue::View, ApiError>>),
    /// Services and traffic as text, or why there is none.
    Network(String),
    /// The stream broke, and is being resumed.
    Lost(ApiError),
    /// The answer to a request, with the request in words.
    Answer(String, Box<Result<Response, ApiError>>),
}

/// The monitor's connections. Their threads end when this value is dropped, or with the program.
#[derive(Debug)]
pub struct Feed {
    /// News in the order of their arrival.
    pub news: Receiver<News>,
    requests: SyncSender<(Request, String)>,
    whole: Arc<AtomicBool>,
    pane: Sender<Pane>,
}

impl Feed {
    /// Starts the threads. `whole`: the jobs of all nodes are wanted.
    pub fn start(socket: &Socket, whole: bool) -> std::io::Result<Feed> {
        let (tell, news) = sync_channel(NEWS);
        let (requests, to_do) = sync_channel(REQUESTS);
        let (own, answers) = (socket.clone(), tell.clone());
        std::thread::Builder::new()
            .name("requests".into())
            .spawn(move || send_requests(&own, &to_do, &answers))?;
        let ((pane, turned), own, views) = (channel(), socket.clone(), tell.clone());
        std::thread::Builder::new().name("pane".into()).spawn(move || watch_pane(&own, &views, &turned))?;
        let whole = Arc::new(AtomicBool::new(whole));
        let (own, wanted) = (socket.clone(), Arc::clone(&whole));
        std::thread::Builder::new().name("watch".into()).spawn(move || watch(&own, &tell, &wanted))?;
        Ok(Feed { news, requests, whole, pane })
    }

    /// Asks for the jobs of all nodes from the next snapshot on, or for those of this one.
    pub fn widen(&self, whole: bool) {
        self.whole.store(whole, Ordering::Relaxed);
    }

    /// Asks for what this pane shows from now on.
    pub fn follow(&self, pane: Pane) {
        let _ = self.pane.send(pane);
    }

    /// Sends a request to the daemon; `false`: too many are waiting already.
    pub fn ask(&self, request: Request, doing: String) -> bool {
        !matches!(self.requests.try_send((request, doing)), Err(TrySendError::Full(_)))
    }
}

fn send_requests(socket: &Socket, requests: &Receiver<(Request, String)>, answers: &SyncSender<News>) {
    while let Ok((request, doing)) = requests.recv() {
        let answer = socket.connect().and_then(|mut client| client.call(&request));
        if answers.send(News::Answer(doing, Box::new(answer))).is_err() {
            return;
        }
    }
}

/// Asks again and again for what a pane needs beside the snapshots.
fn watch_pane(socket: &Socket, tell: &SyncSender<News>, turned: &Receiver<Pane>) {
    let (mut pane, mut connection) = (Pane::Processes, None);
    loop {
        let news = match turned.try_iter().last().inspect(|last| pane = *last).unwrap_or(pane) {
            Pane::Reserved | Pane::Jobs => {
                let server = connection.take().map_or_else(|| queue::connect(socket), Ok);
                let view = server
                    .and_then(|server| queue::View::ask(&server).inspect(|_| connection = Some(server)));
                Some(News::Queue(Box::new(view)))
            }
            Pane::Network => Some(News::Network(
                network::text(socket).unwrap_or_else(|error| output::clean(&error.to_string())),
            )),
            _ => None,
        };
        if news.is_some_and(|news| tell.send(news).is_err()) {
            return;
        }
        match turned.recv_timeout(PERIOD) {
            Ok(new) => (pane, connection) = (new, None),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

fn watch(socket: &Socket, tell: &SyncSender<News>, wanted: &AtomicBool) {
    let interval_ms = PERIOD.as_millis() as u64;
    loop {
        let whole = wanted.load(Ordering::Relaxed);
        let request = if whole {
            Request::Cluster { interval_ms: Some(interval_ms) }
        } else {
            Request::Watch { interval_ms }
        };
        let mut listening = true;
        let ended = socket.connect().and_then(|mut client| {
            client.stream(&request, |answer| {
                let news = match answer {
                    _ if wanted.load(Ordering::Relaxed) != whole => return false,
                    Response::Snapshot(snapshot) => News::Snapshot(Box::new(snapshot.clone())),
                    Response::Cluster(cluster) => News::Cluster(Box::new(cluster.clone())),
                    _ => return true,
                };
                listening = tell.send(news).is_ok();
                listening
            })
        });
        let error = match ended {
            Ok(Some(other)) => command_line::output::unexpected(&other),
            Ok(None) if listening => continue,
            Ok(None) => return,
            Err(error) => error,
        };
        if !listening || tell.send(News::Lost(error)).is_err() {
            return;
        }
        std::thread::sleep(AGAIN_AFTER);
    }
}
