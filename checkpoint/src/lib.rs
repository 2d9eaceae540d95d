//! Freeze, read and rebuild Linux processes.
//!
//! Each module uses only those to its right:
//! `cli`, `deputy`, `restore`, `series`, `live`, `gpu`, `dump`, `inspect`, `tracee`, `patches`, `image`.

#![forbid(unsafe_code)]

mod bytes;
pub mod cli;
pub mod container;
pub mod deputy;
pub mod dump;
pub mod gpu;
pub mod holder;
pub mod image;
pub mod inspect;
pub mod live;
pub mod page_set;
pub mod patches;
pub mod ranges;
pub mod restore;
pub mod series;
pub mod tracee;
