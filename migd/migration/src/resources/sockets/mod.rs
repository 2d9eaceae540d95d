//! Sockets in a move, and the calls of guests on them. [`net`] has the messages, the addresses, and the calls that home makes.

pub mod home;
mod host;
mod messages;

pub use home::AtHome;
pub use host::OnHost;
pub use host::internet::needs_home_socket;
