//! The kernel's requests: answered here, or sent home.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;

use super::answers::{AsksHome, Question};
use super::board::Closure;
use super::replies::note_open;
use super::stat::Stat;
use super::{HostView, InterruptReply, Request, init, remembered, writes};
use crate::abi::{self, InHeader, Reader, Reply, op};
use crate::home_stat;
use crate::terminal::TerminalTest;
use linux::fuse_device;

/// Pause before the kernel is asked to say again that a signal is pending.
const AGAIN: Duration = Duration::from_micros(100);
/// Longest file that the host may copy by itself, bytes.
const SMALL_COPY: u64 = 64 << 10;

impl HostView {
    pub(super) fn request(&self, header: InHeader, frame: &[u8], body: &[u8], reply: &mut Reply) {
        let name = || Some(String::from_utf8_lossy(&names_of(&header, body)?.first()?.1).into_owned());
        tracing::trace!(header.opcode, header.nodeid, header.pid, name = name(), "the kernel asks");
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.remembered.asked(header.pid);
        self.passthrough.asked(&header, body);
        self.forked_buffers.asked(&header, body);
        self.heed_trays(&header, body);
        let appended = self.heed_log(&header, body);
        let own = self.stale_pages.answer(&header, body).or_else(|| self.heed_free_reads(&header, body));
        let gate = || self.gates.answer(&header, body).map(|answer| self.pass_gate(&header, &answer));
        let repeated = || self.place_moved_folder(&header, body).or_else(|| self.repeat_old_path(&header));
        if let Some(answered) =
            appended.or_else(|| own.map(|answer| self.write(&answer))).or_else(gate).or_else(repeated)
        {
            if let Err(error) = answered {
                tracing::error!(%error, "an answer to the kernel was refused");
            }
            return;
        }
        self.note_habit(&header, body);
        if header.opcode == op::RELEASEDIR {
            self.lists().close(header.nodeid, Reader(body).u64().unwrap_or(0));
        }
        let is_of_stream = || self.table().streams.contains_key(&Reader(body).u64().unwrap_or(0));
        let is_semaphore = crate::semaphore::handle_of_node(header.nodeid).is_some();
        let sent = match header.opcode {
            op::READ if is_semaphore => self.use_semaphore(&header),
            op::READDIR | op::READDIRPLUS => self.list(&header, body),
            op::INIT => {
                self.remembered.set_minor(Reader(body.get(4..).unwrap_or_default()).u32().unwrap_or(0));
                return self.answer(&header, reply, |out| init::reply(&header, body, out));
            }
            op::DESTROY => return self.answer(&header, reply, |_| Ok(())),
            op::IOCTL => match TerminalTest::read(body) {
                Some(test) => self.test_terminal(&header, frame, test),
                None => {
                    let tell = |out: &mut Reply| ioctl(body, out).map(|told| self.closed.leave(told));
                    return self.answer(&header, reply, tell);
                }
            },
            op::RELEASE | op::RELEASEDIR if self.keep_closed(Reader(body).u64().unwrap_or(0)) => self
                .write(&abi::bare_reply(header.unique, 0))
                .and_then(|()| self.close_at_home(self.closed.surplus())),
            op::RELEASEDIR => {
                // If home is lost, so are its files.
                let _ = self.close_at_home(Reader(body).u64().into_iter().collect());
                self.write(&abi::bare_reply(header.unique, 0))
            }
            op::POLL if !is_of_stream() => self.poll_regular(&header),
            op::POLL => self.poll_stream(&header, frame),
            op::FSYNC if is_semaphore || self.spares_disk.load(Ordering::Acquire) => {
                self.write(&abi::bare_reply(header.unique, 0))
            }
            op::READ | op::WRITE if self.passes_mapping(&header, body) => self.repeat_at_home(&header),
            op::INTERRUPT => return self.interrupt(&header, frame, body),
            op::FORGET | op::BATCH_FORGET => self.forget(&header, body),
            op::GETXATTR if writes::asks_for_rights(&header, body, || self.owned.has(header.nodeid)) => {
                self.write(&abi::bare_reply(header.unique, -libc::ENODATA))
            }
            _ if self.hooks.may_remember() && self.remembered.is_out_of_date(&header) => {
                tracing::trace!("the path may be out of date");
                self.write(&abi::bare_reply(header.unique, -libc::ESTALE))
            }
            _ if self.passthrough.hinders(&header, body) => self.write_at_home(&header),
            op::READ if is_of_stream() => self.read_stream(&header, frame),
            op::ACCESS if only_asks(&header, body) => {
                let mut frame = frame.to_vec();
                frame[abi::IN_HEADER] |= abi::ONLY_ASKS;
                self.forward(&header, &frame, &frame[abi::IN_HEADER..])
            }
            _ => match self.openings.find(&header, body) {
                Some(answer) => {
                    note_open(&mut self.table(), header.opcode, 0, &answer[abi::OUT_HEADER..]);
                    self.write(&answer)
                }
                None => match self.marked(&header, frame) {
                    Some(frame) => self.forward(&header, &frame, &frame[abi::IN_HEADER..]),
                    None => self.forward(&header, frame, body),
                },
            },
        };
        if let Err(error) = sent {
            tracing::debug!(%error, opcode = header.opcode, "home cannot be reached");
            if let Some(request) = self.take(header.unique, |_, _| ()) {
                self.refuse(header.unique, &request, libc::ENOTCONN);
            }
        }
    }

