//! Finds the home shepherd that has the other end of a busy connection, and passes the [notes](Note) of the two hosts on.
//!
//! The two meet at an abstract name, made of the job and the connection. The end with the lower address listens there.

use crate::mirror::direct::{Note, Origins};
use crate::mirror::options;
use crate::mirror::packets::{Ends, Id, ToHost};
use crate::mirror::pump::Poller;
use checkpoint::image::codec;
use linux::socket;
use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::sockopt::PeerCredentials;
use nix::sys::socket::{MsgFlags, getsockopt, recv, send};
use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The key of connection 0 in the poller. Those of the connections themselves are below, and those of doors above.
pub const FIRST_KEY: u64 = 1 << 61;

/// An attempt is made after each so many messages. So a connection whose other end has just left home is paired as soon as it is busy.
const BUSY: u32 = 16;

/// The first and the longest pause after a pairing has failed.
const AFTER_FAILURE: [Duration; 2] = [Duration::from_secs(2), Duration::from_mins(10)];

/// Room for all that a guest can have unread. So no note has to wait.
const BUFFER: i32 = 1 << 28;

#[derive(Default)]
enum State {
    #[default]
    Alone,
    Listening(OwnedFd),
    /// The socket to the other shepherd, until that has closed it.
    Paired(Option<OwnedFd>),
}

#[derive(Default)]
struct Pair {
    state: State,
    messages: u32,
    /// The time before which no attempt is made, and the last pause.
    rests_until: Option<Instant>,
    pause: Duration,
    /// The host may have sent bytes that the real socket lacks.
    is_bypassed: bool,
}

impl Pair {
    fn rest(&mut self) {
        let [first, longest] = AFTER_FAILURE;
        self.pause = (self.pause * 2).clamp(first, longest);
        self.rests_until = Some(Instant::now() + self.pause);
    }
}

pub struct Pairs {
    poller: Arc<Poller>,
    /// The job's name among all of this home. `None`: its connections stay relayed.
    pub job: Option<u64>,
    all: HashMap<Id, Pair>,
    /// The number of those that are paired.
    paired: usize,
}

impl Pairs {
    pub fn new(poller: Arc<Poller>) -> Pairs {
        Pairs { poller, job: None, all: HashMap::new(), paired: 0 }
    }

    pub fn is_any_paired(&self) -> bool {
        self.paired > 0
    }

    pub fn clear(&mut self) {
        (self.all, self.paired) = Default::default();
    }

    /// Forgets a connection. `true`: its real socket may lack bytes that the guest has sent.
    pub fn remove(&mut self, id: Id) -> bool {
        let Some(pair) = self.all.remove(&id) else { return false };
        self.paired -= usize::from(matches!(pair.state, State::Paired(_)));
        pair.is_bypassed
    }

    /// Counts a message. Returns the socket to the other shepherd, if it has just been found.
    pub fn count(&mut self, id: Id, ends: Option<Ends>) -> Option<OwnedFd> {
        let (job, Ends { local, peer, .. }) = self.job.zip(ends.filter(Ends::may_go_directly))?;
        let pair = self.all.entry(id).or_default();
        pair.messages = pair.messages.saturating_add(1);
        let is_due = pair.messages >= BUSY
            && matches!(pair.state, State::Alone)
            && pair.rests_until.is_none_or(|until| until <= Instant::now());
        is_due.then(|| pair.messages = 0)?;
        let name = format!("\0migd pair {job} {} {}", local.min(peer), local.max(peer));
        let name = [&(libc::AF_UNIX as u16).to_ne_bytes(), name.as_bytes()].concat();
        let made = socket::make(libc::AF_UNIX, libc::SOCK_SEQPACKET | libc::SOCK_NONBLOCK, 0).ok()?;
        if local > peer {
            return socket::connect(made.as_fd(), &name).ok().map(|()| made);
        }
        socket::bind(made.as_fd(), &name).and_then(|()| socket::listen(made.as_fd(), 1)).ok()?;
        self.poller.watch(made.as_fd(), FIRST_KEY + id, EpollFlags::EPOLLIN).ok()?;
        pair.state = State::Listening(made);
        None
    }

    /// Pairs a connection, if a shepherd is at the other end of the socket. `origins` tells those of the real socket.
    pub fn begin(
        &mut self,
        id: Id,
        other: OwnedFd,
        origins: impl FnOnce() -> Option<Origins>,
    ) -> Option<ToHost> {
        let pair = self.all.get_mut(&id).filter(|_| self.job.is_some())?;
        let is_shepherd = getsockopt(&other, PeerCredentials)
            .is_ok_and(|peer| peer.uid() == nix::unistd::getuid().as_raw());
        let is_ready = is_shepherd
            && options::set(other.as_fd(), &options::number(libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, BUFFER))
                .is_ok()
            && self.poller.watch(other.as_fd(), FIRST_KEY + id, EpollFlags::EPOLLIN).is_ok();
        let Some(origins) = is_ready.then(origins).flatten() else {
            pair.rest();
            return None;
        };
        (pair.state, self.paired) = (State::Paired(Some(other)), self.paired + 1);
        Some(ToHost::Paired(id, origins))
    }

    /// Ends a pairing, as the host has.
    pub fn end(&mut self, id: Id, has_failed: bool) {
        let Some(pair) = self.all.get_mut(&id).filter(|pair| matches!(pair.state, State::Paired(_))) else {
            return;
        };
        self.paired -= 1;
        *pair = Pair { pause: pair.pause, ..Pair::default() };
        if has_failed {
            pair.rest();
        }
    }

    /// Passes a note of the host's on. An error: it is lost, so the connection cannot go on.
    pub fn send(&mut self, id: Id, note: &Note) -> Result<(), Errno> {
        let Some(Pair { state: State::Paired(Some(other)), is_bypassed, .. }) = self.all.get_mut(&id) else {
            return Ok(());
        };
        *is_bypassed |= matches!(note, Note::Sealed(_));
        let bytes = codec::encode(note).map_err(|_| Errno::EMSGSIZE)?;
        match send(other.as_raw_fd(), &bytes, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL) {
            // The other host needs no further note.
            Ok(_) | Err(Errno::EPIPE | Errno::ECONNRESET) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// Passes the other host's notes on. Returns the socket to the other shepherd, if it has just called.
    pub fn receive(&mut self, id: Id, outbox: &mut Vec<ToHost>) -> Option<OwnedFd> {
        let pair = self.all.get_mut(&id)?;
        if let State::Listening(listener) = &pair.state {
            let other = socket::accept(listener.as_fd());
            self.poller.forget(listener.as_fd());
            pair.state = State::Alone;
            return other.ok();
        }
        let (State::Paired(other), mut room) = (&mut pair.state, vec![0; 2 * Note::MOST]) else {
            return None;
        };
        loop {
            match recv(other.as_ref()?.as_raw_fd(), &mut room, MsgFlags::MSG_DONTWAIT)
                .map(|length| codec::decode(&room[..length]))
            {
                Ok(Ok(note)) => outbox.push(ToHost::Note(id, note)),
                Err(Errno::EAGAIN) => return None,
                // A close with unread notes gives this error once, before the last notes.
                Err(Errno::ECONNRESET) => {}
                Ok(Err(_)) | Err(_) => {
                    self.poller.forget(other.take()?.as_fd());
                    outbox.push(ToHost::Unpaired(id));
                }
            }
        }
    }
}
