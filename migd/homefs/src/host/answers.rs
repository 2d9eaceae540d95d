//! Answers of home's that may be used again, until home says that something has changed (`home/leases.rs`).
//!
//! The kernel asks for attributes each time, except for some reads (`free_reads.rs`). So this host knows when a program calls
//! stat(2), for example. Home is asked only once.

use foldhash::{HashMap, HashSet};
use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use linux::apart;
use linux::stat_board::{Board, Notice};
use smallvec::SmallVec;

use super::ahead::Ahead;
use super::board;
use super::closed::CONFIRMED;
use super::remembered::{VALID_AT, is_to_be};
use crate::abi::{
    ATTR, Dirent, ENTRY, ITS_NAMES, InHeader, MODE_AT, NAME_SECONDS, OUT_HEADER, Reader, STATX, op,
    put_header,
};
use crate::foresight::{EXACT, FOR_ALL};
use crate::home_stat::{self, HomeStat};

/// Most answers that are kept. Beyond them, all are dropped.
const MOST: usize = 1 << 18;
/// Most lists of names that are kept. The kernel keeps those that it has read.
const MOST_LISTS: usize = 512;
/// Flags of statx(2) by which a file may refuse a change that its neighbours take.
const GUARDED: u64 =
    (libc::STATX_ATTR_APPEND | libc::STATX_ATTR_IMMUTABLE | libc::STATX_ATTR_MOUNT_ROOT) as u64;

/// Body of a question by which the kernel asks for a file's attributes for itself.
const KERNELS: [u8; 1] = [1];

/// A request, as far as its answer depends on it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Question {
    opcode: u32,
    nodeid: u64,
    uid: u32,
    gid: u32,
    body: SmallVec<[u8; 24]>,
}

impl Question {
    /// The question of a request; `None` if its answer is never used again.
    pub fn of(header: &InHeader, body: &[u8]) -> Option<Question> {
        let &InHeader { opcode, nodeid, uid, gid, .. } = header;
        let body = match opcode {
            // The kernel names one of the files that it has open, which does not matter.
            op::GETATTR if !home_stat::is_asked(opcode, body) => &KERNELS,
            // Home tells all attributes, whichever are asked for.
            op::GETATTR | op::STATX if home_stat::is_asked(opcode, body) => &[][..],
            op::LOOKUP | op::READLINK | op::ACCESS | op::OPEN | op::OPENDIR => body,
            op::GETXATTR | op::LISTXATTR => body,
            _ => return None,
        };
        Some(Question { opcode, nodeid, uid, gid, body: body.into() })
    }

    /// A question that home has answered unasked.
    pub fn new(opcode: u32, nodeid: u64, (uid, gid): (u32, u32), body: &[u8]) -> Question {
        Question { opcode, nodeid, uid, gid, body: body.into() }
    }

    /// The question whether the user of this OPENDIR may open the folder at all. The answer counts as unasked until the kernel
    /// has opened the folder.
    pub fn with_any_flags(&self) -> Question {
        Question { body: SmallVec::new(), ..*self }
    }

    /// The name that a LOOKUP asks for.
    pub fn name(&self) -> Option<&[u8]> {
        self.is(op::LOOKUP).then(|| self.body.strip_suffix(b"\0")).flatten()
    }

    /// The flags of an OPEN.
    pub fn flags(&self) -> i32 {
        Reader(&self.body).u32().unwrap_or(0) as i32
    }

    /// Whether the question is of this kind.
    pub fn is(&self, opcode: u32) -> bool {
        self.opcode == opcode
    }

    /// Whether a stat(2) asks the question.
    fn is_stat(&self) -> bool {
        (self.is(op::GETATTR) || self.is(op::STATX)) && self.body.is_empty()
    }

    /// Whether the question opens a file.
    pub fn opens(&self) -> bool {
        self.is(op::OPEN) || self.is(op::OPENDIR)
    }

