//! Home's side: makes the hosts' requests on home's files, under the ids of their callers.
//!
//! | part | what |
//! |---|---|
//! | `work`, `call`, `ops/` | a request from its arrival to its reply, and the operations |
//! | `leases/` | the watches on which leases rest, and the versions of contents |
//! | `lost_data` | what follows when a write fails that a guest takes for done |
//! | `nodes/`, `handles`, `connections` | the tables |
//! | `job_files`, `intents`, `positions`, `mapped`, `sockets` | open files that a job takes along |
//! | `streams/` | pipes, terminals, sockets and semaphores |
//! | `places`, `moved` | folders that guests hold, and their renames |
//! | `delegations` | installed files that a host reads from its own disk |
//! | `journal/` | changes since a checkpoint, which can be taken back |
//! | `thread`, `identity` | worker threads, and the user that each acts for |
//!
//! The caller does a request itself, or gives it to a small pool ([`Work`]). A request that may wait for long has a thread of its own.
//!
//! # Order of locks
//!
//! `journal` → `leases` → `connections` → `delegations`, `pipe_room` → `nodes` → `fd_cache`. No lock is taken under any of the others, except
//! for a handle's position, under which its file is read or written. No file is opened for a guest under `leases`.

mod call;
mod connections;
mod delegations;
mod handles;
mod identity;
mod intents;
mod job_files;
mod journal;
mod leases;
mod lost_data;
mod mapped;
mod moved;
mod nodes;
mod ops;
mod places;
mod positions;
mod sockets;
mod streams;
mod thread;
mod work;

pub use self::handles::HandleKind;
pub use self::job_files::HandleHold;
pub use self::journal::Journaling;
pub use self::sockets::{StandIns, socket_root};
pub use self::work::Work;

use self::connections::{Connection, Connections};
use self::handles::Handles;
use self::identity::Identity;
use self::leases::Leases;
use self::nodes::fd_cache::FdCache;
use self::nodes::{Nodes, removed};
use self::thread::{Pool, Thread};
use crate::devices::{Devices, Found};
use crate::proto::fuse::{Answer, ROOT_ID, Request, op};
use crate::proto::{self, Purpose, ToHome, ToHost, Wire, paths};
use checkpoint::series::journal::{FileId, Journal, Undone};
use linux::proc::status::Status;
use linux::rights::Rights;
use linux::rights::assume_own;
use linux::thread_kick;
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Threads for ordinary requests.
const WORKERS: usize = 8;
/// Ordinary requests that may wait for a worker. Beyond them, the connection's reader has to wait.
const BACKLOG: usize = 256;

/// The parts that all threads share.
pub(crate) struct Shared {
    /// `/proc/self/fd`, by which an `O_PATH` descriptor is opened again.
    pub descriptors: OwnedFd,
    token: [u8; 16],
    token_name: String,
    pub devices: Devices,
    pub nodes: Nodes,
    pub handles: Handles,
    pub identity: Identity,
    pub connections: Connections,
    workers: Arc<Pool>,
    pub streams: streams::Streams,
    intents: intents::Intents,
    places: places::Places,
    moves: moved::Moves,
    leases: Leases,
    lost_data: lost_data::LostData,
    last_removal: removed::LastRemoval,
    mapped: mapped::Mapped,
    stand_ins: OnceLock<Arc<dyn StandIns>>,
    pub journal: Journaling,
    keeps_tmpfs: AtomicBool,
}

/// Home's end of one job's file system, whichever host the job is on.
pub struct HomeView {
    shared: Arc<Shared>,
}

impl HomeView {
    /// Serves the tree below `root` (an `O_PATH` directory: the process' root). `groups` are the job's supplementary groups. `token`
    /// is 16 random bytes. They name the directory of handles, so that a program that looks through its root does not trip over it.
    ///
    /// Raises this process' limit of open descriptors, since each node holds one. Must run as root, to act for others.
    pub fn new(root: OwnedFd, groups: Vec<u32>, token: [u8; 16]) -> io::Result<Arc<HomeView>> {
        HomeView::start(std::process::id() as i32, root, groups, token)
    }

    /// Like [`HomeView::new`], for the root of a process that may have mounts of its own.
    pub fn of_process(pid: i32, root: OwnedFd, token: [u8; 16]) -> io::Result<Arc<HomeView>> {
        let has_mounts = linux::namespaces::Namespaces::of(pid).has_own("mnt");
        HomeView::start(if has_mounts { pid } else { std::process::id() as i32 }, root, Vec::new(), token)
    }

