//! Closes of a job that may start again.
//!
//! A guest that is killed closes its files, as one does that is done. The other end of a pipe must not take that for the end
//! of the data. So home keeps such files open until the host has confirmed that the job has outlived the close.

use super::{Checkpoints, Standby};
use crate::home::{Home, Place};
use crate::messages::session::{OLDEST, ToHost};
use homefs::HomeView;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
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
        // This makes the view report the close. A descriptor that is there stays, as the standby knows its number.
        if view.shared_with_deputy(handle) && !held.contains_key(&handle) {
            held.extend(view.handle_file(handle).map(|file| (handle, file)));
        }
    }

    pub fn insert(&self, handle: u64, file: OwnedFd) {
        self.lock().insert(handle, file);
    }

    /// The numbers of the descriptors.
    pub fn numbers(&self) -> BTreeMap<u64, RawFd> {
        self.lock().iter().map(|(&handle, file)| (handle, file.as_raw_fd())).collect()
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

impl Checkpoints {
    /// Lets go of all files: the job has ended, or has them itself.
    pub fn let_files_go(&mut self) {
        self.standby.iter().for_each(Standby::withdraw);
        self.closes.held.lock().clear();
        self.closes.handles.clear();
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
        let closes = &mut self.checkpoints.closes;
        let closed: Vec<u64> =
            handles.iter().copied().filter(|handle| closes.handles.remove(handle)).collect();
        if closed.iter().any(|handle| closes.held.lock().contains_key(handle)) {
            self.brief_standby(&closed);
        }
        for handle in closed {
            self.checkpoints.closes.held.lock().remove(&handle);
            self.handle_closed(handle);
        }
    }
}
