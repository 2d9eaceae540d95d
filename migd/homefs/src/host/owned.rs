//! Files and folders that a guest has just made or emptied: changes of their attributes are answered before home has made them.
//!
//! A program that unpacks or copies a file makes it, writes it, and sets its times, owner and rights. Nothing can hinder
//! the owner in that, so only the first of these calls waits for home. Programs that ask for attributes are told home's,
//! as home gets their question behind the changes.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use crate::abi::{self, ATTR, InHeader, MODE_AT, Reader, SIZE_AT, fattr};
use crate::home_stat::INODE_BITS;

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
const UID_AT: usize = 68;
const GID_AT: usize = 72;

/// A SETATTR that is [`HARMLESS`], without its times.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Change {
    valid: u32,
    mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
}

impl Change {
    /// Reads a `struct fuse_setattr_in`.
    pub fn of(body: &[u8]) -> Option<Change> {
        Change::within(body, HARMLESS)
    }

    fn within(body: &[u8], allowed: u32) -> Option<Change> {
        let word = |at: usize| Reader(body.get(at..)?).u32().ok();
        let valid = word(0).filter(|valid| valid & !allowed == 0)?;
        let part = |bit: u32, at: usize| word(at).map(|value| (valid & bit != 0).then_some(value));
        Some(Change {
            valid,
            mode: part(fattr::MODE, 68)?,
            uid: part(fattr::UID, 76)?,
            gid: part(fattr::GID, 80)?,
        })
    }

    /// Whether the result is known for a file with this mode.
    pub fn is_plain(&self, mode: u32) -> bool {
        (mode | self.mode.unwrap_or(0)) & SPECIAL == 0
    }

    /// Changes a `struct fuse_attr`, and gives the answer to the request (`struct fuse_attr_out`).
    pub fn make(&self, attributes: &mut [u8; ATTR]) -> Vec<u8> {
        let kind = mode_and_owner(attributes)[0] & libc::S_IFMT;
        let mode = self.mode.map(|mode| kind | mode & !libc::S_IFMT);
        for (at, value) in [(MODE_AT, mode), (UID_AT, self.uid), (GID_AT, self.gid)] {
            value.inspect(|value| attributes[at..at + 4].copy_from_slice(&value.to_le_bytes()));
        }
        [&[0; 16][..], attributes].concat() // first the time-out, and padding
    }
}

/// The mode, owner and group in a `struct fuse_attr`.
pub fn mode_and_owner(attributes: &[u8; ATTR]) -> [u32; 3] {
    [MODE_AT, UID_AT, GID_AT].map(|at| Reader(&attributes[at..]).u32().unwrap_or(0))
}

struct File {
    handle: Option<u64>,
    /// `struct fuse_attr`, in which the times are those of the file's making: no program sees them.
    attributes: [u8; ATTR],
    closed: Option<Instant>,
}

impl File {
    fn is_new(&self) -> bool {
        self.closed.is_none_or(|at| at.elapsed() < LASTS)
    }

    /// Whether a SETATTR cuts the file to nothing through its own descriptor, while it has nothing. split(1) does that.
    fn is_emptied_by(&self, body: &[u8]) -> bool {
        // `struct fuse_setattr_in`: the parts that count, the handle, and the length.
        let word = |at: usize| Reader(body.get(at..)?).u64().ok();
        word(0).is_some_and(|valid| valid as u32 & fattr::FH != 0)
            && (word(8), word(16)) == (self.handle, Some(0))
            && self.attributes[SIZE_AT..][..8] == [0; 8]
    }

    fn word(&self, at: usize) -> u32 {
        Reader(&self.attributes[at..]).u32().unwrap_or(0)
    }
}

#[derive(Default)]
struct State {
    files: HashMap<u64, File>,
    /// Owners and groups that home has let the superuser give to files.
    given: HashSet<(u32, u32)>,
    /// File systems that have taken an access control list, and the request that is trying one.
    with_lists: HashSet<u64>,
    trial: Option<(u64, u64)>,
}

/// The files that guests have just made, by their nodes.
#[derive(Default)]
pub struct Owned(Mutex<State>);

impl Owned {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes home's answer to a CREATE or a MKDIR, and gives a new file's handle.
    pub fn made(&self, body: &[u8]) -> Option<u64> {
        let (node, handle) = (Reader(body).u64().ok()?, Reader(body.get(abi::ENTRY..)?).u64().ok());
        let attributes = body.get(abi::ENTRY - ATTR..abi::ENTRY)?.try_into().ok()?;
        self.add(node, handle, attributes);
        handle
    }

    /// Notes a file that its owner has opened with `O_TRUNC`, and its `struct fuse_attr`.
    pub fn emptied(&self, node: u64, handle: u64, attributes: &[u8]) {
        attributes.first_chunk().inspect(|attributes| self.add(node, Some(handle), **attributes));
    }

    fn add(&self, node: u64, handle: Option<u64>, attributes: [u8; ATTR]) {
        let mut state = self.lock();
        if state.files.len() >= MOST {
            state.files.retain(|_, file| file.is_new());
        }
        if state.files.len() >= MOST {
            state.files.clear();
        }
        state.files.insert(node, File { handle, attributes, closed: handle.is_none().then(Instant::now) });
    }

