//! Files that only this host's guests change (`home/delegations.rs`). The host follows their writes, and so knows the names,
//! the lengths and the contents without asking.
//!
//! Only home knows the times of a write, so the first stat(2) after one goes there, unless an fsync(2) or a close has
//! brought them.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use foldhash::HashMap;

use super::closed::CONFIRMED;
use super::fresh::part;
use super::owned::mode_and_owner;
use crate::abi::{
    ATTR, ENTRY, InHeader, MODE_AT, OUT_HEADER, READ_LOCKOWNER, Reader, SIZE_AT, WRITE_CACHE,
    WRITE_LOCKOWNER, op, put_header,
};
use crate::home_stat::{self, HomeStat};

/// Most bytes of contents that are kept, and most files of which they are.
const MOST_BYTES: usize = 32 << 20;
const MOST_WITH_CONTENTS: usize = 128;

/// The name of a file while it is renamed or removed. No look-up finds it, but a recall of its folder does. The kernel holds the folder
/// meanwhile, so each has one such file at most.
const BETWEEN_NAMES: &[u8] = b"/";

/// A point in the order of the guests' changes. An answer of home's tells how a file is only if the file has not changed since
/// the question was sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment(u64);

/// A name in a folder, with the user and group who may look it up.
pub type Name = (u64, Vec<u8>, (u32, u32));

#[derive(Default)]
struct File {
    changed: Moment,
    granted: Moment,
    /// `struct fuse_attr`, with the present length.
    attributes: Option<[u8; ATTR]>,
    /// The attributes have home's times and number of blocks too.
    is_exact: bool,
    /// The numbers of [`HomeStat`].
    numbers: Option<[u8; HomeStat::LEN]>,
    /// Open files that write where their requests say. Those that have come with the job may share a position at home.
    handles: Vec<u64>,
    name: Option<Name>,
    /// The file was delegated at its birth.
    is_new: bool,
    /// No stranger has the file open or mapped.
    is_sole: bool,
    /// Home has opened the file for writing, without `O_APPEND`.
    is_overwritten: bool,
    /// The file has been written from its beginning, and not closed since.
    is_being_filled: bool,
    /// The time at which home has last opened the file, and found room on its disk.
    confirmed: Option<Instant>,
}

impl File {
    fn size(&self) -> Option<u64> {
        Reader(&self.attributes?[SIZE_AT..]).u64().ok()
    }
}

#[derive(Default)]
struct State {
    files: HashMap<u64, File>,
    names: HashMap<Name, u64>,
    /// Whole contents by their nodes, the oldest first.
    contents: Vec<(u64, Vec<u8>)>,
    /// The sum of their lengths.
    bytes: usize,
    now: Moment,
    /// The last change of any file that is not delegated.
    others_changed: Moment,
}

impl State {
    fn tick(&mut self) -> Moment {
        self.now.0 += 1;
        self.now
    }

    fn take_contents(&mut self, node: u64) -> Option<Vec<u8>> {
        let at = self.contents.iter().rposition(|(of, _)| *of == node)?;
        self.bytes -= self.contents[at].1.len();
        Some(self.contents.remove(at).1)
    }

    fn keep_contents(&mut self, node: u64, bytes: Vec<u8>) {
        self.take_contents(node);
        self.bytes += bytes.len();
        self.contents.push((node, bytes));
        while self.contents.len() > MOST_WITH_CONTENTS || self.bytes > MOST_BYTES {
            self.bytes -= self.contents.remove(0).1.len();
        }
    }

    fn change(&mut self, node: u64) -> Moment {
        let now = self.tick();
        match self.files.get_mut(&node) {
            Some(file) => (file.changed, file.attributes) = (now, None),
            None => self.others_changed = now,
        }
        self.take_contents(node);
        now
    }

