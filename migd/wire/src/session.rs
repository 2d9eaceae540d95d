//! Messages between the home shepherd and a host shepherd, on a link's control channel.
//!
//! A move's own steps are the messages of `migration::transfer::commit`; the rest serves a guest that runs.
//!
//! ```mermaid
//! sequenceDiagram
//!   participant H as home shepherd
//!   participant T as host shepherd
//!   H->>T: Welcome (who comes, clocks, token)
//!   T->>H: requests of the home view (mounting)
//!   T->>H: Move(Prepared)
//!   H->>T: image frames
//!   T->>H: Move(Ready)
//!   H->>T: Move(Commit)
//!   T->>H: Move(Running)
//!   H-->>T: Signal, Continue, Kill …
//!   T-->>H: Ask, Retreat, Event …
//! ```

use crate::folders::{Offer, Verdict};
use crate::parcel::Parcel;
use crate::sandbox::{Blocks, ProcessIds, SandboxEvent, Setup};
use crate::settings::Setting;
use api::move_options::Manner;
use checkpoint::image::{Backing, FileKind, ProcessImage};
use nix::errno::Errno;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The version of everything that daemons and shepherds of two nodes say to each other. Each change of a message raises it.
/// Nodes of different versions refuse each other.
pub const VERSION: u32 = 74;

/// A message from the home shepherd to a host shepherd.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToHost {
    /// Numbers that home has reserved for the job's tasks.
    Pids(Blocks),
    /// The first message, also to a vacant sandbox: describes the processes that come.
    Welcome(Box<Welcome>),
    Move(Step),
    /// Pass a signal on to a guest, with its siginfo; to one thread if `tid` is given.
    Signal {
        pid: i32,
        /// TID of the thread (the same here and at home).
        tid: Option<i32>,
        /// `siginfo_t`.
        info: Vec<u8>,
    },
    /// Send a guest a plain signal: SIGSTOP, SIGCONT, SIGKILL.
    Kill {
        /// PID at home of the guest; absent: all guests.
        pid: Option<i32>,
        signal: i32,
    },
    /// Home has given back the memory that it had retained: what guests write need not be tracked any more.
    NothingKept,
    /// Home has other names than before.
    Names {
        host: Vec<u8>,
        domain: Vec<u8>,
    },
    /// The parent of the first guest is this process at home.
    Parent {
        /// The parent's PID; 0: the parent is in another PID namespace.
        pid: i32,
    },
    /// Home has deputies for these processes, of which [`ToHome::Forked`] has told.
    HaveDeputies {
        /// Their PIDs, which are the same everywhere.
        pids: Vec<i32>,
    },
    /// The PIDs of the guests, each with the one by which home's daemon knows it. Only a job with a PID namespace of its own has these.
    OuterPids(Vec<(i32, i32)>),
    /// Somebody at home has changed a setting of a deputy.
    Set {
        pid: i32,
        setting: Setting,
    },
    /// The answer to a [`ToHome::Ask`].
    Answer {
        id: u64,
        reply: Reply,
    },
    /// Pass a signal on to all guests of a process group, those without a deputy too.
    GroupSignal {
        /// The group's number at home.
        group: i32,
        /// `siginfo_t`.
        info: Vec<u8>,
        /// PIDs at home of guests that are not to get the signal in this way.
        spared: Vec<i32>,
    },
    /// How long guests are to wait for a silent home.
    Patience {
        ms: u64,
    },
    /// The job starts again if it is lost, so a kill for lack of memory is to count as a loss.
    Restarts,
    /// The sandbox may stay for another program of the job when these guests have ended. This follows the welcome.
    MayStay,
    /// Home is the target of this move, and takes [`StepKind::Backlog`].
    TakesBacklog {
        /// The number of the move.
        epoch: u64,
        /// The number of connections for which home's queues have room.
        most: u32,
    },
    /// Asks for a [`ToHome::Stop`] of each guest. Each question has a higher number.
    AskStops(u64),
    /// Home is the target of the move with this number, and takes descriptors in flight and [`FileKind::Maps`].
    TakesDescriptors(u64),
    /// The welcomed process has no children, and none of its memory comes ahead. The host makes its task before it
    /// answers [`StepKind::Prepare`], and no [`crate::rounds::Piece::Family`] comes.
    ComesAlone,
    /// The longest time for which home may lack a change that a guest takes for made, ms.
    WriteLag(u64),
    Resource(Parcel),
}

impl ToHost {
    /// Whether this is a signal that may stop or continue a guest.
    pub fn is_job_control(&self) -> bool {
        let signal = match self {
            ToHost::Kill { signal, .. } => Some(*signal),
            ToHost::Signal { info, .. } | ToHost::GroupSignal { info, .. } => {
                info.first_chunk().copied().map(i32::from_le_bytes)
            }
            _ => None,
        };
        matches!(signal, Some(libc::SIGCONT | libc::SIGSTOP | libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU))
    }
}

