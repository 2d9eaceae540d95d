//! Troubles between nodes, as far as this one notices them: another cluster key, another version of the protocol, a
//! wrong clock. `mosctl doctor` and `mosctl status` show them, and the log has each once.

use crate::node::unix_ms;
use api::{ApiError, DoctorCheck, ErrorKind, error};
use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime};

/// How long a trouble is remembered after its last sign. A node with another key or version dials every few seconds, so
/// a silent one has gone.
const LASTS: Duration = Duration::from_mins(1);
/// The most troubles that are remembered.
const MAX: usize = 64;
/// The difference between two clocks that is tolerated: a busy node needs time to answer.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);

/// The kind of trouble with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// The peer holds another cluster key.
    Key,
    /// The peer speaks another version of the daemons' protocol.
    Version,
    /// The peer's clock differs from ours.
    Clock,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Key => "cluster key of others",
            Kind::Version => "version of others",
            Kind::Clock => "clocks",
        }
    }

    fn next(self) -> &'static str {
        match self {
            Kind::Key => {
                "if it belongs to this cluster: `mosctl cluster leave` there, then `mosctl cluster token` here"
            }
            Kind::Version => {
                "install the same version of migd on all nodes, one after another. Jobs run on meanwhile, but none moves between two versions"
            }
            Kind::Clock => {
                "set both clocks by a time server (`timedatectl set-ntp true`): programs that move see the difference"
            }
        }
    }
}

#[derive(Debug)]
struct Trouble {
    what: String,
    at: Instant,
}

/// The troubles with other nodes, by kind and address.
#[derive(Debug, Default)]
pub struct Troubles(Mutex<BTreeMap<(Kind, IpAddr), Trouble>>);

impl Troubles {
    /// Records a trouble with the node at this address.
    pub fn note(&self, kind: Kind, peer: IpAddr, what: String) {
        let mut all = self.0.lock();
        all.retain(|(kind, _), trouble| *kind == Kind::Clock || trouble.at.elapsed() < LASTS);
        let is_new = !all.contains_key(&(kind, peer));
        if is_new && all.len() >= MAX {
            return;
        }
        if is_new {
            tracing::warn!(%peer, what, next = kind.next(), "trouble with another node");
        }
        all.insert((kind, peer), Trouble { what, at: Instant::now() });
    }

    /// Forgets a trouble that is over.
    pub fn solved(&self, kind: Kind, peer: IpAddr) {
        if self.0.lock().remove(&(kind, peer)).is_some() {
            tracing::info!(%peer, what = kind.name(), "right again");
        }
    }

    /// The refusal of any request for a node, by name or address, that has another version. Its trouble begins with its name.
    pub fn other_version(&self, node: &str) -> Option<ApiError> {
        let all = self.0.lock();
        let (_, trouble) = all.iter().find(|((kind, peer), trouble)| {
            let is_meant = trouble.what.split(' ').next() == Some(node) || peer.to_string() == node;
            *kind == Kind::Version && is_meant && trouble.at.elapsed() < LASTS
        })?;
        let what = format!("node {node} has another version of migd");
        Some(error(ErrorKind::Refused, what, &trouble.what, Kind::Version.next()))
    }

    /// Takes in a failed handshake between daemons, on either side. `false`: the error is no sign of another key or a
    /// wrong clock.
    pub fn handshake_failed(&self, peer: IpAddr, error: &io::Error) -> bool {
        let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
            return false;
        };
        let (kind, what) = match tls {
            rustls::Error::InvalidCertificate(
                CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
                | CertificateError::Expired
                | CertificateError::ExpiredContext { .. },
            ) => (Kind::Clock, "its certificate is not valid at this time: a clock is off by years"),
            rustls::Error::InvalidCertificate(_) => (Kind::Key, "it has another cluster key"),
            rustls::Error::AlertReceived(
                AlertDescription::UnknownCA
                | AlertDescription::DecryptError
                | AlertDescription::BadCertificate
                | AlertDescription::CertificateUnknown,
            ) => (Kind::Key, "it refuses our cluster key: it has another one"),
            _ => return false,
        };
        self.note(kind, peer, what.into());
        true
    }

    /// Takes in what a peer's clock shows.
    pub fn heard_clock(&self, peer: IpAddr, clock: &Clock) {
        match clock.difference() {
            Some(difference) => self.note(Kind::Clock, peer, difference),
            None => self.solved(Kind::Clock, peer),
        }
    }

    /// The troubles as checks of `mosctl doctor`, one for each. `name_of`: the name of the member at an address.
    pub fn checks(&self, name_of: impl Fn(IpAddr) -> Option<String>) -> Vec<DoctorCheck> {
        let all = self.0.lock();
        let current = all.iter().filter(|((kind, peer), trouble)| match kind {
            // A peer tells its clock once a connection, so this trouble holds as long as the node is there.
            Kind::Clock => trouble.at.elapsed() < LASTS || name_of(*peer).is_some(),
            _ => trouble.at.elapsed() < LASTS,
        });
        let told = current.map(|((kind, peer), trouble)| {
            let node = name_of(*peer).map_or(peer.to_string(), |name| format!("{name} ({peer})"));
            setup::doctor::check(kind.name(), "degraded", format!("{node}: {}", trouble.what), kind.next())
        });
        told.collect()
    }
}

