//! Freeze, read and rebuild Linux processes.

#![forbid(unsafe_code)]

pub mod cli;
pub mod deputy;
pub mod dump;
pub mod holder;
pub mod image;
pub mod inspect;
pub mod live;
pub mod page_set;
pub mod ranges;
pub mod restore;
pub mod series;
pub mod tracee;
