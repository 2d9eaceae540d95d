//! Answers the requests of threads that [make one file after the other](super::makers), before home has made each (`home/new_files.rs`).

use std::io;
use std::sync::{MutexGuard, PoisonError};

use super::answers::Question;
use super::makers::{Makers, SPECIAL, rights_of};
use super::removals::made_up_entry;
use super::spares::Spare;
use super::{HostView, Request};
use crate::abi::{self, ATTR, ENTRY, IN_HEADER, InHeader, OUT_HEADER, PROVISIONAL, Reader, fopen, op};
use crate::home_stat::{self, HomeStat};

impl HostView {
    pub(super) fn makers(&self) -> MutexGuard<'_, Makers> {
        self.makers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a RENAME that home will make. `None`: it has to wait for home.
    pub(super) fn rename_ahead(&self, header: &InHeader, frame: &[u8]) -> Option<io::Result<()>> {
        let (node, name) = self.makers().renames_ahead(header, &frame[IN_HEADER..])?;
        // A file that has the new name might be a mount point.
        (self.ahead.has_room() && self.listings.is_missing(header.nodeid, name)).then_some(())?;
        self.delegated.forget(node);
        Some(self.send_ahead(header, frame, (0, self.ahead.change(header.nodeid)), &[]))
    }

    /// Answers a CREATE, with a file that home will make or with the error of an earlier one. `None`: it has to wait for home.
    pub(super) fn create_ahead(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        let failed = self.makers().take_failure(header.pid);
        if let Some(error) = failed {
            return Some(self.write(&abi::bare_reply(header.unique, error)));
        }
        let (rights, mut r) = (rights_of(body)?, Reader(body.get(16..)?));
        let name = r.name().ok()?;
        let is_plain = rights & SPECIAL == 0 && r.0.is_empty();
        (is_plain && self.ahead.has_room() && self.listings.is_missing(header.nodeid, name)).then_some(())?;
        let renames = self.listings.renames();
        let (node, handle, spare) = self.makers().take_file(header, rights, renames)?;
        let mut answer = made_up_entry(header, node, PROVISIONAL | node, rights);
        let mut numbers = vec![node, handle];
        if let Some(Spare { attributes, numbers: at_home, .. }) = &spare {
            answer.truncate_body(ENTRY - ATTR);
            answer.bytes(attributes);
            numbers.push(HomeStat::split_off(at_home).ok()?.1.inode);
            // Nobody else can change the file before home has made it.
            let stat = Question::new(op::GETATTR, node, (header.uid, header.gid), &[]);
            self.answers.keep(stat, node, 0, &[&[0; 16][..], attributes, at_home].concat());
        }
        answer.u64(handle);
        answer.u64(fopen::NOFLUSH.into());
        self.owned.made(answer.body());
        self.ahead.allow(handle);
        let numbers: Vec<u8> = numbers.into_iter().flat_map(u64::to_le_bytes).collect();
        let longer = InHeader { len: header.len + numbers.len() as u32, ..*header };
        let frame = [&longer.to_bytes()[..], body, &numbers].concat();
        Some(self.send_ahead(header, &frame, (handle, self.ahead.change(header.nodeid)), answer.body()))
    }

    /// Takes home's answer to an early CREATE: a `struct fuse_entry_out`, or nothing after an error.
    pub(super) fn was_made(&self, request: &Request, entry: &[u8], is_fresh: bool) {
        self.owned.was_made(entry);
        if let Some(node) = request.spare {
            if is_fresh {
                self.fresh.note_found(entry);
            }
            self.answers.changed(&node.to_le_bytes());
        }
    }

    /// Answers what a thread asks between two files that it makes ahead: the name of the last one, and the attributes of its folder.
    pub(super) fn known_to_maker(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        match header.opcode {
            op::LOOKUP if self.may_know(header) => self.find_last_file(header, body),
            op::GETATTR if home_stat::is_asked(header.opcode, body) && self.may_know(header) => {
                self.makers().filled_folder(header)?.answer(header, self.fresh.news())
            }
            _ => None,
        }
    }

    fn find_last_file(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let (node, renames) = self.makers().last_file(header, body)?;
        let is_there = self.listings.has(header.nodeid, Reader(body).name().ok()?);
        (is_there && self.listings.renames() == renames).then_some(())?;
        let attributes = self.owned.find(node, || self.answers.count_found(node))?;
        // The zeros are time-outs.
        let mut reply =
            [&[0; OUT_HEADER][..], &node.to_le_bytes(), &[0; ENTRY - ATTR - 8], &attributes].concat();
        abi::put_header(&mut reply, header.unique, 0);
        Some(reply)
    }
}

/// The node of an [`op::CREATE_AHEAD`], if its file is a spare.
pub fn node_of_spare(body: &[u8]) -> Option<u64> {
    let mut r = Reader(body.get(16..)?);
    let (_name, node, _handle, _inode) = (r.name().ok()?, r.u64().ok()?, r.u64().ok()?, r.u64().ok()?);
    Some(node)
}
