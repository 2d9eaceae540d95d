//! Checks whether another node's daemon can be reached, and belongs to the same cluster.

use cluster_key::preamble::{Preamble, PreambleKind};
use cluster_key::server_name;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// The time limit of each step.
const LIMIT: Duration = Duration::from_secs(2);

/// The reason why a node cannot be reached.
#[derive(Debug, thiserror::Error)]
pub enum Unreached {
    /// No daemon answers at the address.
    #[error("it cannot be reached: {0}")]
    Silent(#[source] io::Error),
    /// A daemon answers, but the TLS handshake fails.
    #[error("it answers, but is not of this cluster: {0}")]
    Stranger(#[source] io::Error),
}

impl Unreached {
    /// Advice on what to do about it.
    pub fn next(&self) -> &'static str {
        match self {
            Unreached::Silent(_) => "is migd running there, and does a firewall let TCP through to its port?",
            Unreached::Stranger(_) => {
                "`mosctl cluster leave` on one of the two, then `mosctl cluster token` on the other"
            }
        }
    }
}

/// Makes a TLS handshake with the daemon at `address`, in which both sides show their certificates. Nothing
/// else is sent.
///
/// # Errors
/// See [`Unreached`].
pub fn dial(address: SocketAddr, tls: Arc<rustls::ClientConfig>) -> Result<(), Unreached> {
    let mut stream = TcpStream::connect_timeout(&address, LIMIT).map_err(Unreached::Silent)?;
    let set = stream.set_read_timeout(Some(LIMIT)).and_then(|()| stream.set_write_timeout(Some(LIMIT)));
    let preamble = Preamble { kind: PreambleKind::Peer, token: [0; 16] };
    set.and_then(|()| stream.write_all(&preamble.to_bytes())).map_err(Unreached::Silent)?;
    let connection = rustls::ClientConnection::new(tls, server_name()).map_err(io::Error::other);
    let mut stream = rustls::StreamOwned::new(connection.map_err(Unreached::Stranger)?, stream);
    stream.flush().map_err(Unreached::Stranger)?;
    // A member waits for a message from us. A daemon that refuses our certificate says so at once.
    match stream.read(&mut [0]) {
        Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => Ok(()),
        Err(error) => Err(Unreached::Stranger(error)),
        Ok(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_key::{self, ClusterKey};
    use std::net::TcpListener;

    /// The daemon's side of one handshake. It holds the connection until the other end closes it.
    fn member(key: &ClusterKey) -> SocketAddr {
        let config = key.server_config().expect("config");
        let listener = TcpListener::bind("127.0.0.1:0").expect("listens");
        let address = listener.local_addr().expect("an address");
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().expect("accepts");
            stream.read_exact(&mut [0; cluster_key::preamble::PREAMBLE_LEN]).expect("a preamble");
            let connection = rustls::ServerConnection::new(config).expect("server");
            let _ = rustls::StreamOwned::new(connection, stream).read(&mut [0]);
        });
        address
    }

    #[test]
    fn members_strangers_and_silence_are_told_apart() {
        let folder = tempfile::tempdir().expect("a folder");
        let key = |name: &str| {
            let path = folder.path().join(name);
            cluster_key::create(&path).expect("created");
            ClusterKey::load(&path).expect("loads")
        };
        let (ours, theirs) = (key("ours"), key("theirs"));
        let dial = |address| dial(address, ours.client_config().expect("config"));
        dial(member(&ours)).expect("a member");
        std::assert_matches!(dial(member(&theirs)), Err(Unreached::Stranger(_)));
        let nobody = "127.0.0.1:0".parse().expect("an address at which nobody can listen");
        std::assert_matches!(dial(nobody), Err(Unreached::Silent(_)));
    }
}
