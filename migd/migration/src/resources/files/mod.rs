//! Open files of home's: their handles, the positions and flags that others share, inotifies, and whole file systems.
//!
//! Reads and writes go through [`homefs`]. This resource has the calls that FUSE does not pass on.

pub mod home;
pub mod host;
mod messages;

pub use home::AtHome;
pub use host::OnHost;
