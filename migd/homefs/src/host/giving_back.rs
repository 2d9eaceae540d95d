//! Gives home the nodes and open files back that the guests do not need any more.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use linux::apart;
use linux::fuse_device::drop_unused_names;
use nix::fcntl::{OFlag, open};
use nix::sys::stat::Mode;

use super::HostView;
use super::removals::Removals;
use crate::abi::{self, InHeader, Reader, op};

impl HostView {
    /// Tells home of forgotten nodes, as far as home has counted their look-ups.
    pub(super) fn forget(&self, header: &InHeader, body: &[u8]) -> io::Result<()> {
        let mut r = Reader(body);
        let forgotten = |node: u64, count: u64| {
            if Removals::is_unasked(node) {
                return 0;
            }
            self.remembered.forget(node);
            self.delegated.forget(node);
            self.owned.forget(node);
            self.moved_folders.forget(node);
            self.changing.forget(node);
            self.logs.forget(node);
            self.stale_pages.forget(node);
            self.listings.forget(node);
            self.removals.forget(node);
            self.glimpses.forget(node);
            self.answers.forget(node, count)
        };
        let one = |node: u64, count: u64| match forgotten(node, count) {
            0 => Ok(()),
            count => {
                let header = InHeader {
                    len: (abi::IN_HEADER + 8) as u32,
                    opcode: op::FORGET,
                    nodeid: node,
                    ..*header
                };
                self.wire.send_soon(&[&header.to_bytes()[..], &count.to_le_bytes()].concat())
            }
        };
        if header.opcode == op::FORGET {
            return one(header.nodeid, r.u64()?);
        }
        let count = r.u32()?;
        r.u32()?;
        (0..count).try_for_each(|_| one(r.u64()?, r.u64()?))
    }

    /// Has home close these files, and forget nodes that came unasked in vain. Another thread does it: the caller has read
    /// home's word from the link.
    pub(super) fn give_back_soon(&self, files: Vec<u64>) {
        let nodes = self.answers.take_unused();
        let Some(view) = self.weak.upgrade().filter(|_| !files.is_empty() || !nodes.is_empty()) else {
            return;
        };
        // If home is lost, so are its files.
        let give_back = move || {
            view.close_at_home(files)?;
            view.forget_once(&nodes)
        };
        self.closing.soon(Box::new(|| drop(give_back())));
    }

    /// Has home forget one look-up of each node.
    pub(super) fn forget_once(&self, nodes: &[u64]) -> io::Result<()> {
        // `struct fuse_batch_forget_in`, and a `struct fuse_forget_one` for each node.
        nodes.chunks(4096).try_for_each(|some| {
            self.tell(
                op::BATCH_FORGET,
                [some.len() as u64].into_iter().chain(some.iter().flat_map(|&node| [node, 1])),
            )
        })
    }

    /// Has the kernel forget all nodes that no guest uses. By itself, it does that only when this node is short of memory.
    pub(super) fn give_back_unused(&self) {
        let Some(root) = self.names.root().map(Path::to_owned) else { return };
        let forget = move || {
            let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
            let dropped = apart::ask(|| drop_unused_names(open(&root, flags, Mode::empty())?.as_fd()));
            if let Err(errno) = dropped {
                tracing::warn!(%errno, "a guest that touches very many files may be refused further ones");
            }
        };
        self.closing.soon(Box::new(forget));
    }

    /// Keeps a file that a guest closes. `false`: home is to close it.
    pub(super) fn keep_closed(&self, handle: u64) -> bool {
        self.closed.close(handle, !self.twins.is_in_the_way(handle))
    }

    /// Has home close files that the guests have closed before.
    pub(super) fn close_at_home(&self, files: Vec<u64>) -> io::Result<()> {
        files.iter().for_each(|&handle| self.twins.forget(handle));
        if files.is_empty() { Ok(()) } else { self.tell(op::CLOSE_ALL, files.into_iter()) }
    }

    /// Sends a request that has no answer.
    fn tell(&self, opcode: u32, words: impl Iterator<Item = u64>) -> io::Result<()> {
        let body: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        let header = InHeader { len: (abi::IN_HEADER + body.len()) as u32, ..InHeader::word(opcode, 0, 0) };
        self.wire.send_soon(&[&header.to_bytes()[..], &body].concat())
    }
}
