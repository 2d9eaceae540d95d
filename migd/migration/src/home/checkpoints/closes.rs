//! Closes of a job that may start again.
//!
//! A guest that is killed closes its files, as one does that is done. The other end of a pipe must not take that for the end
//! of the data. So home keeps such files open until the host has confirmed that the job has outlived the close.

use super::{Checkpoints, Standby};
use crate::home::{Event, Home, Place};
use crate::messages::session::ToHost;
use homefs::HomeView;
use linux::file_identity;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A host answers no such question during a move.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// Open file descriptions that the job had at a checkpoint and shares with others, by their handles.
#[derive(Debug, Clone, Default)]
pub struct Held(Arc<Mutex<BTreeMap<u64, OwnedFd>>>);

impl Held {
    /// Keeps the file of a handle open until its close is confirmed.
    pub fn add(&self, view: &HomeView, handle: u64) {
        let mut held = self.0.lock();
        // This makes the view report the close. A descriptor that is there stays, as the standby knows its number.
        if view.shared_with_deputy(handle) && !held.contains_key(&handle) {
            held.extend(view.handle_file(handle).map(|file| (handle, file)));
        }
    }

    pub fn insert(&self, handle: u64, file: OwnedFd) {
        self.0.lock().insert(handle, file);
    }

    /// The numbers of the descriptors.
    pub fn numbers(&self) -> BTreeMap<u64, RawFd> {
        self.0.lock().iter().map(|(&handle, file)| (handle, file.as_raw_fd())).collect()
    }

    /// The description of a handle, whether or not the handle has ended.
    pub fn file(&self, view: &HomeView, handle: u64) -> Option<OwnedFd> {
        view.handle_file(handle).or_else(|| self.0.lock().get(&handle)?.try_clone().ok())
    }
}

/// The closes that are not confirmed yet, or wait for a stopped deputy.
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
        self.closes.held.0.lock().clear();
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

    /// Takes in all closes that wait in line, as a guest may need their locks now.
    pub(in crate::home) fn catch_up_with_closes(&mut self) {
        let is_close = |event: &Event| matches!(event, Event::Closed(_));
        while let Some(Event::Closed(handle)) = match self.put_off.iter().position(is_close) {
            Some(at) => self.put_off.remove(at),
            None => self.inbox.pick(is_close),
        } {
            self.closed(handle);
        }
    }

    /// Whether a deputy still has this file open for a descriptor that its guest has closed.
    pub(in crate::home) fn owes_close_of(&self, file: BorrowedFd<'_>) -> bool {
        let Place::Away(away) = &self.place else { return false };
        let identity = |pid: i32, fd: i32| file_identity::of(format!("/proc/{pid}/fd/{fd}").as_ref()).ok();
        away.members.iter().any(|member| {
            let mut owed =
                member.carried.fds.iter().filter(|(_, of)| self.checkpoints.closes.handles.contains(of));
            let ours = || identity(std::process::id() as i32, file.as_raw_fd());
            owed.any(|(&fd, _)| identity(member.deputy.pid(), fd).is_some_and(|it| Some(it) == ours()))
        })
    }

    /// Asks the host to confirm closes, unless the job cannot start again anyway.
    pub(in crate::home) fn attend_closes(&mut self) {
        let (restarts, closes) = (self.checkpoints.restart(), &mut self.checkpoints.closes);
        if closes.handles.is_empty() || closes.asked.is_some_and(|asked| asked.elapsed() < ASK_AGAIN) {
            return;
        }
        let handles: Vec<u64> = closes.handles.iter().copied().collect();
        match &self.place {
            Place::Away(away) if restarts && away.pids().contains(&self.args.pid) => {
                closes.asked = Some(Instant::now());
                // If the host is lost, its link tells that.
                let _ = away.host.tell(&ToHost::Closes { handles });
            }
            _ => self.confirm_closes(&handles),
        }
    }

    pub(in crate::home) fn confirm_closes(&mut self, handles: &[u64]) {
        let closes = &mut self.checkpoints.closes;
        let members = if let Place::Away(away) = &self.place { &away.members[..] } else { &[] };
        // A stopped deputy makes no calls, so its closes wait until it goes on.
        let stopped = || members.iter().filter(|member| member.deputy.is_stopped());
        let waits = |handle: &u64| stopped().any(|member| member.carried.fds.values().any(|of| of == handle));
        let closed: Vec<u64> = handles
            .iter()
            .copied()
            .filter(|handle| !waits(handle) && closes.handles.remove(handle))
            .collect();
        if closed.iter().any(|handle| closes.held.0.lock().contains_key(handle)) {
            self.brief_standby(&closed);
        }
        for handle in closed {
            self.checkpoints.closes.held.0.lock().remove(&handle);
            self.handle_closed(handle);
        }
    }
}