    /// The request with flags that tell home of the program's call, if it needs any.
    fn marked(&self, header: &InHeader, frame: &[u8]) -> Option<Vec<u8>> {
        crate::positions::marked(header, frame, |handle| self.shares_position(handle))
            .or_else(|| crate::appends::marked(header, frame))
    }

    /// Whether processes at home may share the position of a handle's file.
    pub fn shares_position(&self, handle: u64) -> bool {
        self.table().shared_positions.contains(&handle)
    }

    /// Whether a request may be answered from what is known here.
    pub(super) fn may_know(&self, header: &InHeader) -> bool {
        match self.hooks.may_remember() {
            true => !AsksHome::does(header.pid as i32),
            false => self.is_for_library(header),
        }
    }

    /// An answer that home has given before.
    pub(super) fn known(&self, question: &Question, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let may = || self.may_know(header);
        let (mut answer, was_unasked) = match question.opens() {
            true => {
                let file = may().then(|| self.closed.reopen(question, header.unique))??;
                if file.is_confirmed {
                    self.answers.confirm(question);
                }
                if question.is(op::OPEN) {
                    self.show_on_tray(header, file.handle);
                }
                if file.was_unasked && question.is(op::OPENDIR) {
                    self.answers.find(&question.with_any_flags(), 0, || true);
                }
                (file.reply, file.was_unasked)
            }
            false => self.answers.find(question, header.unique, may)?,
        };
        if was_unasked && self.hooks.may_remember() {
            self.use_foreseen(header, body, &answer);
        } else if header.opcode == op::OPENDIR {
            self.walks.begin_anew(header.nodeid);
        } else if header.opcode == op::OPEN {
            self.picks().opens(header.nodeid, body);
        }
        if enters(header, body) && answer[4..8] == [0; 4] && self.wire.version() >= abi::WITH_EARLY_OPENS {
            self.wire.send_soon(&InHeader::word(op::ENTERED, header.nodeid, 0).to_bytes()).ok()?;
        }
        self.remember_name(question, header, &mut answer[abi::OUT_HEADER..]);
        Some(answer)
    }

