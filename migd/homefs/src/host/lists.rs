//! A folder's list of names, as the kernel gets it.
//!
//! The kernel asks for the beginning of each list by READDIRPLUS, whose answer can bring the look-up of each name. The host adds
//! those that have come ahead (`foresight.rs`), which spares a walker one request for each file. Home only gets a READDIR.
//!
//! An entry then takes five times its room. The rest of the READDIR's answer waits here for the next request, so a program that
//! changes the folder while it reads has the same names as at home.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};

use foldhash::HashMap;

use super::answers::Question;
use super::{HostView, Request};
use crate::abi::{Dirent, ENTRY, InHeader, OUT_HEADER, Reader, Reply, op};

/// One of so many look-ups is left to the guest. Nothing else would show whether it wants them.
const SAMPLE: u32 = 16;

/// A READDIR or a READDIRPLUS.
#[derive(Clone, Copy)]
pub struct ListRequest {
    header: InHeader,
    handle: u64,
    position: u64,
    size: usize,
}

/// Entries that did not fit into an answer.
struct Rest {
    handle: u64,
    position: u64,
    entries: Vec<u8>,
}

/// The lists that guests are reading.
#[derive(Default)]
pub struct Lists {
    /// A folder has one rest at most: the kernel would add an old one to the list that it keeps for a later reader
    /// (`fuse_add_dirent_to_cache`, fs/fuse/readdir.c).
    rests: HashMap<u64, Rest>,
    /// The positions at which home has just found the ends of lists, by the handles of the folders.
    ends: HashMap<u64, u64>,
    /// The number of look-ups that could have gone with a list.
    offered: u32,
    /// The number of those that went, and for which no sample has spoken yet.
    unseen: u32,
}

impl Lists {
    /// Notes the last part of a list.
    pub fn ends_with(&mut self, handle: u64, entries: &[u8]) {
        self.ends.extend(Dirent::all(entries).last().map(|entry| (handle, entry.next)));
    }

    /// Notes that a folder is closed.
    pub fn close(&mut self, folder: u64, handle: u64) {
        self.ends.remove(&handle);
        if self.rests.get(&folder).is_some_and(|rest| rest.handle == handle) {
            self.rests.remove(&folder);
        }
    }

    /// Takes the entries that follow the last answer, if they are known.
    fn go_on(&mut self, request: &ListRequest) -> Option<Vec<u8>> {
        match self.rests.remove(&request.header.nodeid) {
            Some(rest) if (rest.handle, rest.position) == (request.handle, request.position) => {
                Some(rest.entries)
            }
            _ => (self.ends.remove(&request.handle)? == request.position).then(Vec::new),
        }
    }

    /// The number of files for which the look-up of one stands.
    pub fn take_sample(&mut self) -> u32 {
        let others = self.unseen.min(SAMPLE - 1);
        self.unseen -= others;
        1 + others
    }

    /// Whether the next look-up goes with its list.
    fn offer(&mut self) -> bool {
        self.offered = self.offered.wrapping_add(1);
        let goes = !self.offered.is_multiple_of(SAMPLE);
        // Samples that nobody has asked for must not speak for long.
        self.unseen = (self.unseen + u32::from(goes)).min(SAMPLE * SAMPLE);
        goes
    }
}

