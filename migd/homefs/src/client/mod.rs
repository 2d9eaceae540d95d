//! A host's side: answers the kernel's requests from what is leased, or has home answer them.
//!
//! One thread serves a request from its arrival to its reply, and waits for home if it has to. The thread that reads the link never
//! waits: it takes home's recalls and facts in their order, and wakes the thread that has asked.
//!
//! | part | what |
//! |---|---|
//! | `device`, `fuse/` | `/dev/fuse`, and the threads that read it |
//! | `call`, `ops/` | a request from its arrival to its reply, and the operations |
//! | `pending`, `replies` | who waits for home, and what home says |
//! | `cache/` | all that is kept under leases, here and in the kernel |
//! | `open_files`, `openings` | the files that the kernel has open, and those that a move is about to open |
//! | `write_behind`, `page_writes`, `order` | writes that are under way, and what has to wait for them |
//! | `streams/` | pipes, terminals, sockets and semaphores |
//! | `local/` | verified contents from this host's disk |
//! | `hold/`, `threads/` | calls whose result FUSE cannot give: the guest's thread is held, and the result set right |
//! | `tree`, `places/` | this process' own ways into the mount |
//!
//! # Order of locks
//!
//! `cache` → `dentries` → `stat_cache` → `device`, `cache` → `tree`, and `openings` → the link. No lock is taken under any of the
//! others. Nothing waits for home or for a guest under a lock.

mod cache;
mod call;
mod device;
mod fuse;
mod hold;
mod hooks;
mod libraries;
mod local;
mod open_files;
mod openings;
mod ops;
mod order;
mod page_writes;
mod pending;
mod places;
mod replies;
mod streams;
mod threads;
mod tree;
mod worker;
mod write_behind;

pub use self::fuse::init::raise_read_ahead;
pub use self::hooks::{Hold, HostHooks, InterruptReply, NoHooks};
pub use self::local::disk_cache::DiskCache;
pub use self::places::same_file::{is_another_directory, is_another_file};
pub use self::places::{device_of, forget_directory, place_of, place_of_file, works_in};
pub use self::write_behind::WRITE_LAG;

use self::cache::Cache;
use self::device::Device;
use self::fuse::readers;
use self::pending::Home;
use self::places::moved_folders;
use crate::proto::{ToHome, Wire};
use linux::stat_cache::StatCache;
use linux::statx::statx_fd;
use linux::{private_fds, thread_kick};
use nix::fcntl::OFlag;
use nix::mount::MsFlags;
use nix::sys::stat::Mode;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

/// A host's end of one job's file system.
pub struct HostView {
    device: Arc<Device>,
    pub(crate) home: Arc<Home>,
    pub(crate) hooks: Arc<dyn HostHooks>,
    readers: readers::Readers,
    cache: Cache,
    open_files: open_files::OpenFiles,
    openings: openings::Openings,
    libraries: libraries::Libraries,
    write_behind: write_behind::WriteBehind,
    page_writes: page_writes::PageWrites,
    order: order::Order,
    local: local::Local,
    threads: threads::Threads,
    tree: Arc<tree::Tree>,
    moved_folders: moved_folders::MovedFolders,
    pub(crate) streams: streams::Streams,
}

impl HostView {
    pub fn open_device() -> io::Result<OwnedFd> {
        Ok(nix::fcntl::open("/dev/fuse", OFlag::O_RDWR | OFlag::O_CLOEXEC, Mode::empty())?)
    }

    /// Mounts the file system behind `device` on the directory `at`, in the caller's mount namespace. Needs CAP_SYS_ADMIN. The
    /// numbers of threads in requests are those of the caller's PID namespace. Set-user-ID programs are started at home, so the
    /// mount gives no such rights.
    pub fn mount(device: BorrowedFd<'_>, at: &Path) -> io::Result<()> {
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        Ok(nix::mount::mount(Some("migd"), at, Some("fuse.migd"), flags, Some(options.as_str()))?)
    }

