//! Gives a link a new connection ([`super::byte_stream`]). Home dials the host's daemon, which hands the connection to the
//! host shepherd like a page stream. Each end then sends one greeting:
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

use super::byte_stream::Counts;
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

/// Lengths of a greeting without its hash, and with it.
const SAID: usize = 28;

const GREETING: usize = SAID + blake3::OUT_LEN;

/// Silence after which home dials.
const DIAL_AFTER: Duration = Duration::from_secs(1);

/// Time between two attempts. TCP by itself would try again after a second at the earliest.
pub const DIAL_EVERY: Duration = Duration::from_millis(200);

/// How long the peer may take for its greeting.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Makes a new connection to the peer.
pub type Dial = Box<dyn Fn() -> io::Result<TcpStream> + Send + Sync>;

#[derive(Debug, Clone, Copy)]
enum End {
    Home,
    Host,
}

/// One end's part in giving a link a new connection.
pub struct Reconnect {
    secret: [u8; 32],
    out: Arc<Outgoing>,
    /// Only home has one.
    pub dial: OnceLock<Dial>,
    /// The number of the last attempt.
    attempt: AtomicU64,
    is_dialling: AtomicBool,
}

/// Whether a connection that has just arrived is to resume a link. Any other begins with TLS.
pub fn is_reconnect(connection: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    connection.set_read_timeout(Some(super::HANDSHAKE_LIMIT))?;
    Ok(connection.peek(&mut first)? == 1 && first[0] == MAGIC[0])
}

fn prepare(connection: &TcpStream) -> io::Result<()> {
    endure(connection.as_fd());
    connection.set_nodelay(true)?;
    connection.set_read_timeout(Some(ANSWER_LIMIT))
}

impl Reconnect {
    pub fn new(tls: &rustls::Connection, out: Arc<Outgoing>) -> io::Result<Reconnect> {
        let secret = tls.export_keying_material([0; 32], b"EXPORTER-migd-mending", None);
        let (attempt, is_dialling) = (AtomicU64::new(0), AtomicBool::new(false));
        Ok(Reconnect {
            secret: secret.map_err(io::Error::other)?,
            out,
            dial: OnceLock::new(),
            attempt,
            is_dialling,
        })
    }

    fn is_needed(&self) -> bool {
        let byte_stream = self.out.byte_stream();
        // A link that home has closed must not come back: the job may run elsewhere by now.
        !self.out.is_closed() && (byte_stream.is_broken() || byte_stream.silence() >= DIAL_AFTER)
    }

    /// Has a thread dial until the peer is heard again, if that is needed and this end's part.
    pub fn attend(self: &Arc<Self>) {
        if self.dial.get().is_none() || !self.is_needed() || self.is_dialling.swap(true, Ordering::SeqCst) {
            return;
        }
        let reconnect = Arc::clone(self);
        if let Err(error) = linux::threads::spawn("mend", move || reconnect.dial_on()) {
            tracing::warn!(%error, "no thread dials for a link that is cut");
            self.is_dialling.store(false, Ordering::SeqCst);
        }
    }

    fn dial_on(&self) {
        let byte_stream = self.out.byte_stream();
        while let Some(dial) = self.dial.get().filter(|_| self.is_needed()) {
            let begun = Instant::now();
            match dial().and_then(|connection| self.ask(connection)) {
                Ok(()) => break,
                // The node is up, and has neither the connection nor a daemon.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && byte_stream.is_reset() => {
                    byte_stream.end(ENDED);
                }
                Err(error) => tracing::trace!(%error, "a link is not mended yet"),
            }
            std::thread::sleep(DIAL_EVERY.saturating_sub(begun.elapsed()));
        }
        self.is_dialling.store(false, Ordering::SeqCst);
    }

    /// Home's part of an attempt. The old connection is read meanwhile, as it may come back by itself.
    fn ask(&self, mut connection: TcpStream) -> io::Result<()> {
        let (byte_stream, attempt) =
            (self.out.byte_stream(), self.attempt.fetch_add(1, Ordering::SeqCst) + 1);
        prepare(&connection)?;
        connection.write_all(&self.greeting(
            End::Home,
            attempt,
            Counts { written: 0, read: byte_stream.position() },
        ))?;
        let mut greeting = [0; GREETING];
        connection.read_exact(&mut greeting[..GONE.len()])?;
        if greeting.starts_with(GONE) {
            // The shepherd's last messages may still be on their way on a connection that is only silent.
            if byte_stream.is_broken() {
                byte_stream.end(ENDED);
            }
            return Err(io::ErrorKind::NotFound.into());
        }
        connection.read_exact(&mut greeting[GONE.len()..])?;
        let (answered, host) = self.hear(End::Host, &greeting)?;
        if answered != attempt {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the answer to another attempt"));
        }
        byte_stream.replace(connection, |_, _| Ok(Counts { written: host.read, read: host.written }))?;
        self.out.speak_now();
        Ok(())
    }

    /// The host's part of an attempt.
    pub fn answer(&self, mut connection: TcpStream) -> io::Result<()> {
        let mut greeting = [0; GREETING];
        prepare(&connection)?;
        connection.read_exact(&mut greeting)?;
        let (attempt, home) = self.hear(End::Home, &greeting)?;
        self.out.byte_stream().replace(connection, |mut connection, here| {
            if self.attempt.fetch_max(attempt, Ordering::SeqCst) >= attempt {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "an attempt that has been overtaken"));
            }
            // Home may have confirmed more since it spoke.
            let from = Counts { written: home.read.max(here.written), read: here.read };
            connection.write_all(&self.greeting(End::Host, attempt, from)).map(|()| from)
        })?;
        self.out.speak_now();
        Ok(())
    }

    fn hash(&self, end: End, said: &[u8]) -> blake3::Hash {
        blake3::Hasher::new_keyed(&self.secret).update(&[end as u8]).update(said).finalize()
    }

    fn greeting(&self, end: End, attempt: u64, counts: Counts) -> Vec<u8> {
        let numbers = [attempt, counts.written, counts.read].map(u64::to_le_bytes);
        let said = [MAGIC, numbers.as_flattened()].concat();
        [&said[..], self.hash(end, &said).as_bytes()].concat()
    }

    fn hear(&self, end: End, greeting: &[u8; GREETING]) -> io::Result<(u64, Counts)> {
        let (said, hash) = greeting.split_at(SAID);
        // This comparison takes constant time.
        if self.hash(end, said) != *hash {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "not the peer of this link"));
        }
        let number = |at: usize| u64::from_le_bytes(said[at..at + 8].try_into().expect("eight bytes"));
        Ok((number(4), Counts { written: number(12), read: number(20) }))
    }
}