    /// Notes that the kernel is about to get a known answer, if that is to a LOOKUP.
    pub(super) fn remember_name(&self, question: &Question, header: &InHeader, entry: &mut [u8]) {
        let Some(name) = question.name() else { return };
        self.remembered.note(self, (header.pid, header.nodeid), name, entry);
        if entry.is_empty() || Reader(entry).u64() == Ok(0) {
            self.remembered.nothing_there(header.pid);
        }
        // A change that has come meanwhile may have missed the name.
        if !self.answers.has(question) {
            remembered::take_back(entry);
        }
    }

    /// The answer to a LOOKUP in a folder whose names only the guests change.
    fn listed(&self, header: &InHeader, name: &[u8]) -> Option<Vec<u8>> {
        self.may_know(header).then_some(())?;
        let attributes = |node| {
            (!self.ahead.is_behind(node)).then_some(())?;
            self.fresh.attributes(node).or_else(|| self.answers.attributes(node, (header.uid, header.gid)))
        };
        self.listings.answer(header, name, attributes, |node, entry| {
            self.answers.count_found(node);
            self.remembered.note(self, (header.pid, header.nodeid), name, entry);
        })
    }

    /// Whether a LOOKUP finds a file to which the early changes of its folder do nothing.
    fn is_untouched(&self, question: &Question, folder: u64) -> bool {
        let touches = |change: &Request| {
            change.names.is_empty() || change.names.iter().any(|(_, name)| question.name() == Some(name))
        };
        self.answers.file_of(question).is_some_and(|(_, links)| links == 1)
            && !self
                .table()
                .requests
                .values()
                .any(|it| it.ahead.is_some() && it.node == folder && touches(it))
    }

    /// Whether a COPY_FILE_RANGE is quicker as a read and a write. The read seldom waits for home, and the target stays delegated.
    fn copies_here(&self, source: u64, body: &[u8]) -> bool {
        // `struct fuse_copy_file_range_in`: the source's handle and position, the target's node, handle and position, and the length,
        // which ends with the source.
        let field = |at: usize| Reader(body.get(at..).unwrap_or_default()).u64().unwrap_or(0);
        let is_known = || {
            self.delegated.has(source)
                || self.closed.is_open(field(0))
                || self.fresh.attributes(source).is_some()
        };
        let is_small = field(8) == 0 && field(40) <= SMALL_COPY;
        (self.closed.has_contents(field(0)) || is_small && is_known()) && self.ahead.allows(field(24))
    }

