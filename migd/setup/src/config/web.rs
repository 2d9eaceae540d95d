//! The settings of the web page and the metrics.

use super::{ConfigError, Settings};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

/// The page's port, unless the setting names another.
const DEFAULT_PORT: u16 = 7780;

/// Where and how the page is served.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Web {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// The files with the certificate chain and its private key; absent: no TLS, on loopback.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The file with the token that Prometheus must show.
    pub metrics_token: Option<PathBuf>,
}

impl Settings {
    /// The page's settings; `None`: it is off. To be called when flags and file have been combined.
    pub(super) fn web(&self) -> Result<Option<Web>, ConfigError> {
        let Some(text) = &self.web else { return Ok(None) };
        let wrong = |wanted| ConfigError::Value { key: "web", value: text.clone(), wanted };
        let listen = address(text).ok_or_else(|| wrong("an IP address with an optional port"))?;
        let tls = match (&self.web_cert, &self.web_key) {
            (Some(chain), Some(key)) => Some((chain.clone(), key.clone())),
            (None, None) if listen.ip().is_loopback() => None,
            (None, None) => {
                return Err(wrong("a loopback address; any other needs `web_cert` and `web_key`"));
            }
            _ => return Err(wrong("usable with only one of `web_cert` and `web_key`")),
        };
        Ok(Some(Web { listen, tls, metrics_token: self.metrics_token.clone() }))
    }
}

/// Parses `IP` or `IP:PORT`.
pub(super) fn address(text: &str) -> Option<SocketAddr> {
    text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| SocketAddr::new(ip, DEFAULT_PORT))).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_off_or_on_loopback_or_behind_tls() {
        let web = |text: &str| toml::from_str::<Settings>(text).expect("TOML").web();
        assert_eq!(web("").expect("usable"), None);
        let local = web("web = '127.0.0.1'").expect("usable").expect("on");
        assert_eq!((local.listen.port(), local.tls), (DEFAULT_PORT, None));
        let open = web("web = '0.0.0.0:80'").expect_err("no TLS").to_string();
        assert!(open.contains("needs `web_cert` and `web_key`"), "{open}");
        assert!(web("web = '::1'\nweb_cert = '/c'").is_err());
        assert!(web("web = '0.0.0.0'\nweb_cert = '/c'\nweb_key = '/k'").is_ok());
    }
}
