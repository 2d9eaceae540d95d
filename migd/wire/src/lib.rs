//! What shepherds say to each other and to their daemons, and the connections that carry it.
//!
//! | modules | |
//! |---|---|
//! | [`session`], [`parcel`], [`sandbox`], [`settings`] | messages between a home shepherd and a host shepherd |
//! | [`link`], [`page_streams`] | their connections |
//! | [`rounds`], [`shared_memory`], [`chunks`] | the streams of a move and of a checkpoint |
//! | [`control`], [`control_socket`], [`local`] | messages between the processes of one node |

#![forbid(unsafe_code)]
pub mod chunks;
pub mod control;
pub mod control_socket;
pub mod folders;
pub mod link;
pub mod local;
pub mod page_streams;
pub mod parcel;
pub mod rounds;
pub mod sandbox;
pub mod session;
pub mod settings;
pub mod shared_memory;
