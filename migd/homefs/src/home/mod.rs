//! Home's side: takes FUSE requests apart and does them on home's files.
//!
//! | file | what |
//! |---|---|
//! | `exec` | dispatches requests by their opcode, and sends the answers |
//! | `names` | lookup, create, link, rename, unlink … |
//! | `attributes` | getattr, setattr, statx, statfs, access, extended attributes |
//! | `files`, `directories`, `streams` | open files of the three kinds |
//! | `job_files` | open files that the shepherd hands over and takes back |
//! | `new_files`, `spares` | files that are made as they are opened, or before |
//! | `early_changes`, `late_failures` | changes that a host answers before they are made |
//! | `early_opens` | files and folders that a guest takes for open already |
//! | `mapped`, `sockets` | files that guests write through memory, and files of their sockets |
//! | `semaphores` | POSIX semaphores that guests share with others |
//! | `paths`, `places`, `moved` | paths of files and directories that guests hold, and their renames |
//! | `nodes`, `fd_cache`, `handles`, `devices` | the tables |
//! | `removed` | files without a name that a host only remembers |
//! | `unchanged` | whether a host's cached pages of a file are still valid |
//! | `leases` | answers that a host may use again |
//! | `delegations` | files that only the guests change |
//! | `loans` | installed files that a host reads from its own disk |
//! | `foresight`, `tree_walk`, `large_folders`, `trails` | answers that a host gets before it asks |
//! | `glimpses` | such answers from file systems that cannot be watched |
//! | `listings` | folders of which a host knows all names |
//! | `pipe_room` | writes to pipes that a host answers before they are made |
//! | `previews` | reads of pipes that a host answers before they are made |
//! | `ends` | ends of streams, which wait for signals |
//! | `journal` | changes since a checkpoint, which can be taken back |
//! | `thread`, `identity` | worker threads, and the user that each acts for |
//! | `poller`, `terminal` | readiness and job control of streams |
//!
//! Threads: the caller does a request itself, or gives it to a small pool ([`Work`]). A request that may wait for long (for a pipe, a terminal, the
//! other end of a FIFO) has a thread of its own while it waits. One thread watches streams for readiness, and another
//! one follows the renames of directories that guests hold.

mod attributes;
mod changed;
mod delegations;
mod devices;
mod directories;
mod early_changes;
mod early_opens;
mod ends;
mod exec;
mod fd_cache;
mod files;
mod foresight;
mod glimpses;
mod handles;
mod identity;
mod job_files;
mod journal;
mod kernel_files;
mod large_folders;
mod late_failures;
mod leases;
mod listings;
mod loans;
mod mapped;
mod moved;
mod names;
mod new_files;
mod nodes;
mod opens_ahead;
mod paths;
mod pipe_room;
mod places;
mod poller;
mod positions;
mod previews;
mod removed;
mod removers;
mod semaphores;
mod sockets;
mod spares;
mod streams;
mod terminal;
mod thread;
mod trails;
mod tree_walk;
mod unchanged;
mod watch_limit;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use linux::proc::status::Status;
use linux::rights::Rights;
use linux::thread_kick;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

pub(crate) use self::changed::pages_notice;
use self::devices::Devices;
pub use self::exec::Work;
use self::fd_cache::Keeper;
pub use self::handles::HandleKind;
use self::handles::{Handles, Kind};
use self::identity::Identity;
pub use self::job_files::HandleHold;
use self::moved::Moves;
use self::nodes::Nodes;
pub use self::paths::{directory_path, handle_at, inode_path, named_path, removed_path, token_path};
use self::poller::Poller;
pub use self::sockets::{StandIns, socket_root};
use self::thread::{Pool, Thread, Wait};
pub use self::trails::keep_trails_in;
pub(crate) use self::unchanged::shows_changes;
use super::Wire;
use super::abi::{Answer, InHeader, Reader, fopen, op};

/// Threads for ordinary requests.
const WORKERS: usize = 8;
/// Ordinary requests that may wait for a worker. Beyond them, the connection's reader has to wait.
const BACKLOG: usize = 256;
/// Threads for requests that wait long.
const WAITERS: usize = 4096;

