//! The cluster key: whoever holds it is a member of the cluster.
//!
//! The key file is a certificate authority of its own (private key and certificate, PEM, mode 0600). Every process that
//! speaks to another node makes itself a certificate when it starts, signed by that authority. Both ends of every
//! connection must show one: mutual TLS 1.3 and nothing else. The certificates do not say which node is which: the
//! names are told inside the connection.
//!
//! Keys cannot be revoked: whoever had the key is a member until the key is changed everywhere.

#![forbid(unsafe_code)]

pub mod join;
pub mod preamble;
pub mod token;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{CipherSuite, RootCertStore};
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The key file, unless another one is named.
pub const DEFAULT_KEY: &str = "/etc/migd/cluster.key";
/// The name in every certificate. The node's own name is told inside the connection.
const CERTIFICATE_NAME: &str = "member.migd.internal";
/// The most bytes of a key file. A larger file is not one.
const MAX_KEY_FILE: u64 = 32 << 10;

/// The reason why there is no usable cluster key.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// There is no key file.
    #[error("there is no cluster key at {0}")]
    Missing(PathBuf),
    /// There is a key file already. It is never overwritten.
    #[error("there is a cluster key at {0} already")]
    Exists(PathBuf),
    /// Other users could read the key file.
    #[error("the cluster key {path} is open to others (mode {mode:04o})")]
    Open {
        /// The file.
        path: PathBuf,
        /// The file's mode.
        mode: u32,
    },
    /// The key file cannot be read or written.
    #[error("the cluster key {path} cannot be used: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The file does not hold a private key and its certificate.
    #[error("{path} is not a cluster key ({what})")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The mistake in the file.
        what: String,
    },
    /// A certificate could not be made.
    #[error("a certificate could not be made: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The TLS library refuses the key.
    #[error("TLS could not be set up: {0}")]
    Tls(#[from] rustls::Error),
}

impl KeyError {
    /// Advice on what to do about it.
    pub fn next(&self) -> String {
        match self {
            KeyError::Missing(_) => {
                "`mosctl cluster init` on the first node, `mosctl cluster join` on the others".into()
            }
            KeyError::Exists(_) => {
                "`mosctl cluster token` lets another node in; `mosctl cluster leave` puts the key aside"
                    .into()
            }
            KeyError::Open { path, .. } => format!("`chmod 600 {}`", path.display()),
            KeyError::Io { .. } => "be root, or name another file".into(),
            KeyError::Malformed { .. } | KeyError::Certificate(_) | KeyError::Tls(_) => {
                "get the key from a member again: `mosctl cluster token` there tells how".into()
            }
        }
    }
}

/// The cluster key, and the certificate that this process has made with it.
pub struct ClusterKey {
    /// The contents of the key file, for new nodes.
    text: String,
    root: CertificateDer<'static>,
    leaf: CertificateDer<'static>,
    leaf_key: PrivatePkcs8KeyDer<'static>,
}

impl std::fmt::Debug for ClusterKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("ClusterKey(..)")
    }
}

/// The server name that a client asks for. Every member's certificate has it.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(CERTIFICATE_NAME).expect("a constant DNS name")
}

/// The cryptography for TLS, with the fastest cipher first: gigabytes of memory go over these connections.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

/// Makes a new cluster: writes its key to `path`, which must not exist.
pub fn create(path: &Path) -> Result<(), KeyError> {
    write_new(path, &generate()?)
}

/// The text of a new key.
pub fn generate() -> Result<String, KeyError> {
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, "migd cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    let certificate = params.self_signed(&key)?;
    Ok(format!("{}{}", certificate.pem(), key.serialize_pem()))
}

/// Joins a cluster: checks the key file copied from a member, and installs it at `path`.
pub fn install(from: &Path, path: &Path) -> Result<(), KeyError> {
    let text = read(from)?;
    parse(from, &text)?;
    write_new(path, &text)
}

/// Joins a cluster: checks the text that [`join::fetch`] has got from a member, and installs it at `path`.
pub fn install_text(text: &str, path: &Path) -> Result<(), KeyError> {
    parse(Path::new("the member's answer"), text)?;
    write_new(path, text)
}

fn write_new(path: &Path, text: &str) -> Result<(), KeyError> {
    let io = |source| KeyError::Io { path: path.to_path_buf(), source };
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder).map_err(io)?;
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(
        |source| match source.kind() {
            io::ErrorKind::AlreadyExists => KeyError::Exists(path.to_path_buf()),
            _ => io(source),
        },
    )?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(io)
}

fn read(path: &Path) -> Result<String, KeyError> {
    let io = |source: io::Error| match source.kind() {
        io::ErrorKind::NotFound => KeyError::Missing(path.to_path_buf()),
        _ => KeyError::Io { path: path.to_path_buf(), source },
    };
    let length = fs::metadata(path).map_err(io)?.len();
    if length > MAX_KEY_FILE {
        return Err(KeyError::Malformed { path: path.to_path_buf(), what: format!("{length} bytes long") });
    }
    fs::read_to_string(path).map_err(io)
}

fn parse(path: &Path, text: &str) -> Result<(CertificateDer<'static>, KeyPair), KeyError> {
    let bad = |what: String| KeyError::Malformed { path: path.to_path_buf(), what };
    let root = CertificateDer::from_pem_slice(text.as_bytes())
        .map_err(|error| bad(format!("no certificate: {error}")))?;
    let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|error| bad(format!("no private key: {error}")))?;
    let key = KeyPair::try_from(key.secret_der()).map_err(|error| bad(error.to_string()))?;
    Ok((root, key))
}

