//! The namespaces of other processes (namespaces(7)): which they are, how their PIDs and ids are translated, and ways into them.

mod pids;
mod users;

pub use pids::{PidNamespace, inner_group, inner_id, inner_parent, inner_session};
pub use users::{UserMaps, owner, users_down_to};

use crate::proc;
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;
use std::fs::File;
use std::io;
use std::sync::OnceLock;

/// The kinds of namespaces, by their names in `/proc/PID/ns`. A time namespace only shifts clocks, and is left out.
pub const KINDS: [&str; 7] = ["mnt", "pid", "net", "ipc", "user", "uts", "cgroup"];

/// The kinds that [`Namespaces::join`] enters.
const JOINED: [&str; 3] = ["net", "ipc", "uts"];

/// The namespaces of a process. Those of one that is ending are unknown, and differ from none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Namespaces([Option<Vec<u8>>; KINDS.len()]);

/// The network namespace in which this program has begun, once a thread has left it.
static FIRST_NETWORK: OnceLock<File> = OnceLock::new();

/// The cgroup namespace of the process whose namespaces were joined, if it has its own.
static JOINED_GROUPS: OnceLock<File> = OnceLock::new();

impl Namespaces {
    /// The namespaces of a process or a thread.
    pub fn of(pid: i32) -> Namespaces {
        let folder = proc::Dir::open(pid, "ns").ok();
        Namespaces(KINDS.map(|kind| folder.as_ref()?.link(kind).ok()))
    }

    /// The namespaces in which this program has begun.
    pub fn ours() -> &'static Namespaces {
        static OURS: OnceLock<Namespaces> = OnceLock::new();
        OURS.get_or_init(|| Namespaces::of(std::process::id() as i32))
    }

    /// The kinds in which the two differ.
    pub fn differences<'a>(&'a self, other: &'a Namespaces) -> impl Iterator<Item = &'static str> + 'a {
        let each = KINDS.into_iter().zip(self.0.iter().zip(&other.0));
        each.filter(|(_, both)| matches!(both, (Some(one), Some(other)) if one != other))
            .map(|(kind, _)| kind)
    }

    /// Whether the namespace of this kind is another one than this program's.
    pub fn has_own(&self, kind: &str) -> bool {
        self.differences(Namespaces::ours()).any(|own| own == kind)
    }

    /// Whether all of them are this program's.
    pub fn are_ours(&self) -> bool {
        self.differences(Namespaces::ours()).next().is_none()
    }

    /// Moves the calling thread into the network, IPC and UTS namespaces of process `pid`, whose namespaces these are. Its
    /// sockets, queues and host name are those of the process from then on, and so are those of the threads that it starts.
    pub fn join(&self, pid: i32) -> io::Result<()> {
        if self.has_own("cgroup") {
            _ = JOINED_GROUPS.set(File::open(format!("/proc/{pid}/ns/cgroup"))?);
        }
        if FIRST_NETWORK.get().is_none() {
            if !JOINED.iter().any(|kind| self.has_own(kind)) {
                return Ok(());
            }
            _ = FIRST_NETWORK.set(File::open("/proc/self/ns/net")?);
        }
        let join = |kind| Ok(setns(File::open(format!("/proc/{pid}/ns/{kind}"))?, CloneFlags::empty())?);
        JOINED.into_iter().try_for_each(join)
    }
}

/// Has the calling thread read the paths of control groups as the process does whose namespaces were joined. Other threads need
/// the whole paths.
pub fn see_joined_groups() -> io::Result<()> {
    JOINED_GROUPS.get().map_or(Ok(()), |groups| Ok(setns(groups, CloneFlags::CLONE_NEWCGROUP)?))
}

/// Does `work` in the network in which this program has begun, whichever one the caller has joined.
pub fn in_first_network<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let Some(network) = FIRST_NETWORK.get() else { return work() };
    crate::threads::aside("network", || {
        setns(network, CloneFlags::CLONE_NEWNET)?;
        work()
    })?
}

/// Does `work` in a thread that has the root of process `pid`. No path leads out of it, but for the links of `/proc`.
pub fn in_root_of<T: Send>(pid: i32, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let root = open(format!("/proc/{pid}/root").as_str(), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    crate::threads::aside("root", || {
        unshare(CloneFlags::CLONE_FS)?;
        nix::unistd::fchdir(&root)?;
        nix::unistd::chroot(".")?;
        Ok(work())
    })?
}