    /// Calls `act` with the root of the tree that is served.
    pub fn with_root<T>(&self, act: impl FnOnce(BorrowedFd<'_>) -> io::Result<T>) -> io::Result<T> {
        act(self.shared.nodes.get(ROOT_ID)?.fd()?.as_fd())
    }

    /// `among`: a process that has the mounts below `root`.
    fn start(among: i32, root: OwnedFd, groups: Vec<u32>, token: [u8; 16]) -> io::Result<Arc<HomeView>> {
        thread_kick::prepare()?;
        let fd_cache = FdCache::new(crate::allow_descriptors()?);
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let devices = Devices::default();
        let found = devices.find(root.as_fd())?;
        let shared = Arc::new(Shared {
            descriptors: nix::fcntl::open("/proc/self/fd", flags, Mode::empty())?,
            token,
            token_name: paths::token_name(&token),
            nodes: Nodes::new(root, &found, fd_cache),
            devices,
            handles: Handles::default(),
            identity: Identity::new(groups),
            connections: Connections::default(),
            workers: Pool::new("home-fs", WORKERS, BACKLOG),
            streams: streams::Streams::new()?,
            intents: Default::default(),
            places: Default::default(),
            moves: moved::Moves::new()?,
            leases: Leases::new(among),
            lost_data: Default::default(),
            last_removal: Default::default(),
            mapped: Default::default(),
            stand_ins: OnceLock::new(),
            journal: Default::default(),
            keeps_tmpfs: AtomicBool::new(false),
        });
        let (view, watched) = (Arc::new(HomeView { shared: Arc::clone(&shared) }), Arc::downgrade(&shared));
        let events = shared.leases.events(among);
        linux::threads::spawn("home-leases", move || attend(&watched, &events))?;
        linux::threads::spawn("home-poll", move || streams::run_poller(&shared))?;
        Ok(view)
    }

    /// Sets whether guests have to come home to write files in a tmpfs ([`proto::Outcome::InMemory`]).
    pub fn keep_tmpfs_at_home(&self, keeps: bool) {
        self.shared.keeps_tmpfs.store(keeps, Ordering::Relaxed);
    }

    /// Sets the deputy's process id. Requests are then made with the deputy's rights, and its place in its session decides about
    /// reading from a terminal. Call this again when the process has been home, where its ids may have changed.
    pub fn set_deputy(&self, pid: i32) -> io::Result<()> {
        let creds = Status::read(pid)?.credentials(0).ok_or(io::ErrorKind::InvalidData)?;
        self.shared.identity.set_deputy(pid, linux::namespaces::UserMaps::of(pid)?);
        self.set_rights([Rights::of(&creds)]);
        Ok(())
    }

    /// Sets the process ids of the deputies of a subtree. A terminal may be used if one of them is in its foreground.
    pub fn set_family(&self, pids: Vec<i32>) {
        // Another process may get the PID of one that has ended.
        let before = self.shared.identity.inner_family();
        self.shared.identity.set_family(pids);
        let now = self.shared.identity.inner_family();
        before.into_iter().filter(|pid| !now.contains(pid)).for_each(|pid| drop(self.take_directory(pid)));
    }

    /// Sets the rights of all processes of the subtree. A request names only a user and a group, so these must tell them apart.
    pub fn set_rights(&self, all: impl IntoIterator<Item = Rights>) {
        if self.shared.identity.set_rights(all) {
            // Hosts keep facts that were found with other rights.
            self.shared.leases.recall_all(&self.shared);
        }
    }

    /// Ends the arrival of guests at a host. They are about to run.
    pub fn let_guests_run(&self, connection: u64) {
        // An open with `O_PATH` makes no request at its goal. The guest's next open of that folder would get the same handle.
        self.shared.places.stop_leading(connection);
        if let Some(connection) = self.shared.connections.get(connection) {
            leases::versions::tell_changed_files(&self.shared, &connection);
        }
    }

    /// The journal of what guests change.
    pub fn journal(&self) -> &Journaling {
        &self.shared.journal
    }

    /// Takes changes back. `wanted`: files that are to be in [`Undone::made_again`] if they were removed.
    pub fn undo(&self, journal: Journal, wanted: HashSet<FileId>) -> io::Result<Undone> {
        let work = || {
            let mut thread = Thread::new()?;
            thread.umask(0);
            journal.undo(wanted, &mut |person| match person {
                Some((uid, gid)) => self.shared.identity.assume(uid, gid).expect("they have served before"),
                None => assume_own(),
            })
        };
        // The thread changes its ids.
        linux::threads::aside("undo", work)?
    }

    /// Adds a host, whose frames come by [`HomeView::deliver`] with the number returned.
    pub fn connect(&self, wire: Arc<dyn Wire>) -> u64 {
        self.shared.connections.add(wire)
    }

    /// Takes a frame from a host like [`HomeView::take`], and gives the work to another thread.
    pub fn deliver(&self, connection: u64, frame: &[u8]) {
        self.take(connection, frame).into_iter().for_each(Work::hand_on);
    }

    /// Takes a host's next frame. Returns the work that is left, for which no later frame has to wait. A frame is dropped if it is
    /// no message, or if its host is not connected.
    pub fn take(&self, connection: u64, frame: &[u8]) -> Option<Work> {
        let (shared, connection) = (&self.shared, self.shared.connections.get(connection)?);
        let decoded = proto::decode(frame)
            .inspect_err(|error| tracing::warn!(%error, "a host's frame is not understood"));
        match decoded.ok()? {
            (ToHome::Request(hints), payload) => {
                let request = Request::parse(payload)?;
                // The guest has the reply to a write-behind already. The last close of a stream takes less time than a worker's start.
                let is_due = hints.purpose == Purpose::WriteBehind
                    || request.header.opcode == op::RELEASE && streams::closes_at_once(shared, request);
                let work = Work::new(shared, connection, request, hints);
                if !is_due {
                    return Some(work);
                }
                work.do_here();
            }
            (ToHome::Interrupt(unique), _) => shared.streams.interrupt(connection.id, unique),
            (ToHome::Forget(nodes), _) => {
                nodes.into_iter().for_each(|(node, count)| shared.forget(connection.id, node, count))
            }
            (ToHome::Close(handles), _) => {
                handles.into_iter().for_each(|handle| shared.close(&connection, handle))
            }
            // A handle that has ended meanwhile answers with EBADF.
            (ToHome::Opened(handles), _) => {
                handles.into_iter().for_each(|handle| _ = shared.handles.open(connection.id, handle))
            }
            (ToHome::Entered(node), _) => shared.moves.enter(shared, node),
            (ToHome::WorksIn { thread, node }, _) => {
                let open = |node| shared.reopen(shared.nodes.get(node).ok()?.fd().ok()?, OFlag::O_PATH).ok();
                shared.places.set_directory(thread, node.and_then(open));
            }
            (ToHome::Looked, _) => shared.moves.looked(),
            (ToHome::DeclineDelegation(node), _) => {
                for (node, delegation) in connection.delegations.take(node) {
                    shared.close(&connection, delegation.handle);
                    shared.forget(connection.id, node, 1);
                }
            }
        }
        None
    }

    /// Removes a host that is gone. Its requests get no reply, its waits end, and so do the handles that only it had open, unless they
    /// are held.
    pub fn disconnect(&self, connection: u64) {
        let shared = &self.shared;
        let Some(removed) = shared.connections.remove(connection) else { return };
        removed.delegations.take(None);
        shared.streams.cancel_waits(|of| of == connection);
        shared.intents.forget_connection(connection);
        shared.places.stop_leading(connection);
        shared.nodes.forget_connection(connection).into_iter().for_each(|node| shared.leases.forget(node));
        shared.handles.release_connection(connection);
    }

    /// Removes a host whose guests may still run, and ends all handles. Waits for up to a second for its requests under way.
    pub fn shut_out(&self, connection: u64) {
        let known = self.shared.connections.get(connection);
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

    /// Recalls the leases of all that has changed. To be called before a host is told anything by which a guest could learn of a change.
    pub fn tell_changes(&self) {
        self.shared.leases.tell(&self.shared);
    }

    /// Has the host ask for everything, as long as its guests get messages that do not come on the link. [`HomeView::tell_changes`] must follow.
    pub fn withhold_leases(&self, are_withheld: bool) {
        self.shared.leases.withhold(are_withheld);
    }

    /// Lets go of the files that a host only remembers, as far as they can be found again. One that is removed then frees its room.
    pub fn close_nodes(&self) {
        self.shared.nodes.close_all();
    }

    /// Keeps about `limit` descriptors of nodes open, instead of half of those that the process may have.
    pub fn set_descriptor_limit(&self, limit: usize) {
        self.shared.nodes.fd_cache.set_limit(limit);
    }

    /// Whether statfs(2) tells process `pid` the same of all folders on this folder's device.
    pub fn is_uniform(&self, folder: BorrowedFd<'_>, pid: i32) -> bool {
        self.shared.devices.is_uniform(folder, pid)
    }

    /// Whether a call for this file may wait for a server.
    pub fn has_server(&self, file: BorrowedFd<'_>) -> bool {
        self.shared.devices.has_server(file)
    }

    /// Number of nodes' descriptors that are open.
    pub fn descriptors(&self) -> usize {
        self.shared.nodes.fd_cache.open()
    }

    /// Numbers of nodes and of handles that are held.
    pub fn counts(&self) -> (usize, usize) {
        (self.shared.nodes.len(), self.shared.handles.len())
    }
}

impl Drop for HomeView {
    fn drop(&mut self) {
        for connection in self.shared.connections.all() {
            self.shared.connections.remove(connection.id);
        }
        self.release_all();
        self.shared.workers.close();
        self.shared.streams.close();
        self.shared.moves.stop();
    }
}

/// Recalls leases when no message is there to do it, and does what is due once a second. Ends with the view.
fn attend(shared: &std::sync::Weak<Shared>, events: &leases::Events) {
    const TURN: Duration = Duration::from_secs(1);
    let (mut turns, mut last) = (0, Instant::now());
    loop {
        events.wait(TURN);
        let Some(shared) = shared.upgrade() else { return };
        shared.leases.tell(&shared);
        if last.elapsed() >= TURN {
            (turns, last) = (turns + 1, Instant::now());
            for connection in shared.connections.all() {
                if let Some(node) = connection.delegations.wanted() {
                    connection.send(&ToHost::DelegationWanted(node));
                }
            }
            removed::free(&shared, turns);
            shared.leases.find_silent_changes(&shared, turns);
        }
    }
}

impl Shared {
    /// Opens the file behind `fd` (often `O_PATH`) anew, with `flags`.
    pub fn reopen(&self, fd: impl AsFd, flags: OFlag) -> Answer<OwnedFd> {
        let flags = flags | OFlag::O_CLOEXEC | OFlag::O_NOCTTY;
        nix::fcntl::openat(self.descriptors.as_fd(), number(fd).as_str(), flags, Mode::empty())
    }

    fn find_root(&self) -> Answer<Found> {
        self.devices.find(self.nodes.get(ROOT_ID)?.fd()?.as_fd())
    }

    /// The path that an open file has at home.
    fn path_of(&self, fd: impl AsFd) -> Answer<PathBuf> {
        nix::fcntl::readlinkat(&self.descriptors, number(fd).as_str()).map(PathBuf::from)
    }

    /// The path, in the guest's file system, of a name in the directory of handles.
    fn in_token_dir(&self, name: &str) -> PathBuf {
        paths::in_token_dir(&self.token, name)
    }

    /// Ends one open of a file or folder.
    pub fn close(&self, connection: &Connection, handle: u64) {
        self.moves.close(handle);
        self.handles.release(connection.id, handle);
    }

    /// Forgets so many look-ups of a node.
    fn forget(&self, connection: u64, node: u64, count: u64) {
        if self.nodes.forget(connection, node, count) {
            self.leases.forget(node);
        }
    }
}

/// A descriptor's name in `/proc/self/fd`. It holds the descriptor: another thread may close that of a node which nobody holds
/// ([`nodes::fd_cache`]), and its number then leads to any other file.
struct Number<F> {
    name: String,
    _held: F,
}

impl<F> Number<F> {
    fn as_str(&self) -> &str {
        &self.name
    }

    /// The whole path, for a call that takes no descriptor.
    fn path(&self) -> std::ffi::CString {
        std::ffi::CString::new(format!("/proc/self/fd/{}", self.name)).expect("a number has no NUL")
    }
}

fn number<F: AsFd>(fd: F) -> Number<F> {
    Number { name: fd.as_fd().as_raw_fd().to_string(), _held: fd }
}