    /// How long the answer may be used at most. By its own questions the kernel learns whether its pages of a file are
    /// still right, and nothing tells of a change through memory.
    fn lasts(&self) -> Option<Duration> {
        (self.is(op::GETATTR) && self.body[..] == KERNELS).then_some(CONFIRMED)
    }
}

/// Threads of this process whose questions are meant for home, whatever is known here.
static ASK_HOME: Mutex<Vec<i32>> = Mutex::new(Vec::new());

/// Makes all questions of the calling thread go home, as long as this lives.
pub struct AsksHome(i32);

impl AsksHome {
    /// Asks a question that is meant for home, [apart](apart::ask) and in a new thread. Home leads a thread that has looked a link
    /// up (`home/places.rs`). Before protocol 55, a thread that has asked before would get the old answer.
    pub fn ask<T: Send>(question: impl FnOnce() -> T + Send) -> io::Result<T> {
        let ask = || {
            apart::enter();
            let _asks = AsksHome::begin();
            question()
        };
        linux::threads::aside("question", ask)
    }

    fn begin() -> AsksHome {
        let thread = nix::unistd::gettid().as_raw();
        ASK_HOME.lock().unwrap_or_else(PoisonError::into_inner).push(thread);
        AsksHome(thread)
    }

    /// Whether the questions of a thread go home.
    pub fn does(thread: i32) -> bool {
        ASK_HOME.lock().unwrap_or_else(PoisonError::into_inner).contains(&thread)
    }
}

impl Drop for AsksHome {
    fn drop(&mut self) {
        let mut all = ASK_HOME.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(at) = all.iter().position(|thread| *thread == self.0) {
            all.swap_remove(at);
        }
    }
}

struct Known {
    /// The whole reply, but for the request's number.
    reply: Vec<u8>,
    error: i32,
    /// The node that a LOOKUP has found.
    found: Option<u64>,
    /// The folder with which the answer ends.
    folder: u64,
    /// The time at which the answer ends in any case.
    until: Option<Instant>,
    /// No guest has asked yet. Home has counted a look-up of the node all the same.
    is_unasked: bool,
    /// The form in which a board shows the answer.
    notice: Option<Notice>,
    /// The answer has the attributes of a file that is known not to be [`GUARDED`].
    is_unguarded: bool,
}

impl Known {
    /// The attributes in the answer to a GETATTR.
    fn attributes(&self) -> Option<[u8; ATTR]> {
        self.reply.get(OUT_HEADER + 16..)?.first_chunk().copied()
    }
}

#[derive(Default)]
struct State {
    known: HashMap<Question, Known>,
    /// Questions by the nodes that they concern, and by the folder with which their answers end.
    of_node: HashMap<u64, HashSet<Question>>,
    /// How often the kernel has found a node without home's knowing.
    found: HashMap<u64, u64>,
    /// Nodes of which home is to forget one look-up, as their answers came unasked and were never used.
    unused: Vec<u64>,
    /// The questions for whole lists of names, the oldest first.
    lists: VecDeque<Question>,
    /// Some guest asks for times of birth (statx(2)).
    wants_births: bool,
    /// The board on which guests find attributes. Each notice there is that of a known answer.
    board: Option<Arc<Board>>,
    ahead: Arc<Ahead>,
}

/// The answers that are known.
#[derive(Default)]
pub struct Answers(Mutex<State>);

