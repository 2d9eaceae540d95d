//! Answers that a host may use again, until home says that something has changed.
//!
//! A program that starts looks up fifty names, nearly all of them in folders that do not change for days. Home watches
//! such folders (inotify(7)), and marks its answers about what is in them. When something changes there, the host hears of
//! it before any later word of home's: everything that a guest can learn through home comes behind it on the link.
//!
//! A file is watched itself, since a folder's watch tells nothing of what is done to the file by another name elsewhere. A
//! folder or file that has changed is left alone for a while, so a folder in which a job works costs nothing. A log that grows
//! is no change of its folder.
//! Times of the last access are as old as the answer, and so are times of the last change of a file that is written
//! through memory.

mod busy_folders;
mod quiet_files;
mod silent_changes;
mod watches;

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use linux::{inotify, xattr};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use smallvec::SmallVec;

use self::busy_folders::{BUSY, BusyFolder};
pub(super) use self::quiet_files::Spell;
use self::watches::{watch, watch_as};
use super::attributes::put_stat;
use super::changed::Looks;
use super::delegations::Delegations;
use super::devices::{Shown, put_attr};
use super::handles::Handle;
use super::nodes::{Body, Node};
use super::thread::Thread;
use super::watch_limit::{WatchLimit, new_inotify};
use super::{Brings, Connection, Shared};
use crate::abi::{
    ATTR, ENTRY, ITS_NAMES, InHeader, NAME_SECONDS, NOTIFY_CHANGED, OWNED, Reader, Reply, WHOLE,
    WITH_EARLY_OPENS, WITH_FILE, WITH_SINGLE_NAMES, fopen, op, opened_len,
};
use crate::home_stat;

/// Place of the flags in `struct fuse_open_out`.
const FLAGS_AT: usize = 8;
/// How long a folder is left alone after a change: a tree that was unpacked is read next.
const FIRST_REST: Duration = Duration::from_millis(100);
/// The longest rest. Each further change within this time makes the rest four times as long.
const AT_REST: Duration = Duration::from_secs(10);
/// Least time between two ends of the oldest watches.
const OLDEST_END_EVERY: Duration = Duration::from_secs(10);
/// Bit in the number of a watch on which only a folder's own attributes rest. Its end costs the host no names, so it needs no rest.
const ITSELF: u64 = 1 << 55;
/// Most files whose folder is known.
const MOST_FILES: usize = 65_536;
/// How often the thread looks whether the view is still there, ms.
const LOOK_EVERY_MS: u16 = 1000;
/// Pause of that thread after events that have ended nothing. Each write to a file in a watched folder is one.
const PAUSE: Duration = Duration::from_millis(10);
/// Places of the name's time-out, the mode and the number of links in `struct fuse_entry_out`.
pub(super) const VALID_AT: usize = 16;
const MODE_AT: usize = 40 + 60;
const LINKS_AT: usize = 40 + 64;

/// One watch, from its beginning to the next change. The descriptor lasts as long as any number of its folder is watched.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Watch {
    serial: u64,
    descriptor: i32,
}

#[derive(Default)]
struct State {
    /// Watched folders by their watches, and the other way round. A folder has one watch, and a number for each mount
    /// that leads to it.
    folders: HashMap<i32, SmallVec<[u64; 2]>>,
    watches: HashMap<u64, Watch>,
    watches_made: u64,
    busy: HashMap<u64, BusyFolder>,
    /// When a name in one of these has last changed.
    last_busy: Option<Instant>,
    limit: WatchLimit,
    /// When the oldest watches have last made room.
    oldest_ended: Option<Instant>,
    /// Watched folders in which not everybody may look names up.
    guarded: HashSet<u64>,
    /// Folders in which something has changed, with the beginning and the length of their rest.
    changed: HashMap<u64, (Instant, Duration)>,
    /// The folder in which a file or folder was found, and the folder's watch then. With another watch, the file may have
    /// been moved meanwhile.
    above: HashMap<u64, (u64, Watch)>,
    /// Further folders in which a watched file was found, by other names.
    also_above: HashMap<u64, HashSet<u64>>,
    /// Number of the last change, and of the last one of each folder.
    last: u64,
    last_of: HashMap<u64, u64>,
    /// Changes up to this one may concern any folder.
    last_anywhere: u64,
    /// The open files through which watched files are looked at for writers ([`quiet_files`]).
    readers: HashMap<u64, Vec<Weak<Handle>>>,
    /// The watched files that may have [`silent_changes`], as they were at first.
    stamps: HashMap<u64, Option<silent_changes::Stamp>>,
    /// An event has ended nothing.
    has_passed_over: bool,
    /// These share the lock under which answers are sent, so that no recall overtakes its grant.
    delegations: Delegations,
}

