//! Decides who runs a job that any node may take over, by a log beside its first checkpoints.
//!
//! Each entry is a file that can be made only once: `heir`, `heir-2` and so on. So all agree on their order. The log says whose
//! copy of the job counts, and that copy runs only under a *lease*: for a time after its node has found no later entry.
//!
//! | entry | by | means |
//! |---|---|---|
//! | `Claims` | a successor, when the file `lease` has stopped changing | no lease is renewed any more |
//! | `Resumes` | the node whose copy counts | it lives, and the claim is void |
//! | `Begins` | the successor, a lease after its claim | its copy counts. The old one has stopped, and is killed |
//! | `Releases` | the successor | it cannot run the job |
//! | `Keeps` | the node whose copy counts | the checkpoints are in another series now |
//! | `Ends` | the same | the job is over. With an empty log, the file `lease` is removed instead |
//!
//! A claim is worth nothing until its `Begins`, so one whose maker dies needs no expiry. The file `lease` only spares claims: no
//! copy runs on the strength of it. No clocks are compared. `sim.rs` runs this code against cuts, deaths and lost answers.

#[cfg(test)]
mod sim;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Renewals in the time of a lease.
pub const RENEWALS: u32 = 5;
/// The name under which the job's first home acts.
pub const HOME: &str = "home";
const LEASE: &str = "lease";

/// The files of a series, and this node's clock. After an error, a change may still come about.
pub trait Place {
    async fn read(&self, name: &str) -> Result<Option<Vec<u8>>>;
    async fn write(&self, name: &str, contents: Vec<u8>) -> Result<()>;
    /// Makes a file, unless it is there.
    async fn create(&self, name: &str, contents: Vec<u8>) -> Result<()>;
    async fn remove(&self, name: &str) -> Result<()>;
    async fn sleep(&self, time: Duration);
    fn now(&self) -> Duration;
}

/// An entry of the log. A successor has a name for each attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Entry {
    Claims(String),
    Resumes,
    Begins(String),
    Releases(String),
    Keeps(String),
    Ends,
}

/// What the log says.
#[derive(Default)]
struct State {
    length: usize,
    /// The one whose copy counts.
    owner: Option<String>,
    /// The one who may begin.
    claimant: Option<String>,
    /// The last successor has given up, so the next one need not wait for a silence.
    is_released: bool,
    is_over: bool,
    series: Option<String>,
}

impl State {
    fn apply(&mut self, entry: Entry) {
        (self.length, self.claimant, self.is_released) = (self.length + 1, None, false);
        match entry {
            Entry::Claims(successor) => self.claimant = Some(successor),
            Entry::Resumes => {}
            Entry::Begins(successor) => self.owner = Some(successor),
            Entry::Releases(successor) => {
                self.owner.take_if(|owner| *owner == successor);
                self.is_released = true;
            }
            Entry::Keeps(series) => self.series = Some(series),
            Entry::Ends => self.is_over = true,
        }
    }
}

/// The outcome of [`Log::renew`].
#[derive(Debug, PartialEq, Eq)]
pub enum Standing {
    /// This node's copy may run until this time.
    Until(Duration),
    /// It must never run again. The job has gone to this successor, if to any.
    Void(Option<String>),
}

/// The outcome of [`Log::claim`].
#[derive(Debug, PartialEq, Eq)]
pub enum Claim {
    Over,
    /// The job's node lives, or another node is taking the job over.
    Held,
    /// This node may fetch the checkpoint. It may begin at this time.
    Made(Duration),
}

/// The log of one job, as one node knows it.
pub struct Log<P> {
    place: P,
    /// How long a copy may run after a renewal has begun.
    pub time: Duration,
    me: String,
    state: State,
    beats: u64,
    /// A write of the file `lease` may still be on its way.
    is_writing: bool,
}

impl<P: Place> Log<P> {
    pub fn new(place: P, time: Duration, me: &str) -> Log<P> {
        let state = State { owner: Some(HOME.into()), ..State::default() };
        Log { place, time, me: me.into(), state, beats: 0, is_writing: false }
    }

    /// The series with the newest checkpoints, unless that is the first one.
    pub fn series(&self) -> Option<&str> {
        self.state.series.as_deref()
    }

    fn next_name(&self) -> String {
        if self.state.length == 0 { "heir".into() } else { format!("heir-{}", self.state.length + 1) }
    }

