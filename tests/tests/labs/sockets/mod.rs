//! Sockets and network devices.

mod backlogs;
mod clients;
mod home_sockets;
mod in_flight;
mod loopback;
mod net_devices;
mod own_address;
mod unix_sockets;