    pub(super) fn forward(&self, header: &InHeader, frame: &[u8], body: &[u8]) -> io::Result<()> {
        if self.hooks.may_remember() && !AsksHome::does(header.pid as i32) {
            self.changing.asked(header, body);
            self.makers().note(header, body);
        }
        let handle = match header.opcode {
            op::READ | op::WRITE | op::RELEASE | op::FSYNC | op::FLUSH => Reader(body).u64().unwrap_or(0),
            op::GETATTR => Reader(body.get(8..).unwrap_or_default()).u64().unwrap_or(0),
            _ => 0,
        };
        match header.opcode {
            op::WRITE => {
                let mut r = Reader(body.get(8..).unwrap_or_default());
                let end = r.u64().unwrap_or(0).saturating_add(r.u32().unwrap_or(0).into());
                self.owned.written(header.nodeid, end);
                if let Some(number) = writes::lone_number(body) {
                    let tell = || self.hooks.writes_number(header.pid as i32, number);
                    self.beside_readers(|is_served| is_served.then(tell));
                }
                match self.ahead.begin(header.nodeid, body) {
                    Ok(Some(early)) => {
                        let answer = [early.size.to_le_bytes(), [0; 4]].concat();
                        return self.send_ahead(header, frame, (handle, early), &answer);
                    }
                    Ok(None) => {}
                    Err(error) => return self.write(&abi::bare_reply(header.unique, error)),
                }
            }
            op::SETATTR if self.ahead.has_room() => {
                if let Some(answer) = self.owned.set(header, body) {
                    return self.send_ahead(header, frame, (0, self.ahead.change(header.nodeid)), &answer);
                }
                if let Some(answered) =
                    self.may_know(header).then(|| self.change_ahead(header, frame)).flatten()
                {
                    return answered;
                }
            }
            op::UNLINK | op::RMDIR => {
                let name = Reader(body).string()?;
                let is_listed = || self.listings.has(header.nodeid, name);
                let empty = self.listings.empty_folder(header.nodeid, name);
                match self.removals.removes(header, name, is_listed, empty) {
                    Ok(true) if self.ahead.has_room() => {
                        empty.inspect(|folder| self.answers.changed(&folder.to_le_bytes()));
                        return self.send_ahead(header, frame, (0, self.ahead.change(header.nodeid)), &[]);
                    }
                    Ok(_) => {}
                    Err(error) => return self.write(&abi::bare_reply(header.unique, error)),
                }
            }
            op::LOOKUP
                if self.may_know(header)
                    && Question::of(header, body)
                        .is_some_and(|it| !self.is_untouched(&it, header.nodeid)) =>
            {
                if let Some(mut answer) = self.removals.find(header, body) {
                    return self.write(answer.finish(header.unique, 0));
                }
            }
            op::SETXATTR
                if self.wire.version() >= abi::WITH_FORESIGHT
                    && self.ahead.has_room()
                    && self.owned.sets_rights(header, body) =>
            {
                return self.send_ahead(header, frame, (0, self.ahead.change(header.nodeid)), &[]);
            }
            // The kernel then copies by itself (`fuse_copy_file_range`).
            op::COPY_FILE_RANGE if self.copies_here(header.nodeid, body) => {
                return self.write(&abi::bare_reply(header.unique, -libc::EOPNOTSUPP));
            }
            op::RENAME => {
                if let Some(answered) = self.rename_ahead(header, frame) {
                    return answered;
                }
            }
            op::ACCESS => self.picks().checks(header.nodeid, body),
            op::MKDIR => self.owned.is_filled(header.nodeid),
            op::CREATE => {
                self.owned.is_filled(header.nodeid);
                if let Some(answered) = self.create_ahead(header, body) {
                    return answered;
                }
            }
            // rsync opens a file to set its rights.
            op::OPEN if Reader(body).u32()? as i32 & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY => {}
            op::OPEN | op::FALLOCATE | op::SETXATTR => self.owned.forget(header.nodeid),
            op::RELEASE => {
                // If home is lost, so are its files.
                let _ = self.openings.tell_opened(&self.wire);
                self.owned.close(header.nodeid, handle);
                let lacks_times = self.delegated.close(header.nodeid, handle);
                if self.ahead.close(handle) {
                    if lacks_times {
                        self.ask_for_times(header)?;
                    }
                    let _ = self.close_at_home(vec![handle]);
                    return self.write(&abi::bare_reply(header.unique, 0));
                }
            }
            _ => {}
        }
        if self.listings.lacks(header, body) && self.may_know(header) {
            self.remembered.nothing_there(header.pid);
            return self.write(&abi::bare_reply(header.unique, -libc::ENOENT));
        }
        let stat = home_stat::is_asked(header.opcode, body).then(Arc::<Stat>::default);
        let tid = header.pid as i32;
        let asked = Question::of(header, body);
        let fresh = self.fresh.answer(header, body).filter(|_| self.hooks.may_remember());
        let is_behind = self.ahead.is_behind(header.nodeid);
        let found = |node| self.answers.count_found(node);
        let delegated = self.may_know(header).then(|| self.delegated.answer(header, body, found)).flatten();
        let may_change = header.opcode == op::GETATTR
            && fresh.is_some()
            && delegated.is_none()
            && asked.as_ref().is_some_and(|it| !self.answers.has(it));
        let known = match is_behind {
            _ if delegated.is_some() => delegated,
            true => asked
                .as_ref()
                .filter(|it| self.is_untouched(it, header.nodeid))
                .and_then(|it| self.known(it, header, body)),
            false if header.opcode == op::READ => fresh.or_else(|| self.closed.read(header.unique, body)),
            false if header.opcode == op::LSEEK => self.closed.seek(header.unique, body),
            false => fresh
                .or_else(|| self.known(asked.as_ref()?, header, body))
                .or_else(|| self.listed(header, asked.as_ref()?.name()?)),
        };
        let known =
            known.or_else(|| self.glimpsed(header, body)).or_else(|| self.known_to_maker(header, body));
        if let (Some(answer), None, false) = (&known, &stat, self.refusing.load(Ordering::SeqCst)) {
            if header.opcode == op::GETATTR && !may_change {
                self.consider_free_reads(header);
            }
            return match header.opcode {
                op::GETATTR => self.answer_for_pages(header.nodeid, answer.clone(), may_change),
                _ => self.write(answer),
            };
        }
        if known.is_none()
            && matches!(header.opcode, op::OPEN | op::OPENDIR)
            && let Some(answered) = self.open_early(header, body)
        {
            return answered;
        }
        if known.is_none()
            && let Some(answered) = self.use_listed_right(header, body)
        {
            return answered;
        }
        // The open of a FIFO depends on the ends that are open.
        if known.is_none() && header.opcode == op::OPEN {
            self.await_earlier_closes(header);
        }
        let could_know =
            stat.is_some() && !is_behind && asked.as_ref().is_some_and(|it| self.answers.show(it));
        // A new file is mostly looked at by its descriptor, between the files that it is made of.
        if stat.is_some() && !self.owned.has(header.nodeid) {
            self.boards.set(Closure::InVain, !could_know);
        }
        let mut own = (header.opcode == op::READ && known.is_none()).then(|| self.twins.read(body)).flatten();
        if let Some(own) = own.as_mut().filter(|own| own.is_sure && !is_behind) {
            abi::put_header(&mut own.reply, header.unique, 0);
            return self.write(&own.reply);
        }
        let question = own.as_ref().map(|own| question(frame, &own.hash()));
        let may_walk = known.is_none() && self.may_know(header);
        let question = question.or_else(|| {
            may_walk.then(|| self.with_glimpse(header, frame).or_else(|| self.with_wish(header, frame)))?
        });
        let question = question.or_else(|| self.makers().with_wish(header, frame));
        let (opcode, node) = (header.opcode, header.nodeid);
        let question_of = asked.filter(|_| known.is_none());
        let names = if known.is_none() { names_of(header, body).unwrap_or_default() } else { Vec::new() };
        if known.is_none() {
            let name = || names.first().map(|(_, name)| String::from_utf8_lossy(name).into_owned());
            tracing::trace!(opcode, node, tid, name = name(), is_stat = stat.is_some(), "home is asked");
        }
        let question = question.or_else(|| self.for_delegated(header, frame, &names));
        let stat_of = stat.clone();
        let request = Request {
            tid,
            opcode,
            node,
            user: (header.uid, header.gid),
            handle,
            offset: Reader(
                body.get(if opcode == op::COPY_FILE_RANGE { 32 } else { 8 }..).unwrap_or_default(),
            )
            .u64()
            .unwrap_or(0),
            list: None,
            own,
            stat: stat_of,
            awaited: None,
            terminal_test: None,
            question: question_of,
            names,
            sent: None,
            is_old: false,
            ahead: None,
            spare: None,
            changes: header.changed_file(body),
            renames: self.listings.renames(),
            moment: self.delegated.asks(header.changed_file(body)),
        };
        let mut table = self.table();
        if header.opcode == op::RELEASE {
            self.twins.forget(handle);
            if let Some(opens) = table.streams.get_mut(&handle) {
                *opens -= 1;
                if *opens == 0 {
                    table.streams.remove(&handle);
                    table.no_terminals.remove(&handle);
                    self.previews.forget(Some(handle));
                }
            }
        }
        let may_wait = table.may_wait(&request);
        if let Some(stat) = &stat {
            table.stats.insert(header.unique, stat.clone());
        }
        let made = if header.opcode == op::LOOKUP { Vec::new() } else { request.names.clone() };
        table.requests.insert(header.unique, request);
        drop(table);
        let group = (may_wait && opcode != op::OPEN).then(|| self.hooks.group_at_home(tid)).flatten();
        let of_group = |group: i32| InHeader { pid: InHeader::OF_GROUP | group as u32, ..*header }.to_bytes();
        let question = question.or_else(|| group.map(|group| [&of_group(group)[..], body].concat()));
        self.note_making(&made);
        let sent = match self.refusing.load(Ordering::SeqCst) {
            true => Err(Errno::ENOTCONN.into()),
            false => match &known {
                Some(answer) => self.take_answer(answer, false),
                None => self.wire.send(question.as_deref().unwrap_or(frame)),
            },
        };
        self.readiness.sent(opcode);
        if let Some(stat) = stat {
            match sent {
                Ok(()) => self.see_to(tid, &stat, could_know),
                Err(_) => self.let_have(&stat),
            }
            self.table().stats.remove(&header.unique);
        } else if may_wait
            && sent.is_ok()
            && let Some(request) = self.table().requests.get_mut(&header.unique)
        {
            request.sent = Some(Instant::now());
        }
        sent
    }

