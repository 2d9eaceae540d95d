//! Threads that make one file after the other, and go on before home has made each (`home/new_files.rs`).
//!
//! Home gives a *permit* for a folder of which the host knows all names, with numbers for the new nodes and handles. Only home
//! knows a new file's attributes. So a thread that looks at its files would gain nothing, and waits at their making.
//!
//! Somebody at home may take the same name in the same moment. Without `O_EXCL`, both then open one file, as they would at home.
//! With it, the program may be taking a lock, and waits. The exception is an *unpacker*: it gives each file an old time, and
//! has made the folder itself.
//!
//! A thread that renames each new file does not wait for that either, if the new name is free and in the same folder.

use std::io;
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use super::HostView;
use super::removals::made_up_entry;
use crate::abi::{self, Answer, IN_HEADER, InHeader, PROVISIONAL, Reader, WANTS_PERMIT, fattr, fopen, op};

/// Files in a row after which a thread asks for permits.
const MANY: u32 = 8;
/// Longest pause between two requests of such a thread.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a permit counts: home's disk may fill up.
const LASTS: Duration = Duration::from_secs(1);
/// Most threads and permits, and most folders of a thread. Beyond them, all are forgotten.
const MOST: usize = 1024;
const MOST_FOLDERS: usize = 1 << 16;
/// Flags of open(2) with which each write waits for home.
pub const WAITS: i32 = libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT;

#[derive(Default)]
struct Maker {
    last: Option<Instant>,
    /// The number of files in a row before the last one, and the flags of all these.
    count: u32,
    flags: i32,
    /// The number of new files that the thread has renamed without a pause.
    renames: u32,
    /// The last file.
    folder: u64,
    node: u64,
    name: Vec<u8>,
    is_dated: bool,
    is_used: bool,
    /// Folders that the thread has made.
    folders: HashSet<u64>,
    /// The error of a change that the thread takes for done.
    failed: Option<i32>,
}

impl Maker {
    fn is_exclusive(&self) -> bool {
        self.flags & libc::O_EXCL != 0
    }

    fn begin_file(&mut self, flags: i32, folder: u64, name: &[u8]) {
        let goes_on = flags == self.flags
            && flags & (libc::O_ACCMODE | WAITS) == libc::O_WRONLY
            && !self.is_used
            && (self.is_dated || !self.is_exclusive());
        self.count = if goes_on { self.count.saturating_add(1) } else { 0 };
        (self.flags, self.folder, self.node, self.is_dated, self.is_used) = (flags, folder, 0, false, false);
        name.clone_into(&mut self.name);
    }

    /// The new name, if a RENAME (`struct fuse_rename_in`) gives one to the last file within its folder.
    fn new_name<'a>(&self, header: &InHeader, body: &'a [u8]) -> Option<&'a [u8]> {
        (self.node != 0 && header.nodeid == self.folder).then_some(())?;
        Reader(body.strip_prefix(&self.folder.to_le_bytes())?.strip_prefix(&self.name[..])?).name().ok()
    }

    fn may_go_ahead(&self, folder: u64) -> bool {
        self.count >= MANY && (!self.is_exclusive() || self.folders.contains(&folder))
    }
}

struct Permit {
    user: (u32, u32),
    first: (u64, u64),
    left: u64,
    since: Instant,
}

impl Permit {
    fn serves(&self, header: &InHeader) -> bool {
        self.user == (header.uid, header.gid) && self.since.elapsed() < LASTS
    }
}

/// The threads that make files, and the permits by their folders.
#[derive(Default)]
pub struct Makers {
    threads: HashMap<u32, Maker>,
    permits: HashMap<u64, Permit>,
}

impl Makers {
    /// Notes any request.
    pub fn note(&mut self, header: &InHeader, body: &[u8]) -> Option<()> {
        match header.opcode {
            op::CREATE | op::MKDIR => {
                if self.threads.len() >= MOST {
                    self.threads.clear();
                }
                self.threads.entry(header.pid).or_default();
            }
            op::SETATTR | op::SETXATTR => self.forget(header.nodeid),
            _ => {}
        }
        let maker = self.threads.get_mut(&header.pid)?;
        let now = Instant::now();
        if maker.last.replace(now).is_none_or(|last| now - last > PAUSE) {
            (maker.count, maker.renames) = (0, 0);
        }
        let first = Reader(body).u32().unwrap_or(0);
        match header.opcode {
            // `struct fuse_create_in` begins with the flags.
            op::CREATE => maker.begin_file(first as i32, header.nodeid, body.get(16..)?),
            op::RENAME if maker.new_name(header, body).is_some() => {
                maker.renames = maker.renames.saturating_add(1)
            }
            op::LOOKUP => maker.is_used |= body == maker.name,
            _ if header.nodeid != maker.node => {}
            op::SETATTR => maker.is_dated |= first & (fattr::MTIME | fattr::MTIME_NOW) == fattr::MTIME,
            op::WRITE | op::GETXATTR | op::RELEASE => {}
            _ => maker.is_used = true,
        }
        Some(())
    }

