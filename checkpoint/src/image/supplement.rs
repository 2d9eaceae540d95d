//! The record of a process that format 8 adds to format 7. The state of format 7 is frozen, because its encoding has
//! neither names nor room. New fields go here, and travel in a frame of their own behind the state. An image of
//! format 7 has the defaults.

use super::marks::{FileMark, PlaceMark, SpareFile, Temporary};
use super::objects::ObjectKey;
use serde::{Deserialize, Serialize};

/// Additions to a [`super::ProcessImage`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SupplementImage {
    // Files, programs, memory.
    /// The program, as an object of the image, if no name leads to its file.
    pub program: Option<ObjectKey>,
    /// Removed symbolic links that are open (`O_PATH`): index into the open files, and the link's target.
    pub links: Vec<(u32, Vec<u8>)>,
    /// Named files of all processes, each once. Only the first process' image has them.
    pub marks: Vec<FileMark>,
    /// Copies of small files that processes write through memory. Only the first process' image has them.
    pub spares: Vec<SpareFile>,
    /// `/proc/sys/kernel/random/boot_id` when the process was read, which identifies one run of that machine's
    /// kernel.
    #[serde(with = "serde_bytes")]
    pub boot_id: Vec<u8>,
    /// The processes ran on after they had been saved, so that their files may be ahead of the image. Only the first
    /// process' image has this mark.
    pub went_on: bool,
    // Values that the process has read about itself.
    /// CPU time, as the process has seen it.
    pub cpu_times: CpuTimesImage,
    // Timers.
    /// The id that the next POSIX timer of the process gets, on kernels that never give an old id again (before Linux
    /// 6.15); 0: unknown.
    pub next_timer_id: i32,
    // Sockets and terminals.
    /// Additions for sockets and terminals.
    pub connections: ConnectionsSupplement,
    // New fields go below this line: an image that was made before them has their defaults.
    // Connections that a holder keeps open.
    /// The key of the process that keeps the TCP sockets open ([`crate::holder`]); empty: there is none. Only the
    /// first process' image has it.
    #[serde(with = "serde_bytes")]
    pub holder: Vec<u8>,
    // Directories.
    /// Directories of all processes, each once. Only the first process' image has them.
    pub places: Vec<PlaceMark>,
    // CPU time.
    /// The kernel's answers to getrusage(2): user and system time of the task, then those of its children, µs.
    pub usage_us: [u64; 4],
    // Sandboxes.
    /// The process is, or may be, in a sandbox of landlock(7) at home. Only processes between nodes have this mark.
    pub is_confined: bool,
    // The vDSO.
    /// A thread whose signal handler returns into the vDSO, and so cannot go on with another kernel's.
    pub above_vdso: Option<i32>,
    // Surroundings. Only the first process' image has them.
    /// Bytes were waiting in the pipe at its standard input.
    pub has_unread_input: bool,
    /// Files and folders that its user has made in its `$TMPDIR` since it began.
    pub temporaries: Vec<Temporary>,
    /// The terminal from which they were started, if they were in its foreground.
    pub foreground: Option<ForegroundImage>,
    /// The container in which the processes run.
    pub container: Option<Box<super::container::ContainerImage>>,
    /// The address that is their own, with its connections.
    pub own_address: Option<Box<super::own_address::OwnAddressImage>>,
    // GPUs.
    /// What the process had on GPUs, whose driver has copied that into the process' memory.
    #[serde(with = "super::gpu::as_json")]
    pub gpu: Option<Box<super::gpu::GpuImage>>,
}

/// The state of a terminal whose other side is not in the image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForegroundImage {
    /// `struct termios2`, as it is.
    pub modes: Vec<u8>,
    /// The process group in the foreground.
    pub group: i32,
}

/// CPU time as the clocks of a process have shown it, ns. All 0: not recorded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuTimesImage {
    /// CPU time of all threads, including those that have ended.
    pub process_ns: u64,
    /// CPU time by TID. With many threads, only some are recorded.
    pub threads: Vec<(i32, u64)>,
}

/// Additions for sockets and terminals. Only the first process' image has those for sockets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionsSupplement {
    /// Inode numbers of sockets whose address the machine had lost when they were saved.
    pub without_address: Vec<u64>,
    /// Unix sockets whose file was renamed after they were bound: inode number, and the file's path.
    pub renamed: Vec<(u64, Vec<u8>)>,
    /// Terminal devices other than pseudo-terminals: index into [`super::FilesImage::files`], and `struct termios2`.
    pub devices: Vec<(u32, Vec<u8>)>,
}
