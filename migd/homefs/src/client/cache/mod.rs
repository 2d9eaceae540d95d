//! All that a host keeps under [leases](crate::lease).
//!
//! | module | what |
//! |---|---|
//! | `state` | the facts and the nodes that they are about, without I/O |
//! | `dentries` | the names that the kernel remembers |
//! | `stat_cache` | the attributes that guests read without a request |
//! | `closed` | files that stay open at home for the next open |
//! | `list`, `prefetch` | the lists of folders, and the rule for prefetching |
//! | `recent` | what home has just found and cannot lease |

mod closed;
mod dentries;
mod list;
mod misses;
mod prefetch;
mod recent;
mod stat_cache;
mod state;

pub use self::closed::{KEPT_FOR, Opener, opener_of};
pub use self::dentries::Dentries;
pub use self::list::{Cursor, List};
pub use self::stat_cache::{Closure, StatCaches};

use self::misses::Kind;
use self::state::{Effects, Question, State};
use super::device::Device;
use super::worker::Worker;

use super::pending::{Home, Waiter};
use super::tree::Tree;
use crate::lease::{Lease, Object};
use crate::proto::fuse::{Answer, EntryOut, InHeader, Request, op};
use crate::proto::{Entry, MOST_ITEMS, Opened, Reply, Stat, ToHome, Version, Walk};
use linux::stat_cache::StatCache;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The time for which the kernel remembers a name that is leased, s.
pub const NAME_SECONDS: u64 = 1 << 20;

pub struct Cache {
    state: Mutex<State>,
    pub dentries: Arc<Dentries>,
    pub stat_caches: Arc<StatCaches>,
    home: Arc<Home>,
    tree: Arc<Tree>,
    /// Gives nodes and handles back. A send may wait, which the thread that reads the link must not.
    returns: Worker,
}

impl Cache {
    pub fn new(device: Arc<Device>, home: Arc<Home>, tree: Arc<Tree>) -> Cache {
        let stat_caches = Arc::<StatCaches>::default();
        let dentries = Arc::new(Dentries::new(device, Arc::clone(&stat_caches), Arc::clone(&tree)));
        Cache {
            state: Mutex::new(State::new(Arc::clone(&stat_caches))),
            dentries,
            stat_caches,
            home,
            tree,
            returns: Worker::default(),
        }
    }

