//! Pages and shared memory, of this process and of others.

pub mod huge_pages;
pub(crate) mod own_mapping;
pub mod pagemap_scan;
mod parallel;
pub mod process_vm;
pub mod read_ahead;
pub mod semaphore;
pub mod shared_memory;
pub mod soft_dirty;
pub mod userfaultfd;
