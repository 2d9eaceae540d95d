//! The connection between a home shepherd and a host shepherd: frames on channels over mutual TLS.
//!
//! ```text
//! 0..4   b"mgL1"
//! 4      channel
//! 5..8   0
//! 8..12  length of the body, little-endian, at most MAX_FRAME
//! 12..16 CRC32C of the body
//! ```
//!
//! A guest waits for nearly every frame, and waking a thread takes longer than the frame itself. So the sender
//! writes a frame to the socket (`link/outgoing.rs`), and the thread that reads the socket hands each frame to the
//! [`LinkSink`] (`link/readers.rs`). Frames arrive in the order in which they were sent. Both sides send a frame twice a
//! second, and a peer that is silent for longer than the link's patience is lost. Until then, a cut loses no frame
//! (`link/byte_stream.rs`).

mod byte_stream;
mod image;
mod incoming;
mod outgoing;
mod readers;
mod reconnect;
mod tcp_timeouts;
#[cfg(test)]
pub(crate) mod tests;

pub use byte_stream::RESET_LIMIT;
pub use image::{Credits, IMAGE_FRAME, ImageQueue, ImageReader, ImageWriter, Pulse, tell_placed};
pub use reconnect::{DIAL_EVERY, Dial, GONE, is_reconnect};
pub use tcp_timeouts::endure;

use crate::session::VERSION;
use byte_stream::{ByteStream, Counts};
use incoming::Incoming;
use outgoing::Outgoing;
use parking_lot::Mutex;
use readers::Readers;
use reconnect::Reconnect;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

/// Largest body of a frame, bytes.
pub const MAX_FRAME: usize = 2 << 20;

/// How long the handshake may take: the other side may have to start its shepherd first, on a busy machine.
pub const HANDSHAKE_LIMIT: Duration = Duration::from_secs(30);

/// The reason for the loss of a link whose peer is gone.
const ENDED: &str = "the shepherd on the other side has ended";

const MAGIC: &[u8; 4] = b"mgL1";

const HEADER: usize = 16;

/// The subject of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// Messages of `session`.
    Control,
    /// Requests and replies of the home view.
    Home,
    /// Bytes of an image stream.
    Image,
    /// The number of image bytes that were taken (u32): the sender may send as many more.
    Credit,
    /// Shows that the sender is alive. The frame has the number of bytes that the sender has read of the link (u64).
    Alive,
    /// A round of a move's pages has been placed. The frame has the number of the move (u64) and that of the
    /// round (u32).
    Placed,
    /// Packets between the pumps of mirrored sockets.
    Sockets,
}

impl Channel {
    fn from_byte(byte: u8) -> Option<Channel> {
        use Channel::{Alive, Control, Credit, Home, Image, Placed, Sockets};
        [Control, Home, Image, Credit, Alive, Placed, Sockets]
            .into_iter()
            .find(|channel| *channel as u8 == byte)
    }
}

/// Work that the thread which has read a frame does itself. It may take long, as another thread reads on meanwhile.
pub type InlineWork = Box<dyn FnOnce()>;

/// The receiver of what arrives on a link. Called from the threads that read the link, in order.
pub trait LinkSink: Send {
    /// Takes a frame. May block for a short time only, as everything behind the frame waits.
    fn frame(&mut self, channel: Channel, body: Vec<u8>);
    /// Takes a frame like [`LinkSink::frame`]. If `may_leave` says so, work that would go to another thread can be
    /// returned instead.
    fn frame_or_work(
        &mut self,
        channel: Channel,
        body: Vec<u8>,
        _may_leave: &dyn Fn() -> bool,
    ) -> Option<InlineWork> {
        self.frame(channel, body);
        None
    }
    /// The link is gone; nothing comes after this.
    fn lost(&mut self, why: String);
}

/// The sending side of a link; clones send on the same link. The link is closed with the last one.
#[derive(Clone)]
pub struct Link(Option<Arc<End>>);

struct End {
    out: Arc<Outgoing>,
    reconnect: Arc<Reconnect>,
}

impl Drop for End {
    fn drop(&mut self) {
        self.out.close();
    }
}

impl Link {
    /// A link that has ended with the process that had it.
    pub fn gone() -> Link {
        Link(None)
    }

