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

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use foldhash::HashSet;
use linux::rights::assume_own;
use nix::dir::{Dir, Entry};
use nix::errno::Errno;
use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;

use super::devices::Found;
use super::handles::Kind;
use super::names::{enter, put_entry};
use super::nodes::{Body, Key, Node};
use super::unchanged::Seen;
use super::{Call, Connection, MAX_DIRECTORIES, Shared, number};
use crate::abi::{Answer, InHeader, ROOT_ID};

/// Most directories on the way from the root to another one.
const DEEPEST: usize = 4096;
/// Longest text of a link: a page, with its end (`fuse_readlink_folio`, fs/fuse/dir.c).
const LONGEST: usize = 4000;
/// Text that the kernel writes behind the name of a removed directory.
const REMOVED: &[u8] = b" (deleted)";
/// Most threads that are led at the same time.
const MAX_WALKS: usize = 1024;
/// Prefix of a link to the working directory of the thread with this number at home.
pub(super) const DIRECTORY_OF: &str = "c";
/// Prefix of a link to the place of a node.
const NODE: &str = "n";
/// Prefix of a link to the directory above a node.
const ABOVE: &str = "a";

/// The directory that a link in the directory of handles leads to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// The directory of this handle.
    Handle(u64),
    /// The working directory of the thread with this number at home.
    DirectoryOf(i32),
    /// The directory that hosts know by this number.
    Node(u64),
    /// The directory above the one that hosts know by this number, even if the latter has been removed from there.
    Above(u64),
}

impl Goal {
    /// The goal of a link, and how many levels above it the link ends: names are `5`, `c300` and, two levels above,
    /// `5-2`.
    pub fn named(name: &[u8]) -> Option<(Goal, usize)> {
        let text = std::str::from_utf8(name).ok()?;
        let (goal, up) = text.split_once('-').unwrap_or((text, "0"));
        let (kind, number) =
            goal.split_at(usize::from(goal.starts_with(|first: char| first.is_ascii_lowercase())));
        let goal = match kind {
            "" => Goal::Handle(number.parse().ok()?),
            DIRECTORY_OF => Goal::DirectoryOf(number.parse().ok()?),
            NODE => Goal::Node(number.parse().ok()?),
            ABOVE => Goal::Above(number.parse().ok()?),
            _ => return None,
        };
        let up = up.parse().ok()?;
        (goal.name(up).as_bytes() == name).then_some((goal, up)) // not 007
    }

    /// The name of the link that ends `up` levels above this goal.
    pub fn name(self, up: usize) -> String {
        let goal = match self {
            Goal::Handle(handle) => handle.to_string(),
            Goal::DirectoryOf(thread) => format!("{DIRECTORY_OF}{thread}"),
            Goal::Node(node) => format!("{NODE}{node}"),
            Goal::Above(node) => format!("{ABOVE}{node}"),
        };
        if up == 0 { goal } else { format!("{goal}-{up}") }
    }

    /// Opens the directory; `ENOTDIR` if the handle is of something else.
    pub fn open(self, shared: &Shared) -> Answer<OwnedFd> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY;
        match self {
            Goal::Handle(handle) => {
                let handle = shared.handles.get(handle).map_err(|_| Errno::ENOENT)?;
                let is_directory = matches!(handle.kind, Kind::Directory(_));
                if is_directory { shared.reopen(&handle.file, flags) } else { Err(Errno::ENOTDIR) }
            }
            Goal::Node(node) => shared.reopen(shared.nodes.get(node)?.fd()?, flags),
            Goal::Above(node) => climb(shared, &shared.nodes.get(node)?.fd()?),
            Goal::DirectoryOf(thread) => {
                let told = shared.directories.lock().unwrap_or_else(PoisonError::into_inner);
                if let Some(directory) = told.get(&thread) {
                    let directory = directory.as_ref().ok_or(Errno::ENOENT)?;
                    return directory.try_clone().map_err(|_| Errno::EMFILE);
                }
                drop(told);
                if !shared.identity.is_related(thread) {
                    return Err(Errno::ENOENT);
                }
                let directory = own_directory(thread)?;
                let found = shared.devices.find(directory.as_fd())?;
                let mut shown = shared.shown.lock().unwrap_or_else(PoisonError::into_inner);
                if shown.len() < MAX_DIRECTORIES {
                    shown.insert(thread, identity(&found));
                }
                Ok(directory)
            }
        }
    }
}

/// Opens the working directory of a thread on this node.
fn own_directory(thread: i32) -> Answer<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    nix::fcntl::open(format!("/proc/{thread}/cwd").as_str(), flags, Mode::empty())
}

