//! Everything that is said on the wire during a move, and between a daemon and its shepherds.

pub mod control;
pub mod control_socket;
pub mod rounds;
pub mod session;
pub mod settings;
