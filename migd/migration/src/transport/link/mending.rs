//! Gives a link a new connection ([`super::cable`]). Home dials the host's daemon, which hands the connection to the
//! host shepherd like a page stream. Each end then says one word:
//!
//! ```text
//! 0..4    b"mgR1"
//! 4..12   number of home's attempt, which rises
//! 12..20  position from which this end sends; 0 from home, which sends from where the host has read
//! 20..28  position up to which this end has read
//! 28..60  BLAKE3 of these bytes and of the end's name, keyed by a secret of the link's TLS session (RFC 5705)
//! ```
//!
//! A daemon that has no such shepherd answers [`GONE`] instead.

use super::cable::Counts;
use super::outgoing::Outgoing;
use super::{ENDED, endure};
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

const MAGIC: &[u8; 4] = b"mgR1";
/// The daemon's answer if the session has ended.
pub const GONE: &[u8; 4] = b"gone";
/// Lengths of a word without its hash, and with it.
const SAID: usize = 28;
const WORD: usize = SAID + blake3::OUT_LEN;
/// Silence after which home dials.
const DIAL_AFTER: Duration = Duration::from_secs(1);
/// Time between two attempts. TCP by itself would try again after a second at the earliest.
pub const DIAL_EVERY: Duration = Duration::from_millis(200);
/// How long the peer may take for its word.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Makes a new connection to the peer.
pub type Dial = Box<dyn Fn() -> io::Result<TcpStream> + Send + Sync>;

#[derive(Debug, Clone, Copy)]
enum End {
    Home,
    Host,
}

/// One end's part in mending a link.
pub struct Mending {
    secret: [u8; 32],
    out: Arc<Outgoing>,
    /// Only home has one.
    pub dial: OnceLock<Dial>,
    /// The number of the last attempt.
    attempt: AtomicU64,
    is_dialling: AtomicBool,
}

/// Whether a connection that has just arrived is to mend a link. Any other begins with TLS.
pub fn is_for_mending(connection: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    connection.set_read_timeout(Some(super::HANDSHAKE_LIMIT))?;
    Ok(connection.peek(&mut first)? == 1 && first[0] == MAGIC[0])
}

fn prepare(connection: &TcpStream) -> io::Result<()> {
    endure(connection.as_fd());
    connection.set_nodelay(true)?;
    connection.set_read_timeout(Some(ANSWER_LIMIT))
}

impl Mending {
    pub fn new(tls: &rustls::Connection, out: Arc<Outgoing>) -> io::Result<Mending> {
        let secret = tls.export_keying_material([0; 32], b"EXPORTER-migd-mending", None);
        let (attempt, is_dialling) = (AtomicU64::new(0), AtomicBool::new(false));
        Ok(Mending {
            secret: secret.map_err(io::Error::other)?,
            out,
            dial: OnceLock::new(),
            attempt,
            is_dialling,
        })
    }

    fn is_needed(&self) -> bool {
        let cable = self.out.cable();
        // A link that home has closed must not come back: the job may run elsewhere by now.
        !self.out.is_closed() && (cable.is_broken() || cable.silence() >= DIAL_AFTER)
    }

    /// Has a thread dial until the peer is heard again, if that is needed and this end's part.
    pub fn attend(self: &Arc<Self>) {
        if self.dial.get().is_none() || !self.is_needed() || self.is_dialling.swap(true, Ordering::SeqCst) {
            return;
        }
        let mending = Arc::clone(self);
        if let Err(error) = linux::threads::spawn("mend", move || mending.dial_on()) {
            tracing::warn!(%error, "no thread dials for a link that is cut");
            self.is_dialling.store(false, Ordering::SeqCst);
        }
    }

    fn dial_on(&self) {
        let cable = self.out.cable();
        while let Some(dial) = self.dial.get().filter(|_| self.is_needed()) {
            let begun = Instant::now();
            match dial().and_then(|connection| self.ask(connection)) {
                Ok(()) => break,
                // The node is up, and has neither the connection nor a daemon.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && cable.is_reset() => {
                    cable.end(ENDED);
                }
                Err(error) => tracing::trace!(%error, "a link is not mended yet"),
            }
            std::thread::sleep(DIAL_EVERY.saturating_sub(begun.elapsed()));
        }
        self.is_dialling.store(false, Ordering::SeqCst);
    }

    /// Home's part of an attempt. The old connection is read meanwhile, as it may come back by itself.
    fn ask(&self, mut connection: TcpStream) -> io::Result<()> {
        let (cable, attempt) = (self.out.cable(), self.attempt.fetch_add(1, Ordering::SeqCst) + 1);
        prepare(&connection)?;
        connection.write_all(&self.word(
            End::Home,
            attempt,
            Counts { written: 0, read: cable.position() },
        ))?;
        let mut word = [0; WORD];
        connection.read_exact(&mut word[..GONE.len()])?;
        if word.starts_with(GONE) {
            // The shepherd's last words may still be on their way on a connection that is only silent.
            if cable.is_broken() {
                cable.end(ENDED);
            }
            return Err(io::ErrorKind::NotFound.into());
        }
        connection.read_exact(&mut word[GONE.len()..])?;
        let (answered, host) = self.hear(End::Host, &word)?;
        if answered != attempt {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the answer to another attempt"));
        }
        cable.replace(connection, |_, _| Ok(Counts { written: host.read, read: host.written }))?;
        self.out.speak_now();
        Ok(())
    }

    /// The host's part of an attempt.
    pub fn answer(&self, mut connection: TcpStream) -> io::Result<()> {
        let mut word = [0; WORD];
        prepare(&connection)?;
        connection.read_exact(&mut word)?;
        let (attempt, home) = self.hear(End::Home, &word)?;
        self.out.cable().replace(connection, |mut connection, here| {
            if self.attempt.fetch_max(attempt, Ordering::SeqCst) >= attempt {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "an attempt that has been overtaken"));
            }
            // Home may have confirmed more since it spoke.
            let from = Counts { written: home.read.max(here.written), read: here.read };
            connection.write_all(&self.word(End::Host, attempt, from)).map(|()| from)
        })?;
        self.out.speak_now();
        Ok(())
    }

    fn hash(&self, end: End, said: &[u8]) -> blake3::Hash {
        blake3::Hasher::new_keyed(&self.secret).update(&[end as u8]).update(said).finalize()
    }

    fn word(&self, end: End, attempt: u64, counts: Counts) -> Vec<u8> {
        let numbers = [attempt, counts.written, counts.read].map(u64::to_le_bytes);
        let said = [MAGIC, numbers.as_flattened()].concat();
        [&said[..], self.hash(end, &said).as_bytes()].concat()
    }

    fn hear(&self, end: End, word: &[u8; WORD]) -> io::Result<(u64, Counts)> {
        let (said, hash) = word.split_at(SAID);
        // This comparison takes constant time.
        if self.hash(end, said) != *hash {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "not the peer of this link"));
        }
        let number = |at: usize| u64::from_le_bytes(said[at..at + 8].try_into().expect("eight bytes"));
        Ok((number(4), Counts { written: number(12), read: number(20) }))
    }
}
