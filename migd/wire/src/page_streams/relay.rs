//! Passes pages on from one host to another, at home.

use super::{TlsStream, asking};
use machine::priority;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};

/// How much is passed on at once, bytes.
const PIECE: usize = 64 << 10;

/// Page streams from a source to a target that pass through home. When this is dropped, they end.
#[derive(Default)]
pub struct Relay(Vec<TcpStream>);

impl Relay {
    /// Passes on the requests of a target for pages, and the answers of the source.
    pub fn add_asking(&mut self, mut asks: TlsStream, answers: TlsStream) -> io::Result<()> {
        let sockets = [asks.socket()?, answers.socket()?];
        let ends = [asks.socket()?, answers.socket()?];
        linux::threads::spawn("asked-relay", move || {
            priority::hurry();
            let ended = asking::hand_on(&mut asks, answers);
            tracing::debug!(?ended, "nothing more is asked for");
            for end in ends {
                let _ = end.shutdown(Shutdown::Both);
            }
        })?;
        self.0.extend(sockets);
        Ok(())
    }

    /// Passes on what comes by one page stream.
    pub fn add(&mut self, mut from: TlsStream, mut to: TlsStream) -> io::Result<()> {
        let sockets = [from.socket()?, to.socket()?];
        let ends = [from.socket()?, to.socket()?];
        linux::threads::spawn("pages-relay", move || {
            let mut bytes = vec![0; PIECE];
            let ended = loop {
                match from.read(&mut bytes) {
                    Ok(0) => break Ok(()),
                    Ok(n) => {
                        if let Err(error) = to.write_all(&bytes[..n]) {
                            break Err(error);
                        }
                    }
                    Err(error) => break Err(error),
                }
            };
            tracing::debug!(?ended, "a page stream that was handed on has ended");
            for end in ends {
                let _ = end.shutdown(Shutdown::Both);
            }
        })?;
        self.0.extend(sockets);
        Ok(())
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        for socket in &self.0 {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}