    /// Starts serving. The threads end with [`HostView::stop`], or when the mount goes. Raises this process' limit of open
    /// descriptors.
    pub fn start(
        device: OwnedFd,
        wire: Arc<dyn Wire>,
        hooks: Arc<dyn HostHooks>,
    ) -> io::Result<Arc<HostView>> {
        thread_kick::prepare()?;
        crate::allow_descriptors()?;
        private_fds::serve();
        let (device, home, tree) = (Arc::new(Device::new(device)), Arc::new(Home::new(wire)), Arc::default());
        let view = Arc::new(HostView {
            cache: Cache::new(Arc::clone(&device), Arc::clone(&home), Arc::clone(&tree)),
            device,
            home,
            hooks,
            readers: Default::default(),
            open_files: Default::default(),
            openings: Default::default(),
            libraries: Default::default(),
            write_behind: Default::default(),
            page_writes: Default::default(),
            order: Default::default(),
            local: Default::default(),
            threads: Default::default(),
            tree,
            moved_folders: Default::default(),
            streams: Default::default(),
        });
        readers::start(&view).inspect_err(|_| view.stop()).map(|()| view)
    }

    /// Ends the service. Each request that waits gets `ENOTCONN`, and so does each later one.
    pub fn stop(&self) {
        self.home.give_up();
        self.cache.stat_caches.set(cache::Closure::Stopped, true);
        // A notice to the kernel may wait for a folder that a guest holds, and so for a reader.
        self.settle_names();
        self.readers.stop();
        self.device.close();
    }

    /// Notes a message from home that is not about files. To be called in the order of home's messages.
    pub fn hear(&self) {
        self.home.count_message();
        self.cache.hear();
        self.streams.readiness.may_have_changed();
    }

    /// The number of messages about files, and of home's other ones. While it stays, no guest changes a file or hears of a change.
    pub fn messages(&self) -> u64 {
        self.home.messages()
    }

    /// Waits until the kernel has dropped the names whose leases have ended. To be called before a guest gets to know of a message
    /// from home, but not by the thread that reads the link. `false`: the wait was in vain.
    pub fn settle_names(&self) -> bool {
        self.cache.dentries.settle(self.cache.dentries.ticket())
    }

    /// Whether [`HostView::settle_names`] would not wait.
    pub fn are_names_settled(&self) -> bool {
        self.cache.dentries.is_settled(self.cache.dentries.ticket())
    }

    /// Notes that a signal has come from home. To be called in the order of home's messages.
    pub fn signal_comes(&self) {
        self.streams.signals.fetch_add(1, SeqCst);
    }

    /// Notes that the guests have got such a signal.
    pub fn signal_is_passed(&self) {
        let _ = self.streams.signals.try_update(SeqCst, SeqCst, |count| count.checked_sub(1));
    }

    /// Whether a copy of a guest's descriptor can be closed without a request.
    pub fn closes_quietly(&self) -> bool {
        !self.open_files.any_flushes()
    }

    /// Whether processes at home may share the position of a handle's file.
    pub fn shares_position(&self, handle: u64) -> bool {
        self.open_files.get(handle).is_some_and(|file| file.opened.shares_position)
    }

    /// The number of the kernel's requests so far. Each has cost a guest time, even if home was not asked.
    pub fn requests(&self) -> u64 {
        self.readers.requests()
    }

    /// Counts a call that has cost a guest as much time as a request.
    pub fn count_call(&self) {
        self.readers.count();
    }

    /// The threads whose write to a stream has waited at home for at least this long.
    pub fn waiting_writers(&self, time: Duration) -> Vec<i32> {
        self.home.waiting_writers(time)
    }

    /// Has writes wait for home while it lacks one that is so old. With zero, all wait.
    pub fn set_write_lag(&self, most: Duration) {
        self.write_behind.set_lag(most);
    }

    /// Has each write to a file wait for home. That is for guests that change other files without home, which could not stop them after a
    /// write that has failed.
    pub fn write_files_through(&self) {
        self.write_behind.spare_files();
    }

    /// Has each write wait for home, as long as the guests send messages that do not take the link. Returns whether home has made all so far.
    pub fn suspend_write_behind(&self, is_suspended: bool) -> bool {
        self.write_behind.suspend(is_suspended) && !self.write_behind.has_failed()
    }

    /// Keeps what is read of home's files in this cache, and reads it there again. Only the first call counts.
    pub fn set_cache(&self, cache: DiskCache) {
        self.local.disk_cache.get_or_init(|| cache);
    }

