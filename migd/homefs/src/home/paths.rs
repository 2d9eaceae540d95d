//! Paths in the hidden folder of a guest's root, by which a host reaches what is open at home.

use std::fmt::Write as _;
use std::path::PathBuf;

use super::{OF_NODE, names, places};

/// The path, in the guest's file system, by which a task enters the working directory of the thread with this number at
/// home.
pub fn directory_path(token: &[u8; 16], thread: i32) -> PathBuf {
    let mut path = PathBuf::from("/");
    path.push(token_name(token));
    path.push(format!("{}{thread}", places::DIRECTORY_OF));
    path
}

/// The path, in the guest's file system, of the name that the directory with this number had until it was removed.
pub fn removed_path(token: &[u8; 16], node: u64, name: &[u8]) -> Vec<u8> {
    let above = places::Goal::Above(node).name(0);
    [b"/", token_name(token).as_bytes(), b"/", above.as_bytes(), b"/", name].concat()
}

/// The path that a thread looks up (nothing is there) before it opens a file by the name that the file has at home. The
/// open then gives this handle, if the handle is of the same file. So `/proc/PID/fd` shows the file's name, which the
/// path of a handle is not.
pub fn named_path(token: &[u8; 16], handle: u64) -> PathBuf {
    PathBuf::from("/").join(token_name(token)).join(format!("{}{handle}", names::BY_NAME))
}

/// The path, in the guest's file system, of the handle `handle` of the view with this token.
pub fn token_path(token: &[u8; 16], handle: u64) -> PathBuf {
    let mut path = PathBuf::from("/");
    path.push(token_name(token));
    path.push(match handle & OF_NODE {
        0 => handle.to_string(),
        _ => places::Goal::Node(handle & !OF_NODE).name(0),
    });
    path
}

/// The handle that has this [path](token_path) in a guest's file system.
pub fn handle_at(path: &[u8]) -> Option<u64> {
    std::str::from_utf8(path).ok()?.strip_prefix("/.migd-")?.split_once('/')?.1.parse().ok()
}

/// The path, in the guest's file system, of any handle that there is of the regular file with this inode number, as
/// hosts are told it. It serves a mapping, which has its file open but no descriptor of it.
pub fn inode_path(token: &[u8; 16], inode: u64) -> PathBuf {
    let mut path = PathBuf::from("/");
    path.push(token_name(token));
    path.push(format!("{}{inode}", names::BY_INODE));
    path
}

/// The name of the hidden folder.
pub fn token_name(token: &[u8; 16]) -> String {
    token.iter().fold(String::from(".migd-"), |mut name, byte| {
        let _ = write!(name, "{byte:02x}");
        name
    })
}
