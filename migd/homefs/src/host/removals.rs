//! Files that a guest removes one after the other, as rm(1) does with all that it has found in a folder.
//!
//! The kernel asks for a file before it removes the name. It only wants to know that this is no folder, which the list of the
//! folder's names has told, so home need not be asked. Home then finds the file by its name, or does not.
//!
//! When home has removed a file, or a remover comes to a folder (`home/removers.rs`), it may allow the next ones to be removed
//! ahead: it has no reason to refuse them, and nobody else changes names in that folder (`home/listings.rs`). That is done only
//! for programs that remove many files at once: a program may also remove a file to show others that it was the first. If home
//! cannot remove a file all the same, the next removal in the folder reports it. A folder that has been emptied is removed in the same way.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use linux::proc::call_of;

use crate::abi::{Answer, Dirent, InHeader, Reader, Reply, op};

/// Most files and folders that are known. Beyond them, all are forgotten.
const MOST: usize = 1 << 17;
/// Most threads of which something is known.
const MOST_THREADS: usize = 256;
/// Removals one after the other by which a program shows that it wants to remove everything.
const MANY: u32 = 4;
/// Longest pause between two of them.
const PAUSE: Duration = Duration::from_millis(20);
/// Bit of the numbers of files that home was not asked for.
const UNASKED: u64 = 1 << 62;

#[derive(Default)]
struct Folder {
    /// Regular files, with their inode numbers.
    files: HashMap<Vec<u8>, u64>,
    /// Users and groups as whom files may be removed ahead.
    allowed: HashSet<(u32, u32)>,
    /// The folder itself may be removed ahead.
    is_ordinary: bool,
    /// The error of a removal that was answered before.
    failed: Option<i32>,
}

#[derive(Default)]
struct State {
    folders: HashMap<u64, Folder>,
    names: usize,
    /// Number of removals one after the other by each thread, and the time of the last one.
    threads: HashMap<u32, (u32, Instant)>,
    /// Number of files that home was not asked for.
    unasked: u64,
}

impl State {
    /// What is known of a folder, to add to it.
    fn folder(&mut self, folder: u64) -> &mut Folder {
        if self.names + self.folders.len() >= MOST {
            self.folders.clear();
            self.names = 0;
        }
        self.folders.entry(folder).or_default()
    }
}

/// The files in folders that guests have listed.
#[derive(Default)]
pub struct Removals(Mutex<State>);

impl Removals {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the names in home's answer to a READDIR (`struct fuse_dirent`).
    pub fn read(&self, folder: u64, body: &[u8]) {
        let mut state = self.lock();
        let files = &mut state.folder(folder).files;
        let before = files.len();
        files.extend(
            Dirent::all(body)
                .filter(|entry| entry.kind == libc::DT_REG)
                .map(|entry| (entry.name.to_vec(), entry.inode)),
        );
        let more = files.len() - before;
        state.names += more;
    }

    /// The answer to a LOOKUP by which the kernel only wants to remove the file.
    pub fn find(&self, header: &InHeader, body: &[u8]) -> Option<Reply> {
        if header.opcode != op::LOOKUP {
            return None;
        }
        let name = Reader(body).name().ok()?;
        let inode = {
            let state = self.lock();
            // A thread that has removed nothing yet has home answer.
            state.threads.get(&header.pid).filter(|(_, last)| last.elapsed() < PAUSE)?;
            *state.folders.get(&header.nodeid)?.files.get(name)?
        };
        let removes = match call_of(header.pid as i32)? {
            (libc::SYS_unlink, _) => true,
            (libc::SYS_unlinkat, arguments) => arguments[2] & libc::AT_REMOVEDIR as u64 == 0,
            _ => false,
        };
        if !removes {
            return None;
        }
        let mut state = self.lock();
        state.unasked += 1;
        Some(made_up_entry(header, UNASKED | state.unasked, inode, 0o600))
    }

    /// Whether this is the number of a file that home was not asked for.
    pub fn is_unasked(node: u64) -> bool {
        node & UNASKED != 0
    }

    /// Notes that a guest gives a name to another file, or takes it away.
    pub fn renamed(&self, folder: u64, name: &[u8]) {
        let mut state = self.lock();
        let was_there =
            state.folders.get_mut(&folder).is_some_and(|folder| folder.files.remove(name).is_some());
        state.names -= usize::from(was_there);
    }