    /// Notes the node that a thread's CREATE or MKDIR has made.
    pub fn made(&mut self, thread: u32, opcode: u32, node: u64) {
        let Some(maker) = self.threads.get_mut(&thread) else { return };
        if maker.folders.len() >= MOST_FOLDERS {
            maker.folders.clear();
        }
        match opcode {
            op::MKDIR => _ = maker.folders.insert(node),
            _ => maker.node = node,
        }
    }

    /// A request that goes home, with [`WANTS_PERMIT`]. `None`: it wants none.
    pub fn with_wish(&self, header: &InHeader, frame: &[u8]) -> Option<Vec<u8>> {
        let maker = self.threads.get(&header.pid)?;
        let umask_at = match header.opcode {
            op::CREATE if maker.may_go_ahead(header.nodeid) => 8,
            op::CREATE if maker.renames >= MANY && !self.has_permit(header) => 8,
            op::MKDIR if maker.count >= MANY => 4,
            _ => return None,
        };
        let mut frame = frame.to_vec();
        let umask = frame.get_mut(IN_HEADER + umask_at..)?.first_chunk_mut()?;
        *umask = (u32::from_le_bytes(*umask) | WANTS_PERMIT).to_le_bytes();
        Some(frame)
    }

    fn has_permit(&self, header: &InHeader) -> bool {
        self.permits.get(&header.nodeid).is_some_and(|permit| permit.serves(header))
    }

    /// Takes a [`abi::NOTIFY_PERMIT`].
    pub fn permit(&mut self, body: &[u8]) -> Answer<()> {
        let mut r = Reader(body);
        let (folder, user, first, left) = (r.u64()?, (r.u32()?, r.u32()?), (r.u64()?, r.u64()?), r.u64()?);
        if self.permits.len() >= MOST {
            self.permits.clear();
        }
        self.permits.insert(folder, Permit { user, first, left, since: Instant::now() });
        Ok(())
    }

    /// Gives up the permit for a folder.
    pub fn forget(&mut self, folder: u64) {
        self.permits.remove(&folder);
    }

    /// Notes that home could not do what a thread takes for done.
    pub fn failed(&mut self, thread: u32, error: i32) {
        self.permits.clear();
        self.threads.entry(thread).and_modify(|maker| (maker.failed, maker.count) = (Some(error), 0));
    }

    /// Node and handle for a CREATE that need not wait.
    fn take_numbers(&mut self, header: &InHeader) -> Option<(u64, u64)> {
        let maker = self.threads.get_mut(&header.pid).filter(|maker| maker.may_go_ahead(header.nodeid))?;
        let permit = self.permits.get_mut(&header.nodeid).filter(|permit| permit.serves(header))?;
        permit.left = permit.left.checked_sub(1)?;
        maker.node = permit.first.0.checked_add(permit.left)?;
        Some((maker.node, permit.first.1.checked_add(permit.left)?))
    }
}

impl HostView {
    pub(super) fn makers(&self) -> MutexGuard<'_, Makers> {
        self.makers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a RENAME that home will make. `None`: it has to wait for home.
    pub(super) fn rename_ahead(&self, header: &InHeader, frame: &[u8]) -> Option<io::Result<()>> {
        let makers = self.makers();
        let maker = makers
            .threads
            .get(&header.pid)
            .filter(|maker| maker.renames > MANY && makers.has_permit(header))?;
        let (node, name) = (maker.node, maker.new_name(header, &frame[IN_HEADER..])?);
        drop(makers);
        // A file that has the new name might be a mount point.
        (self.ahead.has_room() && self.listings.is_missing(header.nodeid, name)).then_some(())?;
        self.delegated.forget(node);
        Some(self.send_ahead(header, frame, (0, self.ahead.change(header.nodeid)), &[]))
    }

    /// Answers a CREATE, with a file that home will make or with the error of an earlier one. `None`: it has to wait for home.
    pub(super) fn create_ahead(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        let failed = self.makers().threads.get_mut(&header.pid)?.failed.take();
        if let Some(error) = failed {
            return Some(self.write(&abi::bare_reply(header.unique, error)));
        }
        let mut r = Reader(body.get(4..)?);
        let (mode, umask, _, name) = (r.u32().ok()?, r.u32().ok()?, r.u32(), r.name().ok()?);
        let is_plain = mode & 0o7000 == 0 && r.0.is_empty();
        (is_plain && self.ahead.has_room() && self.listings.is_missing(header.nodeid, name)).then_some(())?;
        let (node, handle) = self.makers().take_numbers(header)?;
        let mut answer = made_up_entry(header, node, PROVISIONAL | node, mode & !umask);
        answer.u64(handle);
        answer.u64(fopen::NOFLUSH.into());
        self.owned.made(answer.body());
        self.ahead.allow(handle);
        let longer = InHeader { len: header.len + 16, ..*header };
        let frame = [&longer.to_bytes()[..], body, &node.to_le_bytes(), &handle.to_le_bytes()].concat();
        Some(self.send_ahead(header, &frame, (handle, self.ahead.change(header.nodeid)), answer.body()))
    }
}