    /// Adds to a request what keeps a delegated file known here: an FSYNC brings its times, and a rename or a removal keeps the
    /// delegation.
    fn for_delegated(&self, header: &InHeader, frame: &[u8], names: &[(u64, Vec<u8>)]) -> Option<Vec<u8>> {
        let body = &frame[abi::IN_HEADER..];
        // The flags follow the handle in `struct fuse_fsync_in`, and the folder in `struct fuse_rename2_in`.
        let flags = || Reader(body.get(8..)?).u32().ok();
        let is_plain = || header.opcode == op::RENAME || flags() == Some(libc::RENAME_NOREPLACE);
        let user = (header.uid, header.gid);
        let with_node = |node: u64| {
            [&InHeader { len: header.len + 8, ..*header }.to_bytes(), body, &node.to_le_bytes()].concat()
        };
        match (header.opcode, names) {
            (op::FSYNC, _) if self.delegated.has(header.nodeid) => {
                let flags = (flags()? | abi::WANTS_ATTRIBUTES).to_le_bytes();
                Some([&header.to_bytes(), &body[..8], &flags, &body[12..]].concat())
            }
            // Home does not watch who may look names up in another folder.
            (op::RENAME | op::RENAME2, [(from, old), (to, _)]) if from == to && is_plain() => {
                self.delegated.begin_rename((*from, old.clone(), user)).map(with_node)
            }
            (op::UNLINK, [(folder, name)]) => {
                self.delegated.begin_removal((*folder, name.clone(), user)).map(with_node)
            }
            _ => None,
        }
    }

