//! Copies the checkpoints of one series into a bucket, as they come.
//!
//! A manifest follows its parts, and is removed before them, so each manifest in the bucket stands for a whole checkpoint.

use crate::location::Location;
use crate::tell;
use anyhow::Result;
use checkpoint::series::journal;
use checkpoint::series::store::{self, Checkpoint, Manifest, PartEntry};
use object_store::buffered::BufWriter;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};

/// How often the folder of the checkpoints is looked at.
pub const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The pause after a copy that has failed.
const AFTER_FAILURE: Duration = Duration::from_secs(2);
/// How often a journal is copied that only shows signs of life.
const BEATS_EVERY: Duration = Duration::from_secs(4);
/// Longest generation that is copied, again and again. A restore refuses a checkpoint that lacks a longer one.
const LONGEST_JOURNAL: u64 = 8 << 20;
/// The time in which a journal gets its last entry after the job's end.
const JOURNAL_ENDS_WITHIN: Duration = Duration::from_secs(1);

/// Copies a job's checkpoints and its journal until it has ended. `has_copy` is called when the bucket has a checkpoint.
pub async fn follow(
    folder: &Path,
    series: &Location,
    keep: usize,
    await_end: impl AsyncFn(),
    has_copy: impl Fn(),
) {
    let (journal, is_over) =
        (Journal { folder, location: series, copied: RefCell::default() }, Cell::new(false));
    let checkpoints = async {
        let (mut copy, mut is_failing) = (Copy::new(series.clone(), keep), false);
        while !is_over.get() {
            let has_ended =
                timeout(if is_failing { AFTER_FAILURE } else { LOOK_EVERY }, await_end()).await.is_ok();
            let copied = copy.follow(folder, &journal).await;
            match &copied {
                Err(error) if !is_failing => tell(&format!(
                    "checkpoints do not reach {}, and are only in {}: {error}",
                    series.name,
                    folder.display()
                )),
                Ok(()) if is_failing => tell(&format!("checkpoints reach {} again", series.name)),
                _ => {}
            }
            copy.manifests.front().inspect(|_| has_copy());
            is_failing = copied.is_err();
            is_over.set(has_ended);
        }
    };
    let journals = async {
        while !is_over.get() {
            // A restore finds out that a copy is behind.
            let _ = journal.copy().await;
            sleep(LOOK_EVERY).await;
        }
        sleep(JOURNAL_ENDS_WITHIN).await;
        let _ = journal.copy().await;
    };
    tokio::join!(checkpoints, journals);
}

/// The copy of a job's journal.
struct Journal<'a> {
    folder: &'a Path,
    location: &'a Location,
    /// The generations in the bucket.
    copied: RefCell<BTreeMap<String, Copied>>,
}

/// Length and time of a file, and when it was copied.
type Copied = (u64, Option<SystemTime>, Instant);

impl Journal<'_> {
    async fn copy(&self) -> Result<()> {
        for entry in std::fs::read_dir(self.folder)?.flatten() {
            let (name, Ok(found)) = (entry.file_name().to_string_lossy().into_owned(), entry.metadata())
            else {
                continue;
            };
            let (length, time) = (found.len(), found.modified().ok());
            let is_there = |&(old_length, old_time, at): &(_, _, Instant)| {
                old_length == length && (old_time == time || at.elapsed() < BEATS_EVERY)
            };
            if journal::parse_name(&name).is_none() || self.copied.borrow().get(&name).is_some_and(is_there) {
                continue;
            }
            let contents = (length <= LONGEST_JOURNAL).then(|| std::fs::read(entry.path()).ok()).flatten();
            self.location.below(&name).write(contents.unwrap_or_default()).await?;
            self.copied.borrow_mut().insert(name, (length, time, Instant::now()));
        }
        Ok(())
    }

    /// The generations in the bucket that no checkpoint in the folder needs any more.
    fn outdated(&self) -> Vec<String> {
        self.copied.borrow().keys().filter(|name| !self.folder.join(name).exists()).cloned().collect()
    }
}

/// The copy of a series' checkpoints.
struct Copy {
    location: Location,
    /// How many checkpoints stay.
    keep: usize,
    /// The manifests in the bucket, oldest first, and the parts there.
    manifests: VecDeque<Manifest>,
    parts: Vec<PartEntry>,
    /// The names of the copies of the scratch that may be there.
    scratches: BTreeSet<String>,
}