/// Bit of a handle's number: the other bits are the number of a node, which a guest has opened with `O_PATH`. Home is
/// not told of such an open, so it has no handle for it.
pub const OF_NODE: u64 = 1 << 63;

/// Most threads whose working directories are remembered.
const MAX_DIRECTORIES: usize = 1 << 16;

/// A host's connection.
struct Connection {
    id: u64,
    wire: Arc<dyn Wire>,
    alive: AtomicBool,
    loans: loans::Loans,
    numbers: early_opens::Numbers,
    spares: spares::Spares,
    trails: trails::Trails,
    /// Each [`Work`] of this host has a share in this.
    works: Arc<()>,
}

impl Connection {
    fn send(&self, frame: &[u8]) {
        self.send_by(|wire| wire.send(frame));
    }

    /// Sends the answer to a request.
    fn answer(&self, header: &InHeader, frame: &[u8]) {
        self.send_by(|wire| if header.is_ahead() { wire.send_soon(frame) } else { wire.send(frame) });
    }

    fn send_by(&self, send: impl FnOnce(&dyn Wire) -> io::Result<()>) {
        if self.alive.load(Ordering::SeqCst)
            && let Err(error) = send(&*self.wire)
        {
            tracing::debug!(%error, "an answer to a host was lost");
        }
    }
}

/// State that all threads share.
struct Shared {
    /// `/proc/self/fd`, by which an `O_PATH` descriptor is opened again.
    descriptors: OwnedFd,
    token: [u8; 16],
    token_name: String,
    devices: Devices,
    nodes: Nodes,
    handles: Handles,
    /// Number of descriptors that this process may have.
    descriptors_allowed: usize,
    identity: Identity,
    connections: RwLock<HashMap<u64, Arc<Connection>>>,
    next_connection: AtomicU64,
    workers: Arc<Pool>,
    waiters: Arc<Pool>,
    poller: Arc<Poller>,
    /// Requests on streams that have not been answered, by connection and number.
    waits: Mutex<HashMap<(u64, u64), Arc<Wait>>>,
    /// Handles that threads of hosts have looked up and are about to open, by connection and thread.
    intents: Mutex<HashMap<(u64, u32), Intent>>,
    /// Handles that threads mean when they open a file by its own name next ([`named_path`]), by connection and thread.
    named: Mutex<HashMap<(u64, u32), u64>>,
    intents_count: AtomicUsize,
    /// Threads that are led to a directory ([`places`]), by connection and number.
    walks: Mutex<HashMap<(u64, u32), places::Walk>>,
    walks_count: AtomicUsize,
    /// Working directories of threads of guests, as hosts have told them ([`op::DIRECTORY`]); `None`: the directory has
    /// to be found by its name. A thread without an entry works where its process on this node does.
    directories: Mutex<HashMap<i32, Option<OwnedFd>>>,
    /// Working directories that threads on this node had when hosts last asked for them: mount, device and inode.
    shown: Mutex<HashMap<i32, (u64, u64, u64)>>,
    moves: Moves,
    leases: leases::Leases,
    late_failures: late_failures::LateFailures,
    listings: listings::Listings,
    tree_walk: Mutex<tree_walk::TreeWalk>,
    large_folders: Mutex<large_folders::LargeFolders>,
    pipe_room: pipe_room::PipeRoom,
    signals: ends::Signals,
    /// The time at which a guest has last removed or replaced a file.
    last_removal: Mutex<Option<std::time::Instant>>,
    /// Number of words to hosts by which guests could learn of a change.
    said: AtomicU64,
    /// Held from a look at the open files until hosts are told of it ([`changed`]).
    looking: Mutex<()>,
    mapped: Mutex<mapped::Mapped>,
    stand_ins: OnceLock<Arc<dyn StandIns>>,
    journal: journal::Keeper,
}

/// A handle that a thread has looked up and is about to open.
#[derive(Clone, Copy)]
struct Intent {
    node: u64,
    handle: u64,
    /// The file is opened to be mapped.
    maps: bool,
}

