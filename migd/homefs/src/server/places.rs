//! Places of directories that a process has open or works in: a guest finds each at its own place in the tree.
//!
//! The host's kernel asks nobody for `..`: it goes back the way by which a directory was found. So such a directory
//! must not be opened below the directory of handles. Its name there is a symbolic link instead, which leads from the
//! root to the very same directory, through the directories above it as they are at home. The thread that follows the
//! link is led step by step ([`step`]). No permission is checked on the way, since the process has the directory
//! already. Nor does it matter if another file has got one of the names meanwhile.
//!
//! A directory without a place below the root is opened below the directory of handles: one that is outside of the
//! root, or on a file system that was unmounted.

use super::call::Call;
use super::handles::Kind;
use super::nodes::{Body, Key, Node};
use super::{HomeView, Shared, number};
use crate::devices::Found;
use crate::proto::fuse::{Answer, ROOT_ID};
use crate::proto::paths::Goal;
use crate::proto::{Entry, Stat};
use foldhash::{HashMap, HashSet};
use parking_lot::Mutex;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use linux::rights::assume_own;
use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;

/// Most directories on the way from the root to another one.
const DEEPEST: usize = 4096;
/// Longest text of a link: a page, with its end (`fuse_readlink_folio`, fs/fuse/dir.c).
const LONGEST: usize = 4000;
/// Text that the kernel writes behind the name of a removed directory.
const REMOVED: &[u8] = b" (deleted)";
/// Most threads that are led at the same time.
const MAX_WALKS: usize = 1024;
/// Most threads whose working directories are remembered.
const MAX_DIRECTORIES: usize = 1 << 16;

/// The working directories of a job's threads, and the threads that are being led.
#[derive(Default)]
pub struct Places {
    /// The ways of threads, by connection and number.
    walks: Mutex<HashMap<(u64, u32), Walk>>,
    /// Working directories as hosts have told them, by the threads' numbers at home. `None`: the directory has to be found by its
    /// name. A thread without an entry works where it does on this node.
    directories: Mutex<HashMap<i32, Option<OwnedFd>>>,
    /// Working directories that threads on this node had when hosts last asked for them.
    shown: Mutex<HashMap<i32, Key>>,
}

impl Places {
    /// Whether a thread of a host is being led.
    pub fn leads(&self, connection: u64, thread: u32) -> bool {
        self.walks.lock().contains_key(&(connection, thread))
    }

    /// Stops leading all threads of a host.
    pub fn stop_leading(&self, connection: u64) {
        self.walks.lock().retain(|(of, _), _| *of != connection);
    }

    pub fn set_directory(&self, thread: i32, directory: Option<OwnedFd>) {
        let mut directories = self.directories.lock();
        if directories.len() < MAX_DIRECTORIES || directories.contains_key(&thread) {
            directories.insert(thread, directory);
        }
    }
}

impl HomeView {
    /// Takes the working directory that a thread of a guest had when its host last told it. `None`: the directory is
    /// not home's, and has the same name on every node.
    pub fn take_directory(&self, thread: i32) -> Option<OwnedFd> {
        self.shared.places.directories.lock().remove(&thread)?
    }

    /// Sets the directory that [`HomeView::take_directory`] gives.
    pub fn set_directory(&self, thread: i32, directory: OwnedFd) {
        self.shared.places.set_directory(thread, Some(directory));
    }

    /// Notes that a new deputy works in its maker's directory, and not in its guest's. Until a host tells that one, the next host finds
    /// it by its name.
    pub fn doubt_directory(&self, deputy: i32) {
        self.shared.places.directories.lock().entry(deputy).or_default();
    }

    /// Forgets the working directories that hosts have told. Those of the deputies are found by their names until a host tells them
    /// again. To be called before a host is ordered to freeze its guests.
    pub fn await_directories(&self) {
        let family = self.shared.identity.inner_family();
        let mut directories = self.shared.places.directories.lock();
        directories.retain(|thread, _| family.contains(thread));
        directories.values_mut().for_each(|directory| *directory = None);
    }

    /// Whether a thread on this node still works in the directory that it had when a host last asked for it.
    pub fn works_where_shown(&self, thread: i32) -> bool {
        let shown = self.shared.places.shown.lock().get(&thread).copied();
        let now = || Some(key(&self.shared.devices.find(own_directory(thread).ok()?.as_fd()).ok()?));
        shown.is_some() && shown == now()
    }
}

