//! The web page of the cluster and the metrics for Prometheus, over HTTP/1.1.
//!
//! | path | answers |
//! |---|---|
//! | `GET /` | the page: the files of the folder `page`, which are compiled in as they are |
//! | `GET /api/stream` | server-sent events: `hello`, `history`, and `cluster`, `queue` and `network` again and again |
//! | `POST /api/login`, `/api/logout` | a token for the code of a link; the end of that token |
//! | `POST /api/request` | a request of the daemon's API, for the user of the token |
//! | `POST /api/queue` | cancels, holds or releases a job of the batch queue, for that user |
//! | `GET /metrics` | Prometheus' text format |
//!
//! This crate knows the daemon only as a [`Backend`]. [`access`] says who may do what.

#![forbid(unsafe_code)]

mod access;
mod history;
pub mod metrics;
mod network;
mod queue;
mod routes;
pub mod slots;

pub use access::{LIFETIMES, Lifetimes, User};
use api::cluster::Cluster;
use api::{NodeInfo, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// The most connections. The page must not take the daemon's descriptors.
const MAX_CONNECTIONS: usize = 128;
/// How long a handshake, the head of a request, and the pause before the next request may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// The least length of the token for metrics, bytes.
const MIN_TOKEN: usize = 16;

/// A result that is awaited. The server is not generic over its backend, so that it is compiled here, for size.
pub type Later<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// See [`Backend::ask_queue`].
pub type QueueAnswer<'a> = Later<'a, Result<queue_api::Response, String>>;

/// The source of what the page shows, and the executor of what its user asks for.
pub trait Backend: Send + Sync + 'static {
    /// The whole cluster, as this user may see it; `None`: a visitor who has not logged in.
    fn cluster(&self, uid: Option<u32>) -> Later<'_, Arc<Cluster>>;
    /// Answers a request with the rights of this user.
    fn act(&self, uid: u32, request: Request) -> Later<'_, Response>;
    /// Waits until something happens that should be shown at once.
    fn changed(&self) -> Later<'_, ()>;
    /// The nodes as they are known, without asking any.
    fn nodes(&self) -> Vec<NodeInfo>;
    /// This node's figures for the metrics.
    fn figures(&self) -> metrics::Figures;
    /// Whether the cluster has used its batch queue. Until then nothing is asked of that.
    fn has_queue(&self) -> bool {
        false
    }
    /// Asks the queue's server with the rights of this user, or of a visitor. A list comes as one answer. The error says why
    /// there is none. The caller limits the time.
    fn ask_queue(&self, _user: Option<&User>, _request: queue_api::Request) -> QueueAnswer<'_> {
        Box::pin(async { Err("there is no queue".into()) })
    }
    /// The flows that this user may see: of the jobs of all homes, or of this one.
    fn traffic(&self, _uid: u32, _of_cluster: bool) -> Later<'_, api::traffic::Traffic> {
        Box::pin(async { Default::default() })
    }
    /// Each service with the requests that this node's proxy has taken for it, and with those that wait.
    fn requests(&self) -> Later<'_, std::collections::BTreeMap<String, (u64, u64)>> {
        Box::pin(async { Default::default() })
    }
}

/// Where and how to serve.
#[derive(Debug, Clone)]
pub struct Options {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The PEM files of the certificate chain and its key. Only a loopback address may go without.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The file with the token that Prometheus must show.
    pub metrics_token: Option<PathBuf>,
    /// Usually [`LIFETIMES`].
    pub lifetimes: Lifetimes,
}

/// The reason why the page is not served.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The address cannot be listened on.
    #[error("the web page cannot be served on {0}: {1}; name another address as `web` in the settings")]
    Listen(SocketAddr, std::io::Error),
    /// The address is not a loopback address, and there is no certificate.
    #[error("the web page is not served on {0}: that needs TLS; set `web_cert` and `web_key`")]
    NoTls(SocketAddr),
    /// A file that a setting names cannot be used.
    #[error(
        "the web page is not served: {path} cannot be used: {why}; correct it, or `{setting}` in the settings"
    )]
    File {
        /// The setting.
        setting: &'static str,
        /// The file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
}

fn unusable(setting: &'static str, path: &Path, why: impl ToString) -> ServeError {
    ServeError::File { setting, path: path.into(), why: why.to_string() }
}

