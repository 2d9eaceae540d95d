//! Mirrors: sockets of home's that a guest uses at the speed of its host's kernel.
//!
//! Home keeps the real socket. The guest gets a socket of its sandbox with the same two addresses, the *mirror*, whose other end
//! belongs to the host shepherd. A pump on either node copies the bytes across the link.
//!
//! ```text
//! peer ── real socket ── home's pump ══ link ══ host's pump ── far end ── mirror ── guest
//! ```
//!
//! The real socket is complete at each freeze, so a mirror is never moved, only made anew:
//!
//! - Home only peeks at what comes in. It takes bytes out when the host reports that the guest has read them.
//! - In a freeze, the host sends all that the guests have written, and home's kernel takes it whatever the limit of its buffer.
//! - Home accepts a connection only for a guest that is in accept(2). Until then a *bell*, a connection of the host shepherd's own,
//!   makes the guest's listener readable.
//!
//! Datagrams of UDP take these pumps too. Two mirrors whose real sockets are connected with each other take a [direct path](direct).

mod direct;
mod gathering;
pub mod home;
pub mod host;
pub mod options;
mod packets;
mod pump;
mod repair;
mod unwritten;

pub use direct::Underlay;
pub use packets::{Description, Ends, Id, Listener};
pub use pump::Carrier;

/// Tells a host that programs of home's receive datagrams at these addresses of its loopback device.
pub(crate) fn tell_served(host: &dyn Carrier, addresses: impl IntoIterator<Item = std::net::SocketAddr>) {
    pump::send_all(host, &Vec::from_iter(addresses.into_iter().map(packets::ToHost::Served)));
}
