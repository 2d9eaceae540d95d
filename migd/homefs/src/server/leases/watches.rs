//! The watches of inotify(7) on which leases rest, and the meaning of their events.
//!
//! Each file is watched itself, since a folder hears nothing of what is done to a file by another of its names.

use super::watch_limit::{WatchLimit, new_inotify};
use crate::lease::Change;
use crate::proto::fuse::Reader;
use crate::server::handles::Handle;
use crate::server::nodes::Node;
use crate::server::number;
use foldhash::HashMap;
use linux::file_lock::nobody_writes;
use linux::rights::with_capabilities;
use linux::{inotify, xattr};
use lru::LruCache;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use smallvec::SmallVec;
use std::ffi::CStr;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The events of a folder's names.
const OF_NAMES: u32 = libc::IN_CREATE | libc::IN_DELETE | libc::IN_MOVE;
/// The events of any file. A store through a mapping makes none, but the end of the mapping does.
const OF_FILE: u32 = libc::IN_ATTRIB | libc::IN_MODIFY | libc::IN_MOVE_SELF | libc::IN_DELETE_SELF;
/// About so many files are looked at for silent changes in a turn.
const IN_A_TURN: usize = 2048;

/// A file's time of last change, and its blocks, which ZFS counts some seconds after a write. `None`: the file is gone.
pub type Stamp = Option<(i64, u32, u64)>;

pub fn stamp(node: &Node) -> Stamp {
    let found = linux::statx::statx_fd(node.fd().ok()?.as_fd(), libc::AT_STATX_DONT_SYNC).ok()?;
    Some((found.stx_ctime.tv_sec, found.stx_ctime.tv_nsec, found.stx_blocks))
}

/// Whether everybody has these bits of the mode, and no access control list shuts somebody out.
pub fn lets_everybody(path: &CStr, mode: u32) -> bool {
    nix::sys::stat::stat(path).is_ok_and(|found| found.st_mode & mode == mode)
        && xattr::get(path, c"system.posix_acl_access", &mut []).is_err()
}

/// The watch of one node. It ends with any change of the node's rights.
pub struct Watch {
    descriptor: i32,
    is_public: Option<bool>,
    /// The open files through which the file is looked at for writers.
    readers: Vec<Weak<Handle>>,
    /// The leased length, and the open file by which a guest has mapped the file.
    pub length: Option<(i64, Weak<Handle>)>,
    /// The file as it was at first, if it may change without an event.
    stamp: Option<Stamp>,
}

impl Watch {
    /// Whether everybody may look names up in this folder.
    pub fn is_public(&mut self, folder: &Node) -> bool {
        *self
            .is_public
            .get_or_insert_with(|| folder.fd().is_ok_and(|fd| lets_everybody(&number(fd).path(), 0o111)))
    }
}

/// An event of inotify(7).
pub struct Event {
    descriptor: i32,
    mask: u32,
    name: Option<Vec<u8>>,
}

impl Event {
    /// Whether the event is an open, which changes something only if it is a writer's.
    pub fn is_open(&self) -> bool {
        self.mask & libc::IN_OPEN != 0
    }

    /// What the event means for the watched node. A folder also hears of writes to its files, which are no change of it.
    pub fn change(&self) -> Option<Change<'_>> {
        const MILD: u32 = libc::IN_MODIFY | libc::IN_CLOSE_WRITE | libc::IN_OPEN | libc::IN_MOVE_SELF;
        match &self.name {
            Some(name) => (self.mask & OF_NAMES != 0).then_some(Change::Name(name)),
            None if self.mask & !(MILD | libc::IN_ISDIR) == 0 => Some(Change::Contents),
            None => Some(Change::Everything),
        }
    }
}

/// The descriptors that show events: that of inotify(7), and the table of mounts, whose changes move names without an event.
pub struct Events(Option<(OwnedFd, File)>);

impl Events {
    fn with(inotify: Option<OwnedFd>, among: i32) -> Events {
        Events(inotify.zip(File::open(format!("/proc/{among}/mountinfo")).ok()))
    }

    /// Whether there are events, and whether the mounts have changed since the last call.
    fn poll(&self, limit: PollTimeout) -> (bool, bool) {
        let Some((events, mounts)) = &self.0 else { return (false, false) };
        let mut asked =
            [PollFd::new(events.as_fd(), PollFlags::POLLIN), PollFd::new(mounts.as_fd(), PollFlags::POLLPRI)];
        while poll(&mut asked, limit) == Err(Errno::EINTR) {}
        asked.map(|one| one.any() != Some(false)).into()
    }

    /// Waits for an event, and a moment longer: the reply to a guest's own change takes its recalls along, and a busy writer
    /// makes events without end.
    pub fn wait(&self, limit: Duration) {
        const PAUSE: Duration = Duration::from_millis(5);
        self.poll(PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX));
        std::thread::sleep(if self.0.is_some() { PAUSE } else { limit });
    }
}

pub struct Watches {
    events: Events,
    by_node: LruCache<u64, Watch>,
    /// A file has one watch, and a node for each mount that leads to it.
    by_descriptor: HashMap<i32, SmallVec<u64, 2>>,
    limit: WatchLimit,
}

impl Watches {
    /// Without an instance of inotify(7), nothing is watched.
    pub fn new(among: i32) -> Watches {
        let inotify = new_inotify()
            .inspect_err(|error| tracing::warn!(%error, "hosts can keep nothing of this job's files"));
        Watches {
            events: Events::with(inotify.ok(), among),
            by_node: LruCache::unbounded(),
            by_descriptor: HashMap::default(),
            limit: WatchLimit::default(),
        }
    }

