//! The receiving side of a link: the contents of TLS records, and how long the peer has been silent.

use super::endurance::Keepalive;
use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How much is read from the socket at once, bytes.
const AT_ONCE: usize = 256 << 10;
/// How often the reader looks whether a silent peer is lost.
pub const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The receiving end of a connection. The reader holds the connection's state only while it decrypts, so it never keeps a sender
/// waiting.
pub struct Incoming {
    socket: TcpStream,
    tls: Arc<Mutex<rustls::Connection>>,
    silence_limit: Duration,
    beside: Arc<Keepalive>,
    /// When something was last heard.
    heard: Instant,
    records: Vec<u8>,
    /// The part of `records` that has not been decrypted: from here to `to`.
    from: usize,
    to: usize,
}

impl Incoming {
    /// `beside` tells a peer that is gone from one whose words are still on their way.
    pub fn new(
        socket: TcpStream,
        tls: Arc<Mutex<rustls::Connection>>,
        silence_limit: Duration,
        beside: Arc<Keepalive>,
    ) -> io::Result<Incoming> {
        socket.set_read_timeout(Some(LOOK_EVERY))?;
        let (heard, records) = (Instant::now(), vec![0; AT_ONCE]);
        Ok(Incoming { socket, tls, silence_limit, beside, heard, records, from: 0, to: 0 })
    }

    /// Whether everything that was taken from the socket has been read, except for a part of a record.
    pub fn is_drained(&self) -> bool {
        self.from == self.to && self.tls.lock().unwrap_or_else(PoisonError::into_inner).wants_read()
    }

    /// Reads what the socket has; 0: the peer has closed. The peer counts as lost when nothing comes within the limit
    /// and its kernel does not answer either. If only its kernel answers, the peer has stopped, or what it sends does
    /// not arrive: it is lost after twice the limit.
    fn fill(&mut self) -> io::Result<usize> {
        loop {
            match self.socket.read(&mut self.records) {
                Ok(n) => {
                    self.heard = Instant::now();
                    (self.from, self.to) = (0, n);
                    return Ok(n);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let silent = self.heard.elapsed();
                    let is_late = silent >= self.silence_limit;
                    if is_late && (!self.beside.is_answered() || silent > 2 * self.silence_limit) {
                        let why = format!("nothing was heard from there for {} s", silent.as_secs());
                        return Err(io::Error::new(io::ErrorKind::TimedOut, why));
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }
}

impl Read for Incoming {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            {
                let mut tls = self.tls.lock().unwrap_or_else(PoisonError::into_inner);
                loop {
                    match tls.reader().read(out) {
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        read => return read,
                    }
                    if self.from == self.to {
                        break;
                    }
                    let mut records = &self.records[self.from..self.to];
                    let taken = tls.read_tls(&mut records)?;
                    self.from += taken;
                    tls.process_new_packets().map_err(io::Error::other)?;
                }
            }
            if self.fill()? == 0 {
                return Ok(0);
            }
        }
    }
}
