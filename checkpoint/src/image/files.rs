//! The record of open files: descriptors, open file descriptions, locks, and contents of pipes.

use super::sockets::SocketImage;
use super::terminals::TerminalImage;
pub use linux::proc::fdinfo::{EpollTarget, WatchImage};
use serde::{Deserialize, Serialize};

/// Open files: the table of descriptors over the open file descriptions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilesImage {
    /// Descriptors in rising order.
    pub fds: Vec<FdImage>,
    /// Open file descriptions, each once.
    pub files: Vec<OpenFile>,
    /// Contents of the internal pipes; empty where the caller keeps the pipes themselves.
    pub pipes: Vec<PipeImage>,
    /// Sockets of all processes of the image. Only the first process' image has them.
    pub sockets: Vec<SocketImage>,
    /// Pseudo-terminals whose masters belong to processes of the image. Only the first process' image has them.
    pub terminals: Vec<TerminalImage>,
    /// Open file descriptions that are in flight in a message of a socket. Only the first process' image has them.
    /// `shared` tells whether a process has them open too.
    pub in_flight: Vec<OpenFile>,
}

/// A pipe or FIFO whose ends are all in processes of the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PipeImage {
    /// Device and inode number, by which [`OpenFile`]s are recognised as its ends.
    pub id: (u64, u64),
    /// Size of its buffer, bytes.
    pub capacity: u32,
    /// Unread data.
    #[serde(with = "serde_bytes")]
    pub data: Vec<u8>,
    /// Lengths of the pieces in which the data was written, and whether each is a packet (`O_DIRECT`). Empty if there
    /// is no packet.
    pub pieces: Vec<(u32, bool)>,
    /// Readers get a hang-up, because the last writer has gone. A FIFO's readers get none before its first writer has
    /// come.
    pub hangup: bool,
}

/// One descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FdImage {
    /// Number.
    pub fd: i32,
    /// Close on exec.
    pub cloexec: bool,
    /// Index into [`FilesImage::files`].
    pub file: u32,
}

impl FilesImage {
    /// For each open file description, its lowest descriptor. The table, which may be large, is read only once.
    pub fn first_fds(&self) -> Vec<Option<i32>> {
        let mut first = vec![None; self.files.len()];
        for fd in self.fds.iter().rev() {
            // An image may contain any number.
            if let Some(of_file) = first.get_mut(fd.file as usize) {
                *of_file = Some(fd.fd);
            }
        }
        first
    }

    /// Each open file description that has a descriptor, with the lowest one.
    pub fn numbered(&self) -> impl Iterator<Item = (i32, &OpenFile)> {
        self.first_fds().into_iter().zip(&self.files).filter_map(|(fd, file)| Some((fd?, file)))
    }

    /// For each open file description, its descriptors in the order of the table.
    pub fn by_file(&self) -> Vec<Vec<FdImage>> {
        let mut all = vec![Vec::new(); self.files.len()];
        for fd in &self.fds {
            // An image may contain any number.
            if let Some(of_file) = all.get_mut(fd.file as usize) {
                of_file.push(*fd);
            }
        }
        all
    }
}

/// One open file description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFile {
    /// `O_*` as `fdinfo` tells them, without `O_CLOEXEC`.
    pub flags: u32,
    /// Position, bytes.
    pub pos: u64,
    /// Target of `/proc/PID/fd/N`.
    pub link: Vec<u8>,
    /// `st_dev`, `st_ino`, `st_mode`, `st_rdev` of the file.
    pub stat: (u64, u64, u32, u64),
    /// `F_GETOWN_EX` type and id, `F_GETSIG`; all 0: none.
    pub owner: (i32, i32, i32),
    /// `F_GET_RW_HINT`; 0: none.
    pub write_hint: u64,
    /// Locks and leases taken through this description. POSIX locks are those of the process in whose image it is.
    pub locks: Vec<LockImage>,
    /// The kind of file, with its state.
    pub kind: FileKind,
    /// Number that the same open file description has in all processes of the image. 0: no other process has it.
    pub shared: u32,
}

