//! Collects the server's changes, and has a thread write them, one batch at a time.
//!
//! Nobody outside hears of a submission or an end before it is on disk. A start is not waited for: its launcher knows of it.

use super::{Answer, Client, Event};
use crate::link::Serial;
use crate::store::records::Meta;
use crate::store::{Batch, Store, Stored};
use queue_api::Request;
use std::collections::HashMap;
use std::sync::mpsc;
use tokio::sync::mpsc::UnboundedSender;

/// How long changes wait for further ones, unless somebody waits for them, ms.
pub const LINGER_MS: u64 = 50;
/// The pause after a batch has failed, ms.
const RETRY_MS: u64 = 1000;
/// So many numbers can be used before the disk has to hear of them. A restart skips them.
const NUMBERS_AHEAD: u64 = 1000;

/// What happens when a batch is on disk.
pub enum Then {
    /// Its new job of this number is accepted.
    Accept(u64, Client),
    Answer(Client, Answer),
    /// These tasks of a job have ended, with status 0 or not.
    Settle(u64, Vec<u32>, bool),
    /// A launcher can forget a run.
    Forget(usize, Serial),
    /// A run can go to the home that expects it under the second serial.
    Expect(Serial, Serial),
    /// A node gets tasks.
    Open(usize),
    /// A request is carried out that needs the jobs of these numbers.
    Retry(Client, Request, Vec<u64>),
}

impl Then {
    /// Whether a user waits for it.
    fn has_client(&self) -> bool {
        matches!(self, Then::Accept(..) | Then::Answer(..) | Then::Retry(..))
    }
}

/// Jobs that were read, and the tasks whose own numbers were asked for.
#[derive(Default)]
pub struct Loaded {
    pub jobs: Vec<Stored>,
    pub tasks: HashMap<u64, (u64, u32)>,
}

/// A batch that the thread has dealt with.
pub struct Written {
    pub batch: Batch,
    pub outcome: Result<(), String>,
    pub loaded: Result<Loaded, String>,
}

pub struct Disk {
    pub batch: Batch,
    then: Vec<Then>,
    /// What follows the batch that the thread has.
    under_way: Option<Vec<Then>>,
    /// When the batch is to be written, ms.
    due_ms: Option<u64>,
    not_before_ms: u64,
    thread: mpsc::Sender<(Batch, Vec<u64>)>,
    /// As it is to be on disk.
    pub meta: Meta,
    next_number: u64,
    /// The [`Meta::numbers_below`] that is on disk.
    numbers_below: u64,
}

fn load(store: &mut Store, numbers: Vec<u64>) -> anyhow::Result<Loaded> {
    let mut loaded = Loaded::default();
    for number in numbers {
        let (job, index) = store.resolve(number)?;
        loaded.tasks.extend(index.map(|index| (number, (job, index))));
        loaded.jobs.extend(store.job(job)?);
    }
    Ok(loaded)
}

/// Writes a batch, and then reads the jobs of these numbers.
pub fn write_one(store: &mut Store, batch: Batch, numbers: Vec<u64>) -> Written {
    let (outcome, in_words) =
        (if batch.is_empty() { Ok(()) } else { store.commit(&batch) }, |error| format!("{error:#}"));
    Written { batch, outcome: outcome.map_err(in_words), loaded: load(store, numbers).map_err(in_words) }
}

impl Disk {
    /// Writes batches until the server ends, or until it is no longer sure to be the only one. This blocks.
    pub fn write_all(
        mut store: Store,
        batches: &mpsc::Receiver<(Batch, Vec<u64>)>,
        events: &UnboundedSender<Event>,
    ) {
        loop {
            let (batch, numbers) = match batches.recv_timeout(std::time::Duration::from_secs(2)) {
                Ok(asked) => asked,
                // A connection that is not used loses its lock.
                Err(mpsc::RecvTimeoutError::Timeout)
                    if store.outlives_errors() || store.resolve(0).is_ok() =>
                {
                    continue;
                }
                Err(_) => break,
            };
            let written = write_one(&mut store, batch, numbers);
            if let Err(error) = &written.outcome {
                tracing::error!(error, "the queue's database cannot be written");
                if !store.outlives_errors() {
                    break;
                }
            }
            let _ = events.send(Event::Written(Box::new(written)));
        }
        let _ = events.send(Event::Deposed);
    }

    pub fn new(meta: Meta, thread: mpsc::Sender<(Batch, Vec<u64>)>) -> Disk {
        let numbers_below = meta.numbers_below.max(1);
        Disk {
            batch: Batch::default(),
            then: Vec::new(),
            under_way: None,
            due_ms: Some(0),
            not_before_ms: 0,
            thread,
            meta,
            next_number: numbers_below,
            numbers_below,
        }
    }

    /// A number for a job, which nobody hears of before it is on disk.
    pub fn job_number(&mut self) -> u64 {
        self.next_number += 1;
        self.next_number - 1
    }

    /// A number for a task that starts now. `None`: the disk has to catch up first.
    pub fn task_number(&mut self) -> Option<u64> {
        if self.next_number + NUMBERS_AHEAD / 2 > self.meta.numbers_below {
            self.hurry();
        }
        (self.next_number < self.numbers_below).then(|| self.job_number())
    }

    pub fn then(&mut self, then: Then) {
        if then.has_client() {
            self.hurry();
        }
        self.then.push(then);
    }

    /// Somebody waits for the changes so far.
    pub fn hurry(&mut self) {
        self.due_ms = Some(0);
    }

    /// Hands the batch to the thread if it is due. Returns in how many ms it is, otherwise.
    pub fn flush(&mut self, now_ms: u64) -> Option<u64> {
        if self.under_way.is_some()
            || (self.due_ms.is_none() && self.batch.is_empty() && self.then.is_empty())
        {
            return None;
        }
        let due_ms = (*self.due_ms.get_or_insert(now_ms + LINGER_MS)).max(self.not_before_ms);
        if (now_ms + 1..=now_ms + RETRY_MS).contains(&due_ms) {
            return Some(due_ms - now_ms);
        }
        if self.batch.meta.is_some() || self.next_number + NUMBERS_AHEAD / 2 > self.numbers_below {
            self.meta.numbers_below = self.next_number + NUMBERS_AHEAD;
            self.batch.meta = Some(self.meta.clone());
        }
        let wanted = self
            .then
            .iter()
            .flat_map(|then| if let Then::Retry(.., numbers) = then { &numbers[..] } else { &[] });
        let _ = self.thread.send((std::mem::take(&mut self.batch), wanted.copied().collect()));
        (self.under_way, self.due_ms) = (Some(std::mem::take(&mut self.then)), None);
        None
    }

    /// Returns what follows a batch. The changes of one that has failed are tried again.
    pub fn written(&mut self, mut batch: Batch, has_failed: bool, now_ms: u64) -> Vec<Then> {
        let mut all = self.under_way.take().unwrap_or_default();
        if has_failed {
            batch.submitted.clear();
            self.batch.add_earlier(batch);
            self.then.splice(0..0, all.extract_if(.., |then| !then.has_client()));
            self.not_before_ms = now_ms + RETRY_MS;
        } else if let Some(meta) = batch.meta {
            self.numbers_below = meta.numbers_below;
        }
        all
    }
}
