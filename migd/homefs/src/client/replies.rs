//! Home's messages. Nothing here waits, as the next message may be the one that it would wait for.

use super::HostView;
use super::pending::Received;
use crate::proto::fuse::{notify, op};
use crate::proto::{self, Outcome, Reply, ToHome, ToHost};
use nix::errno::Errno;
use std::io;
use std::sync::Arc;
use zerocopy::IntoBytes;

impl HostView {
    /// Takes home's next frame. One that is no message is refused with `InvalidData`.
    pub fn deliver(&self, frame: Vec<u8>) -> io::Result<()> {
        self.home.count_message();
        let (message, payload) = proto::decode(&frame)?;
        let payload_at = frame.len() - payload.len();
        match message {
            ToHost::Reply(reply) => {
                self.take_reply(*reply, (frame, payload_at));
                return Ok(());
            }
            ToHost::Recall(objects) => self.cache.recall(&objects),
            ToHost::Poll(poll) => {
                self.hear();
                self.device.notify(notify::POLL, poll.as_bytes());
            }
            ToHost::NoReader(handle) => self.write_behind.has_no_reader(handle),
            ToHost::Look(path) => {
                let (dentries, home) = (Arc::clone(&self.cache.dentries), Arc::clone(&self.home));
                let ticket = dentries.ticket();
                self.tree.soon(move |tree| {
                    // The kernel must not find the old name in its memory.
                    dentries.settle(ticket);
                    tree.look(&path);
                    let _ = home.tell(&ToHome::Looked);
                });
            }
            ToHost::Changed(nodes) => self.cache.note_changed(nodes),
            ToHost::Crowded => {
                self.cache.close_all();
                self.cache.forget_unused();
                self.tree.soon(|tree| tree.drop_unused_names());
            }
            ToHost::Delegated { node, file } => self.local.passthrough.offer(node, file),
            ToHost::DelegationWanted(node) => {
                if self.local.passthrough.want(node) == Some(false) {
                    self.cache.mention_soon(ToHome::DeclineDelegation(Some(node)));
                }
            }
        }
        Ok(())
    }

    fn take_reply(&self, mut reply: Reply, frame: (Vec<u8>, usize)) {
        let written = match reply.result {
            Ok(Outcome::Written(written)) => Some(written),
            _ => None,
        };
        if let Some(node) = self.write_behind.confirm(reply.unique, written) {
            self.streams.readiness.may_have_changed();
            return self.cache.end_write(node, &reply.recalls);
        }
        let Some(waiter) = self.home.waiter(reply.unique) else { return self.cache.recall(&reply.recalls) };
        // The reply to a POLL is news only if it differs from the last one.
        if waiter.header.opcode != op::POLL {
            self.streams.readiness.may_have_changed();
        }
        let (ticket, repeatable) = self.cache.learn(&mut reply, &waiter);
        waiter.receive(Received { result: reply.result.map_err(Errno::from_raw), frame, repeatable, ticket });
    }
}