/// The processes that come, and what their place must look like.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Welcome {
    pub home: String,
    /// The PID by which home's daemon knows the subtree.
    pub pid: i32,
    /// The job has a PID namespace of its own.
    pub has_own_pids: bool,
    pub uid: u32,
    /// Command line, for display.
    pub command: String,
    /// Home's CLOCK_MONOTONIC and CLOCK_BOOTTIME now, ns.
    pub clocks_ns: (u64, u64),
    /// Home retains the memory of the processes, so the host must track what they write.
    pub keeps_memory: bool,
    /// The settings of their sandbox, to which the host adds how far its clocks differ.
    pub setup: Setup,
    pub folders: Offer,
    /// See [`crate::control::TargetNode`].
    pub limits: linux::control_groups::Limits,
}

/// A message from a host shepherd to the home shepherd.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToHome {
    /// A guest reads the start time of a process, which must therefore keep its deputy.
    StartTimeSeen {
        pid: i32,
    },
    Move(Step),
    /// A guest makes a call that home must answer.
    Ask {
        pid: i32,
        /// Number of the question, which comes back in the answer.
        id: u64,
        question: Parcel,
    },
    /// All guests have ended, and the host ends too.
    Over,
    /// A guest that came from home is about to run another program.
    Executes {
        pid: i32,
    },
    /// A guest needs something that it can have only at home. All guests go there.
    Retreat {
        /// The system call or condition.
        reason: String,
    },
    /// A guest has ended.
    Event(SandboxEvent),
    /// These processes were forked on the host, and are to have deputies. Each comes with its user and group, and parents come
    /// first. The parent is 0 if it has ended.
    Forked(Vec<(ProcessIds, (u32, u32))>),
    /// The guests have all of their memory, a part of which was missing when they were let run.
    Pulled {
        /// Figures of post-copy on this host.
        figures: PulledFigures,
    },
    /// How a guest is doing.
    Stat {
        pid: i32,
        /// User and system time, ms.
        cpu_ms: u64,
        rss_bytes: u64,
        /// The part of these that its parent has too.
        common_bytes: u64,
        /// `R`, `S`, `T`, …
        state: char,
        /// Number of processes that want to run, those included that the guest has started on its host.
        runnable: u32,
    },
    /// The guests, those that have ended included, have used more CPU time.
    Used {
        /// The time since the last such message, ms.
        cpu_ms: u64,
    },
    /// The guests are frozen for a checkpoint. All their requests for files have come before this message, or come after it.
    FrozenFiles(FrozenFiles),
    /// The kernel may have killed a guest for lack of memory. This is the last message on the link.
    OutOfMemory,
    /// The answer to the offer of shared folders. This comes before [`StepKind::Prepared`].
    Folders(Verdict),
    /// The end of the last guest follows, and the sandbox stays until home closes the link.
    Stays,
    /// A guest that was forked away, or has begun a program there, looks different from its deputy.
    Runs {
        pid: i32,
        program: Program,
        /// Its name, command line, group and session.
        appearance: checkpoint::deputy::Appearance,
    },
    /// All processes that share writable memory with another one, by their PIDs at home.
    Joined(BTreeSet<i32>),
    Resource(Parcel),
    /// A guest is stopped, or runs.
    Stop {
        pid: i32,
        /// The signal that has stopped it.
        signal: Option<u8>,
        /// The number of the last [`ToHost::AskStops`].
        asked: u64,
    },
    /// Figures of all guests together, once a second.
    Effort {
        /// The kernel's requests for home's files so far, whoever has answered them.
        requests: u64,
        /// Number of threads that want to run.
        runnable: u32,
        /// The guests that read much from a pipe of another one, by their PIDs at home.
        fed: Vec<i32>,
    },
}

/// The file of a guest's program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// `/proc/PID/exe`. The host may not know yet that the name is another file's by now.
    pub path: Vec<u8>,
    /// Its inode number in the home view.
    pub inode: u64,
}

/// The files of guests that are frozen for a checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FrozenFiles {
    /// The number of the checkpoint, which is counted with those of moves.
    pub epoch: u64,
    /// PIDs of the guests.
    pub pids: Vec<i32>,
    /// Handles of their open files.
    pub handles: BTreeSet<u64>,
    /// Paths of their mapped files.
    pub mapped: BTreeSet<Vec<u8>>,
}

impl FrozenFiles {
    /// The files that these images name.
    pub fn of(epoch: u64, images: &[ProcessImage]) -> FrozenFiles {
        let handles = images.iter().flat_map(|image| &image.files.files).filter_map(|file| match file.kind {
            FileKind::Foreign { handle } => Some(handle),
            _ => None,
        });
        let mapped = images.iter().flat_map(|image| &image.mm.vmas).filter_map(|vma| match &vma.backing {
            Backing::File(file) => Some(file.path.clone()),
            _ => None,
        });
        let pids = images.iter().map(|image| image.pid).collect();
        FrozenFiles { epoch, pids, handles: handles.collect(), mapped: mapped.collect() }
    }
}

