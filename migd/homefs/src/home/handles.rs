//! Open files at home: those of the deputy that were handed over, and those the guest has opened.
//!
//! A handle's number is the `fh` of FUSE, so it names the same open file description on every host
//! the guest visits. A handle ends when its last open ends, wherever that is; while the owner holds
//! the table ([`Handles::hold`], during a move) none ends.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use foldhash::{HashMap, HashSet};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};

use super::changed::LastChange;
use super::poller::Poller;
use crate::abi::{Answer, fopen};

/// Most open handles.
const MAX_HANDLES: usize = 1 << 20;

/// Kind of an open file of the deputy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum HandleKind {
    /// A regular file.
    Regular {
        /// Other processes at home share the open file description, and so its position.
        shared_position: bool,
    },
    /// A directory.
    Directory,
    /// A file opened with `O_PATH`: its descriptor can name the file, and nothing else.
    Place,
    /// A pipe, FIFO, terminal, socket or other character device.
    Stream,
}

/// The position at which a regular file is read and written.
pub enum Position {
    /// The offset in the request.
    Given,
    /// The description's own position. The value is the position as the host knows it: a request elsewhere means that
    /// the guest has moved it.
    Shared(Mutex<i64>),
}

/// Polls that wait for a change of a stream's readiness.
#[derive(Default)]
pub struct Watch {
    /// The poller whose epoll the file is in.
    pub poller: Option<Arc<Poller>>,
    /// Connection and kernel handle of each poll that is to be woken once.
    pub armed: Vec<(u64, u64)>,
}

/// Kind of a handle, with the state that it needs.
pub enum Kind {
    /// A regular file.
    Regular(Position),
    /// A directory, with the position at which the guest's last request has left it. Processes at home may share the
    /// description, and go on from there. The lock lets one request in at a time.
    Directory(Mutex<Option<i64>>),
    /// A stream.
    Stream(Stream),
    /// A POSIX semaphore that guests have mapped.
    Semaphore(linux::semaphore::Semaphore),
}

/// A stream's state.
#[derive(Default)]
pub struct Stream {
    /// Polls that wait for a change of the stream.
    pub watch: Mutex<Watch>,
    /// Whether calls with `RWF_NOWAIT` work: 0 not tried, 1 yes, 2 no.
    pub nowait: AtomicU8,
    /// A second open file description that never waits, for streams on which `RWF_NOWAIT` does not work.
    pub own: OnceLock<Option<OwnedFd>>,
    /// Device number of the terminal, if the stream is one.
    pub terminal: Option<u64>,
    /// The stream is the master end of a pseudo-terminal, which must not be opened a second time.
    pub master: bool,
    /// The stream is a socket.
    pub is_socket: bool,
    /// The stream is a socket of TCP.
    pub is_tcp: bool,
    /// Device and inode number, if the stream is a pipe or a FIFO.
    pub pipe: Option<(u64, u64)>,
    /// The size that the pipe had before it was enlarged for a write; 0: it was not.
    pub usual_capacity: AtomicU32,
    /// Only the guests can read the pipe or socket.
    pub has_previews: AtomicBool,
}

/// An open file at home.
pub struct Handle {
    /// The handle's number.
    pub id: u64,
    /// The open file description.
    pub file: OwnedFd,
    /// Kind of the file.
    pub kind: Kind,
    /// `FOPEN_*` flags with which an open of the handle is answered.
    pub open_flags: u32,
    /// The deputy had the file open, and has handed it over.
    pub handed_over: bool,
    /// The description has O_APPEND.
    pub append: AtomicBool,
    /// The guest's open or its last write had O_APPEND. A request without it then means that the guest has taken the flag off.
    pub append_seen: AtomicBool,
    /// The beginning of an append whose rest is on its way.
    pub held: crate::appends::Held,
    /// For a regular file: its last change.
    pub last_change: LastChange,
    /// Number of reads that have waited for home, which a delegation or a preview would spare.
    pub questions: AtomicU32,
}

impl Handle {
    /// Whether the file is a stream.
    pub fn is_stream(&self) -> bool {
        matches!(self.kind, Kind::Stream(_))
    }

