//! The table of nodes. A node is a file that the host's kernel knows by a number, and home by an `O_PATH` descriptor
//! (see `fd_cache`).
//!
//! Nodes outlive a host: each connection has its own count of lookups, and a node goes when no
//! connection counts it any more.

pub mod fd_cache;
mod known;
pub mod removed;

use self::fd_cache::{CachedFd, FdCache};
use self::known::Known;
use super::handles::Handle;
use crate::devices::{Device, Found};
use crate::proto::TOKEN_DIR_ID;
use crate::proto::fuse::{Answer, ROOT_ID};
use crate::proto::paths::Goal;
use parking_lot::Mutex;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Weak};

use foldhash::HashMap;
use nix::errno::Errno;

/// Most nodes in the table.
const MAX_NODES: usize = 1 << 20;
/// The room that is left in the table when hosts are asked to forget nodes.
const LAST_NODES: usize = MAX_NODES / 4;

/// Identity of a file: two lookups with the same key give the same node. The mount counts: the same directory reached
/// by two bind mounts has different mounts below it. So does the view: below a directory handle the tree is shown a
/// second time, since the kernel allows a directory only one place in its tree (`d_splice_alias`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Key {
    /// 0 for the tree itself, else the number of the directory handle by which the file was reached.
    pub view: u64,
    pub mount: u64,
    pub dev: u64,
    /// [`Found::own_number`].
    pub ino: u64,
}

impl Key {
    /// The key of a file in a view.
    pub fn of(found: &Found, view: u64) -> Key {
        Key { view, mount: found.mount(), dev: found.dev(), ino: found.own_number() }
    }
}

/// The file or link that a node stands for.
pub enum Body {
    /// A file of the tree.
    File(CachedFd),
    /// An open stream or directory of the deputy. The handle may end before the node does: the
    /// kernel may keep the name for a while, and a pipe's other end must not wait for that.
    Handle(Weak<Handle>, bool), // and whether it is a stream
    /// The directory of handles.
    TokenDir,
    /// A link in the directory of handles. It leads to the place of a directory, or to one this many levels above it.
    Link(Goal, usize),
}

/// One file as the host's kernel knows it.
pub struct Node {
    pub id: u64,
    pub body: Body,
    /// View that the node's subdirectories belong to ([`Key::view`]); for a handle's node, the handle's number.
    pub view: u64,
    /// Type at home (`S_IFMT` bits).
    pub kind: u32,
    /// File system on which the file lies; absent for the directory of handles and its links.
    pub device: Option<Device>,
    /// For a directory: the place at which a host has found it.
    pub place: Known,
}

impl Node {
    /// A node that is no file of the tree.
    pub fn new(id: u64, body: Body, kind: u32) -> Node {
        Node { id, body, view: 0, kind, device: None, place: Known::default() }
    }

    /// The node of a file that was `found`.
    pub fn of_file(id: u64, mut kept: CachedFd, view: u64, found: &Found) -> Node {
        let is_on_full_disk = found.device.changes_only_here
            && kept.if_open().is_some_and(|file| crate::devices::is_nearly_full(file.as_fd()));
        match found.kind() {
            libc::S_IFDIR if is_on_full_disk => kept.anchor_mount(),
            libc::S_IFDIR => {}
            kind if found.device.is_nfs || is_on_full_disk && kind == libc::S_IFREG => kept.make_brief(),
            _ => {}
        }
        Node { view, device: Some(found.device), ..Node::new(id, Body::File(kept), found.kind()) }
    }

    /// Whether the file may be open here while no guest has it open.
    pub fn may_stay_open(&self) -> bool {
        !matches!(&self.body, Body::File(kept) if kept.is_brief())
    }

    /// Whether inotify(7) tells of each change of the node.
    pub fn is_leasable(&self) -> bool {
        matches!(
            (&self.body, self.view, self.kind),
            (Body::File(_), 0, libc::S_IFREG | libc::S_IFDIR | libc::S_IFLNK)
        ) && self.device.is_some_and(|device| device.changes_only_here)
    }

    /// A descriptor of the node; `EPERM` for the directory of handles, in which nothing can be made.
    pub fn fd(&self) -> Answer<NodeFd> {
        match &self.body {
            Body::File(kept) => kept.fd().map(NodeFd::File),
            Body::Handle(handle, _) => handle.upgrade().map(NodeFd::Handle).ok_or(Errno::ESTALE),
            Body::TokenDir | Body::Link(..) => Err(Errno::EPERM),
        }
    }