    /// Notes names that a request may give to files. To be called when the request is in the table, and before it is sent.
    pub(super) fn note_making(&self, names: &[(u64, Vec<u8>)]) {
        for (folder, name) in names {
            self.listings.makes(*folder, name);
            self.removals.renamed(*folder, name);
        }
    }

    /// Handles the kernel's notice that a signal is pending for the thread of a request in flight. Ordinary requests
    /// are left alone.
    ///
    /// The kernel gives this notice once. Another reader may still have the request in its hands, and home heeds only
    /// an interruption that follows its request. In that case the kernel is asked to give the notice again (`EAGAIN`,
    /// fuse_dev_do_write). It does not if the request has been answered.
    pub(super) fn interrupt(&self, header: &InHeader, frame: &[u8], body: &[u8]) {
        let Ok(unique) = Reader(body).u64() else { return };
        let tid = {
            let table = self.table();
            if let Some(stat) = table.stats.get(&unique) {
                // The thread is being held, by this view or by a freeze.
                return stat.interrupted();
            }
            match table.requests.get(&unique) {
                Some(request) if !table.may_wait(request) => return,
                Some(request) if request.sent.is_some() => Some(request.tid),
                _ => None,
            }
        };
        let Some(tid) = tid else {
            thread::sleep(AGAIN);
            if let Err(error) = self.write(&abi::bare_reply(header.unique, -libc::EAGAIN)) {
                tracing::warn!(%error, "a waiting guest may not hear of a signal");
            }
            return;
        };
        let reply = InterruptReply { view: self.weak.clone(), unique, frame: Some(frame.to_vec()) };
        // The hook may start a thread.
        self.attention.call_back();
        self.hooks.interrupted(tid, reply);
    }