impl Copy {
    fn new(location: Location, keep: usize) -> Copy {
        Copy {
            location,
            keep: keep.max(1),
            manifests: VecDeque::new(),
            parts: Vec::new(),
            scratches: BTreeSet::new(),
        }
    }

    /// Copies the newest checkpoint of a folder. Those that came meanwhile are left out, so a slow link never falls behind.
    async fn follow(&mut self, folder: &Path, journal: &Journal<'_>) -> Result<()> {
        let outdated = journal.outdated();
        let newest = || -> io::Result<_> {
            let Some(path) = store::manifests(folder)?.concat().pop() else { return Ok(None) };
            let checkpoint = Checkpoint::at(&path)?;
            let scratch =
                checkpoint.manifest.scratch_name().map(|name| File::open(folder.join(name))).transpose()?;
            Ok(Some((checkpoint.open()?, scratch, Manifest { is_copy: true, ..checkpoint.manifest })))
        };
        let (chain, scratch, manifest) = match newest() {
            Ok(Some((.., manifest))) if self.manifests.back() == Some(&manifest) => {
                return self.prune(self.keep).await;
            }
            Ok(Some(found)) => found,
            // There is none yet, or a newer one has just taken its place.
            Ok(None) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        // Numbers begin anew when the user has emptied the folder.
        if self.manifests.back().is_some_and(|last| last.number >= manifest.number) {
            self.prune(0).await?;
        }
        for (entry, file) in chain.0 {
            if !self.parts.contains(&entry) {
                send(&file, &self.location.below(&entry.name())).await?;
                self.parts.retain(|old| old.number != entry.number);
                self.parts.push(entry);
            }
        }
        if let Some((file, name)) = scratch.zip(manifest.scratch_name()) {
            self.scratches.insert(name.clone());
            send(&file, &self.location.below(&name)).await?;
        }
        let begun = Instant::now();
        let is_copied = |name: &&String| name.is_empty() || journal.copied.borrow().contains_key(*name);
        while ![&manifest.journal, &manifest.home_journal]
            .iter()
            .all(|name| is_copied(name) || !folder.join(name).exists())
        {
            sleep(LOOK_EVERY / 5).await;
            anyhow::ensure!(begun.elapsed() < BEATS_EVERY * 5, "its journal cannot be copied");
        }
        self.location.below(&manifest.name()).write(serde_json::to_vec_pretty(&manifest)?).await?;
        self.manifests.push_back(manifest);
        for name in outdated {
            self.location.below(&name).remove().await?;
            journal.copied.borrow_mut().remove(&name);
        }
        self.prune(self.keep).await
    }

    async fn prune(&mut self, keep: usize) -> Result<()> {
        while self.manifests.len() > keep {
            self.location.below(&self.manifests[0].name()).remove().await?;
            self.manifests.pop_front();
        }
        let is_needed =
            |part: &PartEntry| self.manifests.iter().any(|manifest| manifest.parts.contains(part));
        while let Some(at) = self.parts.iter().position(|part| !is_needed(part)) {
            self.location.below(&self.parts[at].name()).remove().await?;
            self.parts.swap_remove(at);
        }
        let needed = self.manifests.iter().filter_map(Manifest::scratch_name).collect();
        for name in &self.scratches - &needed {
            self.location.below(&name).remove().await?;
            self.scratches.remove(&name);
        }
        Ok(())
    }
}

async fn send(file: &File, to: &Location) -> Result<()> {
    // With 10 MiB in each request, a bucket would refuse a part of more than 100 GiB (10,000 requests).
    let piece = (file.metadata()?.len() / 5000).max(10 << 20) as usize;
    let mut writer =
        BufWriter::with_capacity(Arc::clone(&to.store), to.path.clone(), piece).with_max_concurrency(4);
    let mut file = tokio::io::BufReader::with_capacity(1 << 20, tokio::fs::File::from_std(file.try_clone()?));
    if let Err(error) = tokio::io::copy_buf(&mut file, &mut writer).await {
        // A bucket keeps the pieces of an upload that is not ended.
        let _ = writer.abort().await;
        return Err(error.into());
    }
    Ok(writer.shutdown().await?)
}
