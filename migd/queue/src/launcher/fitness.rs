//! Finds out whether this node can start jobs. A node that cannot closes itself, and opens again when it is well.

use crate::link::Offer;
use crate::shared_folders::{Backing, lacks_mount};
use linux::proc::mountinfo::{self, Mount};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::statvfs::{FsFlags, statvfs};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, oneshot};

/// How often the node is examined, and how long its file systems may take to answer.
pub const EXAMINE_EVERY: Duration = Duration::from_secs(2);
const ANSWER_LIMIT: Duration = Duration::from_secs(5);
/// How long the node stays closed after it has failed to make a process or a control group.
const CLOSED_FOR: Duration = Duration::from_secs(10);
/// The least free bytes in the folder for temporary files.
const LEAST_ROOM: u64 = 1 << 20;

/// The result of one examination.
#[derive(Default)]
struct Findings {
    trouble: Option<String>,
    folders: BTreeMap<PathBuf, Backing>,
    /// The path of each shared folder without links, and the number of the mount in which it lies.
    mounts: Vec<(PathBuf, Option<u64>)>,
}

fn mount_of(mounts: &[Mount], path: &std::path::Path) -> Option<u64> {
    mountinfo::visible_at(mounts, path).map(|mount| mount.id)
}

fn trouble_of_scratch() -> Option<String> {
    let folder = std::env::temp_dir();
    let what = match statvfs(&folder) {
        Err(errno) => errno.desc(),
        Ok(disk) if disk.flags().contains(FsFlags::ST_RDONLY) => "is read-only",
        // A file system without a limit on bytes or files has 0 for their number.
        Ok(disk) if disk.blocks() > 0 && disk.blocks_available() * disk.fragment_size() < LEAST_ROOM => {
            "is full"
        }
        Ok(disk) if disk.files() > 0 && disk.files_available() < 16 => "has no inodes left",
        Ok(_) => return None,
    };
    Some(format!("{} {what}", folder.display()))
}

/// This blocks as long as a file server does.
fn examine(shared: &[PathBuf]) -> Findings {
    let mut found = Findings { trouble: trouble_of_scratch(), ..Findings::default() };
    // The final dot has an automounter mount the folder.
    let paths =
        Vec::from_iter(shared.iter().map(|name| name.join(".").metadata().and_then(|_| name.canonicalize())));
    let (mounts, fstab) =
        (mountinfo::own().unwrap_or_default(), std::fs::read_to_string("/etc/fstab").unwrap_or_default());
    for (name, path) in shared.iter().zip(paths) {
        let place = path.as_ref().unwrap_or(name).clone();
        match path.and_then(|path| Backing::of(&path, &mounts)) {
            _ if lacks_mount(&place, &fstab, &mounts) => {
                found.trouble = Some(format!("the shared folder {} is not mounted", name.display()))
            }
            Ok(backing) => _ = found.folders.insert(name.clone(), backing),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                _ = found.folders.insert(name.clone(), Backing::Missing)
            }
            // A server may refuse root.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => found.trouble = Some(format!("the shared folder {}: {error}", name.display())),
        }
        found.mounts.push((place.clone(), mount_of(&mounts, &place)));
    }
    found
}

/// See the module.
pub struct Fitness {
    shared: Vec<PathBuf>,
    found: RefCell<Findings>,
    /// An examination that has not answered in time.
    overdue: Mutex<Option<oneshot::Receiver<Findings>>>,
    /// The table of mounts, which reports each change once.
    table: File,
    failure: RefCell<Option<(String, Instant)>>,
}

impl Fitness {
    pub fn new(shared: Vec<PathBuf>) -> io::Result<Fitness> {
        let (found, overdue, failure) = Default::default();
        Ok(Fitness { shared, found, overdue, failure, table: File::open("/proc/self/mountinfo")? })
    }

    /// Examines the node anew.
    pub async fn examine(&self) {
        let mut overdue = self.overdue.lock().await;
        let mut told = overdue.take().unwrap_or_else(|| {
            let ((tell, told), shared) = (oneshot::channel(), self.shared.clone());
            // Without a thread, the answer is an error.
            let _ =
                std::thread::Builder::new().name("fitness".into()).spawn(move || tell.send(examine(&shared)));
            told
        });
        match tokio::time::timeout(ANSWER_LIMIT, &mut told).await {
            Ok(Ok(found)) => *self.found.borrow_mut() = found,
            Ok(Err(_)) => self.note_failure("it cannot start a thread".into()),
            Err(_) => {
                self.found.borrow_mut().trouble =
                    Some("a shared folder, or that for temporary files, does not answer".into());
                *overdue = Some(told);
            }
        }
    }

    /// Closes the node for a while.
    pub fn note_failure(&self, why: String) {
        self.failure.replace(Some((why, Instant::now())));
    }

    /// Why the node cannot start a job now. It notices a disk that has filled, and a mount that has changed, since the last examination.
    pub fn obstacle(&self) -> Option<String> {
        if poll(&mut [PollFd::new(self.table.as_fd(), PollFlags::POLLPRI)], PollTimeout::ZERO) == Ok(1) {
            let (mounts, found) = (mountinfo::own().unwrap_or_default(), &mut *self.found.borrow_mut());
            if let Some((path, _)) = found.mounts.iter().find(|(path, id)| mount_of(&mounts, path) != *id) {
                found.trouble = Some(format!("the mount of {} has changed", path.display()));
            }
        }
        if let Some(trouble) = trouble_of_scratch() {
            self.found.borrow_mut().trouble = Some(trouble);
        }
        self.trouble()
    }

    fn trouble(&self) -> Option<String> {
        let failure = self.failure.borrow().clone().filter(|(_, at)| at.elapsed() < CLOSED_FOR);
        self.found.borrow().trouble.clone().or(failure.map(|(why, _)| why))
    }

    /// Adds the findings to what the daemon offers.
    pub fn complete(&self, offer: &Offer) -> Offer {
        Offer { trouble: self.trouble(), folders: self.found.borrow().folders.clone(), ..offer.clone() }
    }
}
