//! Open files at home: those of the deputy that were handed over, and those the guest has opened.
//!
//! A handle's number is the `fh` of FUSE, so it names the same open file description on every host
//! the guest visits. A handle ends when its last open ends, wherever that is; while the owner holds
//! the table ([`Handles::hold`], during a move) none ends.

use crate::devices::{Device, is_nearly_full};
use crate::proto::fuse::{Answer, fopen};
use crate::proto::{Opened, Room};
use crate::server::streams::Stream;
use checkpoint::deputy::ProgramHold;
use parking_lot::{Mutex, MutexGuard};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use foldhash::{HashMap, HashSet};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// Most open handles.
const MAX_HANDLES: usize = 1 << 20;

/// Kind of an open file of the deputy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum HandleKind {
    Regular {
        /// Other processes at home share the open file description, and so its position.
        shared_position: bool,
    },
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

/// Kind of a handle, with the state that it needs.
pub enum Kind {
    Regular(Position),
    /// A directory, with the position at which the guest's last request has left it. Processes at home may share the
    /// description, and go on from there. The lock lets one request in at a time.
    Directory(Mutex<Option<i64>>),
    Stream(Stream),
    /// A POSIX semaphore that guests have mapped.
    Semaphore(linux::semaphore::Semaphore),
}

/// An open file at home.
pub struct Handle {
    pub id: u64,
    /// The open file description.
    pub file: OwnedFd,
    pub kind: Kind,
    /// `FOPEN_*` flags with which an open of the handle is answered.
    pub open_flags: u32,
    /// The deputy had the file open, and has handed it over.
    pub handed_over: bool,
    /// The file's disk, if writes may be answered before they are made.
    behind: Option<Device>,
    flags: Flags,
    pub stamp: Stamp,
    /// Keeps writers from a program that a guest runs.
    program: Option<ProgramHold>,
}

/// Who decides on `O_APPEND` and `O_NONBLOCK`. A FUSE server is not told of fcntl(F_SETFL), but each request has the host's flags.
struct Flags {
    /// Processes elsewhere may change the flags, so guests change them at home, and those of a host may be out of date.
    are_shared: AtomicBool,
    /// Whether the guest's open or its last write had `O_APPEND`.
    appended: AtomicBool,
}

impl Handle {
    /// The handle of a file that a guest has opened.
    ///
    /// Writes bypass the host's pages. They would otherwise end at each page, and could leave old bytes there. close(2) waits for
    /// home only if it may have a failure to report.
    pub fn new(id: u64, file: OwnedFd, kind: Kind, device: Option<Device>) -> Handle {
        let flags = fcntl(&file, FcntlArg::F_GETFL).unwrap_or(0);
        let (writes, has) = (flags & libc::O_ACCMODE != libc::O_RDONLY, |flag| flags & flag != 0);
        let is_buffered = writes && matches!(kind, Kind::Regular(_)) && !has(libc::O_DSYNC | libc::O_DIRECT);
        let behind = device.filter(|device| is_buffered && device.takes_write_behind());
        let open_flags = match &kind {
            Kind::Stream(_) => {
                fopen::DIRECT_IO
                    | fopen::NONSEEKABLE
                    | fopen::STREAM
                    | fopen::NOFLUSH
                    | fopen::PARALLEL_DIRECT_WRITES
            }
            Kind::Directory(_) => 0,
            Kind::Semaphore(_) => fopen::NOFLUSH,
            Kind::Regular(position) => {
                let is_cached =
                    matches!(position, Position::Given) && device.is_some_and(|device| device.cached);
                let flushes =
                    behind.is_some() || writes && device.is_none_or(|device| device.writes_at_close());
                let direct = if is_cached && !writes && !has(libc::O_DIRECT) { 0 } else { fopen::DIRECT_IO };
                direct | if flushes { 0 } else { fopen::NOFLUSH }
            }
        };
        let flags = Flags { are_shared: false.into(), appended: has(libc::O_APPEND).into() };
        Handle {
            id,
            file,
            kind,
            open_flags,
            handed_over: false,
            behind,
            flags,
            stamp: Stamp::default(),
            program: None,
        }
    }

    /// The handle of a file that the deputy has open.
    pub fn of_deputy(id: u64, file: OwnedFd, kind: Kind, device: Device) -> Handle {
        let mut handle = Handle::new(id, file, kind, Some(device));
        handle.handed_over = true;
        handle
    }

    /// The handle, for a program that a guest runs.
    pub fn running(mut self, program: Option<ProgramHold>) -> Handle {
        self.program = program;
        self
    }

