//! sync(2), syncfs(2) and statfs(2) for guests. These may take minutes, so a thread of their own makes them.

use super::peer::Host;
use crate::messages::session::Reply;
use crate::syscalls::AT_HOME_ONLY;
use homefs::HomeView;
use nix::errno::Errno;
use nix::unistd::{sync, syncfs};
use std::os::fd::AsFd;
use std::sync::{Arc, LazyLock};

/// Most calls at a time. A job goes home for further ones.
const MOST: usize = 16;

/// Begins to write the file system of a handle, or all of them, and answers question `id` when that is done.
pub(super) fn begin(view: &HomeView, handle: Option<u64>, host: Host, id: u64) -> Result<(), Errno> {
    static UNDER_WAY: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
    // The host may still have pages of mapped files.
    if view.has_mapped() || Arc::strong_count(&UNDER_WAY) > MOST {
        return Err(AT_HOME_ONLY);
    }
    let file = handle.map(|handle| view.handle_file(handle).ok_or(Errno::EBADF)).transpose()?;
    let counted = Arc::clone(&UNDER_WAY);
    let flush = move || {
        if file.is_none() {
            sync();
        }
        host.answer(id, file.map_or(Ok(()), syncfs).map_or_else(Reply::refused, |()| Reply::number(0)));
        drop(counted);
    };
    linux::threads::spawn("flush", flush).map(drop).map_err(|_| AT_HOME_ONLY)
}

/// Begins to describe the file system of a handle if that has a server, and answers question `id` then. `None`: nothing has begun.
pub(super) fn ask_server(view: &HomeView, handle: u64, host: Host, id: u64) -> Option<()> {
    let file = view.handle_file(handle).filter(|file| view.has_server(file.as_fd()))?;
    let ask = move || host.answer(id, describe(file).unwrap_or_else(Reply::refused));
    linux::threads::spawn("statfs", ask).map(drop).ok()
}

/// The answer to statfs(2).
pub(super) fn describe(file: impl AsFd) -> Result<Reply, Errno> {
    Ok(Reply { result: 0, bytes: linux::file_system::describe(file.as_fd())?.to_vec() })
}
