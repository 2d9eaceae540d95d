//! Programs and libraries that the kernel reads and maps straight from this host's disk (FUSE passthrough, Linux 6.9).
//!
//! No read of them makes a request, and all guests share their pages with the host's own processes. Names, rights and attributes
//! stay home's. Home lends such a file (`server/loans.rs`), and the host takes the loan if its own file has the same hash.
//!
//! A mapping cannot be taken back, and the kernel does not tell when it ends. So both nodes keep their files from changing for
//! the whole stay. If somebody wants to write either, the job goes home.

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

/// A loan that the host has taken.
struct Loan {
    path: PathBuf,
    own: ReadLease,
    /// The kernel's number for the host's file.
    backing: i32,
    /// A guest or somebody at home wants to write the file.
    is_wanted: bool,
}

#[derive(Default)]
struct State {
    /// Loans about which the first open of their file decides.
    offers: HashMap<u64, Described>,
    loans: HashMap<u64, Loan>,
    /// The number of ordinary opens of each node. The kernel refuses to mix both kinds (`fuse_file_io_open`, fs/fuse/iomode.c).
    ordinary: HashMap<u64, u64>,
}

#[derive(Default)]
pub struct Passthrough(Mutex<State>);

impl Passthrough {
    pub fn offer(&self, node: u64, file: Described) {
        self.0.lock().offers.insert(node, file);
    }

    /// Notes the reply to an open, and has it name the host's own file if that is lent.
    pub fn open(&self, view: &HostView, node: u64, only_reads: bool, out: &mut OpenOut) {
        let offer = self.0.lock().offers.remove(&node);
        offer.inspect(|offer| self.consider(view, node, offer));
        let state = &mut *self.0.lock();
        match state.loans.get(&node).filter(|_| only_reads && !state.ordinary.contains_key(&node)) {
            Some(loan) => {
                // With DIRECT_IO, reads still go home, where others may share the position.
                out.open_flags = out.open_flags & (fopen::DIRECT_IO | fopen::NOFLUSH) | fopen::PASSTHROUGH;
                out.backing_id = loan.backing;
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

    /// Takes a loan, or declines it.
    fn consider(&self, view: &HostView, node: u64, offer: &Described) {
        let added = same_file(offer)
            .zip(view.device.file())
            .map(|(own, device)| (add_backing_file(device.as_fd(), own.as_fd()), own));
        match added {
            Some((Ok(backing), own)) => {
                _ = self
                    .0
                    .lock()
                    .loans
                    .insert(node, Loan { path: offer.path.clone().into(), own, backing, is_wanted: false })
            }
            // This kernel passes no file through.
            Some((Err(Errno::EPERM | Errno::ENOTTY | Errno::EOPNOTSUPP), _))
                if self.0.lock().loans.is_empty() =>
            {
                view.home.mention(&ToHome::DeclineLoan(None))
            }
            _ => view.home.mention(&ToHome::DeclineLoan(Some(node))),
        }
    }

    /// Notes that somebody wants to write a file. Returns whether its loan was taken. `None`: it is not lent.
    pub fn want(&self, node: u64) -> Option<bool> {
        let mut state = self.0.lock();
        let is_taken = state.loans.get_mut(&node).map(|loan| loan.is_wanted = true).is_some();
        (is_taken || state.offers.remove(&node).is_some()).then_some(is_taken)
    }

    /// Notes that a guest wants to write a file. Returns whether a loan is still in its way.
    pub fn end_or_want(&self, view: &HostView, node: u64) -> bool {
        let is_taken = self.want(node);
        if is_taken == Some(false) {
            view.home.mention(&ToHome::DeclineLoan(Some(node)));
        }
        is_taken == Some(true)
    }

    /// A lent file that somebody on either node waits to write.
    pub fn wanted(&self) -> Option<PathBuf> {
        self.0
            .lock()
            .loans
            .values()
            .find(|loan| loan.is_wanted || loan.own.is_wanted())
            .map(|loan| loan.path.clone())
    }
}

/// The host's own file, if it has the hash of home's.
fn same_file(home: &Described) -> Option<ReadLease> {
    let file = ReadLease::take(open_alike(Path::new(&home.path), home.size)?.into()).ok()?;
    (FileState::of_protected(file.as_fd())?.digest(file.as_fd())? == home.digest?).then_some(file)
}
