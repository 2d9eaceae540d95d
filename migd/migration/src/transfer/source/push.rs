//! The source's side of post-copy: a process runs elsewhere, and misses pages that are still here.
//!
//! The deputy at home, or the frozen guest on the last host, keeps the memory meanwhile. One thread answers the
//! target's requests, as a thread of the process waits for each of them. Another thread sends the rest, and continues
//! behind the page that was requested last.

use super::precopy::Late;
use checkpoint::live::Contents;
use checkpoint::page_set::PageSet;
use checkpoint::tracee::{Memory, goes_on};
use machine::priority;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use wire::page_streams::outbound::Outbound;
use wire::page_streams::{Pages, TlsStream, asking};

const PAGE: u64 = 4096;

/// How much memory behind a requested page is sent with it at first, bytes. The amount doubles whenever a
/// thread waits for what is behind that.
const LEAST_BEHIND: u64 = 2 * PAGE;

/// How many places are followed at which pages are requested one after the other.
const MOST_RUNS: usize = 16;

/// How much is read at once, bytes.
const PIECE: u64 = 256 << 10;

/// How often to check whether the other side has everything.
const LOOK_EVERY: Duration = Duration::from_millis(20);

struct Left {
    state: Mutex<State>,
    memory: BTreeMap<i32, Memory>,
    over: AtomicBool,
}

struct State {
    left: BTreeMap<i32, PageSet>,
    /// Where the next piece is looked for: at the page that was last requested, or behind the last piece.
    near: (i32, u64),
    pages: u64,
    runs: Runs,
}

/// Places at which pages are requested one after the other, the latest first: the process, the address at
/// which the last answer ended, and how much was sent behind the page.
#[derive(Default)]
struct Runs(VecDeque<(i32, u64, u64)>);

impl Runs {
    /// How much is to be sent with this page, bytes. `room`: the most that there is room for.
    fn behind(&mut self, pid: i32, addr: u64, room: u64) -> u64 {
        let known = self.0.iter().position(|&(whose, end, _)| (whose, end) == (pid, addr));
        let before = known.and_then(|at| self.0.remove(at)).map(|(.., behind)| behind * 2);
        before.unwrap_or(LEAST_BEHIND).min(room)
    }

    fn note(&mut self, pid: i32, end: u64, behind: u64) {
        self.0.truncate(MOST_RUNS - 1);
        self.0.push_front((pid, end, behind.max(LEAST_BEHIND)));
    }
}

/// Memory that is still to go to a target. When this is dropped, nothing more is sent.
pub struct Push {
    left: Arc<Left>,
    socket: TcpStream,
}

impl Push {
    /// Begins to answer the target's requests for pages. The processes are frozen, and their memory stays as
    /// it is. `here`: gives the PID on this node for a PID at home.
    pub fn start(mut page_stream: TlsStream, late: Late, here: impl Fn(i32) -> i32) -> io::Result<Push> {
        let memory = |&pid: &i32| Memory::of(here(pid)).map(|memory| (pid, memory)).map_err(io::Error::other);
        let memory = late.keys().map(memory).collect::<io::Result<_>>()?;
        let state = State { left: late, near: (0, 0), pages: 0, runs: Runs::default() };
        let left = Arc::new(Left { state: Mutex::new(state), memory, over: AtomicBool::new(false) });
        let (socket, answering) = (page_stream.socket()?, Arc::clone(&left));
        let end = page_stream.socket()?;
        linux::threads::spawn("asked", move || {
            priority::hurry();
            let answered = asking::answer(&mut page_stream, |pid, addr, pages| {
                match answering.asked(pid, addr, pages) {
                    Err(_) if answering.is_killed(pid) => {
                        pages.clear();
                        Ok(())
                    }
                    result => result,
                }
            });
            if let Err(error) = answered
                && !answering.is_over()
            {
                tracing::warn!(%error, "pages that a guest waits for cannot be sent");
            }
            // The target must not wait for an answer that never comes.
            let _ = end.shutdown(Shutdown::Both);
        })?;
        Ok(Push { left, socket })
    }

    /// Sends the rest of the memory to the processes, which run at the target.
    pub fn send(&mut self, mut page_streams: Outbound) -> io::Result<()> {
        let left = Arc::clone(&self.left);
        page_streams.step_back();
        linux::threads::spawn("push", move || {
            priority::step_back();
            if let Err(error) = left.send_all(&mut page_streams)
                && !left.is_over()
            {
                tracing::warn!(%error, "the rest of a guest's memory cannot be sent; it is asked for page by page");
            }
            // The page streams end with this thread.
            while !left.is_over() {
                std::thread::sleep(LOOK_EVERY);
            }
        })?;
        Ok(())
    }