impl State {
    /// Has a folder left alone for a while.
    fn leave_alone(&mut self, folder: u64) {
        if self.changed.len() >= MOST_FILES {
            self.changed.clear();
        }
        let last = self.changed.get(&folder).filter(|(since, rest)| since.elapsed() < *rest + AT_REST);
        let rest = last.map_or(FIRST_REST, |(_, rest)| AT_REST.min(*rest * 4));
        self.changed.insert(folder, (Instant::now(), rest));
    }

    /// Notes the folder in which a file or folder was found.
    fn found_in(&mut self, child: u64, folder: u64) {
        if self.above.len() >= MOST_FILES {
            self.above.retain(|child, _| self.watches.contains_key(child));
        }
        if let Some(watch) = self.watches.get(&folder)
            && let Some((other, _)) = self.above.insert(child, (folder, *watch))
            && other != folder
            && self.watches.contains_key(&child)
        {
            self.also_above.entry(child).or_default().insert(other);
        }
    }

    /// Whether all processes of the job may look names up in a folder, if one of them may.
    fn lets_in(&self, shared: &Shared, folder: u64) -> bool {
        !self.guarded.contains(&folder) || shared.identity.is_one()
    }

    /// Notes that answers about any folder may have become wrong.
    fn all_changed(&mut self) {
        self.last += 1;
        self.last_anywhere = self.last;
        self.last_of.clear();
    }

    /// Whether nothing has changed in the folder since the ticket was made.
    fn is_right(&self, ticket: &Ticket) -> bool {
        let last = self.last_of.get(&ticket.folder).copied().unwrap_or(0);
        last.max(self.last_anywhere) <= ticket.last
    }
}

/// The time at which a request was begun: its answer is marked if nothing has changed in the folder since.
#[derive(Clone, Copy)]
pub struct Ticket {
    folder: u64,
    /// Number of the last change by then.
    last: u64,
    /// The answer decides about the host's pages of a file, which may also change through memory. Nothing tells of that,
    /// unless the file has been left alone for long.
    is_about_pages: bool,
}

impl Ticket {
    /// The number with which the answers end.
    pub fn number(&self) -> u64 {
        self.folder
    }

    /// Whether the ticket is good only for the names of regular files ([`busy_folders`]).
    pub fn is_of_busy_folder(&self) -> bool {
        self.folder & BUSY != 0
    }
}

/// The lease of a folder. No change is told as long as this lives, so answers that are sent meanwhile come before it.
pub struct FolderLease<'a> {
    state: MutexGuard<'a, State>,
    ticket: Ticket,
    /// The host's kernel may remember the names.
    pub lets_in: bool,
}

impl FolderLease<'_> {
    /// Whether the folder is as it was when the ticket was made.
    pub fn holds(&self) -> bool {
        self.holds_for(self.ticket.folder)
    }

    fn holds_for(&self, folder: u64) -> bool {
        self.state.watches.contains_key(&folder) && self.state.is_right(&Ticket { folder, ..self.ticket })
    }

    /// Has a file in the folder share the lease of this or a later ticket. `false`: either has changed meanwhile.
    pub fn extend_to(&mut self, ticket: Ticket, child: u64, kind: u32, name: &[u8]) -> bool {
        let is_busy = ticket.is_of_busy_folder();
        let is_right = self.holds_for(ticket.folder)
            && (kind == libc::S_IFLNK || self.holds_for(child))
            && (kind == libc::S_IFREG || !is_busy);
        if is_right && is_busy {
            self.state.lease_name(ticket.folder, name, child);
        }
        if is_right {
            self.state.found_in(child, ticket.folder);
        }
        is_right
    }
}

