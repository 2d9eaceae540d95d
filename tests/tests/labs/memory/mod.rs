//! Memory on its way, and memory that processes share.

mod late_changes;
mod late_children;
mod late_pages;
mod mapped_files;
mod memory_files;
mod pools;
mod precopy;
mod revisits;
mod room;
mod segments;
mod semaphores;
mod shared_memory;
