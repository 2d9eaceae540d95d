//! Leases of single names in folders that are left alone, as files come and go there.
//!
//! `sed -i *`, `gzip *` and `rm *` change a folder with each file, and the other files stay as they are. So answers about regular
//! files can still come ahead. Each rests on its file's watch, and on a watch of the folder that ends only with the folder's rights.
//! The host's kernel does not remember these names.

use std::time::Instant;

use foldhash::HashMap;

use super::State;

/// Bit in the number of such a watch.
pub const BUSY: u64 = 1 << 53;
/// Events after which the watch ends, unless further names were leased. Each write in the folder is one.
const MOST_EVENTS: u32 = 4096;

/// The leased names of a folder.
#[derive(Default)]
pub struct BusyFolder {
    files: HashMap<Vec<u8>, u64>,
    events: u32,
}

impl State {
    /// Notes that a host is told the name of a file.
    pub(super) fn lease_name(&mut self, number: u64, name: &[u8], file: u64) {
        let folder = self.busy.entry(number).or_default();
        folder.files.insert(name.to_vec(), file);
        folder.events = 0;
    }

    /// The watch that an event of such a folder ends: its own, or that of a file. The file's own event may have come before its
    /// watch began.
    pub(super) fn ended_by(&mut self, number: u64, mask: u32, name: Option<&[u8]>) -> Option<u64> {
        let folder = self.busy.entry(number).or_default();
        folder.events += 1;
        let Some(name) = name.filter(|_| folder.events < MOST_EVENTS) else { return Some(number) };
        self.has_passed_over = true;
        if mask & (libc::IN_CREATE | libc::IN_DELETE | libc::IN_MOVE) != 0 {
            self.last_busy = Some(Instant::now());
        }
        (mask & (libc::IN_DELETE | libc::IN_MOVE) != 0).then_some(())?;
        // A notice that is being made may have the name.
        self.last += 1;
        self.last_of.insert(number, self.last);
        folder.files.remove(name)
    }
}