    fn end(&self) -> io::Result<&End> {
        self.0.as_deref().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Sends one frame; waits while too many wait to be sent.
    pub fn send(&self, channel: Channel, body: Vec<u8>) -> io::Result<()> {
        if body.len() > MAX_FRAME {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "frame over the limit"));
        }
        self.end()?.out.send(channel, body)
    }

    /// Sends a frame like [`Link::send`]. A small one is held back for a millisecond at most, to go with the next ones.
    pub fn send_soon(&self, channel: Channel, body: Vec<u8>) -> io::Result<()> {
        match self.end()?.out.hold(channel, &body) {
            true => Ok(()),
            false => self.send(channel, body),
        }
    }

    /// Ends the link after everything that waits has been sent. Nothing that still arrives is heard. The sink
    /// gets `lost`.
    pub fn close(&self) {
        self.0.iter().for_each(|end| end.out.close());
    }

    /// The number of bytes that were sent, and have not reached the peer's node.
    pub fn under_way(&self) -> usize {
        self.end().map_or(0, |end| end.out.under_way())
    }

    /// Sets after how much silence the peer is lost.
    pub fn set_patience(&self, patience: Duration) {
        self.0.iter().for_each(|end| end.out.byte_stream().set_patience(patience));
    }

    /// For how long the peer has been waited for in vain.
    pub fn silence(&self) -> Duration {
        self.end().map_or(Duration::MAX, |end| end.out.byte_stream().silence())
    }

    /// Has this end make a new connection whenever the peer is silent.
    pub fn redial_by(&self, dial: Dial) {
        if let Some(end) = &self.0 {
            let _ = end.reconnect.dial.set(dial);
        }
    }

    /// Goes on with a new connection that the peer has made, if the peer proves to be that of this link.
    pub fn resume(&self, connection: TcpStream) -> io::Result<()> {
        self.end()?.reconnect.answer(connection)
    }

    /// Waits until a link that was closed here is closed by the peer too, which the peer does when it has
    /// read everything. Returns whether it was. Ending this process earlier would take from the peer what it has not
    /// read (a socket closed with data unread sends a reset, RFC 1122, 4.2.2.13).
    pub fn await_end(&self, limit: Duration) -> bool {
        self.0.as_ref().is_none_or(|end| end.out.await_end(limit))
    }

    /// Makes a link as the TLS client. Returns when the peer has proved to be of the cluster.
    pub fn connect(
        stream: TcpStream,
        config: Arc<rustls::ClientConfig>,
        name: rustls::pki_types::ServerName<'static>,
        patience: Duration,
        sink: Box<dyn LinkSink>,
    ) -> io::Result<Link> {
        let mut config = Arc::unwrap_or_clone(config);
        config.alpn_protocols = vec![protocol()];
        let tls = rustls::ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        start(stream, tls.into(), patience, sink)
    }

    /// Makes a link as the TLS server.
    pub fn accept(
        stream: TcpStream,
        config: Arc<rustls::ServerConfig>,
        patience: Duration,
        sink: Box<dyn LinkSink>,
    ) -> io::Result<Link> {
        let mut config = Arc::unwrap_or_clone(config);
        config.alpn_protocols = vec![protocol()];
        let tls = rustls::ServerConnection::new(Arc::new(config)).map_err(io::Error::other)?;
        start(stream, tls.into(), patience, sink)
    }
}

/// The name of [`crate::session::VERSION`] in the handshake (RFC 7301), which fails if the peer has another one.
fn protocol() -> Vec<u8> {
    format!("migd-session/{VERSION}").into_bytes()
}

/// A connection during the handshake, whose bytes count like all later ones.
struct Counted<'a>(&'a TcpStream, Counts);

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|&count| self.1.read += count as u64)
    }
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|&count| self.1.written += count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn start(
    stream: TcpStream,
    mut tls: rustls::Connection,
    patience: Duration,
    sink: Box<dyn LinkSink>,
) -> io::Result<Link> {
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    endure(stream.as_fd());
    stream.set_read_timeout(Some(HANDSHAKE_LIMIT))?;
    stream.set_write_timeout(Some(HANDSHAKE_LIMIT))?;
    let mut counted = Counted(&stream, Counts::default());
    while tls.is_handshaking() {
        tls.complete_io(&mut counted)?;
    }
    let so_far = counted.1;
    tls.set_buffer_limit(None);
    let tls = Arc::new(Mutex::new(tls));
    let out = Outgoing::new(ByteStream::new(stream, so_far, patience)?, Arc::clone(&tls));
    let reconnect = Reconnect::new(&tls.lock(), Arc::clone(&out));
    let reconnect = Arc::new(reconnect?);
    let incoming = Incoming::new(Arc::clone(&out), tls, Arc::clone(&reconnect));
    let writer = Arc::clone(&out);
    linux::threads::spawn("link-out", move || writer.run())?;
    let link = Link(Some(Arc::new(End { out: Arc::clone(&out), reconnect })));
    Readers::start(incoming, sink, out)?;
    Ok(link)
}

fn parse_header(header: &[u8; HEADER]) -> io::Result<(Channel, usize, u32)> {
    let bad = |what: &'static str| io::Error::new(io::ErrorKind::InvalidData, what);
    if &header[..4] != MAGIC || header[5..8] != [0; 3] {
        return Err(bad("not a frame"));
    }
    let channel = Channel::from_byte(header[4]).ok_or(bad("a frame of an unknown channel"))?;
    let word = |at: usize| u32::from_le_bytes(header[at..at + 4].try_into().expect("four bytes"));
    let length = word(8) as usize;
    if length > MAX_FRAME {
        return Err(bad("a frame over the limit"));
    }
    Ok((channel, length, word(12)))
}

fn header_of(channel: Channel, body: &[u8]) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[..4].copy_from_slice(MAGIC);
    header[4] = channel as u8;
    header[8..12].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[12..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    header
}
