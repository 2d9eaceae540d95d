//! Asks for [glimpses](crate::glimpse), and answers the kernel from them.
//!
//! | records | serve | until |
//! |---|---|---|
//! | all | any thread of the same user | home's next word, or a guest's early change |
//! | the folders on a path | the call that has named the path, once | a folder is renamed or removed |
//!
//! The second row lets many threads work at a time, each of whose answers is a word. It leaves files out: the kernel would take an old
//! length for a new one, and drop pages. Nothing counts for longer than [`LASTS`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use foldhash::HashSet;
use linux::path_call::named_paths;

use super::answers::Answers;
use super::fresh::LASTS;
use super::guesses::Guesses;
use super::listings::is_folder;
use super::{HostView, Request};
use crate::abi::{ATTR, Answer, IN_HEADER, InHeader, OUT_HEADER, Reader, STATX, op, put_header};
use crate::foresight::Record;
use crate::glimpse::{Head, steps_of};
use crate::home_stat;

/// A record that is kept.
struct Seen {
    opcode: u32,
    node: u64,
    question: Vec<u8>,
    error: i32,
    answer: Vec<u8>,
    /// Home has counted a look-up that the kernel has not got yet.
    is_unused: bool,
}

impl Seen {
    fn is(&self, opcode: u32, node: u64, question: &[u8]) -> bool {
        self.node == node && self.opcode == opcode && self.question == question
    }

    /// The node that a LOOKUP has found.
    fn found(&self) -> Option<u64> {
        Reader(&self.answer).u64().ok().filter(|_| self.opcode == op::LOOKUP)
    }

    fn finds_folder(&self) -> bool {
        self.opcode == op::LOOKUP && self.answer.first_chunk().is_some_and(is_folder)
    }

    fn reply(&self, header: &InHeader) -> Option<Vec<u8>> {
        let (all, head) = (&self.answer[..], &[0; OUT_HEADER][..]);
        // Attributes begin with their time-outs.
        let mut reply = match header.opcode {
            op::GETATTR => [head, &[0; 16], all.get(..ATTR)?, all.get(ATTR + STATX..)?].concat(),
            op::STATX => [head, &[0; 32], all.get(ATTR..)?].concat(),
            _ => [head, all].concat(),
        };
        put_header(&mut reply, header.unique, self.error);
        Some(reply)
    }
}

struct Glimpse {
    head: Head,
    came: Instant,
    /// The number of home's first word after the notice. The glimpse serves other calls only if that is the answer to its request.
    heard: u64,
    /// The thread and its user, from that answer on.
    asker: Option<(u32, (u32, u32))>,
    records: Vec<Seen>,
    /// The number of the path's look-ups that the thread has made.
    step: u32,
}

impl Glimpse {
    /// Notes a request. Returns the place of its record, if that is the next folder on the thread's path.
    fn go_on(&mut self, header: &InHeader, body: &[u8]) -> Option<usize> {
        self.asker.filter(|(thread, _)| *thread == header.pid && self.step < self.head.steps)?;
        let mut looks = self.records.iter().enumerate().filter(|(_, it)| it.opcode == op::LOOKUP);
        let next = looks
            .nth(self.step as usize)
            .filter(|(_, it)| it.is(header.opcode, header.nodeid, body) && it.finds_folder());
        self.step = if next.is_some() { self.step + 1 } else { self.head.steps };
        next.map(|(place, _)| place)
    }
}

#[derive(Default)]
struct State {
    /// The nodes of which home gives glimpses.
    nodes: HashSet<u64>,
    all: Vec<Glimpse>,
    /// The number of times that a folder may have left its place.
    moves: u64,
    guesses: Guesses,
}

impl State {
    /// The places of the glimpse and the record that answer a question, if home has said `heard` words.
    fn fresh(
        &self,
        header: &InHeader,
        heard: u64,
        (opcode, question): (u32, &[u8]),
    ) -> Option<(usize, usize)> {
        let is_users = |it: &Glimpse| it.asker.is_some_and(|(_, user)| user == (header.uid, header.gid));
        let at = self.all.iter().position(|it| it.head.is_fresh && it.heard == heard && is_users(it))?;
        let place = self.all[at].records.iter().position(|it| it.is(opcode, header.nodeid, question))?;
        (self.all[at].came.elapsed() < LASTS).then_some((at, place))
    }

