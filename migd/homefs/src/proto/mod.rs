//! What a host and home say to each other. A frame is one typed message, followed by a payload of raw bytes.

pub mod fuse;
mod messages;
pub mod paths;
pub mod semaphore;
mod stat;
pub(crate) mod streams;

pub use messages::*;
pub use stat::*;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;

/// The node of the directory of handles.
pub const TOKEN_DIR_ID: u64 = 2;
/// Names in the root on which each host mounts a file system of its own.
pub const COVERED: [&[u8]; 2] = [b"dev", b"proc"];
/// Bit of a handle's number: the other bits are the number of a node, which a guest has opened with `O_PATH`. Home is not told of
/// such an open, so it has no handle for it.
pub const OF_NODE: u64 = 1 << 63;
/// Most numbers in one message, so that it fits into a frame.
pub const MOST_ITEMS: usize = 4096;
/// Most walks of one request.
pub const MOST_WALKS: usize = 256;

/// Most bytes that decoding a message may allocate.
const LIMIT: usize = 16 << 20;
const CODEC: Configuration<LittleEndian, Varint, Limit<LIMIT>> = bincode::config::standard().with_limit();

/// One direction of a connection. Frames come out at the other side's `deliver` in their order.
pub trait Wire: Send + Sync {
    /// Sends a frame, and may wait for room. An error means that the connection is lost.
    fn send(&self, frame: Vec<u8>) -> io::Result<()>;

    /// Sends a frame for which nobody waits. It may stay here for a moment, to go with the next ones.
    fn send_soon(&self, frame: Vec<u8>) -> io::Result<()> {
        self.send(frame)
    }
}

/// The frame of a message, with a payload that consists of these parts.
pub fn encode(message: &impl Serialize, payload: &[&[u8]]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(256 + payload.iter().map(|part| part.len()).sum::<usize>());
    bincode::serde::encode_into_std_write(message, &mut frame, CODEC).expect("a vector takes any message");
    payload.iter().for_each(|part| frame.extend_from_slice(part));
    frame
}

/// The message of a frame, and its payload.
pub fn decode<T: DeserializeOwned>(frame: &[u8]) -> io::Result<(T, &[u8])> {
    let (message, length) = bincode::serde::decode_from_slice(frame, CODEC)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok((message, &frame[length..]))
}
