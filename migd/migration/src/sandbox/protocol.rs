//! Messages between a host shepherd and PID 1 of its guests' house, over a Unix stream socket: a length (u32,
//! little-endian), then the message in [`checkpoint::image::codec`].
//!
//! ```mermaid
//! sequenceDiagram
//!     participant S as host shepherd
//!     participant I as guest-init (PID 1 of the house)
//!     I->>S: Init (namespaces and fixed mounts are being made meanwhile)
//!     S->>I: Setup
//!     I->>S: Done or Error
//!     S-->>I: Expect (whose memory is to come first)
//!     I-->>S: Expected or Error
//!     S->>I: Spawn
//!     I->>S: Spawned or Error
//!     S-->>I: Adopt, Open (one whose memory was kept comes back)
//!     S-->>I: Adopt, Share, OpenOf (the expected processes are all that come)
//!     I-->>S: Open or Error
//!     I-->>S: Stopped, Continued, Ended (at any time after Spawned)
//!     S-->>I: Kill
//!     S-->>I: Vacate (another Setup may follow)
//!     S->>I: Quit (or the socket closes): everything in the house ends
//! ```

use checkpoint::image::codec;
use checkpoint::image::objects::ObjectKey;
use checkpoint::image::{FilesImage, ProcessImage, ZombieImage};
use homefs;
use linux::fd;
use linux::proc::status::Owner;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Longest message, bytes. A descriptor table comes with the contents of its pipes and sockets, as in an image.
pub const MAX_MESSAGE: usize = codec::LIMIT;
/// How long the rest of a message may take once its first byte is there.
const REST_LIMIT: Duration = Duration::from_secs(10);

/// The settings of a house.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setup {
    /// Host name of the home node.
    pub hostname: Vec<u8>,
    /// NIS domain name of the home node; empty: none.
    pub domainname: Vec<u8>,
    /// `CLOCK_MONOTONIC` of home minus that of this host, ns.
    pub monotonic_offset_ns: i64,
    /// `CLOCK_BOOTTIME` of home minus that of this host, ns.
    pub boottime_offset_ns: i64,
    /// Names the hidden directory of home's open files.
    pub token: [u8; 16],
    /// The guest's controlling terminal: its path at home, and its handle in the home view.
    pub terminal: Option<(Vec<u8>, u64)>,
    /// The first block of numbers for the guests' new threads and children.
    pub new_pids: Range<i32>,
    /// TIDs must stay below this.
    pub pid_max: i32,
    /// The first guest, as it is related at home.
    pub root: Kin,
    /// Ancestors of the first guest at home, outermost first, and the leaders of their sessions.
    pub ancestors: Vec<Kin>,
}

impl Setup {
    /// The path in home's tree at which an open file of home's is found.
    pub fn handle_path(&self, handle: u64) -> PathBuf {
        homefs::token_path(&self.token, handle)
    }

    /// The path in home's tree at which the working directory of a process is found.
    pub fn directory_path(&self, pid: i32) -> PathBuf {
        homefs::directory_path(&self.token, pid)
    }
}

/// The guests to start, parents before their children.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Spawn {
    /// The guests.
    pub members: Vec<Member>,
}

/// One of the guests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The PID that the guest has at home, and gets in the house.
    pub pid: i32,
    /// The parent's PID; 0: PID 1 is to be the parent.
    pub ppid: i32,
    /// The guest's process group at home.
    pub pgid: i32,
    /// The guest's session at home.
    pub sid: i32,
    /// Children that have ended, and that the guest has not waited for.
    pub zombies: Vec<ZombieImage>,
    /// The guest's descriptors.
    pub files: FilesImage,
    /// The owner of the guest's pipes.
    pub owner: Owner,
}

impl Member {
    /// The guest that an image describes.
    pub fn of(image: &ProcessImage) -> Member {
        Member {
            pid: image.pid,
            ppid: image.ppid,
            pgid: image.pgid,
            sid: image.sid,
            zombies: image.zombies.clone(),
            files: image.files.clone(),
            owner: image.creds.owner(),
        }
    }
}

