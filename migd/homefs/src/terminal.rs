//! The requests by which a program asks whether a file is a terminal (`host/terminals.rs`, `home/streams.rs`).
//!
//! Interpreters and shells ask that for each file that they open. The host's kernel answers for its own files, and passes the request on
//! for home's. So no seccomp filter has to report it, which costs four times as much, and lets a signal end the call with `EINTR`.

use crate::abi::Reader;
use linux::terminal_ioctl::{Argument, argument};

/// The first version of the shepherds' protocol in which home's view answers these requests.
pub const WITH_TERMINAL_TESTS: u32 = 51;
/// The requests of the C libraries. None of them concerns job control.
pub const IS_TERMINAL: [libc::Ioctl; 3] = [libc::TCGETS, libc::TCGETS2, libc::TIOCGWINSZ];

/// One of these requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TerminalTest {
    pub handle: u64,
    pub request: u32,
    /// The place of the result in the caller's memory, and its length.
    pub address: u64,
    pub length: usize,
    /// The request's number tells that length, so the kernel writes the result itself.
    pub is_sized: bool,
}

impl TerminalTest {
    /// Reads a `struct fuse_ioctl_in`. `None`: it has another request.
    pub fn read(body: &[u8]) -> Option<TerminalTest> {
        let mut r = Reader(body);
        let (handle, _flags, request, address) = (r.u64().ok()?, r.u32().ok()?, r.u32().ok()?, r.u64().ok()?);
        let (_in_size, out_size) = (r.u32().ok()?, r.u32().ok()?);
        match argument(request) {
            Some(Argument::Out(length)) if IS_TERMINAL.contains(&request.into()) => {
                Some(TerminalTest { handle, request, address, length, is_sized: out_size > 0 })
            }
            _ => None,
        }
    }
}
