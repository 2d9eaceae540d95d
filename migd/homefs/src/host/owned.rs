//! Files that a guest has just made: changes of their attributes are answered before home has made them.
//!
//! A program that unpacks or copies a file makes it, writes it, and sets its times, owner and rights. Nothing can hinder
//! the owner in that, so only the first of these calls waits for home. Programs that ask for attributes are told home's,
//! as home gets their question behind the changes.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::abi::{self, ATTR, InHeader, MODE_AT, Reader, fattr};

/// Most files of which something is known. Beyond them, all are forgotten.
const MOST: usize = 1024;
/// How long a closed file still counts as new: some programs set attributes by its name.
const LASTS: Duration = Duration::from_secs(1);
/// Changes that the owner of a file can make whatever the file is. Not among them: another size.
const HARMLESS: u32 = fattr::MODE
    | fattr::UID
    | fattr::GID
    | fattr::ATIME
    | fattr::MTIME
    | fattr::FH
    | fattr::ATIME_NOW
    | fattr::MTIME_NOW
    | fattr::LOCKOWNER
    | fattr::KILL_SUIDGID;
/// Bits of a mode that a change of the owner, or of the mode by somebody outside of the file's group, takes away.
const SPECIAL: u32 = libc::S_ISUID | libc::S_ISGID;
/// Places in `struct fuse_attr`.
const SIZE_AT: usize = 8;
const UID_AT: usize = 68;
const GID_AT: usize = 72;

struct File {
    handle: u64,
    /// `struct fuse_attr`, in which the times are those of the file's making: no program sees them.
    attributes: [u8; ATTR],
    closed: Option<Instant>,
}

impl File {
    fn word(&self, at: usize) -> u32 {
        Reader(&self.attributes[at..]).u32().unwrap_or(0)
    }

    fn put(&mut self, at: usize, value: u32) {
        self.attributes[at..at + 4].copy_from_slice(&value.to_le_bytes());
    }
}

#[derive(Default)]
struct State {
    files: HashMap<u64, File>,
    /// Owners and groups that home has let the superuser give to files.
    given: HashSet<(u32, u32)>,
}

/// The files that guests have just made, by their nodes.
#[derive(Default)]
pub struct Owned(Mutex<State>);

impl Owned {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes home's answer to a CREATE (`struct fuse_entry_out`, `struct fuse_open_out`), and gives the new file's handle.
    pub fn made(&self, body: &[u8]) -> Option<u64> {
        let (mut entry, mut open) = (Reader(body), Reader(body.get(abi::ENTRY..)?));
        let (node, handle) = (entry.u64().ok()?, open.u64().ok()?);
        let attributes = body.get(abi::ENTRY - ATTR..abi::ENTRY)?.try_into().ok()?;
        let mut state = self.lock();
        if state.files.len() >= MOST {
            state.files.retain(|_, file| file.closed.is_none_or(|at| at.elapsed() < LASTS));
        }
        if state.files.len() >= MOST {
            state.files.clear();
        }
        state.files.insert(node, File { handle, attributes, closed: None });
        Some(handle)
    }

    /// Whether a guest has just made the file.
    pub fn has(&self, node: u64) -> bool {
        self.lock().files.contains_key(&node)
    }

    /// Notes that a file was written up to `end`.
    pub fn written(&self, node: u64, end: u64) {
        if let Some(file) = self.lock().files.get_mut(&node) {
            let size = Reader(&file.attributes[SIZE_AT..]).u64().unwrap_or(0).max(end);
            file.attributes[SIZE_AT..SIZE_AT + 8].copy_from_slice(&size.to_le_bytes());
        }
    }

    /// The answer (`struct fuse_attr_out`) to a SETATTR (`struct fuse_setattr_in`) that is sure to succeed.
    pub fn set(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let mut r = Reader(body);
        let valid = r.u32().ok()?;
        let mode = Reader(body.get(68..)?).u32().ok()?;
        let mut owner = Reader(body.get(76..)?);
        let (uid, gid) = (owner.u32().ok()?, owner.u32().ok()?);
        let mut state = self.lock();
        let State { files, given } = &mut *state;
        let file = files.get_mut(&header.nodeid)?;
        let is_new = file.closed.is_none_or(|at| at.elapsed() < LASTS);
        let is_plain = file.word(MODE_AT) & SPECIAL == 0 && (valid & fattr::MODE == 0 || mode & SPECIAL == 0);
        if !is_new || !is_plain || valid & !HARMLESS != 0 {
            return None;
        }
        let (own_uid, own_gid) = (file.word(UID_AT), file.word(GID_AT));
        let uid = if valid & fattr::UID != 0 { uid } else { own_uid };
        let gid = if valid & fattr::GID != 0 { gid } else { own_gid };
        let may = match header.uid {
            0 => (uid, gid) == (own_uid, own_gid) || given.contains(&(uid, gid)),
            user => user == own_uid && (uid, gid) == (own_uid, own_gid),
        };
        if !may {
            return None;
        }
        if valid & fattr::MODE != 0 {
            file.put(MODE_AT, file.word(MODE_AT) & libc::S_IFMT | mode & !libc::S_IFMT);
        }
        file.put(UID_AT, uid);
        file.put(GID_AT, gid);
        Some([&[0; 16][..], &file.attributes].concat()) // first the time-out, and padding
    }

    /// Notes home's answer to a SETATTR that was not answered before (`struct fuse_attr_out`).
    pub fn was_set(&self, node: u64, body: &[u8]) {
        let Some(attributes) = body.get(16..).and_then(|rest| rest.first_chunk::<ATTR>()) else { return };
        let mut state = self.lock();
        let State { files, given } = &mut *state;
        if let Some(file) = files.get_mut(&node) {
            file.attributes = *attributes;
            given.insert((file.word(UID_AT), file.word(GID_AT)));
        }
    }

    /// Notes that a file is closed.
    pub fn close(&self, node: u64, handle: u64) {
        if let Some(file) = self.lock().files.get_mut(&node).filter(|file| file.handle == handle) {
            file.closed = Some(Instant::now());
        }
    }

    /// Forgets a file that the kernel has forgotten, or of which home has told something new.
    pub fn forget(&self, node: u64) {
        self.lock().files.remove(&node);
    }
}