    /// A second set of descriptors. A poll of the mounts takes their event from its own descriptor only.
    pub fn events(&self, among: i32) -> Events {
        Events::with(self.events.0.as_ref().and_then(|(inotify, _)| inotify.try_clone().ok()), among)
    }

    pub fn count(&self) -> usize {
        self.by_node.len()
    }

    /// Whether a node would need a watch more than the job may have.
    pub fn lack_room_for(&mut self, node: u64) -> bool {
        if self.count() < self.limit.most() || self.by_node.contains(&node) {
            return false;
        }
        self.limit.raise();
        self.count() >= self.limit.most()
    }

    /// The nodes that were leased longest ago.
    pub fn oldest(&self, count: usize) -> Vec<u64> {
        self.by_node.iter().rev().take(count).map(|(node, _)| *node).collect()
    }

    /// Adds events to the kernel's watch of a node.
    fn listen(&self, node: &Node, mask: u32) -> Option<i32> {
        let (inotify, file) = (self.events.0.as_ref()?.0.as_fd(), number(node.fd().ok()?));
        let add = || inotify::add(inotify, &file.path(), mask | libc::IN_MASK_ADD);
        add().or_else(|_| with_capabilities(add)).ok()
    }

    /// The watch of a node, which begins now if there is none.
    pub fn add(&mut self, node: &Node) -> Option<&mut Watch> {
        if !self.by_node.contains(&node.id) {
            let of_kind = if node.kind == libc::S_IFDIR { OF_NAMES } else { libc::IN_CLOSE_WRITE };
            let descriptor = self.listen(node, OF_FILE | of_kind)?;
            let stamp = node.device?.hides_some_changes().then(|| stamp(node));
            self.by_descriptor.entry(descriptor).or_default().push(node.id);
            self.by_node.put(
                node.id,
                Watch { descriptor, is_public: None, readers: Vec::new(), length: None, stamp },
            );
        }
        self.by_node.get_mut(&node.id)
    }

    /// Has a watched file report its opens, after which `reader` tells whether it has a writer. The kernel counts a writer before it
    /// reports the open, and until it has reported the close (`do_dentry_open` and `__fput`).
    pub fn hear_opens(&mut self, node: &Node, reader: &Arc<Handle>) -> Option<()> {
        if self.by_node.peek(&node.id)?.readers.is_empty() {
            self.listen(node, libc::IN_OPEN)?;
        }
        let (readers, reader) = (&mut self.by_node.peek_mut(&node.id)?.readers, Arc::downgrade(reader));
        readers.retain(|other| other.strong_count() > 0 && !other.ptr_eq(&reader));
        readers.push(reader);
        Some(())
    }

    pub fn may_have_writer(&self, node: u64) -> bool {
        let reader = self.by_node.peek(&node).and_then(|watch| watch.readers.iter().find_map(Weak::upgrade));
        reader.is_none_or(|reader| !nobody_writes(reader.file.as_fd()))
    }

    /// Whether a file's length is leased, and is another one now.
    pub fn has_other_length(&self, node: u64) -> bool {
        let leased = self.by_node.peek(&node).and_then(|watch| watch.length.as_ref());
        leased.is_some_and(|(length, mapped)| mapped.upgrade().and_then(|it| it.length()) != Some(*length))
    }

    pub fn remove(&mut self, node: u64) {
        let Some(Watch { descriptor, .. }) = self.by_node.pop(&node) else { return };
        let nodes = self.by_descriptor.entry(descriptor).or_default();
        nodes.retain(|other| *other != node);
        if let (true, Some((inotify, _))) = (nodes.is_empty(), &self.events.0) {
            self.by_descriptor.remove(&descriptor);
            // The watch may have gone with its file.
            let _ = inotify::remove(inotify.as_fd(), descriptor);
        }
    }

    pub fn nodes_of(&self, event: &Event) -> SmallVec<u64, 2> {
        self.by_descriptor.get(&event.descriptor).cloned().unwrap_or_default()
    }

    /// The events so far. `None`: anything may have changed.
    pub fn take_events(&self) -> Option<Vec<Event>> {
        let ((mut has_more, is_remounted), mut events) = (self.events.poll(PollTimeout::ZERO), Vec::new());
        while has_more && let Some((inotify, _)) = &self.events.0 {
            let mut buffer = [0; 16 << 10];
            let got = nix::unistd::read(inotify, &mut buffer).unwrap_or(0);
            // Writers may make events as fast as these are read. A read that leaves room has emptied the queue.
            has_more = got > buffer.len() / 2;
            let mut r = Reader(&buffer[..got]);
            while let Ok([descriptor, mask, _cookie, length]) = r.parse::<[u32; 4]>() {
                let name = r.bytes(length as usize).and_then(|name| Reader(name).string()).ok();
                events.push(Event { descriptor: descriptor as i32, mask, name: name.map(<[u8]>::to_vec) });
            }
        }
        (!is_remounted && events.iter().all(|event| event.mask & libc::IN_Q_OVERFLOW == 0)).then_some(events)
    }

    /// The files that are to be looked at for silent changes in this turn, as they were at first.
    pub fn stamps_of_turn(&self, turn: u64) -> Vec<(u64, Stamp)> {
        let turns = self.count().div_ceil(IN_A_TURN) as u64;
        let due = self.by_node.iter().filter(|(node, _)| *node % turns == turn % turns);
        due.filter_map(|(node, watch)| Some((*node, watch.stamp?))).collect()
    }
}