    pub(super) fn answer(
        &self,
        header: &InHeader,
        reply: &mut Reply,
        make: impl FnOnce(&mut Reply) -> abi::Answer<()>,
    ) {
        reply.clear();
        let error = make(reply).err().map_or(0, |errno| -(errno as i32));
        if let Err(error) = self.write(reply.finish(header.unique, error)) {
            tracing::error!(%error, opcode = header.opcode, "an answer to the kernel was refused");
        }
    }
}

/// Whether a request looks like that of chdir(2), of which home has to hear.
fn enters(header: &InHeader, body: &[u8]) -> bool {
    header.opcode == op::ACCESS && Reader(body).u32() == Ok(libc::X_OK as u32)
}

/// Whether an ACCESS looks like that, and is not.
fn only_asks(header: &InHeader, body: &[u8]) -> bool {
    const ASKS: [libc::c_long; 3] = [libc::SYS_access, libc::SYS_faccessat, libc::SYS_faccessat2];
    enters(header, body)
        && linux::proc::call_of(header.pid as i32).is_some_and(|(number, _)| ASKS.contains(&number))
}

/// Makes a READ_UNLESS of a READ: home then sends only bytes that this host does not have.
fn question(read: &[u8], hash: &[u8; 32]) -> Vec<u8> {
    let mut frame = [read, hash].concat();
    let length = frame.len() as u32;
    frame[..4].copy_from_slice(&length.to_le_bytes());
    frame[4..8].copy_from_slice(&op::READ_UNLESS.to_le_bytes());
    frame
}

/// Answers the private ioctl, which asks for the home handle of a file, and returns that. Others are `ENOTTY`, as
/// on any plain file.
fn ioctl(body: &[u8], out: &mut Reply) -> abi::Answer<u64> {
    let mut r = Reader(body);
    let handle = r.u64()?;
    let _flags = r.u32()?;
    if r.u32()? != fuse_device::HANDLE_OF {
        return Err(Errno::ENOTTY);
    }
    out.bytes(&[0; 16]); // fuse_ioctl_out: result 0, nothing to retry
    out.u64(handle);
    Ok(handle)
}

/// The names that a request asks for, makes or removes, with their folders. Both names of a rename: it may exchange them.
pub(super) fn names_of(header: &InHeader, body: &[u8]) -> Option<Vec<(u64, Vec<u8>)>> {
    let mut r = Reader(body);
    // `struct fuse_create_in` and its like stand before the name.
    r.bytes(match header.opcode {
        op::LOOKUP | op::SYMLINK | op::UNLINK | op::RMDIR => 0,
        op::MKDIR | op::LINK => 8,
        op::CREATE | op::MKNOD => 16,
        op::RENAME | op::RENAME2 => {
            let folder = r.u64().ok()?;
            // Flags and padding.
            r.bytes(if header.opcode == op::RENAME2 { 8 } else { 0 }).ok()?;
            let old = (header.nodeid, r.string().ok()?.to_vec());
            return Some(vec![old, (folder, r.string().ok()?.to_vec())]);
        }
        _ => return None,
    })
    .ok()?;
    Some(vec![(header.nodeid, r.string().ok()?.to_vec())])
}
