//! Folders of which a host knows every name, also while its guests make and remove files there.
//!
//! A program that unpacks an archive looks each name up before it makes the file, and each folder on the way to it. When a
//! guest makes something in a folder, home sends the folder's list of names. From then on the host knows by itself that
//! other names are missing, and its kernel remembers the folders in it. The host adds the names that its own guests make.
//! When somebody else changes a name there, home says so before anything else, as it does for other answers (`leases`),
//! and leaves the folder alone for a while.
//!
//! inotify(7) does not tell who has changed a name. So home notes what guests are about to do, and takes the first event
//! that fits for theirs. Whoever else does the same at the same time causes an event more.

use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use linux::{dirents, inotify};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::Mode;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, EXT4_SUPER_MAGIC, F2FS_SUPER_MAGIC, TMPFS_MAGIC, fstatfs};

use super::directories::entry;
use super::leases::has_access_list;
use super::nodes::{Body, Node};
use super::{Connection, Shared, watch_limit};
use crate::abi::{Answer, NOTIFY_LISTED, NOTIFY_NAMES, ROOT_ID, Reader, Reply};

/// Most folders of which hosts know the names. Beyond them, the older half is given up.
const MOST: usize = 4096;
/// Most folders that are left alone at a time.
const MOST_ALONE: usize = 65_536;
/// Longest list of names that is sent at once, as getdents64(2) gives it, bytes.
const SHORT: usize = 32 << 10;
/// Longest list that is sent for a folder in which guests change names again and again.
const LONGEST: usize = 1 << 20;
/// Most names in one folder that guests may be about to change.
const MOST_CHANGES: usize = 65_536;
/// How long a folder is left alone in which others have changed a name, or which has too many of them.
const AT_REST: Duration = Duration::from_secs(10);
/// Pause between two looks at the events, unless an answer comes.
const PAUSE: Duration = Duration::from_millis(10);
/// How often the thread looks whether the view is still there, ms.
const LOOK_EVERY_MS: u16 = 1000;
/// Everything that changes the names in a folder, or the rights to look them up.
const CHANGES: u32 = libc::IN_CREATE
    | libc::IN_DELETE
    | libc::IN_MOVE
    | libc::IN_ATTRIB
    | libc::IN_DELETE_SELF
    | libc::IN_ONLYDIR;

/// A change of a name: the event of inotify(7) that it causes, and the name.
type Change = (u32, Vec<u8>);

/// A folder of which a host knows all names.
struct Listed {
    watch: i32,
    /// The host, by its connection.
    connection: u64,
    /// Number of the list: a later one of the same folder has another.
    number: u64,
    /// Everybody may look names up in the folder.
    is_open: bool,
    /// `None`: an access control list decides.
    rights: Option<Rights>,
}

/// The rights to a folder, on which known names and early changes rest.
#[derive(Clone, Copy)]
struct Rights {
    owner: (u32, u32),
    /// The bits of the mode that allow something, and one for the lack of the sticky bit.
    allowed: u32,
}

impl Rights {
    fn of(folder: BorrowedFd<'_>) -> Option<Rights> {
        let found = nix::sys::stat::fstat(folder).ok().filter(|_| !has_access_list(folder))?;
        Some(Rights { owner: (found.st_uid, found.st_gid), allowed: found.st_mode & 0o1777 ^ libc::S_ISVTX })
    }

    fn include(self, other: Rights) -> bool {
        self.owner == other.owner && other.allowed & !self.allowed == 0
    }
}

#[derive(Default)]
struct State {
    folders: HashMap<u64, Listed>,
    by_watch: HashMap<i32, u64>,
    /// Changes that guests make or have made, whose events have not come yet, by folder.
    own: HashMap<u64, HashMap<Change, u32>>,
    /// Folders with more names than fit into a short list, in which a guest has changed one.
    large: HashSet<u64>,
    /// Folders that are left alone, and since when.
    alone: HashMap<u64, Instant>,
    number: u64,
}

