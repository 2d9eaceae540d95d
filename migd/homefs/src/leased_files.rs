//! Opens that wait because a program has a lease of the kernel's on their file (fcntl(2)).
//!
//! No signal or freeze ends a guest's wait for home's answer, and the lease may be the guest's own, which it gives up when it gets
//! the signal. So home waits only for a moment, and then answers [`IS_LEASED`]. The host has the call repeated as after an interrupt.

use std::os::fd::OwnedFd;
use std::time::Duration;

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// The first version of the shepherds' protocol that has [`IS_LEASED`].
pub const WITH_LEASED_FILES: u32 = 54;
/// In a reply to an OPEN, instead of an error.
pub const IS_LEASED: i32 = 0x4d4c;

/// Opens a file with flags that lack `O_NONBLOCK`. `None`: a lease is still in the way.
pub fn open_soon(
    open: impl Fn(OFlag) -> Result<OwnedFd, Errno>,
    flags: OFlag,
) -> Result<Option<OwnedFd>, Errno> {
    for pause_ms in [1, 2, 5, 12, 30, 50, 100, 100, 0] {
        match open(flags | OFlag::O_NONBLOCK) {
            Err(Errno::EWOULDBLOCK) => std::thread::sleep(Duration::from_millis(pause_ms)),
            opened => {
                return opened.and_then(|file| fcntl(&file, FcntlArg::F_SETFL(flags)).map(|_| Some(file)));
            }
        }
    }
    Ok(None)
}
