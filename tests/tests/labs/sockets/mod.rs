//! Sockets and network devices.

mod backlogs;
mod clients;
mod direct;
mod home_sockets;
mod in_flight;
mod loopback;
mod net_devices;
mod own_address;
mod real_servers;
mod servers;
mod unix_sockets;