    /// Makes a WRITE (`struct fuse_write_in`). `None`: its effect is not known here.
    fn write(&mut self, node: u64, body: &[u8]) -> Option<()> {
        let (now, mut r) = (self.tick(), Reader(body));
        let (handle, offset) = (r.u64().ok()?, r.u64().ok()?);
        let appends = Reader(body.get(32..)?).u32().ok()? as i32 & libc::O_APPEND != 0;
        let bytes = body.get(40..)?;
        // A write through the kernel's pages has its own position.
        let is_cached = Reader(&body[20..]).u32().ok()? & (WRITE_LOCKOWNER | WRITE_CACHE) == 0;
        let file = self.files.get_mut(&node).filter(|file| is_cached || file.handles.contains(&handle))?;
        let end = offset.checked_add(bytes.len() as u64)?;
        let size = file.size().filter(|&size| !appends || size == offset)?.max(end);
        file.attributes.as_mut()?[SIZE_AT..][..8].copy_from_slice(&size.to_le_bytes());
        (file.changed, file.is_exact) = (now, false);
        file.is_being_filled |= offset == 0;
        if let Some(mut contents) = self.take_contents(node).filter(|_| size <= MOST_BYTES as u64) {
            contents.resize(size as usize, 0);
            contents[offset as usize..end as usize].copy_from_slice(bytes);
            self.keep_contents(node, contents);
        }
        Some(())
    }

    /// Gives a file another name, by which its time of change is a new one. Returns its node.
    fn rename(&mut self, old: &Name, new: Option<&[u8]>) -> Option<u64> {
        let (now, node) = (self.tick(), self.names.remove(old)?);
        let file = self.files.get_mut(&node)?;
        (file.changed, file.is_exact) = (now, false);
        file.name = new.map(|new| (old.0, new.to_vec(), old.2));
        self.names.extend(file.name.clone().map(|name| (name, node)));
        Some(node)
    }

    fn remove(&mut self, node: u64) -> Option<()> {
        let file = self.files.remove(&node)?;
        self.change(node);
        file.name.inspect(|name| _ = self.names.remove(name));
        Some(())
    }
}

/// The delegated files, by their nodes. Home limits their number.
#[derive(Default)]
pub struct Delegated(Mutex<State>);

impl Delegated {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a request is about to go home, which `changes` a file or none.
    pub fn asks(&self, changes: Option<u64>) -> Moment {
        let mut state = self.lock();
        changes.map_or(state.now, |node| state.change(node))
    }

    /// Notes that a file has changed in a way that is not followed here. Returns the moment for which the answer to that very
    /// change counts, if it was `asked` for.
    pub fn changed(&self, node: u64, asked: Moment) -> Moment {
        let mut state = self.lock();
        let was_last = state.files.get(&node).map_or(state.others_changed, |file| file.changed) <= asked;
        let now = state.change(node);
        if was_last { now } else { asked }
    }

    /// Follows a write that has been sent home, and is about to be answered early.
    pub fn written(&self, node: u64, body: &[u8]) {
        let mut state = self.lock();
        if state.write(node, body).is_none() {
            state.change(node);
        }
    }

    /// Follows a change of rights, owner or times that is about to be answered early, and leads to this `struct fuse_attr`.
    pub fn was_set(&self, node: u64, set: &[u8]) {
        let mut state = self.lock();
        let now = state.tick();
        let Some(file) = state.files.get_mut(&node) else { return state.others_changed = now };
        (file.changed, file.is_exact) = (now, false);
        if let Some(attributes) = &mut file.attributes {
            // The mode, and behind the number of names the user and the group.
            for at in [MODE_AT, MODE_AT + 8, MODE_AT + 12] {
                attributes[at..][..4].copy_from_slice(&set[at..][..4]);
            }
        }
    }

    /// Takes the delegation that has come with an open file. Returns the moment for which that answer counts: answers to
    /// other questions that are on their way may be older than the delegation.
    pub fn grant(&self, node: u64, handle: u64, asked: Moment, is_new: bool) -> Moment {
        let mut state = self.lock();
        if let Some(file) = state.files.get_mut(&node) {
            file.confirmed = Some(Instant::now());
            file.handles.retain(|other| *other != handle);
            file.handles.push(handle);
            return asked;
        }
        let now = state.tick();
        state.files.insert(
            node,
            File {
                changed: now,
                granted: now,
                handles: vec![handle],
                is_new,
                is_sole: is_new,
                confirmed: Some(Instant::now()),
                ..File::default()
            },
        );
        if is_new || state.others_changed <= asked { now } else { asked }
    }

