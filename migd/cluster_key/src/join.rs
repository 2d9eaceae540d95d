//! How a new node gets the cluster key for a [`Token`].
//!
//! ```mermaid
//! sequenceDiagram
//!     new node->>member: preamble of kind Join
//!     member->>new node: the cluster's certificate, in the clear
//!     Note over new node: its hash must be the token's fingerprint
//!     new node->>member: TLS 1.3, with that certificate as the only authority
//!     new node->>member: the token's secret
//!     member->>new node: 0 and the key file, or the number of a refusal
//! ```
//!
//! The certificate is no secret, but only a holder of the key completes the handshake. So a stranger never hears the
//! token's secret. Each message of the member has its length in front, as two bytes, little-endian.

use crate::preamble::{Preamble, PreambleKind};
use crate::token::{Half, Refusal, Token, hash};
use crate::{ClusterKey, KeyError, provider, server_name};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Duration;

/// The time limit of each read and write of the new node.
const LIMIT: Duration = Duration::from_secs(10);
/// The first byte of an answer that has the key.
const GRANTED: u8 = 0;

/// The reason why a new node has not got the key.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// The connection ended or fell silent before any certificate came. The token is not spent.
    #[error("the program at that address does not answer as a member would ({0})")]
    NoMember(#[source] io::Error),
    /// The certificate is not the one that the token names. The token is not spent.
    #[error("the node at that address is not of the token's cluster, or the token is mistyped")]
    OtherCluster,
    /// The handshake or the exchange in it failed. The token may be spent.
    #[error("the exchange with the member failed: {0}")]
    Exchange(#[source] io::Error),
    /// The member has refused the token.
    #[error(transparent)]
    Refused(Refusal),
}

/// The member's side of the exchange, without any I/O.
pub struct Welcome {
    /// The TLS settings: the new node has no certificate yet.
    pub tls: Arc<rustls::ServerConfig>,
    /// The first message: the cluster's certificate.
    pub greeting: Vec<u8>,
    granted: Vec<u8>,
}

impl Welcome {
    /// The last message, for a token that was accepted or refused.
    pub fn answer(&self, verdict: Result<(), Refusal>) -> Vec<u8> {
        verdict.map_or_else(|refusal| vec![1, 0, refusal as u8], |()| self.granted.clone())
    }
}

impl ClusterKey {
    /// The half of a token that names this cluster.
    pub fn fingerprint(&self) -> Half {
        hash(&self.root)
    }

    /// The state that a member needs to let new nodes in.
    pub fn welcome(&self) -> Result<Welcome, KeyError> {
        let mut tls = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![self.leaf.clone()], self.own_key())?;
        tls.send_tls13_tickets = 0;
        let granted = message(&[&[GRANTED], self.text.as_bytes()].concat());
        Ok(Welcome { tls: Arc::new(tls), greeting: message(&self.root), granted })
    }
}

fn message(body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).expect("MAX_KEY_FILE fits two bytes");
    [&length.to_le_bytes(), body].concat()
}

fn read_message(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    from.read_exact(&mut length)?;
    let mut body = vec![0; usize::from(u16::from_le_bytes(length))];
    from.read_exact(&mut body)?;
    Ok(body)
}

/// Asks the member at the other end of `stream` for the key. Returns the text of the key file.
pub fn fetch(mut stream: TcpStream, token: &Token) -> Result<String, JoinError> {
    let root = greet(&mut stream).map_err(JoinError::NoMember)?;
    if hash(&root) != token.fingerprint {
        return Err(JoinError::OtherCluster);
    }
    let answer = ask(stream, root.into(), &token.secret).map_err(JoinError::Exchange)?;
    let senseless = || JoinError::Exchange(io::Error::other("its answer makes no sense"));
    match answer.split_first().ok_or_else(senseless)? {
        (&GRANTED, text) => String::from_utf8(text.to_vec()).map_err(|_| senseless()),
        (&number, _) => {
            let all = [Refusal::Unknown, Refusal::Used, Refusal::Expired];
            Err(all.into_iter().find(|one| *one as u8 == number).map_or_else(senseless, JoinError::Refused))
        }
    }
}

fn greet(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    stream.set_read_timeout(Some(LIMIT))?;
    stream.set_write_timeout(Some(LIMIT))?;
    stream.write_all(&Preamble { kind: PreambleKind::Join, token: [0; 16] }.to_bytes())?;
    read_message(stream)
}

fn ask(stream: TcpStream, root: CertificateDer<'static>, secret: &Half) -> io::Result<Vec<u8>> {
    let mut roots = RootCertStore::empty();
    roots.add(root).map_err(io::Error::other)?;
    let config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connection =
        rustls::ClientConnection::new(Arc::new(config), server_name()).map_err(io::Error::other)?;
    let mut stream = rustls::StreamOwned::new(connection, stream);
    stream.write_all(secret)?;
    stream.flush()?;
    read_message(&mut stream)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preamble::PREAMBLE_LEN;
    use crate::token::HALF_LEN;
    use std::net::TcpListener;

    /// Joins at a mock that greets as `greets` and makes the handshake as `shakes`. Returns the result, and the secret
    /// if the mock has heard it.
    fn join(
        token: &Token,
        greets: &ClusterKey,
        shakes: &ClusterKey,
    ) -> (Result<String, JoinError>, Option<Half>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let stream = TcpStream::connect(listener.local_addr().expect("an address")).expect("connects");
        let (greeting, welcome) = (greets.welcome().expect("made").greeting, shakes.welcome().expect("made"));
        let member = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("accepts");
            stream.read_exact(&mut [0; PREAMBLE_LEN]).expect("a preamble");
            stream.write_all(&greeting).expect("written");
            let connection = rustls::ServerConnection::new(Arc::clone(&welcome.tls)).expect("a server");
            let (mut stream, mut secret) = (rustls::StreamOwned::new(connection, stream), [0; HALF_LEN]);
            stream.read_exact(&mut secret).ok()?;
            stream.write_all(&welcome.answer(Ok(()))).expect("written");
            Some(secret)
        });
        (fetch(stream, token), member.join().expect("no panic"))
    }

    #[test]
    fn only_a_holder_of_the_key_hears_the_secret() {
        let folder = tempfile::tempdir().expect("a folder");
        let [ours, theirs] = ["ours", "theirs"].map(|name| {
            crate::create(&folder.path().join(name)).expect("created");
            ClusterKey::load(&folder.path().join(name)).expect("loads")
        });
        let token = Token { fingerprint: ours.fingerprint(), secret: [9; HALF_LEN] };
        let (key, heard) = join(&token, &ours, &ours);
        assert_eq!((key.expect("the key"), heard), (ours.text.clone(), Some(token.secret)));
        std::assert_matches!(join(&token, &theirs, &theirs), (Err(JoinError::OtherCluster), None));
        // Anybody can have the certificate: members hand it out.
        std::assert_matches!(join(&token, &ours, &theirs), (Err(JoinError::Exchange(_)), None));
    }
}
