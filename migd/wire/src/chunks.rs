//! The part of a checkpoint on its way to the thread that writes it. A length (u32, little-endian) comes before each chunk.
//! Length 0 ends the part, and a last chunk tells whether the checkpoint was taken.

use checkpoint::image::codec;
use checkpoint::series::Taken;
use std::io::{self, Read, Write};

/// Longest chunk, bytes.
const LONGEST: usize = 256 << 10;

/// The figures of a checkpoint, or the reason why there is none.
pub type Outcome = Result<Taken, String>;

pub struct Chunks<W>(pub W);

impl<W: Write> Chunks<W> {
    pub fn end(mut self, outcome: &Outcome) -> io::Result<()> {
        self.0.write_all(&0u32.to_le_bytes())?;
        self.write_all(&codec::encode(outcome).map_err(io::Error::other)?)?;
        self.0.flush()
    }
}

impl<W: Write> Write for Chunks<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(LONGEST)];
        if !chunk.is_empty() {
            self.0.write_all(&(chunk.len() as u32).to_le_bytes())?;
            self.0.write_all(chunk)?;
        }
        Ok(chunk.len())
    }

    /// Nobody reads a part before its end.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Receives a part, and gives each chunk to `each`. An error of `each` is the outcome.
pub fn receive(mut input: impl Read, mut each: impl FnMut(&[u8]) -> Result<(), String>) -> Outcome {
    let mut chunk = Vec::new();
    let mut next = |chunk: &mut Vec<u8>| -> io::Result<()> {
        let mut length = [0; 4];
        input.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > LONGEST {
            return Err(io::ErrorKind::InvalidData.into());
        }
        chunk.resize(length, 0);
        input.read_exact(chunk)
    };
    let broken = |error: io::Error| format!("its memory did not arrive: {error}");
    loop {
        next(&mut chunk).map_err(broken)?;
        if chunk.is_empty() {
            next(&mut chunk).map_err(broken)?;
            return codec::decode(&chunk).map_err(|error| broken(io::Error::other(error)))?;
        }
        each(&chunk)?;
    }
}
