//! The machine as a guest sees it: its kernel, its CPUs, its accounts, and the files in `/proc` and `/dev` that tell of it.

mod adaptation;
pub mod affinity;
mod home;
mod host;
pub mod machine_files;
pub mod messages;
pub mod shield;
mod start_times;
mod uname;
mod urings;

pub use home::AtHome;
pub use host::OnHost;
