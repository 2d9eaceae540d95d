//! Programs and libraries that the kernel reads and maps straight from this host's disk (FUSE passthrough, Linux 6.9).
//!
//! No read of them makes a request, and all guests share their pages with the host's own processes. Names, rights and attributes
//! stay home's. Home lends such a file (`home/loans.rs`), and the host takes the loan if its own file has the same hash.
//!
//! A mapping cannot be taken back, and the kernel does not tell when it ends. So both nodes keep their files from changing for
//! the whole stay. If somebody wants to write either, the job goes home.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::HashMap;
use linux::file_lock::ReadLease;
use linux::fuse_device::add_backing_file;
use nix::errno::Errno;

use super::HostView;
use super::local_copies::open_alike;
use crate::abi::{Answer, ENTRY, InHeader, OPENED, OUT_HEADER, OutHeader, Reader, fattr, fopen, op};
use crate::digests::Version;

/// Longest wait of an open for the host's disk. The file is read through the shepherd then.
const LOOKED_AT_WITHIN: Duration = Duration::from_millis(20);

/// A file that home has lent.
struct Loan {
    path: PathBuf,
    /// The host's file, and the kernel's number for it. `None`: it is still being looked at.
    backing: Option<(ReadLease, i32)>,
    /// A guest or somebody at home wants to write the file.
    is_wanted: bool,
}

#[derive(Default)]
struct State {
    loans: BTreeMap<u64, Loan>,
    /// Whether the kernel passes files through, once that is known.
    is_able: Option<bool>,
    /// Requests that open a file, by their numbers: the node, and whether the file is only read.
    opening: HashMap<u64, (u64, bool)>,
    /// The number of ordinary opens of each node. The kernel refuses to mix both kinds (`fuse_file_io_open`, fs/fuse/iomode.c).
    ordinary: HashMap<u64, u64>,
}

/// The loans of one house.
#[derive(Default)]
pub struct Passthrough {
    state: Mutex<State>,
    looked_at: Condvar,
}

/// Whether an OPEN or a SETATTR needs the right to write the file.
fn writes(header: &InHeader, body: &[u8]) -> bool {
    let flags = Reader(body).u32().unwrap_or(0);
    match header.opcode {
        op::OPEN => flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY,
        op::SETATTR => flags & fattr::SIZE != 0,
        _ => false,
    }
}

impl Passthrough {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes any request of the kernel's.
    pub fn asked(&self, header: &InHeader, body: &[u8]) {
        match header.opcode {
            op::OPEN | op::CREATE | op::TMPFILE => {
                let only_reads = header.opcode == op::OPEN && !writes(header, body);
                self.state().opening.insert(header.unique, (header.nodeid, only_reads));
            }
            op::RELEASE => {
                let ordinary = &mut self.state().ordinary;
                if let Some(opens @ 2..) = ordinary.remove(&header.nodeid) {
                    ordinary.insert(header.nodeid, opens - 1);
                }
            }
            _ => {}
        }
    }

