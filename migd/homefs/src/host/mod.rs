//! The host node's side: `/dev/fuse`, its reader threads, and the answers from home.
//!
//! A request is kept in a table from the moment it is read until its answer is written. The table
//! is what makes three things possible: an answer nobody asked for is dropped, a signal can be
//! matched with the waiting request ([`HostHooks::interrupted`]), and [`HostView::stop`] can answer
//! everything that is still open. It is bounded by the kernel: a thread of the guest has one request
//! in flight, and background requests have their limit ([`init`]).

mod ahead;
mod answers;
mod attention;
mod board;
mod changers;
mod changing;
mod chores;
mod closed;
mod closes;
mod delegated;
mod disk_cache;
mod early_changes;
mod early_opens;
mod ends;
mod filled_folders;
mod foresight;
mod forked_buffers;
mod free_reads;
mod fresh;
mod gates;
mod giving_back;
mod glimpses;
mod guesses;
mod init;
mod killed;
mod libraries;
mod listed_rights;
mod listings;
mod lists;
mod local_copies;
mod logs;
mod makers;
mod mapped;
mod moved_folders;
mod names;
mod new_files;
mod old_names;
mod openings;
mod owned;
mod page_writes;
mod passthrough;
mod picks;
mod places;
mod polls;
mod previews;
mod readers;
mod readiness;
mod remembered;
mod removals;
mod replies;
mod requests;
mod retreat;
mod searches;
mod seat;
mod semaphores;
mod spares;
mod stale_pages;
mod stat;
mod terminals;
mod trays;
mod tree_walk;
mod walks;
mod writes;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};
use linux::path_call::PathCall;
use linux::{apart, thread_kick};
use nix::fcntl::OFlag;
use nix::mount::MsFlags;
use nix::sys::stat::Mode;

use self::ahead::Ahead;
pub use self::ahead::WRITE_LAG;
use self::answers::{Answers, Question};
use self::board::{Boards, Closure};
use self::changers::Changers;
use self::closed::Closed;
use self::delegated::{Delegated, Moment};
pub use self::disk_cache::DiskCache;
use self::fresh::Fresh;
pub use self::init::raise_read_ahead;
use self::listings::Listings;
use self::local_copies::{Own, Twins};
use self::names::Names;
pub use self::names::look;
use self::openings::Openings;
use self::owned::Owned;
use self::places::node_of;
pub use self::places::{device_of, forget_directory, mount_of, place_of, place_of_file, works_in};
use self::readers::READERS;
use self::remembered::Remembered;
use self::removals::Removals;
use self::stat::Stat;
pub use self::trays::WantedTray;
use super::Wire;
use super::abi::{self, InHeader, op};

/// Longest wait for the readers to notice a stop, in steps of 5 ms.
const STOP_STEPS: usize = 400;

/// Decisions about a guest's file system that are left to the guest's owner.
pub trait HostHooks: Send + Sync {
    /// Called when a signal (or a tracer's interrupt) is pending for the thread `tid`, as numbered in the mounter's PID
    /// namespace, whose request on a pipe, a terminal or a FIFO waits at home. Call [`InterruptReply::interrupted`]
    /// when the thread may come out: home then ends the wait, and the call returns `EINTR` (or the bytes that did
    /// arrive). The kernel asks once for each request.
    fn interrupted(&self, tid: i32, reply: InterruptReply) {
        let _ = tid;
        reply.interrupted();
    }

    /// The process group at home of a thread that reads or writes a stream. `None`: that of the deputies.
    fn group_at_home(&self, _tid: i32) -> Option<i32> {
        None
    }

    /// Whether guests run, so that answers of home's may be used again. While they are built, home leads their tasks to
    /// places that may have no name.
    fn may_remember(&self) -> bool {
        true
    }

    /// Whether the thread `tid`, which waits in a stat(2) or at a gate, may be traced until the call has ended, so that
    /// it gets home's numbers.
    fn may_hold(&self, tid: i32) -> Hold {
        let _ = tid;
        Hold::No
    }

    /// Whether this node may have the wrong answer to a call whose path leads to `/proc` or `/dev`. Must not wait.
    fn may_concern_home(&self, _call: &PathCall) -> bool {
        false
    }

    /// The reason why the thread `tid` has to make such a call at home, if it has to. May use home's files.
    fn needs_home(&self, _tid: i32, _call: &PathCall) -> Option<String> {
        None
    }

    /// Asks for the way home. A thread waits meanwhile, and this is called again every few seconds.
    fn retreat(&self, _reason: &str) {}

