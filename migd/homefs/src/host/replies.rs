//! Home's answers and notices, and what they mean for the host's own tables.

use std::borrow::Cow;
use std::io;
use std::sync::atomic::Ordering;

use linux::thread_kick;
use nix::sys::signal::Signal;

use super::answers::Question;
use super::delegated::Moment;
use super::{HostView, InterruptReply, Request, Table};
use crate::abi::{self, OutHeader, Reader, fopen, op};
use crate::automounts;
use crate::home_stat::HomeStat;
use crate::leased_files;

impl HostView {
    /// Repeats a LOOKUP that has met an automount with this path.
    fn ask_for_trigger(&self, unique: u64, path: Vec<u8>) -> io::Result<()> {
        let asked = |request: &Request| Some((request.tid, request.user, request.names.first()?.clone()));
        let Some((tid, (uid, gid), (nodeid, name))) = self.table().requests.get(&unique).and_then(asked)
        else {
            return Ok(());
        };
        let (wire, len) = (self.wire.clone(), (abi::IN_HEADER + name.len() + 1) as u32);
        let ask = move |opcode| {
            let header = abi::InHeader { len, opcode, unique, nodeid, uid, gid, pid: tid as u32 };
            wire.send(&[&header.to_bytes()[..], &name, &[0]].concat())
        };
        // A read of the guest's memory may wait for an answer of home's, which this thread has to bring.
        let ask_apart = ask.clone();
        let look = move || {
            // If home is lost, all requests fail.
            let _ = ask_apart(if automounts::only_looks(tid, &path) {
                automounts::LOOK_AT
            } else {
                automounts::ENTER
            });
        };
        linux::threads::spawn("host-trigger", look).map(drop).or_else(|_| ask(automounts::ENTER))
    }