/// Home's end of one guest's file system, whichever host it is on.
pub struct HomeView {
    shared: Arc<Shared>,
}

impl HomeView {
    /// Serves the tree below `root` (an `O_PATH` directory: the process' root). `groups` are the
    /// job's supplementary groups. `token` is 16 random bytes; they name the directory of handles, so
    /// that a program that looks through its root does not trip over it.
    ///
    /// Raises this process' limit of open descriptors, since each node holds one. Must run as root, to act for others.
    pub fn new(root: OwnedFd, groups: Vec<u32>, token: [u8; 16]) -> io::Result<Arc<HomeView>> {
        thread_kick::prepare()?;
        let descriptors_allowed = super::allow_descriptors()?;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let descriptors = nix::fcntl::open("/proc/self/fd", flags, Mode::empty())?;
        let devices = Devices::default();
        let found = devices.find(root.as_fd())?;
        let poller = Poller::new()?;
        let shared = Arc::new(Shared {
            descriptors,
            token,
            token_name: paths::token_name(&token),
            nodes: Nodes::new(root, &found, Keeper::new(descriptors_allowed)),
            devices,
            handles: Handles::default(),
            descriptors_allowed: descriptors_allowed as usize,
            identity: Identity::new(groups),
            connections: RwLock::default(),
            next_connection: AtomicU64::new(1),
            workers: Pool::new("home-fs", WORKERS, BACKLOG),
            waiters: Pool::new("home-stream", WAITERS, 0),
            poller: Arc::clone(&poller),
            waits: Mutex::default(),
            intents: Mutex::default(),
            named: Mutex::default(),
            intents_count: AtomicUsize::new(0),
            walks: Mutex::default(),
            walks_count: AtomicUsize::new(0),
            directories: Mutex::default(),
            shown: Mutex::default(),
            moves: Moves::new()?,
            leases: leases::Leases::default(),
            late_failures: Default::default(),
            listings: listings::Listings::default(),
            pipe_room: pipe_room::PipeRoom::default(),
            signals: Default::default(),
            last_removal: Mutex::default(),
            tree_walk: Mutex::default(),
            large_folders: Mutex::default(),
            said: AtomicU64::new(0),
            looking: Mutex::default(),
            mapped: Mutex::default(),
            stand_ins: OnceLock::new(),
            journal: journal::Keeper::default(),
        });
        let view = Arc::new(HomeView { shared: Arc::clone(&shared) });
        linux::threads::spawn("home-poll", move || poller.run(|handle| streams::notify(&shared, handle)))?;
        Ok(view)
    }

    /// Sets the deputy's process id. Requests are then made with the deputy's rights, and its
    /// place in its session decides about reading from a terminal. Call this again when the process has been home,
    /// where its ids may have changed.
    pub fn set_deputy(&self, pid: i32) -> io::Result<()> {
        let creds = Status::read(pid)?.credentials(0).ok_or(io::ErrorKind::InvalidData)?;
        self.shared.identity.set_deputy(pid);
        self.set_rights([Rights::of(&creds)]);
        Ok(())
    }

    /// Sets the process ids of the deputies of a subtree. A terminal may be used if one of them is in its foreground.
    pub fn set_family(&self, pids: Vec<i32>) {
        // Another process may get the PID of one that has ended.
        let ended = self.shared.identity.family().into_iter().filter(|pid| !pids.contains(pid));
        ended.for_each(|pid| drop(self.take_directory(pid)));
        self.shared.identity.set_family(pids);
    }

    /// Sets the rights of all processes of the subtree. A request names only a user and a group, so these must tell them apart.
    pub fn set_rights(&self, all: impl IntoIterator<Item = Rights>) {
        if self.shared.identity.set_rights(all) {
            // Hosts remember answers that were given for other rights.
            self.shared.leases.end_all(&self.shared);
        }
    }

    /// Ends the arrival of guests at a host. They are about to run.
    pub fn let_guests_run(&self, connection: u64) {
        // An open with `O_PATH` makes no request at its goal. The guest's next open of that folder would get the same handle.
        places::end_all(&self.shared, connection);
        self.tell_changed_files(connection);
    }

