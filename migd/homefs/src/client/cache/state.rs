//! The facts that a host holds, and the nodes that they are about.
//!
//! Home counts a look-up of a node each time that it names the node. The host gives all of them back at once, when neither the kernel
//! nor a name here has the node. Home then ends the node's leases without a recall, so its facts go too.

use super::closed::{Closed, Opener, opener_of};
use super::list::List;
use super::misses::{Credit, Kind, Misses};
use super::recent::Recent;
use super::stat_cache::StatCaches;

use crate::lease::{Holder, Lease, Object, Part};
use crate::proto::fuse::{Answer, InHeader, ROOT_ID, Request, op};
use crate::proto::{Entry, Fact, Opened, Outcome, Reply, Stat, Version};
use foldhash::HashMap;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Most missing names that the kernel remembers on the strength of one list.
const MOST_MISSING: usize = 4096;
/// Most replies that are kept for one node.
const MOST_REPLIES: usize = 32;

/// A request whose reply can be repeated.
#[derive(PartialEq, Eq)]
pub struct Question(u32, (u32, u32), Vec<u8>);

impl Question {
    pub fn of(request: Request<'_>) -> Question {
        Question(request.header.opcode, request.header.user(), request.body.to_vec())
    }
}

struct Name {
    /// `None`: the name is missing.
    node: Option<u64>,
    /// The kernel remembers the name.
    is_in_kernel: bool,
}

/// The facts that are kept under one lease.
#[derive(Default)]
pub struct Facts {
    names: HashMap<Vec<u8>, Name>,
    stat: Option<Box<Stat>>,
    list: Option<Arc<List>>,
    replies: Vec<(Question, Answer<Vec<u8>>)>,
    version: Option<Version>,
}

/// A file that home has named.
#[derive(Default)]
pub struct Node {
    /// The look-ups that home has counted.
    counted: u64,
    /// The look-ups of the kernel, and of [`Recent`].
    pub uses: u64,
    /// The leased names that lead here, with their folders.
    pub names: Vec<(u64, Vec<u8>)>,
    pub is_folder: bool,
    pub is_stream: bool,
    /// The kernel has no pages from before this version.
    pub pages: Option<Version>,
    /// The kernel has read pages.
    pub has_pages: bool,
    /// The number of open files that are read through the pages, and may be mapped.
    pub readers: usize,
    /// A guest has mapped the file shared, or has come with it.
    pub is_mapped: bool,
    pub misses: Misses,
}

/// The work that follows a change of the state.
#[derive(Default)]
pub struct Effects {
    /// Names that the kernel has to drop, with their folders.
    pub expired: Vec<(u64, Vec<u8>)>,
    /// Open files that have changed, and of which the kernel has pages.
    pub stale: Vec<u64>,
    /// Changed files that are mapped. An access behind the length that the kernel knows gets `SIGBUS`, without a request.
    pub mapped: Vec<u64>,
    /// Handles that home is to close.
    pub closed: Vec<u64>,
    /// Nodes that home is to forget, with their look-ups.
    pub forgotten: Vec<(u64, u64)>,
}

pub struct State {
    pub holder: Holder<Facts>,
    nodes: HashMap<u64, Node>,
    pub closed: Closed,
    recent: Option<Recent>,
    pub credit: Credit,
    /// The files that have changed since a move opened them.
    pub changed: BTreeSet<u64>,
    stat_caches: Arc<StatCaches>,
    /// Nodes that may have lost their last use.
    released: Vec<u64>,
    effects: Effects,
}

impl State {
    pub fn new(stat_caches: Arc<StatCaches>) -> State {
        let nodes =
            HashMap::from_iter([(ROOT_ID, Node { uses: u64::MAX / 2, is_folder: true, ..Node::default() })]);
        let (holder, closed, recent, credit, changed, released, effects) = Default::default();
        State { holder, nodes, closed, recent, credit, changed, stat_caches, released, effects }
    }

    pub fn node(&self, node: u64) -> Option<&Node> {
        self.nodes.get(&node)
    }

    pub fn node_mut(&mut self, node: u64) -> Option<&mut Node> {
        self.nodes.get_mut(&node)
    }

    pub fn change_node(&mut self, node: u64, change: impl FnOnce(&mut Node)) {
        self.nodes.entry(node).and_modify(change);
    }

