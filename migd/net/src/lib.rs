//! The sockets of guests, on both sides.
//!
//! A guest has a loopback device of its own, and home holds each of its addresses for it ([`addresses`] at home, [`own_addresses`] on
//! the host). A socket that leads out of the job stays at home, which makes the guest's calls on it ([`forwarded`]).
//! A job with an address of its own needs neither ([`job_address`]).

#![forbid(unsafe_code)]
pub mod addresses;
pub mod forwarded;
pub mod job_address;
pub mod options;
pub mod own_addresses;
pub mod requests;
