//! Reads the entries of a folder.

use crate::client::cache::List;
use crate::client::call::Call;
use crate::proto::Hints;
use crate::proto::fuse::{Answer, Dirent, TransferIn};
use std::sync::Arc;

/// A place in a list. A reader keeps the list with which it has begun: where the file system finds a position by counting entries,
/// one that went on in a changed folder would miss some.
pub struct Cursor {
    list: Arc<List>,
    /// The position at which the last request has ended, and its place in the entries.
    next: (i64, usize),
}

impl Cursor {
    /// The entries from a position on, as far as they fit. `None`: the list has no such position.
    fn read(&mut self, position: i64, size: usize) -> Option<Vec<u8>> {
        let entries = &self.list.entries;
        if self.next.0 != position {
            let mut end = 0;
            Dirent::all(entries)
                .inspect(|entry| end += entry.size())
                .find(|entry| entry.head.off as i64 == position)?;
            self.next = (position, end);
        }
        let start = self.next.1;
        for entry in Dirent::all(&entries[start..]) {
            if self.next.1 + entry.size() > start + size {
                break;
            }
            self.next = (entry.head.off as i64, self.next.1 + entry.size());
        }
        Some(entries[start..self.next.1].to_vec())
    }
}

pub fn read(call: &Call<'_>) -> Answer<()> {
    let read: TransferIn = call.request.arguments()?;
    // A folder that the job has brought along has no lease, and its position is home's.
    let known = call.file().filter(|file| file.opened.lease.is_some()).and_then(|file| {
        let list = (read.offset == 0).then(|| call.view.cache.list(file.node).filter(|_| call.may_know()));
        let mut state = file.state();
        if let Some(list) = list {
            state.list = list.map(|list| Cursor { list, next: (0, 0) });
        }
        state.list.as_mut()?.read(read.offset, read.size as usize)
    });
    known.map_or_else(|| call.forward(Hints::default()), |entries| call.answer(&entries))
}
