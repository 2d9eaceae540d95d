//! The files of a job's journal ([`checkpoint::series::journal`]). They lie in the folder of its regular checkpoints,
//! and are made and removed with their owner's rights.

use crate::messages::control::Owner;
use checkpoint::series::journal::{Secret, Writer};
use std::io;
use std::path::PathBuf;

/// See the module.
#[derive(Clone)]
pub struct Journals {
    pub folder: PathBuf,
    pub owner: Owner,
    pub secret: Secret,
}

impl Journals {
    /// Begins the generation of the checkpoint with this epoch.
    pub fn begin(&self, epoch: u64) -> io::Result<Writer> {
        self.owner.act(|| Writer::begin(&self.folder, self.secret, epoch))?
    }

    /// Removes the generations before this epoch.
    pub fn remove_before(&self, epoch: u64) {
        if let Err(error) = self.owner.act(|| self.secret.remove_before(&self.folder, epoch)) {
            tracing::warn!(%error, folder = %self.folder.display(), "old journals stay");
        }
    }
}
