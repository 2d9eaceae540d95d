//! Recognizes threads that make one file after the other, and may [go on](super::new_files) before home has made each.
//!
//! Home gives a *permit* for a folder of which the host knows all names, with numbers for the new nodes and handles. Only home
//! knows a new file's inode number. So a thread that looks at its files before it writes them needs [spares](super::spares).
//!
//! Somebody at home may take the same name in the same moment. Without `O_EXCL`, both then open one file, as they would at home.
//! With it, the program may be taking a lock, and waits. The exception is an *unpacker*: it has made the folder itself, and
//! gives each file an old time or fills it by copy_file_range(2).
//!
//! A thread that renames each new file does not wait for that either, if the new name is free and in the same folder.

use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use super::filled_folders::FilledFolder;
use super::listings::Renames;
use super::spares::{Spare, Spares};
use crate::abi::{Answer, IN_HEADER, InHeader, Reader, WANTS_PERMIT, WANTS_SPARES, fattr, op};
use crate::home_stat;

/// Files in a row after which a thread asks for permits.
const MANY: u32 = 8;
/// Longest pause between two requests of such a thread.
const PAUSE: Duration = Duration::from_millis(100);
/// How long a permit counts: home's disk may fill up.
const LASTS: Duration = Duration::from_secs(1);
/// Most threads and permits, and most folders of a thread. Beyond them, all are forgotten.
const MOST: usize = 1024;
const MOST_FOLDERS: usize = 1 << 16;
/// Rights that a spare needs, as home opens it anew.
const OF_SPARES: u32 = libc::S_IRUSR | libc::S_IWUSR;
/// Bits of a mode with which a file is not made ahead.
pub const SPECIAL: u32 = libc::S_ISUID | libc::S_ISGID | libc::S_ISVTX;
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
    is_unpacked: bool,
    is_written: bool,
    is_used: bool,
    /// The last file was made ahead: after so many renames and removals of all guests, and under the permit of this time.
    ahead: Option<(Renames, Instant)>,
    /// The thread has looked at a file of this row before it has written it.
    looks: bool,
    /// Folders that the thread has made.
    folders: HashSet<u64>,
    /// The error of a change that the thread takes for done.
    failed: Option<i32>,
}

impl Maker {
    fn is_exclusive(&self) -> bool {
        self.flags & libc::O_EXCL != 0
    }

    /// A descriptor that can read may be mapped, and a mapping is known by its file's inode number.
    fn needs_spares(&self) -> bool {
        self.looks || self.flags & libc::O_ACCMODE == libc::O_RDWR
    }