    /// Sets the way into the mount: the root of a process (`/proc/PID/root`), and the token of home's view.
    pub fn follow_names(&self, root: PathBuf, token: [u8; 16]) {
        self.tree.set_root(root, token);
    }

    /// Tells home in which directory a thread of a guest works. `thread` is the thread's number at home, `here` its number on this
    /// host. Call this before the guest's state goes home.
    pub fn tell_directory(&self, thread: i32, here: i32) -> io::Result<()> {
        Ok(self.home.tell(&ToHome::WorksIn { thread, node: places::node_of(here, "cwd")? })?)
    }

    /// Gives up the files that are kept open at home for the guests' next open, and keeps none of those that are open now. Home ends
    /// all handles when the guests leave.
    pub fn give_up_closed(&self) {
        self.open_files.keep_none();
        self.home.close(&self.cache.take_closed(Duration::ZERO));
    }

    /// Gives up those of these files that nobody has opened for long. To be called now and then.
    pub fn give_up_unused(&self) {
        self.home.close(&self.cache.take_closed(cache::KEPT_FOR));
        self.cache.dentries.forget_old_answers();
    }

    /// The stat cache for guests. The first call makes it, for the mount that has the device number `mount`.
    pub fn stat_cache(&self, mount: impl FnOnce() -> io::Result<u64>) -> io::Result<Arc<StatCache>> {
        match self.cache.stat_caches.stat_cache() {
            Some(stat_cache) => Ok(stat_cache),
            None => Ok(self.cache.put_up(StatCache::new(mount()?)?)),
        }
    }

    /// Closes the stat cache for good. Returns whether there was one.
    pub fn end_stat_cache(&self) -> bool {
        self.cache.stat_caches.end()
    }

    /// The reason why the guests have to leave soon, if somebody on either node waits to write a file that they read from this disk.
    pub fn is_in_the_way(&self) -> Option<String> {
        self.local.passthrough.wanted().map(|path| format!("a change of {}", path.display()))
    }

    /// Whether the guests have to pause, as that writer will soon go on.
    pub fn is_overdue(&self) -> bool {
        self.local.passthrough.is_overdue()
    }

    /// Such a file of this host that has been written. The guests are lost, as a truncation also drops their private pages of it.
    pub fn overwritten(&self) -> Option<std::path::PathBuf> {
        self.local.passthrough.overwritten()
    }

    /// Asks for the way home, unless that was done a moment ago.
    pub fn retreat_now_and_then(&self, reason: &str) {
        if self.threads.may_retreat() {
            self.hooks.retreat(reason);
        }
    }

    /// Whether the kernel's length and pages of the file behind a guest's descriptor are known to be right. No request is made.
    pub fn has_right_pages(&self, pid: i32, fd: i32) -> bool {
        let are_right = || {
            let file = places::place_behind(pid, &format!("fd/{fd}")).ok()??;
            let right = self.cache.stat_of_pages(places::node_of_file(file.as_fd()).ok()?)?;
            Some(
                right.size > 0
                    && statx_fd(file.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?.stx_size == right.size,
            )
        };
        self.hooks.may_remember() && are_right() == Some(true)
    }

    /// Makes them right, as a call follows that uses them without a question: a mapping, sendfile(2) or splice(2).
    pub fn renew_pages_of(&self, pid: i32, fd: i32) {
        if !self.has_right_pages(pid, fd)
            && let Ok(Some(node)) = places::node_of(pid, &format!("fd/{fd}"))
        {
            self.tree.renew(node, None);
        }
    }

    /// [`HostView::renew_pages_of`] for a shared mapping, whose length is then kept right.
    pub fn prepare_mapping(&self, pid: i32, fd: i32) {
        if let Ok(Some(node)) = places::node_of(pid, &format!("fd/{fd}")) {
            self.cache.note_mapped(node);
        }
        self.renew_pages_of(pid, fd);
    }

    /// Forgets which files have changed so far. The guests of a new move look all of theirs up.
    pub fn forget_changed_files(&self) {
        self.cache.take_changed();
    }

    /// Renews the files that have changed during a move. The kernel does not ask before an access to a mapping.
    pub fn renew_changed_files(&self) {
        self.cache.take_changed().into_iter().for_each(|node| _ = self.tree.renew(node, None));
    }
}