    /// Whether a guest has opened a file or folder only to read it. A host may keep such a handle for the next open.
    pub fn is_only_read(&self) -> bool {
        let reads = |flags| flags & libc::O_ACCMODE == libc::O_RDONLY;
        !self.handed_over && !self.is_stream() && fcntl(&self.file, FcntlArg::F_GETFL).is_ok_and(reads)
    }

    /// The stream's state, if the file is a stream.
    pub fn stream(&self) -> Option<&Stream> {
        match &self.kind {
            Kind::Stream(stream) => Some(stream),
            _ => None,
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        if let Kind::Stream(stream) = &mut self.kind {
            let watch = stream.watch.get_mut().unwrap_or_else(PoisonError::into_inner);
            if let Some(poller) = watch.poller.take() {
                poller.forget(&self.file);
            }
        }
    }
}

/// `FOPEN_*` for a stream.
pub const STREAM_FLAGS: u32 =
    fopen::DIRECT_IO | fopen::NONSEEKABLE | fopen::STREAM | fopen::NOFLUSH | fopen::PARALLEL_DIRECT_WRITES;

struct Entry {
    handle: Arc<Handle>,
    /// Number of opens by connection.
    opens: Vec<(u64, u64)>,
    /// A host has opened the handle, so the handle ends with its last open.
    opened: bool,
}

type Closed = Arc<dyn Fn(u64) + Send + Sync>;

#[derive(Default)]
struct Table {
    handles: HashMap<u64, Entry>,
    next: u64,
    holds: usize,
    on_closed: Option<Closed>,
    /// Handles of files that the guests have opened, and that deputies have open as well.
    of_deputies: HashSet<u64>,
}

impl Table {
    fn insert(&mut self, connection: Option<u64>, handle: Handle) -> Arc<Handle> {
        let handle = Arc::new(handle);
        if matches!(handle.kind, Kind::Regular(_)) {
            handle.last_change.renew(handle.file.as_fd());
        }
        let opens = connection.map(|c| (c, 1)).into_iter().collect();
        self.handles
            .insert(handle.id, Entry { handle: Arc::clone(&handle), opens, opened: connection.is_some() });
        handle
    }
}

/// All open files.
#[derive(Default)]
pub struct Handles {
    table: Mutex<Table>,
}

impl Handles {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The handle `id`; `EBADF` if there is none.
    pub fn get(&self, id: u64) -> Answer<Arc<Handle>> {
        self.lock().handles.get(&id).map(|e| Arc::clone(&e.handle)).ok_or(Errno::EBADF)
    }

    /// Gives new handles numbers above this one.
    pub fn number_above(&self, id: u64) {
        let mut table = self.lock();
        table.next = table.next.max(id);
    }

    /// The number of handles of a pipe.
    pub fn ends_of(&self, pipe: (u64, u64)) -> usize {
        self.lock()
            .handles
            .values()
            .filter_map(|entry| entry.handle.stream())
            .filter(|it| it.pipe == Some(pipe))
            .count()
    }

    /// Whether there is such a handle.
    pub fn any(&self, is_it: fn(&Handle) -> bool) -> bool {
        self.lock().handles.values().any(|entry| is_it(&entry.handle))
    }

    /// The handles of regular files.
    pub fn regular(&self) -> Vec<Arc<Handle>> {
        let table = self.lock();
        let all = table.handles.values().map(|entry| &entry.handle);
        all.filter(|handle| matches!(handle.kind, Kind::Regular(_))).cloned().collect()
    }

    /// The numbers of the handles that guests have opened away.
    pub fn opened_away(&self) -> Vec<u64> {
        self.lock()
            .handles
            .values()
            .filter(|entry| !entry.handle.handed_over)
            .map(|entry| entry.handle.id)
            .collect()
    }

    /// Adds a handle: opened once by `connection`, or handed over and not yet opened.
    pub fn add(&self, connection: Option<u64>, make: impl FnOnce(u64) -> Handle) -> Answer<Arc<Handle>> {
        let mut table = self.lock();
        if table.handles.len() >= MAX_HANDLES {
            return Err(Errno::ENFILE);
        }
        table.next += 1;
        let id = table.next;
        Ok(table.insert(connection, make(id)))
    }

    /// Sets so many numbers aside for a host to give out, and returns the first one.
    pub fn reserve(&self, count: u64) -> u64 {
        let mut table = self.lock();
        table.next += count;
        table.next - count + 1
    }

