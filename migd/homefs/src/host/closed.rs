//! Files that stay open at home for a while after guests have closed them.
//!
//! Programs open the same files again and again: libraries, headers, lists of names. Such an open costs a way to home and
//! back, unless the host still has a handle from the last one. Home allows it for files that do not change, and has the
//! host close them when something changes in their folder (`home/leases.rs`).
//!
//! Nothing reports a change through memory. So a file serves for a second only, unless home has promised to look at its
//! times ([`fopen::STAYS`]). The contents of such a file are kept too, for [trays](super::trays).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use linux::tray::LARGEST_FILE;

use super::answers::Question;
use crate::abi::{self, OUT_HEADER, Reader, fopen};

/// How long home's word counts that the pages of a file are right: a change through memory is seen that much later.
pub const CONFIRMED: Duration = Duration::from_secs(1);
/// How long a file that has come unasked waits for its guest, if it cannot change unseen.
pub const UNASKED: Duration = Duration::from_secs(5);
/// Most files that are kept, and the time for which they are: those that home does not look at, those that it does, and those
/// that have come unasked. A walker needs the files of a folder only when it is through with the folders below, and in the order of
/// neither. So the last ones are far more than home goes ahead.
const LIMITS: [(usize, Duration); 3] = [(768, CONFIRMED), (16_384, Duration::from_secs(30)), (4096, UNASKED)];
/// Most bytes of contents that wait for their first guest.
const MOST_UNASKED: usize = 24 << 20;
/// Files that are closed together when there are too many.
const AT_ONCE: usize = 64;
/// Number of open files from which on the contents that come with an open are not kept.
const MOST_WITH_CONTENTS: usize = 128;
/// Most bytes of contents that outlast a close: in any house, and in one with trays.
const FEW_BYTES: usize = 1 << 20;
const MANY_BYTES: usize = 32 << 20;

/// Bytes that count in a sum as long as this lives.
#[derive(Debug)]
struct Share(Arc<AtomicUsize>, usize);

impl Drop for Share {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// An open file of home's.
#[derive(Debug)]
struct Opened {
    question: Question,
    handle: u64,
    flags: u32,
    folder: u64,
    /// The time of home's answer; of a file that stays, that of the last close.
    since: Instant,
    /// The contents that home has sent unasked. They outlast a close only with a share.
    contents: Option<Arc<[u8]>>,
    share: Option<Share>,
    /// The file has come with contents, and no guest has closed it yet.
    is_new: bool,
    /// The last open has not gone home.
    is_reopened: bool,
}

impl Opened {
    fn new(question: Question, folder: u64, (handle, flags): (u64, u32), contents: Option<&[u8]>) -> Opened {
        let (since, is_new, contents) = (Instant::now(), contents.is_some(), contents.map(Arc::from));
        Opened { question, handle, flags, folder, since, contents, share: None, is_new, is_reopened: false }
    }

    /// Whether the contents may be on a tray. After an open that it was asked for, home counts on the kernel to have the pages.
    fn may_be_shown(&self) -> bool {
        self.is_reopened && self.flags & fopen::STAYS != 0 && self.small_contents().is_some()
    }

    fn small_contents(&self) -> Option<&[u8]> {
        self.contents.as_deref().filter(|contents| contents.len() <= LARGEST_FILE)
    }

    /// Whether the file may be kept for long. Contents that have come unasked may not.
    fn stays(&self) -> bool {
        self.flags & fopen::STAYS != 0 && !self.is_new
    }

    /// The file's place in [`LIMITS`].
    fn class(&self) -> usize {
        let is_sure = self.flags & (fopen::STAYS | fopen::CACHE_DIR) != 0;
        if is_sure && self.is_new { 2 } else { usize::from(self.stays()) }
    }

    fn unasked_bytes(&self) -> usize {
        self.contents.as_ref().filter(|_| self.class() == 2).map_or(0, |contents| contents.len())
    }

