//! Names that this host's kernel remembers, so that it does not ask for each part of a path.
//!
//! Home allows it for folders that it watches (`home/leases.rs`). When something changes in a folder, the kernel is told
//! to ask again for the names in it. It may be holding the folder for a request, so this takes a moment (`old_names.rs`).
//! An answer from before the change may also be on its way to its thread. So an open or a stat(2) in the next moments is refused with
//! `ESTALE`. The kernel then asks for every part of the path once more (`LOOKUP_REVAL`), and no program sees the refusal.
//!
//! If only the attributes of a regular file have changed, this holds for that file's names alone.
//!
//! A path to a name that was missing makes no request that could be refused. So the kernel remembers missing names only
//! where most are looked for, and where no job waits for another one's files: among installed software, and in [searches](super::searches).

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use linux::proc::call_of_asker;

use super::HostView;
use super::board::{Boards, Closure};
use super::searches::Searches;
use crate::abi::{
    ATTR, ENTRY, ITS_NAMES, InHeader, MODE_AT, NAME_SECONDS, NOTIFY_INVAL_ENTRY, ROOT_ID, Reader, Reply, op,
};

/// Most names that the kernel is allowed to remember.
const MOST: usize = 1 << 16;
/// Delays after which the kernel is told to ask again. An answer from before the change may still be on its way to its
/// thread, which then takes the name for valid.
const PASSES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(20), Duration::from_secs(1)];
/// Passes until which paths are refused. A thread may have followed an old name just before the first one.
const UNSURE_PASSES: usize = 2;
/// Number of threads with an answer on its way from which on those are forgotten that have had their time.
const MOST_ANSWERED: usize = 256;
/// Longest time in which a thread that was refused looks at its path again. An entry that is older is of a thread that
/// has ended.
const LOOKS_WITHIN: Duration = Duration::from_secs(60);
/// `FUSE_EXPIRE_ONLY`: the kernel asks again for the name, and keeps the file if it is the same (since Linux 6.2).
const EXPIRE_ONLY: u32 = 1;
/// The first minor version of the kernel's protocol with that flag.
pub(super) const WITH_EXPIRY: u32 = 38;
/// Folders of `/` with installed software (hier(7)), and the name of those below them in which people work.
const SOFTWARE: [&[u8]; 6] = [b"bin", b"etc", b"lib", b"lib64", b"sbin", b"usr"];
const SOURCES: &[u8] = b"src";
/// A name in `/` that each program with libselinux looks for.
const SELINUX: &[u8] = b"selinux";
/// Place of the name's time-out in `struct fuse_entry_out`.
pub(super) const VALID_AT: usize = 16;

#[derive(Clone)]
struct Pass {
    due: Instant,
    number: usize,
    /// The number of the pass after which the kernel has no old name any more.
    last_needed: usize,
    folder: u64,
    names: Arc<HashSet<Vec<u8>>>,
    /// The names are still right, and only the kernel's attributes of this file are old.
    file: Option<u64>,
}

#[derive(Default)]
struct State {
    names: HashMap<u64, HashSet<Vec<u8>>>,
    count: usize,
    /// The folders and names by which each regular file was found. Some of these may have ended since.
    places: HashMap<u64, HashSet<(u64, Vec<u8>)>>,
    /// Files of which the kernel may have old attributes, with the numbers of their passes that leave it so.
    unsure_of: HashMap<u64, usize>,
    /// Folders in which the kernel remembers that nothing has a name.
    missing: HashSet<u64>,
    /// Folders of installed software.
    software: HashSet<u64>,
    searches: Searches,
    passes: VecDeque<Pass>,
    /// The pass that is under way.
    passing: Option<Pass>,
    /// Passes that are to come or under way and that leave the kernel unsure.
    unsure: usize,
    /// Changes of which the kernel may still have old names.
    outdated: usize,
    /// Threads that were refused when it had none any more. Their later paths are right.
    cleared: HashSet<u32>,
    /// First passes that are to come or under way.
    untold: usize,
    /// Threads that were refused, and look at the whole path now, with the times of the refusals.
    looking: HashMap<u32, Instant>,
    /// The folder and the time of the last name that a thread was told, until its next request shows that it has the answer.
    answered: HashMap<u32, (u64, Instant)>,
    ended: bool,
}

