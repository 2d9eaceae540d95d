//! Sends the changes home that are answered before they are made ([`super::ahead`]), and keeps the host's own tables right.

use std::io;

use super::ahead::Early;
use super::answers::Question;
use super::new_files::node_of_spare;
use super::requests::names_of;
use super::{HostView, Request, changing};
use crate::abi::{self, InHeader, Reader, op};

impl HostView {
    /// Sends a change home, and answers it.
    pub(super) fn send_ahead(
        &self,
        header: &InHeader,
        frame: &[u8],
        change: (u64, Early),
        answer: &[u8],
    ) -> io::Result<()> {
        self.send_early(header, frame, change, answer)?;
        self.consider_log(header, &frame[abi::IN_HEADER..]);
        let mut reply = vec![0; abi::OUT_HEADER];
        reply.extend_from_slice(answer);
        abi::put_header(&mut reply, header.unique, 0);
        self.write(&reply)
    }

    /// Sends a change home for which no guest waits, and follows it here.
    pub(super) fn send_early(
        &self,
        header: &InHeader,
        frame: &[u8],
        (handle, Early { size, is_awaited }): (u64, Early),
        answer: &[u8],
    ) -> io::Result<()> {
        let mut frame = frame.to_vec();
        frame[4..8].copy_from_slice(&(op::AHEAD | header.opcode).to_le_bytes());
        let (opcode, node) = (header.opcode, header.nodeid);
        let names = names_of(header, &frame[abi::IN_HEADER..]).unwrap_or_default();
        let (tid, made) =
            (header.pid as i32, if matches!(opcode, op::UNLINK | op::RMDIR) { &[] } else { &names[..] });
        let request = Request {
            tid,
            opcode,
            node,
            handle,
            names: names.clone(),
            ahead: Some(size),
            spare: (opcode == op::CREATE).then(|| node_of_spare(&frame[abi::IN_HEADER..])).flatten(),
            ..Request::default()
        };
        self.fresh.clear();
        self.answers.hide(node);
        if !names.is_empty() {
            self.makers().changes_name(node);
        }
        if !is_awaited && self.join_write(header, &frame[abi::IN_HEADER..]) {
            // Its bytes count for the other write now.
            self.ahead.made(node, 0);
        } else if self.join_change(header, &frame[abi::IN_HEADER..]) {
            self.ahead.made(node, size);
        } else {
            self.table().requests.insert(header.unique, request);
            self.note_making(made);
            // The guest's next request is sent later, and so comes later.
            if is_awaited { self.wire.send(&frame) } else { self.wire.send_soon(&frame) }?;
        }
        self.readiness.sent(opcode);
        match opcode {
            op::WRITE => {
                let body = &frame[abi::IN_HEADER..];
                self.delegated.written(node, body);
                self.changing.written(node, header.pid, changing::bytes_of(body).unwrap_or_default());
            }
            op::SETATTR => self.delegated.was_set(node, &answer[16..]),
            op::SETXATTR => match self.owned.attributes(node) {
                Some(attributes) => self.delegated.was_set(node, &attributes),
                None => self.delegated.forget(node),
            },
            op::OPEN => {
                let flags = Reader(&frame[abi::IN_HEADER..]).u32()? as i32;
                if let Some(attributes) = self.delegated.opened_early(node, handle, flags) {
                    self.owned.emptied(node, handle, &attributes);
                }
            }
            op::CREATE => {}
            op::RENAME => {
                names.first_chunk().inspect(|[old, new]| self.remembered.renamed(old, new));
                self.listings.renamed(&names);
                self.delegated.recall(node);
            }
            _ => {
                self.listings.renamed(&names);
                names.iter().for_each(|(folder, name)| self.listings.removed(*folder, name));
                let named =
                    Question::new(op::LOOKUP, node, (header.uid, header.gid), &frame[abi::IN_HEADER..]);
                self.answers.file_of(&named).inspect(|(file, _)| self.answers.changed(&file.to_le_bytes()));
                // Any file may have the name that is removed.
                self.delegated.recall(0);
            }
        }
        Ok(())
    }
}