/// A page that is being served.
#[derive(Debug)]
pub struct Site {
    address: SocketAddr,
    access: Arc<access::Access>,
}

impl Site {
    /// The address on which the page is served.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Makes a link that logs `user` in, once. `known_as`: this machine's address, if the page listens on all.
    pub fn link(&self, user: User, known_as: IpAddr) -> String {
        let ip = if self.address.ip().is_unspecified() { known_as } else { self.address.ip() };
        // A browser does not send the part after `#`, so the code gets into no log.
        format!(
            "{}://{}/#login={}",
            self.access.scheme(),
            SocketAddr::new(ip, self.address.port()),
            self.access.invite(user)
        )
    }
}

/// Begins to serve the page, for as long as the runtime lives.
///
/// # Errors
/// The address, or a file of the options, cannot be used.
pub async fn serve(backend: Box<dyn Backend>, options: Options) -> Result<Site, ServeError> {
    let is_local = options.listen.ip().is_loopback();
    let tls = options.tls.as_ref().map(|(chain, key)| acceptor(chain, key)).transpose()?;
    if tls.is_none() && !is_local {
        return Err(ServeError::NoTls(options.listen));
    }
    let metrics_token = options.metrics_token.as_deref().map(read_token).transpose()?;
    let cannot_listen = |error| ServeError::Listen(options.listen, error);
    let listener = TcpListener::bind(options.listen).await.map_err(cannot_listen)?;
    let address = listener.local_addr().map_err(cannot_listen)?;
    let access =
        Arc::new(access::Access::new(is_local, tls.is_some(), metrics_token.as_deref(), options.lifetimes));
    let shared = Arc::new(routes::Shared {
        backend,
        access: Arc::clone(&access),
        history: Default::default(),
        queue: Default::default(),
    });
    let sampled = Arc::clone(&shared);
    tokio::spawn(async move { history::run(&sampled.history, || sampled.backend.nodes()).await });
    tokio::spawn(accept(listener, tls, routes::router(shared)));
    Ok(Site { address, access })
}

fn read(setting: &'static str, path: &Path) -> Result<String, ServeError> {
    api::files::read_text(path, api::files::TYPED).map_err(|why| unusable(setting, path, why))
}

fn read_token(path: &Path) -> Result<String, ServeError> {
    let text = read("metrics_token", path)?;
    if text.trim().len() < MIN_TOKEN {
        return Err(unusable("metrics_token", path, format!("a token has {MIN_TOKEN} characters at least")));
    }
    Ok(text.trim().to_string())
}

fn acceptor(chain: &Path, key: &Path) -> Result<TlsAcceptor, ServeError> {
    let certificates: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(read("web_cert", chain)?.as_bytes()).collect();
    let certificates = certificates.map_err(|why| unusable("web_cert", chain, why))?;
    if certificates.is_empty() {
        return Err(unusable("web_cert", chain, "it has no certificate in PEM"));
    }
    let private = PrivateKeyDer::from_pem_slice(read("web_key", key)?.as_bytes())
        .map_err(|why| unusable("web_key", key, why))?;
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(certificates, private));
    Ok(Arc::new(config.map_err(|why| unusable("web_key", key, why))?).into())
}

async fn accept(listener: TcpListener, tls: Option<TlsAcceptor>, router: axum::Router) {
    let slots = slots::Slots::new(MAX_CONNECTIONS);
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "a connection to the web page could not be accepted");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        // Without this option the page is only slower.
        let _ = stream.set_nodelay(true);
        let (tls, router, slot) = (tls.clone(), router.clone(), slots.take(from.ip()));
        tokio::spawn(async move {
            let work = async {
                match tls {
                    None => converse(stream, router, &slot).await,
                    Some(tls) => match tokio::time::timeout(PATIENCE, tls.accept(stream)).await {
                        Ok(Ok(stream)) => converse(stream, router, &slot).await,
                        _ => tracing::debug!("a handshake for the web page has failed"),
                    },
                }
            };
            slot.keep_for(work).await;
        });
    }
}

async fn converse(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    router: axum::Router,
    slot: &slots::Slot,
) {
    let router = TowerToHyperService::new(router);
    let service = hyper::service::service_fn(|request| {
        slot.prove();
        hyper::service::Service::call(&router, request)
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(PATIENCE);
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::trace!(%error, "a connection to the web page has ended");
    }
}