    fn is_of_use(&self) -> bool {
        self.since.elapsed() < LIMITS[self.class()].1
    }
}

#[derive(Default)]
struct State {
    /// Files that guests have open, by handle.
    open: HashMap<u64, Opened>,
    /// Files that guests have closed, by their classes and in the order of the closes.
    closed: [BTreeMap<u64, Opened>; LIMITS.len()],
    /// The numbers of the closes, by the questions that the files answer.
    by_question: HashMap<Question, Vec<u64>>,
    /// The same numbers, each behind the folder with which its file ends.
    by_folder: BTreeSet<(u64, u64)>,
    closes: u64,
    /// The sum of [`Opened::unasked_bytes`].
    unasked: usize,
}

impl State {
    fn keep(&mut self, opened: Opened) {
        self.closes += 1;
        self.unasked += opened.unasked_bytes();
        self.by_question.entry(opened.question.clone()).or_default().push(self.closes);
        self.by_folder.insert((opened.folder, self.closes));
        self.closed[opened.class()].insert(self.closes, opened);
    }

    fn take(&mut self, close: u64) -> Option<Opened> {
        let opened = self.closed.iter_mut().find_map(|class| class.remove(&close))?;
        self.unasked -= opened.unasked_bytes();
        self.by_folder.remove(&(opened.folder, close));
        let closes = self.by_question.get_mut(&opened.question)?;
        closes.retain(|other| *other != close);
        if closes.is_empty() {
            self.by_question.remove(&opened.question);
        }
        Some(opened)
    }

    /// Gives up the files of these closes, and returns their handles.
    fn give_up(&mut self, closes: Vec<u64>) -> Vec<u64> {
        closes.into_iter().filter_map(|close| Some(self.take(close)?.handle)).collect()
    }
}

/// A file that a guest has opened without asking home.
pub struct Reopened {
    /// The answer to the guest's request.
    pub reply: Vec<u8>,
    /// The handle in that answer.
    pub handle: u64,
    /// Home had opened the file unasked.
    pub was_unasked: bool,
    /// Home has looked at the file's times all along.
    pub is_confirmed: bool,
}

/// The files that may be opened again without asking home.
#[derive(Default)]
pub struct Closed {
    state: Mutex<State>,
    /// The sum of all shares.
    kept: Arc<AtomicUsize>,
    keeps_many: AtomicBool,
}

impl Closed {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives a file's contents a share, if they may outlast its close. Returns whether they have one.
    fn share(&self, opened: &mut Opened) -> bool {
        let most = if self.keeps_many.load(Relaxed) { MANY_BYTES } else { FEW_BYTES };
        if let (None, Some(length)) = (&opened.share, opened.small_contents().map(<[u8]>::len))
            && self.kept.load(Relaxed) + length <= most
        {
            self.kept.fetch_add(length, Relaxed);
            opened.share = Some(Share(self.kept.clone(), length));
        }
        opened.share.is_some()
    }

    /// Makes room for the contents that trays may show.
    pub fn keep_many_contents(&self) {
        self.keeps_many.store(true, Relaxed);
    }

    /// Whether the contents of an open file are fit for a tray.
    pub fn may_be_shown(&self, handle: u64) -> bool {
        self.lock().open.get(&handle).is_some_and(Opened::may_be_shown)
    }

    /// Such contents, if they can be kept as long as the file. The kernel gets no pages of what is read on a tray.
    pub fn keep_contents(&self, handle: u64) -> Option<Arc<[u8]>> {
        let mut state = self.lock();
        let opened = state.open.get_mut(&handle).filter(|opened| opened.may_be_shown())?;
        self.share(opened).then(|| opened.contents.clone())?
    }

    /// Notes home's answer to an OPEN or OPENDIR, which may be used again until something changes in `folder`.
    pub fn opened(&self, question: Question, folder: u64, body: &[u8], contents: Option<&[u8]>) {
        let mut r = Reader(body);
        if let (Ok(handle), Ok(flags)) = (r.u64(), r.u32()) {
            let open = &mut self.lock().open;
            // A filter makes its output before it reads its input.
            let contents = contents.filter(|_| open.len() < MOST_WITH_CONTENTS);
            open.insert(handle, Opened::new(question, folder, (handle, flags), contents));
        }
    }

    /// Keeps a file that home has opened unasked, until the file `node` changes.
    pub fn opened_ahead(
        &self,
        question: Question,
        node: u64,
        handle_and_flags: (u64, u32),
        contents: Option<&[u8]>,
    ) {
        let opened = Opened::new(question, node, handle_and_flags, contents);
        self.lock().keep(opened);
    }

    /// Whether a guest has opened this handle, and its file has not changed since.
    pub fn is_open(&self, handle: u64) -> bool {
        self.lock().open.contains_key(&handle)
    }