    /// Adds a host, whose frames come by [`HomeView::deliver`] with the number returned.
    pub fn connect(&self, wire: Arc<dyn Wire>) -> u64 {
        let id = self.shared.next_connection.fetch_add(1, Ordering::SeqCst);
        let connection = Arc::new(Connection {
            id,
            wire,
            alive: AtomicBool::new(true),
            loans: loans::Loans::new(),
            numbers: Default::default(),
            spares: Default::default(),
            trails: Default::default(),
            works: Arc::default(),
        });
        self.shared.connections.write().unwrap_or_else(PoisonError::into_inner).insert(id, connection);
        id
    }

    /// Takes a frame from a host like [`HomeView::take`], and gives the work to another thread.
    pub fn deliver(&self, connection: u64, frame: &[u8]) {
        self.take(connection, frame).into_iter().for_each(Work::hand_on);
    }

    /// Takes a frame from a host: one FUSE request. Frames must be given in their order. Returns the work that is left,
    /// for which no later frame has to wait. A frame is dropped if it is no request, or if its host is not connected.
    pub fn take(&self, connection: u64, frame: &[u8]) -> Option<Work> {
        let Some((header, body)) = InHeader::parse(frame) else {
            tracing::warn!(len = frame.len(), "a host sent a frame that is no FUSE request");
            return None;
        };
        let connection = self.shared.connection(connection)?;
        let work = |connection| Work::new(&self.shared, connection, header, frame);
        match header.opcode {
            op::FORGET | op::BATCH_FORGET => {
                // A forget without a count forgets nothing.
                let _ = names::forget(&self.shared, &connection, &header, body);
            }
            op::INTERRUPT => streams::interrupt(&self.shared, &connection, body),
            op::DIRECTORY => self.shared.learn_directory(&header),
            op::DECLINED => loans::declined(&self.shared, &connection, header.nodeid),
            op::ENTERED => {
                if self.shared.nodes.get(header.nodeid).is_ok_and(|node| node.kind == libc::S_IFDIR) {
                    self.shared.moves.enter(&self.shared, header.nodeid);
                }
            }
            op::PICKED => _ = trails::picked(&self.shared, &connection, header.nodeid, body),
            op::TAKEN => _ = previews::taken(&self.shared, header.nodeid, body),
            op::LOOKED => self.shared.moves.looked(),
            op::OPENED_HANDLES => self.shared.count_opens(&connection, body),
            // The guest has its answer already, so everything that comes later has to wait for the change.
            _ if header.is_ahead() => work(connection).do_here(),
            // This takes less time than to wake a worker.
            op::RELEASE | op::RELEASEDIR if self.shared.closes_at_once(body) => work(connection).do_here(),
            // On NFS or FUSE, a removal only hides a file that is still open. The FLUSH before has written the bytes.
            op::RELEASE
                if self.shared.nodes.get(header.nodeid).is_ok_and(|node| {
                    node.kind == libc::S_IFREG
                        && node.device.is_some_and(|device| device.cached && !device.local)
                }) =>
            {
                work(connection).do_here()
            }
            op::CLOSE_ALL => {
                let handles = body.as_chunks().0.iter().map(|handle| u64::from_le_bytes(*handle));
                handles.for_each(|handle| self.shared.close(&connection, handle));
            }
            op::FORESEE | op::WITH_NEIGHBOURS | crate::glimpse::GLIMPSE => {
                return Work::wished(&self.shared, connection, header, frame).ok();
            }
            _ => return Some(work(connection)),
        }
        None
    }

