//! The sockets of guests, on both sides.
//!
//! A guest has a network of its own, and home holds each of its addresses for it ([`addresses`] at home, [`own_addresses`] on the host).
//! A stream that leads out of the job stays at home, and the guest uses a [`mirror`] of it. Its [`datagrams`] pass through the sockets that
//! hold its addresses. If another process at home has a socket too, home makes the guest's calls on it ([`forwarded`]).
//! A job with an address of its own needs none of that for TCP and UDP ([`job_address`]). [`traffic`] shows the connections of all jobs.

#![forbid(unsafe_code)]
pub mod addresses;
pub mod datagrams;
pub mod forwarded;
pub mod job_address;
pub mod mirror;
pub mod options;
pub mod own_addresses;
pub mod requests;
mod rtnetlink;
pub mod traffic;
