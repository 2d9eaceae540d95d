//! sync(2), syncfs(2) and statfs(2) for guests. These may take minutes, so a thread of their own makes them.

use crate::resources::interface::{Answered, Asked};
use nix::errno::Errno;
use nix::unistd::{sync, syncfs};
use std::os::fd::AsFd;
use std::sync::{Arc, LazyLock};
use wire::session::{AT_HOME_ONLY, Reply};

/// Most calls at a time. A job goes home for further ones.
const MOST: usize = 16;

/// Writes the file system of a handle to its disk, or all of them.
pub fn flush(asked: &Asked<'_>, handle: Option<u64>) -> Answered {
    static UNDER_WAY: LazyLock<Arc<()>> = LazyLock::new(Arc::default);
    // The host may still have pages of mapped files.
    if asked.view.has_mapped() || Arc::strong_count(&UNDER_WAY) > MOST {
        return Err(AT_HOME_ONLY);
    }
    let (file, counted) = (handle.map(|handle| asked.file(handle)).transpose()?, Arc::clone(&UNDER_WAY));
    asked.answer_later("flush", AT_HOME_ONLY, move || {
        let _counted = counted;
        if file.is_none() {
            sync();
        }
        file.map_or(Ok(()), syncfs).map_or_else(Reply::refused, |()| Reply::number(0))
    })
}

/// Answers statfs(2). The result is 1 if the answer holds for all folders of the file system.
pub fn describe(asked: &Asked<'_>, handle: u64) -> Answered {
    let of = |file: &std::os::fd::OwnedFd| {
        Ok(Reply { result: 0, bytes: linux::file_system::describe(file.as_fd())?.to_vec() })
    };
    let file = asked.file(handle)?;
    if asked.view.has_server(file.as_fd()) {
        return asked.answer_later("statfs", Errno::ENOMEM, move || of(&file).unwrap_or_else(Reply::refused));
    }
    Ok(Some(Reply { result: asked.view.is_uniform(file.as_fd(), asked.pid).into(), ..of(&file)? }))
}