    /// Whether home may still hold a lock or an address that guests have given up by a close, of which the kernel tells nothing.
    fn has_untold_closes(&self) -> bool {
        false
    }

    /// Has home give these up, and waits for that, but not for long.
    fn tell_closes(&self) {}

    /// Called before a write of the thread `tid` goes home that has nothing but this number, as a PID file has.
    fn writes_number(&self, _tid: i32, _number: i32) {}

    /// Called when the thread `tid` has made one of many calls of stat(2) that [`HostView::board`] could have answered. The
    /// calls end at the address `behind`.
    fn wants_board(&self, _tid: i32, _behind: u64) {}

    /// Called when a thread has made many calls that a tray could have served ([`HostView::serve_by_tray`]).
    fn wants_tray(&self, _wanted: WantedTray) {}
}

/// Answer of [`HostHooks::may_hold`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// The thread is a guest's, and may be traced.
    Yes,
    /// The thread's process is being frozen. The question is asked again until the thread is traced by others, or may
    /// be held.
    Later,
    /// The thread is not a guest's.
    No,
}

/// Hooks without special care: an interrupted thread comes out at once.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoHooks;

impl HostHooks for NoHooks {}

/// Permission for one thread to come out of its wait. If it is dropped, the thread goes on waiting.
#[must_use = "the thread waits until interrupted() is called"]
pub struct InterruptReply {
    view: Weak<HostView>,
    unique: u64,
    /// The kernel's notice, for home. `None`: home has given the request up already.
    frame: Option<Vec<u8>>,
}

impl InterruptReply {
    /// Whether the thread still waits for this request.
    pub fn is_awaited(&self) -> bool {
        self.view.upgrade().is_some_and(|view| view.table().requests.contains_key(&self.unique))
    }

    /// Makes the thread stop at the end of its call, traced by the caller. `false`: a freeze stops it there, or nobody can.
    pub fn hold(&self, tid: i32) -> bool {
        let waiting = stat::Stat::default();
        waiting.interrupted();
        self.view.upgrade().is_some_and(|view| view.hold_for(tid, &waiting))
    }

    /// Lets the thread out. If its request has been answered meanwhile, nothing happens.
    pub fn interrupted(self) {
        let Some(view) = self.view.upgrade() else { return };
        let is_awaited = view.table().requests.contains_key(&self.unique);
        let end = || match &self.frame {
            Some(frame) => view.wire.send(frame),
            None => view.take_answer(&abi::bare_reply(self.unique, -libc::EINTR), true),
        };
        if is_awaited && let Err(error) = end() {
            tracing::debug!(%error, "a waiting guest could not be interrupted");
        }
    }
}

#[derive(Default)]
struct Request {
    tid: i32,
    opcode: u32,
    node: u64,
    /// The user and group for whom the request is made.
    user: (u32, u32),
    /// The file handle, where the request begins with one; else 0.
    handle: u64,
    /// The position of a READ, or that in the target of a COPY_FILE_RANGE.
    offset: u64,
    /// The form in which the kernel wants the answer to a READDIR.
    list: Option<lists::ListRequest>,
    /// The local copy of the bytes that are to be read.
    own: Option<Own>,
    /// The stat(2) that the request comes from, if any.
    stat: Option<Arc<Stat>>,
    /// The asker, for an access to a semaphore.
    awaited: Option<Arc<semaphores::Awaited>>,
    /// The place and the length of the result, for a question whether a stream is a terminal.
    terminal_test: Option<crate::terminal::TerminalTest>,
    /// The question, if home's answer may be used again.
    question: Option<Question>,
    /// The names that the request asks for, makes or removes, with their folders; both names of a rename.
    names: Vec<(u64, Vec<u8>)>,
    /// The time since which a request that may wait for long is on its way home.
    sent: Option<Instant>,
    /// [`HostView::release_killed`] has seen the request.
    is_old: bool,
    /// The bytes of a change that was answered before it is made.
    ahead: Option<u32>,
    /// The spare that an early CREATE uses, by its new node.
    spare: Option<u64>,
    /// The file that the request may change, and when the request was made.
    changes: Option<u64>,
    moment: Moment,
    renames: listings::Renames,
}

#[derive(Default)]
struct Table {
    requests: HashMap<u64, Request>,
    /// Opens of killed threads that home has yet to answer, with their nodes.
    given_up: HashMap<u64, u64>,
    /// Handles that home opened as streams, with the number of opens.
    streams: HashMap<u64, u32>,
    /// The streams among them that have turned out to be no terminals.
    no_terminals: HashSet<u64>,
    /// Handles whose position others share.
    shared_positions: std::collections::BTreeSet<u64>,
    /// Each stat(2) whose thread has not been let go yet, and each thread at a gate, by the number of its request.
    stats: HashMap<u64, Arc<Stat>>,
}

