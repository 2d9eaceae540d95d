//! The target's end of a move's stream ([`wire::rounds`]). It reads the stream on a thread of its own, and
//! hands it on piece by piece.

use checkpoint::image::Vma;
use checkpoint::image::stream::StreamError;
use checkpoint::live::Change;
use checkpoint::live::stream::{Head, RoundReader};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;
use wire::link::ImageReader;
use wire::rounds::{MAX_FOLLOWED, Piece, read_next};
use wire::shared_memory::{self, SharedAhead};

/// How many changes may wait to be placed: 1 MiB each at most.
const WAITING: usize = 8;

/// Most processes and shared memories that come in rounds.
const MOST_ROUNDS: usize = MAX_FOLLOWED + shared_memory::MOST;

/// Most ranges of dropped pages that are handed on together.
const MOST_GONE: usize = 4096;

/// A change of a process' memory.
#[derive(Debug)]
pub enum MemoryChange {
    /// The process runs another program.
    Anew,
    /// The mappings of the process.
    Mappings(Vec<Vma>),
    /// Contents: an address, and the bytes there.
    Data(u64, Vec<u8>),
    /// Zeros: address and length.
    Zero(u64, u64),
    /// Ranges whose pages are gone: addresses and lengths.
    Gone(Vec<(u64, u64)>),
    /// A whole round has come.
    End(Head),
    /// Shared memory comes, and is to be placed here.
    Shared(Arc<SharedAhead>),
}

impl MemoryChange {
    fn of(change: Change<'_>) -> MemoryChange {
        match change {
            Change::Anew => MemoryChange::Anew,
            Change::Mappings(vmas) => MemoryChange::Mappings(vmas.to_vec()),
            Change::Data { addr, bytes } => MemoryChange::Data(addr, bytes.to_vec()),
            Change::Zero { addr, len } => MemoryChange::Zero(addr, len),
            // Common pages are never in this stream.
            Change::Gone { addr, len } | Change::Replaced { addr, len } | Change::Common { addr, len } => {
                MemoryChange::Gone(vec![(addr, len)])
            }
        }
    }
}

/// The next piece of a move's stream.
pub enum Arrival {
    /// A change of a process, which is given by its PID at home.
    Of(i32, MemoryChange),
    /// A piece that is whole in itself: neither [`wire::rounds::Piece::Round`] nor [`wire::rounds::Piece::Image`].
    Whole(Piece),
    /// The image, which begins here.
    Image(ImageReader),
    /// Nothing has come yet.
    Nothing,
}

/// The arrivals that the reading thread hands on.
pub struct Arrivals(Receiver<Result<Arrival, StreamError>>);

impl Arrivals {
    pub fn start(reader: ImageReader) -> io::Result<Arrivals> {
        let (give, take) = sync_channel(WAITING);
        linux::threads::spawn("rounds", move || read(reader, &give))?;
        Ok(Arrivals(take))
    }

    /// The next arrival, waited for up to `limit`.
    pub fn next(&self, limit: Duration) -> Result<Arrival, StreamError> {
        match self.0.recv_timeout(limit) {
            Ok(arrival) => arrival,
            Err(RecvTimeoutError::Timeout) => Ok(Arrival::Nothing),
            Err(RecvTimeoutError::Disconnected) => {
                Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the stream is over").into())
            }
        }
    }
}

/// Hands on the changes of one process.
struct ChangeSender<'a> {
    pid: i32,
    give: &'a SyncSender<Result<Arrival, StreamError>>,
    /// Ranges of dropped pages, collected until something else comes: in a freeze there may be tens of thousands.
    gone: Vec<(u64, u64)>,
}

impl ChangeSender<'_> {
    fn tell(&mut self, told: MemoryChange) -> Result<(), StreamError> {
        match told {
            MemoryChange::Gone(ranges) if self.gone.len() < MOST_GONE => {
                self.gone.extend(ranges);
                return Ok(());
            }
            _ if !self.gone.is_empty() => {
                let gone = std::mem::take(&mut self.gone);
                self.give(MemoryChange::Gone(gone))?;
            }
            _ => {}
        }
        self.give(told)
    }

    fn give(&self, told: MemoryChange) -> Result<(), StreamError> {
        let given = self.give.send(Ok(Arrival::Of(self.pid, told)));
        Ok(given.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?)
    }
}

fn read(mut reader: ImageReader, give: &SyncSender<Result<Arrival, StreamError>>) {
    let mut readers: BTreeMap<i32, RoundReader> = BTreeMap::new();
    let last = loop {
        match read_next(&mut reader) {
            Ok(Piece::Image) => break Ok(Arrival::Image(reader)),
            Ok(Piece::Round(pid)) if readers.len() < MOST_ROUNDS || readers.contains_key(&pid) => {
                let mut teller = ChangeSender { pid, give, gone: Vec::new() };
                if shared_memory::is_number(pid)
                    && !readers.contains_key(&pid)
                    && let Err(error) = teller.tell(MemoryChange::Shared(Arc::clone(reader.shared())))
                {
                    break Err(error);
                }
                let rounds = readers.entry(pid).or_default();
                let head = rounds.next(&mut reader, |change| teller.tell(MemoryChange::of(change)));
                if let Err(error) = head.and_then(|head| teller.tell(MemoryChange::End(head))) {
                    break Err(error);
                }
            }
            Ok(Piece::Round(_)) => {
                break Err(StreamError::Damaged { frame: 0, what: "rounds of too many processes" });
            }
            Ok(whole) => {
                if give.send(Ok(Arrival::Whole(whole))).is_err() {
                    break Err(io::Error::from(io::ErrorKind::BrokenPipe).into());
                }
            }
            Err(error) => break Err(error),
        }
    };
    if give.send(last).is_err() {
        tracing::debug!("nobody takes the rounds any more");
    }
}