impl Answers {
    /// No attributes are shown on a board of a file that has changes `ahead`.
    pub fn new(ahead: Arc<Ahead>) -> Answers {
        Answers(Mutex::new(State { ahead, ..State::default() }))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps an answer, which is right until something changes in `folder`.
    pub fn keep(&self, question: Question, folder: u64, error: i32, body: &[u8]) {
        let mut state = self.lock();
        state.wants_births |= question.is(op::STATX);
        state.keep(question, folder, error, &[body], false);
    }

    /// Keeps the answer to a question that no guest has asked.
    pub fn keep_unasked(&self, question: Question, watched: u64, error: i32, body: &[u8]) {
        let mut state = self.lock();
        if question.is(op::READDIR) {
            state.lists.push_back(question.clone());
            if state.lists.len() > MOST_LISTS
                && let Some(oldest) = state.lists.pop_front()
            {
                state.discard(&oldest);
            }
        }
        state.keep(question, watched, error, &[body], true);
    }

    /// Calls `read` with the list of the folder that a request is about, if that is known.
    pub fn with_list<T>(&self, header: &InHeader, read: impl FnOnce(&[u8]) -> Option<T>) -> Option<T> {
        read(self.lock().list(header.nodeid, (header.uid, header.gid))?.1)
    }

    /// Keeps attributes that have come with the answer to another question, until `watched` changes (`put_stat` in
    /// `home/attributes.rs`). `judge_pages`: the kernel may judge its pages of the file by them.
    pub fn keep_stat(&self, asked: &Question, (node, watched): (u64, u64), told: &[u8], judge_pages: bool) {
        let Some((both, numbers)) = told.split_at_checked(ATTR + STATX) else { return };
        let (attributes, extended) = both.split_at(ATTR);
        let question = |opcode, body: &[u8]| Question { opcode, nodeid: node, body: body.into(), ..*asked };
        let mut state = self.lock();
        // Each reply begins with its time-outs.
        state.keep(question(op::GETATTR, &[]), watched, 0, &[&[0; 16], attributes, numbers], false);
        if let Some(known) = state.known.get_mut(&question(op::GETATTR, &[])) {
            // `struct fuse_statx` has the flags behind the mask and the size of blocks.
            known.is_unguarded = Reader(&extended[8..]).u64().is_ok_and(|flags| flags & GUARDED == 0);
        }
        if state.wants_births {
            state.keep(question(op::STATX, &[]), watched, 0, &[&[0; 32], extended, numbers], false);
        }
        if judge_pages {
            state.keep(question(op::GETATTR, &KERNELS), node, 0, &[&[0; 16], attributes], false);
        }
    }

    /// Keeps the attributes that have come with an open file, for the kernel to judge its pages by.
    pub fn keep_for_pages(&self, asked: &Question, attributes: &[u8; ATTR]) {
        let question = Question { opcode: op::GETATTR, body: KERNELS[..].into(), ..*asked };
        self.lock().keep(question, asked.nodeid, 0, &[&[0; 16], attributes], false);
    }

    /// Renews the answer by which the kernel judges its pages of the file that a question is about.
    pub fn confirm(&self, asked: &Question) {
        let question = Question { opcode: op::GETATTR, body: KERNELS[..].into(), ..*asked };
        if let Some(known) = self.lock().known.get_mut(&question) {
            known.until = Some(Instant::now() + CONFIRMED);
        }
    }

    /// Shows attributes on this board from now on.
    pub fn show_on(&self, board: Option<Arc<Board>>) {
        let mut state = self.lock();
        state.board = board;
        if state.board.is_some() {
            state.known.iter().for_each(|(question, known)| state.show(question, known));
        }
    }

    /// Shows the answer to a question again, which another answer about the same file may have taken down. Returns whether a
    /// board can show it.
    pub fn show(&self, question: &Question) -> bool {
        let state = self.lock();
        state
            .known
            .get(question)
            .inspect(|known| state.show(question, known))
            .is_some_and(|it| it.notice.is_some())
    }

    /// Takes the attributes of a file down, as a change of it is about to be answered early.
    pub fn hide(&self, node: u64) {
        let state = self.lock();
        let Some(questions) = state.board.as_ref().and_then(|_| state.of_node.get(&node)) else { return };
        let about_it = questions.iter().filter(|question| question.nodeid == node && question.is_stat());
        about_it.filter_map(|question| state.known.get(question)).for_each(|known| state.hide(known));
    }

    /// A watched folder in which a file was found.
    pub fn folder_of(&self, file: u64) -> Option<u64> {
        self.lock().names_of(file).next().map(|question| question.nodeid)
    }

    /// Takes the nodes of which home is to forget one look-up each.
    pub fn take_unused(&self) -> Vec<u64> {
        std::mem::take(&mut self.lock().unused)
    }

    /// The answer to a question, as the reply to the request `unique`, if the one who asks `may` have it. With it
    /// comes whether this is the first use of an answer that came unasked.
    pub fn find(
        &self,
        question: &Question,
        unique: u64,
        may: impl FnOnce() -> bool,
    ) -> Option<(Vec<u8>, bool)> {
        let mut state = self.lock();
        if question.is(op::LOOKUP) && !state.known.contains_key(question) {
            state.learn_if_missing(question)?;
        }
        let State { known, found, ahead, .. } = &mut *state;
        // The answer to a LOOKUP has the file's length.
        let is_right = |known: &&mut Known| {
            known.until.is_none_or(|until| Instant::now() < until)
                && !known.found.is_some_and(|node| ahead.is_behind(node))
        };
        let answer = known.get_mut(question).filter(is_right).filter(|_| may())?;
        let was_unasked = std::mem::take(&mut answer.is_unasked);
        if let Some(node) = answer.found.filter(|_| !was_unasked) {
            *found.entry(node).or_default() += 1;
        }
        let mut reply = answer.reply.clone();
        put_header(&mut reply, unique, answer.error);
        Some((reply, was_unasked))
    }

    /// The attributes of a watched file (`struct fuse_attr`), if this user has got them.
    pub fn attributes(&self, node: u64, user: (u32, u32)) -> Option<[u8; ATTR]> {
        self.lock().known.get(&Question::new(op::GETATTR, node, user, &[]))?.attributes()
    }

    /// The attributes of a watched file that no flag guards against changes, if this user has got them.
    pub fn unguarded_attributes(&self, node: u64, user: (u32, u32)) -> Option<[u8; ATTR]> {
        let question = Question::new(op::GETATTR, node, user, &[]);
        self.lock().known.get(&question).filter(|known| known.is_unguarded)?.attributes()
    }

    /// Counts a look-up of a node that home has not heard of.
    pub fn count_found(&self, node: u64) {
        *self.lock().found.entry(node).or_default() += 1;
    }

    /// Whether a LOOKUP has an answer that nobody has asked for yet, and whose name the kernel may remember.
    pub fn is_to_be_remembered(&self, question: &Question) -> bool {
        self.lock()
            .known
            .get(question)
            .is_some_and(|known| known.is_unasked && is_to_be(&known.reply[OUT_HEADER..]))
    }

    /// The regular file that a LOOKUP is known to find, and its number of names.
    pub fn file_of(&self, question: &Question) -> Option<(u64, u32)> {
        let state = self.lock();
        let known = state.known.get(question)?;
        let mut r = Reader(known.reply.get(OUT_HEADER + ENTRY - ATTR + MODE_AT..)?);
        (r.u32().ok()? & libc::S_IFMT == libc::S_IFREG).then_some((known.found?, r.u32().ok()?))
    }

    /// Whether the answer to a question is known.
    pub fn has(&self, question: &Question) -> bool {
        self.lock().known.contains_key(question)
    }

    /// Drops the answers that end with these folders; 0: all.
    pub fn changed(&self, body: &[u8]) {
        let mut state = self.lock();
        let mut folders = Reader(body);
        while let Ok(folder) = folders.u64() {
            if folder == 0 {
                return state.forget_all();
            }
            let ended: Vec<Question> = match folder & ITS_NAMES {
                0 => state.ending_with(folder).cloned().collect(),
                _ => state.names_of(folder & !ITS_NAMES).cloned().collect(),
            };
            ended.iter().for_each(|question| state.discard(question));
        }
    }

    /// The kernel has forgotten a node that it had found `count` times. Returns how often home knows of.
    pub fn forget(&self, node: u64, count: u64) -> u64 {
        let mut state = self.lock();
        for question in state.of_node.remove(&node).unwrap_or_default() {
            state.discard(&question);
        }
        let Some(found) = state.found.get_mut(&node) else { return count };
        let own = count.min(*found);
        *found -= own;
        if *found == 0 {
            state.found.remove(&node);
        }
        count - own
    }
}

impl State {
    /// The look-ups that have found a node.
    fn names_of(&self, node: u64) -> impl Iterator<Item = &Question> {
        let about_it = self.of_node.get(&node).into_iter().flatten();
        about_it.filter(move |question| question.is(op::LOOKUP) && question.nodeid != node)
    }