    fn begin_file(&mut self, flags: i32, folder: u64, name: &[u8]) {
        let goes_on = flags == self.flags
            && matches!(flags & (libc::O_ACCMODE | WAITS), libc::O_WRONLY | libc::O_RDWR)
            && !self.is_used
            && (self.is_unpacked || !self.is_exclusive());
        (self.count, self.looks) =
            if goes_on { (self.count.saturating_add(1), self.looks) } else { (0, false) };
        (self.flags, self.folder, self.node, self.ahead) = (flags, folder, 0, None);
        (self.is_unpacked, self.is_written, self.is_used) = (false, false, false);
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
    /// The folder's kind, if it takes spares.
    kind: Option<u64>,
    seen: Option<FilledFolder>,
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
    /// The node of the newest file, and its maker.
    newest: (u64, u32),
    pub spares: Spares,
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
            // The folder has one link less.
            op::RMDIR => _ = self.permits.entry(header.nodeid).and_modify(|permit| permit.seen = None),
            // A script writes the input of its next program. Only a file for which it has waited is delegated.
            op::OPEN if header.nodeid == self.newest.0 => {
                self.threads.entry(self.newest.1).and_modify(|maker| maker.is_used = true);
            }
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
            op::COPY_FILE_RANGE if header.changed_file(body) == Some(maker.node) => maker.is_unpacked = true,
            _ if header.nodeid != maker.node => {}
            op::SETATTR => maker.is_unpacked |= first & (fattr::MTIME | fattr::MTIME_NOW) == fattr::MTIME,
            op::WRITE => maker.is_written = true,
            // A look at a written file waits for home, however the file was made.
            op::GETATTR if home_stat::is_asked(header.opcode, body) => maker.looks |= !maker.is_written,
            op::STATX | op::GETXATTR | op::SETXATTR | op::RELEASE => {}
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
            _ => (maker.node, self.newest) = (node, (node, thread)),
        }
    }

    /// A request that goes home, with [`WANTS_PERMIT`] and perhaps [`WANTS_SPARES`]. `None`: it wants none.
    pub fn with_wish(&mut self, header: &InHeader, frame: &[u8]) -> Option<Vec<u8>> {
        let maker = self.threads.get(&header.pid)?;
        let umask_at = match header.opcode {
            op::CREATE if maker.may_go_ahead(header.nodeid) => 8,
            op::CREATE if maker.renames >= MANY && !self.has_permit(header) => 8,
            op::MKDIR if maker.count >= MANY => 4,
            _ => return None,
        };
        let needs_spares =
            header.opcode == op::CREATE && maker.may_go_ahead(header.nodeid) && maker.needs_spares();
        let kind = self.permits.get(&header.nodeid).and_then(|permit| permit.kind).filter(|_| needs_spares);
        let rights =
            rights_of(&frame[IN_HEADER..]).filter(|rights| rights & (SPECIAL | OF_SPARES) == OF_SPARES);
        let lacks_spares = kind.zip(rights).is_some_and(|(kind, rights)| !self.spares.has(kind, rights));
        let wish = if lacks_spares { WANTS_PERMIT | WANTS_SPARES } else { WANTS_PERMIT };
        let mut frame = frame.to_vec();
        let umask = frame.get_mut(IN_HEADER + umask_at..)?.first_chunk_mut()?;
        *umask = (u32::from_le_bytes(*umask) | wish).to_le_bytes();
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
        self.permits.insert(
            folder,
            Permit { user, first, left, since: Instant::now(), kind: r.u64().ok(), seen: None },
        );
        Ok(())
    }

    /// Gives up the permit for a folder.
    pub fn forget(&mut self, folder: u64) {
        self.permits.remove(&folder);
    }

    /// Takes home's answer to a thread's stat(2), if that is of a folder which the thread fills.
    pub fn looked_at(&mut self, thread: u32, node: u64, body: &[u8], news: u64) {
        if let Some(permit) = self.permits.get_mut(&node)
            && self.threads.get(&thread).is_some_and(|maker| maker.count >= MANY)
        {
            permit.seen = Some(FilledFolder::new(thread, body, news));
        }
    }

    /// Notes an early change of a name in a folder.
    pub fn changes_name(&mut self, folder: u64) {
        if let Some(Permit { seen: Some(seen), .. }) = self.permits.get_mut(&folder) {
            seen.change();
        }
    }

    /// Notes that home could not do what a thread takes for done.
    pub fn failed(&mut self, thread: u32, error: i32) {
        self.permits.clear();
        self.threads.entry(thread).and_modify(|maker| (maker.failed, maker.count) = (Some(error), 0));
    }

    /// Takes such an error.
    pub fn take_failure(&mut self, thread: u32) -> Option<i32> {
        self.threads.get_mut(&thread)?.failed.take()
    }

    /// The node and the new name for a RENAME that need not wait.
    pub fn renames_ahead<'a>(&self, header: &InHeader, body: &'a [u8]) -> Option<(u64, &'a [u8])> {
        let maker =
            self.threads.get(&header.pid).filter(|maker| maker.renames > MANY && self.has_permit(header))?;
        Some((maker.node, maker.new_name(header, body)?))
    }

    /// The thread of a request about a folder and its permit there, if the thread is in a row.
    fn at_work(&self, header: &InHeader) -> Option<(&Maker, &Permit)> {
        let maker = self.threads.get(&header.pid).filter(|maker| maker.count >= MANY)?;
        Some((maker, self.permits.get(&header.nodeid).filter(|permit| permit.serves(header))?))
    }

    /// Home's last answer about the folder of a request, if its thread is filling that.
    pub fn filled_folder(&self, header: &InHeader) -> Option<&FilledFolder> {
        self.at_work(header)?.1.seen.as_ref()
    }

    /// The node of the file that a thread has just made ahead, if its LOOKUP has that name, and the renames before that.
    pub fn last_file(&self, header: &InHeader, name: &[u8]) -> Option<(u64, Renames)> {
        let (maker, permit) = self.at_work(header)?;
        let (renames, since) = maker.ahead?;
        ((maker.folder, &maker.name[..], since) == (header.nodeid, name, permit.since))
            .then_some((maker.node, renames))
    }

    /// Node, handle and spare for a CREATE that need not wait.
    pub fn take_file(
        &mut self,
        header: &InHeader,
        rights: u32,
        renames: Renames,
    ) -> Option<(u64, u64, Option<Spare>)> {
        let maker = self.threads.get_mut(&header.pid).filter(|maker| maker.may_go_ahead(header.nodeid))?;
        let permit = self.permits.get_mut(&header.nodeid).filter(|permit| permit.serves(header))?;
        let left = permit.left.checked_sub(1)?;
        let spare = if maker.needs_spares() { Some(self.spares.take(permit.kind?, rights)?) } else { None };
        (permit.left, maker.node, maker.ahead) =
            (left, permit.first.0.checked_add(left)?, Some((renames, permit.since)));
        self.newest = (maker.node, header.pid);
        Some((maker.node, permit.first.1.checked_add(left)?, spare))
    }
}

/// The rights of the file that a CREATE makes (`struct fuse_create_in`).
pub fn rights_of(body: &[u8]) -> Option<u32> {
    let mut r = Reader(body.get(4..)?);
    Some(r.u32().ok()? & !r.u32().ok()? & 0o7777)
}
