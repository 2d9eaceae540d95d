//! Folders on which home's kernel mounts something when a program enters them: autofs, and further file systems of an NFS server.
//!
//! A look at such a *trigger* mounts nothing (`follow_automount`, fs/namei.c), or `ls -l /home` would mount every user's folder. A LOOKUP
//! does not tell what the program does. So home answers with [`IS_TRIGGER`], and the host asks again with [`LOOK_AT`] or [`ENTER`].
//! No such answer is used twice.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use linux::path_call::path_at;
use linux::proc::call_of_asker;

/// The first version of the shepherds' protocol that has these words.
pub const WITH_AUTOMOUNTS: u32 = 50;
/// In a reply to a LOOKUP, instead of an error. The body is the trigger's path.
pub const IS_TRIGGER: i32 = 0x4d54;
/// A LOOKUP that mounts nothing.
pub const LOOK_AT: u32 = 0x4d54_0000;
/// A LOOKUP that mounts.
pub const ENTER: u32 = 0x4d54_0001;

/// Whether a thread's call is sure to end at the trigger without entering it.
pub fn only_looks(tid: i32, trigger: &[u8]) -> bool {
    let path = call_of_asker(tid).and_then(|(number, [first, second, flags, ..])| match number {
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_access | libc::SYS_readlink => path_at(tid, None, first),
        libc::SYS_getxattr | libc::SYS_lgetxattr | libc::SYS_listxattr | libc::SYS_llistxattr => {
            path_at(tid, None, first)
        }
        libc::SYS_statx if flags & libc::AT_NO_AUTOMOUNT as u64 == 0 => None,
        libc::SYS_statx
        | libc::SYS_newfstatat
        | libc::SYS_faccessat
        | libc::SYS_faccessat2
        | libc::SYS_readlinkat => path_at(tid, Some(first as i32), second),
        _ => None,
    });
    // Equal paths have no link that leads further, but they may differ by a last slash.
    path.is_some_and(|path| {
        path == Path::new(OsStr::from_bytes(trigger))
            && !matches!(path.as_os_str().as_bytes(), [.., b'/'] | [.., b'/', b'.'])
    })
}