    pub fn stat(&self, node: u64) -> Option<Stat> {
        self.holder.get(Object::attributes(node))?.stat.as_deref().copied()
    }

    /// [`State::stat`], or what home has just found for this thread.
    pub fn take_stat(&mut self, thread: u32, node: u64) -> Option<Stat> {
        self.stat(node).or_else(|| self.recent.as_mut()?.take_stat(thread, node))
    }

    pub fn list(&self, folder: u64) -> Option<&Arc<List>> {
        self.holder.get(Object::attributes(folder))?.list.as_ref()
    }

    pub fn version(&self, node: u64) -> Option<Version> {
        self.holder.get(Object::contents(node))?.version
    }

    /// The node to which a leased name leads. `Some(None)`: the name is missing.
    pub fn name(&self, folder: u64, name: &[u8]) -> Option<Option<u64>> {
        let known = self.holder.get(Object::name(folder, name)).and_then(|facts| facts.names.get(name));
        known.map(|known| known.node).or_else(|| self.list(folder)?.lacks(name).then_some(None))
    }

    /// The entry of a name, counted as the kernel's.
    pub fn look_up(&mut self, thread: u32, folder: u64, name: &[u8]) -> Option<Option<Entry>> {
        let found =
            self.name(folder, name).or_else(|| self.recent.as_mut()?.take_name(thread, folder, name))?;
        let Some(node) = found else { return Some(None) };
        let stat = self.stat(node).or_else(|| self.recent.as_ref()?.stat(thread, node))?;
        if self.node(node).is_some_and(|node| node.uses == 0) {
            self.credit.note_use(Kind::LookUp);
        }
        self.count(node);
        Some(Some(Entry { node, stat }))
    }

    pub fn count(&mut self, node: u64) {
        self.nodes.entry(node).and_modify(|node| node.uses += 1);
    }

    /// Notes that the kernel remembers a name, if all that it would rely on is leased. Returns the entry for it then. Only a LOOKUP
    /// tells the kernel a file's length before an open, so a file's names last no longer than its attributes.
    pub fn give_to_kernel(&mut self, folder: u64, name: &[u8], found: Option<Entry>) -> Option<Entry> {
        let node = found.map(|entry| entry.node);
        (self.name(folder, name)? == node).then_some(())?;
        let entry = match found {
            Some(entry) if entry.stat.kind() == libc::S_IFDIR => {
                Entry { stat: self.stat(entry.node).unwrap_or(entry.stat), ..entry }
            }
            Some(Entry { node, .. }) => Entry { node, stat: self.stat(node)? },
            None => Entry::default(),
        };
        match self.known_name(folder, name) {
            Some(known) => known.is_in_kernel = true,
            None => {
                let listed = self
                    .holder
                    .get_mut(Object::attributes(folder))
                    .filter(|it| it.names.len() < MOST_MISSING)?;
                listed.names.insert(name.to_vec(), Name { node, is_in_kernel: true });
            }
        }
        Some(entry)
    }

    fn known_name(&mut self, folder: u64, name: &[u8]) -> Option<&mut Name> {
        let has_it =
            |object: &Object| self.holder.get(*object).is_some_and(|facts| facts.names.contains_key(name));
        let object = [Object::name(folder, name), Object::attributes(folder)].into_iter().find(has_it)?;
        self.holder.get_mut(object)?.names.get_mut(name)
    }

    /// Notes that the caller sees to the expiry of a name. Returns whether the kernel remembers it.
    pub fn take_from_kernel(&mut self, folder: u64, name: &[u8]) -> bool {
        self.known_name(folder, name).is_some_and(|known| std::mem::take(&mut known.is_in_kernel))
    }

    pub fn repeated(&self, node: u64, question: &Question) -> Option<Answer<Vec<u8>>> {
        let replies = &self.holder.get(Object::attributes(node))?.replies;
        replies.iter().find(|(known, _)| known == question).map(|(_, reply)| reply.clone())
    }

    pub fn keep_reply(&mut self, lease: Lease, question: Question, reply: Answer<Vec<u8>>) {
        if self.holder.holds(lease)
            && let Some(facts) =
                self.holder.get_mut(lease.object).filter(|facts| facts.replies.len() < MOST_REPLIES)
        {
            facts.replies.push((question, reply));
        }
    }