    /// Removes a host that is gone: its requests get no answer, its waits end, and so do handles that only this host
    /// had open (unless they are held).
    pub fn disconnect(&self, connection: u64) {
        let removed = {
            let mut all = self.shared.connections.write().unwrap_or_else(PoisonError::into_inner);
            all.remove(&connection)
        };
        let Some(removed) = removed else { return };
        removed.alive.store(false, Ordering::SeqCst);
        removed.loans.end();
        self.shared.listings.end_of(&self.shared, connection);
        self.shared.cancel_waits(|c| c == connection);
        let mut named = self.shared.named.lock().unwrap_or_else(PoisonError::into_inner);
        named.retain(|(c, _), _| *c != connection);
        drop(named);
        let mut intents = self.shared.intents.lock().unwrap_or_else(PoisonError::into_inner);
        intents.retain(|(c, _), _| *c != connection);
        self.shared.intents_count.store(intents.len(), Ordering::SeqCst);
        drop(intents);
        places::end_all(&self.shared, connection);
        self.shared.nodes.forget_connection(connection);
        self.shared.handles.release_connection(connection);
    }

    /// Removes a host whose guests may still run, and ends all handles. Waits for up to a second for its requests under way.
    pub fn shut_out(&self, connection: u64) {
        let known = self.shared.connection(connection);
        self.disconnect(connection);
        self.release_all();
        let deadline = Instant::now() + Duration::from_secs(1);
        while known.as_ref().is_some_and(|known| Arc::strong_count(&known.works) > 1)
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Sets the sockets that stand in for those of the guests. Only the first call counts.
    pub fn set_stand_ins(&self, stand_ins: Arc<dyn StandIns>) {
        let _ = self.shared.stand_ins.set(stand_ins);
    }

    /// Tells hosts what has changed in folders of which they remember something. To be called before a host is told
    /// anything by which a guest could learn of a change.
    pub fn tell_changes(&self) {
        self.shared.said.fetch_add(1, Ordering::SeqCst);
        self.shared.leases.tell(&self.shared);
    }

    /// Lets go of the files that a host only remembers, as far as they can be found again. One that is removed then frees its room.
    pub fn close_nodes(&self) {
        self.shared.nodes.close_all();
    }

    /// Keeps about `limit` descriptors of nodes open, instead of half of those that the process may have.
    pub fn set_descriptor_limit(&self, limit: usize) {
        self.shared.nodes.keeper.set_limit(limit);
    }

    /// Number of nodes' descriptors that are open.
    pub fn descriptors(&self) -> usize {
        self.shared.nodes.keeper.open()
    }

    /// Numbers of nodes and of handles that are held, for tests and for questions about memory use.
    pub fn counts(&self) -> (usize, usize) {
        (self.shared.nodes.len(), self.shared.handles.len())
    }
}

impl Drop for HomeView {
    fn drop(&mut self) {
        self.shared.connections.write().unwrap_or_else(PoisonError::into_inner).clear();
        self.release_all();
        self.shared.workers.close();
        self.shared.waiters.close();
        self.shared.poller.close();
        self.shared.moves.stop();
    }
}

impl Shared {
    fn connection(&self, id: u64) -> Option<Arc<Connection>> {
        self.connections.read().unwrap_or_else(PoisonError::into_inner).get(&id).map(Arc::clone)
    }

    /// Whether all hosts speak this version of the protocol, or a later one.
    fn hosts_speak(&self, version: u32) -> bool {
        let connections = self.connections.read().unwrap_or_else(PoisonError::into_inner);
        connections.values().all(|connection| connection.wire.version() >= version)
    }

    /// Sends a notice to all hosts, and returns their number.
    fn tell_hosts(&self, frame: &[u8]) -> usize {
        let connections = self.connections.read().unwrap_or_else(PoisonError::into_inner);
        connections.values().for_each(|connection| connection.send(frame));
        connections.len()
    }

    /// Sends a notice to all hosts, with their next answers.
    fn tell_hosts_soon(&self, frame: &[u8]) {
        let connections = self.connections.read().unwrap_or_else(PoisonError::into_inner);
        connections.values().for_each(|connection| connection.send_by(|wire| wire.send_soon(frame)));
    }

    /// The path of a link in the guest's file system.
    fn link_path(&self, goal: places::Goal) -> Vec<u8> {
        format!("/{}/{}", self.token_name, goal.name(0)).into_bytes()
    }