/// A process, and how it is related.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kin {
    /// The PID at home.
    pub pid: i32,
    /// The parent's PID; 0: the parent is not of the subtree.
    pub ppid: i32,
    /// The process group at home.
    pub pgid: i32,
    /// The session at home.
    pub sid: i32,
}

/// A message from the shepherd to PID 1.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first message: the settings of the house. After [`Command::Vacate`], its clocks, token and terminal stay as they are.
    Setup(Setup),
    /// Files for [`Command::Spawn`], whose descriptors follow, each with the object that it is. PID 1 keeps
    /// them until [`Command::LetGo`].
    Objects(Vec<ObjectKey>),
    /// Make processes before the rest of their state is known. They run nothing, and memory can be placed in
    /// them. Parents come first.
    Expect(Vec<Kin>),
    /// Make the guests' processes. Comes once after each [`Command::Setup`].
    Spawn(Spawn),
    /// The first guest has another parent at home.
    ReplaceParent {
        /// The parent's PID at home.
        pid: i32,
    },
    /// Home has other names than before.
    Rename {
        /// Host name.
        host: Vec<u8>,
        /// NIS domain name.
        domain: Vec<u8>,
    },
    /// Hide this process in `/proc`.
    Hide {
        /// The process' PID in the house.
        pid: i32,
    },
    /// A child of PID 1 that was not made by PID 1 is a guest.
    Adopt {
        /// The guest's PID in the house.
        pid: i32,
    },
    /// Open the files of such a guest, which takes them from PID 1.
    Open(FilesImage, Owner),
    /// Open the files that these processes have in common. They exist already, and take their files from PID 1.
    Share(Spawn),
    /// Open the other files of the process with this index, instead of those of the one before.
    OpenOf(usize),
    /// Keep copies of a task's descriptors, which further tasks take from PID 1.
    Keep {
        /// The task's PID in the house.
        pid: i32,
        /// The task's descriptors.
        fds: Vec<i32>,
    },
    /// Close the objects, and the files that PID 1 has opened: the guests have what they need of them.
    LetGo,
    /// Begin to write back mapped files: the guests are built, and write into some.
    WriteBack,
    /// Send a guest a signal by kill(2).
    Kill {
        /// The guest's PID in the house.
        pid: i32,
        /// Signal number.
        signal: i32,
    },
    /// Home has reserved these numbers.
    Pids(super::Blocks),
    /// End everything.
    Quit,
    /// End all processes but PID 1.
    Vacate,
}

/// A message from PID 1 to the shepherd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The PID of the house's PID 1, as the shepherd sees it. Comes once, from guest-init.
    Init(i32),
    /// The house stands, or the processes of a command exist.
    Done,
    /// PID 1 has the objects, or the files, open under these numbers.
    Open(Vec<i32>),
    /// A command cannot be carried out, with the reason.
    Error(String),
    /// Something has happened.
    Event(HouseEvent),
}

/// An event in a house.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum HouseEvent {
    /// The guests will soon need another block of numbers.
    WantsPids,
    /// No task has a number of an earlier block any more.
    PidsUnused {
        /// The block's first number.
        first: i32,
    },
    /// A guest whose parent is PID 1 has ended, with this raw wait status.
    Ended {
        /// The guest's PID in the house.
        pid: i32,
        /// The status, as waitpid(2) gives it.
        status: i32,
    },
    /// A guest has been stopped by this signal.
    Stopped {
        /// The guest's PID in the house.
        pid: i32,
        /// Signal number.
        signal: u8,
    },
    /// A stopped guest goes on.
    Continued {
        /// The guest's PID in the house.
        pid: i32,
    },
    /// PID 1 has ended, and everything with it.
    Gone,
}

/// Sends one message.
pub fn send<T: Serialize>(mut socket: &UnixStream, message: &T) -> io::Result<()> {
    let body = codec::encode(message).map_err(io::Error::other)?;
    if body.len() > MAX_MESSAGE {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a message over the limit"));
    }
    let mut frame = Vec::with_capacity(4 + body.len());
    frame.extend_from_slice(&(body.len() as u32).to_le_bytes());
    frame.extend_from_slice(&body);
    socket.write_all(&frame)
}