    /// Like [`Delegated::grant`], for a file that has been open for a while. That tells nothing of a new open.
    pub fn grant_late(&self, node: u64, handle: u64, asked: Moment, is_sole: bool) -> Moment {
        let asked = self.grant(node, handle, asked, false);
        if let Some(file) = self.lock().files.get_mut(&node) {
            (file.confirmed, file.is_sole) = (None, file.is_sole || is_sole);
        }
        asked
    }

    /// Whether all changes of a file pass through this host's kernel.
    pub fn is_sole(&self, node: u64) -> bool {
        self.lock().files.get(&node).is_some_and(|file| file.is_sole)
    }

    /// Whether a file is delegated.
    pub fn has(&self, node: u64) -> bool {
        self.lock().files.contains_key(&node)
    }

    /// Whether a file has changed since it was delegated.
    pub fn was_changed(&self, node: u64) -> bool {
        self.lock().files.get(&node).is_some_and(|file| file.changed > file.granted)
    }

    /// Takes a name that home has delegated.
    pub fn name(&self, node: u64, name: Name) {
        let State { files, names, .. } = &mut *self.lock();
        if let Some(file) = files.get_mut(&node) {
            file.name.replace(name.clone()).inspect(|old| _ = names.remove(old));
            names.insert(name, node);
        }
    }

    /// Notes that a rename within a folder is about to go home. Returns the node of the delegated file with this name.
    pub fn begin_rename(&self, old: Name) -> Option<u64> {
        self.lock().rename(&old, Some(BETWEEN_NAMES))
    }

    /// Notes the answer to a rename in a folder: the file's `new` name, or `None` after an error or a removal.
    pub fn end_rename(&self, folder: u64, user: (u32, u32), new: Option<&[u8]>) {
        self.lock().rename(&(folder, BETWEEN_NAMES.to_vec(), user), new);
    }

    /// Notes that a removal is about to go home. Returns the node of the delegated file with this name, if that stays in use.
    pub fn begin_removal(&self, name: Name) -> Option<u64> {
        let mut state = self.lock();
        state.files.get(state.names.get(&name)?)?.handles.first()?;
        state.rename(&name, Some(BETWEEN_NAMES))
    }

    /// Takes the attributes that home has `told`, and the numbers of [`HomeStat`] if they follow.
    pub fn learn(&self, node: u64, asked: Moment, told: &[u8]) {
        let mut state = self.lock();
        let file = state.files.get_mut(&node).filter(|file| file.changed <= asked);
        let (Some(file), Some((attributes, numbers))) = (file, told.split_first_chunk::<ATTR>()) else {
            return;
        };
        let before = file.size();
        // A write may take these bits away.
        let is_plain = Reader(&attributes[MODE_AT..])
            .u32()
            .is_ok_and(|mode| mode & (libc::S_ISUID | libc::S_ISGID) == 0);
        (file.attributes, file.is_exact) = (is_plain.then_some(*attributes), true);
        file.numbers = numbers.first_chunk().copied().or(file.numbers);
        match file.size() {
            Some(0) => state.keep_contents(node, Vec::new()),
            size if size != before => _ = state.take_contents(node),
            _ => {}
        }
    }

    /// Takes bytes that home has read in a file, if they are all that it has.
    pub fn learn_contents(&self, node: u64, asked: Moment, bytes: &[u8]) {
        let mut state = self.lock();
        let is_whole = |file: &File| file.changed <= asked && file.size() == Some(bytes.len() as u64);
        if state.files.get(&node).is_some_and(is_whole) {
            state.keep_contents(node, bytes.to_vec());
        }
    }

    /// Has an old file that is opened read from home again: nothing tells of a stranger's write through an old mapping.
    pub fn opened(&self, node: u64, flags: i32) {
        let mut state = self.lock();
        if !state.files.get(&node).is_some_and(|file| file.is_new) {
            state.take_contents(node);
        }
        let overwrites = flags & libc::O_ACCMODE != libc::O_RDONLY && flags & libc::O_APPEND == 0;
        state.files.entry(node).and_modify(|file| file.is_overwritten |= overwrites);
    }

