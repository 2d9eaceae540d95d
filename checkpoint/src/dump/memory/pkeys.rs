//! Finds out which protection keys (pkeys(7)) a process has allocated.

use crate::tracee::{Call, Reply};

/// Number of protection keys. All processes have key 0.
pub const KEYS: u8 = 16;

/// Calls that tell which keys are allocated, and change nothing. There is no memory at their address, which the kernel
/// looks at after the key (do_mprotect_pkey in mm/mprotect.c).
pub fn questions() -> Vec<Call> {
    const NOWHERE: u64 = 0xffff_8000_0000_0000;
    let ask =
        |key: u8| Call::may("pkey_mprotect", libc::SYS_pkey_mprotect, [NOWHERE, 4096, 0, key.into(), 0, 0]);
    (0..KEYS).map(ask).collect()
}

/// One bit for each allocated key, by the replies to the [`questions`].
pub fn allocated(replies: &[Reply]) -> u16 {
    let is = |reply: &Reply| reply.errno() == Some(nix::errno::Errno::ENOMEM);
    replies.iter().enumerate().filter(|(_, reply)| is(reply)).fold(0, |keys, (key, _)| keys | 1 << key)
}