    /// Keeps an open file for the next open. `false`: home is to close it.
    pub fn keep_closed(&mut self, node: u64, opener: Opener, file: Opened) -> bool {
        let is_leased =
            file.lease.is_some_and(|lease| self.holder.holds(lease)) && file.version == self.version(node);
        is_leased && self.closed.keep(node, opener, file)
    }

    /// Takes a file that was kept for this opener.
    pub fn reopen(&mut self, node: u64, opener: Opener) -> Option<Opened> {
        let file = (!self.holder.is_written(node)).then(|| self.closed.take(node, opener))??;
        if self.node(node).is_some_and(|node| !node.is_folder && node.pages.is_none()) {
            self.credit.note_use(Kind::Open);
        }
        Some(file)
    }

    pub fn show(&self, node: u64) -> bool {
        self.stat(node).inspect(|stat| self.stat_caches.show(stat)).is_some()
    }

    pub fn show_all(&self) {
        self.nodes.keys().for_each(|node| _ = self.show(*node));
    }

    pub fn begin_write(&mut self, node: u64) {
        self.end_recent();
        self.stat(node).inspect(|stat| self.stat_caches.hide(stat));
        self.holder.begin_write(node);
    }

    /// Takes the recalls and facts of a reply, and counts its entries as the kernel's. Returns the lease under which it may be repeated.
    pub fn accept(&mut self, reply: &mut Reply, request: &InHeader) -> Option<Lease> {
        let is_next_reply = self.recent.as_ref().is_some_and(|recent| recent.is_for(request.pid));
        self.recall_all(&reply.recalls);
        match &reply.result {
            Ok(Outcome::Entry(entry) | Outcome::FixedEntry(entry) | Outcome::Created(entry, _)) => {
                self.enter(entry)
            }
            Ok(Outcome::OpenedHandles(all)) => all.iter().for_each(|(entry, _)| self.enter(entry)),
            _ => {}
        }
        let (mut recent, mut repeatable) = (Recent::new(request.pid), None);
        for (index, (lease, fact)) in std::mem::take(&mut reply.facts).into_iter().enumerate() {
            let lease = lease.filter(|lease| self.nodes.contains_key(&lease.object.node));
            match (lease, fact) {
                (_, Fact::Name { folder, name, node }) => {
                    node.inspect(|node| self.nodes.entry(*node).or_default().counted += 1);
                    self.released.extend(node);
                    match lease {
                        Some(lease) => self.accept_name(lease, name, node),
                        // The first name is the one that the request has asked for.
                        None if index == 0 && request.opcode == op::LOOKUP => {}
                        None => {
                            node.inspect(|node| self.count(*node));
                            recent.add_name(folder, name, node);
                        }
                    }
                }
                (_, Fact::Stat { node, stat }) => {
                    self.nodes.entry(node).and_modify(|node| node.learn(&stat));
                    match lease {
                        Some(lease) => self.accept_stat(lease, stat),
                        None => recent.add_stat(node, stat),
                    }
                }
                (_, Fact::Opened { node, file }) => {
                    let handle = file.handle;
                    if !self.keep_closed(node, opener_of(request, 0), file) {
                        self.effects.closed.push(handle);
                    }
                }
                (Some(lease), Fact::List { entries, .. }) => {
                    self.holder.accept(lease).list = Some(Arc::new(List::new(entries)))
                }
                (Some(lease), Fact::Contents { version, .. }) => {
                    self.holder.accept(lease).version = Some(version)
                }
                (Some(lease), Fact::Repeatable) => {
                    self.holder.accept(lease);
                    repeatable = Some(lease);
                }
                (None, _) => {}
            }
        }
        self.recent = Some(recent);
        if !is_next_reply {
            self.end_recent();
        }
        repeatable
    }

    fn enter(&mut self, entry: &Entry) {
        let node = self.nodes.entry(entry.node).or_default();
        (node.counted, node.uses) = (node.counted + 1, node.uses + 1);
        node.learn(&entry.stat);
    }

    fn accept_name(&mut self, lease: Lease, name: Vec<u8>, node: Option<u64>) {
        let names = &mut self.holder.accept(lease).names;
        if !names.contains_key(&name) {
            names.insert(name.clone(), Name { node, is_in_kernel: false });
            if let Some(node) = node {
                self.change_node(node, |node| node.names.push((lease.object.node, name)));
            }
        }
    }