/// How a checkpoint is to be taken.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct CheckpointWish {
    /// The checkpoint must need no earlier one.
    pub is_whole: bool,
    /// Another one will follow, so the memory stays followed.
    pub goes_on: bool,
    /// The user who can read it.
    pub reader: u32,
}

/// A step of the move that has this `epoch`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Step {
    /// The number of the move. Home gives out rising numbers.
    pub epoch: u64,
    pub kind: StepKind,
}

/// The steps of a move.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum StepKind {
    /// To the target: make a place.
    Prepare,
    /// From the target: the place is ready.
    Prepared,
    /// To the source: send memory while the guest runs.
    PreCopy {
        /// How the memory is moved.
        manner: Manner,
        /// PIDs at home of guests whose memory the target has as it was when they came.
        kept: Vec<i32>,
        /// The target is a host, and may rely on a family that has not changed during the rounds.
        may_settle: bool,
    },
    /// From the source: more rounds do not help.
    Converged,
    /// To the source: freeze the guest and send its image.
    Freeze {
        /// PIDs at home of guests for which a process at home may wait. If one has ended, the move fails: no image would tell how it
        /// ended, and home must hear that from this host.
        tops: Vec<i32>,
    },
    /// From the source: everything is sent.
    Sent { figures: SendFigures },
    /// From the target: the guest is rebuilt, and does not run yet.
    Ready,
    /// To the target: let the guests run.
    Commit {
        /// PIDs of those that have a deputy at home, each with whether the guest was forked away.
        deputies: Vec<(i32, bool)>,
    },
    /// From the target: the guest runs.
    Running,
    /// To the source: the guest runs elsewhere; throw your copy away.
    Forget {
        /// Retain the guest's memory, as it may come back.
        keep: bool,
    },
    /// To either: the move is off. The source lets the guest run on; the target throws its copy away.
    Abort { why: String },
    /// From either: this side cannot go on.
    Failed {
        /// Blockers, if that is the reason.
        blockers: Vec<api::Blocker>,
        why: String,
    },
    /// To a host: send a checkpoint of the guests ([`crate::chunks`]). Any other step calls it off.
    Checkpoint(CheckpointWish),
    /// To the source: give up the connections that wait to be accepted. The guests cannot run on there afterwards.
    SendBacklog,
    /// From the source: a part of one of these connections. Each begins with an empty part, and [`StepKind::Sent`] follows the
    /// last. An empty part before the image's [`StepKind::Sent`] says that there are any.
    Backlog(Vec<u8>),
}

/// Figures of one round over all processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RoundFigures {
    /// Pages that were told.
    pub pages: u64,
    /// Bytes of the stream.
    pub wire_bytes: u64,
    /// Duration of the round, µs.
    pub us: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct SendFigures {
    /// Bytes of memory.
    pub bytes: u64,
    /// Bytes of the stream.
    pub wire_bytes: u64,
    pub pages: u64,
    /// Rounds of pre-copy. The last one took place in the freeze.
    pub rounds: Vec<RoundFigures>,
    /// Pages that are left behind, and come when the guests run at the target.
    pub late_pages: u64,
    /// Part of the freeze: until all threads were stopped, µs.
    pub stop_us: u64,
    /// Part of the freeze: reading and sending the state, and memory that was not told before, µs.
    pub state_us: u64,
}

impl SendFigures {
    /// Adds the figures of what was sent besides.
    pub fn add(&mut self, more: SendFigures) {
        self.bytes += more.bytes;
        self.wire_bytes += more.wire_bytes;
        self.pages += more.pages;
    }
}

/// An answer: the call's result, and bytes for its argument.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Reply {
    /// The result, or a negative errno.
    pub result: i64,
    /// The bytes to be written where the argument points.
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

impl Reply {
    /// An answer that is a number only.
    pub fn number(result: impl Into<i64>) -> Reply {
        Reply { result: result.into(), bytes: Vec::new() }
    }

    /// The answer of a call that fails.
    pub fn refused(errno: nix::errno::Errno) -> Reply {
        Reply::number(-(errno as i32))
    }
}

/// Home's answer if a process or a group has no deputy yet. No deputy call has this error of its own.
pub const NO_DEPUTY: Errno = Errno::ECHILD;

/// Home's answer if the call can be made right only when the job is there.
pub const AT_HOME_ONLY: Errno = Errno::EXDEV;

/// Result for a request that was refused with a SIGTTOU to the whole group, on its way to the guest:
/// the call is repeated when that has been dealt with (`-ERESTARTSYS`, include/linux/errno.h).
pub const IN_BACKGROUND: i64 = -512;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PulledFigures {
    /// Pages that came late.
    pub pages: u64,
    /// Bytes on the wire for these pages.
    pub wire_bytes: u64,
    /// Pages that a thread has waited for.
    pub faults: u64,
    /// How long threads have waited for pages, together, µs.
    pub waited_us: u64,
    /// The longest wait, µs.
    pub worst_us: u64,
    /// Time from the commit until all pages were there, µs.
    pub took_us: u64,
}
