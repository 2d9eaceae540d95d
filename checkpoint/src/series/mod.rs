//! Checkpoints of processes that run on. Each holds only the pages that have changed since the one before.
//!
//! | file | what |
//! |---|---|
//! | `taking` | follows the processes' memory, and writes a part for each checkpoint |
//! | `part` | the format of a part |
//! | `home_files` | what the files of a guest are at its home |
//! | `copies` | files that the processes change in place, as they were |
//! | `scratch` | the job's own temporary files, as they were |
//! | `journal` | changes of files since a checkpoint |
//! | `store` | parts and manifests in a folder |
//! | `disk` | makes and opens their files |
//! | `merge` | reads the parts of a checkpoint as one ordinary image |

pub mod copies;
mod disk;
mod home_files;
pub mod journal;
mod merge;
mod part;
pub mod scratch;
pub mod store;
mod taking;
#[cfg(test)]
mod tests;

pub use home_files::{HomeFiles, MappedAtHome, Nameless, OpenAtHome};
pub use merge::Merged;
pub use part::Part;
pub use store::Chain;
pub use taking::{Series, SeriesError, Taken};
