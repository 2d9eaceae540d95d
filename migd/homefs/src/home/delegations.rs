//! Files that only the guests change, so that their host can answer for them (`host/delegated.rs`).
//!
//! A build or a script reads what it has just written. A lease (`leases.rs`) ends with any change, but a delegation outlasts
//! the guests' own writes: fanotify(7) names the thread behind each event, and home knows on which file each of its threads
//! works. Any other event recalls the delegation: a stranger's open or write, and a change of names or rights that the host
//! does not follow. The host hears of that before any later word of home's.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use foldhash::{HashMap, HashSet};
use linux::file_events::FileEvents;
use linux::file_handle::{self, FileHandle};
use linux::file_lock::nobody_else_has;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, FcntlArg, OFlag, fcntl};
use nix::sys::fanotify::MaskFlags;
use nix::sys::stat::fstatat;

use super::devices::{Device, Found};
use super::early_changes::may_change_ahead;
use super::nodes::Node;
use super::{Call, Shared, early_opens, listings, watch_limit};
use crate::abi::{
    InHeader, NOTIFY_RECALL, OPENED, OWNED, Reader, Reply, WHOLE, WITH_EARLY_OPENS, WITH_LATE_DELEGATIONS,
    fopen, op, opened_len,
};
use crate::home_stat;

/// Most watches. Beyond them, all delegations are recalled.
const MOST: usize = 1024;
/// Most groups of fanotify(7). Each costs every answer a system call.
const MOST_GROUPS: usize = 4;
/// Reads from one step of [`of_open_file`] to the next.
const READS: u32 = 8;
/// The events that guests may cause without a recall.
const USES: MaskFlags = MaskFlags::FAN_OPEN.union(MaskFlags::FAN_MODIFY);
/// The events of a file. Its attributes change when it loses a name.
const OF_FILE: MaskFlags = USES.union(MaskFlags::FAN_ATTRIB).union(MaskFlags::FAN_MOVE_SELF);
/// The event by which a user can lose the right to look a name up.
const OF_FOLDER: MaskFlags = MaskFlags::FAN_ATTRIB.union(MaskFlags::FAN_ONDIR);

/// A delegation that an answer is to bring, unless there is a recall before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    recalls: u64,
    /// Nobody else has the file open or mapped.
    is_sole: bool,
}

impl Grant {
    /// Has an answer bring the delegation. Returns the bits for the answer's number.
    pub fn put(self, reply: &mut Reply, opcode: u32) -> u64 {
        if matches!(opcode, op::LOOKUP | op::GETATTR) {
            return if self.is_sole { OWNED | WHOLE } else { OWNED };
        }
        // The flags follow the handle in `struct fuse_open_out`.
        let at = opened_len(opcode) - OPENED + 8;
        let flags = Reader(&reply.body()[at..]).u32().unwrap_or(0);
        reply.put_u64_at(at, (flags | fopen::DELEGATED).into());
        0
    }
}

/// The delegated files, and the folders in which hosts know names of them.
#[derive(Default)]
pub struct Delegations {
    /// The groups of watches, each with the node's permit for it.
    groups: Vec<(FileEvents, UnixDatagram)>,
    /// The devices that a new group could not watch.
    refused: HashSet<u16>,
    nodes: HashMap<FileHandle, u64>,
    handles: HashMap<u64, FileHandle>,
    /// Watches in the kernel, with those that could not be removed.
    watches: usize,
    /// The node that each thread opens or changes for a guest, and the events that the host expects of that.
    at_work: HashMap<i32, (u64, MaskFlags)>,
    /// The nodes of files that guests have written lately.
    written: HashSet<u64>,
    recalls: u64,
}

/// Delegates a file that a guest has opened for writing. Attributes count only if they are read afterwards.
pub(super) fn of_file(call: &Call<'_>, node: &Node, file: BorrowedFd<'_>) -> Option<Grant> {
    early_opens::supply(call);
    call.shared.leases.with_delegations(|all| all.watch(call.shared, node, file))
}

