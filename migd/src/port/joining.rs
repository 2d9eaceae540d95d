//! Hands the cluster key to a new node that shows a token. [`cluster_key::join`] describes the exchange.

use crate::Daemon;
use cluster_key::join::Welcome;
use cluster_key::token::{HALF_LEN, Tokens};
use std::io;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

/// Serves one connection whose preamble asks to join. The caller limits its time.
pub async fn serve(daemon: &Daemon, welcome: &Welcome, mut stream: TcpStream) -> io::Result<()> {
    let from = stream.peer_addr()?.ip();
    stream.write_all(&welcome.greeting).await?;
    let mut stream = TlsAcceptor::from(Arc::clone(&welcome.tls)).accept(stream).await?;
    let mut secret = [0; HALF_LEN];
    stream.read_exact(&mut secret).await?;
    let tokens = Tokens::of(&daemon.config.state_dir);
    let verdict = tokio::task::spawn_blocking(move || tokens.spend(&secret, SystemTime::now())).await??;
    match verdict {
        Ok(()) => tracing::info!(%from, "a new node gets the cluster key for its token"),
        Err(refusal) => tracing::warn!(%from, %refusal, "a new node is refused"),
    }
    stream.write_all(&welcome.answer(verdict)).await?;
    stream.shutdown().await
}