    /// Whether an OPEN with these flags will succeed, and need bring nothing.
    pub fn is_sure_to_open(&self, header: &InHeader, flags: i32) -> bool {
        let state = self.lock();
        let Some(file @ File { attributes: Some(attributes), .. }) = state.files.get(&header.nodeid) else {
            return false;
        };
        let is_known =
            file.is_new && file.is_exact && state.contents.iter().any(|(of, _)| *of == header.nodeid);
        let needed = match (flags & libc::O_ACCMODE, flags & libc::O_TRUNC != 0) {
            (libc::O_RDONLY, false) if is_known => libc::S_IRUSR,
            (libc::O_WRONLY, _) => libc::S_IWUSR,
            (libc::O_RDWR, _) => libc::S_IRUSR | libc::S_IWUSR,
            _ => return false,
        };
        // A file that was there before may be append-only (chattr(1)).
        let is_unguarded =
            file.is_new || file.is_overwritten || flags & (libc::O_APPEND | libc::O_TRUNC) == libc::O_APPEND;
        // For others than the owner, an access control list may decide.
        let [mode, owner, _] = mode_and_owner(attributes);
        owner == header.uid
            && mode & needed == needed
            && is_unguarded
            && file.confirmed.is_some_and(|at| at.elapsed() < CONFIRMED)
    }

    /// Follows an open that has been sent home, and is about to be answered early. Returns the attributes of a file that it empties.
    pub fn opened_early(&self, node: u64, handle: u64, flags: i32) -> Option<[u8; ATTR]> {
        let mut state = self.lock();
        let known = state.files.get_mut(&node).map(|file| {
            file.handles.push(handle);
            (file.attributes, file.is_new)
        });
        let (attributes, is_new) = known.unwrap_or_default();
        if flags & libc::O_TRUNC == 0 {
            if !is_new {
                state.take_contents(node);
            }
            return None;
        }
        state.change(node);
        let (file, mut attributes) = (state.files.get_mut(&node)?, attributes?);
        attributes[SIZE_AT..][..8].fill(0);
        (file.attributes, file.is_exact) = (Some(attributes), false);
        state.keep_contents(node, Vec::new());
        Some(attributes)
    }

    /// Notes that home has made an early open, and allows further ones.
    pub fn confirm(&self, node: u64) {
        self.lock().files.entry(node).and_modify(|file| file.confirmed = Some(Instant::now()));
    }

    /// Notes that a file is closed. Returns whether a reader may come next, for whom only the file's times are unknown.
    pub fn close(&self, node: u64, handle: u64) -> bool {
        let mut state = self.lock();
        let Some(file) = state.files.get_mut(&node) else { return false };
        file.handles.retain(|other| *other != handle);
        std::mem::take(&mut file.is_being_filled) && !file.is_exact
    }

    /// Forgets a file.
    pub fn forget(&self, node: u64) {
        self.lock().remove(node);
    }

    /// Ends the delegation of a file, or of the names in a folder; 0: all.
    pub fn recall(&self, node: u64) {
        let mut state = self.lock();
        if node == 0 {
            let now = state.tick();
            *state = State { now, others_changed: now, ..State::default() };
        } else if state.remove(node).is_none() {
            state.names.retain(|(folder, ..), _| *folder != node);
        }
    }

    /// Answers a request. `found` gets the node that a LOOKUP finds, before anybody can [forget](Self::forget) that.
    pub fn answer(&self, header: &InHeader, body: &[u8], found: impl FnOnce(u64)) -> Option<Vec<u8>> {
        let state = self.lock();
        let reply = |parts: &[&[u8]]| {
            let mut reply = vec![0; OUT_HEADER];
            parts.iter().for_each(|part| reply.extend_from_slice(part));
            put_header(&mut reply, header.unique, 0);
            Some(reply)
        };
        // The zeros are time-outs.
        match header.opcode {
            op::LOOKUP if !state.names.is_empty() => {
                let name = (header.nodeid, Reader(body).name().ok()?.to_vec(), (header.uid, header.gid));
                let node = *state.names.get(&name)?;
                let attributes = state.files.get(&node)?.attributes?;
                found(node);
                reply(&[&node.to_le_bytes(), &[0; ENTRY - ATTR - 8], &attributes])
            }
            op::GETATTR if home_stat::is_asked(header.opcode, body) => {
                let file = state.files.get(&header.nodeid).filter(|file| file.is_exact)?;
                reply(&[&[0; 16], &file.attributes?, &file.numbers?])
            }
            op::GETATTR => reply(&[&[0; 16], &state.files.get(&header.nodeid)?.attributes?]),
            op::READ if fills_pages(body) => {
                let (_, contents) = state.contents.iter().find(|(of, _)| *of == header.nodeid)?;
                reply(&[part(contents, body)?])
            }
            _ => None,
        }
    }
}