    /// Counts the handles that a host has opened with answers that it had ahead ([`op::OPEN_HANDLES`]). This happens
    /// where frames come in order, since the last close follows.
    fn count_opens(&self, connection: &Connection, body: &[u8]) {
        let mut reader = Reader(body);
        while let Ok(handle) = reader.u64() {
            // A handle that has ended meanwhile answers with EBADF from here on.
            let _ = self.handles.open(connection.id, handle);
        }
    }

    /// Whether the close of the handle with which this request begins has nothing to write.
    fn closes_at_once(&self, body: &[u8]) -> bool {
        let handle = Reader(body).u64().and_then(|handle| self.handles.get(handle));
        handle.is_ok_and(|handle| match &handle.kind {
            Kind::Regular(_) => handle.open_flags & fopen::NOFLUSH != 0,
            Kind::Directory(_) | Kind::Semaphore(_) => true,
            Kind::Stream(stream) => stream.pipe.is_some(),
        })
    }

    /// Records what a host tells of a thread's working directory: its node, or 0 if the directory is not home's.
    fn learn_directory(&self, header: &InHeader) {
        let directory = self.nodes.get(header.nodeid).and_then(|node| self.reopen(node.fd()?, OFlag::O_PATH));
        let thread = header.pid as i32;
        let mut directories = self.directories.lock().unwrap_or_else(PoisonError::into_inner);
        if directories.len() < MAX_DIRECTORIES || directories.contains_key(&thread) {
            directories.insert(thread, directory.ok());
        }
    }

    fn cancel_waits(&self, of: impl Fn(u64) -> bool) {
        let waits: Vec<Arc<Wait>> = {
            let all = self.waits.lock().unwrap_or_else(PoisonError::into_inner);
            all.iter().filter(|((c, _), _)| of(*c)).map(|(_, w)| Arc::clone(w)).collect()
        };
        for wait in waits {
            self.cancel(wait);
        }
    }

    fn cancel(&self, wait: Arc<Wait>) {
        if wait.cancel() {
            self.poller.keep_kicking(wait);
        }
    }

    /// Opens the file behind `fd` (often `O_PATH`) anew, with `flags`.
    fn reopen(&self, fd: impl AsFd, flags: OFlag) -> Answer<OwnedFd> {
        let flags = flags | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
        nix::fcntl::openat(self.descriptors.as_fd(), number(fd).as_str(), flags, Mode::empty())
    }
}

/// A descriptor's name in `/proc/self/fd`. It holds the descriptor: another thread may close that of a node which nobody holds
/// ([`fd_cache`]), and its number then leads to any other file.
struct Number<F> {
    name: String,
    _held: F,
}

impl<F> Number<F> {
    fn as_str(&self) -> &str {
        &self.name
    }
}

fn number<F: AsFd>(fd: F) -> Number<F> {
    use std::os::fd::AsRawFd;
    Number { name: fd.as_fd().as_raw_fd().to_string(), _held: fd }
}

/// A request that is being done.
struct Call<'a> {
    shared: &'a Arc<Shared>,
    connection: &'a Arc<Connection>,
    thread: &'a mut Thread,
    header: InHeader,
    wait: Option<Arc<Wait>>,
    /// The request has opened a file of its own, whose pages the host may keep.
    is_opened: bool,
    brings: Brings,
}

/// Additions to an answer that were not asked for.
#[derive(Debug, Clone, Copy, Default)]
struct Brings {
    /// Bits in the answer's number ([`WITH_FILE`](super::abi::WITH_FILE)); 0: nothing.
    marks: u64,
    /// [`Shared::said`] before the look at the file.
    said: u64,
    /// The host knew all names in the folder before the request was done.
    knows: Option<listings::Knows>,
    grant: Option<delegations::Grant>,
}

impl Call<'_> {
    /// Acts for the caller from here on.
    fn assume(&self) -> Answer<()> {
        self.shared.identity.assume(self.header.uid, self.header.gid)
    }
}

/// Result of an operation that did not fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Done {
    /// The reply is complete.
    Reply,
    /// The host already has the bytes that the reply would carry.
    Same,
    /// Another thread goes on with the request and will answer it.
    Later,
    /// The host wants no answer.
    Unanswered,
}
