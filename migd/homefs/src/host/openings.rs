//! Open files of home that the house is about to open: home is asked for all of them at once.
//!
//! Opening a handle takes two requests, LOOKUP and OPEN, and each would go home. Home gets
//! all handles in one message instead, and gives both answers for each. The kernel's requests are then answered here.
//! Home is told which files were opened when all are open, and before any close.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use foldhash::{HashMap, HashSet};

use crate::Wire;
use crate::abi::{self, ENTRY, IN_HEADER, InHeader, OPENED, OUT_HEADER, Reader, TOKEN_DIR_ID, op};

/// Handles in one message: the answers for them fit into a frame.
const AT_ONCE: usize = 4096;
/// Longest wait for home's answers. Without them, each file is asked for by itself.
const LIMIT: Duration = Duration::from_secs(5);
/// Bit that marks the numbers of our own requests. The kernel's numbers do not have it: they count up from 0, and
/// `FUSE_UNIQUE_RESEND` is the bit above.
const OURS: u64 = 1 << 62;

/// Home's answers to LOOKUP and OPEN of a handle.
struct Opening {
    handle: u64,
    entry: [u8; ENTRY],
    open: [u8; OPENED],
}

impl Opening {
    fn node(&self) -> u64 {
        Reader(&self.entry).u64().unwrap_or(0)
    }
}

#[derive(Default)]
struct State {
    requests: u64,
    /// Our requests that home has not answered.
    awaited: HashSet<u64>,
    /// Home's answers that no thread has used yet, by handle.
    known: HashMap<u64, Opening>,
    /// Handles that threads have looked up, and open next, by thread.
    looked_up: HashMap<u32, Opening>,
    /// Handles that have been opened, of which home does not know yet.
    opened: Vec<u64>,
}

/// Home's answers for files that are about to be opened.
#[derive(Default)]
pub struct Openings {
    state: Mutex<State>,
    answered: Condvar,
    /// This lock is held while home is told of opens, so that no close overtakes them.
    telling: Mutex<()>,
    /// The table may hold answers.
    is_used: AtomicBool,
}

impl Openings {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks home for the answers for these handles of regular files and pipes.
    pub fn expect(&self, handles: &[u64], home: &Arc<dyn Wire>) -> io::Result<()> {
        if handles.is_empty() {
            return Ok(());
        }
        self.is_used.store(true, Ordering::Release);
        for part in handles.chunks(AT_ONCE) {
            let unique = {
                let mut state = self.lock();
                state.requests += 1;
                let unique = OURS | state.requests;
                state.awaited.insert(unique);
                unique
            };
            home.send(&request(op::OPEN_HANDLES, unique, 0, &words(part)))?;
        }
        let until = Instant::now() + LIMIT;
        let mut state = self.lock();
        while !state.awaited.is_empty() {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                tracing::debug!("home has not told its open files in time");
                break;
            }
            state = self.answered.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
        Ok(())
    }

    /// Tells home which files were opened so far. This message must come before each close: a task may open a file anew and close its old
    /// descriptor, which home would take for the last one.
    pub fn tell_opened(&self, home: &Arc<dyn Wire>) -> io::Result<()> {
        if !self.is_used.load(Ordering::Acquire) {
            return Ok(());
        }
        let _telling = self.telling.lock().unwrap_or_else(PoisonError::into_inner);
        let opened = std::mem::take(&mut self.lock().opened);
        opened
            .chunks(AT_ONCE)
            .try_for_each(|part| home.send(&request(op::OPENED_HANDLES, 0, 0, &words(part))))
    }

    /// Tells home of the last opens, and gives back the answers that were not used.
    pub fn end(&self, home: &Arc<dyn Wire>) -> io::Result<()> {
        let unused = {
            let mut state = self.lock();
            state.looked_up.clear();
            std::mem::take(&mut state.known)
        };
        let told = self.tell_opened(home);
        self.is_used.store(false, Ordering::Release);
        told?;
        give_back(unused.into_values(), home)
    }

    /// Takes home's answer to one of our own requests; `false`: the answer is to another request.
    pub fn answer(&self, unique: u64, body: &[u8], home: &Arc<dyn Wire>) -> bool {
        if unique & OURS == 0 {
            return false;
        }
        let mut come = Vec::new();
        let mut reader = Reader(body);
        while let (Ok(handle), Ok(entry), Ok(open)) =
            (reader.u64(), reader.bytes(ENTRY), reader.bytes(OPENED))
        {
            let (Ok(entry), Ok(open)) = (entry.try_into(), open.try_into()) else { break };
            come.push(Opening { handle, entry, open });
        }
        let mut state = self.lock();
        if state.awaited.remove(&unique) {
            state.known.extend(come.into_iter().map(|opening| (opening.handle, opening)));
            self.answered.notify_all();
        } else {
            drop(state);
            // Nobody waits for these answers any more. If home is lost, so are its counts.
            let _ = give_back(come.into_iter(), home);
        }
        true
    }

    /// The answer to a request of the kernel's, if home has given it.
    pub fn find(&self, header: &InHeader, body: &[u8]) -> Option<Vec<u8>> {
        if !self.is_used.load(Ordering::Acquire) || !matches!(header.opcode, op::LOOKUP | op::OPEN) {
            return None;
        }
        let mut state = self.lock();
        // A thread that looks a handle up opens it next; any other lookup shows that it did not.
        let looked_up = state.looked_up.remove(&header.pid);
        if header.opcode == op::OPEN {
            let opening = looked_up.filter(|opening| opening.node() == header.nodeid)?;
            state.opened.push(opening.handle);
            return Some(reply(header.unique, &opening.open));
        }
        if header.nodeid != TOKEN_DIR_ID {
            return None;
        }
        let name = std::str::from_utf8(Reader(body).name().ok()?).ok()?;
        // A number with leading zeros is no handle's name.
        let handle = name.parse().ok().filter(|handle: &u64| handle.to_string() == name)?;
        let opening = state.known.remove(&handle)?;
        let answer = reply(header.unique, &opening.entry);
        state.looked_up.insert(header.pid, opening);
        Some(answer)
    }
}

/// Has home forget the nodes of unused answers, for each of which it has counted a lookup.
fn give_back(unused: impl Iterator<Item = Opening>, home: &Arc<dyn Wire>) -> io::Result<()> {
    let mut each = unused;
    each.try_for_each(|opening| home.send(&request(op::FORGET, 0, opening.node(), &1u64.to_le_bytes())))
}

fn words(handles: &[u64]) -> Vec<u8> {
    handles.iter().flat_map(|handle| handle.to_le_bytes()).collect()
}

fn request(opcode: u32, unique: u64, nodeid: u64, body: &[u8]) -> Vec<u8> {
    let len = (IN_HEADER + body.len()) as u32;
    let header = InHeader { len, opcode, unique, nodeid, uid: 0, gid: 0, pid: 0 };
    [&header.to_bytes()[..], body].concat()
}

fn reply(unique: u64, body: &[u8]) -> Vec<u8> {
    let mut frame = vec![0; OUT_HEADER];
    frame.extend_from_slice(body);
    abi::put_header(&mut frame, unique, 0);
    frame
}
