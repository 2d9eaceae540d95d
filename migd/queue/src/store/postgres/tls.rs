//! TLS for PostgreSQL, by the parameters of libpq ("SSL Support" in PostgreSQL's manual). The client library knows only some of them.

use anyhow::{Context, Result, bail, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tokio_postgres::config::SslMode;
use x509_parser::prelude::{FromDer, X509Certificate};

const PARAMETERS: [&str; 4] = ["sslmode", "sslrootcert", "sslcert", "sslkey"];
/// The authorities that libpq trusts for root, unless `sslrootcert` names others.
const USUAL_ROOTS: &str = "/root/.postgresql/root.crt";

/// The parameters about TLS.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tls(BTreeMap<String, String>);

impl Tls {
    /// Takes these parameters out of a URL, or out of a list of `key=value`. Returns also the rest.
    pub fn split_off(text: &str) -> (Tls, String) {
        let is_url = text.starts_with("postgres://") || text.starts_with("postgresql://");
        let (start, list, separator) = match text.rsplit_once('?') {
            Some((start, list)) if is_url => (format!("{start}?"), list, "&"),
            None if is_url => return (Tls::default(), text.into()),
            _ => (String::new(), text, " "),
        };
        let (mut own, mut rest) = (BTreeMap::new(), Vec::new());
        for pair in list.split(separator) {
            match pair.split_once('=').filter(|(key, _)| PARAMETERS.contains(key)) {
                Some((key, value)) if is_url => {
                    own.insert(
                        key.into(),
                        percent_encoding::percent_decode_str(value).decode_utf8_lossy().into(),
                    );
                }
                Some((key, value)) => _ = own.insert(key.into(), value.trim_matches('\'').into()),
                None => rest.push(pair),
            }
        }
        (Tls(own), start + &rest.join(separator))
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn mode(&self) -> &str {
        let usual = if self.get("sslrootcert") == Some("system") { "verify-full" } else { "prefer" };
        self.get("sslmode").unwrap_or(usual)
    }

    /// The ways to connect, in the order in which they are tried.
    pub fn attempts(&self) -> Result<&'static [SslMode]> {
        Ok(match self.mode() {
            "disable" => &[SslMode::Disable],
            "allow" => &[SslMode::Disable, SslMode::Require],
            "prefer" => &[SslMode::Prefer, SslMode::Disable],
            "require" | "verify-ca" | "verify-full" => &[SslMode::Require],
            _ => bail!("its sslmode is none of disable, allow, prefer, require, verify-ca and verify-full"),
        })
    }

    /// The authorities by which the server's certificate is checked. Absent: any will do.
    fn roots(&self) -> Result<Option<Vec<CertificateDer<'static>>>> {
        let (mode, file) = (self.mode(), self.get("sslrootcert").unwrap_or(USUAL_ROOTS));
        if file == "system" {
            ensure!(mode == "verify-full", "sslrootcert=system needs sslmode=verify-full");
            return Ok(Some(rustls_native_certs::load_native_certs().certs));
        }
        if !(mode.starts_with("verify-") || mode == "require" && Path::new(file).exists()) {
            return Ok(None);
        }
        certificates(file)
            .with_context(|| format!("sslmode={mode} needs an authority in sslrootcert"))
            .map(Some)
    }

    pub fn client_config(&self) -> Result<ClientConfig> {
        let provider = Arc::new(crypto::aws_lc_rs::default_provider());
        let verifier = Verifier {
            roots: self.roots()?,
            checks_name: self.mode() == "verify-full",
            provider: Arc::clone(&provider),
        };
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match (self.get("sslcert"), self.get("sslkey")) {
            (Some(chain), Some(key)) => {
                let key = PrivateKeyDer::from_pem_file(key).with_context(|| format!("sslkey: {key}"))?;
                builder.with_client_auth_cert(certificates(chain)?, key)?
            }
            (None, None) => builder.with_no_client_auth(),
            _ => bail!("it has only one of sslcert and sslkey"),
        };
        config.alpn_protocols = vec![b"postgresql".into()];
        Ok(config)
    }
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_file_iter(file).and_then(Iterator::collect).with_context(|| file.to_string())
}

/// Checks a server's certificate as libpq does. That accepts more than a browser: a certificate of version 1, one that is its own
/// authority, and a host's name in the subject.
#[derive(Debug)]
struct Verifier {
    roots: Option<Vec<CertificateDer<'static>>>,
    checks_name: bool,
    provider: Arc<CryptoProvider>,
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, rustls::Error> {
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
    Ok(parsed)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let fields = parse(certificate)?;
        if !roots.contains(certificate) {
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(roots.iter().cloned());
            let algorithms = self.provider.signature_verification_algorithms.all;
            let parsed = ParsedCertificate::try_from(certificate)?;
            verify_server_cert_signed_by_trust_anchor(&parsed, &store, intermediates, now, algorithms)?;
        } else if !fields.validity().is_valid() {
            return Err(CertificateError::Expired.into());
        }
        let is_host = |text: &str| text.eq_ignore_ascii_case(&name.to_str());
        let is_named_in_subject = matches!(fields.subject_alternative_name(), Ok(None))
            && fields.subject().iter_common_name().any(|common| common.as_str().is_ok_and(is_host));
        if self.checks_name && !is_named_in_subject {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(
            message,
            certificate,
            signature,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let (fields, algorithms) = (parse(certificate)?, &self.provider.signature_verification_algorithms);
        crypto::verify_tls13_signature_with_raw_key(
            message,
            &fields.public_key().raw.into(),
            signature,
            algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parameters_of_tls_are_taken_out_of_both_forms() {
        for (text, rest) in [
            (
                "postgresql://a:b@db/q?sslmode=verify-ca&port=1&sslrootcert=/my%20ca",
                "postgresql://a:b@db/q?port=1",
            ),
            ("postgres://db?sslrootcert=%2Fmy%20ca&sslmode=verify-ca", "postgres://db?"),
        ] {
            let (tls, left) = Tls::split_off(text);
            assert_eq!(
                (tls.mode(), tls.get("sslrootcert"), left.as_str()),
                ("verify-ca", Some("/my ca"), rest)
            );
            assert!(left.parse::<tokio_postgres::Config>().is_ok(), "{left}");
        }
        let (tls, left) = Tls::split_off("host=db sslmode='require' password='a? b'");
        assert_eq!((tls.mode(), left.as_str()), ("require", "host=db password='a? b'"));
        assert_eq!(Tls::split_off("postgresql://db/q").0.mode(), "prefer");
        assert!(Tls::split_off("sslmode=yes").0.attempts().is_err());
    }
}
