//! The receiving side of a link: the contents of TLS records.

use super::outgoing::Outgoing;
use super::reconnect::Reconnect;
use parking_lot::Mutex;
use std::io::{self, Read};
use std::ops::Range;
use std::sync::Arc;

/// How much is read from the socket at once, bytes.
const AT_ONCE: usize = 256 << 10;

/// After so many bytes the peer is told that they have come, so that it need not keep them.
const CONFIRM_EVERY: usize = 256 << 10;

/// The receiving end of a link. The reader holds the state of TLS only while it decrypts, so it never keeps a sender
/// waiting.
pub struct Incoming {
    out: Arc<Outgoing>,
    tls: Arc<Mutex<rustls::Connection>>,
    reconnect: Arc<Reconnect>,
    records: Vec<u8>,
    /// The part of `records` that has not been decrypted.
    unread: Range<usize>,
    unconfirmed: usize,
}

impl Incoming {
    pub fn new(
        out: Arc<Outgoing>,
        tls: Arc<Mutex<rustls::Connection>>,
        reconnect: Arc<Reconnect>,
    ) -> Incoming {
        Incoming { out, tls, reconnect, records: vec![0; AT_ONCE], unread: 0..0, unconfirmed: 0 }
    }

    /// Whether everything that was taken from the socket has been read, except for a part of a record.
    pub fn is_drained(&self) -> bool {
        self.unread.is_empty() && self.tls.lock().wants_read()
    }

    /// Waits for more records, for as long as the link's patience lasts.
    fn fill(&mut self) -> io::Result<()> {
        loop {
            self.unread = self.out.byte_stream().read(&mut self.records)?;
            if !self.unread.is_empty() {
                break;
            }
            self.reconnect.attend();
        }
        self.unconfirmed += self.unread.len();
        if self.unconfirmed >= CONFIRM_EVERY {
            self.unconfirmed = 0;
            self.out.confirm();
        }
        Ok(())
    }
}

impl Read for Incoming {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            {
                let mut tls = self.tls.lock();
                loop {
                    match tls.reader().read(out) {
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        read => return read,
                    }
                    if self.unread.is_empty() {
                        break;
                    }
                    self.unread.start += tls.read_tls(&mut &self.records[self.unread.clone()])?;
                    tls.process_new_packets().map_err(io::Error::other)?;
                }
            }
            self.fill()?;
        }
    }
}
