//! Grants and recalls [leases](crate::lease), by what inotify(7) tells of home's files.
//!
//! Each message that can tell a guest something is sent under this module's lock, after the events so far have been read. A change
//! makes its event before its call returns, so the recall is ahead of anything that its maker says next.
//!
//! Only file systems that no other machine changes are leased. The time of the last access is as old as its lease.

pub mod versions;
mod watch_limit;
mod watches;

pub(super) use self::watch_limit::new_inotify;
pub(super) use self::watches::{Events, lets_everybody};

use self::watches::Watches;
use super::Shared;
use super::connections::Connection;
use super::handles::Handle;
use super::nodes::Node;
use crate::lease::{Change, Grantor, Lease, Object};
use crate::proto::{self, MOST_ITEMS, Reply, ToHost};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most leases of a job. Each missing name that was looked up has one.
const MOST_LEASES: usize = 1 << 18;
/// Least time between two evictions. In between, a full table grants nothing. So a tree that is too large keeps its first files
/// for the next walk.
const EVICTS_EVERY: Duration = Duration::from_secs(5);

pub struct Leases(Mutex<State>);

struct State {
    grantor: Grantor,
    watches: Watches,
    /// Ended leases of which hosts have yet to hear.
    recalls: Vec<Object>,
    evicted: Instant,
    are_withheld: bool,
}

impl State {
    fn changed(&mut self, node: u64, change: Change<'_>) {
        self.recalls.extend(self.grantor.changed(node, change));
        if !self.grantor.has_leases(node) {
            self.watches.remove(node);
        }
    }

    fn end_all(&mut self) {
        self.recalls.extend(self.grantor.end_all());
        self.watches.oldest(usize::MAX).into_iter().for_each(|node| self.watches.remove(node));
    }

    /// Ends the leases that the events so far have broken.
    fn take_events(&mut self) {
        let Some(events) = self.watches.take_events() else { return self.end_all() };
        for event in &events {
            for node in self.watches.nodes_of(event) {
                let is_quiet =
                    || !self.grantor.is_leased(Object::contents(node)) || !self.watches.may_have_writer(node);
                if let Some(change) = event.change().filter(|_| !(event.is_open() && is_quiet())) {
                    self.changed(node, change);
                }
                if self.watches.has_other_length(node) {
                    self.changed(node, Change::Length);
                }
            }
        }
    }

    /// Watches a node, if there is room.
    fn watch(&mut self, node: &Node) -> Option<&mut watches::Watch> {
        (!self.are_withheld).then_some(())?;
        let is_full = self.grantor.count() >= MOST_LEASES || self.watches.lack_room_for(node.id);
        if is_full {
            (self.evicted.elapsed() >= EVICTS_EVERY).then_some(())?;
            self.evicted = Instant::now();
            let some = self.watches.oldest(self.watches.count().div_ceil(8));
            some.into_iter().for_each(|node| self.changed(node, Change::Everything));
        }
        self.watches.add(node)
    }

    /// Sends the recalls to all hosts. `beside` gets them with its reply instead, if they are few.
    fn send_recalls(&mut self, shared: &Shared, beside: Option<u64>) -> Vec<Object> {
        shared.streams.pipe_room.tell(shared);
        shared.stand_ins.get().inspect(|stand_ins| stand_ins.tell_of_newcomers());
        self.take_events();
        let recalls = std::mem::take(&mut self.recalls);
        let beside = beside.filter(|_| recalls.len() <= MOST_ITEMS);
        for some in recalls.chunks(MOST_ITEMS) {
            let others =
                shared.connections.all().into_iter().filter(|connection| Some(connection.id) != beside);
            others.for_each(|connection| connection.send(&ToHost::Recall(some.to_vec())));
        }
        if beside.is_some() { recalls } else { Vec::new() }
    }
}

impl Leases {
    /// `among`: a process that has the mounts of the files.
    pub fn new(among: i32) -> Leases {
        Leases(Mutex::new(State {
            grantor: Grantor::default(),
            watches: Watches::new(among),
            recalls: Vec::new(),
            evicted: Instant::now(),
            are_withheld: false,
        }))
    }

