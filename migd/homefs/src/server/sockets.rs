//! Files of Unix sockets.
//!
//! A kernel finds a socket by the inode of its file. Each file therefore has two sockets: the guest's own on the host, and
//! one that stands in for it at home ([`StandIns`]).
//!
//! bind(2) always makes a new file, but the socket of a guest that arrives has its file already. The host binds such a
//! socket in a made-up root ([`socket_root`]). Every name in it is a folder, down to the depth of the socket's path, and the
//! file that is "made" there is the old one.

use super::call::Call;
use crate::proto::fuse::{Answer, ROOT_ID, op};
use crate::proto::paths::in_token_dir;
use crate::proto::{Entry, Outcome};
use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use linux::rights::assume_own;
use nix::errno::Errno;

/// Bit of the node of a made-up folder. Below it are the number of the socket's file, and 8 bits of depth that is left.
const MADE_UP: u64 = 1 << 61;
/// Prefix of a name in the directory of handles: the node of a made-up root follows.
const PREFIX: &str = "socket";

/// The sockets that stand in at home for those of the guests.
pub trait StandIns: Send + Sync {
    /// Tells the hosts of programs that have begun to receive what the guests send. A message follows from which these could learn of that.
    fn tell_of_newcomers(&self);
    /// Makes the file `name` by binding a socket, under the ids and the umask of the calling thread. `None`: the guest's
    /// thread binds no socket of this name.
    fn bind(&self, thread: u32, name: &[u8], root: BorrowedFd<'_>) -> Option<Result<(), Errno>>;
    /// The file with this number (`O_PATH`).
    fn file(&self, number: u32) -> Option<OwnedFd>;
}

/// The root, in the guest's file system, in which a socket that is bound to `path` gets the file with this number.
pub fn socket_root(token: &[u8; 16], number: u32, path: &[u8]) -> PathBuf {
    let parts = Path::new(OsStr::from_bytes(path)).components();
    let folders = parts.filter(|part| matches!(part, Component::Normal(_))).skip(1).count();
    let node = MADE_UP | u64::from(number) << 8 | folders as u64;
    in_token_dir(token, &format!("{PREFIX}{node}"))
}

/// Whether a node is a made-up folder.
pub(super) fn is_made_up(node: u64) -> bool {
    node >> 40 == MADE_UP >> 40
}

/// The made-up root that has this name in the directory of handles.
pub(super) fn root_named(name: &[u8]) -> Option<u64> {
    std::str::from_utf8(name).ok()?.strip_prefix(PREFIX)?.parse().ok().filter(|&node| is_made_up(node))
}

/// Answers a request about a made-up folder.
pub(super) fn answer(call: &Call<'_>) -> Answer<Outcome> {
    let node = call.header.nodeid;
    assume_own();
    match call.header.opcode {
        _ if call.header.uid != 0 => Err(Errno::EACCES),
        op::ACCESS => Ok(Outcome::Bytes),
        op::LOOKUP if node & 0xff != 0 => {
            Ok(Outcome::Entry(Entry { node: node - 1, stat: call.stat_of_token_dir()? }))
        }
        op::MKNOD => {
            let file = call.shared.stand_ins.get().and_then(|all| all.file((node >> 8) as u32));
            call.enter_file(file.ok_or(Errno::ENXIO)?).map(Outcome::Entry)
        }
        _ => Err(Errno::ENOENT),
    }
}

/// Makes the file of a socket that a guest binds. `None`: the guest only makes a file (mknod(2)).
pub(super) fn bind(call: &Call<'_>, name: &[u8]) -> Option<Answer<()>> {
    let root = call.shared.nodes.get(ROOT_ID).ok()?;
    call.shared.stand_ins.get()?.bind(call.header.pid, name, root.fd().ok()?.as_fd())
}