    /// Notes any frame for the kernel. Returns the one to write instead, if it opens a file that the host has.
    pub fn answered(&self, frame: &[u8]) -> Option<Vec<u8>> {
        let (header, body) = OutHeader::parse(frame)?;
        [0, OPENED, ENTRY + OPENED].contains(&body.len()).then_some(())?;
        let mut state = self.state();
        let (asked, only_reads) = state.opening.remove(&header.unique).filter(|_| header.error == 0)?;
        let node = if body.len() == OPENED { asked } else { Reader(body).u64().ok()? };
        let is_unknown =
            |state: &mut State| state.loans.get(&node).is_some_and(|loan| loan.backing.is_none());
        let waited = self.looked_at.wait_timeout_while(state, LOOKED_AT_WITHIN, is_unknown);
        let (mut state, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let backing = state.loans.get(&node).and_then(|loan| loan.backing.as_ref());
        let Some((_, number)) = backing.filter(|_| only_reads && !state.ordinary.contains_key(&node)) else {
            *state.ordinary.entry(node).or_default() += 1;
            return None;
        };
        // `struct fuse_open_out`. With DIRECT_IO, reads still go home, where others may share the position.
        let flags = Reader(&body[8..]).u32().ok()? & (fopen::DIRECT_IO | fopen::NOFLUSH) | fopen::PASSTHROUGH;
        Some([&frame[..OUT_HEADER + 8], &flags.to_le_bytes(), &number.to_le_bytes()].concat())
    }

    /// How often the kernel has a file open without passing it through.
    pub fn opens(&self, node: u64) -> u64 {
        self.state().ordinary.get(&node).copied().unwrap_or(0)
    }

    /// Notes that somebody wants to write a file. `false`: it is not lent.
    pub fn want(&self, node: u64) -> bool {
        self.state().loans.get_mut(&node).map(|loan| loan.is_wanted = true).is_some()
    }

    /// Whether a request would wait at home for the end of a loan. Home refuses those of other users than root at once.
    pub fn hinders(&self, header: &InHeader, body: &[u8]) -> bool {
        header.uid == 0 && writes(header, body) && self.want(header.nodeid)
    }
}

impl HostView {
    /// Takes or declines a loan: `body` is that of a [`crate::abi::NOTIFY_LENT`].
    pub(super) fn consider_loan(&self, body: &[u8]) -> Answer<()> {
        let mut r = Reader(body);
        let (node, size, digest) = (r.u64()?, r.u64()?, r.bytes(32)?.to_vec());
        let path = PathBuf::from(OsStr::from_bytes(r.0));
        let Some(view) = self.weak.upgrade() else { return Ok(()) };
        let mut state = self.passthrough.state();
        if state.loans.contains_key(&node) || !path.is_absolute() {
            return Err(Errno::EINVAL);
        }
        state.loans.insert(node, Loan { path: path.clone(), backing: None, is_wanted: false });
        drop(state);
        self.twins.disk.soon(Box::new(move || view.decide_loan(node, same_file(&path, size, &digest))));
        Ok(())
    }

    fn decide_loan(&self, node: u64, file: Option<ReadLease>) {
        let mut state = self.passthrough.state();
        self.passthrough.looked_at.notify_all();
        if let Some((file, device)) = file.zip(self.device()).filter(|_| state.is_able != Some(false)) {
            match add_backing_file(device.as_fd(), file.as_fd()) {
                Ok(number) => {
                    state.is_able = Some(true);
                    state.loans.entry(node).and_modify(|loan| loan.backing = Some((file, number)));
                    return;
                }
                Err(Errno::EPERM | Errno::ENOTTY | Errno::EOPNOTSUPP) => {
                    _ = state.is_able.get_or_insert(false)
                }
                Err(errno) => {
                    tracing::debug!(%errno, "a file that this host has is read through the shepherd")
                }
            }
        }
        state.loans.remove(&node);
        let declined = InHeader::word(op::DECLINED, if state.is_able == Some(false) { 0 } else { node }, 0);
        drop(state);
        // If home is lost, so are its loans.
        let _ = self.wire.send_soon(&declined.to_bytes());
    }

    /// The reason why this house has to end soon, if somebody on either node waits to write a file that it uses.
    pub fn is_in_the_way(&self) -> Option<String> {
        let is_wanted =
            |loan: &&Loan| loan.backing.as_ref().is_some_and(|(own, _)| loan.is_wanted || own.is_wanted());
        let state = self.passthrough.state();
        state.loans.values().find(is_wanted).map(|loan| format!("a change of {}", loan.path.display()))
    }

    /// Has a guest that wants to write a lent file do that at home.
    pub(super) fn write_at_home(&self, header: &InHeader) -> io::Result<()> {
        self.is_in_the_way().inspect(|reason| self.retreat_now_and_then(reason));
        self.repeat_call(header)
    }
}

/// The host's own file, if it has this hash.
fn same_file(path: &Path, size: u64, digest: &[u8]) -> Option<ReadLease> {
    let file = ReadLease::take(open_alike(path, size)?.into()).ok()?;
    (Version::of_protected(file.as_fd())?.digest(file.as_fd())? == *digest).then_some(file)
}
