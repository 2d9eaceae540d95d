//! Programs and libraries that the kernel reads and maps straight from this host's disk (FUSE passthrough, Linux 6.9).
//!
//! No read of them makes a request, and all guests share their pages with the host's own processes. Names, rights and attributes
//! stay home's. Home delegates such a file (`server/delegations.rs`), and the host accepts if its own file has the same hash.
//!
//! A mapping cannot be taken back, and the kernel does not tell when it ends. So both nodes keep their files from changing for
//! the whole stay. If somebody wants to write either, the job goes home. The kernels hold the writer up only for a while
//! (`fs.lease-break-time`), so a job that cannot leave pauses before that.

use super::copies::open_alike;
use crate::client::HostView;
use crate::digests::FileState;
use crate::proto::fuse::{OpenOut, fopen};
use crate::proto::{Described, ToHome};
use foldhash::HashMap;
use linux::file_lock::ReadLease;
use linux::fuse_device::add_backing_file;
use nix::errno::Errno;
use parking_lot::Mutex;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The kernel's default for `fs.lease-break-time`, s.
const BREAK_TIME: u64 = 45;

/// A delegation that the host has taken.
struct Delegation {
    path: PathBuf,
    own: ReadLease,
    /// The length and the time of the last write of the host's file.
    contents: Option<(i64, i64, i64)>,
    /// The kernel's number for the host's file.
    backing: i32,
    /// A guest or somebody at home wants to write the file.
    is_wanted: bool,
}

#[derive(Default)]
struct State {
    /// Delegations about which the first open of their file decides.
    offers: HashMap<u64, Described>,
    delegations: HashMap<u64, Delegation>,
    /// The number of ordinary opens of each node. The kernel refuses to mix both kinds (`fuse_file_io_open`, fs/fuse/iomode.c).
    ordinary: HashMap<u64, u64>,
    /// The time from which the guests must not run, once a writer has been found.
    deadline: Option<Instant>,
}

#[derive(Default)]
pub struct Passthrough(Mutex<State>);

impl Passthrough {
    pub fn offer(&self, node: u64, file: Described) {
        self.0.lock().offers.insert(node, file);
    }

    /// Notes the reply to an open, and has it name the host's own file if that is delegated.
    pub fn open(&self, view: &HostView, node: u64, only_reads: bool, out: &mut OpenOut) {
        let offer = self.0.lock().offers.remove(&node);
        offer.inspect(|offer| self.consider(view, node, offer));
        let state = &mut *self.0.lock();
        match state.delegations.get(&node).filter(|_| only_reads && !state.ordinary.contains_key(&node)) {
            Some(delegation) => {
                // With DIRECT_IO, reads still go home, where others may share the position.
                out.open_flags = out.open_flags & (fopen::DIRECT_IO | fopen::NOFLUSH) | fopen::PASSTHROUGH;
                out.backing_id = delegation.backing;
            }
            None => *state.ordinary.entry(node).or_default() += 1,
        }
    }

    pub fn release(&self, node: u64) {
        let ordinary = &mut self.0.lock().ordinary;
        if let Some(opens @ 2..) = ordinary.remove(&node) {
            ordinary.insert(node, opens - 1);
        }
    }

    /// Takes a delegation, or declines it.
    fn consider(&self, view: &HostView, node: u64, offer: &Described) {
        let added = same_file(offer)
            .zip(view.device.file())
            .map(|(own, device)| (add_backing_file(device.as_fd(), own.as_fd()), own));
        match added {
            Some((Ok(backing), own)) => {
                let (path, contents) = (offer.path.clone().into(), contents_of(&own));
                self.0
                    .lock()
                    .delegations
                    .insert(node, Delegation { path, own, contents, backing, is_wanted: false });
            }
            // This kernel passes no file through.
            Some((Err(Errno::EPERM | Errno::ENOTTY | Errno::EOPNOTSUPP), _))
                if self.0.lock().delegations.is_empty() =>
            {
                view.home.mention(&ToHome::DeclineDelegation(None))
            }
            _ => view.home.mention(&ToHome::DeclineDelegation(Some(node))),
        }
    }

    /// Notes that somebody wants to write a file. Returns whether its delegation was taken. `None`: it is not delegated.
    pub fn want(&self, node: u64) -> Option<bool> {
        let mut state = self.0.lock();
        let is_taken =
            state.delegations.get_mut(&node).map(|delegation| delegation.is_wanted = true).is_some();
        (is_taken || state.offers.remove(&node).is_some()).then_some(is_taken)
    }

    /// Notes that a guest wants to write a file. Returns whether a delegation is still in its way.
    pub fn end_or_want(&self, view: &HostView, node: u64) -> bool {
        let is_taken = self.want(node);
        if is_taken == Some(false) {
            view.home.mention(&ToHome::DeclineDelegation(Some(node)));
        }
        is_taken == Some(true)
    }

    /// A delegated file that somebody on either node waits to write.
    pub fn wanted(&self) -> Option<PathBuf> {
        let state = &mut *self.0.lock();
        let wanted = state
            .delegations
            .values()
            .find(|delegation| delegation.is_wanted || delegation.own.is_wanted())?;
        state.deadline.get_or_insert_with(|| Instant::now() + break_time() / 2);
        Some(wanted.path.clone())
    }

    /// Whether a writer that [`Passthrough::wanted`] has found will soon go on.
    pub fn is_overdue(&self) -> bool {
        self.0.lock().deadline.is_some_and(|deadline| deadline <= Instant::now())
    }

    /// A file of this host that has been written in spite of its fcntl(2) lease.
    pub fn overwritten(&self) -> Option<PathBuf> {
        let state = self.0.lock();
        state.deadline?;
        let delegation = state
            .delegations
            .values()
            .find(|delegation| contents_of(&delegation.own) != delegation.contents)?;
        Some(delegation.path.clone())
    }
}

fn contents_of(file: &ReadLease) -> Option<(i64, i64, i64)> {
    nix::sys::stat::fstat(file).ok().map(|found| (found.st_size, found.st_mtime, found.st_mtime_nsec))
}

/// The time for which the kernel holds up the writer of a file with an fcntl(2) lease. Without a limit, the guests pause as with the default.
fn break_time() -> Duration {
    let set = std::fs::read_to_string("/proc/sys/fs/lease-break-time").ok();
    let seconds = set.and_then(|text| text.trim().parse().ok()).filter(|&seconds| seconds > 0);
    Duration::from_secs(seconds.unwrap_or(BREAK_TIME))
}

/// The host's own file, if it has the hash of home's.
fn same_file(home: &Described) -> Option<ReadLease> {
    let file = ReadLease::take(open_alike(Path::new(&home.path), home.size)?.into()).ok()?;
    (FileState::of_protected(file.as_fd())?.digest(file.as_fd())? == home.digest?).then_some(file)
}
