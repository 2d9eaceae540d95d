//! Who may do what on the page.
//!
//! Every local user can reach a loopback address, and so can every web site in a local browser. Therefore:
//!
//! * Without a login, a visitor on loopback sees what every local user sees through the daemon's socket: no command
//!   line. On any other address a visitor sees nothing. Actions always need a login.
//! * A login begins at the daemon's socket, where the kernel names the user. The link has a code for one use, which the
//!   page exchanges for a token. The token travels in a header: a cookie would also go to other ports of the host, which
//!   other users may listen on.
//! * On loopback, `Host` must name loopback, so that a site cannot reach the page under a name of its own (DNS rebinding).
//!   An `Origin` must be the page's own.

use axum::http::{HeaderMap, header};
use blake3::Hash;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The most links, and the most logins, of one user. A further one ends the oldest.
const MAX_OF_USER: usize = 32;

/// How long secrets are valid.
#[derive(Debug, Clone, Copy)]
pub struct Lifetimes {
    /// That of a link, until it is used.
    pub link: Duration,
    /// That of a login.
    pub login: Duration,
}

/// Ten minutes for a link, and twelve hours for a login.
pub const LIFETIMES: Lifetimes = Lifetimes { link: Duration::from_mins(10), login: Duration::from_hours(12) };

/// A user who has logged in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct User {
    /// The user id.
    pub uid: u32,
    /// The user's name.
    pub name: String,
}

/// Secrets that stand for users. Only their hashes are kept, which are compared in constant time.
#[derive(Debug, Default)]
struct Secrets(Mutex<Vec<(Hash, User, Instant)>>);

impl Secrets {
    fn valid(&self) -> MutexGuard<'_, Vec<(Hash, User, Instant)>> {
        let mut all = self.0.lock();
        all.retain(|(_, _, until)| Instant::now() < *until);
        all
    }

    fn make(&self, user: User, valid: Duration) -> String {
        let secret = format!("{:032x}", rand::random::<u128>());
        let mut all = self.valid();
        let own: Vec<usize> = (0..all.len()).filter(|at| all[*at].1.uid == user.uid).collect();
        if own.len() >= MAX_OF_USER {
            all.remove(own[0]);
        }
        all.push((blake3::hash(secret.as_bytes()), user, Instant::now() + valid));
        secret
    }

    fn user(&self, secret: &str) -> Option<User> {
        let hash = blake3::hash(secret.as_bytes());
        self.valid().iter().find(|(known, ..)| *known == hash).map(|(_, user, _)| user.clone())
    }

    fn take(&self, secret: &str) -> Option<User> {
        let (hash, mut all) = (blake3::hash(secret.as_bytes()), self.valid());
        let at = all.iter().position(|(known, ..)| *known == hash)?;
        Some(all.remove(at).1)
    }
}

/// A visitor who has to log in first.
#[derive(Debug, PartialEq, Eq)]
pub struct NoLogin;

/// The rules of one site, with its links and logins.
#[derive(Debug)]
pub struct Access {
    is_local: bool,
    has_tls: bool,
    metrics_token: Option<Hash>,
    lifetimes: Lifetimes,
    links: Secrets,
    logins: Secrets,
}

impl Access {
    /// The rules for a site on loopback (`is_local`) or elsewhere.
    pub fn new(is_local: bool, has_tls: bool, metrics_token: Option<&str>, lifetimes: Lifetimes) -> Access {
        let metrics_token = metrics_token.map(|token| blake3::hash(token.as_bytes()));
        Access {
            is_local,
            has_tls,
            metrics_token,
            lifetimes,
            links: Secrets::default(),
            logins: Secrets::default(),
        }
    }