    /// The flags of the open file.
    pub fn flags(&self) -> OFlag {
        fcntl(&self.file, FcntlArg::F_GETFL).map_or(OFlag::O_PATH, OFlag::from_bits_retain)
    }

    /// Notes that only the flags of this file count, and not those of a host's.
    pub fn share_flags(&self) {
        self.flags.are_shared.store(true, Ordering::SeqCst);
    }

    /// Whether a request with these flags must not wait.
    pub fn is_nonblocking(&self, on_host: bool) -> bool {
        let are_shared = self.flags.are_shared.load(Ordering::SeqCst);
        if are_shared { self.flags().contains(OFlag::O_NONBLOCK) } else { on_host }
    }

    /// Changes `O_APPEND` if the guest has changed it on its host, and returns whether the file has it. So a flag that a host has
    /// forgotten never turns an append into an overwrite.
    pub fn follow_append(&self, on_host: bool) -> Answer<bool> {
        let mut flags = self.flags();
        if !self.flags.are_shared.load(Ordering::SeqCst)
            && self.flags.appended.swap(on_host, Ordering::SeqCst) != on_host
        {
            flags.set(OFlag::O_APPEND, on_host);
            fcntl(&self.file, FcntlArg::F_SETFL(flags))?;
        }
        Ok(flags.contains(OFlag::O_APPEND))
    }

    /// Notes a further open of the handle.
    pub fn opened_again(&self, appends: bool) {
        self.flags.appended.fetch_and(appends, Ordering::SeqCst);
    }

    /// `O_RDONLY`, `O_WRONLY` or `O_RDWR`.
    pub fn access(&self) -> i32 {
        self.flags().bits() & libc::O_ACCMODE
    }

    pub fn length(&self) -> Option<i64> {
        nix::sys::stat::fstat(&self.file).ok().map(|found| found.st_size)
    }

    /// Whether the next writes to a regular file may be answered before they are made: its disk has to be far from full.
    pub fn room(&self) -> Room {
        // At home too, a full disk of an NFS server shows only in a later call.
        let has_room = |device: Device| device.is_nfs || !is_nearly_full(self.file.as_fd());
        if self.behind.is_some_and(has_room) { Room::Disk } else { Room::None }
    }

    /// What a host needs to open the handle.
    pub fn opened(&self) -> Opened {
        Opened {
            handle: self.id,
            flags: self.open_flags,
            shares_position: matches!(self.kind, Kind::Regular(Position::Shared(_))),
            takes_write_behind: self.room() == Room::Disk,
            ..Opened::default()
        }
    }

    /// The same for a mapping. It reads and writes pages at their own offsets, and its last close(2) sends them home.
    pub fn opened_for_mapping(&self) -> Opened {
        let flags = if self.access() == libc::O_RDONLY { fopen::NOFLUSH } else { 0 };
        Opened { flags, ..self.opened() }
    }

    pub fn is_stream(&self) -> bool {
        matches!(self.kind, Kind::Stream(_))
    }

    /// Whether a guest has opened a file or folder only to read it. A host may keep such a handle for the next open.
    pub fn is_only_read(&self) -> bool {
        !self.handed_over && !self.is_stream() && self.access() == libc::O_RDONLY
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
        self.stream().inspect(|stream| stream.end_polls(&self.file));
    }
}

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

#[derive(Default)]
pub struct Handles {
    table: Mutex<Table>,
}

impl Handles {
    /// The handle `id`; `EBADF` if there is none.
    pub fn get(&self, id: u64) -> Answer<Arc<Handle>> {
        self.table.lock().handles.get(&id).map(|e| Arc::clone(&e.handle)).ok_or(Errno::EBADF)
    }

    /// Gives new handles numbers above this one.
    pub fn number_above(&self, id: u64) {
        let mut table = self.table.lock();
        table.next = table.next.max(id);
    }

    /// Whether there is such a handle.
    pub fn any(&self, is_it: fn(&Handle) -> bool) -> bool {
        self.table.lock().handles.values().any(|entry| is_it(&entry.handle))
    }

    /// The handles of regular files.
    pub fn regular(&self) -> Vec<Arc<Handle>> {
        let table = self.table.lock();
        let all = table.handles.values().map(|entry| &entry.handle);
        all.filter(|handle| matches!(handle.kind, Kind::Regular(_))).cloned().collect()
    }

    /// The numbers of the handles that guests have opened away.
    pub fn opened_away(&self) -> Vec<u64> {
        let table = self.table.lock();
        table.handles.iter().filter(|(_, entry)| !entry.handle.handed_over).map(|(id, _)| *id).collect()
    }