/// Whether a READ (`struct fuse_read_in`) is for the kernel's pages. Other reads may follow a position at home.
pub fn fills_pages(read: &[u8]) -> bool {
    Reader(read.get(20..).unwrap_or_default()).u32().is_ok_and(|flags| flags & READ_LOCKOWNER == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: u64 = 5;
    const HANDLE: u64 = 9;

    fn attributes(size: u8) -> [u8; ATTR] {
        std::array::from_fn(|at| if at == SIZE_AT { size } else { 0 })
    }

    #[test]
    fn the_oldest_contents_make_room() {
        let mut state = State::default();
        for node in [1, 2, 1, 3] {
            state.keep_contents(node, vec![0; MOST_BYTES / 2]);
        }
        assert_eq!([1, 2, 3].map(|node| state.take_contents(node).is_some()), [true, false, true]);
        assert_eq!(state.bytes, 0);
    }

    fn empty_file() -> Delegated {
        let all = Delegated::default();
        all.learn(NODE, all.grant(NODE, HANDLE, all.asks(None), true), &attributes(0));
        all
    }

    fn write(all: &Delegated, handle: u64, offset: u64, flags: i32, bytes: &[u8]) {
        let length_and_flags = bytes.len() as u64 | u64::from(WRITE_LOCKOWNER) << 32;
        let head = [handle, offset, length_and_flags, 0, flags as u64].map(u64::to_le_bytes).concat();
        all.written(NODE, &[&head, bytes].concat());
    }

    fn read(all: &Delegated) -> Option<Vec<u8>> {
        let body = [HANDLE, 0, 4096, 0, 0].map(u64::to_le_bytes).concat();
        Some(all.answer(&InHeader::word(op::READ, NODE, 1), &body, drop)?.split_off(OUT_HEADER))
    }

    #[test]
    fn an_answer_from_before_a_write_does_not_undo_it() {
        let all = empty_file();
        let asked = all.asks(None);
        write(&all, HANDLE, 2, 0, b"ab");
        all.learn(NODE, asked, &attributes(0));
        all.learn_contents(NODE, asked, b"old!");
        assert_eq!(read(&all).as_deref(), Some(&b"\0\0ab"[..]));
        all.recall(NODE);
        assert_eq!(read(&all), None);
    }

    #[test]
    fn attributes_that_cross_a_removal_serve_no_stat() {
        let (all, name) = (empty_file(), (1, b"name".to_vec(), (0, 0)));
        let knows = || all.answer(&InHeader::word(op::GETATTR, NODE, 1), &[0; 16], drop).is_some();
        all.name(NODE, name.clone());
        assert_eq!(all.begin_removal(name), Some(NODE));
        all.learn(NODE, all.asks(None), &[0; ATTR + HomeStat::LEN]);
        assert!(knows());
        all.end_rename(1, (0, 0), None);
        assert!(!knows() && read(&all).is_some());
    }

    #[test]
    fn a_write_that_may_land_elsewhere_is_not_followed() {
        for (handle, offset, flags) in [(HANDLE + 1, 0, 0), (HANDLE, 3, libc::O_APPEND)] {
            let all = empty_file();
            write(&all, handle, offset, flags, b"ab");
            assert_eq!(read(&all), None);
        }
    }

    #[test]
    fn the_answer_to_a_change_counts_unless_another_change_has_crossed_it() {
        for is_crossed in [false, true] {
            let all = empty_file();
            let asked = all.asks(Some(NODE));
            if is_crossed {
                write(&all, HANDLE, 0, 0, b"ab");
            }
            all.learn(NODE, all.changed(NODE, asked), &attributes(0));
            assert_eq!(read(&all).is_none(), is_crossed);
        }
    }
}