    fn accept_stat(&mut self, lease: Lease, stat: Stat) {
        let old = self.holder.accept(lease).stat.replace(Box::new(stat));
        old.inspect(|old| self.stat_caches.hide(old));
        self.show(lease.object.node);
    }

    /// Applies the recalls of a message from home.
    pub fn recall_all(&mut self, objects: &[Object]) {
        self.end_recent();
        objects.iter().for_each(|object| self.recall(*object));
    }

    /// Notes that a thread asks home for a name.
    pub fn expect_recent(&mut self, thread: u32) {
        self.end_recent();
        self.recent = Some(Recent::new(thread));
    }

    pub fn end_recent(&mut self) {
        for node in self.recent.take().into_iter().flat_map(Recent::into_nodes) {
            self.release(node, 1);
        }
    }

    fn recall(&mut self, object: Object) {
        let node = object.node;
        let is_length = object.part == Part::Length;
        match self.node(node).filter(|node| is_length || object.part == Part::Attributes && node.readers > 0)
        {
            Some(known) if is_length || known.is_mapped => match self.holder.is_written(node) {
                true => self.effects.stale.push(node),
                false => self.effects.mapped.push(node),
            },
            Some(known) if known.has_pages => self.effects.stale.push(node),
            _ => {}
        }
        let Some(facts) = self.holder.recall(object) else { return };
        for (name, known) in facts.names {
            if let Some(found) = known.node
                && self.unlink(found, node, &name)
            {
                // Home hears of a folder's removal only when nobody has it open.
                self.recall(Object::attributes(found));
            }
            if known.is_in_kernel && self.nodes.contains_key(&node) {
                self.effects.expired.push((node, name));
            }
        }
        if matches!(object.part, Part::Name(_)) {
            return;
        }
        facts.stat.inspect(|stat| self.stat_caches.hide(stat));
        self.effects.closed.extend(self.closed.take_all_of(node));
        let Some(known) = self.nodes.get_mut(&node).filter(|_| object.part == Part::Attributes) else {
            return;
        };
        facts.list.inspect(|_| known.misses.lose_list());
        for (folder, name) in if known.is_folder { Vec::new() } else { known.names.clone() } {
            if self.take_from_kernel(folder, &name) {
                self.effects.expired.push((folder, name));
            }
        }
    }

    /// Takes a name from its node. Returns whether that is a folder.
    fn unlink(&mut self, node: u64, folder: u64, name: &[u8]) -> bool {
        self.released.push(node);
        let Some(node) = self.nodes.get_mut(&node) else { return false };
        node.names.retain(|(of, other)| (*of, &other[..]) != (folder, name));
        node.is_folder
    }

    fn release(&mut self, node: u64, count: u64) {
        self.nodes.entry(node).and_modify(|node| node.uses = node.uses.saturating_sub(count));
        self.released.push(node);
    }

    /// Ends so many of the kernel's look-ups of a node. With the last one, its names go too.
    pub fn forget(&mut self, node: u64, count: u64) {
        self.release(node, count);
        let Some(unused) = self.nodes.get_mut(&node).filter(|node| node.uses == 0) else { return };
        for (folder, name) in std::mem::take(&mut unused.names) {
            self.holder.get_mut(Object::name(folder, &name)).map(|facts| facts.names.remove(&name));
        }
    }

    pub fn forget_unused(&mut self) {
        let unused: Vec<u64> =
            self.nodes.iter().filter(|(_, node)| node.uses == 0).map(|(id, _)| *id).collect();
        unused.into_iter().for_each(|node| self.forget(node, 0));
    }

    /// Forgets the nodes that nobody has any more, and returns what has to be done.
    pub fn take_effects(&mut self) -> Effects {
        while let Some(id) = self.released.pop() {
            if self.nodes.get(&id).is_some_and(|node| node.uses == 0 && node.names.is_empty()) {
                self.effects.forgotten.extend(self.nodes.remove(&id).map(|node| (id, node.counted)));
                self.holder.objects_of(id).into_iter().for_each(|object| self.recall(object));
            }
        }
        std::mem::take(&mut self.effects)
    }
}

impl Node {
    fn learn(&mut self, stat: &Stat) {
        (self.is_folder, self.is_stream) = (stat.kind() == libc::S_IFDIR, stat.is_stream);
    }
}