    /// The scheme of the site's address.
    pub fn scheme(&self) -> &'static str {
        if self.has_tls { "https" } else { "http" }
    }

    /// Makes the code of a link.
    pub fn invite(&self, user: User) -> String {
        self.links.make(user, self.lifetimes.link)
    }

    /// Exchanges the code of a link for a token.
    pub fn log_in(&self, code: &str) -> Option<String> {
        Some(self.logins.make(self.links.take(code)?, self.lifetimes.login))
    }

    /// Ends the login of a request.
    pub fn log_out(&self, headers: &HeaderMap) {
        bearer(headers).and_then(|token| self.logins.take(token));
    }

    /// Whether a request is for this site, and does not come from another one.
    pub fn is_ours(&self, headers: &HeaderMap) -> bool {
        let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else { return false };
        let own = format!("{}://{host}", self.scheme());
        (!self.is_local || names_loopback(host))
            && headers.get(header::ORIGIN).is_none_or(|origin| *origin == *own)
    }

    /// The user of a request; `None`: a visitor who may look without a login.
    pub fn viewer(&self, headers: &HeaderMap) -> Result<Option<User>, NoLogin> {
        match bearer(headers) {
            Some(token) => self.logins.user(token).map(Some).ok_or(NoLogin),
            None if self.is_local => Ok(None),
            None => Err(NoLogin),
        }
    }

    /// Whether a request may read the metrics.
    pub fn may_scrape(&self, headers: &HeaderMap) -> bool {
        match self.metrics_token {
            Some(known) => bearer(headers).is_some_and(|token| blake3::hash(token.as_bytes()) == known),
            None => self.is_local,
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// Whether a `Host` is `localhost` or a loopback address. The port may be any: a tunnel has its own.
fn names_loopback(host: &str) -> bool {
    let name =
        host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    let address = name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")))
            .collect()
    }

    fn ada() -> User {
        User { uid: 1000, name: "ada".into() }
    }

    #[test]
    fn other_sites_are_kept_out() {
        let access = Access::new(true, false, None, LIFETIMES);
        for host in ["localhost", "LOCALHOST:80", "127.0.0.1:7780", "[::1]:9", "[::1]"] {
            assert!(
                access.is_ours(&headers(&[("host", host), ("origin", &format!("http://{host}"))])),
                "{host}"
            );
        }
        for host in
            ["site.example:7780", "localhost.site.example", "127.0.0.1.site.example", "0.0.0.0:7780", ""]
        {
            assert!(!access.is_ours(&headers(&[("host", host)])), "{host}");
        }
        for origin in ["http://localhost:8000", "https://localhost:7780", "null"] {
            assert!(!access.is_ours(&headers(&[("host", "localhost:7780"), ("origin", origin)])), "{origin}");
        }
        assert!(!access.is_ours(&headers(&[])));
    }

    #[test]
    fn a_link_logs_in_once_and_is_no_token() {
        let access = Access::new(false, true, None, LIFETIMES);
        let with = |token: &str| headers(&[("authorization", &format!("Bearer {token}"))]);
        let code = access.invite(ada());
        assert_eq!((access.viewer(&headers(&[])), access.viewer(&with(&code))), (Err(NoLogin), Err(NoLogin)));
        let token = access.log_in(&code).expect("valid");
        assert_eq!((access.viewer(&with(&token)), access.log_in(&code)), (Ok(Some(ada())), None));
        assert!(!access.may_scrape(&with(&token)));
        access.log_out(&with(&token));
        assert_eq!(access.viewer(&with(&token)), Err(NoLogin));
    }

    #[test]
    fn secrets_end_and_one_user_cannot_push_out_another() {
        let secrets = Secrets::default();
        assert_eq!(secrets.user(&secrets.make(ada(), Duration::ZERO)), None);
        let hers = secrets.make(ada(), LIFETIMES.link);
        (0..1000).for_each(|_| drop(secrets.make(User { uid: 7, name: "bob".into() }, LIFETIMES.link)));
        assert_eq!((secrets.user(&hers), secrets.valid().len()), (Some(ada()), MAX_OF_USER + 1));
    }
}