    /// Whether the node is a stream, which the host's kernel is told to be a regular file.
    pub fn is_stream(&self) -> bool {
        matches!(self.kind, libc::S_IFIFO | libc::S_IFCHR) || matches!(&self.body, Body::Handle(_, true))
    }
}

/// A node's descriptor, which stays open as long as this lives.
pub enum NodeFd {
    /// The node's own descriptor.
    File(Arc<OwnedFd>),
    /// The descriptor of the node's handle.
    Handle(Arc<Handle>),
}

impl AsFd for NodeFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            NodeFd::File(fd) => fd.as_fd(),
            NodeFd::Handle(handle) => handle.file.as_fd(),
        }
    }
}

struct Entry {
    node: Arc<Node>,
    key: Option<Key>,
    /// Lookups by connection; nearly always one.
    lookups: Vec<(u64, u64)>,
}

#[derive(Default)]
struct Table {
    nodes: HashMap<u64, Entry>,
    by_key: HashMap<Key, u64>,
    next: u64,
    /// The value of `next` when hosts were last asked to forget nodes.
    crowded_at: u64,
}

pub struct Nodes {
    table: Mutex<Table>,
    pub fd_cache: Arc<FdCache>,
    fixed: [Arc<Node>; 2],
}

impl Nodes {
    /// A table with the root in it.
    pub fn new(root: OwnedFd, found: &Found, fd_cache: Arc<FdCache>) -> Nodes {
        let root = Node::of_file(ROOT_ID, CachedFd::new(&fd_cache, ROOT_ID, found.mount(), root), 0, found);
        let token = Node::new(TOKEN_DIR_ID, Body::TokenDir, libc::S_IFDIR);
        let table = Table { next: TOKEN_DIR_ID + 1, ..Table::default() };
        Nodes { table: Mutex::new(table), fd_cache, fixed: [Arc::new(root), Arc::new(token)] }
    }

    /// The node `id`; `ESTALE` if it is not known.
    pub fn get(&self, id: u64) -> Answer<Arc<Node>> {
        match id {
            ROOT_ID => Ok(Arc::clone(&self.fixed[0])),
            TOKEN_DIR_ID => Ok(Arc::clone(&self.fixed[1])),
            _ => self.table.lock().nodes.get(&id).map(|e| Arc::clone(&e.node)).ok_or(Errno::ESTALE),
        }
    }

    /// The number of the file with this `key`, if there is one.
    pub fn number(&self, key: &Key) -> Option<u64> {
        self.table.lock().by_key.get(key).copied()
    }

    /// Whether hosts are to be asked to forget nodes, as the table or the descriptors run out. They are asked again after each quarter
    /// of the room that was left.
    pub fn are_crowded(&self) -> bool {
        let mut table = self.table.lock();
        let room =
            self.fd_cache.last_few().or((table.nodes.len() + LAST_NODES > MAX_NODES).then_some(LAST_NODES));
        let is_due = room.is_some_and(|room| table.next - table.crowded_at > room as u64 / 4);
        if is_due {
            table.crowded_at = table.next;
        }
        is_due
    }

    /// The number for the file `fd` with this `key`, counted as looked up once by `connection`. Without a key the file
    /// gets a node of its own.
    pub fn enter_file(
        &self,
        connection: u64,
        key: Option<Key>,
        mount: u64,
        mut fd: OwnedFd,
        make: impl FnOnce(u64, CachedFd) -> Node,
    ) -> Answer<u64> {
        let table = &mut *self.table.lock();
        let known = key.and_then(|k| table.by_key.get(&k).copied());
        if let Some(entry) = known.and_then(|id| table.nodes.get_mut(&id))
            && let Body::File(kept) = &entry.node.body
        {
            match kept.is(fd, entry.node.device.is_some_and(|device| !device.local || device.is_zfs)) {
                Ok(()) => {
                    entry.count(connection);
                    let id = entry.node.id;
                    self.keep_few(table);
                    return Ok(id);
                }
                // Another file has taken the place of a removed one: the old node has no name any more.
                Err(other) => fd = other,
            }
            entry.key = None;
        }
        let id =
            table.insert(connection, key, |id| make(id, CachedFd::new(&self.fd_cache, id, mount, fd)))?;
        self.keep_few(table);
        Ok(id)
    }

    /// Counts one more look-up of a node.
    pub fn count(&self, connection: u64, id: u64) {
        self.table.lock().nodes.entry(id).and_modify(|entry| entry.count(connection));
    }

