//! Asks home for answers before guests need them, and keeps those that come (`home/foresight.rs`).
//!
//! | a guest that | gets ahead | as decided in |
//! |---|---|---|
//! | picks single files | the open file and its rights with its look-up, and the names of folders that it searches | `picks.rs` |
//! | wants most files of a folder | the next files there | `walks.rs` |
//! | walks through a tree | the next folders | `tree_walk.rs` |
//! | removes a tree | the folder that it looks up | `removals.rs` |
//! | starts a program that has run before | the files that it has picked then | `home/trails.rs` |
//! | arrives | the files that it maps | `libraries.rs` |

use std::sync::{MutexGuard, PoisonError};

use nix::errno::Errno;

use super::HostView;
use super::answers::Question;
use super::changing::bytes_of;
use super::listings::is_folder;
use super::picks::Picks;
use super::tree_walk::TreeWalk;
use super::walks::MANY;
use crate::abi::{self, Answer, IN_HEADER, InHeader, OUT_HEADER, Reader, WITH_FORESIGHT, op};
use crate::foresight::{Part, Record, SMALL, Wish};

impl HostView {
    pub(super) fn tree_walk(&self) -> MutexGuard<'_, TreeWalk> {
        self.tree_walk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn picks(&self) -> MutexGuard<'_, Picks> {
        self.picks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes what any request tells of a walker.
    pub(super) fn note_habit(&self, header: &InHeader, body: &[u8]) {
        match header.opcode {
            op::OPEN if Reader(body).u32().is_ok_and(|flags| flags & abi::FMODE_EXEC != 0) => {
                self.tree_walk().executes(header.pid)
            }
            op::READ
                if bytes_of(body)
                    .is_some_and(|bytes| bytes.start <= SMALL as u64 && bytes.end > SMALL as u64) =>
            {
                let folder = self.answers.folder_of(header.nodeid);
                folder.inspect(|&folder| self.tree_walk().note(header.pid, folder, op::READ, &[]));
            }
            _ => {}
        }
    }