/// Meaning of an inotify event for a listed folder.
enum Meaning {
    /// A guest has made the change, or it does not matter.
    Nothing,
    /// The folder was removed, or is not watched any more.
    Gone,
    /// Somebody may have lost a right to the folder.
    OtherRights,
    /// Somebody else has changed a name.
    Stranger,
}

/// Shows that a host knew all names of a folder when a request was begun.
#[derive(Debug, Clone, Copy)]
pub struct Knows {
    folder: u64,
    number: u64,
}

/// The folders of which hosts know all names.
#[derive(Default)]
pub struct Listings {
    state: Mutex<State>,
    events: OnceLock<Option<OwnedFd>>,
}

impl Listings {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `make`, by which the guests of a host change names: the events that this causes, with folders and names.
    pub fn change<T>(
        &self,
        shared: &Shared,
        connection: &Connection,
        changes: &[(u32, &Node, &CStr)],
        make: impl FnOnce() -> Answer<T>,
    ) -> Answer<T> {
        let before = self.lock().expect(connection.id, changes);
        let made = make();
        let mut state = self.lock();
        for ((event, folder, name), before) in changes.iter().zip(before) {
            let change = (*event, name.to_bytes().to_vec());
            let now = state.folders.get(&folder.id).map(|listed| listed.number);
            // The host counts a name that was to be made among those that may be there, so it does no harm if an event
            // that never comes is waited for.
            let is_awaited = now.is_some() && (*event == libc::IN_CREATE || before == now && made.is_ok());
            if !is_awaited && (!state.happened(folder.id, &change) || before != now) {
                // The event was taken for another one's, or came before the folder was watched.
                self.end(shared, &mut state, folder.id);
            }
        }
        made
    }

    fn end(&self, shared: &Shared, state: &mut State, folder: u64) {
        if let Some(Some(events)) = self.events.get()
            && state.end(events, folder)
        {
            tell_of(shared, std::iter::once(folder));
        }
    }

    /// Sends the names of a folder that a guest has just made or changed, unless the host knows them.
    pub fn list(
        &self,
        shared: &Arc<Shared>,
        connection: &Connection,
        folder: &Node,
        folds_case: impl FnOnce() -> Answer<bool>,
    ) {
        let mut state = self.lock();
        if state.folders.contains_key(&folder.id) || !state.may_list(folder) {
            return;
        }
        let Some(events) = self.events.get_or_init(|| start(shared).ok()) else { return };
        self.take(shared, &mut state);
        if state.folders.len() >= MOST {
            let older = state.number - MOST as u64 / 2;
            state.end_where(shared, events, |listed| listed.number <= older);
        }
        let names = match folds_case() {
            Ok(false) => state.watch(shared, connection, events, folder).and_then(|()| {
                let longest = if state.large.contains(&folder.id) { LONGEST } else { SHORT };
                names_in(shared, folder, longest)
            }),
            Ok(true) => Err(Errno::EOPNOTSUPP),
            Err(errno) => Err(errno),
        };
        match names {
            Ok(mut notice) => connection.send(notice.finish_notification(NOTIFY_LISTED)),
            // The next name may tell.
            Err(Errno::EAGAIN) => {}
            Err(Errno::E2BIG) if state.large.len() < MOST && state.large.insert(folder.id) => {
                state.end(events, folder.id);
            }
            // The folder is very large, or cannot be watched.
            Err(_) => {
                state.end(events, folder.id);
                state.alone.insert(folder.id, Instant::now());
            }
        }
    }

    /// To be called before a request about a name in a folder is done.
    pub fn begin(&self, connection: &Connection, folder: u64) -> Option<Knows> {
        self.events.get()?;
        let state = self.lock();
        let listed = state.folders.get(&folder).filter(|listed| listed.connection == connection.id)?;
        Some(Knows { folder, number: listed.number })
    }

    /// Whether no stranger has changed a name in the folder since, so that the host's kernel may remember the names of
    /// the folders in it.
    pub fn holds(&self, shared: &Shared, knows: Knows) -> bool {
        let state = self.lock();
        let listed = state.folders.get(&knows.folder).filter(|listed| listed.number == knows.number);
        listed.is_some_and(|listed| listed.is_open || shared.identity.is_one())
    }

