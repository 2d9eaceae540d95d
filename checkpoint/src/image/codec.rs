//! The one place that turns images and messages into bytes: bincode 2, fixed-width integers,
//! little-endian, with a limit. A decoder must consume its input whole, so that a frame cannot
//! carry anything unread.

use serde::{Serialize, de::DeserializeOwned};
use std::io::{self, Read, Write};

/// Largest encoded message, bytes: bounds what a lying length can make us allocate.
pub const LIMIT: usize = 64 << 20;

/// An error of encoding or decoding.
#[derive(Debug, thiserror::Error)]
pub enum CodecError {
    /// The value does not fit or cannot be encoded.
    #[error("cannot encode: {0}")]
    Encode(#[from] bincode::error::EncodeError),
    /// The bytes are truncated, hostile or of another version.
    #[error("cannot decode: {0}")]
    Decode(#[from] bincode::error::DecodeError),
    /// Bytes were left over.
    #[error("{0} bytes left over after the message")]
    Trailing(usize),
    /// The message is longer than [`LIMIT`].
    #[error("message of {0} bytes is over the limit of {LIMIT}")]
    TooLong(usize),
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_fixed_int_encoding().with_little_endian().with_limit::<LIMIT>()
}

/// Encodes one message.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let bytes = bincode::serde::encode_to_vec(value, config())?;
    if bytes.len() > LIMIT {
        return Err(CodecError::TooLong(bytes.len()));
    }
    Ok(bytes)
}

/// Decodes one message that must fill `bytes` exactly.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) = bincode::serde::decode_from_slice(bytes, config())?;
    if used != bytes.len() {
        return Err(CodecError::Trailing(bytes.len() - used));
    }
    Ok(value)
}

/// Decodes a message that may have been made before its last fields were added. Missing fields get their default
/// values, which must be encoded as zeros: 0, false, `None`, an empty list.
pub fn decode_older<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    /// Bound on the size of all fields that were added to a message, bytes.
    const ADDED: usize = 4096;
    let mut longer = Vec::with_capacity(bytes.len() + ADDED);
    longer.extend_from_slice(bytes);
    longer.resize(bytes.len() + ADDED, 0);
    let (value, used) = bincode::serde::decode_from_slice(&longer, config())?;
    match bytes.len().checked_sub(used) {
        Some(left) if left > 0 => Err(CodecError::Trailing(left)),
        _ => Ok(value),
    }
}

/// Writes a value behind its length.
pub fn write_framed(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let body = encode(value).map_err(io::Error::other)?;
    out.write_all(&[&(body.len() as u32).to_le_bytes()[..], &body].concat())
}

/// Reads what [`write_framed`] has written.
pub fn read_framed<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    let (mut length, mut body) = ([0; 4], Vec::new());
    from.read_exact(&mut length)?;
    // Memory is taken as the bytes come.
    from.take(u64::from(u32::from_le_bytes(length)).min(LIMIT as u64)).read_to_end(&mut body)?;
    decode(&body).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let bytes = encode(&(1u32, "ab".to_string(), Some(7i64))).expect("encodes");
        assert_eq!(bytes, [1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, b'a', b'b', 1, 7, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn fields_that_were_added() {
        type New = (u32, String, Vec<u8>, Option<u64>, bool, Vec<(i32, i32)>);
        let old = encode(&(7u32, "ab".to_string())).expect("encodes");
        let read: New = decode_older(&old).expect("decodes");
        assert_eq!(read, (7, "ab".into(), Vec::new(), None, false, Vec::new()));
        let new =
            encode(&(7u32, "ab".to_string(), vec![1u8], Some(2u64), true, vec![(3, 4)])).expect("encodes");
        assert_eq!(decode_older::<New>(&new).expect("decodes").5, [(3, 4)]);
        std::assert_matches!(decode_older::<(u32, String)>(&new), Err(CodecError::Trailing(_)));
    }

    #[test]
    fn refuses_what_is_left_over_or_cut() {
        let mut bytes = encode(&(1u32, 2u32)).expect("encodes");
        assert!(decode::<(u32, u32)>(&bytes[..7]).is_err());
        bytes.push(0);
        std::assert_matches!(decode::<(u32, u32)>(&bytes), Err(CodecError::Trailing(1)));
        // A vector that claims 2^60 elements must be an error, not an allocation.
        let hostile = (1u64 << 60).to_le_bytes();
        assert!(decode::<Vec<u8>>(&hostile).is_err());
    }
}
