//! Names, nodes and requests of POSIX semaphores that stay at home (`docs/internals/semaphores.md`).

use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// Prefix of a name in the directory of handles: the number of a semaphore's handle follows.
pub const PREFIX: &str = "sem.";
/// The upper bits of a semaphore's node. The others are its handle.
const NODE: u64 = 1 << 61 | 1 << 48;

/// The node under which hosts map the semaphore with this handle. The file's own node would have pages.
pub fn node_of(handle: u64) -> u64 {
    NODE | handle
}

/// The handle of the semaphore that has this node.
pub fn handle_of_node(node: u64) -> Option<u64> {
    Some(node ^ NODE).filter(|handle| handle >> 48 == 0)
}

/// The handle of the semaphore that has this name in the directory of handles.
pub fn handle_named(name: &[u8]) -> Option<u64> {
    std::str::from_utf8(name).ok()?.strip_prefix(PREFIX)?.parse().ok()
}

/// The handle of the semaphore that a guest has mapped by this path.
pub fn semaphore_at(path: &[u8]) -> Option<u64> {
    let path = path.strip_suffix(b" (deleted)").unwrap_or(path);
    handle_named(path.strip_prefix(b"/.migd-")?.splitn(2, |&byte| byte == b'/').nth(1)?)
}

/// An operation of a guest on some bytes of a semaphore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Load,
    Add(u64),
    /// Stores the second value if the bytes have the first one.
    Exchange(u64, u64),
    /// Sleeps if the bytes have this value.
    Wait(u32),
    /// Wakes so many sleepers.
    Wake(u32),
}

/// An access that home makes for a guest. Its reply is the bytes' old value, or futex(2)'s result (u64).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub offset: u64,
    /// 4 or 8 bytes.
    pub width: u64,
    pub action: Action,
}

impl Access {
    /// Whether the access is to a whole number of 4 or 8 bytes.
    pub fn is_aligned(self) -> bool {
        matches!(self.width, 4 | 8) && self.offset.is_multiple_of(self.width)
    }

    /// Makes the access to the word that contains its bytes, and returns their old value.
    pub fn apply(self, word: &AtomicU64) -> u64 {
        let (shift, mask) = (self.offset % 8 * 8, u64::MAX >> (64 - 8 * self.width));
        let change = |whole: u64| {
            let new = match (self.action, whole >> shift & mask) {
                (Action::Add(more), old) => old.wrapping_add(more),
                (Action::Exchange(expected, new), old) if old == expected & mask => new,
                _ => return None,
            };
            Some(whole & !(mask << shift) | (new & mask) << shift)
        };
        let (Ok(whole) | Err(whole)) = word.try_update(SeqCst, SeqCst, change);
        whole >> shift & mask
    }
}
