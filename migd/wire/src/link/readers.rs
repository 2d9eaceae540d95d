//! The threads that read a link.
//!
//! Waking a thread takes longer than most requests of a guest. So the thread that has read a request does it too, if
//! nothing else has come. Meanwhile a second thread stands by, and wakes only if more comes: the work may wait for a disk,
//! or for a later frame. Whichever thread has the *turn* reads, so frames stay in their order.

use super::incoming::Incoming;
use super::outgoing::{self, Outgoing};
use super::{Channel, ENDED, HEADER, InlineWork, LinkSink, parse_header};
use nix::sys::epoll::EpollFlags;
use parking_lot::{Mutex, MutexGuard};
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The state that belongs to the thread with the turn. `None`: the link is lost.
type Turn = Option<(Incoming, Box<dyn LinkSink>)>;

/// The receiving side of a link.
pub struct Readers {
    turn: Mutex<Turn>,
    /// Whether the second thread could be started. A link without such work never needs it.
    has_second: OnceLock<bool>,
    /// One thread is doing such work, so the other one has to go on reading.
    is_one_away: AtomicBool,
    out: Arc<Outgoing>,
}

impl Readers {
    /// Begins to read, and hands all frames to `sink`.
    pub fn start(incoming: Incoming, sink: Box<dyn LinkSink>, out: Arc<Outgoing>) -> io::Result<()> {
        let (turn, has_second) = (Mutex::new(Some((incoming, sink))), OnceLock::new());
        let is_one_away = AtomicBool::new(false);
        Arc::new(Readers { turn, has_second, is_one_away, out }).add_thread()
    }

    fn add_thread(self: &Arc<Self>) -> io::Result<()> {
        let readers = Arc::clone(self);
        linux::threads::spawn("link", move || readers.run()).map(drop)
    }

    fn run(self: &Arc<Self>) {
        loop {
            let mut turn = self.await_turn();
            let Some((incoming, sink)) = turn.as_mut() else { return };
            outgoing::set_never_waits(true);
            let work = match self.receive(incoming, &mut **sink) {
                Ok(work) => work,
                Err(error) => return self.end(turn, &error),
            };
            self.is_one_away.store(true, Ordering::SeqCst);
            drop(turn);
            self.out.byte_stream().set_wakeup(EpollFlags::EPOLLIN);
            outgoing::set_never_waits(false);
            work();
            self.is_one_away.store(false, Ordering::SeqCst);
        }
    }

    fn await_turn(&self) -> MutexGuard<'_, Turn> {
        loop {
            let Some(turn) = self.turn.try_lock() else {
                self.out.byte_stream().await_wakeup();
                continue;
            };
            self.out.byte_stream().set_wakeup(EpollFlags::empty());
            return turn;
        }
    }

    /// Hands frames to the sink until it has work for this thread.
    fn receive(self: &Arc<Self>, incoming: &mut Incoming, sink: &mut dyn LinkSink) -> io::Result<InlineWork> {
        loop {
            let (channel, body) = read_frame(incoming)?;
            if let (Channel::Alive, Ok(position)) = (channel, body.as_slice().try_into()) {
                self.out.byte_stream().confirm(u64::from_le_bytes(position));
            }
            // After the link was closed here, the peer is not heard any more.
            if channel == Channel::Alive || self.out.is_closed() {
                continue;
            }
            // Bytes that have left the socket already wake nobody.
            let may_leave = || {
                incoming.is_drained()
                    && !self.is_one_away.load(Ordering::SeqCst)
                    && *self.has_second.get_or_init(|| self.add_thread().is_ok())
            };
            if let Some(work) = sink.frame_or_work(channel, body, &may_leave) {
                return Ok(work);
            }
        }
    }

    fn end(&self, mut turn: MutexGuard<'_, Turn>, error: &io::Error) {
        let ended = turn.take();
        drop(turn);
        self.out.end();
        self.out.byte_stream().set_wakeup(EpollFlags::EPOLLIN);
        let why = match error.kind() {
            io::ErrorKind::UnexpectedEof => ENDED.into(),
            _ => error.to_string(),
        };
        if let Some((_, mut sink)) = ended {
            sink.lost(why);
        }
    }
}

fn read_frame(incoming: &mut Incoming) -> io::Result<(Channel, Vec<u8>)> {
    let mut header = [0; HEADER];
    incoming.read_exact(&mut header)?;
    let (channel, length, crc) = parse_header(&header)?;
    let mut body = vec![0; length];
    incoming.read_exact(&mut body)?;
    match crc32c::crc32c(&body) == crc {
        true => Ok((channel, body)),
        false => Err(io::Error::new(io::ErrorKind::InvalidData, "a frame's checksum is wrong")),
    }
}
