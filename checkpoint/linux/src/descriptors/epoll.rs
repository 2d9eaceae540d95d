//! Changes the epoll of another process, which knows each target by its file and a descriptor's number (epoll(7)).

use crate::close_range::place;
use crate::fd::{copy_of, own};
use nix::errno::Errno;
use nix::sys::epoll::Epoll;
use std::os::fd::{AsRawFd, OwnedFd};

/// Calls `change` with an epoll, and with a file under the number `as_number`. Each is given by a PID and a descriptor there.
pub fn change_from_outside(
    epoll: (i32, i32),
    file: (i32, i32),
    as_number: i32,
    change: &(dyn Fn(Epoll, OwnedFd) -> Result<(), Errno> + Sync),
) -> Result<(), Errno> {
    let in_empty_table = || {
        crate::close_range::leave_table()?;
        let mut file = copy_of(file.0, file.1)?;
        if file.as_raw_fd() != as_number {
            place(file.as_raw_fd(), as_number, true)?;
            file = own(as_number);
        }
        change(Epoll(copy_of(epoll.0, epoll.1)?), file)
    };
    crate::threads::aside("epoll", in_empty_table).map_err(|_| Errno::EAGAIN)?
}