/// Receives one message. `None`: the other side has closed. `TimedOut`: nothing has come within `limit`, and
/// nothing is lost.
pub fn receive<T: DeserializeOwned>(
    mut socket: &UnixStream,
    limit: Option<Duration>,
) -> io::Result<Option<T>> {
    if !wait_readable(socket, limit)? {
        return Err(io::ErrorKind::TimedOut.into());
    }
    socket.set_read_timeout(Some(REST_LIMIT))?;
    let mut length = [0; 4];
    match socket.read_exact(&mut length) {
        Ok(()) => {}
        Err(error)
            if matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) =>
        {
            return Ok(None);
        }
        Err(error) => return Err(error),
    }
    let length = u32::from_le_bytes(length) as usize;
    if length > MAX_MESSAGE {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a message over the limit"));
    }
    let mut body = vec![0; length];
    socket.read_exact(&mut body)?;
    codec::decode(&body).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Most descriptors in one message: fewer than the kernel's limit (`SCM_MAX_FD`, unix(7)).
const DESCRIPTORS: usize = 200;

/// Sends descriptors in several parts, each with one byte.
pub fn send_files(socket: &UnixStream, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    for part in files.chunks(DESCRIPTORS) {
        let numbers: Vec<RawFd> = part.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&numbers)];
        sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(b"f")], &rights, MsgFlags::empty(), None)?;
    }
    Ok(())
}

/// Receives `count` descriptors that [`send_files`] has sent.
pub fn receive_files(socket: &UnixStream, count: usize) -> io::Result<Vec<OwnedFd>> {
    let mut files = Vec::new();
    while files.len() < count {
        if !wait_readable(socket, Some(REST_LIMIT))? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (mut byte, mut space) = ([0], nix::cmsg_space!([RawFd; DESCRIPTORS]));
        let mut part = [IoSliceMut::new(&mut byte)];
        let flags = MsgFlags::MSG_CMSG_CLOEXEC;
        let got = recvmsg::<()>(socket.as_raw_fd(), &mut part, Some(&mut space), flags)?;
        let before = files.len();
        for message in got.cmsgs()? {
            if let ControlMessageOwned::ScmRights(numbers) = message {
                files.extend(numbers.into_iter().map(fd::own));
            }
        }
        if files.len() == before {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "a message without descriptors"));
        }
    }
    Ok(files)
}

/// Waits until there is something to read, or an end; `false`: nothing came within `limit`.
pub fn wait_readable(socket: &UnixStream, limit: Option<Duration>) -> io::Result<bool> {
    let deadline = limit.map(|limit| Instant::now() + limit);
    loop {
        let timeout = match deadline {
            None => PollTimeout::NONE,
            Some(deadline) => {
                let left = deadline.saturating_duration_since(Instant::now()).as_millis();
                PollTimeout::from(u16::try_from(left).unwrap_or(u16::MAX))
            }
        };
        match poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], timeout) {
            Ok(0) if deadline.is_none_or(|deadline| Instant::now() >= deadline) => return Ok(false),
            Ok(0) | Err(nix::errno::Errno::EINTR) => {}
            Ok(_) => return Ok(true),
            Err(errno) => return Err(errno.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_arrive_and_an_end_is_told() {
        let (a, b) = UnixStream::pair().expect("a pair");
        let files = FilesImage::default();
        let member = Member { pid: 77, ppid: 0, pgid: 77, sid: 1, zombies: Vec::new(), files, owner: (7, 8) };
        let command = Command::Spawn(Spawn { members: vec![member] });
        send(&a, &command).expect("sends");
        assert_eq!(receive(&b, None).expect("receives"), Some(command));
        let nothing = receive::<Command>(&b, Some(Duration::from_millis(1)));
        assert_eq!(nothing.expect_err("nothing there").kind(), io::ErrorKind::TimedOut);
        drop(a);
        assert_eq!(receive::<Command>(&b, None).expect("an end"), None);
    }

    #[test]
    fn a_lying_length_is_refused() {
        let (mut a, b) = UnixStream::pair().expect("a pair");
        a.write_all(&u32::MAX.to_le_bytes()).expect("writes");
        let error = receive::<Command>(&b, None).expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
