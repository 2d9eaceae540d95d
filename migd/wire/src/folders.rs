//! The shared folders that guests use on their host's own mounts (docs/internals/shared-folders.md).

use linux::proc::status::CredsImage;
use machine::shared_folder::Folder;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The folders that home lets a host use for the guests that come.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Offer {
    pub folders: Folders,
    /// The credentials of the guests, who all have one user.
    pub user: Option<CredsImage>,
    /// The guests come from a host that uses these folders.
    pub are_in_use: bool,
    /// The guests may bring locks on files of these folders.
    pub has_locks: bool,
}

/// A host's answer to an [`Offer`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Verdict {
    pub used: Folders,
    /// The other folders, each with the reason.
    pub refused: Vec<(PathBuf, String)>,
}

/// Some shared folders.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Folders(pub Vec<Folder>);

impl Folders {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The folder in which a path lies.
    pub fn of(&self, path: &[u8]) -> Option<&Folder> {
        self.0.iter().find(|folder| folder.has(path))
    }

    pub fn any_is_writable(&self) -> bool {
        self.0.iter().any(Folder::is_writable)
    }

    /// Those whose caches have to be emptied when guests come from another node.
    pub fn loose(&self) -> impl Iterator<Item = &Folder> {
        self.0.iter().filter(|folder| folder.has_loose_caches())
    }
}
