//! The first bytes on every TCP connection to a daemon.

/// The first bytes on every TCP connection to a daemon, before TLS. They name the service that the caller wants, and
/// give it no rights: a new node has to show a join token afterwards, and every other service demands mutual TLS. The
/// token of a session only picks the shepherd that was announced over an authenticated connection.
///
/// ```text
/// 0..6   b"migd/1"
/// 6      kind: 0 peer (daemon to daemon), 1 session (shepherd to shepherd), 2 page stream (of a session),
///        3 a session that does not come, 4 join (a new node), 5 the batch queue,
///        6 a job that changes its home
/// 7      0
/// 8..24  the session's token (16 random bytes); from a peer, the time on its clock
///        (Unix time, ms, little-endian) and zeros
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preamble {
    /// The service that is wanted.
    pub kind: PreambleKind,
    /// The token of the announced session; from a peer, the time on its clock.
    pub token: [u8; 16],
}

/// The services of a daemon's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreambleKind {
    /// Questions from daemon to daemon.
    Peer = 0,
    /// A session from shepherd to shepherd.
    Session = 1,
    /// A further connection of a session, for the contents of pages.
    PageStream = 2,
    /// The message that an announced session will not come.
    Withdrawn = 3,
    /// A new node asks for the cluster key: see [`crate::join`].
    Join = 4,
    /// A connection of the batch queue.
    Queue = 5,
    /// A connection of a job that gets this node as its home.
    Adoption = 6,
    /// A user of another node looks at the traffic of jobs.
    Traffic = 7,
}

/// Length of a [`Preamble`], bytes.
pub const PREAMBLE_LEN: usize = 24;

impl Preamble {
    /// The preamble as bytes.
    pub fn to_bytes(self) -> [u8; PREAMBLE_LEN] {
        let mut out = [0; PREAMBLE_LEN];
        out[..6].copy_from_slice(b"migd/1");
        out[6] = self.kind as u8;
        out[8..].copy_from_slice(&self.token);
        out
    }

    /// Reads a preamble; `None` if the bytes are not one.
    pub fn from_bytes(bytes: &[u8; PREAMBLE_LEN]) -> Option<Preamble> {
        if &bytes[..6] != b"migd/1" || bytes[7] != 0 {
            return None;
        }
        let kind = match bytes[6] {
            0 => PreambleKind::Peer,
            1 => PreambleKind::Session,
            2 => PreambleKind::PageStream,
            3 => PreambleKind::Withdrawn,
            4 => PreambleKind::Join,
            5 => PreambleKind::Queue,
            6 => PreambleKind::Adoption,
            7 => PreambleKind::Traffic,
            _ => return None,
        };
        let mut token = [0; 16];
        token.copy_from_slice(&bytes[8..]);
        Some(Preamble { kind, token })
    }
}