    /// Whether the contents of an open file have come unasked.
    pub fn has_contents(&self, handle: u64) -> bool {
        self.lock().open.get(&handle).is_some_and(|opened| opened.contents.is_some() && opened.is_of_use())
    }

    /// Answers a READ (`struct fuse_read_in`) of a file whose contents have come unasked.
    pub fn read(&self, unique: u64, body: &[u8]) -> Option<Vec<u8>> {
        let state = self.lock();
        let opened = state.open.get(&Reader(body).u64().ok()?).filter(|opened| opened.is_of_use())?;
        let mut reply = [&[0; OUT_HEADER], super::fresh::part(opened.contents.as_ref()?, body)?].concat();
        abi::put_header(&mut reply, unique, 0);
        Some(reply)
    }

    /// Answers the LSEEK (`struct fuse_lseek_in`) by which grep looks for a hole in such a file, if its contents leave no room for one.
    pub fn seek(&self, unique: u64, body: &[u8]) -> Option<Vec<u8>> {
        const LEAST_HOLE: usize = 512;
        let (state, mut r) = (self.lock(), Reader(body));
        let contents =
            state.open.get(&r.u64().ok()?).filter(|opened| opened.is_of_use())?.contents.as_ref()?;
        let (from, whence, end) = (r.u64().ok()?, r.u32().ok()? as i32, contents.len() as u64);
        let is_dense = || contents.chunks(LEAST_HOLE).all(|block| block.iter().any(|&byte| byte != 0));
        let mut reply = [[0; 8], [0; 8], end.to_le_bytes()].concat();
        abi::put_header(&mut reply, unique, 0);
        (whence == libc::SEEK_HOLE && from < end && is_dense()).then_some(reply)
    }

    /// Opens a file that was closed before, for the request `unique`.
    pub fn reopen(&self, question: &Question, unique: u64) -> Option<Reopened> {
        let mut state = self.lock();
        let is_of_use =
            |close: &u64| state.closed.iter().any(|all| all.get(close).is_some_and(Opened::is_of_use));
        let close = state.by_question.get(question)?.iter().copied().rfind(is_of_use)?;
        let opened = Opened { is_reopened: true, ..state.take(close)? };
        let (handle, was_unasked) = (opened.handle, opened.is_new);
        let mut reply =
            [&[0; OUT_HEADER][..], &opened.handle.to_le_bytes(), &u64::from(opened.flags).to_le_bytes()]
                .concat();
        abi::put_header(&mut reply, unique, 0);
        let is_confirmed = opened.flags & fopen::STAYS != 0;
        state.open.insert(opened.handle, opened);
        Some(Reopened { reply, handle, was_unasked, is_confirmed })
    }

    /// Keeps a file that a guest closes, and only for a moment unless it `may_stay`. `false`: home is to close it.
    pub fn close(&self, handle: u64, may_stay: bool) -> bool {
        let mut state = self.lock();
        let Some(mut opened) = state.open.remove(&handle) else { return false };
        opened.is_new = false;
        // The kernel's pages have been judged by this open.
        opened.flags |= fopen::KEEP_CACHE;
        if opened.stays() {
            opened.since = Instant::now();
        }
        if !may_stay {
            opened.flags &= !fopen::STAYS;
        }
        if !opened.stays() || !self.share(&mut opened) {
            (opened.contents, opened.share) = (None, None);
        }
        state.keep(opened);
        true
    }

    /// Gives up the files that were kept for longest, if there are too many or some are of no use. Home is to close them.
    pub fn surplus(&self) -> Vec<u64> {
        let mut state = self.lock();
        let mut closes = Vec::new();
        for (class, (most, _)) in state.closed.iter().zip(LIMITS) {
            let late = class.values().take_while(|opened| !opened.is_of_use()).count();
            let many = if class.len() > most { class.len() - most + AT_ONCE } else { 0 };
            closes.extend(class.keys().take(late.max(many)));
        }
        let mut handles = state.give_up(closes);
        while state.unasked > MOST_UNASKED {
            let oldest = state.closed[2].keys().take(AT_ONCE).copied().collect();
            handles.extend(state.give_up(oldest));
        }
        handles
    }

    /// Leaves the close of a file to home, which others know by its handle.
    pub fn leave(&self, handle: u64) {
        self.lock().open.remove(&handle);
    }

