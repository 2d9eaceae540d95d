//! Frames on all of the queue's connections: a length of four bytes, little-endian, and a value in bincode.

use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{self, Read, Write};

/// The most bytes of a frame.
pub const MAX: usize = 16 << 20;

fn config() -> impl bincode::config::Config {
    // The limit counts the memory of decoded values, which is more than their bytes.
    bincode::config::standard().with_limit::<{ 8 * MAX }>()
}

/// Adds a value's frame to a buffer.
pub fn append(buffer: &mut Vec<u8>, value: &impl Serialize) -> io::Result<()> {
    let start = buffer.len();
    buffer.extend([0; 4]);
    let encoded = bincode::serde::encode_into_std_write(value, buffer, config()).map_err(io::Error::other);
    let header = encoded.map(|length| u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());
    let header =
        header.and_then(|header| length(header).map(|_| header)).inspect_err(|_| buffer.truncate(start))?;
    buffer[start..start + 4].copy_from_slice(&header);
    Ok(())
}

/// The length of the value that follows this header.
pub fn length(header: [u8; 4]) -> io::Result<usize> {
    match u32::from_le_bytes(header) as usize {
        length @ ..=MAX => Ok(length),
        length => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a message has {length} bytes, and {MAX} are the most"),
        )),
    }
}

/// Reads the value of a frame.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let decoded = bincode::serde::decode_from_slice(bytes, config());
    decoded.map(|(value, _)| value).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Writes a frame.
pub fn write(mut to: impl Write, value: &impl Serialize) -> io::Result<()> {
    let mut buffer = Vec::new();
    append(&mut buffer, value)?;
    to.write_all(&buffer)
}

/// Reads a frame.
pub fn read<T: DeserializeOwned>(mut from: impl Read) -> io::Result<T> {
    let mut header = [0; 4];
    from.read_exact(&mut header)?;
    let mut bytes = vec![0; length(header)?];
    from.read_exact(&mut bytes)?;
    decode(&bytes)
}
