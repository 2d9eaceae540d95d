//! Lists System V segments, and finds them among mappings.

use crate::image::{Backing, MappedFile};
use linux::proc::{self, maps};
use std::collections::BTreeSet;
use std::fs;

/// A System V segment (`/proc/sysvipc/shm`, proc_sysvipc(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Segment {
    /// `shmid`.
    pub id: i32,
    /// `key_t`; 0 if the segment is private or removed.
    pub key: i32,
    /// Permission bits.
    pub mode: u32,
    /// The segment goes away with its last user.
    pub removed: bool,
    /// Length, bytes.
    pub size: u64,
    /// Owner: user id, group id.
    pub owner: (u32, u32),
    /// PID of the process that has made the segment.
    pub maker: i32,
    /// The number of its mappings.
    pub attached: usize,
}

/// The segments of this IPC namespace.
pub fn segments() -> Vec<Segment> {
    parse_segments(&fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default())
}

/// Parses `/proc/sysvipc/shm`, whose first line is a header:
///
/// ```text
///        key      shmid perms                  size  cpid  lpid nattch   uid   gid  cuid  cgid …
/// ```
fn parse_segments(text: &str) -> Vec<Segment> {
    /// linux/shm.h.
    const SHM_DEST: u32 = 0o1000;
    let of_line = |line: &str| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        let mode = u32::from_str_radix(words.get(2)?, 8).ok()?;
        Some(Segment {
            key: words.first()?.parse().ok()?,
            id: words.get(1)?.parse().ok()?,
            mode: mode & 0o777,
            removed: mode & SHM_DEST != 0,
            size: words.get(3)?.parse().ok()?,
            owner: (words.get(7)?.parse().ok()?, words.get(8)?.parse().ok()?),
            maker: words.get(4)?.parse().ok()?,
            attached: words.get(6)?.parse().ok()?,
        })
    };
    text.lines().skip(1).filter_map(of_line).collect()
}

/// The id of the segment behind a mapping: the kernel shows it as the inode number (ipc/shm.c).
pub fn segment_of(file: &MappedFile) -> Option<i32> {
    let is_segment = file.deleted && file.path.starts_with(b"/SYSV");
    is_segment.then(|| i32::try_from(file.ino).ok()).flatten()
}

pub(super) fn maps_one_of(pid: i32, wanted: &BTreeSet<(u64, u64, &[u8])>) -> bool {
    let Ok(text) = proc::read(pid, "maps") else { return false };
    if !text.windows(9).any(|window| window == b"(deleted)") {
        return false;
    }
    maps::parse(&text).iter().any(|vma| match &vma.backing {
        Backing::File(file) => {
            let path = file.path.strip_suffix(b" (deleted)").unwrap_or(&file.path);
            wanted.contains(&(file.dev, file.ino, path))
        }
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_of_a_table() {
        let text = "       key      shmid perms                  size  cpid  lpid nattch   uid   gid  cuid  cgid      atime      dtime      ctime                   rss                  swap\n\
         1234567          3  1600                 65536    11    12      2    33    44    33    44 1700000000          0 1700000000                  4096                     0\n\
         x y z\n";
        let found = parse_segments(text);
        assert_eq!(
            found,
            [Segment {
                id: 3,
                key: 1_234_567,
                mode: 0o600,
                removed: true,
                size: 65536,
                owner: (33, 44),
                maker: 11,
                attached: 2
            }]
        );
    }
}