impl State {
    /// Notes that a folder was found under a name.
    fn found_folder(&mut self, above: u64, name: &[u8], folder: u64) {
        let is_software = match above {
            ROOT_ID => SOFTWARE.contains(&name),
            _ => self.software.contains(&above) && name != SOURCES,
        };
        match is_software {
            true => self.software.insert(folder),
            false => self.software.remove(&folder),
        };
    }

    /// Has the kernel told to ask again for the names of a file that has changed.
    fn expire_file(&mut self, file: u64) {
        for (folder, name) in self.places.remove(&file).unwrap_or_default() {
            if self.names.get_mut(&folder).is_some_and(|names| names.remove(&name)) {
                self.count -= 1;
                *self.unsure_of.entry(file).or_default() += 1;
                let (due, names) = (Instant::now(), Arc::new(HashSet::from_iter([name])));
                self.passes.push_front(Pass {
                    due,
                    number: 0,
                    last_needed: 0,
                    folder,
                    names,
                    file: Some(file),
                });
            }
        }
    }

    /// Notes that a pass has been made.
    fn passed(&mut self, pass: &Pass) {
        let is_sure = pass.number + 1 == UNSURE_PASSES;
        match pass.file.map(|file| self.unsure_of.entry(file)) {
            Some(Entry::Occupied(left)) if is_sure && *left.get() == 1 => _ = left.remove(),
            Some(left) => _ = left.and_modify(|left| *left -= usize::from(is_sure)),
            None => {
                self.untold -= usize::from(pass.number == 0);
                self.outdated -= usize::from(pass.number == pass.last_needed);
                self.unsure -= usize::from(is_sure);
            }
        }
    }

    /// Whether the kernel may take a name for valid.
    fn may_know(&self, folder: u64, name: &[u8]) -> bool {
        self.names.get(&folder).is_some_and(|names| names.contains(name))
            || self
                .passes
                .iter()
                .chain(&self.passing)
                .any(|pass| pass.folder == folder && pass.names.contains(name))
    }

    /// Notes that a thread is told a name in a folder.
    fn answer(&mut self, thread: u32, folder: u64) {
        if self.answered.len() >= MOST_ANSWERED {
            self.answered.retain(|_, (_, since)| since.elapsed() < PASSES[1]);
        }
        self.answered.insert(thread, (folder, Instant::now()));
    }

    /// Whether a name in this folder may still be on its way to a thread. All threads of other PID namespaces have number 0.
    fn is_on_its_way(&self, folder: u64) -> bool {
        self.answered
            .iter()
            .any(|(&thread, &(of, since))| (of == folder || thread == 0) && since.elapsed() < PASSES[1])
    }

    /// Has the kernel told to ask again for these names, before all that it is to be told later. They were found in `source`.
    fn expire(&mut self, folder: u64, names: HashSet<Vec<u8>>, source: u64) {
        let last_needed = usize::from(self.is_on_its_way(source));
        self.outdated += 1;
        self.cleared.clear();
        self.unsure += 1;
        self.untold += 1;
        self.passes.push_front(Pass {
            due: Instant::now(),
            number: 0,
            last_needed,
            folder,
            names: names.into(),
            file: None,
        });
    }
}

/// The names that the kernel remembers.
#[derive(Default)]
pub struct Remembered {
    state: Mutex<State>,
    changed: Condvar,
    /// The kernel can be told to ask again.
    is_able: AtomicBool,
    is_unsure: AtomicBool,
    is_looking: AtomicBool,
    has_answered: AtomicBool,
    /// The thread that tells the kernel has been started.
    is_started: AtomicBool,
    boards: Arc<Boards>,
}

impl Remembered {
    /// The board is closed while the kernel is unsure: a guest that uses it makes no request that could be refused.
    pub fn new(boards: Arc<Boards>) -> Remembered {
        Remembered { boards, ..Remembered::default() }
    }

