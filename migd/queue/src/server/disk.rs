//! Collects the server's changes, and has a thread write them, one batch at a time.
//!
//! Nobody outside hears of a submission or an end before it is on disk. A start is not waited for: its launcher knows of it.

use super::{Answer, Client, Event};
use crate::link::Serial;
use crate::store::records::{Meta, TaskRecord};
use crate::store::{Batch, Store, Stored};
use queue_api::{Request, Restored};
use std::collections::HashMap;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

/// How long changes wait for further ones, unless somebody waits for them, ms.
pub const LINGER_MS: u64 = 50;
/// The pause after a batch has failed, ms.
const RETRY_MS: u64 = 1000;
/// So many numbers can be used before the disk has to hear of them. A restart skips them.
const NUMBERS_AHEAD: u64 = 1000;

/// How long the thread rests before it makes sure of its connection, and how often it deletes old variables.
const REST: Duration = Duration::from_secs(2);
const EXPIRE_EVERY: Duration = Duration::from_hours(1);

/// Something that is to be read when a batch is written.
#[derive(Clone, Copy)]
pub enum Need {
    /// The task that has this number, if it is one of an array.
    Number(u64),
    /// That, and its job without the tasks.
    Head(u64),
    /// That, and the whole job.
    Job(u64),
    /// The record of the task with this job and index.
    Task(u64, u32),
}

/// The work of the thread.
pub enum Chore {
    Write(Box<Batch>, Vec<Need>),
    /// Adds a backup to the database. The server ends if that has worked.
    Restore(std::fs::File, oneshot::Sender<anyhow::Result<Restored>>),
}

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
    /// A request is carried out.
    Retry(Client, Request, Vec<Need>),
    /// A [stranger](super::nodes::Node::strangers) of this node is looked for in the database.
    Identify(usize, Serial, Vec<Need>),
}

impl Then {
    /// Whether a user waits for it.
    fn has_client(&self) -> bool {
        matches!(self, Then::Accept(..) | Then::Answer(..) | Then::Retry(..))
    }
}

/// What was read for each kind of [`Need`].
#[derive(Default)]
pub struct Loaded {
    pub numbers: HashMap<u64, (u64, u32)>,
    pub heads: HashMap<u64, Stored>,
    pub jobs: Vec<Stored>,
    pub tasks: HashMap<(u64, u32), TaskRecord>,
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
    thread: mpsc::Sender<Chore>,
    /// As it is to be on disk.
    pub meta: Meta,
    next_number: u64,
    /// As it is on disk.
    pub written: Meta,
}

fn load(store: &mut Store, needs: Vec<Need>) -> anyhow::Result<Loaded> {
    let mut loaded = Loaded::default();
    for need in needs {
        let number = match need {
            Need::Number(number) | Need::Head(number) | Need::Job(number) => number,
            Need::Task(job, index) => {
                loaded.tasks.extend(store.task(job, index)?.map(|task| ((job, index), task)));
                continue;
            }
        };
        let (job, index) = store.resolve(number)?;
        loaded.numbers.extend(index.map(|index| (number, (job, index))));
        match need {
            Need::Head(_) => loaded.heads.extend(store.head(job)?.map(|head| (job, head))),
            Need::Job(_) if loaded.jobs.last().is_none_or(|last| last.record.id != job) => {
                loaded.jobs.extend(store.job(job)?)
            }
            _ => {}
        }
    }
    Ok(loaded)
}

/// Writes a batch, and then reads what is needed.
pub fn write_one(store: &mut Store, batch: Batch, needs: Vec<Need>) -> Written {
    let (outcome, in_words) =
        (if batch.is_empty() { Ok(()) } else { store.commit(&batch) }, |error| format!("{error:#}"));
    Written { batch, outcome: outcome.map_err(in_words), loaded: load(store, needs).map_err(in_words) }
}

