//! The messages about mapped files.

use serde::{Deserialize, Serialize};
use wire::parcel::{Message, Traits};

/// How home protects a mapped file. Its answer to [`Question::MayMap`] is this number, or 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mapping {
    /// As long as a guest has the file.
    Guarded = 1,
    /// For the whole stay, against writers.
    Leased = 2,
}

/// A guest's question about a mapping.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// Whether the file of this handle may be mapped shared on the host: a [`Mapping`], or 0.
    MayMap(u64),
}

impl Message for Question {
    const NAME: &'static str = "mappings";

    fn traits(&self) -> Traits {
        Traits::TRANSIENT
    }
}

/// The steps of a pause for other users of a mapped file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Notice {
    /// To the host: others wait to open the files with these inode numbers. The guests must not run until [`Notice::Resume`], or
    /// until they are home.
    Pause(Vec<u64>),
    /// To home: the guests are paused, and the pages of these files are home. Each inode number comes with whether a guest still has
    /// the file open or mapped.
    Paused(Vec<(u64, bool)>),
    /// To the host: the pause is over.
    Resume,
}

impl Message for Notice {
    const NAME: &'static str = "mapped files";
}
