//! Credentials and sandboxes.

pub mod act_as;
pub mod as_user;
mod capabilities;
pub mod keys;
pub mod landlock;
pub mod rights;
pub mod seccomp;
