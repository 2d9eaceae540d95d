//! Reads checkpoints in a bucket, by copying what is needed into a folder. So `migckpt` alone knows what they mean.

use crate::location::{self, Location};
use anyhow::{Context, Result, bail};
use api::advice::advised;
use checkpoint::series::journal;
use checkpoint::series::store::{self, Checkpoint};
use futures_util::TryStreamExt;
use object_store::ObjectStoreExt;
use std::fs::{DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// A temporary folder with the manifests at a URL, and an empty file for each part, scratch and journal.
struct Outline {
    location: Location,
    folder: tempfile::TempDir,
    /// The files, relative to both.
    files: Vec<String>,
    /// The path in the folder for which the URL stands.
    meant: PathBuf,
}

fn is_numbered(name: &str, extension: &str) -> bool {
    store::number_of(Path::new(name), extension).is_some()
}

fn is_manifest(name: &str) -> bool {
    is_numbered(name, "json")
}

fn is_journal(name: &str) -> bool {
    name.rsplit('/').next().and_then(journal::parse_name).is_some()
}

impl Outline {
    async fn of(url: &str, variables: &[(String, String)]) -> Result<Outline> {
        let (place, one) = url.rsplit_once('/').filter(|(_, last)| is_manifest(last)).unwrap_or((url, ""));
        let location = Location::open(place, variables)?;
        let folder = tempfile::Builder::new().prefix("checkpoints").tempdir()?;
        let listed: Vec<_> = location.store.list(Some(&location.path)).try_collect().await?;
        let mut files = Vec::new();
        for found in listed {
            let Some(parts) = found.location.prefix_match(&location.path) else { continue };
            let parts: Vec<String> = parts.map(|part| part.as_ref().to_string()).collect();
            let name = parts.join("/");
            let contents = match parts.len() {
                1 | 2 if is_manifest(&name) => location.below(&name).read().await?,
                1 | 2
                    if is_numbered(&name, "part")
                        || is_numbered(&name, store::SCRATCH)
                        || is_journal(&name) =>
                {
                    Some(Vec::new())
                }
                _ => None,
            };
            // A job that runs removes its old checkpoints meanwhile.
            let Some(contents) = contents else { continue };
            let path = folder.path().join(&name);
            std::fs::create_dir_all(path.parent().unwrap_or(folder.path()))?;
            std::fs::write(path, contents)?;
            files.push(name);
        }
        let meant = if one.is_empty() { folder.path().to_path_buf() } else { folder.path().join(one) };
        Ok(Outline { location, folder, files, meant })
    }
}

/// Copies a file, which gets its name when it is whole. `false`: the bucket does not have it.
async fn receive(from: &Location, to: &Path) -> Result<bool> {
    let mut pieces = match from.store.get(&from.path).await {
        Err(object_store::Error::NotFound { .. }) => return Ok(false),
        found => found?.into_stream(),
    };
    let mut file = tempfile::NamedTempFile::new_in(to.parent().context("a file has a folder")?)?;
    while let Some(piece) = pieces.try_next().await? {
        file.write_all(&piece).with_context(|| format!("writing {}", to.display()))?;
    }
    file.as_file().sync_all()?;
    file.persist(to)?;
    Ok(true)
}

/// Copies the checkpoint at a URL, or the newest one there, into a folder for its series in `to`. Returns its path.
pub async fn newest(url: &str, variables: &[(String, String)], to: &Path) -> Result<PathBuf> {
    let outline = Outline::of(url, variables).await?;
    let all = store::manifests(&outline.meant).unwrap_or_default();
    let [series] = &all[..] else {
        let why = format!("{url} has the checkpoints of {} jobs", all.len());
        bail!(advised(why, "name one; `mosctl checkpoints list URL` shows them"));
    };
    let found = Checkpoint::at(series.last().context("a series has a checkpoint")?)?;
    let from = match found.folder.strip_prefix(outline.folder.path())?.to_str() {
        Some("") | None => outline.location.clone(),
        Some(name) => outline.location.below(name),
    };
    let folder = to.join(from.path.filename().unwrap_or("bucket"));
    // A checkpoint holds everything that its processes know, passwords too.
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&folder)
        .with_context(|| format!("making {}", folder.display()))?;
    for entry in std::fs::read_dir(&found.folder)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // The job's home has the journal itself, and a restore there has begun it anew. One that is gone was an old one.
        if is_journal(&name) && !folder.join(&name).exists() {
            receive(&from.below(&name), &folder.join(&name)).await?;
        }
    }
    let parts = found.manifest.parts.iter().map(|part| part.name());
    for name in parts.chain(found.manifest.scratch_name()).chain([found.manifest.name()]) {
        if !receive(&from.below(&name), &folder.join(&name)).await? {
            bail!(advised(format!("{}/{name} is missing", from.name), "if its job still runs, try again"));
        }
    }
    File::open(&folder)?.sync_all()?;
    Ok(folder.join(found.manifest.name()))
}

/// Carries out `migd shelf fetch`.
pub async fn fetch(url: &str, to: &Path) -> Result<ExitCode> {
    println!("{}", newest(url, &location::variables(), to).await?.display());
    Ok(ExitCode::SUCCESS)
}

/// Carries out `migd shelf checkpoints`. What `migckpt` removes from the copy is removed from the bucket.
pub async fn checkpoints(verb: &str, url: &str, json: bool) -> Result<ExitCode> {
    let Outline { location, folder, mut files, meant } = Outline::of(url, &location::variables()).await?;
    for name in files.iter().filter(|name| verb == "verify" && !is_manifest(name)) {
        receive(&location.below(name), &folder.path().join(name)).await?;
    }
    let mut command = Command::new(api::beside("migckpt"));
    command.args(["checkpoints", verb]).arg(meant).args(json.then_some("--json"));
    let ran = command.output().context("running migckpt")?;
    files.sort_by_key(|name| !is_manifest(name));
    for name in files.iter().filter(|name| verb == "rm" && !folder.path().join(name).exists()) {
        location.below(name).remove().await?;
    }
    let named = |text: &[u8]| {
        String::from_utf8_lossy(text).replace(&*folder.path().to_string_lossy(), &location.name)
    };
    // A reader may close its pipe.
    let _ = std::io::stdout().write_all(named(&ran.stdout).as_bytes());
    let _ = std::io::stderr().write_all(named(&ran.stderr).as_bytes());
    Ok(ExitCode::from(ran.status.code().unwrap_or(1) as u8))
}