impl HostView {
    pub(super) fn lists(&self) -> MutexGuard<'_, Lists> {
        self.lists.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a READDIR or a READDIRPLUS (`struct fuse_read_in`), or sends it home.
    pub(super) fn list(&self, header: &InHeader, body: &[u8]) -> io::Result<()> {
        let mut r = Reader(body);
        let (handle, position, size) = (r.u64()?, r.u64()?, r.u32()? as usize);
        let request = ListRequest { header: *header, handle, position, size };
        let next = self.lists().go_on(&request);
        if let Some(entries) = next.or_else(|| self.foreseen_list(&request)) {
            return self.write_list(&request, &entries);
        }
        let (opcode, node, tid) = (op::READDIR, header.nodeid, header.pid as i32);
        tracing::trace!(opcode, node, tid, "home is asked");
        let waiting = Request { tid, opcode, node, handle, list: Some(request), ..Request::default() };
        self.table().requests.insert(header.unique, waiting);
        if self.refusing.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::NotConnected.into());
        }
        self.wire.send(&[&InHeader { opcode, ..*header }.to_bytes(), body].concat())
    }

    /// The entries that a request wants, if their list has come ahead.
    fn foreseen_list(&self, request: &ListRequest) -> Option<Vec<u8>> {
        let &ListRequest { ref header, handle, position, size } = request;
        if position == 0
            && let Some(entries) = self.glimpsed_list(header, handle)
        {
            self.removals.read(header.nodeid, &entries);
            self.lists().ends_with(handle, &entries);
            return Some(entries);
        }
        // A folder that has come with the job may share its position with a process at home.
        (self.knows_folder(header) && self.closed.is_open(handle)).then_some(())?;
        let (entries, is_last) = self.answers.with_list(header, |list| {
            part_of(list, position, size).map(|(part, is_last)| (part.to_vec(), is_last))
        })?;
        self.removals.read(header.nodeid, &entries);
        if is_last {
            self.lists().ends_with(handle, &entries);
        }
        Some(entries)
    }

    fn knows_folder(&self, header: &InHeader) -> bool {
        self.may_know(header) && !self.ahead.is_behind(header.nodeid)
    }

    /// Answers a request with these entries (`struct fuse_dirent`).
    pub(super) fn write_list(&self, request: &ListRequest, entries: &[u8]) -> io::Result<()> {
        let &ListRequest { ref header, handle, mut position, size } = request;
        let added = if header.opcode == op::READDIRPLUS { ENTRY } else { 0 };
        let may_add = added > 0 && self.knows_folder(header);
        let (mut reply, mut left) = (Reply::empty(), entries);
        for entry in Dirent::all(entries) {
            if reply.body_len() + added + entry.size() > size {
                break;
            }
            match may_add.then(|| self.look_up_unasked(header, &entry)).flatten() {
                Some(found) => reply.bytes(&found),
                None => reply.bytes(&[0; ENTRY][..added]),
            }
            reply.bytes(&left[..entry.size()]);
            (left, position) = (&left[entry.size()..], entry.next);
        }
        self.glimpses.listed(header.nodeid, request.position, &entries[..entries.len() - left.len()]);
        match left {
            [] => self.lists().rests.remove(&header.nodeid),
            _ => self.lists().rests.insert(header.nodeid, Rest { handle, position, entries: left.to_vec() }),
        };
        self.write(reply.finish(header.unique, 0))
    }

    /// The `struct fuse_entry_out` of a file that has come ahead. The look-ups of folders show where a walker is.
    fn look_up_unasked(&self, header: &InHeader, entry: &Dirent<'_>) -> Option<[u8; ENTRY]> {
        let question =
            Question::new(op::LOOKUP, header.nodeid, (header.uid, header.gid), &[entry.name, b"\0"].concat());
        (entry.kind != libc::DT_DIR && self.answers.is_to_be_remembered(&question) && self.lists().offer())
            .then_some(())?;
        let (answer, _) = self.answers.find(&question, 0, || true)?;
        let mut found = *answer[OUT_HEADER..].first_chunk()?;
        self.remember_name(&question, header, &mut found);
        // No request will show whether the guest wants the file.
        self.picks().is_on_trail(Reader(&found).u64().unwrap_or(0));
        Some(found)
    }
}

/// The entries from a position on that fit into `size` bytes, and whether they are the last ones.
fn part_of(list: &[u8], position: u64, size: usize) -> Option<(&[u8], bool)> {
    let mut ends = Dirent::all(list).scan(0, |end, entry| {
        *end += entry.size();
        Some((*end, entry.next))
    });
    let start = if position == 0 { 0 } else { ends.find(|(_, next)| *next == position)?.0 };
    let end = ends.map(|(end, _)| end).take_while(|end| end - start <= size).last().unwrap_or(start);
    Some((&list[start..end], end == list.len()))
}