    fn note_unsure(&self, state: &State) {
        self.is_unsure.store(state.unsure > 0 || !state.unsure_of.is_empty(), Ordering::Release);
        // The old attributes of a file are not on the board any more.
        self.boards.set(Closure::Names, state.unsure > 0);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the kernel's version of the protocol.
    pub fn set_minor(&self, minor: u32) {
        self.is_able.store(minor >= WITH_EXPIRY, Ordering::Release);
    }

    /// Notes a request of a thread, which has taken all earlier answers then.
    pub fn asked(&self, thread: u32) {
        if thread != 0 && self.has_answered.load(Ordering::Acquire) {
            let answered = &mut self.lock().answered;
            answered.remove(&thread);
            self.has_answered.store(!answered.is_empty(), Ordering::Release);
        }
    }

    /// Notes home's answer to a thread's LOOKUP, by which the kernel may remember the name. If it cannot be told to ask again,
    /// the time-out is taken out of the answer.
    pub fn note(&self, view: &HostView, (thread, folder): (u32, u64), name: &[u8], entry: &mut [u8]) {
        let Some(mode) = entry.get(ENTRY - ATTR + MODE_AT..) else { return };
        let (node, mut state) = (Reader(entry).u64().unwrap_or(0), self.lock());
        let kind = Reader(mode).u32().unwrap_or(0) & libc::S_IFMT;
        if kind == libc::S_IFDIR {
            state.found_folder(folder, name, node);
            view.moved_folders.found(folder, name, node);
        }
        let may_miss = state.software.contains(&folder) || (folder, name) == (ROOT_ID, SELINUX);
        // The names that are there keep half of the room.
        let mut is_searched = || state.searches.miss(thread, folder, name) && state.count < MOST / 2;
        if !is_to_be(entry) || node == 0 && !may_miss && !is_searched() {
            return take_back(entry);
        }
        if !self.is_able.load(Ordering::Acquire) || state.count >= MOST || !self.start(view) {
            return take_back(entry);
        }
        if node == 0 {
            state.missing.insert(folder);
        } else if kind == libc::S_IFREG {
            state.places.entry(node).or_default().insert((folder, name.to_vec()));
        }
        if state.names.entry(folder).or_default().insert(name.to_vec()) {
            state.count += 1;
        }
        state.answer(thread, folder);
        self.has_answered.store(true, Ordering::Release);
        drop(state);
        view.end_free_reads(&|read| read.nodeid == node);
    }

    fn start(&self, view: &HostView) -> bool {
        if self.is_started.load(Ordering::Acquire) {
            return true;
        }
        let Some(view) = view.weak.upgrade().filter(|view| !view.refusing.load(Ordering::Acquire)) else {
            return false;
        };
        view.attention.call_back();
        let started = linux::threads::spawn("ask-again", move || view.remembered.run(&view));
        self.is_started.store(started.is_ok(), Ordering::Release);
        started.is_ok()
    }

    /// Has the kernel ask again for the names in these folders (u64 each; 0: in all), and for [`ITS_NAMES`]. Returns
    /// whether it remembers of some that nothing has them. `None`: it remembers no name in these folders.
    pub fn changed(&self, folders: &[u8]) -> Option<bool> {
        self.is_started.load(Ordering::Acquire).then_some(())?;
        let mut state = self.lock();
        let untold = state.untold;
        let (mut reader, mut has_missing) = (Reader(folders), false);
        while let Ok(folder) = reader.u64() {
            let all: Vec<(u64, HashSet<Vec<u8>>)> = if folder == 0 {
                has_missing |= !state.missing.is_empty();
                state.missing.clear();
                state.places.clear();
                state.names.drain().collect()
            } else if folder & ITS_NAMES != 0 {
                state.expire_file(folder & !ITS_NAMES);
                continue;
            } else {
                has_missing |= state.missing.remove(&folder);
                state.searches.forget(folder);
                state.names.remove_entry(&folder).into_iter().collect()
            };
            for (folder, names) in all {
                state.count -= names.len();
                state.expire(folder, names, folder);
            }
        }
        self.note_unsure(&state);
        let has_names = state.untold > untold;
        drop(state);
        self.changed.notify_all();
        has_names.then_some(has_missing)
    }

    /// Has the kernel ask again for a name that a guest has given to a file: it still remembers the file for as long as
    /// the old name was good for, and home may not watch the new folder.
    pub fn renamed(&self, (from, old): &(u64, Vec<u8>), (to, new): &(u64, Vec<u8>)) {
        let mut state = self.lock();
        if state.may_know(*from, old) {
            state.expire(*to, HashSet::from_iter([new.clone()]), *from);
            self.note_unsure(&state);
            drop(state);
            self.changed.notify_all();
        }
    }

    /// Has the kernel told to ask again for the names of a regular file. Returns whether it has been told already.
    pub fn drop_names_of(&self, file: u64) -> bool {
        let mut state = self.lock();
        if state.places.contains_key(&file) {
            state.expire_file(file);
            self.note_unsure(&state);
            self.changed.notify_all();
        }
        // First passes stand before all others.
        state.passes.front().into_iter().chain(&state.passing).all(|pass| pass.number > 0)
    }

    /// Forgets the names in a folder that the kernel has forgotten itself.
    pub fn forget(&self, folder: u64) {
        let mut state = self.lock();
        state.count -= state.names.remove(&folder).map_or(0, |names| names.len());
        state.missing.remove(&folder);
        state.software.remove(&folder);
        state.places.remove(&folder);
    }

    /// Whether the path that has led a thread to this request may be out of date. The thread is then to get `ESTALE`,
    /// and looks at the whole path. The next request of this kind is at its end.
    pub fn is_out_of_date(&self, header: &InHeader) -> bool {
        let is_unsure = self.is_unsure.load(Ordering::Acquire) && {
            let state = self.lock();
            state.unsure > 0 && !state.cleared.contains(&header.pid)
                || state.unsure_of.contains_key(&header.nodeid)
        };
        let is_looking =
            || self.is_looking.load(Ordering::Acquire) && self.lock().looking.contains_key(&header.pid);
        if !is_unsure && !is_looking() || !ends_a_path(header) {
            return false;
        }
        let mut state = self.lock();
        let has_looked = state.looking.remove(&header.pid).is_some();
        if is_unsure && !has_looked {
            state.looking.retain(|_, refused| refused.elapsed() < LOOKS_WITHIN);
            state.looking.insert(header.pid, Instant::now());
            if state.outdated == 0 && header.pid != 0 {
                state.cleared.insert(header.pid);
            }
        }
        self.is_looking.store(!state.looking.is_empty(), Ordering::Release);
        is_unsure && !has_looked
    }

    /// Notes that a thread is about to begin its call anew.
    pub fn begins_anew(&self, thread: u32) {
        let mut state = self.lock();
        state.looking.remove(&thread);
        if state.outdated == 0 {
            state.cleared.insert(thread);
        }
    }

    /// Notes that a name is not there: a thread that looks at a whole path has come to the end of it.
    pub fn nothing_there(&self, thread: u32) {
        if self.is_looking.load(Ordering::Acquire) {
            self.lock().looking.remove(&thread);
        }
    }

    /// Waits until the kernel has been told to ask again for every name that has changed. `false`: the time is over.
    pub fn settle(&self, limit: Duration) -> bool {
        let early = |state: &mut State| !state.ended && state.untold > 0;
        !self
            .changed
            .wait_timeout_while(self.lock(), limit, early)
            .unwrap_or_else(PoisonError::into_inner)
            .1
            .timed_out()
    }

    /// Ends the thread, and says whether it has ended.
    pub fn has_ended(&self) -> bool {
        self.lock().ended = true;
        self.changed.notify_all();
        !self.is_started.load(Ordering::Acquire)
    }

    fn run(&self, view: &HostView) {
        let mut state = self.lock();
        while !state.ended {
            let Some(due) = state.passes.front().map(|pass| pass.due) else {
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let left = due.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                state = self.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            let Some(pass) = state.passes.pop_front() else { continue };
            state.passing = Some(pass.clone());
            drop(state);
            pass.names.iter().for_each(|name| ask_again(view, pass.folder, name));
            state = self.lock();
            state.passing = None;
            state.passed(&pass);
            self.note_unsure(&state);
            let number = pass.number + 1;
            if let Some(delay) = PASSES.get(number) {
                let due = Instant::now() + *delay;
                let at = state.passes.partition_point(|other| other.due <= due);
                state.passes.insert(at, Pass { due, number, ..pass });
            }
            self.changed.notify_all();
        }
        drop(state);
        self.is_started.store(false, Ordering::Release);
    }
}

/// Whether the kernel may remember the name by this `struct fuse_entry_out`.
pub fn is_to_be(entry: &[u8]) -> bool {
    entry.get(VALID_AT..VALID_AT + 8) == Some(&NAME_SECONDS.to_le_bytes())
}

/// Takes the time-out of the name out of an answer.
pub fn take_back(entry: &mut [u8]) {
    if is_to_be(entry) {
        entry[VALID_AT..VALID_AT + 8].fill(0);
    }
}

/// Tells the kernel to ask again for a name (`struct fuse_notify_inval_entry_out`).
fn ask_again(view: &HostView, folder: u64, name: &[u8]) {
    let mut notice = Reply::empty();
    notice.u64(folder);
    notice.u32(name.len() as u32);
    notice.u32(EXPIRE_ONLY);
    notice.bytes(name);
    notice.bytes(&[0]);
    // The kernel may have forgotten the name, or the folder.
    let _ = view.write(notice.finish_notification(NOTIFY_INVAL_ENTRY));
}

/// Whether a request is the last one of a path that a program has named, and the kernel looks again if it is refused
/// with `ESTALE` (`retry_estale`, include/linux/namei.h). Calls that name a descriptor are not among them.
pub fn ends_a_path(header: &InHeader) -> bool {
    if !matches!(
        header.opcode,
        op::OPEN | op::OPENDIR | op::GETATTR | op::STATX | op::ACCESS | op::SETATTR | op::READLINK
    ) {
        return false;
    }
    let Some((number, arguments)) = call_of_asker(header.pid as i32) else { return false };
    let names_path = |flags: usize| arguments[flags] & libc::AT_EMPTY_PATH as u64 == 0;
    match (header.opcode, number) {
        (op::OPEN | op::OPENDIR, libc::SYS_open | libc::SYS_openat | libc::SYS_openat2 | libc::SYS_creat) => {
            true
        }
        (op::OPEN, libc::SYS_execve | libc::SYS_execveat) => true,
        (op::GETATTR | op::STATX, libc::SYS_stat | libc::SYS_lstat) => true,
        (op::GETATTR | op::STATX, libc::SYS_newfstatat) => names_path(3),
        (op::GETATTR | op::STATX, libc::SYS_statx) => names_path(2),
        (op::ACCESS, libc::SYS_access | libc::SYS_faccessat | libc::SYS_chdir) => true,
        (op::ACCESS, libc::SYS_faccessat2) => names_path(3),
        (op::SETATTR, libc::SYS_chmod | libc::SYS_fchmodat | libc::SYS_chown | libc::SYS_lchown) => true,
        (op::SETATTR, libc::SYS_truncate | libc::SYS_utime | libc::SYS_utimes) => true,
        (op::SETATTR, libc::SYS_fchownat) => names_path(4),
        (op::SETATTR, libc::SYS_utimensat) => arguments[1] != 0,
        (op::READLINK, libc::SYS_readlink | libc::SYS_readlinkat) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_pass_is_needed_only_if_an_answer_may_be_on_its_way() {
        let remembered = Remembered { has_answered: true.into(), ..Remembered::default() };
        let soon = Instant::now() + Duration::from_secs(3600);
        remembered.lock().answered.extend([(7, (1, soon)), (8, (2, soon))]);
        let last_needed = |folder| {
            let mut state = remembered.lock();
            state.expire(folder, HashSet::default(), folder);
            state.passes[0].last_needed
        };
        assert_eq!([1, 2, 3].map(last_needed), [1, 1, 0]);
        remembered.asked(7);
        assert_eq!([1, 2].map(last_needed), [0, 1]);
        remembered.lock().answered.insert(0, (2, soon));
        remembered.asked(0);
        assert_eq!(last_needed(3), 1, "nobody knows which thread of another namespace has asked");
    }
}
