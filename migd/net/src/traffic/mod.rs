//! Shows the TCP connections of jobs on this node. Nothing runs here unless somebody asks, and no contents are kept.
//!
//! | file | what |
//! |---|---|
//! | this one | finds the sockets of processes, by their network namespaces |
//! | `meter` | their figures and rates, from sock_diag(7) |
//! | `tap`, `protocols` | the packets of a namespace, and what their bytes tell |
//! | `capture` | the packets of one job |

mod capture;
mod meter;
mod protocols;
mod tap;

pub use capture::Capture;
pub use meter::Meter;

use nix::dir::Dir;
use nix::fcntl::{OFlag, readlinkat};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::Mode;
use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;

/// `TCP_LISTEN`.
const LISTEN: u8 = 10;
/// The states in which a socket can have a descriptor and a peer, and `LISTEN`.
const OPEN: u32 = !(1 << 3 | 1 << 6 | 1 << 7);

/// The local and the remote address of a connection.
type Ends = (SocketAddr, SocketAddr);

/// The processes of one job that run on one node, by the PIDs that hold their sockets here.
#[derive(Debug, Clone, Default)]
pub struct Subject {
    /// The job's name in lists, and its number.
    pub names: [String; 2],
    pub uid: u32,
    pub home: String,
    pub node: String,
    pub pids: Vec<i32>,
}

/// A network namespace.
struct Namespace {
    file: File,
    /// The place of each socket's subject, by the socket's inode number.
    owners: HashMap<u32, usize>,
}

impl Namespace {
    fn open(process: &str) -> io::Result<(u64, Namespace)> {
        let file = File::open(format!("/proc/{process}/ns/net"))?;
        Ok((file.metadata()?.ino(), Namespace { file, owners: HashMap::new() }))
    }

    /// Does `work` in a thread that has this namespace.
    fn within<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        linux::threads::aside("traffic", || {
            setns(&self.file, CloneFlags::CLONE_NEWNET)?;
            work()
        })?
    }
}

/// The inode numbers of a process' sockets.
fn sockets_of(tid: i32) -> io::Result<Vec<u32>> {
    let path = format!("/proc/{tid}/fd");
    let (folder, mut list) = (File::open(&path)?, Dir::open(path.as_str(), OFlag::O_CLOEXEC, Mode::empty())?);
    let links = list.iter().flatten().flat_map(|entry| readlinkat(&folder, entry.file_name()));
    Ok(links
        .filter_map(|link| link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok())
        .collect())
}

/// The namespaces of the subjects' processes, by their inode numbers.
fn namespaces(subjects: &[Subject]) -> BTreeMap<u64, Namespace> {
    let mut all = BTreeMap::new();
    for (at, subject) in subjects.iter().enumerate() {
        for tid in subject.pids.iter().map(|pid| linux::proc::live_tid(*pid)) {
            // The process may have ended.
            let (Ok((id, new)), Ok(sockets)) = (Namespace::open(&tid.to_string()), sockets_of(tid)) else {
                continue;
            };
            all.entry(id).or_insert(new).owners.extend(sockets.into_iter().map(|ino| (ino, at)));
        }
    }
    all
}