    /// Notes a request that only home could answer, now or ahead. Returns its folder, and its body as a question about any file.
    fn note_need<'a>(&self, header: &InHeader, body: &'a [u8]) -> Option<(u64, &'a [u8])> {
        let (folder, body) = match header.opcode {
            op::LOOKUP => (header.nodeid, &[][..]),
            op::OPENDIR => (header.nodeid, body),
            op::OPEN | op::GETXATTR | op::LISTXATTR => (self.answers.folder_of(header.nodeid)?, body),
            _ => return None,
        };
        self.tree_walk().note(header.pid, folder, header.opcode, body);
        Some((folder, body))
    }

    /// Notes the first use of an answer that came unasked, and has home go on if few are left.
    pub(super) fn use_foreseen(&self, header: &InHeader, body: &[u8], answer: &[u8]) {
        let found = answer
            .get(OUT_HEADER..)
            .filter(|_| header.opcode == op::LOOKUP)
            .and_then(|entry| Reader(entry).u64().ok());
        if header.opcode != op::OPENDIR && self.picks().is_on_trail(found.unwrap_or(header.nodeid)) {
            return;
        }
        if self.wire.version() >= abi::WITH_TRAILS && self.picks().is_for_trail(header, found) {
            let word = InHeader {
                len: header.len + IN_HEADER as u32,
                ..InHeader::word(op::PICKED, found.unwrap_or(0), 0)
            };
            // The guest learns of a lost link with its next request.
            let _ = self.wire.send_soon(&[&word.to_bytes()[..], &header.to_bytes(), body].concat());
        }
        let is_of_walk = header.opcode == op::LOOKUP
            || header.opcode == op::OPEN && !self.picks().opens(header.nodeid, body);
        let is_sample =
            header.opcode == op::LOOKUP && answer.last_chunk().is_some_and(|entry| !is_folder(entry));
        let files = if is_sample { self.lists().take_sample() } else { 1 };
        for _ in 0..files {
            if is_of_walk {
                self.walks.used(header.opcode);
            }
            self.note_need(header, body);
        }
        let wish = self.tree_walk().top_up();
        // The guest learns of a lost link with its next request.
        let _ = wish.map(|wish| self.wire.send(&wish.frame(&InHeader { unique: 0, ..*header }, &[])));
    }

    /// Wraps a request that goes home, if other answers are to come with it.
    pub(super) fn with_wish(&self, header: &InHeader, frame: &[u8]) -> Option<Vec<u8>> {
        if self.wire.version() < WITH_FORESIGHT {
            return None;
        }
        if !self.hooks.may_remember() {
            return Some(self.wish_for_libraries()?.frame(header, frame));
        }
        let body = &frame[IN_HEADER..];
        let marked = (header.opcode == op::LOOKUP && self.wire.version() >= abi::WITH_TRAILS).then(|| {
            let mark = if self.picks().do_trails_pay() { abi::FOLLOWS_TRAILS } else { abi::MAKES_TRAILS };
            [&InHeader { len: header.len + 1, ..*header }.to_bytes(), body, &[mark]].concat()
        });
        self.wish_with(header, body)
            .map(|wish| wish.frame(header, marked.as_deref().unwrap_or(frame)))
            .or(marked)
    }

    /// The wish that goes with a running guest's request.
    fn wish_with(&self, header: &InHeader, body: &[u8]) -> Option<Wish> {
        let (folder, question) = self.note_need(header, body)?;
        self.early_opens().lacks_answers = header.opcode != op::OPENDIR;
        let mut wish = Wish { folder, count: MANY, ..Wish::default() };
        let removes = self.wire.version() >= abi::WITH_REMOVERS && self.removals.is_remover(header.pid);
        if removes
            && header.opcode == op::LOOKUP
            && self.removals.may_be_folder(folder, Reader(body).name().ok()?)
        {
            self.tree_walk().add_questions(&mut wish);
            wish.questions.push((op::UNLINK, Vec::new()));
            return Some(wish);
        }
        if header.opcode == op::OPEN {
            self.picks().opens(header.nodeid, body);
        }
        if header.opcode == op::LOOKUP {
            self.picks().is_for_trail(header, Some(0));
        }
        let is_picked = header.opcode == op::LOOKUP && self.picks().is_loaded(Reader(body).name().ok()?);
        match header.opcode {
            op::OPENDIR => self.walks.begin_anew(folder),
            op::LOOKUP | op::OPEN => {
                match (!is_picked)
                    .then(|| self.walks.ask(header.opcode, folder, self.wire.version()))
                    .flatten()
                {
                    Some(part) => {
                        (wish.position, wish.count) = part;
                        wish.questions.push((header.opcode, question.to_vec()));
                    }
                    None if header.opcode == op::LOOKUP => {
                        let questions = self.picks().questions(folder, Reader(body).name().ok()?);
                        return (!questions.is_empty()).then_some(Wish { count: 0, questions, ..wish });
                    }
                    None => return None,
                }
            }
            opcode if self.tree_walk().asks_again(folder, opcode, body) => {}
            _ => return None,
        }
        self.tree_walk().complete(&mut wish, header.opcode == op::OPENDIR);
        if removes && header.opcode == op::OPENDIR {
            wish.questions.push((op::UNLINK, Vec::new()));
        }
        Some(wish)
    }

    /// Keeps the answers in a [`abi::NOTIFY_FORESEEN`].
    pub(super) fn take_foreseen(&self, body: &[u8]) -> Answer<()> {
        let mut r = Reader(body);
        let part = Part::read(&mut r)?;
        let is_of_walk = !matches!(part.cause, Part::SINGLE | Part::PATHS | Part::TRAIL);
        if is_of_walk {
            self.tree_walk().has_come(&part, body.len());
        }
        let (mut names, mut opens, mut opened) = (0, 0, None);
        while !r.0.is_empty() {
            let record = Record::read(&mut r)?;
            if (part.cause, record.opcode) == (Part::TRAIL, op::LOOKUP) {
                self.picks().trail_brings(Reader(record.answer).u64()?);
            }
            self.take_record(&part, &record)?;
            // The attributes that a file had before its open follow that answer.
            match record.opcode {
                op::OPEN => opened = Some(Reader(record.answer).u64()?),
                op::GETATTR => {
                    opened.take().into_iter().for_each(|it| self.twins.lease(it, record.node, record.answer))
                }
                _ => {}
            }
            names += u32::from(record.opcode == op::LOOKUP);
            opens += u32::from(record.opcode == op::OPEN);
        }

        tracing::trace!(?part, names, opens, bytes = body.len(), "answers have come ahead");
        for (opcode, count, are_all) in
            [(op::LOOKUP, names, names >= part.files), (op::OPEN, opens, opens > 0)]
        {
            if part.cause == opcode || are_all && is_of_walk {
                self.walks.have_come(
                    opcode,
                    part.folder,
                    part.next,
                    if part.cause == opcode { count } else { 0 },
                );
            }
        }
        Ok(())
    }

    fn take_record(&self, part: &Part, record: &Record<'_>) -> Answer<()> {
        let question = Question::new(record.opcode, record.node, part.user, record.question);
        match (record.opcode, -record.error) {
            (op::GETATTR, 0) => self.answers.keep_stat(
                &question,
                (record.node, record.watched),
                record.answer,
                !record.question.is_empty(),
            ),
            (op::OPEN | op::OPENDIR, 0) => {
                let mut r = Reader(record.answer);
                let (handle, flags) = (r.u64()?, r.u64()? as u32);
                if record.opcode == op::OPENDIR {
                    self.answers.keep_unasked(question.with_any_flags(), record.node, 0, &[]);
                }
                self.closed.opened_ahead(
                    question,
                    record.node,
                    (handle, flags),
                    (part.cause != Part::PATHS && flags & abi::fopen::UNREAD == 0).then_some(r.0),
                );
            }
            (op::LOOKUP | op::READDIR | op::READLINK, 0)
            | (op::ACCESS, 0 | libc::EACCES)
            | (op::GETXATTR | op::LISTXATTR, 0 | libc::ENODATA) => {
                self.answers.keep_unasked(question, record.watched, record.error, record.answer);
            }
            _ => return Err(Errno::EINVAL),
        }
        Ok(())
    }
}
