//! The readiness of home's pipes and terminals, as home has last told it.
//!
//! poll(2) and select(2) ask about each of their descriptors, before and after they wait. So a loop that has an idle standard
//! input among its own pipes would wait for home in each turn. An answer is given again until home's next word, as in `fresh.rs`,
//! or until a guest uses a stream. Home is always asked to tell of the next change, which is such a word.
//!
//! A stream with a preview has input, whatever home has said since. Only epoll(7) must always ask, as it may wait for the next edge.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use foldhash::HashMap;

use super::HostView;
use super::fresh::LASTS;
use crate::abi::{IN_HEADER, InHeader, POLL_SCHEDULE_NOTIFY, Reader, Reply, op};

/// Most questions that are remembered.
const MOST: usize = 256;

/// `struct fuse_poll_in`: the handles of home and of the kernel, flags, and events.
type Question = [u8; 24];
const FLAGS_AT: usize = 16;

#[derive(Default)]
struct Poll {
    /// The last request that has gone home, and the [`HostView::era`] before that.
    asked: (u64, u64),
    /// The last events that home has told.
    events: Option<u32>,
    /// The time of the answer to that request.
    told: Option<Instant>,
    /// The time of the last answer, also of one that was a word.
    heard: Option<Instant>,
}

/// See the module.
#[derive(Default)]
pub struct Readiness {
    polls: Mutex<HashMap<Question, Poll>>,
    /// Number of requests by which guests may have changed a stream without waiting for home.
    uses: AtomicU64,
}

impl Readiness {
    fn lock(&self) -> MutexGuard<'_, HashMap<Question, Poll>> {
        self.polls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes that a request has been sent, of whose effect home may tell only after the guest has gone on.
    pub fn sent(&self, opcode: u32) {
        if matches!(opcode, op::WRITE | op::RELEASE | op::TAKEN) {
            self.uses.fetch_add(1, SeqCst);
        }
    }

    /// Takes home's answer to a POLL. Returns whether it only repeats the last one, and so is no word.
    pub fn repeats(&self, unique: u64, answer: &[u8]) -> bool {
        let mut all = self.lock();
        let Some(poll) = all.values_mut().find(|poll| poll.asked.0 == unique) else { return false };
        let events = Reader(answer).u32().ok();
        let repeats = std::mem::replace(&mut poll.events, events) == events && events.is_some();
        poll.heard = Some(Instant::now());
        poll.told = poll.heard.filter(|_| repeats);
        repeats
    }
}

impl HostView {
    /// A number that grows whenever a guest may know of a change.
    fn era(&self) -> u64 {
        self.fresh.heard() + self.readiness.uses.load(SeqCst)
    }

    /// Whether a thread asks only for input, by poll(2) or select(2), and the stream's preview has some.
    fn has_previewed_input(&self, tid: i32, body: &[u8]) -> bool {
        const CALLS: [i64; 4] = [libc::SYS_poll, libc::SYS_ppoll, libc::SYS_select, libc::SYS_pselect6];
        let events = Reader(&body[FLAGS_AT + 4..]).u32().unwrap_or(u32::MAX);
        events & (libc::POLLOUT | libc::POLLWRNORM) as u32 == 0
            && Reader(body).u64().is_ok_and(|handle| self.previews.has_bytes(handle))
            && linux::proc::call_of(tid).is_some_and(|(number, _)| CALLS.contains(&number))
    }

    /// Answers the POLL of a stream, or sends it home.
    pub(super) fn poll_stream(&self, header: &InHeader, frame: &[u8]) -> io::Result<()> {
        let body = &frame[IN_HEADER..];
        let Some(mut question) = Question::try_from(body).ok().filter(|_| self.hooks.may_remember()) else {
            return self.forward(header, frame, body);
        };
        question[FLAGS_AT] |= POLL_SCHEDULE_NOTIFY as u8;
        let has_input = self.has_previewed_input(header.pid as i32, body);
        let mut all = self.readiness.lock();
        if all.len() >= MOST {
            all.clear();
        }
        let (poll, era) = (all.entry(question).or_default(), self.era());
        let is_right = poll.asked.1 == era && poll.told.is_some_and(|at| at.elapsed() < LASTS);
        let has_input = has_input && poll.heard.is_some_and(|at| at.elapsed() < LASTS);
        if let Some(events) =
            poll.events.filter(|events| is_right || has_input && events & libc::POLLIN as u32 != 0)
        {
            drop(all);
            let mut reply = Reply::empty();
            reply.u64(events.into());
            return self.write(reply.finish(header.unique, 0));
        }
        (poll.asked, poll.told) = ((header.unique, era), None);
        drop(all);
        self.forward(header, &[&frame[..IN_HEADER], &question].concat(), &question)
    }
}