/// Delegates an open file at the GETATTR of a read (`struct fuse_getattr_in`), if the guests write it or may do so. It has come with
/// the job, or its delegation was recalled. It is watched for some reads first, so one that strangers use all the time stays as it is.
pub(super) fn of_open_file(call: &Call<'_>, node: &Node, request: &[u8]) -> Option<Grant> {
    let (shared, opcode) = (call.shared, call.header.opcode);
    let is_of_read = opcode == op::GETATTR && !home_stat::is_asked(opcode, request);
    (is_of_read && call.connection.wire.version() >= WITH_LATE_DELEGATIONS).then_some(())?;
    let handle = shared.handles.get(Reader(request.get(8..)?).u64().ok()?).ok()?;
    (handle.questions.fetch_add(1, Ordering::Relaxed) % READS == READS - 1).then_some(())?;
    let (file, flags) =
        (handle.file.as_fd(), OFlag::from_bits_retain(fcntl(&handle.file, FcntlArg::F_GETFL).ok()?));
    let is_written = flags & OFlag::O_ACCMODE != OFlag::O_RDONLY
        || shared.leases.with_delegations(|all| all.written.contains(&node.id));
    let is_fit = is_written
        && handle.open_flags & fopen::DIRECT_IO == 0
        && !shared.is_mapped(file)
        && may_change_ahead(call, node.device, &handle, flags);
    is_fit.then_some(())?;
    let grant = shared.leases.with_delegations(|all| {
        let was_watched = all.has(node.id);
        all.watch(shared, node, file).filter(|_| was_watched)
    })?;
    // A process at home may have mapped the very description that a job has brought.
    Some(Grant { is_sole: !handle.handed_over && nobody_else_has(file), ..grant })
}

/// Delegates the name under which a guest has `found` the file `node`, if the file is delegated.
pub(super) fn of_name(
    call: &Call<'_>,
    folder: &Node,
    name: &CStr,
    node: u64,
    found: &Found,
) -> Option<Grant> {
    let (grant, place) = call.shared.leases.with_delegations(|all| {
        let before = all.handles.contains_key(&node).then_some(all.grant())?;
        let place = folder.fd().ok()?;
        all.watch(call.shared, folder, place.as_fd()).map(|_| (before, place))
    })?;
    // Name and file may have changed before the watches began.
    let (now, was) = (fstatat(place, name, AtFlags::AT_SYMLINK_NOFOLLOW).ok()?, &found.st);
    let is_same = (now.st_ino, now.st_size as u64, now.st_mode)
        == (was.stx_ino, was.stx_size, was.stx_mode.into())
        && (now.st_ctime, now.st_ctime_nsec) == (was.stx_ctime.tv_sec, was.stx_ctime.tv_nsec.into());
    is_same.then_some(grant)
}

fn events_of(node: &Node) -> MaskFlags {
    if node.kind == libc::S_IFDIR { OF_FOLDER } else { OF_FILE }
}

/// Makes a group that watches this file.
fn start(shared: &Arc<Shared>, node: &Node, file: BorrowedFd<'_>) -> Option<(FileEvents, UnixDatagram)> {
    let permit = watch_limit::permit_for_fanotify()?;
    let events = linux::rights::with_capabilities(|| {
        FileEvents::new().and_then(|events| events.add(file, events_of(node)).map(|()| events))
    })
    .inspect_err(|error| tracing::debug!(%error, "the files of a device are not delegated"))
    .ok()?;
    listings::follow(shared, events.as_fd()).ok()?;
    Some((events, permit))
}

impl Delegations {
    fn groups(&self) -> impl Iterator<Item = &FileEvents> {
        self.groups.iter().map(|(events, _)| events)
    }

    /// Has some group watch a file. One that watches a subvolume of btrfs takes no other device, and before Linux 6.8 none takes a
    /// subvolume (`fanotify_set_mark_fsid`, fs/notify/fanotify/fanotify_user.c).
    fn add_watch(&mut self, shared: &Arc<Shared>, node: &Node, file: BorrowedFd<'_>) -> Option<()> {
        let add = |group: &FileEvents| group.add(file, events_of(node));
        if let Some(added) = self.groups().map(add).find(|added| *added != Err(Errno::EXDEV)) {
            return added.ok();
        }
        (self.groups.len() < MOST_GROUPS && !self.refused.contains(&node.device?.index())).then_some(())?;
        let Some(group) = start(shared, node, file) else {
            self.refused.insert(node.device?.index());
            return None;
        };
        self.groups.push(group);
        Some(())
    }