    /// The means to wait for events without the lock.
    pub fn events(&self, among: i32) -> Events {
        self.0.lock().watches.events(among)
    }

    /// The lease for what is found of a node next. `None`: the node cannot be watched.
    pub fn begin(&self, node: &Node, object: Object) -> Option<Lease> {
        let mut state = node.is_leasable().then(|| self.0.lock())?;
        state.watch(node)?;
        Some(state.grantor.begin(object))
    }

    /// [`Leases::begin`] for names in a folder. A host lets all its guests use them, so all must have the right to look them up.
    pub fn begin_in_folder(&self, shared: &Shared, folder: &Node, object: Object) -> Option<Lease> {
        let is_one_user = shared.identity.is_one();
        let mut state = (folder.is_leasable() && folder.kind == libc::S_IFDIR).then(|| self.0.lock())?;
        (state.watch(folder)?.is_public(folder) || is_one_user).then_some(())?;
        Some(state.grantor.begin(object))
    }

    /// [`Leases::begin`] for the contents of a file that is open for reading. The caller has to make sure next that it has no writer.
    fn begin_contents(&self, node: &Node, reader: &Arc<Handle>) -> Option<Lease> {
        let mut state = node.is_leasable().then(|| self.0.lock())?;
        state.watch(node)?;
        state.watches.hear_opens(node, reader)?;
        Some(state.grantor.begin(Object::contents(node.id)))
    }

    /// Leases the length of a file that is mapped by this handle. truncate(2) changes it without an open, which would wait.
    pub fn begin_length(&self, node: &Node, mapped: &Arc<Handle>) -> Option<Lease> {
        let mut state = node.is_leasable().then(|| self.0.lock())?;
        if !state.grantor.is_leased(Object::length(node.id)) {
            state.watch(node)?.length = Some((mapped.length()?, Arc::downgrade(mapped)));
        }
        Some(state.grantor.begin(Object::length(node.id)))
    }

    /// Sends a reply behind the recalls of all that has changed, and with the leases that still hold.
    pub fn reply(
        &self,
        shared: &Shared,
        connection: &Connection,
        mut reply: Reply,
        payload: &[u8],
        is_awaited: bool,
    ) {
        let mut state = self.0.lock();
        reply.recalls = state.send_recalls(shared, Some(connection.id));
        for (lease, _) in &mut reply.facts {
            lease.take_if(|lease| !state.grantor.holds(*lease));
        }
        connection.send_frame(proto::encode(&ToHost::Reply(Box::new(reply)), &[payload]), is_awaited);
    }

    /// Recalls the leases of all that has changed.
    pub fn tell(&self, shared: &Shared) {
        self.0.lock().send_recalls(shared, None);
    }

    /// Recalls the leases on a node's attributes and contents, after a change that makes no event.
    pub fn recall(&self, shared: &Shared, node: u64) {
        self.0.lock().changed(node, Change::Contents);
        self.tell(shared);
    }

    pub fn recall_all(&self, shared: &Shared) {
        self.0.lock().end_all();
        self.tell(shared);
    }

    /// Ends all leases and grants none, or grants them again. The recalls go with the next message.
    pub fn withhold(&self, are_withheld: bool) {
        let mut state = self.0.lock();
        if !std::mem::replace(&mut state.are_withheld, are_withheld) && are_withheld {
            state.end_all();
        }
    }

    /// Ends the leases of a node that no host knows any more.
    pub fn forget(&self, node: u64) {
        let mut state = self.0.lock();
        state.grantor.changed(node, Change::Everything);
        state.watches.remove(node);
    }

    /// Looks for changes that make no event: `zfs rollback`, `zfs receive`, and changes in the layers of an overlay. No program that
    /// works with the files makes them, so it is enough to look at some of the files in each turn.
    pub fn find_silent_changes(&self, shared: &Shared, turn: u64) {
        let mut files = self.0.lock().watches.stamps_of_turn(turn);
        files.retain(|(node, old)| {
            shared.nodes.keep_few_descriptors();
            shared.nodes.get(*node).is_ok_and(|node| watches::stamp(&node) != *old)
        });
        files.into_iter().for_each(|(node, _)| self.0.lock().changed(node, Change::Everything));
        self.tell(shared);
    }
}
