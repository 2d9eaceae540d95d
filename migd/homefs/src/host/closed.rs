//! Files that stay open at home for a while after guests have closed them.
//!
//! Programs open the same files again and again: libraries, headers, lists of names. Such an open costs a way to home and
//! back, unless the host still has a handle from the last one. Home allows it for files that do not change, and has the
//! host close them when something changes in their folder (`home/leases.rs`).

use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::answers::Question;
use crate::abi::{self, OUT_HEADER, Reader, fopen};

/// Most files that are kept open.
const MOST: usize = 512;
/// Files that are closed together when there are too many.
const AT_ONCE: usize = 64;
/// How long home's word counts that the pages of a file are right: a change through memory is seen that much later.
pub const CONFIRMED: Duration = Duration::from_secs(1);

/// An open file of home's.
#[derive(Debug, Clone)]
struct Opened {
    question: Question,
    handle: u64,
    flags: u32,
    folder: u64,
    confirmed: Instant,
    /// The contents of a file that home has opened unasked, until the first guest closes it.
    contents: Option<Vec<u8>>,
}

#[derive(Default)]
struct State {
    /// Files that guests have open, by handle.
    open: HashMap<u64, Opened>,
    /// Files that guests have closed, the last ones at the end.
    closed: VecDeque<Opened>,
}

/// The files that may be opened again without asking home.
#[derive(Default)]
pub struct Closed(Mutex<State>);

impl Closed {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes home's answer to an OPEN or OPENDIR, which may be used again until something changes in `folder`.
    pub fn opened(&self, question: Question, folder: u64, body: &[u8]) {
        let mut r = Reader(body);
        if let (Ok(handle), Ok(flags)) = (r.u64(), r.u32()) {
            let opened =
                Opened { question, handle, flags, folder, confirmed: Instant::now(), contents: None };
            self.lock().open.insert(handle, opened);
        }
    }

    /// Keeps a file that home has opened and read unasked, until the file `node` changes.
    pub fn opened_ahead(&self, question: Question, node: u64, (handle, flags): (u64, u32), contents: &[u8]) {
        let (confirmed, contents) = (Instant::now(), Some(contents.to_vec()));
        self.lock().closed.push_back(Opened { question, handle, flags, folder: node, confirmed, contents });
    }

    /// Answers a READ (`struct fuse_read_in`) of a file whose contents have come unasked.
    pub fn read(&self, unique: u64, body: &[u8]) -> Option<Vec<u8>> {
        let state = self.lock();
        let opened = state
            .open
            .get(&Reader(body).u64().ok()?)
            .filter(|opened| opened.confirmed.elapsed() < CONFIRMED)?;
        let mut reply = [&[0; OUT_HEADER], super::fresh::part(opened.contents.as_ref()?, body)?].concat();
        abi::put_header(&mut reply, unique, 0);
        Some(reply)
    }

    /// Opens a file that was closed before. Gives the answer to the request `unique`, and whether home had opened the file
    /// unasked.
    pub fn reopen(&self, question: &Question, unique: u64) -> Option<(Vec<u8>, bool)> {
        let mut state = self.lock();
        let fits = |opened: &Opened| opened.question == *question && opened.confirmed.elapsed() < CONFIRMED;
        let at = state.closed.iter().rposition(fits)?;
        let opened = state.closed.remove(at)?;
        let mut reply = vec![0; OUT_HEADER];
        reply.extend_from_slice(&opened.handle.to_le_bytes());
        // Nobody has judged the kernel's pages of a file that was opened unasked.
        let is_unasked = opened.contents.is_some();
        reply.extend_from_slice(
            &(opened.flags | if is_unasked { 0 } else { fopen::KEEP_CACHE }).to_le_bytes(),
        );
        reply.extend_from_slice(&[0; 4]);
        abi::put_header(&mut reply, unique, 0);
        state.open.insert(opened.handle, opened);
        Some((reply, is_unasked))
    }

    /// Keeps a file that a guest closes. `false`: home is to close it.
    pub fn close(&self, handle: u64) -> bool {
        let mut state = self.lock();
        let Some(opened) = state.open.remove(&handle) else { return false };
        state.closed.push_back(Opened { contents: None, ..opened });
        true
    }

    /// Gives up the files that were kept for longest, if there are too many or some are of no use. Home is to close them.
    pub fn surplus(&self) -> Vec<u64> {
        let closed = &mut self.lock().closed;
        let late = closed.iter().take_while(|opened| opened.confirmed.elapsed() >= CONFIRMED).count();
        let many = if closed.len() > MOST { closed.len() - MOST + AT_ONCE } else { 0 };
        closed.drain(..late.max(many)).map(|opened| opened.handle).collect()
    }

    /// Leaves the close of a file to home, which others know by its handle.
    pub fn leave(&self, handle: u64) {
        self.lock().open.remove(&handle);
    }

    /// Ends what is kept of these folders (u64 each; 0: all), and gives the files that home is to close.
    pub fn changed(&self, folders: &[u8]) -> Vec<u64> {
        let mut state = self.lock();
        let (mut reader, mut gone) = (Reader(folders), Vec::new());
        while let Ok(folder) = reader.u64() {
            let is_there = |opened: &Opened| folder == 0 || opened.folder == folder;
            state.open.retain(|_, opened| !is_there(opened));
            gone.extend(state.closed.iter().filter(|opened| is_there(opened)).map(|opened| opened.handle));
            state.closed.retain(|opened| !is_there(opened));
        }
        gone
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::abi::InHeader;
    use crate::abi::op;

    #[test]
    fn a_closed_file_serves_one_open_until_its_folder_changes() {
        let header = InHeader { len: 0, opcode: op::OPEN, unique: 0, nodeid: 7, uid: 0, gid: 0, pid: 0 };
        let question = Question::of(&header, &[0; 8]).expect("an open");
        let closed = Closed::default();
        let answer = [&5u64.to_le_bytes()[..], &fopen::NOFLUSH.to_le_bytes(), &[0; 4]].concat();
        closed.opened(question.clone(), 3, &answer);
        assert!(closed.reopen(&question, 1).is_none(), "the guest has it open");
        assert!(closed.close(5));
        let (reply, _) = closed.reopen(&question, 1).expect("kept");
        assert_eq!(&reply[16..24], &answer[..8]);
        assert!(closed.reopen(&question, 2).is_none(), "once only");
        assert!(closed.close(5));
        assert_eq!(closed.changed(&2u64.to_le_bytes()), vec![0u64; 0]);
        assert_eq!(closed.changed(&3u64.to_le_bytes()), vec![5]);
        assert!(closed.reopen(&question, 3).is_none());
        assert!(!closed.close(5));
        // A file that others know is closed at home.
        closed.opened(question, 3, &answer);
        closed.leave(5);
        assert!(!closed.close(5));
    }
}