    fn watch(&mut self, shared: &Arc<Shared>, node: &Node, file: BorrowedFd<'_>) -> Option<Grant> {
        if !self.handles.contains_key(&node.id) {
            // A rollback of ZFS would not recall the file, and neither would its blocks, which are counted late.
            let tells_all = |device: &Device| device.changes_only_here && !device.hides_some_changes();
            node.device.filter(|device| tells_all(device) && device.takes_writes() && node.view == 0)?;
            if self.watches >= MOST {
                self.recall_all(shared);
            }
            // A file has one node for each mount that leads to it, and only one of them can be delegated.
            let handle = file_handle::of(file).ok().filter(|handle| !self.nodes.contains_key(handle))?;
            self.add_watch(shared, node, file)?;
            self.watches += 1;
            self.nodes.insert(handle.clone(), node.id);
            self.handles.insert(node.id, handle);
        }
        Some(self.grant())
    }

    fn grant(&self) -> Grant {
        Grant { recalls: self.recalls, is_sole: false }
    }

    /// Whether a file is delegated.
    pub fn has(&self, node: u64) -> bool {
        self.handles.contains_key(&node)
    }

    /// Notes that a thread begins a request of a host that speaks this version.
    pub fn begin(&mut self, thread: i32, header: &InHeader, body: &[u8], version: u32) {
        if let Some(node) = header.renamed_file(body) {
            let event =
                if header.opcode == op::UNLINK { MaskFlags::FAN_ATTRIB } else { MaskFlags::FAN_MOVE_SELF };
            self.at_work.insert(thread, (node, event));
            return;
        }
        if matches!(header.opcode, op::WRITE | op::WRITE_AHEAD) {
            if self.written.len() >= MOST {
                self.written.clear();
            }
            self.written.insert(header.nodeid);
        }
        let opened = matches!(header.opcode, op::OPEN | op::OPEN_AHEAD).then_some(header.nodeid);
        let events = match header.opcode {
            op::SETATTR_AHEAD => USES | MaskFlags::FAN_ATTRIB,
            op::SETXATTR_AHEAD | op::LINK if version >= WITH_EARLY_OPENS => MaskFlags::FAN_ATTRIB,
            _ => USES,
        };
        self.at_work.extend(opened.or(header.changed_file(body)).map(|node| (thread, (node, events))));
    }

    /// Notes that the events of a thread's request have been taken. Returns its grant if that still holds.
    pub fn end(&mut self, thread: i32, grant: Option<Grant>) -> Option<Grant> {
        self.at_work.remove(&thread);
        grant.filter(|grant| grant.recalls == self.recalls)
    }

    /// Recalls the delegations of files to which something has happened.
    pub fn tell(&mut self, shared: &Shared) {
        let mut ended = Vec::new();
        for event in self.groups().flat_map(FileEvents::take).collect::<Vec<_>>() {
            let Some(file) = event.file else { return self.recall_all(shared) };
            let Some(&node) = self.nodes.get(&file) else { continue };
            if self
                .at_work
                .get(&event.thread)
                .is_none_or(|(on, events)| *on != node || !events.contains(event.mask))
            {
                self.remove(shared, node);
                ended.push(node);
            }
        }
        if !ended.is_empty() {
            self.recall(shared, &ended);
        }
    }

    /// Recalls the delegation of a file, if it has one.
    pub fn recall_one(&mut self, shared: &Shared, node: u64) {
        if self.remove(shared, node).is_some() {
            self.recall(shared, &[node]);
        }
    }

    fn remove(&mut self, shared: &Shared, node: u64) -> Option<()> {
        self.nodes.remove(&self.handles.remove(&node)?);
        self.watches -= usize::from(self.remove_watch(shared, node).is_some());
        Some(())
    }

    fn remove_watch(&self, shared: &Shared, node: u64) -> Option<()> {
        let node = shared.nodes.get(node).ok()?;
        let file = node.fd().ok()?;
        self.groups().find_map(|group| group.remove(file.as_fd(), events_of(&node)).ok())
    }

    /// Recalls all delegations.
    pub fn recall_all(&mut self, shared: &Shared) {
        if std::mem::take(&mut self.watches) > 0 {
            // Events of watches that stay are passed over.
            for group in self.groups() {
                let _ = group.clear();
            }
            self.nodes.clear();
            self.handles.clear();
            self.recall(shared, &[0]);
        }
    }

    fn recall(&mut self, shared: &Shared, nodes: &[u64]) {
        self.recalls += 1;
        let mut notice = Reply::empty();
        nodes.iter().for_each(|&node| notice.u64(node));
        // Most recalls come from a guest's own request, and go with its answer.
        shared.tell_hosts_soon(notice.finish_notification(NOTIFY_RECALL));
    }
}