    /// The questions whose answers end with a folder.
    fn ending_with(&self, folder: u64) -> impl Iterator<Item = &Question> {
        let about_it = self.of_node.get(&folder).into_iter().flatten();
        about_it.filter(move |question| self.known.get(question).is_some_and(|known| known.folder == folder))
    }

    /// The flags and the names of a folder.
    fn list(&self, folder: u64, user: (u32, u32)) -> Option<(u64, &[u8])> {
        let mut r =
            Reader(&self.known.get(&Question::new(op::READDIR, folder, user, &[]))?.reply[OUT_HEADER..]);
        Some((r.u64().ok()?, r.0))
    }

    /// Keeps the answer to a LOOKUP, if the folder's list shows that the name is missing.
    fn learn_if_missing(&mut self, question: &Question) -> Option<()> {
        let name = Reader(&question.body).name().ok().filter(|name| name.is_ascii())?;
        let (flags, list) = self.list(question.nodeid, (question.uid, question.gid))?;
        if flags & EXACT == 0 || Dirent::all(list).any(|entry| entry.name == name) {
            return None;
        }
        let mut nothing = [0; ENTRY];
        if flags & FOR_ALL != 0 {
            nothing[VALID_AT..][..8].copy_from_slice(&NAME_SECONDS.to_le_bytes());
        }
        self.keep(question.clone(), question.nodeid, 0, &[&nothing], false);
        Some(())
    }