/// The watched folders.
#[derive(Default)]
pub struct Leases {
    state: Mutex<State>,
    events: OnceLock<Option<OwnedFd>>,
}

impl Leases {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a thread looks at the open files once a second.
    pub fn has_thread(&self) -> bool {
        matches!(self.events.get(), Some(Some(_)))
    }

    /// The present watch of a folder. After a change, it has none or another one.
    pub fn watch_of(&self, folder: u64) -> Option<Watch> {
        self.lock().watches.get(&folder).copied()
    }

    /// Acts on the delegations. No answer is sent meanwhile.
    pub fn with_delegations<T>(&self, act: impl FnOnce(&mut Delegations) -> T) -> T {
        act(&mut self.lock().delegations)
    }

    /// Runs `act` while home says nothing that [`Shared::said`] has not counted yet.
    pub fn between_words(&self, act: impl FnOnce()) {
        let _state = self.lock();
        act();
    }

    /// To be called before a request is done. `None`: its answer is not to be used again.
    pub fn begin(
        &self,
        shared: &Arc<Shared>,
        connection: &Connection,
        header: &InHeader,
        body: &[u8],
    ) -> Option<Ticket> {
        let first = Reader(body).u32().unwrap_or(0);
        let may = match header.opcode {
            op::LOOKUP | op::GETATTR | op::STATX | op::READLINK | op::OPENDIR => true,
            op::GETXATTR | op::LISTXATTR | op::ACCESS => true,
            op::OPEN => first as i32 & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY,
            _ => false,
        };
        if !may {
            return None;
        }
        let node = shared.nodes.get(header.nodeid).ok()?;
        // Home follows guests into directories, and an older host would not tell of that.
        let enters = header.opcode == op::ACCESS && first as i32 == libc::X_OK && node.kind != libc::S_IFREG;
        if enters && connection.wire.version() < WITH_EARLY_OPENS {
            return None;
        }
        let is_kernels = header.opcode == op::GETATTR && !home_stat::is_asked(header.opcode, body);
        let is_about_pages = node.kind == libc::S_IFREG && (header.opcode == op::OPEN || is_kernels);
        let mut state = self.lock();
        let above =
            state.above.get(&node.id).filter(|(above, watch)| state.watches.get(above) == Some(watch));
        let folder = match (node.kind, above) {
            // A file is watched itself, as another name of it may be elsewhere.
            (libc::S_IFDIR | libc::S_IFREG, _) => node,
            // A C library asks for the attributes of standard output before its first write.
            _ if node.is_stream() && home_stat::is_asked(header.opcode, body) => node,
            (_, Some((above, _))) => shared.nodes.get(*above).ok()?,
            _ => return None,
        };
        let ticket = Ticket { folder: folder.id, last: state.last, is_about_pages };
        self.make_room(shared, &mut state);
        let events = self.events(shared)?;
        if watch(events, &mut state, &folder) {
            return Some(ticket);
        }
        // Each shell looks at the folder in which the job works, and so does each import of Python.
        let is_of_folder =
            folder.id == header.nodeid && matches!(header.opcode, op::GETATTR | op::STATX | op::ACCESS);
        let number = folder.id | ITSELF;
        (is_of_folder
            && shared.listings.begin(connection, folder.id).is_some()
            && watch_as(number, events, &mut state, &folder))
        .then_some(Ticket { folder: number, ..ticket })
    }

    /// Watches a folder or a regular file, before answers about it are made. `None`: they are not to be used again.
    pub fn ticket(&self, shared: &Arc<Shared>, node: &Node) -> Option<Ticket> {
        let mut state = self.lock();
        self.make_room(shared, &mut state);
        let ticket = Ticket { folder: node.id, last: state.last, is_about_pages: false };
        (matches!(node.kind, libc::S_IFDIR | libc::S_IFREG) && watch(self.events(shared)?, &mut state, node))
            .then_some(ticket)
    }