    /// Notes that the kernel gets a record.
    fn hand_out(&mut self, (at, place): (usize, usize), answers: &Answers) -> &Seen {
        let seen = &mut self.all[at].records[place];
        let name = Reader(&seen.question).string().unwrap_or_default();
        if let Some(node) = seen.found() {
            if !std::mem::take(&mut seen.is_unused) {
                answers.count_found(node);
            }
            self.nodes.insert(node);
            self.guesses.found(seen.node, name, node, seen.finds_folder());
        } else if seen.opcode == op::LOOKUP {
            self.guesses.missed(seen.node, name);
        }
        seen
    }

    /// Drops the glimpses that serve nobody any more, and returns the nodes that have come in vain.
    fn tidy(&mut self, heard: u64) -> Vec<u64> {
        let is_over = |it: &mut Glimpse| {
            it.asker.is_some()
                && (it.heard != heard && it.step >= it.head.steps || it.came.elapsed() >= LASTS)
        };
        let records = self.all.extract_if(.., is_over).flat_map(|it| it.records);
        records.filter(|it| it.is_unused).filter_map(|it| it.found()).collect()
    }
}

/// The glimpses that have come.
#[derive(Default)]
pub struct Glimpses {
    has_any: AtomicBool,
    state: Mutex<State>,
}

impl Glimpses {
    /// `None`: the guests have met no such file system.
    fn lock(&self) -> Option<MutexGuard<'_, State>> {
        self.has_any
            .load(Ordering::Acquire)
            .then(|| self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lock_for(&self, node: u64) -> Option<MutexGuard<'_, State>> {
        self.lock().filter(|state| state.nodes.contains(&node))
    }

    /// Keeps a glimpse that has come after `heard` words.
    pub fn take(&self, mut r: Reader<'_>, heard: u64) -> Answer<()> {
        let (head, mut records) = (Head::read(&mut r)?, Vec::new());
        while !r.0.is_empty() {
            let Record { opcode, node, question, error, answer, .. } = Record::read(&mut r)?;
            records.push(Seen {
                opcode,
                node,
                question: question.to_vec(),
                error,
                answer: answer.to_vec(),
                is_unused: true,
            });
        }
        tracing::trace!(?head, records = records.len(), "a glimpse has come");
        self.has_any.store(true, Ordering::Release);
        if let Some(mut state) = self.lock() {
            state.all.push(Glimpse {
                head,
                came: Instant::now(),
                heard: heard + 1,
                asker: None,
                records,
                step: 1,
            });
        }
        Ok(())
    }

    /// Notes the answer to a request, from which on its glimpse counts. `None`: the thread was killed meanwhile.
    pub fn answered(&self, unique: u64, request: Option<&Request>, answers: &Answers) {
        let Some(mut state) = self.lock() else { return };
        let state = &mut *state;
        state.moves +=
            u64::from(request.is_some_and(|it| matches!(it.opcode, op::RMDIR | op::RENAME | op::RENAME2)));
        let Some(at) = state.all.iter().position(|it| it.head.unique == unique && it.asker.is_none()) else {
            return;
        };
        let glimpse = &mut state.all[at];
        let has_own = glimpse.head.steps > 0 && !glimpse.records.is_empty();
        let Some(request) = request else {
            glimpse.records.drain(..usize::from(has_own));
            (glimpse.asker, glimpse.head.is_fresh, glimpse.head.steps) = (Some(Default::default()), false, 0);
            return;
        };
        glimpse.asker = Some((request.tid as u32, request.user));
        state.nodes.insert(request.node);
        for list in glimpse.records.iter().filter(|it| it.opcode == op::READDIR && it.question.is_empty()) {
            state.guesses.listed(list.node, 0, &list.answer);
        }
        if has_own {
            state.hand_out((at, 0), answers);
        }
        if state.all[at].records.is_empty() {
            state.all.remove(at);
        }
    }

    /// Notes that somebody at home has renamed or removed a folder.
    pub fn has_moved(&self) {
        self.lock().into_iter().for_each(|mut state| state.moves += 1);
    }

    /// Notes a part of a folder's list that the kernel gets.
    pub fn listed(&self, folder: u64, position: u64, entries: &[u8]) {
        self.lock_for(folder)
            .into_iter()
            .for_each(|mut state| state.guesses.listed(folder, position, entries));
    }

