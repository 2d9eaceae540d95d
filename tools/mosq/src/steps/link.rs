//! The command's end of the connection to a launcher. It passes through one or two daemons, and is made again when one of them restarts.

use parking_lot::Mutex;
use queue_api::step::{
    Conversation, FromCommand, FromLauncher, FromRanks, RECONNECT_LIMIT, Step, StepCall, ToRanks, WINDOW,
};
use queue_api::{Opening, client, frame};
use std::io::{self, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The pause between two attempts to connect.
const PAUSE: Duration = Duration::from_millis(250);

/// The way to a launcher.
pub struct Route {
    /// The socket of this node's daemon, if the user has named one.
    pub socket: Option<PathBuf>,
    /// The launcher's node.
    pub node: String,
    /// The command is part of a job, so the queue ends it if that node is lost. Until then it waits for its ranks.
    pub is_in_job: bool,
}

/// Why a step's command has lost its ranks.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("its ranks were ended while the node could not be reached")]
    Forgotten,
    #[error("its ranks could not be reached for {} s: {}", .0.as_secs(), .1)]
    Unreachable(Duration, io::Error),
}

/// The sending half. What is sent without a connection goes out with the next one.
#[derive(Clone, Default)]
pub struct Link(Arc<Mutex<Shared>>);

#[derive(Default)]
struct Shared {
    conversation: Conversation<ToRanks>,
    stream: Option<UnixStream>,
}

/// The receiving half, which makes the connections.
pub struct Incoming {
    link: Link,
    route: Route,
    call: StepCall,
    reader: Option<BufReader<UnixStream>>,
    /// The messages so far.
    count: usize,
}

impl Shared {
    /// If the connection has broken, its reader finds that out.
    fn write(&self, frame: &FromCommand) {
        if let Some(stream) = &self.stream {
            let _ = frame::write(stream, frame);
        }
    }
}

impl Link {
    /// The step is started by the first [`Incoming::next`].
    pub fn new(route: Route, step: Step) -> (Link, Incoming) {
        let (link, call) = (Link::default(), StepCall { token: rand::random(), step: Some(step) });
        (link.clone(), Incoming { link, route, call, reader: None, count: 0 })
    }

    pub fn send(&self, message: ToRanks) {
        let mut shared = self.0.lock();
        let frame = shared.conversation.send(message);
        shared.write(&FromCommand::Frame(frame));
    }
}

impl Incoming {
    /// Waits for the launcher's next message, and reconnects if necessary. An error is final.
    pub fn next(&mut self) -> Result<FromRanks, LinkError> {
        let mut broken_since = None;
        loop {
            match self.read() {
                Ok(Some(frame)) => {
                    (self.call.step, broken_since) = (None, None);
                    let mut shared = self.link.0.lock();
                    let Some(message) = shared.conversation.receive(frame) else { continue };
                    self.count += 1;
                    if self.count.is_multiple_of(WINDOW / 4) {
                        shared.write(&FromCommand::Frame(shared.conversation.receipt()));
                    }
                    return Ok(message);
                }
                Ok(None) => return Err(LinkError::Forgotten),
                Err(error) => {
                    self.disconnect();
                    let waited = broken_since.get_or_insert_with(Instant::now).elapsed();
                    if waited > RECONNECT_LIMIT && !self.route.is_in_job {
                        return Err(LinkError::Unreachable(waited, error));
                    }
                    std::thread::sleep(PAUSE);
                }
            }
        }
    }

    fn read(&mut self) -> io::Result<FromLauncher> {
        let reader = match self.reader.take() {
            Some(reader) => reader,
            None => BufReader::new(self.connect()?),
        };
        frame::read(self.reader.insert(reader))
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let opened = client::open(self.route.socket.as_deref(), &Opening::Launcher(self.route.node.clone()));
        let stream = opened.map_err(|error| io::Error::other(error.why))?;
        frame::write(&stream, &self.call)?;
        let mut shared = self.link.0.lock();
        shared.stream = Some(stream.try_clone()?);
        shared.conversation.repeat().into_iter().for_each(|frame| shared.write(&FromCommand::Frame(frame)));
        Ok(stream)
    }

    fn disconnect(&mut self) {
        if let Some(reader) = self.reader.take() {
            // This frees a thread that waits in a write, with the lock.
            let _ = reader.get_ref().shutdown(Shutdown::Both);
        }
        self.link.0.lock().stream = None;
    }
}

impl Drop for Incoming {
    /// The daemon then tells the launcher that the step is over.
    fn drop(&mut self) {
        self.disconnect();
    }
}
