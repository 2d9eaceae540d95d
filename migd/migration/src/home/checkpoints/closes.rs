//! Closes of a job that may start again.
//!
//! A guest that is killed closes its files, as one does that is done. The other end of a pipe must not take that for the end
//! of the data. So home keeps such files open until the host has confirmed that the job has outlived the close.

use crate::home::{Home, Place};
use crate::messages::session::{OLDEST, ToHost};
use homefs::HomeView;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A host answers no such question during a move.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Open file descriptions that the job had at a checkpoint and shares with others, by their handles.
#[derive(Debug, Clone, Default)]
pub struct Held(Arc<Mutex<BTreeMap<u64, OwnedFd>>>);

impl Held {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, OwnedFd>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the file of a handle open until its close is confirmed.
    pub fn add(&self, view: &HomeView, handle: u64) {
        let mut held = self.lock();
        // This makes the view report the close.
        if view.shared_with_deputy(handle) {
            held.extend(view.handle_file(handle).map(|file| (handle, file)));
        }
    }

    /// The description of a handle, whether or not the handle has ended.
    pub fn file(&self, view: &HomeView, handle: u64) -> Option<OwnedFd> {
        view.handle_file(handle).or_else(|| self.lock().get(&handle)?.try_clone().ok())
    }
}

/// The closes that are not confirmed yet.
#[derive(Default)]
pub struct Closes {
    pub held: Held,
    handles: BTreeSet<u64>,
    asked: Option<Instant>,
}

impl Closes {
    /// Lets go of all files: the job has ended, or has them itself.
    pub fn clear(&mut self) {
        self.held.lock().clear();
        self.handles.clear();
    }
}

impl Home {
    /// Takes in that the guests have closed the file of a handle.
    pub(in crate::home) fn closed(&mut self, handle: u64) {
        let closes = &mut self.checkpoints.closes;
        closes.handles.insert(handle);
        closes.asked = None;
        self.attend_closes();
    }

    /// Asks the host to confirm closes, unless the job cannot start again anyway.
    pub(in crate::home) fn attend_closes(&mut self) {
        let (restarts, closes) = (self.checkpoints.restart(), &mut self.checkpoints.closes);
        if closes.handles.is_empty() || closes.asked.is_some_and(|asked| asked.elapsed() < ASK_AGAIN) {
            return;
        }
        let handles: Vec<u64> = closes.handles.iter().copied().collect();
        match &self.place {
            Place::Away(away)
                if restarts && away.host.link.version() > OLDEST && away.pids().contains(&self.args.pid) =>
            {
                closes.asked = Some(Instant::now());
                // If the host is lost, its link tells that.
                let _ = away.host.tell(&ToHost::Closes { handles });
            }
            _ => self.confirm_closes(&handles),
        }
    }

    pub(in crate::home) fn confirm_closes(&mut self, handles: &[u64]) {
        for &handle in handles {
            if self.checkpoints.closes.handles.remove(&handle) {
                self.checkpoints.closes.held.lock().remove(&handle);
                self.handle_closed(handle);
            }
        }
    }
}