    /// Forgets a node that the kernel has forgotten, and home is about to.
    pub fn forget(&self, node: u64) {
        let Some(mut state) = self.lock_for(node) else { return };
        state.nodes.remove(&node);
        for glimpse in &mut state.all {
            if glimpse.records.iter().any(|it| !it.is_unused && it.found() == Some(node)) {
                (glimpse.head.is_fresh, glimpse.head.steps) = (false, 0);
            }
        }
    }
}

impl HostView {
    /// The number of home's words. `None`: a guest has made a change that home has not told of yet.
    fn words_heard(&self) -> Option<u64> {
        self.ahead.is_idle().then(|| self.fresh.heard())
    }

    fn may_glimpse(&self, header: &InHeader) -> bool {
        self.glimpses.has_any.load(Ordering::Acquire)
            && header.pid != 0
            && self.hooks.may_remember()
            && self.may_know(header)
    }

    /// Notes a request, and answers it if a glimpse can.
    pub(super) fn glimpsed(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.may_glimpse(header).then(|| self.glimpses.lock_for(header.nodeid))??;
        let (moves, mut on_path) = (state.moves, None);
        for (at, it) in state.all.iter_mut().enumerate() {
            let next = it.go_on(header, body).filter(|_| it.head.token == moves && it.came.elapsed() < LASTS);
            on_path = next.map(|place| (at, place)).or(on_path);
        }
        let name = Reader(body).name().ok().filter(|_| header.opcode == op::LOOKUP);
        let mut question = (header.opcode, body);
        match header.opcode {
            op::LOOKUP => state.guesses.looks_up(header.nodeid, name?),
            op::GETXATTR | op::LISTXATTR => state.guesses.asks(header.opcode, body),
            _ if home_stat::is_asked(header.opcode, body) => question = (op::GETATTR, &[]),
            _ => return None,
        }
        let place = on_path.or_else(|| state.fresh(header, self.words_heard()?, question))?;
        let mut reply = state.hand_out(place, &self.answers).reply(header)?;
        drop(state);
        match (name, &mut reply[OUT_HEADER..]) {
            (Some(_), []) => self.remembered.nothing_there(header.pid),
            (Some(name), entry) => self.remembered.note(self, (header.pid, header.nodeid), name, entry),
            (None, _) => {}
        }
        Some(reply)
    }

    /// The whole list of a folder that was just opened with this handle.
    pub(super) fn glimpsed_list(&self, header: &InHeader, handle: u64) -> Option<Vec<u8>> {
        let state = self.may_glimpse(header).then(|| self.glimpses.lock())??;
        let (at, place) = state.fresh(header, self.words_heard()?, (op::READDIR, &handle.to_le_bytes()))?;
        Some(state.all[at].records[place].answer.clone())
    }

    /// Wraps a request that goes home, if a glimpse is to come with it.
    pub(super) fn with_glimpse(&self, header: &InHeader, frame: &[u8]) -> Option<Vec<u8>> {
        (matches!(header.opcode, op::LOOKUP | op::OPEN | op::OPENDIR) && self.may_glimpse(header))
            .then_some(())?;
        let unused = self.glimpses.lock_for(header.nodeid)?.tidy(self.fresh.heard());
        self.forget_once(&unused).ok()?;
        let name = Reader(&frame[IN_HEADER..]).name().ok().filter(|_| header.opcode == op::LOOKUP);
        // A read of the guest's memory may wait for another one of its threads.
        let rest = name.and_then(|name| {
            self.beside_readers(|is_served| {
                rest_of(&is_served.then(|| named_paths(header.pid as i32))?, name)
            })
        });
        let mut state = self.glimpses.lock()?;
        let mut wanted = state.guesses.wanted(
            header.opcode,
            header.nodeid,
            (name.unwrap_or_default(), &rest.unwrap_or_default()),
        );
        wanted.token = state.moves;
        Some(wanted.frame(header, frame))
    }
}

/// The names behind this one in a call's paths. If it is there twice, the last one counts, so that the call is sure to go on.
fn rest_of(paths: &[Vec<u8>], name: &[u8]) -> Option<Vec<u8>> {
    paths.iter().rev().find_map(|path| {
        let steps: Vec<&[u8]> = steps_of(path).collect();
        Some(steps[steps.iter().rposition(|step| *step == name)? + 1..].join(&b'/'))
    })
}