impl Disk {
    /// Writes batches until the server ends, or until it is no longer sure to be the only one. This blocks.
    pub fn write_all(mut store: Store, chores: &mpsc::Receiver<Chore>, events: &UnboundedSender<Event>) {
        let mut expired: Option<Instant> = None;
        while !store.is_lost() && !events.is_closed() {
            match chores.recv_timeout(REST) {
                Ok(Chore::Write(batch, needs)) => {
                    let written = write_one(&mut store, *batch, needs);
                    if let Err(error) = &written.outcome {
                        tracing::error!(error, "the queue's database cannot be written");
                    }
                    // Nobody can be told whether a commit has happened whose connection has broken.
                    if written.outcome.is_ok() || !store.is_lost() {
                        let _ = events.send(Event::Written(Box::new(written)));
                    }
                }
                Ok(Chore::Restore(file, tell)) => {
                    let restored = store.restore(file);
                    let has_worked = restored.is_ok();
                    let _ = tell.send(restored);
                    if has_worked {
                        break;
                    }
                }
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
                Err(mpsc::RecvTimeoutError::Timeout) => {
                    if store.answers() && expired.is_none_or(|at| at.elapsed() > EXPIRE_EVERY) {
                        expired = Some(Instant::now());
                        if let Err(error) = store.expire_variables(super::handle::unix_ms()) {
                            tracing::warn!(%error, "the variables of old jobs were not deleted");
                        }
                    }
                }
            }
        }
        let _ = events.send(Event::Deposed);
    }

    pub fn new(meta: Meta, thread: mpsc::Sender<Chore>) -> Disk {
        Disk {
            batch: Batch::default(),
            then: Vec::new(),
            under_way: None,
            due_ms: Some(0),
            not_before_ms: 0,
            thread,
            next_number: meta.numbers_below.max(1),
            written: meta.clone(),
            meta,
        }
    }

    /// Uses no number that an earlier server may have used, if its database had reserved those below this one.
    pub fn skip_numbers(&mut self, below: u64) {
        if below > self.next_number {
            // The nodes may have missed its last reservation.
            self.next_number = below + NUMBERS_AHEAD;
            self.hurry();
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
        (self.next_number < self.written.numbers_below).then(|| self.job_number())
    }

    pub fn then(&mut self, then: Then) {
        if then.has_client() {
            self.hurry();
        }
        self.then.push(then);
    }

    /// Does something again after the next batch, as the database could not be read for it.
    pub fn again(&mut self, then: Then, now_ms: u64) {
        self.then.push(then);
        self.not_before_ms = now_ms + RETRY_MS;
    }

    /// Somebody waits for the changes so far.
    pub fn hurry(&mut self) {
        self.due_ms = Some(0);
    }

    /// Hands the batch to the thread if it is due. Returns in how many ms it is, otherwise.
    pub fn flush(&mut self, now_ms: u64) -> Option<u64> {
        if self.under_way.is_some()
            || (self.due_ms.is_none()
                && self.batch.is_empty()
                && self.then.is_empty()
                && self.meta == self.written)
        {
            return None;
        }
        let due_ms = (*self.due_ms.get_or_insert(now_ms + LINGER_MS)).max(self.not_before_ms);
        if (now_ms + 1..=now_ms + RETRY_MS).contains(&due_ms) {
            return Some(due_ms - now_ms);
        }
        if self.next_number + NUMBERS_AHEAD / 2 > self.meta.numbers_below {
            self.meta.numbers_below = self.next_number + NUMBERS_AHEAD;
        }
        self.meta.changes += u64::from(!self.batch.jobs.is_empty() || !self.batch.tasks.is_empty());
        self.batch.meta = (self.meta != self.written).then(|| self.meta.clone());
        let needs = self.then.iter().flat_map(|then| match then {
            Then::Retry(.., needs) | Then::Identify(.., needs) => &needs[..],
            _ => &[],
        });
        let _ = self
            .thread
            .send(Chore::Write(Box::new(std::mem::take(&mut self.batch)), needs.copied().collect()));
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
            self.written = meta;
        }
        all
    }
}
