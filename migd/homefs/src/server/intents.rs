//! The handles that threads of hosts are about to open.
//!
//! An OPEN names only a node, and several open files may have that. So a thread looks its handle up in the directory of handles first.

use super::call::Call;
use super::nodes::Node;
use crate::devices::Found;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::AsFd;

/// Most threads with an intent. Beyond them, the lowest ones lose theirs.
const MOST: usize = 4096;

/// A handle that a thread has looked up, and opens by its next request.
#[derive(Clone, Copy)]
pub struct Intent {
    pub node: u64,
    pub handle: u64,
    /// The file is opened to be mapped.
    pub maps: bool,
}

/// The intents, by connection and thread.
#[derive(Default)]
pub struct Intents {
    looked_up: Mutex<BTreeMap<(u64, u32), Intent>>,
    /// Handles that threads mean when they next open a file by its own name ([`crate::named_path`]).
    named: Mutex<BTreeMap<(u64, u32), u64>>,
}

fn set<T>(all: &Mutex<BTreeMap<(u64, u32), T>>, call: &Call<'_>, intent: Option<T>) -> Option<T> {
    let (mut all, thread) = (all.lock(), (call.connection.id, call.header.pid));
    let Some(intent) = intent else { return all.remove(&thread) };
    if all.len() >= MOST {
        all.pop_first();
    }
    all.insert(thread, intent)
}

impl Intents {
    pub fn set(&self, call: &Call<'_>, intent: Intent) {
        set(&self.looked_up, call, Some(intent));
    }

    /// Takes the caller's intent. Any other look-up of the thread shows that it has not opened the handle.
    pub fn take(&self, call: &Call<'_>) -> Option<Intent> {
        set(&self.looked_up, call, None)
    }

    pub fn set_named(&self, call: &Call<'_>, handle: Option<u64>) {
        set(&self.named, call, handle);
    }

    /// The handle that the caller means, if `node` is the same file or the same terminal.
    pub fn take_named(&self, call: &Call<'_>, node: &Node) -> Option<u64> {
        let handle = call.shared.handles.get(set(&self.named, call, None)?).ok()?;
        let found = call.shared.devices.find(node.fd().ok()?.as_fd()).ok()?;
        let meant = call.shared.devices.find(handle.file.as_fd()).ok()?;
        let identity = |found: &Found| match found.kind() {
            libc::S_IFCHR => (0, u64::from(found.st.stx_rdev_major), u64::from(found.st.stx_rdev_minor)),
            _ => (1, found.dev(), found.own_number()),
        };
        (identity(&found) == identity(&meant)).then_some(handle.id)
    }

    pub fn forget_connection(&self, connection: u64) {
        self.looked_up.lock().retain(|(of, _), _| *of != connection);
        self.named.lock().retain(|(of, _), _| *of != connection);
    }
}