    fn keep(&mut self, question: Question, folder: u64, error: i32, body: &[&[u8]], is_unasked: bool) {
        if self.known.len() >= MOST {
            self.forget_all();
        }
        let mut reply = Vec::with_capacity(OUT_HEADER + body.iter().map(|part| part.len()).sum::<usize>());
        reply.resize(OUT_HEADER, 0);
        body.iter().for_each(|part| reply.extend_from_slice(part));
        let finds = error == 0 && question.opcode == op::LOOKUP;
        // 0: nothing has this name.
        let found = Reader(&reply[OUT_HEADER..]).u64().ok().filter(|node| finds && *node != 0);
        self.discard(&question);
        for node in concerned(&question, folder, found) {
            self.of_node.entry(node).or_default().insert(question.clone());
        }
        let notice =
            question.is_stat().then(|| board::notice_of(question.opcode, &reply[OUT_HEADER..])).flatten();
        // Nothing tells of new times of a pipe or a terminal.
        let is_stream = |(_, home): (_, HomeStat)| {
            matches!(home.mode & libc::S_IFMT, libc::S_IFIFO | libc::S_IFCHR | libc::S_IFSOCK)
        };
        let ages = question.is_stat() && HomeStat::split_off(&reply).is_ok_and(is_stream);
        let until = question.lasts().or(ages.then_some(CONFIRMED)).map(|lasts| Instant::now() + lasts);
        let known = Known { reply, error, found, folder, until, is_unasked, notice, is_unguarded: false };
        self.show(&question, &known);
        self.known.insert(question, known);
    }

