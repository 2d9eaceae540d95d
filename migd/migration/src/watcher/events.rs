//! The events of fanotify(7), which name files by their handles.

use linux::file_handle::FileHandle;
use linux::task_events::Fork;
use std::ffi::{OsStr, OsString};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::time::Instant;

/// The events that are asked for. `FAN_MODIFY` would cost each write on the machine its time.
pub const MASK: u64 = NAMES | CONTENTS | libc::FAN_MOVE_SELF | libc::FAN_ONDIR;

pub const NAMES: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVE;

pub const CONTENTS: u64 = libc::FAN_CLOSE_WRITE | libc::FAN_ATTRIB;

/// The length of `struct fanotify_event_metadata`.
const HEAD: usize = 24;

/// Most reads for one batch. Events may come as fast as they are read.
const MOST_READS: usize = 64;

/// A file system's `f_fsid`, and a handle in it.
pub type Inode = (u64, FileHandle);

/// All that has happened on the machine before a moment.
pub struct Batch {
    pub at: Instant,
    pub forks: Vec<Fork>,
    pub events: Vec<Event>,
    pub has_lost: bool,
}

/// What one process has done to one file under one name. The kernel merges such events, and so forgets their order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    pub pid: i32,
    pub mask: u64,
    /// The folder and the name. A change of a file's number of links has none. A folder that has changed itself is `.` in itself.
    pub entry: Option<(Inode, OsString)>,
    pub file: Option<Inode>,
}

impl Event {
    pub fn has(&self, bits: u64) -> bool {
        self.mask & bits != 0
    }
}

/// Reads the waiting events of other processes. Returns also whether some were lost.
pub fn read(group: BorrowedFd<'_>) -> (Vec<Event>, bool) {
    let mut events = read_all(group);
    let (has_lost, own) =
        (events.iter().any(|event| event.has(libc::FAN_Q_OVERFLOW)), std::process::id() as i32);
    events.retain(|event| event.pid != own);
    (events, has_lost)
}

pub fn read_all(group: BorrowedFd<'_>) -> Vec<Event> {
    let (mut events, mut buffer) = (Vec::new(), vec![0; 64 << 10]);
    for _ in 0..MOST_READS {
        let Ok(length) = nix::unistd::read(group, &mut buffer) else { break };
        let mut rest = &buffer[..length];
        events.extend(std::iter::from_fn(|| parse(&mut rest)));
    }
    events
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Takes one event from the front: the metadata, and records of `struct fanotify_event_info_fid`.
fn parse(rest: &mut &[u8]) -> Option<Event> {
    let whole = rest.split_off(..u32::from_ne_bytes(bytes_at(rest, 0)?) as usize)?;
    let (mask, pid) = (u64::from_ne_bytes(bytes_at(whole, 8)?), i32::from_ne_bytes(bytes_at(whole, 20)?));
    let (mut event, mut records) = (Event { pid, mask, entry: None, file: None }, whole.get(HEAD..)?);
    while let Some(length) = bytes_at(records, 2).map(u16::from_ne_bytes) {
        let record = records.split_off(..usize::from(length))?;
        let (length, kind) =
            (u32::from_ne_bytes(bytes_at(record, 12)?), i32::from_ne_bytes(bytes_at(record, 16)?));
        let (handle, name) = record[20..].split_at_checked(length as usize)?;
        let Some(handle) = FileHandle::of_parts(kind, handle) else { continue };
        let inode = (u64::from_ne_bytes(bytes_at(record, 4)?), handle);
        match record[0] {
            libc::FAN_EVENT_INFO_TYPE_DFID_NAME => {
                let name = OsStr::from_bytes(name.split(|byte| *byte == 0).next()?);
                event.file = event.file.or_else(|| (name == ".").then(|| inode.clone()));
                event.entry = Some((inode, name.into()));
            }
            _ => event.file = Some(inode),
        }
    }
    Some(event)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_bytes_end_without_a_panic(length in 0..90u8, mut bytes in prop::collection::vec(0..48u8, 4..200)) {
            bytes[..4].copy_from_slice(&u32::from(length).to_ne_bytes());
            let mut rest = &bytes[..];
            prop_assert!(std::iter::from_fn(|| super::parse(&mut rest)).count() <= bytes.len() / super::HEAD);
        }
    }
}