    /// Ends what is kept of these folders (u64 each; 0: all), and gives the files that home is to close.
    pub fn changed(&self, folders: &[u8]) -> Vec<u64> {
        let folders: foldhash::HashSet<u64> =
            folders.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let is_all = folders.contains(&0);
        let is_there = |opened: &Opened| is_all || folders.contains(&opened.folder);
        let mut state = self.lock();
        state.open.retain(|_, opened| !is_there(opened));
        let in_folder =
            |&folder| state.by_folder.range((folder, 0)..=(if is_all { u64::MAX } else { folder }, u64::MAX));
        let closes = folders.iter().flat_map(in_folder).map(|(_, close)| *close).collect();
        state.give_up(closes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::InHeader;
    use crate::abi::op;

    fn question(nodeid: u64) -> Question {
        let header = InHeader { len: 0, opcode: op::OPEN, unique: 0, nodeid, uid: 0, gid: 0, pid: 0 };
        Question::of(&header, &[0; 8]).expect("an open")
    }

    fn answer(handle: u64, flags: u32) -> Vec<u8> {
        [handle, flags.into()].map(u64::to_le_bytes).concat()
    }

    #[test]
    fn a_closed_file_serves_one_open_until_its_folder_changes() {
        let (closed, question, answer) = (Closed::default(), question(7), answer(5, fopen::STAYS));
        closed.opened(question.clone(), 3, &answer, None);
        assert!(closed.reopen(&question, 1).is_none(), "the guest has it open");
        assert!(closed.close(5, true));
        assert_eq!(&closed.reopen(&question, 1).expect("kept").reply[16..24], &answer[..8]);
        assert!(closed.reopen(&question, 2).is_none(), "once only");
        assert!(closed.close(5, true));
        assert_eq!(closed.changed(&2u64.to_le_bytes()), vec![0u64; 0]);
        assert_eq!(closed.changed(&3u64.to_le_bytes()), vec![5]);
        assert!(closed.reopen(&question, 3).is_none() && closed.lock().by_question.is_empty());
        assert!(!closed.close(5, true));
        // A file that others know is closed at home.
        closed.opened(question, 3, &answer, None);
        closed.leave(5);
        assert!(!closed.close(5, true));
    }

    #[test]
    fn only_a_file_without_a_block_of_zeros_is_known_to_have_no_hole() {
        let hole_from = |from: u64, zeros: usize| {
            let (closed, contents) = (Closed::default(), [vec![1; 512], vec![0; zeros], vec![1]].concat());
            closed.opened(question(7), 7, &answer(5, fopen::STAYS), Some(&contents));
            let reply =
                closed.seek(0, [5, from, libc::SEEK_HOLE as u64].map(u64::to_le_bytes).as_flattened())?;
            Reader(&reply[OUT_HEADER..]).u64().ok()
        };
        assert_eq!([hole_from(3, 511), hole_from(3, 512), hole_from(1024, 511)], [Some(1024), None, None]);
    }

    #[test]
    fn contents_are_kept_within_their_limits() {
        const LENGTH: usize = 64 << 10;
        let (closed, contents) = (Closed::default(), vec![7; LENGTH]);
        let files = (MOST_UNASKED / LENGTH + AT_ONCE) as u64;
        (1..=files).for_each(|file| {
            closed.opened_ahead(question(file), file, (file, fopen::STAYS), Some(&contents))
        });
        assert_eq!(closed.surplus(), Vec::from_iter(1..=AT_ONCE as u64));
        let is_shown = |&file: &u64| {
            let is_shown =
                closed.reopen(&question(file), 0).is_some() && closed.keep_contents(file).is_some();
            closed.close(file, true) && is_shown
        };
        assert_eq!((1..=files).filter(is_shown).count(), FEW_BYTES / LENGTH);
        closed.changed(&0u64.to_le_bytes());
        assert_eq!((closed.kept.load(Relaxed), closed.lock().unasked), (0, 0));
    }

    #[test]
    fn only_files_that_home_looks_at_stay_in_numbers() {
        for (flags, may_stay, stay) in
            [(fopen::STAYS, true, true), (fopen::STAYS, false, false), (0, true, false)]
        {
            let closed = Closed::default();
            for file in 1..=2000 {
                closed.opened(question(file), file, &answer(file, flags), None);
                closed.close(file, may_stay);
            }
            assert_eq!(closed.surplus().is_empty(), stay);
            assert_eq!(closed.reopen(&question(1), 1).is_some_and(|file| file.is_confirmed), stay);
        }
    }
}