/// A lock or lease on a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockImage {
    /// The kind of lock, and so its owner.
    pub kind: LockKind,
    /// A write lock rather than a read lock.
    pub exclusive: bool,
    /// First byte.
    pub start: u64,
    /// Last byte; the largest number: the end of the file, wherever that will be.
    pub end: u64,
    /// The process that has taken the lock; -1: unknown.
    pub pid: i32,
}

/// The kind of a lock, and so its owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockKind {
    /// A POSIX lock, which the process owns (`F_SETLK`).
    Posix,
    /// A lock on a range, which the open file description owns (`F_OFD_SETLK`).
    Description,
    /// A lock on the whole file, which the open file description owns (flock(2)).
    Flock,
    /// A lease (`F_SETLEASE`).
    Lease,
    /// Any other lock: always a blocker.
    Unknown {
        /// The lock's line, as the kernel shows it.
        line: String,
    },
}

impl LockImage {
    pub(crate) fn unknown(line: &str) -> LockImage {
        LockImage {
            kind: LockKind::Unknown { line: line.into() },
            exclusive: true,
            start: 0,
            end: 0,
            pid: -1,
        }
    }

    /// Describes the lock in words, for a refusal.
    pub fn name(&self) -> String {
        let how = if self.exclusive { "write" } else { "read" };
        let range = match (self.start, self.end) {
            (0, u64::MAX) => String::new(),
            (start, u64::MAX) => format!(", from byte {start} on"),
            (start, end) => format!(", bytes {start} to {end}"),
        };
        match &self.kind {
            LockKind::Posix => format!("a POSIX lock ({how}{range})"),
            LockKind::Description => format!("an OFD lock ({how}{range})"),
            LockKind::Flock => format!("a FLOCK lock ({how})"),
            LockKind::Lease => format!("a lease ({how})"),
            LockKind::Unknown { line } => format!("a lock that is not carried ({})", line.trim()),
        }
    }
}

/// The kind of file behind an open file description, with its state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    Regular {
        /// The name is gone, or stands for another file.
        deleted: bool,
    },
    /// A memfd. Its contents are those of the image's object with this `st_dev` and `st_ino`, as for a deleted file.
    Memfd,
    /// A directory.
    Directory,
    /// A character device that is the same on every node: `null`, `zero`, `full`, `random`,
    /// `urandom`.
    LocalDevice,
    /// A terminal.
    Tty,
    /// A pipe without a name, or a FIFO: read end, write end, or both (by `flags`).
    Pipe {
        /// No process outside the image holds the other end.
        internal: bool,
    },
    /// `eventfd`.
    EventFd {
        /// Its counter.
        count: u64,
        /// `EFD_SEMAPHORE`.
        semaphore: bool,
    },
    /// `epoll`.
    Epoll {
        /// The watched files.
        targets: Vec<EpollTarget>,
    },
    /// `timerfd`.
    TimerFd {
        /// The clock that it counts on.
        clock: i32,
        /// Expirations not yet read.
        ticks: u64,
        /// `TFD_TIMER_*` flags of `settime`.
        settime_flags: u32,
        /// Remainder, ns; 0: disarmed.
        value_ns: u64,
        /// Interval, ns.
        interval_ns: u64,
        /// Expiration time on the timer's clock, ns. `None` if only the remainder counts.
        due_ns: Option<u64>,
    },
    /// `signalfd`.
    SignalFd {
        /// Accepted signals (bit n−1 is signal n).
        mask: u64,
    },
    /// A place in the file tree, opened with `O_PATH`.
    Path {
        /// The name is gone, or stands for another file.
        deleted: bool,
    },
    /// A process or thread (pidfd_open(2); `PIDFD_THREAD` and `PIDFD_NONBLOCK` are in the flags).
    Pidfd {
        /// PID or TID; 0: the process or thread has ended and was waited for.
        pid: i32,
    },
    /// A file or directory of the process file system.
    Proc {
        /// The process that the file belongs to; 0: the system.
        pid: i32,
    },
    /// A namespace in which the saving program was too. The link tells which one.
    Namespace,
    /// `inotify` without unread events.
    Inotify {
        /// The watched files.
        watches: Vec<WatchImage>,
    },
    /// The master side of a pseudo-terminal.
    PtyMaster {
        /// N of `/dev/pts/N`.
        index: u32,
    },
    /// The slave side of a pseudo-terminal whose master is in the image.
    PtySlave {
        /// N of `/dev/pts/N`.
        index: u32,
    },
    /// A socket.
    Socket {
        /// Description of the socket, for the message of a command that does not carry it.
        what: String,
    },
    /// A file that the caller holds under this handle. In migd, home's files stay open at home while the guest is
    /// away.
    Foreign {
        /// The caller's own number for it.
        handle: u64,
    },
    /// Any other file: always a blocker.
    Unsupported {
        /// Description of the file, for the refusal.
        what: String,
    },
    /// A memfd of huge pages (`MFD_HUGETLB`), otherwise like [`FileKind::Memfd`].
    HugeMemfd,
    /// A Unix socket that was made and never used. Only processes between nodes have it; saved images have
    /// [`FileKind::Socket`].
    UnusedSocket {
        /// `SOCK_STREAM`, `SOCK_DGRAM` or `SOCK_SEQPACKET`.
        kind: i32,
    },
    /// A socket of which [`FilesImage::sockets`] tells. Only processes between nodes have it; saved images have
    /// [`FileKind::Socket`].
    MovingSocket,
    /// A socket that asks the kernel for addresses and routes (rtnetlink(7)), with no answer to be read and no
    /// subscription. Its position is its address (`nl_pid`), or 0. Only processes between nodes have it.
    RouteSocket,
    /// An epoll of several processes. Only processes between nodes have it; saved images have [`FileKind::Epoll`].
    SharedEpoll {
        /// The targets that this process adds.
        targets: Vec<EpollTarget>,
    },
    /// An io_uring(7) in which no request is under way.
    Uring(Box<linux::uring::Uring>),
    /// A list of mappings in `/proc` that is being read. Only guests on their way home have it.
    Maps(linux::proc::bookmark::Bookmark),
    /// A file of a shared folder, which a host opens by its name if it has the folder. Otherwise it is [`FileKind::Foreign`]. Only
    /// processes on their way to a host have it.
    Twin {
        /// Home's number for its own open file.
        handle: u64,
        /// Home's open file may have locks, and so has to stay open.
        is_locked: bool,
    },
    /// A TCP socket of which [`super::own_address::OwnAddressImage`] tells. A restore makes it without a connection. Only processes
    /// between nodes have it.
    OwnConnection {
        /// `AF_INET` or `AF_INET6`.
        family: i32,
    },
}