impl Table {
    /// Whether a request may wait at home for long; ordinary requests are soon answered.
    fn may_wait(&self, request: &Request) -> bool {
        match request.opcode {
            op::READ | op::WRITE => self.streams.contains_key(&request.handle),
            op::OPEN => true, // perhaps of a FIFO without its other end
            _ => false,
        }
    }
}

/// The host node's end of one guest's file system.
pub struct HostView {
    /// `/dev/fuse`; absent after a stop. When its last descriptor is closed, the kernel fails all later requests too.
    device: RwLock<Option<Arc<File>>>,
    wire: Arc<dyn Wire>,
    hooks: Arc<dyn HostHooks>,
    table: Mutex<Table>,
    twins: Twins,
    names: Names,
    old_names: old_names::OldNames,
    openings: Openings,
    order: closes::Order,
    /// The number of signals from home that guests have yet to get.
    signals: AtomicUsize,
    answers: Answers,
    boards: Arc<Boards>,
    trays: trays::Trays,
    logs: logs::Logs,
    remembered: Remembered,
    changing: changing::Changing,
    closed: Closed,
    closing: chores::Chores,
    terminal_results: chores::Chores,
    delegated: Delegated,
    previews: previews::Previews,
    readiness: readiness::Readiness,
    early_opens: Mutex<early_opens::EarlyOpens>,
    forked_buffers: forked_buffers::ForkedBuffers,
    free_reads: free_reads::FreeReads,
    fresh: Fresh,
    gates: gates::Gates,
    mapped: mapped::Mapped,
    moved_folders: moved_folders::MovedFolders,
    page_writes: page_writes::PageWrites,
    passthrough: passthrough::Passthrough,
    /// When the way home was last asked for.
    retreated: Mutex<Option<Instant>>,
    stale_pages: stale_pages::StalePages,
    ahead: Arc<Ahead>,
    owned: Owned,
    changers: Mutex<Changers>,
    listings: Listings,
    lists: Mutex<lists::Lists>,
    makers: Mutex<makers::Makers>,
    removals: Removals,
    /// Some files are written when they are closed.
    writes_at_close: AtomicBool,
    /// See [`HostView::without_disk`].
    spares_disk: AtomicBool,
    /// See [`HostView::requests`].
    requests: AtomicU64,
    walks: walks::Walks,
    tree_walk: Mutex<tree_walk::TreeWalk>,
    libraries: Mutex<Option<libraries::Libraries>>,
    picks: Mutex<picks::Picks>,
    glimpses: glimpses::Glimpses,
    attention: attention::Attention,
    /// Every request is refused.
    refusing: AtomicBool,
    /// The readers are to end.
    stopping: AtomicBool,
    readers: Mutex<Vec<i32>>,
    /// Number of readers that read, or wait for something to read.
    free_readers: AtomicUsize,
    weak: Weak<HostView>,
}

impl HostView {
    /// Opens `/dev/fuse`.
    pub fn open_device() -> io::Result<OwnedFd> {
        Ok(nix::fcntl::open("/dev/fuse", OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())?)
    }

