//! A request while it is served: its caller, what it has found, and its reply.

use super::Shared;
use super::connections::Connection;
use super::nodes::{Key, Node};
use super::thread::{Thread, Wait};
use crate::devices::Found;
use crate::lease::Lease;
use crate::proto::fuse::{Answer, InHeader, ROOT_ID, op};
use crate::proto::{Entry, Fact, Hints, Outcome, Purpose, Reply, Stat, TOKEN_DIR_ID};
use nix::errno::Errno;
use nix::fcntl::OFlag;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// A request that is being done.
pub(crate) struct Call<'a> {
    pub shared: &'a Arc<Shared>,
    pub connection: &'a Arc<Connection>,
    pub thread: &'a mut Thread,
    pub header: InHeader,
    pub hints: &'a Hints,
    pub wait: Option<Arc<Wait>>,
    /// The facts that have been found, with the leases that began before.
    pub facts: Vec<(Option<Lease>, Fact)>,
}

/// The result of an operation that has not failed.
#[allow(clippy::large_enum_variant, reason = "it is only returned, and nearly always large")]
pub(crate) enum Done {
    Now(Outcome),
    /// Another thread goes on with the request, and will reply.
    Later,
}

impl<'a> Call<'a> {
    /// Begins a request on this thread, with an empty reply.
    pub fn begin(
        shared: &'a Arc<Shared>,
        connection: &'a Arc<Connection>,
        thread: &'a mut Thread,
        header: InHeader,
        hints: &'a Hints,
        wait: Option<Arc<Wait>>,
    ) -> Call<'a> {
        thread.payload.clear();
        Call { shared, connection, thread, header, hints, wait, facts: Vec::new() }
    }

    /// Acts for the caller from here on.
    pub fn assume(&self) -> Answer<()> {
        self.shared.identity.assume(self.header.uid, self.header.gid)
    }

    /// Acts for the caller from here on, in a call for which only the rights to these nodes count. Returns whether that gives it the
    /// capabilities of a user namespace of its own.
    pub fn assume_over(&self, nodes: &[&Node]) -> Answer<bool> {
        let owner = |node: &&Node| Some(self.shared.devices.find(node.fd().ok()?.as_fd()).ok()?.stat().owner);
        match self.shared.identity.over_files(nodes.iter().map(owner)) {
            Some(rights) => rights.assume().map(|()| true).map_err(|_| Errno::EACCES),
            None => self.assume().map(|()| false),
        }
    }

    /// The node that the request is about.
    pub fn node(&self) -> Answer<Arc<Node>> {
        self.shared.nodes.get(self.header.nodeid)
    }

    /// Whether the caller is being [led](super::places) to a folder, past all rights. Nothing is leased on that way.
    pub fn is_led(&self) -> bool {
        self.shared.places.leads(self.connection.id, self.header.pid)
    }

    /// The entry of an `O_PATH` descriptor, counted as looked up.
    pub fn enter(&self, file: OwnedFd, view: u64, found: &Found) -> Answer<Entry> {
        let view = if found.kind() == libc::S_IFDIR { view } else { 0 };
        let make = |id, kept| Node::of_file(id, kept, view, found);
        let key = Some(Key::of(found, view));
        let node = self.shared.nodes.enter_file(self.connection.id, key, found.mount(), file, make)?;
        Ok(Entry { node, stat: found.stat() })
    }

    /// The entry of any descriptor's file in the tree itself.
    pub fn enter_file(&self, file: impl AsFd) -> Answer<Entry> {
        let found = self.shared.devices.find(file.as_fd())?;
        self.enter(self.shared.reopen(file, OFlag::O_PATH)?, 0, &found)
    }

    /// The attributes of the directory of handles: those of the root, except for a few. They have no device, as the folder is not home's.
    pub fn stat_of_token_dir(&self) -> Answer<Stat> {
        let root = self.shared.find_root()?.stat();
        let (inode, mode) = (u64::MAX, libc::S_IFDIR | 0o555);
        Ok(Stat { inode, shown_inode: inode, mode, links: 2, owner: (0, 0), ..root })
    }

    /// Adds a fact that is of use only under its lease.
    pub fn add_leased(&mut self, lease: Option<Lease>, fact: Fact) {
        self.facts.extend(lease.map(|lease| (Some(lease), fact)));
    }

    /// Sends the reply.
    pub fn reply(self, result: Answer<Outcome>) {
        let Call { shared, connection, header, .. } = self;
        if self.wait.is_some() {
            shared.streams.end_wait(connection.id, header.unique);
        }
        shared.nodes.keep_few_descriptors();
        shared.nodes.close_brief(header.nodeid);
        // The look for which replies wait begins in the root, before its thread is led.
        let begins_look = matches!(&result, Ok(Outcome::FixedEntry(entry)) if entry.node == TOKEN_DIR_ID)
            || (header.opcode, header.nodeid) == (op::ACCESS, ROOT_ID);
        if tells_of_home(header.opcode) && !begins_look && !self.is_led() {
            shared.moves.settle();
        }
        // An errno that nix does not know is 0, which would mean success.
        let result =
            result.map_err(|errno| if errno == Errno::UnknownErrno { libc::EIO } else { errno as i32 });
        let payload = if matches!(result, Ok(Outcome::Bytes)) { self.thread.payload.bytes() } else { &[] };
        let reply = Reply { unique: header.unique, recalls: Vec::new(), facts: self.facts, result };
        shared.leases.reply(shared, connection, reply, payload, self.hints.purpose != Purpose::WriteBehind);
    }
}

/// Whether the reply can tell a guest of a change that somebody has made at home. Requests during which the guest's kernel holds a
/// directory are not among them: nobody can look up another name in that directory meanwhile.
fn tells_of_home(opcode: u32) -> bool {
    matches!(opcode, op::LOOKUP | op::GETATTR | op::OPEN | op::READ | op::READDIR | op::ACCESS)
}