    /// Notes an UNLINK or RMDIR, and says whether it may be answered before home has made it. An error is that of an
    /// earlier removal. `is_listed`: home tells when others change this name. `empty`: the folder that has it, if that is known to be empty.
    pub fn removes(
        &self,
        header: &InHeader,
        name: &[u8],
        is_listed: impl FnOnce() -> bool,
        empty: Option<u64>,
    ) -> Result<bool, i32> {
        let mut state = self.lock();
        let State { folders, threads, names, .. } = &mut *state;
        let is_ordinary = empty.and_then(|empty| folders.get(&empty)).is_some_and(|empty| empty.is_ordinary);
        let Some(folder) = folders.get_mut(&header.nodeid) else { return Ok(false) };
        let was_there = folder.files.remove(name).is_some();
        *names -= usize::from(was_there);
        if let Some(error) = folder.failed.take() {
            return Err(error);
        }
        if threads.len() >= MOST_THREADS {
            threads.clear();
        }
        let (count, last) = threads.entry(header.pid).or_insert((0, Instant::now()));
        // The removal of a folder goes on with a row, and begins none.
        let is_file = header.opcode == op::UNLINK;
        *count = u32::from(is_file) + if last.elapsed() < PAUSE { *count } else { 0 };
        *last = Instant::now();
        let is_known = if is_file { was_there } else { is_ordinary };
        Ok(is_known && *count > MANY && folder.allowed.contains(&(header.uid, header.gid)) && is_listed())
    }

    /// Allows early answers to the next removals by this user in a folder.
    pub fn allow(&self, folder: u64, user: (u32, u32)) {
        self.lock().folder(folder).allowed.insert(user);
    }

    /// Takes a [`crate::abi::NOTIFY_REMOVALS`].
    pub fn permit(&self, body: &[u8]) -> Answer<()> {
        let mut r = Reader(body);
        let (folder, user) = (r.u64()?, (r.u32()?, r.u32()?));
        self.allow(folder, user);
        self.lock().folder(folder).is_ordinary = r.u32() == Ok(1);
        Ok(())
    }

    /// Notes that a thread has waited for home to remove something. That is no pause of its own.
    pub fn answered(&self, thread: u32) {
        self.lock().threads.entry(thread).and_modify(|(_, last)| *last = Instant::now());
    }

    /// Whether a thread removes many files.
    pub fn is_remover(&self, thread: u32) -> bool {
        self.lock().threads.get(&thread).is_some_and(|(count, last)| *count > MANY && last.elapsed() < PAUSE)
    }

    /// Whether a name of a folder that a guest has listed is no regular file.
    pub fn may_be_folder(&self, folder: u64, name: &[u8]) -> bool {
        self.lock().folders.get(&folder).is_some_and(|folder| !folder.files.contains_key(name))
    }

    /// Notes that home could not remove a file of which the guest believes that it is gone.
    pub fn failed(&self, folder: u64, error: i32) {
        tracing::warn!(error, "a file that a guest has removed is still there");
        if let Some(folder) = self.lock().folders.get_mut(&folder) {
            folder.allowed.clear();
            folder.failed.get_or_insert(error);
        }
    }

    /// Forgets these folders (u64 each), in which others have changed names.
    pub fn changed(&self, folders: &[u8]) {
        let mut r = Reader(folders);
        while let Ok(folder) = r.u64() {
            self.forget(folder);
        }
    }

    /// Forgets a folder.
    pub fn forget(&self, folder: u64) {
        let mut state = self.lock();
        state.names -= state.folders.remove(&folder).map_or(0, |folder| folder.files.len());
    }
}

/// The `struct fuse_entry_out` of an empty file of the caller's. No stat(2) gets these attributes.
pub fn made_up_entry(header: &InHeader, node: u64, inode: u64, mode: u32) -> Reply {
    let mut reply = Reply::empty();
    reply.u64(node);
    reply.bytes(&[0; 32]); // generation and time-outs
    reply.u64(inode);
    reply.bytes(&[0; 52]); // size, blocks and times
    reply.u32(libc::S_IFREG | mode);
    reply.u32(1); // names
    reply.u32(header.uid);
    reply.u32(header.gid);
    reply.bytes(&[0; 12]); // device, size of blocks, flags
    reply
}
