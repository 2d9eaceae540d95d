//! The commands' side of the queue's socket. It blocks.

use crate::{Entry, Filter, Opened, Opening, Request, Response, Target, frame};
use api::{ApiError, ErrorKind};
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The queue's socket, which lies beside the daemon's.
pub fn socket_beside(daemons: &Path) -> PathBuf {
    daemons.with_extension("queue")
}

fn lost(why: &io::Error) -> ApiError {
    ApiError {
        kind: ErrorKind::NodeDown,
        what: "the connection to the queue has ended".into(),
        why: match why.kind() {
            io::ErrorKind::UnexpectedEof => "the queue's server has ended, or cannot be reached".into(),
            _ => why.to_string(),
        },
        next: "`mosq list` shows whether the request was carried out".into(),
        blockers: Vec::new(),
    }
}

/// Connects through the daemon at `socket` (see [`api::client::socket_path`]).
pub fn open(socket: Option<&Path>, opening: &Opening) -> Result<UnixStream, ApiError> {
    open_with(socket, opening, |_| {})
}

fn open_with(socket: Option<&Path>, opening: &Opening, on_delay: fn(&str)) -> Result<UnixStream, ApiError> {
    let path = socket_beside(&api::client::socket_path(socket));
    let stream = match UnixStream::connect(&path) {
        Ok(stream) => stream,
        // That client waits for a daemon that restarts, and says what to do about a missing one.
        Err(_) => api::client::Client::connect(socket)?
            .call(&api::Request::Hello)
            .and_then(|_| UnixStream::connect(&path).map_err(|error| lost(&error)))?,
    };
    frame::write(&stream, opening).map_err(|error| lost(&error))?;
    while let Opened::NotYet(why) =
        frame::read::<Result<Opened, ApiError>>(&stream).map_err(|error| lost(&error))??
    {
        on_delay(&why);
    }
    Ok(stream)
}

/// The routes that this node's proxy serves, and the copies to which it leads requests. This needs no server.
pub fn own_routes(socket: Option<&Path>) -> Result<crate::services::Listing, ApiError> {
    frame::read(open(socket, &Opening::OwnRoutes)?).map_err(|error| lost(&error))
}

/// A connection to the queue's server.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    socket: Option<PathBuf>,
}

impl Client {
    /// Connects. If the server keeps the user waiting, standard error says why.
    pub fn connect(socket: Option<&Path>) -> Result<Client, ApiError> {
        let stream =
            open_with(socket, &Opening::Server, |why| eprintln!("mosq: waiting for the queue: {why}"))?;
        Ok(Client { stream, socket: socket.map(PathBuf::from) })
    }

    /// Connects without a word, for a command that outlasts the server's absence.
    pub fn reconnect(socket: Option<&Path>) -> Result<Client, ApiError> {
        Ok(Client { stream: open(socket, &Opening::Server)?, socket: socket.map(PathBuf::from) })
    }

    /// Connects if the cluster has used the queue. See [`Opening::ServerIfUsed`].
    pub fn connect_if_used(socket: Option<&Path>) -> Result<Client, ApiError> {
        Ok(Client { stream: open(socket, &Opening::ServerIfUsed)?, socket: socket.map(PathBuf::from) })
    }

    /// The connection, for a caller that waits for other things too.
    pub fn stream(&self) -> &UnixStream {
        &self.stream
    }

    /// Sends a request.
    pub fn send(&mut self, request: &Request) -> Result<(), ApiError> {
        frame::write(&self.stream, request).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => ApiError {
                kind: ErrorKind::Refused,
                what: "the request was not sent".into(),
                next: "keep data in files, and not in scripts or variables".into(),
                ..lost(&error)
            },
            _ => lost(&error),
        })
    }

    /// Waits for the next answer. [`Response::Error`] is an `Err`.
    pub fn receive(&mut self) -> Result<Response, ApiError> {
        match frame::read(&self.stream).map_err(|error| lost(&error))? {
            Response::Error(error) => Err(error),
            response => Ok(response),
        }
    }

    /// Sends a request, and waits for its first answer.
    pub fn call(&mut self, request: &Request) -> Result<Response, ApiError> {
        self.send(request)?;
        self.receive()
    }

    /// The entries that a filter chooses, in no order.
    pub fn list(&mut self, filter: Filter) -> Result<Vec<Entry>, ApiError> {
        self.list_as(filter, |entry| entry)
    }

    /// Like [`Client::list`], but only the result of `convert` is kept of each entry.
    pub fn list_as<T>(&mut self, filter: Filter, convert: impl Fn(Entry) -> T) -> Result<Vec<T>, ApiError> {
        let mut all = Vec::new();
        self.list_in_parts(filter, |entries| all.extend(entries.into_iter().map(&convert))).map(|()| all)
    }

    /// Like [`Client::list`], but hands the entries over as they arrive. See [`Request::List`] for their order.
    pub fn list_in_parts(
        &mut self,
        filter: Filter,
        mut take: impl FnMut(Vec<Entry>),
    ) -> Result<(), ApiError> {
        self.send(&Request::List(filter))?;
        while let Response::Entries(entries) = self.receive()? {
            take(entries);
        }
        Ok(())
    }

    /// See [`crate::Places`].
    pub fn places(&mut self) -> Result<crate::Places, ApiError> {
        match self.call(&Request::Places)? {
            Response::Places(places) => Ok(places),
            _ => Err(lost(&io::Error::other("its answer is of another kind"))),
        }
    }

    /// The services and their routes.
    pub fn services(&mut self) -> Result<crate::services::Listing, ApiError> {
        match self.call(&Request::Services)? {
            Response::Services(listing) => Ok(listing),
            _ => Err(lost(&io::Error::other("its answer is of another kind"))),
        }
    }

    /// Waits for the end of tasks, through restarts of the daemons. See [`Response::Ended`].
    pub fn wait(&mut self, target: &Target) -> Result<Entry, ApiError> {
        loop {
            match self.call(&Request::Wait(target.clone())) {
                Ok(Response::Ended(entry)) => return Ok(*entry),
                Err(error) if error.kind != ErrorKind::NodeDown => return Err(error),
                _ => std::thread::sleep(Duration::from_millis(500)),
            }
            if let Ok(again) = Client::reconnect(self.socket.as_deref()) {
                *self = again;
            }
        }
    }
}