/// Whether a thread on this node still works in the directory that it had when a host last asked for it.
pub(super) fn works_where_shown(shared: &Shared, thread: i32) -> bool {
    let shown = shared.shown.lock().unwrap_or_else(PoisonError::into_inner).get(&thread).copied();
    let now = || Some(identity(&shared.devices.find(own_directory(thread).ok()?.as_fd()).ok()?));
    shown.is_some() && shown == now()
}

/// The place at which hosts last found a directory: the number of the directory above it, and its name there.
#[derive(Debug, Default)]
pub struct Known(Mutex<Option<(u64, Vec<u8>)>>);

impl Known {
    /// Records that a host has found the directory at this place.
    pub fn learn(&self, above: u64, name: &[u8]) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.as_ref().is_none_or(|(old, was)| *old != above || was != name) {
            *known = Some((above, name.to_vec()));
        }
    }

    /// Forgets the place, since the host's kernel has dropped the name.
    pub fn forget(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// The folder in which hosts last found the directory, and its name there.
    pub fn get(&self) -> Option<(u64, Vec<u8>)> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Whether hosts last found the directory at this place.
    pub fn is(&self, above: u64, name: &[u8]) -> bool {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.as_ref().is_some_and(|(old, was)| *old == above && was == name)
    }
}

/// Records the new name of a file at home, if hosts know the file.
pub(super) fn learn_name(shared: &Shared, above: &Node, name: &CStr) {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let file = above.fd().and_then(|above| nix::fcntl::openat(above, name, flags, Mode::empty()));
    let found = file.and_then(|file| shared.devices.find(file.as_fd())).ok();
    let node = found.and_then(|found| shared.nodes.number(&key(&found)));
    if let Some(node) = node.and_then(|id| shared.nodes.get(id).ok()) {
        node.place.learn(above.id, name.to_bytes());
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
        let root = key(&shared.devices.find(shared.nodes.get(ROOT_ID)?.fd()?.as_fd())?);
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

/// The way of a thread that follows a link.
pub(super) struct Walk {
    goal: Goal,
    place: Arc<Place>,
}

/// Numbers that distinguish a directory from all others, and from itself in another mount: mount, device and inode.
fn identity(found: &Found) -> (u64, u64, u64) {
    (found.mount(), found.dev(), found.own_number())
}

fn key(found: &Found) -> Key {
    let (mount, dev, ino) = identity(found);
    Key { view: 0, mount, dev, ino }
}

impl Place {
    /// Climbs from the directory `file` to the root; `EXDEV` if the root is not above it.
    pub fn of(shared: &Shared, file: OwnedFd) -> Answer<Place> {
        Place::climb(shared, file, |_, _| {})
    }

    /// Like [`Place::of`]. Calls `seen` with each directory, and with its number of levels above the first one, before
    /// the directory's own place is looked up.
    pub fn climb(shared: &Shared, file: OwnedFd, mut seen: impl FnMut(&OwnedFd, usize)) -> Answer<Place> {
        let root = identity(&shared.devices.find(shared.nodes.get(ROOT_ID)?.fd()?.as_fd())?);
        let mut steps = Vec::new();
        let mut file = file;
        let mut found = shared.devices.find(file.as_fd())?;
        seen(&file, 0);
        while identity(&found) != root {
            let above = climb(shared, &file)?;
            seen(&above, steps.len() + 1);
            let found_above = shared.devices.find(above.as_fd())?;
            if identity(&found_above) == identity(&found) || steps.len() == DEEPEST {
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
    let is_its_own = named.is_some_and(|named| identity(&named) == identity(found));
    Ok((if is_its_own { name } else { without }.to_vec(), !is_its_own))
}

/// Reads the directory `above` to learn the name of the directory `found` in it.
fn entry_of(shared: &Shared, above: &OwnedFd, found: &Found) -> Answer<Vec<u8>> {
    let entries = Dir::from_fd(shared.reopen(above, OFlag::O_RDONLY | OFlag::O_DIRECTORY)?)?;
    let is_it = |entry: &Entry| {
        entry.ino() == found.st.stx_ino && !matches!(entry.file_name().to_bytes(), b"." | b"..")
    };
    let entry = entries.into_iter().filter_map(Result::ok).find(is_it).ok_or(Errno::EXDEV)?;
    Ok(entry.file_name().to_bytes().to_vec())
}

/// Writes the entry of a link that the calling thread is about to follow. The thread is led from here on. `EXDEV`: the
/// link's goal has no place below the root.
pub(super) fn put_link(call: &mut Call<'_>, goal: Goal, up: usize) -> Answer<()> {
    // The link of a long way leads to another one. An earlier walk may have ended unseen, and its goal be elsewhere by now.
    if up == 0 || led(call).is_none_or(|(other, _)| other != goal) {
        let place = Arc::new(Place::of(call.shared, goal.open(call.shared)?)?);
        let mut walks = call.shared.walks.lock().unwrap_or_else(PoisonError::into_inner);
        if walks.len() >= MAX_WALKS {
            walks.clear();
        }
        walks.insert((call.connection.id, call.header.pid), Walk { goal, place });
        call.shared.walks_count.store(walks.len(), Ordering::SeqCst);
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
    let node = call.shared.nodes.enter(call.connection.id, key, |id| Node {
        id,
        body: Body::Link(goal, up),
        view: 0,
        kind: libc::S_IFLNK,
        device: None,
        seen: Seen::default(),
        place: Known::default(),
    })?;
    let found = attributes_of_link(call)?;
    put_entry(&mut call.thread.reply, node, &found);
    Ok(())
}

/// The attributes of a link that the calling thread is about to follow: those of the root, except for a few. The size
/// is the number by which hosts know the directory, so that a host sees whether a process is there already.
pub(super) fn attributes_of_link(call: &Call<'_>) -> Answer<Found> {
    let mut found = call.shared.devices.find(call.shared.nodes.get(ROOT_ID)?.fd()?.as_fd())?;
    let directory = led(call).and_then(|(_, place)| place.above(call.shared, place.steps.len()));
    found.st.stx_mode = (libc::S_IFLNK | 0o777) as u16;
    (found.st.stx_nlink, found.st.stx_size) = (1, directory.unwrap_or(0));
    Ok(found)
}

/// The text of a link that the calling thread follows.
pub(super) fn read_link(call: &Call<'_>, goal: Goal, up: usize) -> Answer<Vec<u8>> {
    let (_, place) = led(call).filter(|(other, _)| *other == goal).ok_or(Errno::ESTALE)?;
    Ok(place.link(goal, up))
}

/// The goal and the way of the calling thread, if it is led.
fn led(call: &Call<'_>) -> Option<(Goal, Arc<Place>)> {
    if call.shared.walks_count.load(Ordering::SeqCst) == 0 {
        return None;
    }
    let walks = call.shared.walks.lock().unwrap_or_else(PoisonError::into_inner);
    let walk = walks.get(&(call.connection.id, call.header.pid))?;
    Some((walk.goal, Arc::clone(&walk.place)))
}

/// Whether a request comes from a thread that is led.
pub(super) fn is_led(shared: &Shared, connection: &Connection, header: &InHeader) -> bool {
    let is_on_its_way = || {
        let walks = shared.walks.lock().unwrap_or_else(PoisonError::into_inner);
        walks.contains_key(&(connection.id, header.pid))
    };
    shared.walks_count.load(Ordering::SeqCst) > 0 && is_on_its_way()
}

/// Stops leading the calling thread.
pub(super) fn end(call: &Call<'_>) {
    if call.shared.walks_count.load(Ordering::SeqCst) > 0 {
        let mut walks = call.shared.walks.lock().unwrap_or_else(PoisonError::into_inner);
        walks.remove(&(call.connection.id, call.header.pid));
        call.shared.walks_count.store(walks.len(), Ordering::SeqCst);
    }
}

/// Stops leading all threads of a host.
pub(super) fn end_all(shared: &Shared, connection: u64) {
    let mut walks = shared.walks.lock().unwrap_or_else(PoisonError::into_inner);
    walks.retain(|(of, _), _| *of != connection);
    shared.walks_count.store(walks.len(), Ordering::SeqCst);
}

/// Writes the entry of `name` below the node `parent` if that is the next step of the calling thread's way.
pub(super) fn step(call: &mut Call<'_>, parent: u64, name: &[u8]) -> Answer<bool> {
    let Some((_, place)) = led(call) else { return Ok(false) };
    let is_next = |at: &usize| place.steps[*at].name == name && place.above(call.shared, *at) == Some(parent);
    let next = (0..place.steps.len()).find(is_next);
    let Some(step) = next.map(|at| &place.steps[at]) else {
        end(call);
        return Ok(false);
    };
    assume_own();
    let file = step.file.try_clone().map_err(|_| Errno::EMFILE)?;
    let found = call.shared.devices.find(file.as_fd())?;
    let id = enter(call.shared, call.connection, file, 0, &found)?;
    call.shared.nodes.get(id)?.place.learn(parent, name);
    put_entry(&mut call.thread.reply, id, &found);
    Ok(true)
}

/// The goal of the calling thread, if the thread has reached it with the node `id`. The thread is not led from here on.
pub(super) fn arrive(call: &Call<'_>, id: u64) -> Option<Goal> {
    let (goal, place) = led(call)?;
    end(call);
    let is_there = match place.steps.last() {
        None => id == ROOT_ID,
        Some(step) => call.shared.nodes.number(&key(&step.found)) == Some(id),
    };
    is_there.then_some(goal)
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
