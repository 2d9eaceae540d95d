//! Page streams: connections of a move that carry the contents of pages.
//!
//! The link between two shepherds serves a guest all the while, and must not wait behind gigabytes. So page
//! contents go over a few connections beside it, each with a thread at either end. Reading a process,
//! compressing, encrypting and sending, receiving, decrypting and placing are under way at the same time.
//! Everything else of a round (mappings, pages that are gone) goes over the link, which also says when a
//! round is over (`migration::transfer::source::precopy`).
//!
//! ```mermaid
//! sequenceDiagram
//!   participant S as source
//!   participant T as target
//!   S->>T: link: mappings of a round
//!   par
//!     S->>T: page stream 1: pages
//!   and
//!     S->>T: page stream 2: pages
//!   end
//!   S->>T: each page stream: the round's end
//!   S->>T: link: nothing more comes of this round
//!   T->>S: link: all of it is placed
//! ```
//!
//! Home dials the page streams, whichever side sends. The target's daemon hands them to the host shepherd
//! ([`arrivals`]). Each begins by saying what it is for:
//!
//! ```text
//! 0..4   b"mgLN"
//! 4      version (2)
//! 5      0: the dialling side sends, 1: the accepting side sends,
//!        2: the accepting side asks for pages ([`asking`]), 3: the dialling side does
//! 6..8   0
//! 8..16  number of the move, little-endian
//! ```

pub mod arrivals;
pub mod asking;
mod compression;
mod delta;
mod frame;
pub mod inbound;
pub mod outbound;
pub mod relay;
mod tls;

pub use frame::Pages;
pub use tls::TlsStream;

use std::io::{self, Read, Write};

/// How many page streams carry the pages of a move.
pub const PAGE_STREAMS: usize = 2;

const MAGIC: &[u8; 4] = b"mgLN";

const VERSION: u8 = 2;

const HELLO: usize = 16;

/// The side that sends on a page stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Sender {
    /// The dialling side: home.
    Home,
    /// The accepting side: the host.
    Host,
    /// The dialling side, which sends only pages that it is asked for.
    Asked,
    /// The accepting side, which sends only pages that it is asked for.
    Asks,
}

/// Says what a new page stream is for.
pub fn greet(page_stream: &mut impl Write, epoch: u64, sender: Sender) -> io::Result<()> {
    let mut hello = [0; HELLO];
    hello[..4].copy_from_slice(MAGIC);
    (hello[4], hello[5]) = (VERSION, sender as u8);
    hello[8..].copy_from_slice(&epoch.to_le_bytes());
    page_stream.write_all(&hello)
}

/// Reads what a new page stream is for: the number of its move, and the side that sends.
pub fn greeted(page_stream: &mut impl Read) -> io::Result<(u64, Sender)> {
    let mut hello = [0; HELLO];
    page_stream.read_exact(&mut hello)?;
    let sender = match hello[5] {
        0 => Sender::Home,
        1 => Sender::Host,
        2 => Sender::Asked,
        3 => Sender::Asks,
        _ => return Err(io::ErrorKind::InvalidData.into()),
    };
    if &hello[..4] != MAGIC || hello[4] != VERSION || hello[6..8] != [0; 2] {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a page stream of this version"));
    }
    let epoch = hello[8..].try_into().expect("eight bytes");
    Ok((u64::from_le_bytes(epoch), sender))
}

pub const PAGE: usize = 4096;

/// Whether all bytes are zero. Most pages that are not differ in the first bytes.
pub fn is_zero(page: &[u8]) -> bool {
    page[..64].iter().all(|&byte| byte == 0)
        && page.as_chunks().0.iter().all(|&word| u64::from_ne_bytes(word) == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_greeting_is_understood_and_nothing_else() {
        for sender in [Sender::Home, Sender::Host, Sender::Asked, Sender::Asks] {
            let mut bytes = Vec::new();
            greet(&mut bytes, 77, sender).expect("written");
            assert_eq!(greeted(&mut bytes.as_slice()).expect("read"), (77, sender));
            for at in 0..8 {
                let mut changed = bytes.clone();
                changed[at] ^= 0x82;
                assert!(greeted(&mut changed.as_slice()).is_err(), "changed at {at}");
            }
            assert!(greeted(&mut &bytes[..9]).is_err());
        }
    }
}
