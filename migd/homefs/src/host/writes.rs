//! Requests of a write(2) that the host looks into: the question for capabilities, writes of a lone number, and small writes
//! and changes of attributes that go home as one.
//!
//! Before each write, the kernel asks whether the file has capabilities, which a write takes away. Home's kernel takes them away
//! by itself, as the write is made there. So here the answer is that there are none.

use linux::proc::call_of;

use super::HostView;
use crate::abi::{IN_HEADER, InHeader, Reader, WITH_EARLY_OPENS, fattr, op};

/// Length of `struct fuse_write_in`, and the place of its size, which follows handle and position.
const WRITE_IN: usize = 40;
const SIZE_AT: usize = 16;

/// Calls that write or truncate a file.
const WRITES: [libc::c_long; 13] = [
    libc::SYS_open,
    libc::SYS_openat,
    libc::SYS_creat,
    libc::SYS_truncate,
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_sendfile,
    libc::SYS_copy_file_range,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
];

/// Whether a GETXATTR is this question, and not that of a program. `is_new`: the file has no capabilities, whoever asks.
pub fn asks_for_rights(header: &InHeader, body: &[u8], is_new: impl FnOnce() -> bool) -> bool {
    // `struct fuse_getxattr_in`: size and padding.
    let name = Reader(body.get(8..).unwrap_or_default()).string();
    if name != Ok(&b"security.capability"[..]) {
        return false;
    }
    // The thread may not have come to rest yet, and then nobody can say which call it makes.
    is_new() || call_of(header.pid as i32).is_some_and(|(number, _)| WRITES.contains(&number))
}

/// The number that a WRITE (`struct fuse_write_in`) has, if it has only blanks beside it.
pub fn lone_number(body: &[u8]) -> Option<i32> {
    const LONGEST: usize = 16;
    let bytes = body.get(WRITE_IN..).filter(|bytes| bytes.len() <= LONGEST)?;
    str::from_utf8(bytes.trim_ascii()).ok()?.parse().ok()
}

/// Whether one write has the effect of these two (`struct fuse_write_in` each). A pipe keeps up to `PIPE_BUF` bytes together, and
/// with `O_DIRECT` it keeps writes apart.
fn go_together(first: &[u8], second: &[u8], is_stream: bool) -> bool {
    let parts = |body| {
        let mut r = Reader(body);
        let (handle, position, size) = (r.u64().ok()?, r.u64().ok()?, u64::from(r.u32().ok()?));
        Some(((handle, r.bytes(12).ok()?, r.u32().ok()? as i32), position, size))
    };
    let (Some((file, position, size)), Some((other, next, more))) = (parts(first), parts(second)) else {
        return false;
    };
    file == other
        && file.2 & libc::O_DIRECT == 0
        && size + more <= libc::PIPE_BUF as u64
        && (is_stream || position.checked_add(size) == Some(next))
}

/// The request in a frame, if it is an early one of the same kind, thread and file as this one.
fn before<'a>(header: &InHeader, frame: &'a [u8]) -> Option<(InHeader, &'a [u8])> {
    let opcode = op::AHEAD | header.opcode;
    InHeader::parse(frame)
        .filter(|(first, _)| *first == InHeader { opcode, len: first.len, unique: first.unique, ..*header })
}

/// Adds a change of the owner or the mode to another change (`struct fuse_setattr_in` each), if home makes them in this order:
/// times, owner, mode.
fn add_change(first: &mut [u8], second: &[u8]) -> Option<()> {
    const OWNER: u32 = fattr::UID | fattr::GID;
    let (has, adds) = (Reader(first).u32().ok()?, Reader(second).u32().ok()?);
    let (bytes, hinders) = match adds & !fattr::KILL_SUIDGID {
        fattr::MODE => (68..72, fattr::MODE),
        fattr::UID | fattr::GID | OWNER => (76..84, OWNER | fattr::MODE),
        _ => return None,
    };
    first.get_mut(bytes.clone()).filter(|_| has & hinders == 0)?.copy_from_slice(second.get(bytes)?);
    first[..4].copy_from_slice(&(has | adds).to_le_bytes());
    Some(())
}

impl HostView {
    /// Makes an early SETATTR a part of the one before it, if nothing was sent since. An unpacker makes three for each file.
    pub(super) fn join_change(&self, header: &InHeader, body: &[u8]) -> bool {
        let join = |frame: &mut [u8]| {
            before(header, frame).is_some() && add_change(&mut frame[IN_HEADER..], body).is_some()
        };
        header.opcode == op::SETATTR
            && self.wire.version() >= WITH_EARLY_OPENS
            && self.wire.append(&[], &join)
    }

    /// Makes an early write a part of the one before it, if nothing was sent since. A line of a log would cost home ten times as
    /// much as the write itself.
    pub(super) fn join_write(&self, header: &InHeader, body: &[u8]) -> bool {
        let Some(bytes) = body.get(WRITE_IN..).filter(|_| header.opcode == op::WRITE) else { return false };
        let lengthen = |frame: &mut [u8]| {
            let (first, before) = before(header, frame)?;
            let mut table = self.table();
            go_together(before, body, table.streams.contains_key(&Reader(body).u64().ok()?)).then_some(())?;
            let size = table.requests.get_mut(&first.unique)?.ahead.as_mut()?;
            *size += bytes.len() as u32;
            frame[..4].copy_from_slice(&(first.len + bytes.len() as u32).to_le_bytes());
            frame[IN_HEADER + SIZE_AT..][..4].copy_from_slice(&size.to_le_bytes());
            Some(())
        };
        self.wire.append(bytes, &|frame| lengthen(frame).is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_go_together_only_in_the_order_in_which_home_makes_them() {
        let change = |valid: u32, filler: u8| [&valid.to_le_bytes()[..], &[filler; 84]].concat();
        let mut all = change(fattr::MTIME, 1);
        let kinds = [fattr::ATIME, fattr::UID | fattr::GID, fattr::GID, fattr::MODE, fattr::MODE, fattr::UID];
        let joined: Vec<bool> = kinds
            .iter()
            .zip(2..)
            .map(|(&valid, n)| add_change(&mut all, &change(valid, n)).is_some())
            .collect();
        assert_eq!(joined, [false, true, false, true, false, false]);
        assert_eq!([0, 40, 68, 76, 80].map(|at| all[at]), [0x27, 1, 5, 3, 3]);
    }

    #[test]
    fn writes_go_together_only_if_nobody_can_tell() {
        let write = |handle, position, size, flags: i32| {
            [handle, position, size, 0, flags as u64].map(u64::to_le_bytes).concat()
        };
        let follows = |second: Vec<u8>, is_stream| go_together(&write(1, 10, 96, 0), &second, is_stream);
        assert!(follows(write(1, 106, 4000, 0), false) && follows(write(1, 10, 1, 0), true));
        assert!(!follows(write(1, 106, 4001, 0), true) && !follows(write(1, 105, 1, 0), false));
        assert!(!follows(write(2, 106, 1, 0), false) && !follows(write(1, 106, 1, libc::O_APPEND), false));
        let packet = write(1, 0, 1, libc::O_DIRECT);
        assert!(!go_together(&packet, &packet, true));
    }
}