    /// Changes the state, and sees to what follows from that.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let changed = change(&mut state);
        self.apply(state.take_effects());
        changed
    }

    /// To be called under the lock, so that nobody finds a new fact before the expiry of an old name has its ticket.
    fn apply(&self, Effects { expired, stale, mapped, closed, forgotten }: Effects) {
        stale.iter().for_each(|node| self.tree.renew_soon(*node));
        self.dentries.expire(expired, stale, mapped);
        closed.chunks(MOST_ITEMS).for_each(|some| self.mention_soon(ToHome::Close(some.to_vec())));
        forgotten.chunks(MOST_ITEMS).for_each(|some| self.mention_soon(ToHome::Forget(some.to_vec())));
    }

    /// Has another thread send a message.
    pub fn mention_soon(&self, message: ToHome) {
        let home = Arc::clone(&self.home);
        self.returns.soon(move || home.mention(&message));
    }

    /// Notes that a message has come from home.
    pub fn hear(&self) {
        self.change(State::end_recent);
    }

    pub fn recall(&self, objects: &[Object]) {
        self.change(|state| state.recall_all(objects));
    }

    /// Takes the recalls and facts of a reply, and counts its entries as the kernel's. Returns the ticket for which the reply has to
    /// wait, and the lease under which it may be repeated.
    pub fn learn(&self, reply: &mut Reply, waiter: &Waiter) -> (u64, Option<Lease>) {
        let mut state = self.state.lock();
        // The kernel sees to the names that a guest has changed, and holds their folders until then. The guest does not wait for their
        // expiry. A renamed file would keep the time-out of its old name.
        let is_rename = matches!(waiter.header.opcode, op::RENAME | op::RENAME2);
        let mut own = if reply.result.is_ok() { waiter.changed_names.clone() } else { Vec::new() };
        own.retain(|(folder, name)| state.take_from_kernel(*folder, name) || is_rename);

        let repeatable = state.accept(reply, &waiter.header);
        let mut effects = state.take_effects();
        // The kernel takes no length of a file before the reply to a call that changes it.
        let resizes = matches!(waiter.header.opcode, op::WRITE | op::SETATTR | op::FALLOCATE);
        let resized =
            effects.mapped.extract_if(.., |node| resizes && *node == waiter.header.nodeid).collect();
        self.apply(effects);
        let ticket = self.dentries.ticket();
        self.dentries.expire(own, Vec::new(), resized);
        (ticket, repeatable)
    }

    /// The entry of a name, counted as the kernel's. `Some(None)`: the name is missing.
    pub fn look_up(&self, header: &InHeader, name: &[u8]) -> Option<Option<Entry>> {
        self.state.lock().look_up(header.pid, header.nodeid, name)
    }

    /// Counts a further look-up of a node that the kernel has.
    pub fn count(&self, node: u64) {
        self.state.lock().count(node);
    }

    /// Has `reply` give the kernel the answer to a LOOKUP, with a time-out if that is leased. No recall can come in between.
    pub fn give_name(
        &self,
        header: &InHeader,
        name: &[u8],
        found: Option<Entry>,
        reply: impl FnOnce(EntryOut) -> bool,
    ) -> bool {
        let mut state = self.state.lock();
        // Otherwise another thread could learn of a change from this name, and go on to use an old one.
        let may_remember = self.dentries.is_able() && self.dentries.is_settled(self.dentries.ticket());
        let Some(leased) = may_remember.then(|| state.give_to_kernel(header.nodeid, name, found)).flatten()
        else {
            return reply(found.unwrap_or_default().out(0));
        };
        self.dentries.answered(header, name);
        reply(leased.out(NAME_SECONDS))
    }

    /// Ends so many of the kernel's look-ups of these nodes.
    pub fn forget(&self, nodes: impl Iterator<Item = (u64, u64)>) {
        self.change(|state| nodes.for_each(|(node, count)| state.forget(node, count)));
    }

    /// Has home close the files that are kept for the next open.
    pub fn close_all(&self) {
        let closed = self.take_closed(Duration::ZERO);
        self.apply(Effects { closed, ..Effects::default() });
    }

    /// Gives back the prefetched nodes that the kernel has never got.
    pub fn forget_unused(&self) {
        self.change(State::forget_unused);
    }

    /// Whether a node is a pipe, a terminal or a socket.
    pub fn is_stream(&self, node: u64) -> bool {
        self.state.lock().node(node).is_some_and(|node| node.is_stream)
    }

    /// Whether the kernel has a node already that has just been counted for it.
    pub fn is_known_twice(&self, node: u64) -> bool {
        self.state.lock().node(node).is_some_and(|node| node.uses > 1)
    }

    pub fn is_folder(&self, node: u64) -> bool {
        self.state.lock().node(node).is_some_and(|node| node.is_folder)
    }

    /// The attributes of a node, for this thread.
    pub fn stat(&self, thread: u32, node: u64) -> Option<Stat> {
        self.state.lock().take_stat(thread, node)
    }

    /// Whether the attributes of a node are leased. The stat cache shows them then.
    pub fn show(&self, node: u64) -> bool {
        self.state.lock().show(node)
    }

    /// Makes a stat cache, unless there is one, and shows all attributes there.
    pub fn put_up(&self, stat_cache: StatCache) -> Arc<StatCache> {
        let (state, stat_cache) = (self.state.lock(), self.stat_caches.put_up(stat_cache));
        state.show_all();
        stat_cache
    }

    /// The reply that home has given to such a request before.
    pub fn repeated(&self, request: Request<'_>) -> Option<Answer<Vec<u8>>> {
        self.state.lock().repeated(request.header.nodeid, &Question::of(request))
    }

    pub fn keep_reply(&self, lease: Lease, request: Request<'_>, reply: Answer<&[u8]>) {
        self.state.lock().keep_reply(lease, Question::of(request), reply.map(<[u8]>::to_vec));
    }

    pub fn list(&self, folder: u64) -> Option<Arc<List>> {
        self.state.lock().list(folder).cloned()
    }

    /// Notes that a look-up in a folder goes home. Returns what is to come with it: the list, and these walks.
    pub fn miss_name(&self, lookup: &InHeader, opens: bool) -> (bool, Vec<Walk>) {
        self.change(|state| {
            let (wants_list, walks) =
                prefetch::miss(state, lookup.nodeid, if opens { Kind::Open } else { Kind::LookUp });
            // Home finds these one after the other, and a guest may use them in any order.
            if !wants_list && walks.is_empty() {
                state.expect_recent(lookup.pid);
            }
            (wants_list, walks)
        })
    }

    /// Notes that the open of a file goes home. Returns the walks that are to come with it.
    pub fn miss_open(&self, node: u64) -> Vec<Walk> {
        let mut state = self.state.lock();
        let folder = state.node(node).and_then(|node| Some(node.names.first()?.0));
        folder.map(|folder| prefetch::miss(&mut state, folder, Kind::Open).1).unwrap_or_default()
    }

    /// Whether a file's contents are known to have this version.
    pub fn has_version(&self, node: u64, version: Option<Version>) -> bool {
        version.is_some() && self.state.lock().version(node) == version
    }

    /// The version that all of the kernel's pages of a file have.
    pub fn pages(&self, node: u64) -> Option<Version> {
        self.state.lock().node(node)?.pages
    }

    pub fn set_pages(&self, node: u64, version: Option<Version>) {
        self.state.lock().change_node(node, |node| node.pages = version);
    }

    /// The attributes of a file whose pages in the kernel are known to be right.
    pub fn stat_of_pages(&self, node: u64) -> Option<Stat> {
        let state = self.state.lock();
        let pages = state.node(node)?.pages?;
        state.stat(node).filter(|_| state.version(node) == Some(pages))
    }

    /// Notes that the kernel reads pages of a file. Returns whether home tells of its next change.
    pub fn reads_pages(&self, node: u64) -> bool {
        let mut state = self.state.lock();
        state.change_node(node, |node| node.has_pages = true);
        state.stat(node).is_some()
    }

    pub fn note_mapped(&self, node: u64) {
        self.state.lock().change_node(node, |node| node.is_mapped = true);
    }

    /// Counts the open files that are read through the kernel's pages.
    pub fn add_readers(&self, node: u64, count: isize) {
        self.state.lock().change_node(node, |node| node.readers = node.readers.saturating_add_signed(count));
    }

    /// Notes that files have changed since a move opened them.
    pub fn note_changed(&self, nodes: Vec<u64>) {
        self.state.lock().changed.extend(nodes);
    }

    pub fn take_changed(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.state.lock().changed)
    }

    /// Whether the kernel may have pages of a file.
    pub fn has_pages(&self, node: u64) -> bool {
        self.state.lock().node(node).is_some_and(|node| node.has_pages)
    }

    /// Notes a write that is answered before home has made it.
    pub fn begin_write(&self, node: u64) {
        self.change(|state| state.begin_write(node));
    }

    /// Takes home's reply to such a write.
    pub fn end_write(&self, node: u64, recalls: &[Object]) {
        self.change(|state| {
            state.recall_all(recalls);
            state.holder.end_write(node);
        });
    }

    /// Keeps a file that a guest has closed, or has home close it if its leases have ended.
    pub fn keep_closed(&self, node: u64, opener: Opener, file: Opened) -> bool {
        self.state.lock().keep_closed(node, opener, file)
    }

    /// Takes a file that was kept for this opener.
    pub fn reopen(&self, node: u64, opener: Opener) -> Option<Opened> {
        self.state.lock().reopen(node, opener)
    }

    /// Takes the handles that have been kept for so long.
    pub fn take_closed(&self, age: Duration) -> Vec<u64> {
        self.state.lock().closed.take_old(age)
    }
}