    /// Takes a frame from home, or (`false`) an answer that home has given before.
    pub(super) fn take_answer(&self, frame: &[u8], is_new: bool) -> io::Result<()> {
        let Some((header, body)) = OutHeader::parse(frame) else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "home sent a frame that is no FUSE reply",
            ));
        };
        if (header.unique, header.error) == (0, abi::NOTIFY_GLIMPSE) {
            return Ok(self.glimpses.take(Reader(body), self.fresh.heard())?);
        }
        if (header.unique, header.error) == (0, abi::NOTIFY_SPARES) {
            return Ok(self.makers().spares.supply(body)?);
        }
        if header.unique == 0 {
            match header.error {
                abi::NOTIFY_CHANGED => self.fresh.hear_alone(),
                _ => self.fresh.hear(),
            }
            return match header.error {
                // Few notifications go to the kernel. Others would let home write this host's memory of files.
                abi::NOTIFY_INVAL_INODE if body.len() == 24 => {
                    let node = Reader(body).u64()?;
                    // Home has seen the guests' own writes.
                    if self.delegated.is_sole(node) && self.changing.overtaken(node).is_none() {
                        return Ok(());
                    }
                    self.delegated.changed(node, Moment::default());
                    self.drop_pages_soon(node, frame.to_vec())
                }
                abi::NOTIFY_POLL if body.len() == 8 => self.write(frame),
                abi::NOTIFY_LOOK => {
                    self.glimpses.has_moved();
                    self.names.look_soon(body, &self.weak, &self.wire);
                    Ok(())
                }
                abi::NOTIFY_PERMIT => Ok(self.makers().permit(body)?),
                abi::NOTIFY_REMOVALS => Ok(self.removals.permit(body)?),
                abi::NOTIFY_HANDLES => Ok(self.early_opens().supply(body)?),
                abi::NOTIFY_LISTED => {
                    self.makers().forget(Reader(body).u64()?);
                    self.listings.listed(body, |folder| self.names_being_made(folder));
                    Ok(())
                }
                abi::NOTIFY_CHANGED | abi::NOTIFY_NAMES => {
                    if header.error == abi::NOTIFY_NAMES {
                        self.listings.changed(body);
                        self.removals.changed(body);
                    }
                    self.answers.changed(body);
                    self.walks.changed(body);
                    self.twins.changed(body);
                    self.end_old_names(body);
                    let files = self.closed.changed(body);
                    self.trays.hide(&|_, handle| !self.closed.is_open(handle));
                    self.give_back_soon(files);
                    Ok(())
                }
                abi::NOTIFY_RECALL => {
                    body.as_chunks()
                        .0
                        .iter()
                        .for_each(|node| self.delegated.recall(u64::from_le_bytes(*node)));
                    Ok(())
                }
                abi::NOTIFY_NO_READER => {
                    self.ahead.has_no_reader(Reader(body).u64()?);
                    Ok(())
                }
                abi::NOTIFY_FORESEEN => Ok(self.take_foreseen(body)?),
                abi::NOTIFY_WALKED => {
                    self.tree_walk().has_walked(Reader(body).u64()?);
                    self.give_back_soon(self.closed.surplus());
                    Ok(())
                }
                abi::NOTIFY_CROWDED => {
                    self.give_back_unused();
                    Ok(())
                }
                abi::NOTIFY_LENT => Ok(self.consider_loan(body)?),
                abi::NOTIFY_WANTED => {
                    self.passthrough.want(Reader(body).u64()?);
                    Ok(())
                }
                abi::NOTIFY_NAME => self.twins.named(body).map_err(io::Error::from),
                code => Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("home sent the notification {code}, which is not one of a home file system"),
                )),
            };
        }
        if header.error == automounts::IS_TRIGGER {
            return self.ask_for_trigger(header.unique, body.to_vec());
        }
        if header.error == leased_files::IS_LEASED {
            let tid = self.table().requests.get(&header.unique).map(|request| request.tid);
            let reply = InterruptReply { view: self.weak.clone(), unique: header.unique, frame: None };
            if let Some(tid) = tid {
                self.hooks.interrupted(tid, reply);
            }
            return Ok(());
        }
        let has = |mark: u64| header.unique & mark != 0;
        let (leased, with_file, is_whole) = (has(abi::LEASED), has(abi::WITH_FILE), has(abi::WHOLE));
        let (is_fresh, is_owned) = (has(abi::FRESH), has(abi::OWNED));
        let marks = abi::LEASED | abi::WITH_FILE | abi::WHOLE | abi::FRESH | abi::OWNED;
        let header = OutHeader { unique: header.unique & !marks, ..header };
        let (body, folder) = match leased {
            true => body.split_at(body.len().saturating_sub(8)),
            false => (body, &[][..]),
        };
        let (body, file) = match with_file {
            true => {
                let opcode = self.table().requests.get(&header.unique).map_or(0, |request| request.opcode);
                body.split_at(body.len().min(abi::opened_len(opcode)))
            }
            false => (body, &[][..]),
        };
        let mut frame = match leased || with_file || is_fresh || is_owned || is_whole {
            true => Cow::Owned(reply_of(&header, body)),
            false => Cow::Borrowed(frame),
        };
        if self.openings.answer(header.unique, body, &self.wire) {
            return Ok(());
        }
        let Some(mut request) =
            self.take(header.unique, |table, request| note_open(table, request.opcode, header.error, body))
        else {
            self.glimpses.answered(header.unique, None, &self.answers);
            return self.take_late(&header, body);
        };
        match (request.opcode, request.ahead) {
            (op::OPEN, Some(size)) => {
                self.was_opened(&request, header.error, is_owned);
                self.ahead.made(request.node, size);
                return Ok(());
            }
            (op::GETATTR_AHEAD, _) => {
                body.get(16..)
                    .inspect(|attributes| self.delegated.learn(request.node, request.moment, attributes));
                return Ok(());
            }
            _ => {}
        }
        if header.error == 0 && is_written_at_close(request.opcode, body) {
            self.writes_at_close.store(true, Ordering::Release);
            if let Some((_, flags)) = opened(request.opcode, body).filter(|_| !self.hooks.may_remember()) {
                self.mapped.opened(request.node, flags);
            }
        }
        let is_short =
            request.opcode == op::WRITE && request.ahead.is_some_and(|size| Reader(body).u32() != Ok(size));
        if let Some(node) = request.changes.or(is_short.then_some(request.node)) {
            request.moment = self.delegated.changed(node, request.moment);
        }
        if is_new && header.error == 0 {
            self.judge_local_copies(&request, leased, body, file);
            // Before its guests run, they may still write on another host.
            if request.opcode == op::GETATTR && is_owned && self.hooks.may_remember() {
                self.take_late_delegation(&mut request, is_whole);
            }
            self.learn_of_delegated(&request, is_owned, body, file);
        }
        let is_no_news = request.opcode == op::POLL && self.readiness.repeats(header.unique, body);
        // Guests do not hear of the end of a close.
        if is_new && request.opcode != op::RELEASE && !is_no_news {
            match request.ahead.is_some() && header.error == 0 {
                true => self.fresh.hear_alone(),
                false => self.fresh.hear(),
            }
            self.glimpses.answered(header.unique, Some(&request), &self.answers);
        }
        if is_new && matches!(request.opcode, op::READ | op::POLL) {
            self.await_new_names();
        }
        if let Some(awaited) = &request.awaited {
            awaited.answer(header.error, body);
            return Ok(());
        }
        if let Some(test) = request.terminal_test {
            return self.answer_terminal_test((header.unique, request.tid), test, header.error, body);
        }
        if request.opcode == op::READ
            && let Some(own) = self.previews.answered(request.handle, header.unique, body)
        {
            return self.write(&reply_of(&header, own));
        }
        if request.opcode == op::WRITE {
            self.ahead.written((request.node, request.handle), request.ahead, header.error, body);
            if request.ahead.is_some() {
                return Ok(());
            }
            let end = request.offset.saturating_add(Reader(body).u32().unwrap_or(0).into());
            self.changing.written(request.node, request.tid as u32, request.offset..end);
        }
        // An early one was noted when it was sent, and no later look-up has overtaken it.
        if matches!(request.opcode, op::UNLINK | op::RMDIR | op::RENAME | op::RENAME2)
            && request.ahead.is_none()
        {
            self.listings.renamed(&request.names);
        }
        if matches!(request.opcode, op::UNLINK | op::RMDIR) && request.ahead.is_none() {
            self.removals.answered(request.tid as u32);
        }
        if request.opcode == op::UNLINK && request.ahead.is_none() {
            self.delegated.end_rename(request.node, request.user, None);
        }
        match (request.opcode, request.ahead) {
            (op::SETATTR | op::SETXATTR, Some(size)) => {
                if header.error != 0 {
                    let error = header.error;
                    tracing::warn!(
                        error,
                        "a change of a file's attributes has failed, and the guest has gone on"
                    );
                    self.changers().failed(request.tid as u32, error);
                }
                self.ahead.made(request.node, size);
                return Ok(());
            }
            (op::CREATE | op::RENAME, Some(size)) => {
                if request.opcode == op::CREATE {
                    self.was_made(&request, body, is_fresh);
                }
                if header.error != 0 {
                    tracing::warn!(
                        header.error,
                        "a new file has not got its name at home, and the guest has gone on"
                    );
                    // A program would take most errors for the state of its next file, and try again.
                    let error = if header.error == -libc::ENOSPC { header.error } else { -libc::EIO };
                    self.makers().failed(request.tid as u32, error);
                    self.ahead.fail(request.handle, error);
                }
                self.ahead.made(request.node, size);
                return Ok(());
            }
            (op::UNLINK | op::RMDIR, Some(size)) => {
                if header.error != 0 {
                    self.removals.failed(request.node, header.error);
                    // The name has been taken off the list.
                    self.listings.changed(&request.node.to_le_bytes());
                }
                self.ahead.made(request.node, size);
                return Ok(());
            }
            (op::UNLINK, None) if is_owned && header.error == 0 => {
                self.removals.allow(request.node, request.user);
            }
            (op::READDIR, _) if header.error == 0 => {
                self.removals.read(request.node, body);
                if is_whole {
                    self.lists().ends_with(request.handle, body);
                }
                if let Some(list) = &request.list {
                    return self.write_list(list, body);
                }
            }
            (op::READ, _) if is_new && header.error == 0 => {
                self.twins.keep(request.handle, request.offset, body)
            }
            (op::SETATTR, None) if header.error == 0 => {
                self.owned.was_set(request.node, body);
                if is_owned {
                    self.changers().succeeded(request.tid as u32, header.unique);
                }
            }
            (op::SETXATTR, None) if header.error == 0 => self.owned.has_set(header.unique),
            (op::COPY_FILE_RANGE, _) => {
                if let (Some(target), Ok(copied @ 1..)) = (request.changes, Reader(body).u32()) {
                    self.owned.written(target, request.offset.saturating_add(copied.into()));
                }
            }
            (op::OPEN, _) if is_owned && header.error == 0 => {
                self.owned.emptied(request.node, Reader(body).u64()?, file)
            }
            (op::CREATE | op::TMPFILE | op::MKDIR, _) if is_owned && header.error == 0 => {
                self.owned.made(body).into_iter().for_each(|handle| self.ahead.allow(handle));
                self.makers().made(request.tid as u32, request.opcode, Reader(body).u64()?);
            }
            _ => {}
        }
        if matches!(request.opcode, op::FSYNC | op::FLUSH)
            && let Some(error) = self.ahead.failure(request.handle)
        {
            return self.write(&abi::bare_reply(header.unique, error));
        }
        match request.opcode {
            op::GETATTR if is_fresh && header.error == 0 => {
                self.fresh.note_again(request.node, body);
                if request.stat.is_some() {
                    self.makers().looked_at(request.tid as u32, request.node, body, self.fresh.news());
                }
            }
            op::LOOKUP | op::LINK | op::MKDIR if is_fresh && header.error == 0 => self.fresh.note_found(body),
            _ => {}
        }
        if with_file && header.error == 0 && request.opcode != op::FSYNC {
            // A new file's node comes with the answer.
            let node = match request.opcode {
                op::OPEN | op::OPENDIR => request.node,
                _ => Reader(body).u64().unwrap_or(0),
            };
            match request.question.as_ref().filter(|question| question.is(op::LOOKUP)) {
                Some(asked) => self.answers.keep_stat(asked, (node, node), file, false),
                None => self.fresh.note(node, file, is_whole),
            }
        }
        if let (op::ACCESS | op::OPENDIR, 0, Some(question)) =
            (request.opcode, header.error, &request.question)
        {
            self.listings.allow(request.node, question);
        }
        if let (Ok(folder), Some(question)) = (Reader(folder).u64(), request.question.take()) {
            if let Some(attributes) = file.first_chunk().filter(|_| question.is(op::OPEN)) {
                self.answers.keep_for_pages(&question, attributes);
            }
            if question.is(op::OPENDIR) {
                self.answers.keep(question.with_any_flags(), folder, 0, &[]);
            }
            match question.opens() {
                true => self.closed.opened(
                    question,
                    folder,
                    body,
                    file.get(abi::ATTR + HomeStat::LEN..).filter(|_| is_whole),
                ),
                false => self.answers.keep(question, folder, header.error, body),
            }
        }
        match (request.opcode, &request.names[..]) {
            (op::LOOKUP, [(folder, name)])
                if self.gates.is_one(*folder, name) && Reader(body).u64().unwrap_or(0) != 0 =>
            {
                self.gates.keep(name, &mut frame.to_mut()[abi::OUT_HEADER..]);
            }
            (op::LOOKUP | op::MKDIR, [(folder, name)]) => {
                if leased {
                    self.picks().looked_up(*folder, name, body);
                }
                if header.error == 0 {
                    self.listings.found(*folder, name, body, is_whole, request.renames);
                    self.remembered.note(
                        self,
                        (request.tid as u32, *folder),
                        name,
                        &mut frame.to_mut()[abi::OUT_HEADER..],
                    );
                }
                if header.error != 0 || Reader(body).u64() == Ok(0) {
                    self.remembered.nothing_there(request.tid as u32);
                }
            }
            (op::LINK, [(folder, name)]) if is_whole => {
                self.listings.found(*folder, name, body, true, request.renames);
            }
            (op::UNLINK | op::RMDIR, [(folder, name)]) if is_whole => self.listings.removed(*folder, name),
            (op::RENAME | op::RENAME2, [old, new]) => {
                self.delegated.end_rename(old.0, request.user, (header.error == 0).then_some(&new.1));
                if is_whole {
                    self.listings.removed(old.0, &old.1);
                }
                // Only the second kind of request can exchange two names.
                if request.opcode == op::RENAME2 {
                    self.remembered.renamed(new, old);
                }
                self.remembered.renamed(old, new);
            }
            _ => {}
        }
        if let Some(mut own) = request.own {
            let same = header.error == abi::SAME;
            own.note(same || header.error != 0);
            if same {
                abi::put_header(&mut own.reply, header.unique, 0);
                return self.write(&own.reply);
            }
        }
        if let Some(stat) = request.stat {
            return self.answer_stat(&stat, &header, body);
        }
        // A status outside this range is refused by the kernel without ending the request
        // (fuse_dev_do_write), which would leave its thread waiting for ever.
        if header.error > 0 || header.error <= -512 || (header.error != 0 && !body.is_empty()) {
            return self.write(&abi::bare_reply(header.unique, -libc::EIO));
        }
        if request.opcode == op::READ
            && header.error == 0
            && body.is_empty()
            && self.table().streams.contains_key(&request.handle)
        {
            return self.answer_end(header.unique, request.tid);
        }
        if header.error == -libc::EPIPE && request.opcode == op::WRITE {
            // The kernel's pipe_write() sends this signal too. The thread waits for this very answer, so its number
            // still is its own.
            if let Err(error) = thread_kick::signal_thread(request.tid, Signal::SIGPIPE) {
                tracing::warn!(%error, tid = request.tid, "SIGPIPE could not be sent to a writing guest");
            }
        }
        if request.opcode == op::GETATTR {
            let may_change = !leased && !self.delegated.has(request.node);
            return self.answer_for_pages(request.node, frame.into_owned(), may_change);
        }
        self.write(&frame)
    }

    /// Takes the delegation of a file that has been open for a while.
    fn take_late_delegation(&self, read: &mut Request, is_sole: bool) {
        // A stranger may have written through memory until now.
        if !self.delegated.has(read.node) || is_sole && !self.delegated.is_sole(read.node) {
            self.changing.distrust(read.node);
            read.moment = self.delegated.changed(read.node, read.moment);
        }
        read.moment = self.delegated.grant_late(read.node, read.handle, read.moment, is_sole);
    }

    /// Takes what an answer, and the `file` that has come with it, tell of a delegated file.
    fn learn_of_delegated(&self, request: &Request, is_owned: bool, body: &[u8], file: &[u8]) -> Option<()> {
        let (all, mut asked) = (&self.delegated, request.moment);
        let has_entry = matches!(request.opcode, op::LOOKUP | op::CREATE | op::TMPFILE);
        let node = if has_entry { Reader(body).u64().ok()? } else { request.node };
        let granted = opened(request.opcode, body).filter(|(_, flags)| flags & fopen::DELEGATED != 0);
        if let Some((handle, _)) = granted {
            // The first write to a file waits for home, and so for the end of the file's leases.
            if all.was_changed(node) {
                self.ahead.allow(handle);
            }
            asked = all.grant(node, handle, asked, has_entry);
        }
        if has_entry && (granted.is_some() || request.opcode == op::LOOKUP && is_owned) {
            // An early removal may have taken the name since.
            if let Some((folder, name)) = request.names.first().cloned()
                && !self.ahead.is_behind(folder)
            {
                all.name(node, (folder, name, request.user));
            }
            all.learn(node, asked, body.get(abi::ENTRY - abi::ATTR..abi::ENTRY)?);
        }
        match request.opcode {
            op::OPEN | op::CREATE | op::TMPFILE => {
                if !has_entry {
                    all.opened(node, request.question.as_ref().map_or(0, Question::flags));
                }
                all.learn(node, asked, file);
                all.learn_contents(node, asked, file.get(abi::ATTR + HomeStat::LEN..)?);
            }
            op::GETATTR | op::SETATTR if request.ahead.is_none() => all.learn(node, asked, body.get(16..)?),
            op::LINK => all.learn(request.changes?, asked, body.get(abi::ENTRY - abi::ATTR..abi::ENTRY)?),
            op::FSYNC => all.learn(node, asked, file),
            op::READ => all.learn_contents(node, asked, body),
            _ => {}
        }
        Some(())
    }

    /// Local copies of a file are in doubt after each answer by which the kernel may drop its pages of it.
    fn judge_local_copies(&self, request: &Request, is_leased: bool, body: &[u8], file: &[u8]) {
        let opened = opened(request.opcode, body).filter(|_| request.opcode == op::OPEN);
        let doubted = match request.opcode {
            op::OPEN => opened.filter(|(_, flags)| flags & fopen::KEEP_CACHE == 0).map(|_| request.node),
            // Home has looked for writes through memory only if the kernel has asked for itself.
            op::GETATTR | op::STATX if !is_leased || request.stat.is_some() => Some(request.node),
            op::LOOKUP => Reader(body).u64().ok().filter(|&found| found != 0),
            _ => None,
        };
        let changed_at = || match request.opcode {
            op::GETATTR => abi::changed_at(body.get(16..)?),
            op::STATX => super::board::of_statx(Reader(body.get(32..)?)).ok().map(|file| file.changed),
            op::LOOKUP => abi::changed_at(body.get(abi::ENTRY - abi::ATTR..)?),
            _ => abi::changed_at(file),
        };
        doubted.inspect(|&node| self.twins.doubt(node, changed_at()));
        if let Some((handle, _)) = opened.filter(|_| is_leased) {
            self.twins.lease(handle, request.node, file);
        }
    }

    /// The names that guests are making in a folder.
    fn names_being_made(&self, folder: u64) -> Vec<Vec<u8>> {
        let table = self.table();
        let makers = table.requests.values().filter(|request| {
            !matches!((request.opcode, request.ahead), (op::LOOKUP, _) | (op::UNLINK | op::RMDIR, Some(_)))
        });
        let names = makers.flat_map(|request| &request.names).filter(|(of, _)| *of == folder);
        names.map(|(_, name)| name.clone()).collect()
    }
}

