//! Live migration, pre-copy: finds the pages of a process that have to be sent while it still runs.
//!
//! A [`Tracker`] reports round by round which pages a running process has changed. The first round gives all pages.
//! Each further round gives the *dirty pages*, which were written since they were given last. When the rounds have
//! become short ([`convergence`]), the process is frozen, and a last look gives the pages that are still missing.
//!
//! ```mermaid
//! sequenceDiagram
//!   participant T as tracker
//!   participant P as process, running
//!   T->>P: one thread makes a userfaultfd and closes it again
//!   loop each round
//!     T->>P: mappings as they are now; new ones are registered
//!     T->>P: PAGEMAP_SCAN: dirty pages, armed again in the same walk
//!     P-->>T: their contents, read after that
//!   end
//!   Note over P: frozen
//!   T->>P: PAGEMAP_SCAN without arming: the last dirty pages
//! ```
//!
//! Why no change is lost:
//! - A page is read after it was armed. A write between the two makes it dirty in the next round.
//! - Memory that is not registered is new, and all its pages are dirty. This holds for mappings that were made,
//!   replaced or moved (mremap(2)) since the last round. The kernel reports such memory itself
//!   (`PM_SCAN_CHECK_WPASYNC`).
//! - A page that is gone (`MADV_DONTNEED`) is reported as [`Change::Gone`]. Everything outside of all mappings is gone.
//! - After execve(2) the tracker begins anew ([`Change::Anew`]).
//! - Buffers of reads that wait count as dirty, whatever the page table says. Data may reach them without a page table
//!   (O_DIRECT, FUSE).
//!
//! Kernels before 6.7 cannot arm pages one by one. There the process is stopped for a moment at the beginning of each
//! round, while the marks of its whole page table are read and cleared (`tracker/noted.rs`). The rest is the same.
//!
//! Writes of other processes to shared memory do not show in the page table of this process. Such mappings are named
//! and left to the freeze ([`mapping_kind`]), or followed for a whole family ([`SharedMemory`]).

mod attach;
mod common_pages;
pub mod convergence;
mod deferred_pages;
mod error;
pub mod hot;
mod identity;
mod in_flight;
pub mod in_use;
pub mod mapping_kind;
mod previous_mappings;
mod reader;
mod shared_memory;
pub mod source;
pub mod stream;
mod tracker;

pub use common_pages::Parent;
pub use deferred_pages::DeferredPages;
pub use error::LiveError;
pub use identity::{Identity, is_copy_of};
pub use mapping_kind::Untracked;
pub use shared_memory::{Seen, SharedMemory};
pub use tracker::{Round, Tracker, can_track, disarm};

use crate::image::Vma;
pub use reader::{Contents, WHOLE};

/// A change of the process' memory, which a target applies to its copy.
#[derive(Debug)]
pub enum Change<'a> {
    /// The process runs another program: everything that was reported before is void.
    Anew,
    /// The mappings at the beginning of the round. Memory outside of them is gone. Their flags may be those of a moment
    /// later, except in the last look.
    Mappings(&'a [Vma]),
    /// Other memory has taken the place of the memory that was reported in the round before. The target drops its pages
    /// of this range, and all pages that exist follow.
    Replaced {
        /// First address.
        addr: u64,
        /// Length, bytes.
        len: u64,
    },
    /// Pages have these contents.
    Data {
        /// Address of the first page.
        addr: u64,
        /// Contents of whole pages, at most 1 MiB.
        bytes: Contents<'a>,
    },
    /// Pages are like those that the target has of the parent at the same addresses. Only given after
    /// [`Tracker::compare_with`].
    Common {
        /// First address.
        addr: u64,
        /// Length, bytes.
        len: u64,
    },
    /// Pages are zero.
    Zero {
        /// First address.
        addr: u64,
        /// Length, bytes.
        len: u64,
    },
    /// The range has no private pages any more: it is fresh memory, or shows the pages of its file.
    Gone {
        /// First address.
        addr: u64,
        /// Length, bytes.
        len: u64,
    },
}
