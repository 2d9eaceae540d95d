//! Messages between a host shepherd and PID 1 of its guests' sandbox, over a Unix stream socket: a length (u32,
//! little-endian), then the message in [`checkpoint::image::codec`].
//!
//! ```mermaid
//! sequenceDiagram
//!     participant S as host shepherd
//!     participant I as guest-init (PID 1 of the sandbox)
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
//!     S->>I: the socket closes: everything in the sandbox ends
//! ```

use checkpoint::image::objects::ObjectKey;
use checkpoint::image::{FilesImage, ProcessImage, ZombieImage};
use linux::proc::status::{CredsImage, Owner};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use wire::sandbox::{Blocks, ProcessIds, SandboxEvent, Setup};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Member {
    /// The PID that the guest has at home, and gets in the sandbox.
    pub pid: i32,
    /// The parent's PID; 0: PID 1 is to be the parent.
    pub ppid: i32,
    pub pgid: i32,
    pub sid: i32,
    /// Children that have ended, and that the guest has not waited for.
    pub zombies: Vec<ZombieImage>,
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

/// A message from the shepherd to PID 1.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Command {
    /// The first message: the settings of the sandbox. After [`Command::Vacate`], its clocks, token and terminal stay as they are.
    Setup(Setup),
    /// Files for [`Command::Spawn`], whose descriptors follow, each with the object that it is. PID 1 keeps
    /// them until [`Command::LetGo`].
    Objects(Vec<ObjectKey>),
    /// Put the mounts whose descriptors follow on these shared folders, and open files as this user from here on.
    Folders(Vec<PathBuf>, CredsImage),
    /// Make processes before the rest of their state is known. They run nothing, and memory can be placed in
    /// them. Parents come first.
    Expect(Vec<ProcessIds>),
    /// Make the guests' processes, parents before their children. Comes once after each [`Command::Setup`].
    Spawn(Vec<Member>),
    /// The first guest has another parent at home.
    ReplaceParent {
        /// The parent's PID at home.
        pid: i32,
    },
    /// Home has other names than before.
    Rename {
        host: Vec<u8>,
        /// NIS domain name.
        domain: Vec<u8>,
    },
    /// The further pseudo-terminals of the next guests, each with its name at home and one of its handles.
    Terminals(Vec<(PathBuf, u64)>),
    /// Hide this process in `/proc`.
    Hide {
        /// The process' PID in the sandbox.
        pid: i32,
    },
    /// A child of PID 1 that was not made by PID 1 is a guest.
    Adopt { pid: i32 },
    /// Open the files of such a guest, which takes them from PID 1.
    Open(FilesImage, Owner),
    /// Open the files that these processes have in common. They exist already, and take their files from PID 1.
    Share(Vec<Member>),
    /// Open the other files of the process with this index, instead of those of the one before.
    OpenOf(usize),
    /// Keep copies of a task's descriptors, which further tasks take from PID 1.
    Keep {
        /// The task's PID in the sandbox.
        pid: i32,
        fds: Vec<i32>,
    },
    /// Close the objects, and the files that PID 1 has opened: the guests have what they need of them.
    LetGo,
    /// Begin to write back mapped files: the guests are built, and write into some.
    WriteBack,
    /// Send a guest a signal by kill(2).
    Kill { pid: i32, signal: i32 },
    /// Home has reserved these numbers.
    Pids(Blocks),
    /// End all processes but PID 1.
    Vacate,
}

/// A message from PID 1 to the shepherd.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The PID of the sandbox's PID 1, as the shepherd sees it. Comes once, from guest-init.
    Init(i32),
    /// The sandbox is ready, or the processes of a command exist.
    Done,
    /// PID 1 has the objects, or the files, open under these numbers.
    Open(Vec<i32>),
    /// A command cannot be carried out, with the reason.
    Error(String),
    Event(SandboxEvent),
}