    /// Whether the job seems to change the folders through which it goes, so that the next one will be left alone too.
    pub fn expects_changes(&self) -> bool {
        self.lock().last_busy.is_some_and(|at| at.elapsed() < FIRST_REST)
    }

    /// Like [`Leases::ticket`], for a folder that is left alone.
    pub fn ticket_of_busy(&self, shared: &Arc<Shared>, folder: &Node) -> Option<Ticket> {
        let mut state = self.lock();
        let ticket = Ticket { folder: folder.id | BUSY, last: state.last, is_about_pages: false };
        watch_as(ticket.folder, self.events(shared)?, &mut state, folder).then_some(ticket)
    }

    /// Tells what has changed, before answers about many files of a folder are sent.
    pub fn of_folder(&self, shared: &Shared, ticket: Ticket) -> FolderLease<'_> {
        let mut state = self.lock();
        shared.said.fetch_add(1, Ordering::SeqCst);
        tell_others(shared);
        self.take_changes(shared, &mut state);
        FolderLease { lets_in: state.lets_in(shared, ticket.folder), state, ticket }
    }

    /// Ends an eighth of the watches if the job has all that it may have. Now and then these are the oldest ones, which
    /// earlier work has left. Mostly they are the last but one eighth: if a tree is too large, its first files stay for the next
    /// walk, and the last ones for the present one.
    fn make_room(&self, shared: &Shared, state: &mut State) {
        let is_full = |state: &State| state.watches.len() >= state.limit.most();
        if is_full(state) {
            state.limit.raise();
        }
        if !is_full(state) {
            return;
        }
        let mut all: Vec<(Watch, u64)> = state.watches.iter().map(|(node, watch)| (*watch, *node)).collect();
        all.sort_unstable();
        let eighth = all.len().div_ceil(8);
        let now = Instant::now();
        let ended = state.oldest_ended.get_or_insert(now);
        let mut from = all.len().saturating_sub(2 * eighth);
        if now - *ended >= OLDEST_END_EVERY {
            (*ended, from) = (now, 0);
        }
        self.end(shared, state, all[from..].iter().take(eighth).map(|(_, node)| *node).collect());
    }

    /// Appends the attributes of what a LOOKUP has found, which a program mostly asks for next. `false`: it is not watched.
    fn append_stat(&self, shared: &Shared, state: &mut State, reply: &mut Reply) -> bool {
        let (Some(Some(events)), Ok(node)) =
            (self.events.get(), Reader(reply.body()).u64().and_then(|child| shared.nodes.get(child)))
        else {
            return false;
        };
        let is_watched = matches!(node.kind, libc::S_IFDIR | libc::S_IFREG) && watch(events, state, &node);
        is_watched
            && node
                .fd()
                .and_then(|fd| shared.devices.find(fd.as_fd()))
                .map(|found| put_stat(reply, &found))
                .is_ok()
    }

    /// The instance of inotify(7). The first call makes it, with a thread that tells of changes when no answer does,
    /// those of open files among them.
    fn events(&self, shared: &Arc<Shared>) -> Option<&OwnedFd> {
        let make = || {
            let events = new_inotify().ok()?;
            let (copy, all) = (events.try_clone().ok()?, Arc::downgrade(shared));
            let follow = move || {
                let mounts = std::fs::File::open("/proc/self/mountinfo").ok();
                let mut open_files = Looks::default();
                while let Some(shared) = all.upgrade() {
                    shared.leases.tell(&shared);
                    open_files.attend(&shared);
                    let is_idle = std::mem::take(&mut shared.leases.lock().has_passed_over);
                    drop(shared);
                    if is_idle {
                        std::thread::sleep(PAUSE);
                    }
                    let mut asked = vec![PollFd::new(copy.as_fd(), PollFlags::POLLIN)];
                    asked.extend(mounts.as_ref().map(|file| PollFd::new(file.as_fd(), PollFlags::POLLPRI)));
                    let _ = poll(&mut asked, PollTimeout::from(LOOK_EVERY_MS));
                    let remounted = asked.get(1).is_some_and(|mounts| mounts.any().unwrap_or(false));
                    if let (true, Some(shared)) = (remounted, all.upgrade()) {
                        shared.leases.end_all(&shared);
                    }
                }
            };
            linux::threads::spawn("home-leases", follow).ok()?;
            Some(events)
        };
        self.events.get_or_init(make).as_ref()
    }

    /// Sends an answer, behind the news of whatever has changed before it.
    pub fn send(
        &self,
        shared: &Shared,
        connection: &Connection,
        thread: &mut Thread,
        header: &InHeader,
        error: i32,
        (ticket, brings): (Option<Ticket>, Brings),
    ) {
        let mut state = self.lock();
        // Another word may have told a guest of a change since the look at what the answer brings.
        let tells = !matches!(header.opcode, op::RELEASE | op::RELEASEDIR);
        let is_late = shared.said.fetch_add(u64::from(tells), Ordering::SeqCst) != brings.said;
        if is_late && brings.marks & WITH_FILE != 0 {
            thread.reply.truncate_body(opened_len(header.opcode));
        }
        let is_timeless = !is_late || header.opcode == op::READDIR;
        let mut unique = header.unique | brings.marks & if is_timeless { !0 } else { OWNED };
        tell_others(shared);
        self.take_changes(shared, &mut state);
        if let Some(grant) = state.delegations.end(thread.tid(), brings.grant)
            && error == 0
        {
            unique |= grant.put(&mut thread.reply, header.opcode);
        }
        if error == 0 && brings.knows.is_some_and(|knows| shared.listings.holds(shared, knows)) {
            match (header.opcode, plain_kind(shared, thread.reply.body())) {
                (op::UNLINK | op::RMDIR | op::RENAME | op::RENAME2, _) => unique |= WHOLE,
                (op::LOOKUP | op::LINK, Some(libc::S_IFREG)) => unique |= WHOLE,
                (_, Some(libc::S_IFDIR)) => thread.reply.put_u64_at(VALID_AT, NAME_SECONDS),
                _ => {}
            }
        }
        let ticket = ticket
            .filter(|ticket| state.is_right(ticket))
            .filter(|ticket| state.watches.contains_key(&ticket.folder));
        let mut error = error;
        if let Some(ticket) = ticket
            && header.opcode == op::LOOKUP
        {
            let lets_in = state.lets_in(shared, ticket.folder);
            if lets_in && error == -libc::ENOENT {
                // The host's kernel may remember that nothing has this name: an entry without a node says so.
                thread.reply.clear();
                thread.reply.bytes(&[0; ENTRY]);
                error = 0;
            }
            let is_missing = Reader(thread.reply.body()).u64() == Ok(0);
            if lets_in
                && error == 0
                && (is_missing || self.may_remember(shared, &mut state, &ticket, thread.reply.body()))
            {
                thread.reply.put_u64_at(VALID_AT, NAME_SECONDS);
            }
        }
        if ticket.is_some() && header.opcode == op::OPENDIR && error == 0 {
            // The host's kernel keeps the list of names that it reads now.
            thread.reply.put_u64_at(FLAGS_AT, u64::from(fopen::CACHE_DIR));
        }
        // A delegated file is about to change.
        let is_listed = unique & (WHOLE | OWNED) == WHOLE;
        let has_found = (ticket.is_some() || is_listed) && header.opcode == op::LOOKUP && error == 0;
        let ticket = ticket.filter(|ticket| {
            self.may_mark((shared, connection), &mut state, header, error, thread.reply.body(), ticket)
        });
        if has_found && self.append_stat(shared, &mut state, &mut thread.reply) {
            unique |= WITH_FILE;
        }
        connection.answer(
            header,
            match ticket {
                Some(ticket) => thread.reply.finish_leased(unique, error, ticket.folder),
                None => thread.reply.finish(unique, error),
            },
        );
    }

    /// Whether the host's kernel may remember the name of what was found in a folder.
    fn may_remember(&self, shared: &Shared, state: &mut State, ticket: &Ticket, body: &[u8]) -> bool {
        let word = |at: usize| Reader(body.get(at..).unwrap_or_default()).u32().unwrap_or(0);
        let Ok(node) = Reader(body).u64().and_then(|child| shared.nodes.get(child)) else { return false };
        let is_plain = matches!(word(MODE_AT) & libc::S_IFMT, libc::S_IFDIR | libc::S_IFREG | libc::S_IFLNK);
        if !is_plain || node.is_stream() || node.view != 0 {
            return false;
        }
        // By a name, the host also knows the rights that a program gives. They can change by another name.
        node.kind != libc::S_IFREG || self.follow(shared, state, &node, ticket, body)
    }

    /// Watches a file that was looked up, and says whether it is still as the answer has it.
    fn follow(&self, shared: &Shared, state: &mut State, file: &Node, ticket: &Ticket, body: &[u8]) -> bool {
        let Some(Some(events)) = self.events.get() else { return false };
        if !watch(events, state, file) || !state.is_right(&Ticket { folder: file.id, ..*ticket }) {
            return false;
        }
        // The watch may be younger than the answer.
        let mut now = Reply::empty();
        let found = file.fd().and_then(|fd| shared.devices.find(fd.as_fd()));
        found.is_ok_and(|found| {
            put_attr(&mut now, &found, Shown::Plain);
            body.get(ENTRY - ATTR..) == Some(now.body())
        })
    }

    /// Whether an answer stays right until something changes in the folder.
    fn may_mark(
        &self,
        (shared, connection): (&Shared, &Connection),
        state: &mut State,
        header: &InHeader,
        error: i32,
        body: &[u8],
        ticket: &Ticket,
    ) -> bool {
        if error != 0 {
            return matches!(
                (header.opcode, -error),
                (op::LOOKUP, libc::ENOENT) | (op::GETXATTR, libc::ENODATA) | (op::ACCESS, libc::EACCES)
            );
        }
        if ticket.is_about_pages {
            let Ok(node) = shared.nodes.get(header.nodeid) else { return false };
            let found = node.fd().and_then(|fd| shared.devices.find(fd.as_fd()));
            return found
                .is_ok_and(|found| node.seen.is_same(connection.id, &found, state.spell_of(node.id)));
        }
        if header.opcode != op::LOOKUP {
            return true;
        }
        let word = |at: usize| Reader(body.get(at..).unwrap_or_default()).u32().unwrap_or(0);
        let Ok(child) = Reader(body).u64() else { return false };
        if child == 0 {
            return true;
        }
        let Ok(node) = shared.nodes.get(child) else { return false };
        let is_known = match word(MODE_AT) & libc::S_IFMT {
            // Its own times change with what is in it. The next answer is marked, when it has been watched all the time.
            libc::S_IFDIR => state.watches.contains_key(&child),
            libc::S_IFREG => self.follow(shared, state, &node, ticket, body),
            // Another name of the link may be in a folder that is not watched.
            libc::S_IFLNK => word(LINKS_AT) == 1,
            _ => false,
        };
        if !is_known || node.is_stream() || node.view != 0 && node.kind == libc::S_IFDIR {
            return false;
        }
        state.found_in(child, ticket.folder);
        true
    }

    /// Tells hosts what has changed.
    pub fn tell(&self, shared: &Shared) {
        tell_others(shared);
        self.take_changes(shared, &mut self.lock());
    }

    /// Ends the watches of these folders and files, and all answers that rest on them.
    fn end(&self, shared: &Shared, state: &mut State, changed: HashSet<u64>) {
        let (Some(Some(events)), false) = (self.events.get(), changed.is_empty()) else { return };
        let (mut above, mut named) = (HashSet::default(), Vec::new());
        for &folder in &changed {
            state.busy.remove(&folder);
            state.readers.remove(&folder);
            state.stamps.remove(&folder);
            if let Some(Watch { descriptor: watch, .. }) = state.watches.remove(&folder)
                && let Some(numbers) = state.folders.get_mut(&watch)
            {
                numbers.retain(|number| *number != folder);
                if numbers.is_empty() {
                    state.folders.remove(&watch);
                    // The watch may have gone with its folder.
                    let _ = inotify::remove(events.as_fd(), watch);
                }
            }
            // Answers about names in the folder above have the folder's own times.
            if let Some((first, _)) = state.above.get(&folder) {
                above.insert(*first);
                named.push(folder | ITS_NAMES);
            }
            above.extend(state.also_above.remove(&folder).unwrap_or_default());
        }
        if state.last_of.len() >= MOST_FILES {
            state.all_changed();
        }
        state.last += 1;
        let last = state.last;
        state.last_of.extend(changed.union(&above).map(|folder| (*folder, last)));
        match shared.hosts_speak(WITH_SINGLE_NAMES) {
            true => notify(shared, changed.into_iter().chain(named)),
            false => notify(shared, changed.union(&above).copied()),
        }
    }

    /// Ends the answers about files that have changed without an event.
    pub fn have_changed(&self, shared: &Shared, files: &[u64]) {
        let mut state = self.lock();
        let changed: HashSet<u64> =
            files.iter().copied().filter(|file| state.watches.contains_key(file)).collect();
        changed.iter().for_each(|file| state.leave_alone(*file));
        self.end(shared, &mut state, changed);
    }

    /// Ends the answers about a file of any kind whose time of last access was set. inotify(7) reports that like a read.
    pub fn was_touched(&self, shared: &Shared, node: u64) {
        let mut state = self.lock();
        // Answers about a link rest on the watch of its folder.
        let above = state.above.get(&node).filter(|_| !state.watches.contains_key(&node));
        let ended = [node, node | ITSELF].into_iter().chain(above.map(|(folder, _)| *folder)).collect();
        self.end(shared, &mut state, ended);
    }

    /// Ends all marks.
    pub fn end_all(&self, shared: &Shared) {
        shared.listings.end_all(shared);
        self.forget_all(shared, &mut self.lock());
    }

    /// Ends all marks: something has changed, and nobody knows where.
    fn forget_all(&self, shared: &Shared, state: &mut State) {
        state.all_changed();
        state.delegations.recall_all(shared);
        notify(shared, std::iter::once(0));
    }
}