    fn show(&self, question: &Question, known: &Known) {
        if let (Some(board), Some(notice)) = (&self.board, &known.notice)
            && !self.ahead.is_behind(question.nodeid)
        {
            board.show(notice);
        }
    }

    fn hide(&self, known: &Known) {
        if let (Some(board), Some(notice)) = (&self.board, &known.notice) {
            board.hide(notice);
        }
    }

    fn discard(&mut self, question: &Question) {
        let Some(known) = self.known.remove(question) else { return };
        self.hide(&known);
        self.unused.extend(known.found.filter(|_| known.is_unasked));
        for node in concerned(question, known.folder, known.found) {
            remove(&mut self.of_node, node, question);
        }
    }

    fn forget_all(&mut self) {
        self.known.values().for_each(|known| self.hide(known));
        self.unused
            .extend(self.known.drain().filter_map(|(_, known)| known.found.filter(|_| known.is_unasked)));
        self.of_node.clear();
    }
}

/// The keys of an answer in [`State::of_node`].
fn concerned(question: &Question, folder: u64, found: Option<u64>) -> impl Iterator<Item = u64> {
    [Some(question.nodeid), found, (folder != question.nodeid).then_some(folder)].into_iter().flatten()
}

fn remove(index: &mut HashMap<u64, HashSet<Question>>, key: u64, question: &Question) {
    if let Some(questions) = index.get_mut(&key) {
        questions.remove(question);
        if questions.is_empty() {
            index.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question(nodeid: u64, name: &[u8]) -> Question {
        let header = InHeader { len: 0, opcode: op::LOOKUP, unique: 0, nodeid, uid: 0, gid: 0, pid: 0 };
        Question::of(&header, name).expect("a look-up")
    }

    #[test]
    fn an_answer_serves_until_its_folder_changes() {
        let answers = Answers::default();
        let find = |question: &Question, unique: u64| answers.find(question, unique, || true);
        answers.keep(question(1, b"a\0"), 1, 0, &7u64.to_le_bytes());
        answers.keep(question(1, b"b\0"), 1, -libc::ENOENT, &[]);
        answers.keep(question(7, b"c\0"), 7, -libc::ENOENT, &[]);
        let (reply, _) = find(&question(1, b"a\0"), 99).expect("known");
        assert_eq!(
            (reply.len(), &reply[8..16], &reply[16..]),
            (24, &99u64.to_le_bytes()[..], &7u64.to_le_bytes()[..])
        );
        assert_eq!(find(&question(1, b"b\0"), 5).map(|(reply, _)| reply.len()), Some(16));
        answers.changed(&(7 | ITS_NAMES).to_le_bytes());
        assert!(find(&question(1, b"a\0"), 5).is_none() && find(&question(1, b"b\0"), 5).is_some());
        answers.changed(&1u64.to_le_bytes());
        assert!(find(&question(1, b"b\0"), 5).is_none());
        assert!(find(&question(7, b"c\0"), 5).is_some());
        answers.changed(&0u64.to_le_bytes());
        assert!(find(&question(7, b"c\0"), 5).is_none());
    }

    #[test]
    fn home_hears_only_of_what_it_has_counted() {
        let answers = Answers::default();
        let find = |question: &Question, unique: u64| answers.find(question, unique, || true);
        answers.keep(question(1, b"a\0"), 1, 0, &7u64.to_le_bytes());
        for unique in 0..3 {
            find(&question(1, b"a\0"), unique).expect("known");
        }
        assert_eq!(answers.forget(7, 1), 0, "home still has to know the node");
        assert!(find(&question(1, b"a\0"), 5).is_none(), "home may forget the node from here on");
        let state = answers.lock();
        assert!(state.of_node.is_empty(), "nothing is left of the answer");
        drop(state);
        assert_eq!(answers.forget(7, 3), 1);
        assert_eq!(answers.forget(7, 1), 1);
    }
}