/// Opens the directory that a link leads to; `ENOTDIR` if its handle is of something else.
pub(super) fn open(shared: &Shared, goal: Goal) -> Answer<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
    match goal {
        Goal::Handle(handle) => {
            let handle = shared.handles.get(handle).map_err(|_| Errno::ENOENT)?;
            let is_directory = matches!(handle.kind, Kind::Directory(_));
            if is_directory { shared.reopen(&handle.file, flags) } else { Err(Errno::ENOTDIR) }
        }
        Goal::Node(node) => shared.reopen(shared.nodes.get(node)?.fd()?, flags),
        Goal::Above(node) => climb(shared, &shared.nodes.get(node)?.fd()?),
        Goal::DirectoryOf(thread) => {
            if let Some(told) = shared.places.directories.lock().get(&thread) {
                return told.as_ref().ok_or(Errno::ENOENT)?.try_clone().map_err(|_| Errno::EMFILE);
            }
            let thread = shared.identity.numbers().outer(thread).filter(|&it| shared.identity.is_related(it));
            let thread = thread.ok_or(Errno::ENOENT)?;
            let directory = own_directory(thread)?;
            let found = shared.devices.find(directory.as_fd())?;
            let mut shown = shared.places.shown.lock();
            if shown.len() < MAX_DIRECTORIES {
                shown.insert(thread, key(&found));
            }
            Ok(directory)
        }
    }
}

/// Opens the working directory of a thread on this node.
fn own_directory(thread: i32) -> Answer<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    nix::fcntl::open(format!("/proc/{thread}/cwd").as_str(), flags, Mode::empty())
}

/// Records the new name of a file at home, if hosts know the file.
pub(super) fn learn_name(shared: &Shared, above: &Node, name: &[u8]) {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = above.fd().and_then(|above| nix::fcntl::openat(above, name, flags, Mode::empty()));
    let found = file.and_then(|file| shared.devices.find(file.as_fd())).ok();
    let node = found.and_then(|found| shared.nodes.number(&key(&found)));
    if let Some(node) = node.and_then(|id| shared.nodes.get(id).ok()) {
        node.place.learn(above.id, name);
    }
}

/// Directories that were found where hosts know them, as were all above them.
#[derive(Default)]
pub(super) struct Confirmed(HashSet<Key>);

impl Confirmed {
    /// Whether that holds for the directory `file`. Climbs like [`Place::climb`], but only up to a confirmed directory: a
    /// walker holds hundreds that have most of their way in common.
    pub fn check(
        &mut self,
        shared: &Shared,
        mut file: OwnedFd,
        seen: impl Fn(&OwnedFd, usize),
    ) -> Answer<bool> {
        let root = key(&shared.find_root()?);
        let number = |key: Key| if key == root { Some(ROOT_ID) } else { shared.nodes.number(&key) };
        let (mut way, mut found) = (Vec::new(), shared.devices.find(file.as_fd())?);
        seen(&file, 0);
        while key(&found) != root && (way.is_empty() || !self.0.contains(&key(&found))) {
            let above = climb(shared, &file)?;
            way.push(key(&found));
            seen(&above, way.len());
            let found_above = shared.devices.find(above.as_fd())?;
            let (name, removed) = name_in(shared, &above, &file, &found)?;
            let node = number(key(&found)).and_then(|id| shared.nodes.get(id).ok());
            let is_known =
                node.zip(number(key(&found_above))).is_some_and(|(node, above)| node.place.is(above, &name));
            if removed || !is_known || way.len() > DEEPEST {
                return Ok(false);
            }
            (file, found) = (above, found_above);
        }
        self.0.extend(way);
        Ok(true)
    }
}

/// The way from the root to a directory.
pub(super) struct Place {
    /// Directories on the way, without the root. The goal comes last.
    steps: Vec<Step>,
}

/// One directory on the way.
struct Step {
    name: Vec<u8>,
    file: OwnedFd,
    found: Found,
    /// The directory has been removed, and `name` is the one that it had.
    removed: bool,
}

/// The goal and the way of a thread that follows a link.
type Walk = (Goal, Arc<Place>);

/// The key that distinguishes a directory from all others, and from itself in another mount.
fn key(found: &Found) -> Key {
    Key::of(found, 0)
}