    /// How many pages have been sent.
    pub fn pages(&self) -> u64 {
        self.left.state.lock().pages
    }

    /// Whether a process has memory here that its guest misses.
    pub fn has(&self, pid: i32) -> bool {
        self.left.memory.contains_key(&pid)
    }
}

impl Drop for Push {
    fn drop(&mut self) {
        self.left.over.store(true, Ordering::Release);
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl Left {
    fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    fn is_killed(&self, pid: i32) -> bool {
        self.memory.get(&pid).is_some_and(|memory| !goes_on(memory.pid()))
    }

    fn read(&self, pid: i32, addr: u64, bytes: &mut [u8]) -> io::Result<()> {
        let memory = self.memory.get(&pid).ok_or(io::ErrorKind::InvalidInput)?;
        memory.read(addr, bytes).map_err(io::Error::other)
    }

    /// Answers with a page that somebody waits for, whether it is on its way already or not, and with pages behind it.
    fn asked(&self, pid: i32, addr: u64, pages: &mut Pages) -> io::Result<()> {
        let end = {
            let mut state = self.state.lock();
            state.near = (pid, addr);
            let State { left, runs, .. } = &mut *state;
            let left = left.get_mut(&pid).ok_or(io::ErrorKind::InvalidInput)?;
            left.clear(addr, addr + PAGE);
            let most = runs.behind(pid, addr, asking::room(pages));
            let behind = left.parts(addr + PAGE, addr + PAGE + most).next();
            let end = behind.filter(|&(from, _)| from == addr + PAGE).map_or(addr + PAGE, |(_, to)| to);
            left.clear(addr + PAGE, end);
            runs.note(pid, end, most);
            state.pages += (end - addr) / PAGE;
            end
        };
        let mut bytes = vec![0; (end - addr) as usize];
        self.read(pid, addr, &mut bytes)?;
        let each = (addr..).step_by(PAGE as usize).zip(bytes.as_chunks::<{ PAGE as usize }>().0);
        each.for_each(|(at, page)| pages.push(pid, at, page));
        Ok(())
    }

    /// The next piece to send: behind the last one or the last request, or else the first that is left.
    fn next(&self) -> Option<(i32, u64, u64)> {
        let mut state = self.state.lock();
        let (pid, addr) = state.near;
        let behind = |left: &PageSet, from: u64| left.parts(from, u64::MAX).next();
        let near = state.left.get(&pid).and_then(|left| behind(left, addr)).map(|part| (pid, part));
        let first = || state.left.iter().find_map(|(&pid, left)| Some((pid, behind(left, 0)?)));
        let (pid, (start, end)) = near.or_else(first)?;
        let end = end.min(start + PIECE);
        state.left.get_mut(&pid)?.clear(start, end);
        state.near = (pid, end);
        state.pages += (end - start) / PAGE;
        Some((pid, start, end))
    }

    fn send_all(&self, page_streams: &mut Outbound) -> io::Result<()> {
        let mut attend = || match self.is_over() {
            true => Err(io::ErrorKind::Interrupted.into()),
            false => Ok(()),
        };
        let mut bytes = vec![0; PIECE as usize];
        while let Some((pid, start, end)) = self.next() {
            let bytes = &mut bytes[..(end - start) as usize];
            match self.read(pid, start, bytes) {
                Ok(()) => page_streams.data(pid, start, Contents::Part(bytes), &mut attend)?,
                // The target learns of it when it asks for a page.
                Err(_) if self.is_killed(pid) => _ = self.state.lock().left.remove(&pid),
                Err(error) => return Err(error),
            }
        }
        page_streams.end_round(&mut attend).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_goes_along_where_pages_are_asked_for_one_after_the_other() {
        let (mut runs, room) = (Runs::default(), 20 * PAGE);
        let mut ask = |pid, addr, room| {
            let behind = runs.behind(pid, addr, room);
            runs.note(pid, addr + PAGE + behind, behind);
            behind / PAGE
        };
        assert_eq!(ask(7, 0, room), 2);
        // Another process, and another address.
        assert_eq!((ask(8, 3 * PAGE, room), ask(7, 100 * PAGE, room)), (2, 2));
        assert_eq!(ask(7, 3 * PAGE, room), 4);
        assert_eq!(ask(7, 8 * PAGE, 0), 0);
        assert_eq!((ask(7, 9 * PAGE, room), ask(7, 14 * PAGE, room)), (4, 8));
        (1..1000).for_each(|n| assert_eq!(ask(7, n << 20, room), 2));
        assert!(runs.0.len() <= MOST_RUNS);
    }
}