    /// Reads the entries that are new, and returns the first of them.
    async fn catch_up(&mut self) -> Result<Option<Entry>> {
        let mut first = None;
        while let Some(bytes) = self.place.read(&self.next_name()).await? {
            let entry: Entry =
                serde_json::from_slice(&bytes).with_context(|| format!("reading {}", self.next_name()))?;
            first.get_or_insert_with(|| entry.clone());
            self.state.apply(entry);
        }
        Ok(first)
    }

    /// Adds an entry, unless the log has grown. Returns whether it is there.
    async fn append(&mut self, entry: Entry) -> Result<bool> {
        self.place.create(&self.next_name(), serde_json::to_vec(&entry)?).await?;
        Ok(self.catch_up().await? == Some(entry))
    }

    fn is_owner(&self) -> bool {
        self.state.owner.as_ref() == Some(&self.me) && !self.state.is_over
    }

    /// Shows that this node is at work.
    pub async fn beat(&mut self) -> Result<()> {
        let was_writing = std::mem::replace(&mut self.is_writing, true);
        self.beats += 1;
        self.place.write(LEASE, format!("{} {}\n", self.me, self.beats).into_bytes()).await?;
        self.is_writing = was_writing;
        Ok(())
    }

    /// Renews the lease of this node's copy. `series`: where its checkpoints are, unless it has none yet or they are beside the log.
    pub async fn renew(&mut self, series: Option<&str>) -> Result<Standing> {
        let begun = self.place.now();
        self.catch_up().await?;
        while self.is_owner() {
            let moved = series.filter(|series| Some(*series) != self.series());
            match moved {
                _ if self.state.claimant.is_some() || self.state.is_released => {
                    self.append(Entry::Resumes).await?
                }
                Some(series) => self.append(Entry::Keeps(series.into())).await?,
                None => return self.beat().await.map(|()| Standing::Until(begun + self.time)),
            };
        }
        Ok(Standing::Void(self.state.owner.clone()))
    }

    /// Notes that this node's copy has ended by itself.
    pub async fn end(&mut self) -> Result<()> {
        self.catch_up().await?;
        if self.state.length == 0 && !self.is_writing {
            // A successor claims first and looks for this file then, so one of the two sees the other.
            self.place.remove(LEASE).await?;
            self.catch_up().await?;
        }
        while self.is_owner() && (self.state.length > 0 || self.is_writing) {
            self.append(Entry::Ends).await?;
        }
        Ok(())
    }

    /// Claims the job, if nobody shows signs of life.
    pub async fn claim(&mut self) -> Result<Claim> {
        self.catch_up().await?;
        let Some(before) = self.place.read(LEASE).await?.filter(|_| !self.state.is_over) else {
            return Ok(Claim::Over);
        };
        if !self.state.is_released {
            self.place.sleep(self.time / 2).await;
            if self.place.read(LEASE).await? != Some(before) {
                return Ok(Claim::Held);
            }
        }
        if !self.append(Entry::Claims(self.me.clone())).await?
            || self.state.claimant.as_ref() != Some(&self.me)
        {
            return Ok(Claim::Held);
        }
        // The old node needs a moment to stop its copy, and two clocks differ in their speed.
        let safe_at = self.place.now() + self.time * 5 / 4;
        Ok(if self.place.read(LEASE).await?.is_some() { Claim::Made(safe_at) } else { Claim::Over })
    }

    /// Makes this node's copy the one that counts, when the last lease has run out. Returns whether the claim has held.
    pub async fn begin(&mut self, safe_at: Duration) -> Result<bool> {
        while self.place.now() < safe_at {
            self.beat().await?;
            self.place.sleep((self.time / RENEWALS).min(safe_at.saturating_sub(self.place.now()))).await;
        }
        if self.state.claimant.as_ref() == Some(&self.me) {
            self.append(Entry::Begins(self.me.clone())).await?;
        }
        Ok(self.is_owner())
    }

    /// Leaves the job to others. This node has no copy that runs.
    pub async fn release(&mut self) -> Result<()> {
        self.catch_up().await?;
        // A successor that has claimed since must not lose its claim.
        if self.state.claimant.as_ref().map_or(self.is_owner(), |claimant| *claimant == self.me) {
            self.append(Entry::Releases(self.me.clone())).await?;
        }
        Ok(())
    }
}
