//! Copies the checkpoints of one series into a bucket, as they come.
//!
//! A manifest follows its parts, and is removed before them, so each manifest in the bucket stands for a whole checkpoint.

use crate::shelf::Shelf;
use anyhow::Result;
use checkpoint::series::store::{self, Checkpoint, Manifest, PartEntry};
use object_store::buffered::BufWriter;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;

/// The copy of a series.
pub struct Copy {
    shelf: Shelf,
    /// How many checkpoints stay.
    keep: usize,
    /// The manifests in the bucket, oldest first, and the parts there.
    manifests: VecDeque<Manifest>,
    parts: Vec<PartEntry>,
}

impl Copy {
    pub fn new(shelf: Shelf, keep: usize) -> Copy {
        Copy { shelf, keep: keep.max(1), manifests: VecDeque::new(), parts: Vec::new() }
    }

    /// Copies the newest checkpoint of a folder. Those that came meanwhile are left out, so a slow link never falls behind.
    pub async fn follow(&mut self, folder: &Path) -> Result<()> {
        let newest = || -> io::Result<_> {
            let Some(path) = store::manifests(folder)?.concat().pop() else { return Ok(None) };
            let checkpoint = Checkpoint::at(&path)?;
            Ok(Some((checkpoint.open()?, checkpoint.manifest)))
        };
        let (chain, manifest) = match newest() {
            Ok(Some((_, manifest))) if self.manifests.back() == Some(&manifest) => {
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
                send(&file, &self.shelf.below(&entry.name())).await?;
                self.parts.retain(|old| old.number != entry.number);
                self.parts.push(entry);
            }
        }
        self.shelf.below(&manifest.name()).write(serde_json::to_vec_pretty(&manifest)?).await?;
        self.manifests.push_back(manifest);
        self.prune(self.keep).await
    }

    async fn prune(&mut self, keep: usize) -> Result<()> {
        while self.manifests.len() > keep {
            self.shelf.below(&self.manifests[0].name()).remove().await?;
            self.manifests.pop_front();
        }
        let is_needed =
            |part: &PartEntry| self.manifests.iter().any(|manifest| manifest.parts.contains(part));
        while let Some(at) = self.parts.iter().position(|part| !is_needed(part)) {
            self.shelf.below(&self.parts[at].name()).remove().await?;
            self.parts.swap_remove(at);
        }
        Ok(())
    }
}

async fn send(file: &File, to: &Shelf) -> Result<()> {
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
