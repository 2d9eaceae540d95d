//! Reads the entries of a folder.

use crate::client::cache::Cursor;
use crate::client::call::Call;
use crate::proto::Hints;
use crate::proto::fuse::{Answer, TransferIn};

pub fn read(call: &Call<'_>) -> Answer<()> {
    let read: TransferIn = call.request.arguments()?;
    // A folder that the job has brought along has no lease, and its position is home's.
    let known = call.file().filter(|file| file.opened.lease.is_some()).and_then(|file| {
        let list = (read.offset == 0).then(|| call.view.cache.list(file.node).filter(|_| call.may_know()));
        let mut state = file.state();
        if let Some(list) = list {
            state.list = list.map(Cursor::new);
        }
        state.list.as_mut()?.read(read.offset, read.size as usize)
    });
    known.map_or_else(|| call.forward(Hints::default()), |entries| call.answer(&entries))
}
