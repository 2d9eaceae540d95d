//! The files of a job's journal while it is away ([`checkpoint::series::journal`]). Each lies beside its checkpoint, and is made with
//! its owner's rights.

use checkpoint::series::journal::{Origin, Secret, Writer};
use std::io;
use std::path::PathBuf;
use wire::control::Owner;

/// Makes the files of a job's generations.
#[derive(Clone)]
pub struct Journals {
    pub folder: PathBuf,
    pub owner: Owner,
    pub secret: Secret,
}

impl Journals {
    /// Begins the generation of the checkpoint or the move with this epoch.
    pub fn begin(&self, epoch: u64) -> io::Result<Writer> {
        self.owner.act(|| Writer::begin(&self.folder, self.secret, epoch, Origin::now(true)))?
    }
}
