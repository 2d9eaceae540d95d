//! Opens that are answered before home has made them (`home/early_opens.rs`).
//!
//! A script opens its log for each line, and reads the files that it has just written. A second walk opens the same folders.
//! The host knows that these opens succeed: the file is delegated and the caller's own, or home has opened the folder for this
//! user and watches it. Home still opens and closes each, so locks and inotify(7) work as ever.

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{MutexGuard, PoisonError};

use super::answers::Question;
use super::makers::WAITS;
use super::{HostView, Request};
use crate::abi::{Answer, FMODE_EXEC, InHeader, Reader, Reply, WITH_EARLY_OPENS, bare_reply, fopen, op};

/// Flags of an open for which home has more to check than the file's rights.
const CHECKED: u32 = (WAITS | libc::O_NOATIME) as u32 | FMODE_EXEC;

/// The state of early opens.
#[derive(Default)]
pub struct EarlyOpens {
    /// Numbers that home has set aside for their handles.
    numbers: Range<u64>,
    /// A guest has waited for a file since the last folder was opened at home. The next one is to bring answers ahead.
    pub lacks_answers: bool,
}

impl EarlyOpens {
    /// Takes a [`crate::abi::NOTIFY_HANDLES`].
    pub fn supply(&mut self, body: &[u8]) -> Answer<()> {
        let mut r = Reader(body);
        self.numbers = r.u64()?..r.u64()?;
        Ok(())
    }
}

impl HostView {
    pub(super) fn early_opens(&self) -> MutexGuard<'_, EarlyOpens> {
        self.early_opens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers an OPEN or an OPENDIR that home will make. `None`: it has to wait for home.
    pub(super) fn open_early(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        let flags = Reader(body).u32().ok().filter(|flags| flags & CHECKED == 0)?;
        self.may_go_ahead(header).then_some(())?;
        match header.opcode {
            op::OPEN => self.open_file(header, body, flags as i32),
            _ => self.open_folder(header, body),
        }
    }

    fn open_file(&self, header: &InHeader, body: &[u8], flags: i32) -> Option<io::Result<()>> {
        (self.ahead.has_room() && self.delegated.is_sure_to_open(header, flags)).then_some(())?;
        let handle = self.early_opens().numbers.next()?;
        self.ahead.allow(handle);
        let (frame, answer) = (with_handle(header, body, handle), opened(handle, fopen::NOFLUSH));
        Some(self.send_ahead(header, &frame, (handle, self.ahead.change(header.nodeid)), answer.body()))
    }

    fn open_folder(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        let (folder, question) = (header.nodeid, Question::of(header, body)?);
        let right = question.with_any_flags();
        let is_back = self.tree_walk().has_been_in(header.pid, folder);
        let lacks_answers = !is_back && std::mem::take(&mut self.early_opens().lacks_answers);
        (!lacks_answers && !self.ahead.is_behind(folder) && self.answers.has(&right)).then_some(())?;
        let handle = self.early_opens().numbers.next()?;
        // A change ends the answers first, and then the open files. So it cannot pass between these two steps unseen.
        self.closed.opened(question, folder, opened(handle, fopen::CACHE_DIR).body(), None);
        let Some((_, is_first)) = self.answers.find(&right, 0, || true) else {
            self.closed.leave(handle);
            return None;
        };
        match is_first {
            true => self.use_foreseen(header, body, &[]),
            false => self.walks.begin_anew(folder),
        }
        // If home is lost, the guest learns of it with its next request.
        let _ = self.wire.send_soon(&with_handle(header, body, handle));
        // The kernel may have a list from before the lease.
        let keep = if is_first { 0 } else { fopen::KEEP_CACHE };
        Some(self.write(opened(handle, fopen::CACHE_DIR | keep).finish(header.unique, 0)))
    }

    /// Answers an ACCESS or an OPENDIR by a right that lasts with the folder's list (`listed_rights.rs`). `None`: it has to wait for home.
    pub(super) fn use_listed_right(&self, header: &InHeader, body: &[u8]) -> Option<io::Result<()>> {
        (self.listings.allows(header, body) && self.may_go_ahead(header)).then_some(())?;
        if header.opcode == op::ACCESS {
            return Some(self.write(&bare_reply(header.unique, 0)));
        }
        Reader(body).u32().ok().filter(|flags| flags & CHECKED == 0)?;
        let handle = self.early_opens().numbers.next()?;
        // If home is lost, the guest learns of it with its next request.
        let _ = self.wire.send_soon(&with_handle(header, body, handle));
        Some(self.write(opened(handle, 0).finish(header.unique, 0)))
    }

    fn may_go_ahead(&self, header: &InHeader) -> bool {
        self.hooks.may_remember() && self.may_know(header) && !self.refusing.load(Ordering::SeqCst)
    }

    /// Takes home's answer to the early open of a file. `goes_on`: further ones may be early.
    pub(super) fn was_opened(&self, request: &Request, error: i32, goes_on: bool) {
        if error != 0 {
            tracing::warn!(error, "a file cannot be opened at home, and the guest has gone on");
            self.ahead.fail(request.handle, error);
        }
        match goes_on && error == 0 {
            true => self.delegated.confirm(request.node),
            false => self.delegated.forget(request.node),
        }
    }

    /// Asks for the times of a delegated file that a RELEASE closes. Its reader would wait for them.
    pub(super) fn ask_for_times(&self, release: &InHeader) -> io::Result<()> {
        if self.wire.version() < WITH_EARLY_OPENS {
            return Ok(());
        }
        let (node, moment) = (release.nodeid, self.delegated.asks(None));
        let request = Request { opcode: op::GETATTR_AHEAD, node, moment, ..Request::default() };
        self.table().requests.insert(release.unique, request);
        self.wire.send_soon(
            &InHeader { unique: release.unique, ..InHeader::word(op::GETATTR_AHEAD, node, 0) }.to_bytes(),
        )
    }
}

/// The frame of an early open.
fn with_handle(header: &InHeader, body: &[u8], handle: u64) -> Vec<u8> {
    let header = InHeader { len: header.len + 8, opcode: op::AHEAD | header.opcode, ..*header };
    [&header.to_bytes(), body, &handle.to_le_bytes()].concat()
}

/// A `struct fuse_open_out`.
fn opened(handle: u64, flags: u32) -> Reply {
    let mut reply = Reply::empty();
    reply.u64(handle);
    reply.u64(flags.into());
    reply
}
