//! Closes of a job that may start again.
//!
//! A guest that is killed closes its files, as one does that is done. The other end of a pipe must not take that for the end
//! of the data. So home keeps such files open until the host has confirmed that the job has outlived the close.

use super::Checkpoints;
use crate::job::{Job, Place};
use crate::resources::interface::HostSide;
use crate::stay::guests::Guests;
use crate::syscalls::Handler;
use homefs::HomeView;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use wire::parcel::{Message, Parcel};
use wire::session::ToHome;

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

    pub fn clear(&self) {
        self.0.lock().clear();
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

/// The files of closes that are not confirmed yet, and when the host was last asked.
#[derive(Default)]
pub struct Closes {
    pub held: Held,
    pub asked: Option<Instant>,
}

impl Checkpoints {
    /// Asks the host to confirm closes, unless the job cannot start again anyway. Returns the handles that the deputies are to close.
    pub fn attend_closes(&mut self, job: &mut Job) -> Vec<u64> {
        let (restarts, closes) = (job.restarts(), &mut self.closes);
        if job.closing.is_empty() || closes.asked.is_some_and(|asked| asked.elapsed() < ASK_AGAIN) {
            return Vec::new();
        }
        let handles: Vec<u64> = job.closing.iter().copied().collect();
        match &job.place {
            Place::Away(away) if restarts && away.pids().contains(&job.top.pid) => {
                closes.asked = Some(Instant::now());
                away.host.notify(Outlived(handles));
                Vec::new()
            }
            _ => self.confirm_closes(job, &handles),
        }
    }

    /// Takes in that the job has outlived these closes. Returns the handles that the deputies are to close.
    pub fn confirm_closes(&mut self, job: &mut Job, handles: &[u64]) -> Vec<u64> {
        let closes = &mut self.closes;
        let members = if let Place::Away(away) = &job.place { &away.members[..] } else { &[] };
        // A stopped deputy makes no calls, so its closes wait until it goes on.
        let stopped = || members.iter().filter(|member| member.deputy.is_stopped());
        let waits = |handle: &u64| stopped().any(|member| member.carried.fds.values().any(|of| of == handle));
        let closed: Vec<u64> =
            handles.iter().copied().filter(|handle| !waits(handle) && job.closing.remove(handle)).collect();
        if closed.iter().any(|handle| closes.held.0.lock().contains_key(handle)) {
            self.update_standby(job, &closed);
        }
        closed.iter().for_each(|handle| _ = self.closes.held.0.lock().remove(handle));
        closed
    }
}

/// From home: has the first guest outlived the closes of these handles? From the host: it has.
#[derive(Serialize, Deserialize)]
pub struct Outlived(pub Vec<u64>);

impl Message for Outlived {
    const NAME: &'static str = "closes";
}

/// The host only confirms closes. It sends a checkpoint like a move that is not committed.
#[derive(Default)]
pub struct OnHost;

impl Handler for OnHost {}

impl HostSide for OnHost {
    /// If the first guest has died, home hears of that in a moment.
    fn obey(&self, guests: &Guests, notice: &Parcel) {
        if let Some(outlived @ Outlived(_)) = notice.open()
            && guests.first().is_some_and(|guest| checkpoint::tracee::goes_on(guest.pid))
        {
            guests.stay.tell(&ToHome::Resource(outlived.into()));
        }
    }
}
