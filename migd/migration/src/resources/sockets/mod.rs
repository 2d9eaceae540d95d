//! Sockets in a move, and the calls of guests on them. [`net`] has the messages, the addresses, the mirrors, and the calls that home makes.

pub mod home;
mod host;
mod messages;
pub mod staying;

pub use home::AtHome;
pub use host::OnHost;
pub use host::internet::needs_home_socket;
pub use host::moves::mirror_key;

use checkpoint::image::{FileKind, OpenFile};

/// The handle of a file in an image, if that is a socket at home.
pub fn socket_handle(file: &OpenFile) -> Option<u64> {
    match file.kind {
        FileKind::Foreign { handle } if file.stat.2 & libc::S_IFMT == libc::S_IFSOCK => Some(handle),
        _ => None,
    }
}