    /// Tells hosts in which folders others have changed names.
    pub fn tell(&self, shared: &Shared) {
        if self.events.get().is_some() {
            self.take(shared, &mut self.lock());
        }
    }

    fn take(&self, shared: &Shared, state: &mut State) {
        let Some(Some(events)) = self.events.get() else { return };
        let (mut buffer, mut ended, mut all) = ([0; 8192], HashSet::default(), false);
        // A read that leaves room has emptied the queue.
        let mut has_more = true;
        while has_more && let Ok(got @ 1..) = nix::unistd::read(events, &mut buffer) {
            has_more = got > buffer.len() / 2;
            let mut rest = &buffer[..got];
            // `struct inotify_event`: watch descriptor, mask, cookie, length of the name that follows.
            while let Some((event, names)) = rest.split_first_chunk::<16>() {
                let word =
                    |at: usize| u32::from_ne_bytes([event[at], event[at + 1], event[at + 2], event[at + 3]]);
                let (name, others) = names.split_at(names.len().min(word(12) as usize));
                rest = others;
                all |= word(4) & libc::IN_Q_OVERFLOW != 0;
                let Some(folder) = state.by_watch.get(&(word(0) as i32)).copied() else { continue };
                match state.meaning(shared, folder, word(4), name) {
                    Meaning::Nothing => {}
                    Meaning::Gone => {
                        state.end(events, folder);
                    }
                    Meaning::OtherRights => {
                        ended.insert(folder);
                    }
                    Meaning::Stranger => {
                        ended.insert(folder);
                        state.alone.insert(folder, Instant::now());
                    }
                }
            }
        }
        if all {
            return state.end_where(shared, events, |_| true);
        }
        ended.retain(|folder| state.end(events, *folder));
        if !ended.is_empty() {
            tell_of(shared, ended.into_iter());
        }
    }

    /// Ends what a host knows that is gone.
    pub fn end_of(&self, shared: &Shared, connection: u64) {
        if let Some(Some(events)) = self.events.get() {
            self.lock().end_where(shared, events, |listed| listed.connection == connection);
        }
    }

    /// Ends what hosts know: nobody can say what has changed.
    pub fn end_all(&self, shared: &Shared) {
        if let Some(Some(events)) = self.events.get() {
            self.lock().end_where(shared, events, |_| true);
        }
    }
}

impl State {
    fn may_list(&mut self, folder: &Node) -> bool {
        if self.alone.len() >= MOST_ALONE {
            self.alone.retain(|_, since| since.elapsed() < AT_REST);
        }
        // In the root, there are names that no list has.
        let is_plain = matches!(folder.body, Body::File(_)) && folder.view == 0 && folder.id != ROOT_ID;
        is_plain
            && self.alone.len() < MOST_ALONE
            && self.alone.get(&folder.id).is_none_or(|since| since.elapsed() >= AT_REST)
    }

    /// Notes changes that a host's guests are about to make, and gives the numbers of their folders' lists.
    fn expect(&mut self, connection: u64, changes: &[(u32, &Node, &CStr)]) -> Vec<Option<u64>> {
        let expect = |(event, folder, name): &(u32, &Node, &CStr)| {
            let listed = self.folders.get(&folder.id);
            if listed.is_none_or(|listed| listed.connection == connection) {
                let own = self.own.entry(folder.id).or_default();
                if matches!(*event, libc::IN_DELETE | libc::IN_MOVED_FROM) {
                    // The host takes the name off its list, so a stranger's file must not pass for one that was never made.
                    own.remove(&(libc::IN_CREATE, name.to_bytes().to_vec()));
                }
                if own.len() < MOST_CHANGES {
                    *own.entry((*event, name.to_bytes().to_vec())).or_default() += 1;
                }
            }
            listed.map(|listed| listed.number)
        };
        changes.iter().map(expect).collect()
    }

