//! The watches of inotify(7) on which leases rest, and the meaning of their events.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use foldhash::HashSet;
use linux::inotify;
use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::{stat::fstatat, statfs::fstatfs};

use super::{BUSY, ITSELF, Leases, State, Watch, lets_everybody_in, silent_changes};
use crate::abi::TOKEN_DIR_ID;
use crate::home::Shared;
use crate::home::nodes::{Body, Node};

/// The file systems of pipes, sockets and pseudo-terminals (linux/magic.h).
const OF_STREAMS: [i64; 3] = [0x5049_5045, 0x534f_434b, 0x1cd1];
/// Everything by which an answer about a folder, or about a file in it, can become wrong.
const CHANGES: u32 = libc::IN_ATTRIB
    | libc::IN_CREATE
    | libc::IN_DELETE
    | libc::IN_DELETE_SELF
    | libc::IN_MODIFY
    | libc::IN_MOVE
    | libc::IN_MOVE_SELF;
/// The events of new rights, owners or times of a folder. The second is that of a time of last change alone, as tar(1) sets it.
const FOLDER_SET: u32 = libc::IN_ATTRIB | libc::IN_ISDIR;
const FOLDER_DATED: u32 = libc::IN_MODIFY | libc::IN_ISDIR;

impl Leases {
    /// Ends the answers that the events since the last call have made wrong.
    pub(super) fn take_changes(&self, shared: &Shared, state: &mut State) {
        state.delegations.tell(shared);
        let Some(Some(events)) = self.events.get() else { return };
        let (mut buffer, mut changed, mut all) = ([0; 8192], HashSet::default(), false);
        let (mut touched, mut set) = (HashSet::default(), Vec::<u64>::new());
        // Writers may make events as fast as these are read. A read that leaves room has emptied the queue.
        let mut has_more = true;
        while has_more && let Ok(got @ 1..) = nix::unistd::read(events, &mut buffer) {
            has_more = got > buffer.len() / 2;
            let mut rest = &buffer[..got];
            // `struct inotify_event`: watch descriptor, mask, cookie, length of the name that follows.
            while let Some((event, names)) = rest.split_first_chunk::<16>() {
                let word =
                    |at: usize| u32::from_ne_bytes([event[at], event[at + 1], event[at + 2], event[at + 3]]);
                all |= word(4) & libc::IN_Q_OVERFLOW != 0;
                let (name, others) = names.split_at(names.len().min(word(12) as usize));
                let numbers = state.folders.get(&(word(0) as i32)).cloned().unwrap_or_default();
                let name = CStr::from_bytes_until_nul(name);
                for &busy in numbers.iter().filter(|number| *number & BUSY != 0) {
                    set.extend(state.ended_by(busy, word(4), name.as_ref().ok().map(|it| it.to_bytes())));
                }
                let folders = numbers.iter().filter(|number| *number & BUSY == 0);
                match (word(4), name) {
                    (libc::IN_MODIFY | libc::IN_ATTRIB, Ok(name)) => {
                        touched.extend(folders.map(|folder| (*folder, name.to_owned())));
                    }
                    (libc::IN_OPEN, _) => {
                        set.extend(folders.filter(|file| state.has_writer(**file)));
                        state.has_passed_over = true;
                    }
                    // Each answer that has the attributes of a folder in it rests on that one's own watch.
                    (FOLDER_SET | FOLDER_DATED, Ok(_)) => state.has_passed_over = true,
                    (FOLDER_SET | FOLDER_DATED | libc::IN_CLOSE_WRITE, Err(_)) => set.extend(folders),
                    _ => changed.extend(folders),
                }
                rest = others;
            }
        }
        if all {
            return self.forget_all(shared, state);
        }
        state.has_passed_over |= !touched.is_empty();
        touched.retain(|(folder, name)| !is_regular(shared, *folder & !ITSELF, name));
        changed.extend(touched.into_iter().map(|(folder, _)| folder));
        changed.iter().filter(|folder| *folder & ITSELF == 0).for_each(|folder| state.leave_alone(*folder));
        // A folder whose attributes were set gets no rest: `chmod -R` goes through it next.
        changed.extend(set);
        self.end(shared, state, changed);
    }
}

/// Whether a name is that of a regular file. Each answer that has such a file's attributes rests on the file's own watch.
fn is_regular(shared: &Shared, folder: u64, name: &CStr) -> bool {
    let found = shared.nodes.get(folder).and_then(|it| fstatat(it.fd()?, name, AtFlags::AT_SYMLINK_NOFOLLOW));
    found.is_ok_and(|found| found.st_mode & libc::S_IFMT == libc::S_IFREG)
}

/// Watches a folder, or a file like a folder, unless it is to be left alone.
pub(super) fn watch(events: &OwnedFd, state: &mut State, folder: &Node) -> bool {
    watch_as(folder.id, events, state, folder)
}

/// Like [`watch`], under a number by which hosts hear of its end.
pub(super) fn watch_as(number: u64, events: &OwnedFd, state: &mut State, folder: &Node) -> bool {
    if state.watches.contains_key(&number) {
        return true;
    }
    let is_plain = folder.is_stream()
        || matches!(folder.body, Body::File(_)) && folder.view == 0 && folder.id != TOKEN_DIR_ID;
    let is_at_rest = state.changed.get(&number).is_none_or(|(since, rest)| since.elapsed() >= *rest);
    if !is_plain || !is_at_rest || state.watches.len() >= state.limit.most() {
        return false;
    }
    let added = folder.fd().and_then(|fd| {
        let changes = match folder.is_stream() {
            true if OF_STREAMS.contains(&fstatfs(&fd)?.filesystem_type().0) => CHANGES & !libc::IN_MODIFY,
            false if folder.device.is_some_and(|device| device.changes_only_here) => match folder.kind {
                libc::S_IFREG if folder.device.is_some_and(|device| device.hides_writes()) => {
                    CHANGES | libc::IN_CLOSE_WRITE | libc::IN_OPEN
                }
                // A write through memory makes no event, but the end of its mapping does.
                libc::S_IFREG => CHANGES | libc::IN_CLOSE_WRITE,
                _ => CHANGES,
            },
            _ => return Err(Errno::EOPNOTSUPP),
        };
        let path =
            CString::new(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())).map_err(|_| Errno::EINVAL)?;
        inotify::add(events.as_fd(), &path, changes)
    });
    // An error is a limit of the machine's, or another kind of file system.
    let Ok(watch) = added else {
        state.leave_alone(number);
        return false;
    };
    state.folders.entry(watch).or_default().push(number);
    state.watches_made += 1;
    state.watches.insert(number, Watch { serial: state.watches_made, descriptor: watch });
    if number == folder.id && folder.device.is_some_and(|device| device.hides_some_changes()) {
        state.stamps.insert(number, silent_changes::stamp(folder));
    }
    if folder.kind == libc::S_IFDIR && number == folder.id {
        match folder.fd().is_ok_and(|fd| lets_everybody_in(fd.as_fd())) {
            true => state.guarded.remove(&folder.id),
            false => state.guarded.insert(folder.id),
        };
    }
    true
}