impl ClusterKey {
    /// Reads the key file and makes this process' certificate with it.
    pub fn load(path: &Path) -> Result<ClusterKey, KeyError> {
        let text = read(path)?;
        let mode =
            fs::metadata(path).map_err(|source| KeyError::Io { path: path.to_path_buf(), source })?.mode()
                & 0o7777;
        if mode & 0o077 != 0 {
            return Err(KeyError::Open { path: path.to_path_buf(), mode });
        }
        ClusterKey::of_text(path, text)
    }

    /// Like [`ClusterKey::load`], for a text from [`generate`]. `path` names it in errors.
    pub fn of_text(path: &Path, text: String) -> Result<ClusterKey, KeyError> {
        let (root, authority) = parse(path, &text)?;
        let issuer = Issuer::from_ca_cert_der(&root, authority)?;
        let key = KeyPair::generate()?;
        let mut params = CertificateParams::new(vec![CERTIFICATE_NAME.to_string()])?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let leaf = params.signed_by(&key, &issuer)?;
        let leaf_key = PrivatePkcs8KeyDer::from(key.serialize_der());
        Ok(ClusterKey { text, root, leaf: leaf.der().clone(), leaf_key })
    }

    /// A key for one purpose, which is the same on all members and tells nothing of the cluster key.
    pub fn derive(&self, purpose: &str) -> Result<[u8; 32], KeyError> {
        let (_, authority) = parse(Path::new("the cluster key"), &self.text)?;
        let key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, authority.serialized_der());
        let derived = aws_lc_rs::hmac::sign(&key, purpose.as_bytes());
        Ok(derived.as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }

    fn roots(&self) -> Result<Arc<RootCertStore>, KeyError> {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.clone())?;
        Ok(Arc::new(roots))
    }

    fn own_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.leaf_key.clone_key())
    }

    /// The TLS settings of the side that accepts: TLS 1.3, and the client must show a certificate of the cluster.
    pub fn server_config(&self) -> Result<Arc<rustls::ServerConfig>, KeyError> {
        let verifier = WebPkiClientVerifier::builder_with_provider(self.roots()?, provider())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![self.leaf.clone()], self.own_key())?;
        // A resumed session would outlive a change of the key.
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// The TLS settings of the side that dials: TLS 1.3, and the server must show a certificate of the cluster.
    pub fn client_config(&self) -> Result<Arc<rustls::ClientConfig>, KeyError> {
        let config = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(vec![self.leaf.clone()], self.own_key())?;
        Ok(Arc::new(config))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::{ClientConnection, Connection, ServerConnection};
    use std::os::unix::fs::PermissionsExt;

    fn pass(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
        let mut bytes = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).expect("to memory");
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            to.read_tls(&mut rest).expect("from memory");
            to.process_new_packets()?;
        }
        Ok(())
    }

    /// Makes a handshake in memory. The result is the first error of either side.
    fn shake(server: &ClusterKey, client: &ClusterKey) -> Result<(), rustls::Error> {
        let mut server: Connection =
            ServerConnection::new(server.server_config().expect("config")).expect("server").into();
        let mut client: Connection =
            ClientConnection::new(client.client_config().expect("config"), server_name())
                .expect("client")
                .into();
        for _ in 0..8 {
            pass(&mut client, &mut server)?;
            pass(&mut server, &mut client)?;
        }
        if client.is_handshaking() || server.is_handshaking() {
            return Err(rustls::Error::HandshakeNotComplete);
        }
        Ok(())
    }

    #[test]
    fn members_meet_and_strangers_do_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let (ours, theirs) = (folder.path().join("ours"), folder.path().join("theirs"));
        create(&ours).expect("created");
        create(&theirs).expect("created");
        let (a, b) = (ClusterKey::load(&ours).expect("loads"), ClusterKey::load(&ours).expect("loads"));
        let stranger = ClusterKey::load(&theirs).expect("loads");
        shake(&a, &b).expect("members meet");
        shake(&a, &stranger).expect_err("a stranger as client");
        shake(&stranger, &a).expect_err("a stranger as server");
    }

    #[test]
    fn the_file_is_private_whole_and_never_overwritten() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("etc/cluster.key");
        std::assert_matches!(ClusterKey::load(&path), Err(KeyError::Missing(_)));
        create(&path).expect("created");
        assert_eq!(fs::metadata(&path).expect("there").mode() & 0o7777, 0o600);
        std::assert_matches!(create(&path), Err(KeyError::Exists(_)));
        let copy = folder.path().join("copy");
        install(&path, &copy).expect("installed");
        ClusterKey::load(&copy).expect("loads");
        fs::set_permissions(&copy, fs::Permissions::from_mode(0o640)).expect("chmod");
        std::assert_matches!(ClusterKey::load(&copy), Err(KeyError::Open { .. }));
        let text = fs::read_to_string(&path).expect("read");
        let cut = folder.path().join("cut");
        fs::write(&cut, &text[..text.len() / 2]).expect("written");
        std::assert_matches!(install(&cut, &folder.path().join("new")), Err(KeyError::Malformed { .. }));
    }
}