impl Place {
    /// Climbs from the directory `file` to the root; `EXDEV` if the root is not above it. Calls `seen` with each directory, and with
    /// its number of levels above the first one, before the directory's own place is looked up.
    pub fn climb(shared: &Shared, mut file: OwnedFd, seen: impl Fn(&OwnedFd, usize)) -> Answer<Place> {
        let root = key(&shared.find_root()?);
        let mut steps = Vec::new();
        let mut found = shared.devices.find(file.as_fd())?;
        seen(&file, 0);
        while key(&found) != root {
            let above = climb(shared, &file)?;
            seen(&above, steps.len() + 1);
            let found_above = shared.devices.find(above.as_fd())?;
            if key(&found_above) == key(&found) || steps.len() == DEEPEST {
                return Err(Errno::EXDEV);
            }
            let (name, removed) = name_in(shared, &above, &file, &found)?;
            steps.push(Step { name, file, found, removed });
            (file, found) = (above, found_above);
        }
        steps.reverse();
        Ok(Place { steps })
    }

    /// Whether the directory has been removed.
    pub fn is_removed(&self) -> bool {
        self.steps.last().is_some_and(|step| step.removed)
    }

    /// The name of the directory in the one above it.
    pub fn name(&self) -> &[u8] {
        self.steps.last().map_or(b"", |step| &step.name)
    }

    /// The number by which hosts know the directory above the one at step `at`.
    fn above(&self, shared: &Shared, at: usize) -> Option<u64> {
        match at.checked_sub(1) {
            None => Some(ROOT_ID),
            Some(above) => shared.nodes.number(&key(&self.steps[above].found)),
        }
    }

    /// The text of the link to the directory `up` levels above this one, as the directory of handles has it.
    fn link(&self, goal: Goal, up: usize) -> Vec<u8> {
        let steps = &self.steps[..self.steps.len().saturating_sub(up)];
        let mut length = 0;
        let fits = |step: &&Step| {
            length += step.name.len() + 1;
            length < LONGEST
        };
        let last = steps.iter().rev().take_while(fits).count();
        // The first part of a way that is too long is a link itself.
        let mut text = match steps.len() - last {
            0 => b"..".to_vec(),
            _ => goal.name(up + last).into_bytes(),
        };
        for step in &steps[steps.len() - last..] {
            text.push(b'/');
            text.extend_from_slice(&step.name);
        }
        text
    }
}

/// Opens the directory above `file`.
fn climb(shared: &Shared, file: &(impl AsFd + Sync)) -> Answer<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let climb = || nix::fcntl::openat(file, "..", flags, Mode::empty());
    match climb() {
        // The job's user may be let in where root is not.
        Err(Errno::EACCES) => shared.identity.person().act(climb).map_err(|_| Errno::EACCES)?,
        above => above,
    }
}

/// The name that a directory has in the one above it, or (`true`) had until it was removed.
fn name_in(shared: &Shared, above: &OwnedFd, file: &OwnedFd, found: &Found) -> Answer<(Vec<u8>, bool)> {
    let link = match readlinkat(&shared.descriptors, number(file).as_str()) {
        // The kernel tells no path that is longer than a page.
        Err(Errno::ENAMETOOLONG) => return Ok((entry_of(shared, above, found)?, false)),
        link => link?,
    };
    let name = link.as_bytes().rsplit(|byte| *byte == b'/').next().filter(|name| !name.is_empty());
    let name = name.ok_or(Errno::EXDEV)?;
    let Some(without) = name.strip_suffix(REMOVED).filter(|name| !name.is_empty()) else {
        return Ok((name.to_vec(), false));
    };
    // A directory's own name may end in the same text.
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let named = nix::fcntl::openat(above, name, flags, Mode::empty()).ok();
    let named = named.and_then(|named| shared.devices.find(named.as_fd()).ok());
    let is_its_own = named.is_some_and(|named| key(&named) == key(found));
    Ok((if is_its_own { name } else { without }.to_vec(), !is_its_own))
}

