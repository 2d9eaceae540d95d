//! A place for checkpoints, by its name: a folder, or `s3://BUCKET/PREFIX`.

use crate::takeover::Place;
use anyhow::{Context, Result, bail};
use api::advice::advised;
use futures_util::TryStreamExt;
use nix::time::{ClockId, clock_gettime};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use std::sync::Arc;
use std::time::Duration;

const BUCKET: &str = "s3://";
/// How often a request to a bucket is repeated, with growing pauses. A user waits for it, or the caller tries again anyway.
const RETRIES: usize = 5;
/// How long a bucket may be silent. A request as a whole has no limit, as a part may be large and the link slow.
const SILENCE_LIMIT: Duration = Duration::from_mins(10);

/// How long a user waits for a place that does not answer.
const PROBE_LIMIT: Duration = Duration::from_secs(30);

/// A folder, or a prefix in a bucket.
#[derive(Debug, Clone)]
pub struct Location {
    pub store: Arc<dyn ObjectStore>,
    pub path: Path,
    /// The name by which users know it.
    pub name: String,
}

/// The variables of this process that say how to reach a bucket.
pub fn variables() -> Vec<(String, String)> {
    let all = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    all.filter(|(name, _)| name.starts_with("AWS_") || is_for_network(name)).collect()
}

/// Whether a variable names a proxy, or the certificates that are trusted. The libraries read these by themselves.
pub fn is_for_network(name: &str) -> bool {
    ["HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR"]
        .contains(&name.to_ascii_uppercase().as_str())
}

/// The time on a clock that goes on while the machine sleeps.
pub fn now() -> Duration {
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

impl Location {
    /// Opens a place. Nothing is asked yet.
    pub fn open(name: &str, variables: &[(String, String)]) -> Result<Location> {
        let name = name.trim_end_matches('/').to_string();
        let Some(rest) = name.strip_prefix(BUCKET) else {
            return Ok(Location { store: Arc::new(LocalFileSystem::new()), path: Path::parse(&name)?, name });
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let options = ClientOptions::new().with_timeout_disabled().with_read_timeout(SILENCE_LIMIT);
        let mut builder = AmazonS3Builder::new().with_client_options(options);
        for (variable, value) in variables {
            if let Ok(key) = variable.to_ascii_lowercase().parse() {
                builder = builder.with_config(key, value);
            }
        }
        // Without keys, the library would ask a cloud's metadata service for those of the machine.
        if builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_none() {
            bail!(advised(
                format!("there are no keys for {name}"),
                "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            ));
        }
        let is_plain = variables
            .iter()
            .any(|(name, value)| name.starts_with("AWS_ENDPOINT") && value.starts_with("http://"));
        let retry =
            RetryConfig { retry_timeout: SILENCE_LIMIT, max_retries: RETRIES, ..RetryConfig::default() };
        let store = builder.with_bucket_name(bucket).with_allow_http(is_plain).with_retry(retry).build()?;
        Ok(Location { store: Arc::new(store), path: Path::parse(prefix)?, name })
    }

    /// Whether this is in a bucket.
    pub fn is_bucket(&self) -> bool {
        self.name.starts_with(BUCKET)
    }

    /// The place or file of this name in here.
    pub fn below(&self, name: &str) -> Location {
        let path =
            Path::parse(format!("{}/{name}", self.path)).unwrap_or_else(|_| self.path.clone().join(name));
        Location { store: Arc::clone(&self.store), path, name: format!("{}/{name}", self.name) }
    }

    /// Fails unless the place does all that checkpoints need of it. `for_takeover`: and all that a takeover needs.
    pub async fn probe(&self, for_takeover: bool) -> Result<()> {
        let name = format!(".probe-{:016x}", rand::random::<u64>());
        let probe = async {
            let may_list = "allow these keys to list the bucket (s3:ListBucket)";
            self.below(&name).write(vec![1]).await?;
            let listed = self.store.list(Some(&self.below(&format!("{name}-none")).path)).try_next().await;
            listed.map_err(|error| advised(format!("{} cannot be listed: {error}", self.name), may_list))?;
            if for_takeover
                && self.is_bucket()
                && variables().iter().any(|(name, _)| name == "AWS_SESSION_TOKEN")
            {
                let why =
                    "its keys are temporary (AWS_SESSION_TOKEN), and the job would stop when they run out";
                bail!(advised(why, "use keys that last, or leave `--restart anywhere` out"));
            }
            if for_takeover {
                self.create(&name, vec![2]).await?;
                if self.below(&name).read().await? != Some(vec![1]) {
                    let why =
                        format!("{} ignores If-None-Match, so two nodes could take the job over", self.name);
                    bail!(advised(
                        why,
                        "use a store with conditional writes or a shared folder, or leave `--restart anywhere` out"
                    ));
                }
            }
            Ok(())
        };
        let probed =
            tokio::time::timeout(PROBE_LIMIT, async { probe.await.and(self.below(&name).remove().await) })
                .await;
        probed.with_context(|| format!("{} does not answer", self.name))?
    }

    /// The contents of a small file; `None`: there is no such file.
    pub async fn read(&self) -> Result<Option<Vec<u8>>> {
        match self.store.get(&self.path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?.bytes().await?.to_vec())),
        }
    }

    /// Writes a small file, all at once.
    pub async fn write(&self, contents: Vec<u8>) -> Result<()> {
        self.store.put(&self.path, contents.into()).await?;
        Ok(())
    }

    /// Removes a file, if it is there.
    pub async fn remove(&self) -> Result<()> {
        match self.store.delete(&self.path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            done => Ok(done?),
        }
    }
}

impl Place for Location {
    async fn read(&self, name: &str) -> Result<Option<Vec<u8>>> {
        Location::read(&self.below(name)).await
    }

    async fn write(&self, name: &str, contents: Vec<u8>) -> Result<()> {
        Location::write(&self.below(name), contents).await
    }

    async fn create(&self, name: &str, contents: Vec<u8>) -> Result<()> {
        match self.store.put_opts(&self.below(name).path, contents.into(), PutMode::Create.into()).await {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    async fn remove(&self, name: &str) -> Result<()> {
        Location::remove(&self.below(name)).await
    }

    async fn sleep(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn now(&self) -> Duration {
        now()
    }
}