    /// Gives a file that was made ahead its true inode number (`struct fuse_entry_out`).
    pub fn was_made(&self, entry: &[u8]) -> Option<()> {
        let inode = entry.get(abi::ENTRY - ATTR..)?.get(..8)?;
        self.lock().files.get_mut(&Reader(entry).u64().ok()?)?.attributes[..8].copy_from_slice(inode);
        Some(())
    }

    /// Has a folder count as new for longer, as something is made in it.
    pub fn is_filled(&self, folder: u64) {
        if let Some(folder) = self.lock().files.get_mut(&folder).filter(|folder| folder.is_new()) {
            folder.closed = Some(Instant::now());
        }
    }

    /// Whether a SETXATTR (`struct fuse_setxattr_in`) is sure to succeed: `cp -p` sets plain rights by an access control list.
    pub fn sets_rights(&self, header: &InHeader, body: &[u8]) -> bool {
        let mut state = self.lock();
        let file = state.files.remove(&header.nodeid).filter(|file| {
            file.is_new() && file.handle.is_some() && [0, file.word(UID_AT)].contains(&header.uid)
        });
        let Some((mut file, rights)) = file.zip(plain_rights(body)) else { return false };
        let device = Reader(&file.attributes).u64().unwrap_or(0) >> INODE_BITS;
        state.trial = (device != abi::PROVISIONAL >> INODE_BITS).then_some((header.unique, device));
        let mode = file.word(MODE_AT);
        let change = Change { mode: Some(mode & !0o777 | rights), ..Change::default() };
        if change.is_plain(mode) {
            change.make(&mut file.attributes);
            state.files.insert(header.nodeid, file);
        }
        state.with_lists.contains(&device)
    }

    /// Notes that a SETXATTR has succeeded.
    pub fn has_set(&self, unique: u64) {
        let State { with_lists, trial, .. } = &mut *self.lock();
        with_lists.extend(trial.take_if(|(request, _)| *request == unique).map(|(_, device)| device));
    }

    /// The `struct fuse_attr` of a new file, with its present rights and owner.
    pub fn attributes(&self, node: u64) -> Option<[u8; ATTR]> {
        self.lock().files.get(&node).map(|file| file.attributes)
    }

    /// Like [`Owned::attributes`]. `found` is called before anybody can [forget](Self::forget) the file.
    pub fn find(&self, node: u64, found: impl FnOnce()) -> Option<[u8; ATTR]> {
        self.lock().files.get(&node).inspect(|_| found()).map(|file| file.attributes)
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
        let mut state = self.lock();
        let State { files, given, .. } = &mut *state;
        let file = files.get_mut(&header.nodeid)?;
        let change = Change::within(body, HARMLESS | if file.is_emptied_by(body) { fattr::SIZE } else { 0 })?;
        let [mode, uid, gid] = mode_and_owner(&file.attributes);
        // Names in a folder are used without a word to home, which has to take them back first.
        let shuts = file.handle.is_none() && change.mode.is_some_and(|new| mode & 0o777 & !new != 0);
        let owner = (change.uid.unwrap_or(uid), change.gid.unwrap_or(gid));
        let may = match header.uid {
            0 => owner == (uid, gid) || given.contains(&owner),
            user => user == uid && owner == (uid, gid),
        };
        (may && file.is_new() && !shuts && change.is_plain(mode)).then(|| change.make(&mut file.attributes))
    }

    /// Notes home's answer to a SETATTR that was not answered before (`struct fuse_attr_out`).
    pub fn was_set(&self, node: u64, body: &[u8]) {
        let Some(attributes) = body.get(16..).and_then(|rest| rest.first_chunk::<ATTR>()) else { return };
        let mut state = self.lock();
        let State { files, given, .. } = &mut *state;
        if let Some(file) = files.get_mut(&node) {
            file.attributes = *attributes;
            given.insert((file.word(UID_AT), file.word(GID_AT)));
        }
    }

    /// Notes that a file is closed.
    pub fn close(&self, node: u64, handle: u64) {
        if let Some(file) = self.lock().files.get_mut(&node).filter(|file| file.handle == Some(handle)) {
            file.closed = Some(Instant::now());
        }
    }

    /// Forgets a file that the kernel has forgotten, or of which home has told something new.
    pub fn forget(&self, node: u64) {
        self.lock().files.remove(&node);
    }
}

/// The rights that a SETXATTR sets by a list with the three entries of a mode (include/uapi/linux/posix_acl_xattr.h).
fn plain_rights(body: &[u8]) -> Option<u32> {
    // Length, flags, name, and the version of the list.
    let entries =
        body.strip_prefix(b"\x1c\0\0\0\0\0\0\0system.posix_acl_access\0\x02\0\0\0").unwrap_or_default();
    // Owner, group and others, each with rights.
    match *entries.as_chunks::<8>().0 {
        [[1, 0, owner @ 0..8, 0, ..], [4, 0, group @ 0..8, 0, ..], [0x20, 0, others @ 0..8, 0, ..]] => {
            Some(u32::from(owner) << 6 | u32::from(group << 3 | others))
        }
        _ => None,
    }
}