    /// Adds a handle with such a number, opened once by `connection`.
    pub fn add_reserved(&self, connection: u64, handle: Handle) -> Answer<()> {
        let mut table = self.lock();
        if handle.id > table.next || table.handles.contains_key(&handle.id) {
            return Err(Errno::EINVAL);
        }
        table.insert(Some(connection), handle);
        Ok(())
    }

    /// Counts one more open of the handle `id`.
    pub fn open(&self, connection: u64, id: u64) -> Answer<Arc<Handle>> {
        let mut table = self.lock();
        let entry = table.handles.get_mut(&id).ok_or(Errno::EBADF)?;
        entry.opened = true;
        match entry.opens.iter_mut().find(|(c, _)| *c == connection) {
            Some((_, n)) => *n += 1,
            None => entry.opens.push((connection, 1)),
        }
        Ok(Arc::clone(&entry.handle))
    }

    /// Counts one open less. The last one ends the handle.
    pub fn release(&self, connection: u64, id: u64) {
        let mut table = self.lock();
        let Some(entry) = table.handles.get_mut(&id) else { return };
        if let Some(own) = entry.opens.iter_mut().find(|(c, _)| *c == connection) {
            own.1 -= 1;
        }
        entry.opens.retain(|(_, n)| *n > 0);
        if entry.opens.is_empty() {
            finish(table, Which::One(id));
        }
    }

    /// Ends all opens of the host behind `connection`, which is gone.
    pub fn release_connection(&self, connection: u64) {
        let mut table = self.lock();
        for entry in table.handles.values_mut() {
            entry.opens.retain(|(c, _)| *c != connection);
        }
        finish(table, Which::All);
    }

    /// Keeps every handle until the matching [`Handles::unhold`].
    pub fn hold(&self) {
        self.lock().holds += 1;
    }

    /// Ends a hold; with the last one, handles without an open end.
    pub fn unhold(&self) {
        let mut table = self.lock();
        table.holds = table.holds.saturating_sub(1);
        finish(table, Which::All);
    }

    /// Ends all handles.
    pub fn clear(&self) {
        self.clear_but(|_| false);
    }

    /// Ends all handles but those that are to stay.
    pub fn clear_but(&self, stays: impl Fn(&Handle) -> bool) {
        let gone: Vec<(u64, Entry)> = self.lock().handles.extract_if(|_, it| !stays(&it.handle)).collect();
        drop(gone);
    }

    /// Sets a callback that gets the number of each handle whose last open has ended, if the deputy has the file open.
    pub fn set_on_closed(&self, call: Closed) {
        self.lock().on_closed = Some(call);
    }

    /// Notes that a deputy has the file of this handle open as well. `false`: the handle has ended.
    pub fn shared_with_deputy(&self, id: u64) -> bool {
        let mut table = self.lock();
        let is_open = table.handles.contains_key(&id);
        if is_open {
            table.of_deputies.insert(id);
        }
        is_open
    }

    /// Number of handles.
    pub fn len(&self) -> usize {
        self.lock().handles.len()
    }
}

enum Which {
    One(u64),
    All,
}

/// Ends the handles of `which` that have no open left. The lock is released first, as a close may wait for a server.
fn finish(mut table: MutexGuard<'_, Table>, which: Which) {
    if table.holds > 0 {
        return;
    }
    let ended = |e: &Entry| e.opened && e.opens.is_empty();
    let gone: Vec<Entry> = match which {
        Which::One(id) if table.handles.get(&id).is_some_and(ended) => {
            table.handles.remove(&id).into_iter().collect()
        }
        Which::One(_) => Vec::new(),
        Which::All => table.handles.extract_if(|_, e| ended(e)).map(|(_, e)| e).collect(),
    };
    let call = table.on_closed.clone();
    let tell = |entry: Entry| {
        let id = entry.handle.id;
        let tell = table.of_deputies.remove(&id) || entry.handle.handed_over;
        (entry, id, tell)
    };
    let gone: Vec<(Entry, u64, bool)> = gone.into_iter().map(tell).collect();
    drop(table);
    for (entry, id, tell) in gone {
        drop(entry);
        if let (true, Some(call)) = (tell, &call) {
            call(id);
        }
    }
}