/// The time on a peer's clock when it dialled, and the time on ours when we heard that.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    theirs_ms: u64,
    ours_ms: u64,
}

impl Clock {
    /// The time on our clock, in the place that a peer's preamble has for the token of a session.
    pub fn told() -> [u8; 16] {
        let mut token = [0; 16];
        token[..8].copy_from_slice(&unix_ms().to_le_bytes());
        token
    }

    /// Reads the time on a peer's clock; `None`: the peer tells none.
    pub fn heard(token: &[u8; 16]) -> Option<Clock> {
        let theirs_ms = token[..8].try_into().map_or(0, u64::from_le_bytes);
        (theirs_ms > 0).then(|| Clock { theirs_ms, ours_ms: unix_ms() })
    }

    /// The difference in words, if it matters.
    fn difference(&self) -> Option<String> {
        let off = Duration::from_millis(self.theirs_ms.abs_diff(self.ours_ms));
        let way = if self.theirs_ms > self.ours_ms { "ahead of" } else { "behind" };
        (off > CLOCK_TOLERANCE).then(|| format!("its clock is {} s {way} ours", off.as_secs()))
    }
}

/// Ends when this node's clock was set: peers that have been told the time have to be told again.
pub async fn clock_was_set() {
    const LOOK_EVERY: Duration = Duration::from_secs(10);
    const STEP: Duration = Duration::from_secs(1);
    let (wall, steady) = (SystemTime::now(), Instant::now());
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        // The step of the clock is what is left when the time that has passed is taken away.
        let passed = steady.elapsed();
        let off = match wall.elapsed() {
            Ok(shown) => shown.abs_diff(passed),
            Err(back) => back.duration() + passed,
        };
        if off > STEP {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[test]
    fn clocks_that_differ_are_told_until_they_agree() {
        let troubles = Troubles::default();
        let clock = |theirs_ms| Clock { theirs_ms, ours_ms: 10_000_000 };
        let found =
            |troubles: &Troubles| troubles.checks(|_| Some("node2".into())).pop().map(|check| check.found);
        troubles.heard_clock(PEER, &clock(10_000_900));
        assert_eq!(found(&troubles), None);
        troubles.heard_clock(PEER, &clock(13_600_000));
        assert_eq!(found(&troubles).as_deref(), Some("node2 (127.0.0.1): its clock is 3600 s ahead of ours"));
        troubles.heard_clock(PEER, &clock(9_000_000));
        assert!(found(&troubles).is_some_and(|found| found.contains("1000 s behind ours")));
        troubles.heard_clock(PEER, &Clock::heard(&Clock::told()).expect("ours"));
        assert_eq!(found(&troubles), None);
        assert!(Clock::heard(&[0; 16]).is_none(), "a peer may tell none");
    }

    #[test]
    fn another_key_is_told_from_other_failures() {
        let troubles = Troubles::default();
        let failed = |error| troubles.handshake_failed(PEER, &io::Error::other(error));
        assert!(!failed(rustls::Error::HandshakeNotComplete));
        assert!(!troubles.handshake_failed(PEER, &io::ErrorKind::TimedOut.into()));
        assert!(failed(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)));
        assert!(failed(rustls::Error::AlertReceived(AlertDescription::UnknownCA)));
        let checks = troubles.checks(|_| None);
        assert_eq!(checks.len(), 1);
        assert!(checks[0].found.contains("cluster key") && !checks[0].next.is_empty(), "{checks:?}");
    }

    #[test]
    fn strangers_cannot_fill_the_memory() {
        let troubles = Troubles::default();
        for last in 0..1000_u32 {
            troubles.note(Kind::Key, IpAddr::V4(last.into()), "another key".into());
        }
        assert_eq!(troubles.checks(|_| None).len(), MAX);
    }
}