    /// Adds a handle: opened once by `connection`, or handed over and not yet opened.
    pub fn add(&self, connection: Option<u64>, make: impl FnOnce(u64) -> Handle) -> Answer<Arc<Handle>> {
        let mut table = self.table.lock();
        if table.handles.len() >= MAX_HANDLES {
            return Err(Errno::ENFILE);
        }
        table.next += 1;
        let handle = Arc::new(make(table.next));
        if matches!(handle.kind, Kind::Regular(_)) {
            handle.stamp.renew(handle.file.as_fd());
        }
        let opens = connection.map(|c| (c, 1)).into_iter().collect();
        let entry = Entry { handle: Arc::clone(&handle), opens, opened: connection.is_some() };
        table.handles.insert(handle.id, entry);
        Ok(handle)
    }

    /// Counts one more open of the handle `id`.
    pub fn open(&self, connection: u64, id: u64) -> Answer<Arc<Handle>> {
        let mut table = self.table.lock();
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
        let mut table = self.table.lock();
        let Some(entry) = table.handles.get_mut(&id) else { return };
        if let Some(own) = entry.opens.iter_mut().find(|(c, _)| *c == connection) {
            own.1 -= 1;
        }
        entry.opens.retain(|(_, n)| *n > 0);
        finish(table, Some(id));
    }

    /// Ends all opens of the host behind `connection`, which is gone.
    pub fn release_connection(&self, connection: u64) {
        let mut table = self.table.lock();
        for entry in table.handles.values_mut() {
            entry.opens.retain(|(c, _)| *c != connection);
        }
        finish(table, None);
    }

    /// Keeps every handle until the matching [`Handles::unhold`].
    pub fn hold(&self) {
        self.table.lock().holds += 1;
    }

    /// Ends a hold; with the last one, handles without an open end.
    pub fn unhold(&self) {
        let mut table = self.table.lock();
        table.holds = table.holds.saturating_sub(1);
        finish(table, None);
    }

    /// Ends all handles but those that are to stay.
    pub fn clear_but(&self, stays: impl Fn(&Handle) -> bool) {
        let gone: Vec<(u64, Entry)> =
            self.table.lock().handles.extract_if(|_, it| !stays(&it.handle)).collect();
        drop(gone);
    }

    /// Sets a callback that gets the number of each handle whose last open has ended, if the deputy has the file open.
    pub fn set_on_closed(&self, call: Closed) {
        self.table.lock().on_closed = Some(call);
    }

    /// Notes that a deputy has the file of this handle open as well. `false`: the handle has ended.
    pub fn shared_with_deputy(&self, id: u64) -> bool {
        let mut table = self.table.lock();
        let is_open = table.handles.contains_key(&id);
        if is_open {
            table.of_deputies.insert(id);
        }
        is_open
    }

    pub fn len(&self) -> usize {
        self.table.lock().handles.len()
    }
}

/// Ends the handles that have no open left, or `only` that one. The lock is released first, as a close may wait for a server.
fn finish(mut table: MutexGuard<'_, Table>, only: Option<u64>) {
    if table.holds > 0 {
        return;
    }
    let Table { handles, of_deputies, on_closed, .. } = &mut *table;
    let ended = |e: &Entry| e.opened && e.opens.is_empty();
    let with_listener = |(id, entry): (u64, Entry)| {
        let is_told = of_deputies.remove(&id) || entry.handle.handed_over;
        (id, entry, on_closed.as_ref().filter(|_| is_told).cloned())
    };
    let gone: Vec<_> = match only {
        Some(id) if !handles.get(&id).is_some_and(ended) => return,
        Some(id) => handles.remove_entry(&id).into_iter().map(with_listener).collect(),
        None => handles.extract_if(|_, e| ended(e)).map(with_listener).collect(),
    };
    drop(table);
    for (id, entry, listener) in gone {
        drop(entry);
        listener.inspect(|listener| listener(id));
    }
}

/// A number made of the time of a file's last change and its length, when a host last opened a handle of it.
#[derive(Default)]
pub struct Stamp(AtomicI64);

impl Stamp {
    /// Looks at the file, and says whether it has changed. No server is asked.
    pub fn renew(&self, file: BorrowedFd<'_>) -> bool {
        let Ok(found) = linux::statx::statx_fd(file, libc::AT_STATX_DONT_SYNC) else { return false };
        let time =
            found.stx_ctime.tv_sec.wrapping_mul(1_000_000_000).wrapping_add(found.stx_ctime.tv_nsec.into());
        let now = time ^ found.stx_size.reverse_bits() as i64;
        self.0.swap(now, Ordering::Relaxed) != now
    }
}
