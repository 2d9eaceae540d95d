//! Installed files that a host may read from its own disk without a word to anybody (`client/local/passthrough.rs`).
//!
//! The host's kernel cannot be told later that such a file has changed. So home keeps it from changing, by a lease of its own
//! kernel, until the host is disconnected. Package managers and `install` replace files, and do not notice that.

use super::Shared;
use super::connections::Connection;
use super::handles::{Handle, Kind, Position};
use super::ops::lookups;
use super::work::Call;
use crate::digests::FileState;
use crate::proto::{self, Described, ToHost};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;

use linux::file_lock::ReadLease;
use nix::fcntl::OFlag;

/// Most loans to one host. Each takes two descriptors here, and one there.
const MOST: usize = 512;
/// Folders whose files are hardly ever written in place.
const INSTALLED: [&str; 7] = ["/usr", "/opt", "/bin", "/sbin", "/lib", "/lib64", "/nix/store"];

struct Loan {
    lease: ReadLease,
    /// Stands for the guests' mappings, which keep no file open. They come home by it if the file has lost its name.
    handle: u64,
}

/// The files that are lent to one host, by their nodes. `None`: it gets no more.
pub struct Loans(Mutex<Option<BTreeMap<u64, Loan>>>);

impl Loans {
    /// A host has no loans at first.
    pub fn new() -> Loans {
        Loans(Mutex::new(Some(BTreeMap::new())))
    }

    /// Ends all loans, for good.
    pub fn end(&self) {
        *self.0.lock() = None;
    }
}

/// Whether a path is among installed software.
pub fn is_installed(path: &Path) -> bool {
    INSTALLED.iter().any(|folder| path.starts_with(folder)) && path.iter().all(|part| part != "src")
}

/// Lends a file that is being opened for reading, if it is fit for that. The thread has to act as root.
pub fn offer(call: &Call<'_>, node: u64, file: BorrowedFd<'_>, path: &Path) -> Option<()> {
    let Call { shared, connection, .. } = call;
    is_installed(path).then_some(())?;
    let mut guard = connection.loans.0.lock();
    let most = MOST.min(shared.nodes.keeper.allowed() / 64);
    let all = guard.as_mut().filter(|all| all.len() < most && !all.contains_key(&node))?;
    let lease = ReadLease::take(shared.reopen(file, OFlag::O_RDONLY).ok()?).ok()?;
    let digest = FileState::of_protected(lease.as_fd())?.digest(lease.as_fd())?;
    let found = shared.devices.find(file).ok()?;
    // With this look-up, the file keeps its node if the host's kernel forgets it.
    let node = lookups::enter_file(call, file).ok()?.node;
    let mapped = shared.reopen(file, OFlag::O_RDONLY).ok()?;
    let make = |id| Handle::new(id, mapped, Kind::Regular(Position::Given), Some(found.device));
    all.insert(node, Loan { lease, handle: shared.handles.add(Some(connection.id), make).ok()?.id });
    drop(guard);
    let file = Described {
        path: path.into(),
        size: found.st.stx_size,
        digest: Some(digest.into()),
        is_public: false,
    };
    connection.send_frame(proto::encode(&ToHost::Lent { node, file }, &[]), false);
    Some(())
}

/// Ends a loan that the host has declined; `None`: all of them.
pub fn declined(shared: &Shared, connection: &Connection, node: Option<u64>) {
    let ended: BTreeMap<u64, Loan> = match node {
        None => connection.loans.0.lock().take().unwrap_or_default(),
        Some(node) => {
            connection.loans.0.lock().iter_mut().filter_map(|all| all.remove_entry(&node)).collect()
        }
    };
    for (node, loan) in ended {
        shared.close(connection, loan.handle);
        shared.forget(connection.id, node, 1);
    }
}

/// The handles of all lent files.
pub fn handles(shared: &Shared) -> Vec<u64> {
    let mut handles = Vec::new();
    for connection in shared.connections.all() {
        handles.extend(connection.loans.0.lock().iter().flatten().map(|(_, loan)| loan.handle));
    }
    handles
}

/// Tells hosts of the lent files that somebody wants to write.
pub fn attend(shared: &Shared) {
    for connection in shared.connections.all() {
        let wanted = connection
            .loans
            .0
            .lock()
            .iter()
            .flatten()
            .find_map(|(node, it)| it.lease.is_wanted().then_some(*node));
        if let Some(node) = wanted {
            connection.send(&ToHost::LoanWanted(node));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_and_data_are_not_lent() {
        let paths = ["/usr/bin/cc", "/opt/a/b.so", "/usr/local/src/a.o", "/usr2/a", "/srv/usr/a"];
        assert_eq!(paths.map(|path| is_installed(Path::new(path))), [true, true, false, false, false]);
    }
}
