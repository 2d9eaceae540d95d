//! A place for checkpoints, by its name: a folder, or `s3://BUCKET/PREFIX`.

use anyhow::{Result, bail};
use api::advice::advised;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, RetryConfig};
use std::sync::Arc;
use std::time::Duration;

const BUCKET: &str = "s3://";
/// How long a request to a bucket is repeated. A user waits for it, or the caller tries again anyway.
const RETRY_LIMIT: Duration = Duration::from_secs(5);

/// A folder, or a prefix in a bucket.
#[derive(Debug, Clone)]
pub struct Shelf {
    pub store: Arc<dyn ObjectStore>,
    pub path: Path,
    /// The name by which users know it.
    pub name: String,
}

/// The variables of this process that say how to reach a bucket.
pub fn variables() -> Vec<(String, String)> {
    let all = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    all.filter(|(name, _)| name.starts_with("AWS_")).collect()
}

impl Shelf {
    /// Opens a place. Nothing is asked yet.
    pub fn open(name: &str, variables: &[(String, String)]) -> Result<Shelf> {
        let name = name.trim_end_matches('/').to_string();
        let Some(rest) = name.strip_prefix(BUCKET) else {
            return Ok(Shelf { store: Arc::new(LocalFileSystem::new()), path: Path::parse(&name)?, name });
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let mut builder = AmazonS3Builder::new();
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
        let retry = RetryConfig { retry_timeout: RETRY_LIMIT, max_retries: 3, ..RetryConfig::default() };
        let store = builder.with_bucket_name(bucket).with_allow_http(is_plain).with_retry(retry).build()?;
        Ok(Shelf { store: Arc::new(store), path: Path::parse(prefix)?, name })
    }

    /// Whether this is in a bucket.
    pub fn is_bucket(&self) -> bool {
        self.name.starts_with(BUCKET)
    }

    /// The place or file of this name in here.
    pub fn below(&self, name: &str) -> Shelf {
        let path =
            Path::parse(format!("{}/{name}", self.path)).unwrap_or_else(|_| self.path.clone().join(name));
        Shelf { store: Arc::clone(&self.store), path, name: format!("{}/{name}", self.name) }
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
