//! Join tokens: what a new node shows, once, to get the cluster key from a member.
//!
//! A token is `FINGERPRINT.SECRET`. The fingerprint names the cluster's certificate, so that the new node can tell a
//! member from a stranger before it says the secret. The member that made the token keeps only a hash of the secret, as
//! the name of a file in its state directory. So `mosctl` makes tokens whether or not the daemon runs, and renaming that
//! file spends a token exactly once.

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use data_encoding::BASE32_DNSSEC;
use std::fmt;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Bytes of each half of a token: 120 bits are 24 characters to type.
pub const HALF_LEN: usize = 15;
/// The folder of the tokens, in the state directory.
const FOLDER: &str = "tokens";
/// The ending of the file of a token that was used.
const USED: &str = "used";
/// How long a token is remembered after its end, so that its refusal can name the reason.
const REMEMBERED: Duration = Duration::from_hours(168);

/// A half of a token.
pub type Half = [u8; HALF_LEN];

/// A join token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The beginning of the SHA-256 of the cluster's certificate.
    pub fingerprint: Half,
    /// Random bytes.
    pub secret: Half,
}

/// The text is not a token.
#[derive(Debug, thiserror::Error)]
#[error("a token is two groups of 24 letters and digits, with a dot between them")]
pub struct NotAToken;

/// A member's reason for refusing a token. The numbers are on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The member has not made this token.
    #[error("the member does not know this token: it is mistyped, or another node has made it")]
    Unknown = 1,
    /// The token has let a node in already.
    #[error("this token has been used already")]
    Used = 2,
    /// The token's time is over.
    #[error("this token has expired")]
    Expired = 3,
}

/// The beginning of the SHA-256 of `bytes`.
pub(crate) fn hash(bytes: &[u8]) -> Half {
    *digest(&SHA256, bytes).as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

impl fmt::Display for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.{}", BASE32_DNSSEC.encode(&self.fingerprint), BASE32_DNSSEC.encode(&self.secret))
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("Token(..)")
    }
}

impl FromStr for Token {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Token, NotAToken> {
        let half = |text: &str| Half::try_from(BASE32_DNSSEC.decode(text.as_bytes()).ok()?).ok();
        let (fingerprint, secret) = text.trim().split_once('.').ok_or(NotAToken)?;
        Ok(Token { fingerprint: half(fingerprint).ok_or(NotAToken)?, secret: half(secret).ok_or(NotAToken)? })
    }
}

/// The tokens that a node has made: a file for each, with the Unix time of its end in milliseconds.
#[derive(Debug, Clone)]
pub struct Tokens {
    folder: PathBuf,
}

impl Tokens {
    /// The tokens of the node that has this state directory.
    pub fn of(state_dir: &Path) -> Tokens {
        Tokens { folder: state_dir.join(FOLDER) }
    }

    /// Makes a token for the cluster with this fingerprint, valid from `now` for `life`.
    pub fn issue(&self, fingerprint: Half, now: SystemTime, life: Duration) -> io::Result<Token> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.folder)?;
        for entry in fs::read_dir(&self.folder)?.flatten() {
            if end_of(&entry.path()).is_some_and(|end| end + REMEMBERED < now) {
                // Another `mosctl` may have been faster.
                let _ = fs::remove_file(entry.path());
            }
        }
        let mut secret = [0; HALF_LEN];
        SystemRandom::new()
            .fill(&mut secret)
            .map_err(|_| io::Error::other("the kernel gives no random bytes"))?;
        let end = (now + life).duration_since(UNIX_EPOCH).map_err(io::Error::other)?;
        fs::write(self.file(&secret), end.as_millis().to_string())?;
        Ok(Token { fingerprint, secret })
    }

    /// Spends a token. Of all callers with one secret, at most one gets `Ok(Ok(()))`.
    pub fn spend(&self, secret: &Half, now: SystemTime) -> io::Result<Result<(), Refusal>> {
        let file = self.file(secret);
        let used = file.with_extension(USED);
        match end_of(&file) {
            None if used.exists() => Ok(Err(Refusal::Used)),
            None => Ok(Err(Refusal::Unknown)),
            Some(end) if end <= now => Ok(Err(Refusal::Expired)),
            Some(_) => match fs::rename(&file, &used) {
                // A power cut must not make the token new again.
                Ok(()) => fs::File::open(&self.folder)?.sync_all().map(Ok),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Err(Refusal::Used)),
                Err(error) => Err(error),
            },
        }
    }

    /// Makes all tokens of this node worthless.
    pub fn revoke_all(&self) -> io::Result<()> {
        match fs::remove_dir_all(&self.folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn file(&self, secret: &Half) -> PathBuf {
        self.folder.join(BASE32_DNSSEC.encode(&hash(secret)))
    }
}

fn end_of(file: &Path) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_millis(fs::read_to_string(file).ok()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIFE: Duration = Duration::from_mins(15);

    #[test]
    fn a_token_is_read_as_it_is_written() {
        let token = Token { fingerprint: [7; HALF_LEN], secret: [200; HALF_LEN] };
        let text = token.to_string();
        assert_eq!(text.len(), 49);
        assert_eq!(format!("{}\n", text.to_uppercase()).parse::<Token>().expect("a token"), token);
        for wrong in ["", ".", &text[1..], &text[..24], &format!("{text}0"), &text.replace('.', "é")] {
            assert!(wrong.parse::<Token>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_token_works_once_and_only_in_its_time() {
        let folder = tempfile::tempdir().expect("a folder");
        let (tokens, now) = (Tokens::of(folder.path()), SystemTime::now());
        let issue = |at| tokens.issue([0; HALF_LEN], at, LIFE).expect("issued").secret;
        let spend = |secret, at| tokens.spend(&secret, at).expect("the folder works");
        assert_eq!(spend([1; HALF_LEN], now), Err(Refusal::Unknown));
        let (first, second) = (issue(now), issue(now));
        assert_eq!([spend(first, now), spend(first, now)], [Ok(()), Err(Refusal::Used)]);
        assert_eq!(spend(second, now + LIFE), Err(Refusal::Expired));
        let later = now + LIFE * 2 + REMEMBERED;
        let third = issue(later);
        assert_eq!(fs::read_dir(&tokens.folder).expect("there").count(), 1, "old tokens are forgotten");
        tokens.revoke_all().expect("revoked");
        assert_eq!(spend(third, later), Err(Refusal::Unknown));
    }

    #[test]
    fn of_many_callers_at_once_one_gets_in() {
        let folder = tempfile::tempdir().expect("a folder");
        let (tokens, now) = (Tokens::of(folder.path()), SystemTime::now());
        let secret = tokens.issue([0; HALF_LEN], now, LIFE).expect("issued").secret;
        let start = std::sync::Barrier::new(8);
        let spend = || {
            start.wait();
            tokens.spend(&secret, now).expect("the folder works")
        };
        let results = std::thread::scope(|scope| {
            [(); 8].map(|()| scope.spawn(spend)).map(|caller| caller.join().expect("no panic"))
        });
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "{results:?}");
    }
}