    /// Closes the brief descriptors (`fd_cache.rs`) before the answer to a request about the node `asked`.
    pub fn close_brief(&self, asked: u64) {
        let act = |id, act: fn(&Node, &CachedFd)| {
            if let Ok(node) = self.get(id)
                && let Body::File(kept) = &node.body
            {
                act(&node, kept);
            }
        };
        self.fd_cache.close_brief(|id| {
            act(asked, |node, kept| {
                if node.kind == libc::S_IFDIR {
                    kept.anchor_mount()
                }
            });
            act(id, |_, kept| _ = kept.close());
        });
    }

    /// Closes some descriptors if there are many. A request may open that of a node which was found long ago.
    pub fn keep_few_descriptors(&self) {
        if self.fd_cache.is_full() {
            self.keep_few(&self.table.lock());
        }
    }

    fn keep_few(&self, table: &Table) {
        if self.fd_cache.is_full() {
            self.fd_cache.close_some(self.fd_cache.nodes().iter().filter_map(|id| {
                let node = &table.nodes.get(id)?.node;
                let Body::File(kept) = &node.body else { return None };
                // Files are found again through a folder, and all folders may be in use.
                if node.kind == libc::S_IFDIR && node.device.is_some_and(|device| device.local) {
                    kept.anchor_mount();
                }
                Some(kept)
            }));
        }
    }

    /// The number for a node without a file of its own.
    pub fn enter(&self, connection: u64, key: Key, make: impl FnOnce(u64) -> Node) -> Answer<u64> {
        let table = &mut *self.table.lock();
        if let Some(id) = table.by_key.get(&key).copied()
            && let Some(entry) = table.nodes.get_mut(&id)
        {
            entry.count(connection);
            return Ok(id);
        }
        table.insert(connection, Some(key), make)
    }

    /// The kernel behind `connection` has forgotten `count` lookups of `id`. Returns whether the node has ended.
    pub fn forget(&self, connection: u64, id: u64, count: u64) -> bool {
        let mut table = self.table.lock();
        let Some(entry) = table.nodes.get_mut(&id) else { return false };
        if let Some(own) = entry.lookups.iter_mut().find(|(c, _)| *c == connection) {
            own.1 = own.1.saturating_sub(count);
        }
        entry.lookups.retain(|(_, n)| *n > 0);
        let gone = if entry.lookups.is_empty() { table.remove(id) } else { None };
        drop(table); // closing a file may take time
        gone.is_some()
    }

    /// Forgets all lookups of the kernel behind `connection`, which is gone. Returns the nodes that have ended.
    pub fn forget_connection(&self, connection: u64) -> Vec<u64> {
        let mut table = self.table.lock();
        for entry in table.nodes.values_mut() {
            entry.lookups.retain(|(c, _)| *c != connection);
        }
        let unused: Vec<u64> =
            table.nodes.iter().filter(|(_, e)| e.lookups.is_empty()).map(|(id, _)| *id).collect();
        let gone: Vec<_> = unused.into_iter().filter_map(|id| table.remove(id)).collect();
        drop(table);
        gone.into_iter().map(|entry| entry.node.id).collect()
    }

    /// Number of nodes, besides the two fixed ones.
    pub fn len(&self) -> usize {
        self.table.lock().nodes.len()
    }

    /// Closes all descriptors whose files can be found again.
    pub fn close_all(&self) {
        let table = self.table.lock();
        // The files of a mount can be found again once one of its folders has been closed.
        for entry in table.nodes.values().chain(table.nodes.values()) {
            if let Body::File(kept) = &entry.node.body {
                kept.close();
            }
        }
    }
}

impl Entry {
    fn count(&mut self, connection: u64) {
        match self.lookups.iter_mut().find(|(c, _)| *c == connection) {
            Some((_, count)) => *count = count.saturating_add(1),
            None => self.lookups.push((connection, 1)),
        }
    }
}

impl Table {
    fn insert(&mut self, connection: u64, key: Option<Key>, make: impl FnOnce(u64) -> Node) -> Answer<u64> {
        if self.nodes.len() >= MAX_NODES {
            return Err(Errno::ENFILE);
        }
        let id = self.next;
        self.next += 1;
        if let Some(key) = key {
            self.by_key.insert(key, id);
        }
        let node = Arc::new(make(id));
        self.nodes.insert(id, Entry { node, key, lookups: vec![(connection, 1)] });
        Ok(id)
    }

    fn remove(&mut self, id: u64) -> Option<Entry> {
        let entry = self.nodes.remove(&id)?;
        if let Some(key) = &entry.key {
            self.by_key.remove(key);
        }
        Some(entry)
    }
}