/// A whole reply with this body.
fn reply_of(header: &OutHeader, body: &[u8]) -> Vec<u8> {
    let mut frame = vec![0; abi::OUT_HEADER];
    frame.extend_from_slice(body);
    abi::put_header(&mut frame, header.unique, header.error);
    frame
}

/// Remembers the handles that home opened as streams.
pub(super) fn note_open(table: &mut Table, opcode: u32, error: i32, body: &[u8]) {
    let Some((handle, flags)) = opened(opcode, body).filter(|_| error == 0) else { return };
    if flags & crate::positions::IS_SHARED != 0 {
        table.shared_positions.insert(handle);
    }
    if flags & fopen::STREAM != 0 {
        *table.streams.entry(handle).or_default() += 1;
    }
}

/// Whether a file was opened that the kernel writes, or has home write, when a descriptor of it is closed.
fn is_written_at_close(opcode: u32, body: &[u8]) -> bool {
    opened(opcode, body).is_some_and(|(_, flags)| flags & fopen::NOFLUSH == 0)
}

/// Handle and flags of the file that an answer has opened.
fn opened(opcode: u32, body: &[u8]) -> Option<(u64, u32)> {
    if !matches!(opcode, op::OPEN | op::CREATE | op::TMPFILE) {
        return None;
    }
    let mut r = Reader(body.get(abi::opened_len(opcode) - abi::OPENED..)?);
    Some((r.u64().ok()?, r.u32().ok()?))
}
