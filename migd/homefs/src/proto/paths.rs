//! Paths in the directory of handles, the hidden folder in a guest's root by which a host reaches what is open at home.

use super::OF_NODE;
use std::path::PathBuf;

/// Prefix of a name: the number of an inode follows. The file is opened to be mapped.
pub const BY_INODE: &str = "i";
/// Prefix of a name: a handle's number follows. The file is opened to be mapped.
pub const FOR_MAPPING: &str = "m";
/// Prefix of a name: a handle's number follows. The file is opened by its own name next.
pub const BY_NAME: &str = "o";
/// Prefixes of the links to a thread's working directory, to the place of a node, and to the directory above a node.
const DIRECTORY_OF: &str = "c";
const NODE: &str = "n";
const ABOVE: &str = "a";

/// The directory that a link in the directory of handles leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The directory of this handle.
    Handle(u64),
    /// The working directory of the thread with this number at home.
    DirectoryOf(i32),
    /// The directory that hosts know by this number.
    Node(u64),
    /// The directory above the one that hosts know by this number, even if the latter has been removed from there.
    Above(u64),
}

impl Goal {
    /// The goal of a link, and how many levels above it the link ends: names are `5`, `c300` and, two levels above,
    /// `5-2`.
    pub fn named(name: &[u8]) -> Option<(Goal, usize)> {
        let text = std::str::from_utf8(name).ok()?;
        let (goal, up) = text.split_once('-').unwrap_or((text, "0"));
        let (kind, number) =
            goal.split_at(usize::from(goal.starts_with(|first: char| first.is_ascii_lowercase())));
        let goal = match kind {
            "" => Goal::Handle(number.parse().ok()?),
            DIRECTORY_OF => Goal::DirectoryOf(number.parse().ok()?),
            NODE => Goal::Node(number.parse().ok()?),
            ABOVE => Goal::Above(number.parse().ok()?),
            _ => return None,
        };
        let up = up.parse().ok()?;
        (goal.name(up).as_bytes() == name).then_some((goal, up)) // not 007
    }

    /// The name of the link that ends `up` levels above this goal.
    pub fn name(self, up: usize) -> String {
        let goal = match self {
            Goal::Handle(handle) => handle.to_string(),
            Goal::DirectoryOf(thread) => format!("{DIRECTORY_OF}{thread}"),
            Goal::Node(node) => format!("{NODE}{node}"),
            Goal::Above(node) => format!("{ABOVE}{node}"),
        };
        if up == 0 { goal } else { format!("{goal}-{up}") }
    }
}

/// The name of the directory.
pub fn token_name(token: &[u8; 16]) -> String {
    format!(".migd-{:032x}", u128::from_be_bytes(*token))
}

/// The path of a name in the directory.
pub fn in_token_dir(token: &[u8; 16], name: &str) -> PathBuf {
    ["/", &token_name(token), name].iter().collect()
}

/// The path of a handle.
pub fn token_path(token: &[u8; 16], handle: u64) -> PathBuf {
    let goal = if handle & OF_NODE == 0 { Goal::Handle(handle) } else { Goal::Node(handle & !OF_NODE) };
    in_token_dir(token, &goal.name(0))
}

/// The handle that has this [path](token_path).
pub fn handle_at(path: &[u8]) -> Option<u64> {
    str::from_utf8(path).ok()?.strip_prefix("/.migd-")?.split_once('/')?.1.parse().ok()
}

/// The path by which a task enters the working directory of the thread with this number at home.
pub fn directory_path(token: &[u8; 16], thread: i32) -> PathBuf {
    in_token_dir(token, &Goal::DirectoryOf(thread).name(0))
}

/// The path of the name that the directory with this node had until it was removed.
pub fn removed_path(token: &[u8; 16], node: u64, name: &[u8]) -> Vec<u8> {
    [in_token_dir(token, &Goal::Above(node).name(0)).as_os_str().as_encoded_bytes(), b"/", name].concat()
}

/// The path that a thread looks up (nothing is there) before it opens a file by the name that the file has at home. The open then
/// gives this handle, if the handle is of the same file. So `/proc/PID/fd` shows the file's name, which the path of a handle is not.
pub fn named_path(token: &[u8; 16], handle: u64) -> PathBuf {
    in_token_dir(token, &format!("{BY_NAME}{handle}"))
}

/// The path of any handle of the regular file with this inode number, as hosts are told it. It serves a mapping, which has its file
/// open but no descriptor of it.
pub fn inode_path(token: &[u8; 16], inode: u64) -> PathBuf {
    in_token_dir(token, &format!("{BY_INODE}{inode}"))
}