/// Tells hosts of the changes that no lease is about.
fn tell_others(shared: &Shared) {
    shared.pipe_room.tell(shared);
    shared.listings.tell(shared);
}

/// The type of the file in a `struct fuse_entry_out`, if it is in its own place.
fn plain_kind(shared: &Shared, entry: &[u8]) -> Option<u32> {
    let node = shared.nodes.get(Reader(entry).u64().ok()?).ok()?;
    (matches!(node.body, Body::File(_)) && node.view == 0).then_some(node.kind)
}

/// Whether everybody may look names up in a folder.
pub(super) fn lets_everybody_in(folder: BorrowedFd<'_>) -> bool {
    nix::sys::stat::fstat(folder).is_ok_and(|found| found.st_mode & 0o111 == 0o111)
        && !has_access_list(folder)
}

/// Whether a folder has an access control list, which may shut single users out.
pub(super) fn has_access_list(folder: BorrowedFd<'_>) -> bool {
    let path = CString::new(format!("/proc/self/fd/{}", folder.as_raw_fd())).unwrap_or_default();
    xattr::get(&path, c"system.posix_acl_access", &mut []).is_ok()
}

/// Tells all hosts that answers about these folders are out of date; 0: all answers.
fn notify(shared: &Shared, folders: impl Iterator<Item = u64>) {
    let mut notice = Reply::empty();
    folders.for_each(|folder| notice.u64(folder));
    // Most changes are a guest's own, and the notice goes with the answer.
    shared.tell_hosts_soon(notice.finish_notification(NOTIFY_CHANGED));
}
