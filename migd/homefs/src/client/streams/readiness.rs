//! The readiness of home's streams, as home has last told it.
//!
//! poll(2) and select(2) ask about each of their descriptors, before and after they wait. So a loop that has an idle standard input
//! among its own pipes would wait for home in each turn. A reply is given again until home's next message, or until a guest uses a
//! stream. Home is always asked to tell of the next change, which is such a message.

use crate::client::call::Call;
use crate::proto::Hints;
use crate::proto::fuse::{Answer, NumberOut, POLL_SCHEDULE_NOTIFY, PollIn, Reader, Request};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};
use zerocopy::IntoBytes;

/// Most questions that are remembered.
const MOST: usize = 256;
/// The time for which a reply serves at most. Home does not tell when another reader has emptied a stream.
const LASTS: Duration = Duration::from_millis(10);

struct CachedPoll {
    events: NumberOut,
    /// The era before the question, and the time of the reply.
    since: (u64, Instant),
}

#[derive(Default)]
pub struct Readiness {
    polls: Mutex<HashMap<PollIn, CachedPoll>>,
    /// A number that grows whenever a guest may know of a change.
    era: AtomicU64,
}

impl Readiness {
    pub fn may_have_changed(&self) {
        self.era.fetch_add(1, SeqCst);
    }
}

/// Answers the POLL of a stream.
pub fn poll(call: &Call<'_>) -> Answer<()> {
    let (readiness, mut question): (_, PollIn) = (&call.view.streams.readiness, call.request.arguments()?);
    question.flags |= POLL_SCHEDULE_NOTIFY;
    let era = readiness.era.load(SeqCst);
    let last = readiness.polls.lock().get(&question).map(|told| (told.events, told.since));
    if let Some((events, _)) =
        last.filter(|(_, (then, at))| *then == era && at.elapsed() < LASTS && call.may_know())
    {
        return call.answer(events.as_bytes());
    }
    let received = call.exchange_as(Request { body: question.as_bytes(), ..call.request }, Hints::default());
    let events: NumberOut = Reader(received.bytes()?).parse()?;
    if last.is_none_or(|(last, _)| last != events) {
        call.view.hear();
    }
    let mut polls = readiness.polls.lock();
    if polls.len() >= MOST {
        polls.clear();
    }
    polls.insert(question, CachedPoll { events, since: (era, Instant::now()) });
    drop(polls);
    call.answer(events.as_bytes())
}