impl OpenFile {
    /// The words with which [`FileKind::Unsupported`] begins for a message queue, which no image holds.
    pub(crate) const QUEUE: &str = "a POSIX message queue";

    /// Whether the file is an open message queue (mq_overview(7)).
    pub fn is_queue(&self) -> bool {
        matches!(&self.kind, FileKind::Unsupported { what } if what.starts_with(Self::QUEUE))
            && self.stat.2 & libc::S_IFMT == libc::S_IFREG
            && self.flags & libc::O_PATH as u32 == 0
    }

    /// Whether the file sends its owner a signal when it becomes ready (`O_ASYNC`). A lease sets the same flag for its own signal.
    pub fn is_signal_driven(&self) -> bool {
        self.flags & libc::O_ASYNC as u32 != 0 && self.locks.iter().all(|lock| lock.kind != LockKind::Lease)
    }

    /// Whether the file is the master side of a pseudo-terminal.
    pub fn is_master(&self) -> bool {
        self.stat.2 & libc::S_IFMT == libc::S_IFCHR && self.stat.3 == libc::makedev(5, 2)
    }

    /// Whether the file is an inotify(7), whatever it watches.
    pub fn is_inotify(&self) -> bool {
        self.link == b"anon_inode:inotify"
    }
}

impl FileKind {
    /// Whether the file of a guest is made inside its process, when all else is there: an epoll, which knows its targets by
    /// their numbers, a pidfd of a process that is there, or an io_uring.
    pub fn is_made_inside(&self) -> bool {
        matches!(self, FileKind::Epoll { .. } | FileKind::Pidfd { pid: 1.. } | FileKind::Uring(_))
    }

    /// Whether the file is a memfd, with pages of any size.
    pub fn is_memfd(&self) -> bool {
        matches!(self, FileKind::Memfd | FileKind::HugeMemfd)
    }
}