/// Reads the directory `above` to learn the name of the directory `found` in it.
fn entry_of(shared: &Shared, above: &OwnedFd, found: &Found) -> Answer<Vec<u8>> {
    let entries = Dir::from_fd(shared.reopen(above, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?)?;
    let is_it = |entry: &nix::dir::Entry| {
        entry.ino() == found.st.stx_ino && !matches!(entry.file_name().to_bytes(), b"." | b"..")
    };
    let entry = entries.into_iter().filter_map(Result::ok).find(is_it).ok_or(Errno::EXDEV)?;
    Ok(entry.file_name().to_bytes().to_vec())
}

/// The entry of a link that the calling thread is about to follow. The thread is led from here on. `EXDEV`: the
/// link's goal has no place below the root.
pub(super) fn link(call: &Call<'_>, goal: Goal, up: usize) -> Answer<Entry> {
    // The link of a long way leads to another one. An earlier walk may have ended unseen, and its goal be elsewhere by now.
    if up == 0 || led(call).is_none_or(|(other, _)| other != goal) {
        let place = Arc::new(Place::climb(call.shared, open(call.shared, goal)?, |_, _| {})?);
        let mut walks = call.shared.places.walks.lock();
        if walks.len() >= MAX_WALKS {
            walks.clear();
        }
        walks.insert((call.connection.id, call.header.pid), (goal, place));
    }
    let (number, kind) = match goal {
        Goal::Handle(handle) => (handle, 0),
        Goal::DirectoryOf(thread) => (thread as u64, 1),
        Goal::Node(node) => (node, 2),
        Goal::Above(node) => (node, 3),
    };
    // The host's kernel remembers the text of a link, and this one may be another next time: each look finds a new link.
    let (look, connection) = (call.header.unique, call.connection.id);
    let key = Key { view: number, mount: u64::MAX - connection, dev: kind | (up as u64) << 8, ino: look };
    let node =
        call.shared.nodes.enter(connection, key, |id| Node::new(id, Body::Link(goal, up), libc::S_IFLNK))?;
    Ok(Entry { node, stat: stat_of_link(call)? })
}

/// The attributes of a link that the calling thread is about to follow: those of the root, except for a few. The size
/// is the number by which hosts know the directory, so that a host sees whether a process is there already. The count of blocks is the
/// directory's inode number, by which a host knows it in a shared folder.
pub(super) fn stat_of_link(call: &Call<'_>) -> Answer<Stat> {
    let root = call.shared.find_root()?.stat();
    let place = led(call).map(|(_, place)| place);
    let size = place.as_ref().and_then(|place| place.above(call.shared, place.steps.len())).unwrap_or(0);
    let blocks = place.and_then(|place| Some(place.steps.last()?.found.st.stx_ino)).unwrap_or(0);
    Ok(Stat { mode: libc::S_IFLNK | 0o777, links: 1, size, blocks, ..root })
}

/// The text of a link that the calling thread follows.
pub(super) fn read_link(call: &Call<'_>, goal: Goal, up: usize) -> Answer<Vec<u8>> {
    let (_, place) = led(call).filter(|(other, _)| *other == goal).ok_or(Errno::ESTALE)?;
    Ok(place.link(goal, up))
}

/// The goal and the way of the calling thread, if it is led.
fn led(call: &Call<'_>) -> Option<Walk> {
    call.shared.places.walks.lock().get(&(call.connection.id, call.header.pid)).cloned()
}

/// Stops leading the calling thread.
fn end(call: &Call<'_>) {
    call.shared.places.walks.lock().remove(&(call.connection.id, call.header.pid));
}

/// The entry of `name` below the node `parent`, if that is the next step of the calling thread's way.
pub(super) fn step(call: &Call<'_>, parent: u64, name: &[u8]) -> Answer<Option<Entry>> {
    let Some((_, place)) = led(call) else { return Ok(None) };
    let is_next = |at: &usize| place.steps[*at].name == name && place.above(call.shared, *at) == Some(parent);
    let next = (0..place.steps.len()).find(is_next);
    let Some(step) = next.map(|at| &place.steps[at]) else {
        end(call);
        return Ok(None);
    };
    assume_own();
    let entry = call.enter_file(&step.file)?;
    call.shared.nodes.get(entry.node)?.place.learn(parent, name);
    Ok(Some(entry))
}

/// The goal of the calling thread, if the thread has reached it with the node `id`. The thread is not led from here on.
pub(super) fn arrive(call: &Call<'_>, id: u64) -> Option<Goal> {
    let (goal, place) = led(call)?;
    end(call);
    (place.above(call.shared, place.steps.len()) == Some(id)).then_some(goal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_links_mean_one_thing() {
        for (goal, up) in
            [(Goal::Handle(5), 0), (Goal::Handle(17), 3), (Goal::DirectoryOf(300), 0), (Goal::Node(9), 1)]
        {
            assert_eq!(Goal::named(goal.name(up).as_bytes()), Some((goal, up)));
        }
        for strange in ["", "05", "5-0", "5-", "c", "c-1", "i5", "m5", "+5", "\u{e9}"] {
            assert_eq!(Goal::named(strange.as_bytes()), None, "{strange}");
        }
    }
}
