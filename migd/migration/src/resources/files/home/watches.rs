//! Makes the inotifies of a job that is away, and changes what they watch ([`WatchRequest`]).

use crate::resources::files::messages::WatchRequest;
use homefs::{HandleKind, HomeView};
use linux::inotify;
use linux::rights::Rights;
use nix::errno::Errno;
use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStringExt;
use wire::session::Reply;

/// Carries out a request with the rights and the limits of `caller`.
pub fn answer(view: &HomeView, request: &WatchRequest, caller: &Rights) -> Result<Reply, Errno> {
    let open = |handle| view.handle_file(handle).ok_or(Errno::EBADF);
    match *request {
        WatchRequest::Make => {
            let made = caller.act(|| inotify::make(false)).map_err(|_| Errno::ENOMEM)??;
            let handle = view.add_handle(made, HandleKind::Stream).map_err(|_| Errno::ENFILE)?;
            Ok(Reply { result: 0, bytes: view.handle_path(handle).into_os_string().into_vec() })
        }
        WatchRequest::Remove { handle, wd } => {
            inotify::remove(open(handle)?.as_fd(), wd).map(|()| Reply::number(0))
        }
        WatchRequest::Add { handle, place, mask } => {
            let (watcher, file) = (open(handle)?, view.handle_file(place).ok_or(Errno::ENOENT)?);
            let path =
                CString::new(format!("/proc/self/fd/{}", file.as_raw_fd())).expect("no NUL in a number");
            // The file was found already, whether the last link of its path was to be followed or not.
            let mask = mask & !libc::IN_DONT_FOLLOW;
            let add = || inotify::add(watcher.as_fd(), &path, mask);
            caller.act(add).map_err(|_| Errno::EIO)?.map(Reply::number)
        }
    }
}