    /// Mounts the file system behind `device` on the directory `at`, in the caller's mount
    /// namespace. Needs CAP_SYS_ADMIN; the numbers of threads in requests are those of the caller's
    /// PID namespace. Set-user-ID programs are started at home, so the mount gives no such rights.
    pub fn mount(device: BorrowedFd<'_>, at: &Path) -> io::Result<()> {
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
        nix::mount::mount(
            Some("migd"),
            at,
            Some("fuse.migd"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some(options.as_str()),
        )?;
        Ok(())
    }

    /// Starts serving. The threads end with [`HostView::stop`], or when the mount goes. Raises this process' limit of
    /// open descriptors.
    pub fn start(
        device: OwnedFd,
        wire: Arc<dyn Wire>,
        hooks: Arc<dyn HostHooks>,
    ) -> io::Result<Arc<HostView>> {
        thread_kick::prepare()?;
        super::allow_descriptors()?;
        apart::serve();
        let (ahead, boards) = (Arc::<Ahead>::default(), Arc::<Boards>::default());
        let view = Arc::new_cyclic(|weak| HostView {
            device: RwLock::new(Some(Arc::new(File::from(device)))),
            wire,
            hooks,
            table: Mutex::default(),
            twins: Twins::new(),
            names: Names::default(),
            old_names: Default::default(),
            openings: Openings::default(),
            order: Default::default(),
            signals: AtomicUsize::new(0),
            answers: Answers::new(ahead.clone()),
            remembered: Remembered::new(boards.clone()),
            boards,
            trays: Default::default(),
            logs: Default::default(),
            changing: Default::default(),
            closed: Closed::default(),
            closing: Default::default(),
            delegated: Delegated::default(),
            previews: Default::default(),
            readiness: Default::default(),
            early_opens: Mutex::default(),
            forked_buffers: Default::default(),
            free_reads: Default::default(),
            fresh: Fresh::default(),
            gates: Default::default(),
            mapped: Default::default(),
            moved_folders: Default::default(),
            page_writes: Default::default(),
            passthrough: Default::default(),
            retreated: Mutex::default(),
            stale_pages: Default::default(),
            ahead,
            owned: Owned::default(),
            changers: Mutex::default(),
            listings: Listings::default(),
            lists: Mutex::default(),
            makers: Mutex::default(),
            removals: Removals::default(),
            writes_at_close: AtomicBool::new(false),
            spares_disk: AtomicBool::new(false),
            requests: AtomicU64::new(0),
            walks: Default::default(),
            tree_walk: Mutex::default(),
            libraries: Mutex::default(),
            picks: Mutex::default(),
            glimpses: Default::default(),
            terminal_results: Default::default(),
            attention: Default::default(),
            refusing: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            readers: Mutex::default(),
            free_readers: AtomicUsize::new(0),
            weak: weak.clone(),
        });
        for _ in 0..READERS {
            if let Err(error) = view.add_reader() {
                view.stop();
                return Err(error);
            }
        }
        Ok(view)
    }

    /// Takes a frame from home: the answer to a request, or a notification. A frame that is neither is refused with
    /// `InvalidData`, and an answer that comes too late is dropped.
    pub fn deliver(&self, frame: &[u8]) -> io::Result<()> {
        self.attention.brings(frame.len());
        let taken = self.take_answer(frame, true);
        if abi::OutHeader::parse(frame).is_some_and(|(header, _)| header.unique == 0) {
            self.review_free_reads();
        }
        taken
    }

    /// Notes that home has said something on another way, of which guests may hear.
    pub fn hear(&self) {
        self.attention.free_second_seat();
        self.fresh.hear();
        self.await_new_names();
    }

    /// Waits until the kernel asks again for all names of whose change home has told. A task that is being built is not
    /// refused an old name, as a guest would be.
    pub fn forget_changed_names(&self) -> io::Result<()> {
        const LONGEST: Duration = Duration::from_secs(5);
        self.remembered.settle(LONGEST).then_some(()).ok_or(io::ErrorKind::TimedOut.into())
    }

    /// Whether home hears nothing when a copy of a guest's descriptor is closed.
    pub fn closes_quietly(&self) -> bool {
        !self.writes_at_close.load(Ordering::Acquire)
    }

    /// The number of the kernel's requests so far. Each has cost a guest time, even if home was not asked.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Counts a call that has cost a guest as much time as a request.
    pub fn count_call(&self) {
        self.requests.fetch_add(1, Ordering::Relaxed);
    }

    /// The threads whose write to a stream has waited at home for at least this long.
    pub fn waiting_writers(&self, time: Duration) -> Vec<i32> {
        let waits =
            |it: &&Request| it.opcode == op::WRITE && it.sent.is_some_and(|sent| sent.elapsed() >= time);
        self.table().requests.values().filter(waits).map(|it| it.tid).collect()
    }

    /// Runs `sync`, which writes pages of frozen guests back. They have to reach home, but not its disk.
    pub fn without_disk<T>(&self, sync: impl FnOnce() -> T) -> T {
        self.spares_disk.store(true, Ordering::Release);
        let done = sync();
        self.await_pages(Duration::MAX);
        self.spares_disk.store(false, Ordering::Release);
        done
    }

    /// Has changes wait for home while it lacks one that is so old. With zero, all wait.
    pub fn set_write_lag(&self, most: Duration) {
        self.ahead.set_lag(most);
    }

    /// Keeps what is read of home's files in this cache, and reads it there again. Only the first call counts.
    pub fn set_cache(&self, cache: DiskCache) {
        let _ = self.twins.cache.set(cache);
    }

    /// Has directories that are renamed at home renamed here too, in the mount that is the root `root` of a process
    /// (`/proc/PID/root`). `token` is that of home's view.
    pub fn follow_names(&self, root: PathBuf, token: [u8; 16]) {
        self.names.follow(root, token);
    }

    /// Asks home for all of these handles of regular files at once, as they are about to be opened. Call
    /// [`HostView::have_opened`] when they are open.
    pub fn expect_openings(&self, handles: &[u64]) {
        if let Err(error) = self.openings.expect(handles, &self.wire) {
            tracing::debug!(%error, "home cannot be asked for its open files at once");
        }
    }

    /// Tells home which of the expected files were opened. Call this when all of them are open.
    pub fn have_opened(&self) -> io::Result<()> {
        self.openings.end(&self.wire)
    }

    /// Tells home in which directory a thread of a guest works. `thread` is the thread's number at home, `here` its
    /// number on this host. Call this before the guest's state goes home.
    pub fn tell_directory(&self, thread: i32, here: i32) -> io::Result<()> {
        let node = node_of(here, "cwd")?.unwrap_or(0);
        self.wire.send(&InHeader::word(op::DIRECTORY, node, thread).to_bytes())
    }

    /// Gives up the files that are kept open at home for the guests' next open.
    pub fn give_up_closed(&self) {
        // If home cannot be reached, nobody waits for it either.
        let _ = self.close_at_home(self.closed.changed(&0u64.to_le_bytes()));
    }

    /// Gives up those of these files that are the file behind a descriptor of the process `here`.
    pub fn give_up_closed_like(&self, here: i32, fd: i32) {
        if let Ok(Some(node)) = node_of(here, &format!("fd/{fd}")) {
            let _ = self.close_at_home(self.closed.changed(&node.to_le_bytes()));
        }
    }

    /// Gives up those of these files that nobody has opened for long. To be called now and then.
    pub fn give_up_unused(&self) {
        let _ = self.close_at_home(self.closed.surplus());
    }

    /// Ends the service: every request still waiting is answered `ENOTCONN`, the readers end, the
    /// device is closed, and the guest's further calls fail.
    pub fn stop(&self) {
        self.refusing.store(true, Ordering::SeqCst);
        self.boards.set(Closure::Stopped, true);
        self.trays.hide(&|_, _| true);
        self.end_free_reads(&|_| true);
        self.fail_all();
        // The thread that tells the kernel to ask again may wait for a folder, and so for an answer to a guest.
        for _ in 0..STOP_STEPS {
            if self.remembered.has_ended() {
                break;
            }
            thread::sleep(Duration::from_millis(5));
            self.fail_all();
        }
        self.stopping.store(true, Ordering::SeqCst);
        self.attention.call_back();
        for _ in 0..STOP_STEPS {
            let readers = self.readers.lock().unwrap_or_else(PoisonError::into_inner).clone();
            if readers.is_empty() {
                break;
            }
            for tid in readers {
                let _ = thread_kick::kick(tid);
            }
            thread::sleep(Duration::from_millis(5));
        }
        self.fail_all();
        *self.device.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn fail_all(&self) {
        let waiting: Vec<(u64, Request)> = self.table().requests.drain().collect();
        for (unique, request) in waiting {
            self.refuse(unique, &request, libc::ENOTCONN);
        }
    }

    /// Answers a request with an error, in place of home.
    fn refuse(&self, unique: u64, request: &Request, error: i32) {
        if let Some(awaited) = &request.awaited {
            return awaited.answer(-error, &[]);
        }
        let answer = abi::bare_reply(unique, -error);
        let answer = match &request.stat {
            Some(stat) => stat.answered(answer.to_vec(), None),
            None => Some(answer.to_vec()),
        };
        // The mount may be gone already.
        answer.map(|answer| self.write(&answer));
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self, unique: u64, note: impl FnOnce(&mut Table, &Request)) -> Option<Request> {
        let mut table = self.table();
        let request = table.requests.remove(&unique)?;
        note(&mut table, &request);
        Some(request)
    }

    /// Writes one whole frame to the device.
    fn write(&self, frame: &[u8]) -> io::Result<()> {
        let Some(device) = self.device() else { return Ok(()) };
        if self.answer_forked(frame).is_some() {
            return Ok(());
        }
        self.end_free_reads_by(frame);
        let passed = self.passthrough.answered(frame);
        // The device takes a frame whole or not at all (fuse_dev_do_write): there is no rest to write.
        let written = (&*device).write_all(passed.as_deref().unwrap_or(frame));
        self.page_writes.answered(frame);
        match written {
            Ok(()) => Ok(()),
            Err(error) => match error.raw_os_error() {
                // The request was aborted, the poller has gone, or the mount has.
                Some(libc::ENOENT | libc::ENODEV | libc::ENOTCONN | libc::EPERM) => Ok(()),
                // The kernel has ended the request with EIO (fuse_dev_do_write).
                _ => Err(error),
            },
        }
    }

    fn device(&self) -> Option<Arc<File>> {
        self.device.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