    fn watch(
        &mut self,
        shared: &Shared,
        connection: &Connection,
        events: &OwnedFd,
        folder: &Node,
    ) -> Answer<()> {
        let fd = folder.fd()?;
        let path =
            CString::new(format!("/proc/self/fd/{}", fd.as_fd().as_raw_fd())).map_err(|_| Errno::EINVAL)?;
        if !folder.device.is_some_and(|device| device.changes_only_here) {
            return Err(Errno::EOPNOTSUPP);
        }
        let watch = inotify::add(events.as_fd(), &path, CHANGES)?;
        let rights = Rights::of(fd.as_fd());
        // A folder has one watch, under however many numbers it is known.
        if let Some(other) = self.by_watch.insert(watch, folder.id) {
            self.folders.remove(&other);
        }
        let is_open = rights.is_some_and(|rights| rights.allowed & 0o111 == 0o111);
        // A host answers all of its guests from the list.
        if !is_open && shared.identity.is_mixed() {
            self.by_watch.remove(&watch);
            return inotify::remove(events.as_fd(), watch).and(Err(Errno::EOPNOTSUPP));
        }
        self.number += 1;
        let listed = Listed { watch, connection: connection.id, number: self.number, is_open, rights };
        self.folders.insert(folder.id, listed);
        Ok(())
    }

    /// The meaning of an event for what a host knows of a folder.
    fn meaning(&mut self, shared: &Shared, folder: u64, mask: u32, name: &[u8]) -> Meaning {
        let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
        match mask & (libc::IN_CREATE | libc::IN_DELETE | libc::IN_MOVE) {
            0 if mask & (libc::IN_DELETE_SELF | libc::IN_IGNORED) != 0 => Meaning::Gone,
            // Attributes of a file in the folder.
            0 if !name.is_empty() => Meaning::Nothing,
            0 => {
                let now = shared.nodes.get(folder).ok().and_then(|node| Rights::of(node.fd().ok()?.as_fd()));
                let before = self
                    .folders
                    .get_mut(&folder)
                    .and_then(|listed| std::mem::replace(&mut listed.rights, now));
                match now.zip(before).is_some_and(|(now, before)| now.include(before)) {
                    true => Meaning::Nothing,
                    false => Meaning::OtherRights,
                }
            }
            change if self.happened(folder, &(change, name.to_vec())) => Meaning::Nothing,
            _ => Meaning::Stranger,
        }
    }

    /// Takes a change off the list of those that guests make. `false`: it is not on it.
    fn happened(&mut self, folder: u64, change: &Change) -> bool {
        let Some(own) = self.own.get_mut(&folder) else { return false };
        let Some(count) = own.get_mut(change) else { return false };
        *count -= 1;
        if *count == 0 {
            own.remove(change);
        }
        if own.is_empty() {
            self.own.remove(&folder);
        }
        true
    }

    /// Ends what a host knows of a folder; `false`: it knows nothing.
    fn end(&mut self, events: &OwnedFd, folder: u64) -> bool {
        let Some(listed) = self.folders.remove(&folder) else { return false };
        self.by_watch.remove(&listed.watch);
        self.own.remove(&folder);
        // The watch may have gone with its folder.
        let _ = inotify::remove(events.as_fd(), listed.watch);
        true
    }

    fn end_where(&mut self, shared: &Shared, events: &OwnedFd, is_it: impl Fn(&Listed) -> bool) {
        let of = self.folders.iter().filter(|(_, listed)| is_it(listed));
        let folders: Vec<u64> = of.map(|(folder, _)| *folder).collect();
        for folder in &folders {
            self.end(events, *folder);
        }
        if !folders.is_empty() {
            tell_of(shared, folders.into_iter());
        }
    }
}

/// Makes an instance of inotify(7), with a thread that tells of changes when no answer does.
fn start(shared: &Arc<Shared>) -> std::io::Result<OwnedFd> {
    let events = watch_limit::new_inotify()?;
    follow(shared, events.as_fd()).map(|()| events)
}

