//! Sockets and network devices.

pub mod loopback;
pub mod netdevice;
pub mod sock_diag;
pub mod socket;
pub mod socket_address;
pub mod socket_group;
pub mod socket_message;
pub mod tap;