/// Starts a thread that tells hosts of changes when there are `events` and no answer does it.
pub(super) fn follow(shared: &Arc<Shared>, events: BorrowedFd<'_>) -> std::io::Result<()> {
    let (copy, all) = (events.try_clone_to_owned()?, Arc::downgrade(shared));
    let follow = move || {
        while let Some(shared) = all.upgrade() {
            shared.leases.tell(&shared);
            drop(shared);
            // Most events are of guests that make files, one after the other.
            std::thread::sleep(PAUSE);
            let _ =
                poll(&mut [PollFd::new(copy.as_fd(), PollFlags::POLLIN)], PollTimeout::from(LOOK_EVERY_MS));
        }
    };
    linux::threads::spawn("home-events", follow).map(drop)
}

/// The notice with all names in a folder; `E2BIG` if the list is longer than that.
fn names_in(shared: &Shared, folder: &Node, longest: usize) -> Answer<Reply> {
    let file = shared.reopen(folder.fd()?, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?;
    let mut notice = Reply::empty();
    notice.u64(folder.id);
    let (mut batch, mut length) = (vec![0; SHORT], 0);
    loop {
        let got = dirents::read(file.as_fd(), &mut batch);
        let got = got.map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO)))?;
        length += got;
        if got == 0 {
            return Ok(notice);
        }
        if length > longest {
            return Err(Errno::E2BIG);
        }
        let mut rest = Reader(&batch[..got]);
        while let Some(entry) = entry(&mut rest) {
            notice.bytes(entry.name);
            notice.bytes(&[0]);
        }
    }
}

/// Whether the folder `above`, in which there is something called `name`, takes capital and small letters for the same.
/// `EAGAIN`: only a name with letters could tell.
pub(super) fn folds_case(above: &Node, name: &CStr) -> Answer<bool> {
    // The root of a dataset has a name that is not in its list either.
    if above.device.is_some_and(|device| device.is_zfs)
        && nix::sys::stat::fstatat(above.fd()?, ".zfs", nix::fcntl::AtFlags::AT_SYMLINK_NOFOLLOW).is_ok()
    {
        return Ok(true);
    }
    let swap = |byte: &u8| {
        if byte.is_ascii_lowercase() { byte.to_ascii_uppercase() } else { byte.to_ascii_lowercase() }
    };
    let other: Vec<u8> = name.to_bytes().iter().map(swap).collect();
    if other == name.to_bytes() {
        return has_folding_flag(above).ok_or(Errno::EAGAIN);
    }
    let other = CString::new(other).map_err(|_| Errno::EINVAL)?;
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    match nix::fcntl::openat(above.fd()?, other.as_c_str(), flags, Mode::empty()) {
        Err(Errno::ENOENT) => Ok(false),
        // Two files whose names differ in this way only are possible, but rare.
        found => found.map(|_| true),
    }
}

/// Whether a folder has `chattr +F`, on file systems that fold case in no other way. XFS and overlayfs may.
pub(super) fn has_folding_flag(folder: &Node) -> Option<bool> {
    const FS_CASEFOLD_FL: u32 = 0x4000_0000;
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let kind = fstatfs(folder.fd().ok()?).ok()?.filesystem_type();
    [EXT4_SUPER_MAGIC, BTRFS_SUPER_MAGIC, F2FS_SUPER_MAGIC, TMPFS_MAGIC].contains(&kind).then_some(())?;
    let file = nix::fcntl::openat(folder.fd().ok()?, ".", flags, Mode::empty()).ok()?;
    Some(rustix::fs::ioctl_getflags(file).ok()?.bits() & FS_CASEFOLD_FL != 0)
}

/// Tells all hosts that names in these folders have changed.
fn tell_of(shared: &Shared, folders: impl Iterator<Item = u64>) {
    let mut notice = Reply::empty();
    folders.for_each(|folder| notice.u64(folder));
    shared.tell_hosts(notice.finish_notification(NOTIFY_NAMES));
}
