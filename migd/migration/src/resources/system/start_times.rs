//! Gives `/proc/PID/stat` of a guest the start time of its deputy.
//!
//! Java, psutil and others tell a process from a later one with the same PID by its start time, and no interface sets that of a
//! new task. So a file of a small FUSE file system is mounted over the kernel's when a guest first names it
//! ([`super::machine_files`]). It has the kernel's text with one field changed. A child that was forked here gets its deputy at
//! that moment, so the only start time that anybody sees is the one that the process will have at home.
//!
//! The name and the node of a file are a number that says all about it ([`Node`]). Only root reaches the folder.

use linux::private_fds;
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, fstatat};
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;
use std::sync::mpsc;

/// The mount point in a sandbox.
const FOLDER: &str = "/dev/.home/stat";

/// The number of the field, as proc_pid_stat(5) counts.
pub const START_TIME: usize = 22;

/// Fields that the kernel shows only to those who may trace the process.
const ADDRESSES: [usize; 13] = [26, 27, 28, 29, 30, 45, 46, 47, 48, 49, 50, 51, 52];

/// Of linux/fuse.h.
const LOOKUP: u32 = 1;

const FORGET: u32 = 2;

const GETATTR: u32 = 3;

const OPEN: u32 = 14;

const READ: u32 = 15;

const STATFS: u32 = 17;

const RELEASE: u32 = 18;

const INIT: u32 = 26;

const INTERRUPT: u32 = 36;

const BATCH_FORGET: u32 = 42;

const ROOT: u64 = 1;

const IN_HEADER: usize = 40;

const FOPEN_DIRECT_IO: u64 = 1;

const FOPEN_NOFLUSH: u64 = 1 << 5;

/// One served file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Node {
    /// The PID in the sandbox.
    pub pid: i32,
    /// The file is that of the first thread, and not that of the whole process.
    pub is_of_thread: bool,
    /// The start time, ticks.
    pub start: u64,
}

impl Node {
    /// PIDs have 22 bits (`PID_MAX_LIMIT`).
    const THREAD: u64 = 1 << 22;

    fn number(self) -> u64 {
        (self.start * 2 + u64::from(self.is_of_thread)) * Node::THREAD + self.pid as u64
    }

    fn of(number: u64) -> Node {
        let (pid, is_of_thread) = ((number % Node::THREAD) as i32, number & Node::THREAD != 0);
        Node { pid, is_of_thread, start: number / Node::THREAD / 2 }
    }

    /// The kernel's file, below `/proc`.
    pub fn original(self) -> String {
        let pid = self.pid;
        if self.is_of_thread { format!("{pid}/task/{pid}/stat") } else { format!("{pid}/stat") }
    }

    /// The served file in the sandbox.
    pub fn path(self) -> PathBuf {
        PathBuf::from(format!("{FOLDER}/{}", self.number()))
    }
}

/// Mounts the file system in the sandbox of this PID 1, and serves it until the sandbox ends.
pub fn serve(init: i32) -> io::Result<()> {
    let (tell, told) = mpsc::channel();
    linux::threads::spawn("start-times", move || {
        // If the shepherd is killed, the device closes with this thread, whatever its other threads wait for.
        private_fds::enter();
        match Server::mount(init) {
            Ok(server) => {
                let _ = tell.send(Ok(()));
                server.run();
            }
            Err(error) => _ = tell.send(Err(error)),
        }
    })?;
    told.recv().map_err(io::Error::other)?
}

struct Server {
    device: File,
    /// The sandbox's `/proc`, without the files that are mounted over it.
    proc: File,
    /// The kernel's file for each open one, and the text that is being read.
    open: HashMap<u64, (File, Vec<u8>)>,
}

impl Server {
    fn mount(init: i32) -> io::Result<Server> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let (own, sandbox) = (File::open("/proc/self/ns/mnt")?, File::open(format!("/proc/{init}/ns/mnt"))?);
        unshare(CloneFlags::CLONE_FS)?;
        setns(sandbox, CloneFlags::CLONE_NEWNS)?;
        let proc = linux::mounts::without_submounts("/proc".as_ref())?.into();
        fs::create_dir_all(FOLDER)?;
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
        mount(Some("migd"), FOLDER, Some("fuse.migd"), MsFlags::MS_RDONLY, Some(options.as_str()))?;
        let served = linux::file_identity::of(FOLDER.as_ref())?.dev;
        checkpoint::inspect::files::cover_proc(served, |number| {
            format!("/proc/{}", Node::of(number).original())
        });
        // This thread must not keep the sandbox's mounts alive.
        setns(own, CloneFlags::CLONE_NEWNS)?;
        Ok(Server { device, proc, open: HashMap::new() })
    }

    fn run(mut self) {
        let mut request = vec![0; 16 << 10];
        loop {
            let length = match self.device.read(&mut request) {
                Ok(length) => length,
                Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => continue,
                Err(_) => return,
            };
            let Some(answer) = self.answer(&request[..length]).transpose() else { continue };
            let (error, body) = answer.map_or_else(|errno| (-(errno as i32), Vec::new()), |body| (0, body));
            let header = [(16 + body.len() as u32).to_ne_bytes(), error.to_ne_bytes()].concat();
            // The thread that has asked may have been killed.
            let _ = self.device.write(&[&header, &request[8..16], &body].concat());
        }
    }

    /// The body of the answer to a request. `None`: the request has no answer.
    fn answer(&mut self, request: &[u8]) -> Result<Option<Vec<u8>>, Errno> {
        let long = |at: usize| request[at..].first_chunk().copied().map_or(0, u64::from_ne_bytes);
        let (operation, unique, number, uid) = ((long(0) >> 32) as u32, long(8), long(16), long(24) as u32);
        let errno = |error: io::Error| Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO));
        let words: Vec<u64> = match operation {
            FORGET | BATCH_FORGET | INTERRUPT => return Ok(None),
            // Version 7.31, without options.
            INIT => vec![31 << 32 | 7, 0, 0, 0, 0, 0, 0, 0],
            LOOKUP => {
                let name = std::str::from_utf8(&request[IN_HEADER..]).unwrap_or_default();
                let number = name.trim_end_matches('\0').parse().map_err(|_| Errno::ENOENT)?;
                // The name holds for ever, so the kernel never takes the mounts of the file away.
                [&[number, 0, u32::MAX.into(), 0, 0][..], &self.attributes(number)].concat()
            }
            GETATTR => [&[0, 0][..], &self.attributes(number)].concat(),
            OPEN => {
                let original =
                    openat(&self.proc, &*Node::of(number).original(), OFlag::O_CLOEXEC, Mode::empty())?;
                self.open.insert(unique, (original.into(), Vec::new()));
                vec![unique, FOPEN_DIRECT_IO | FOPEN_NOFLUSH]
            }
            READ => {
                let (original, text) = self.open.get_mut(&long(IN_HEADER)).ok_or(Errno::EBADF)?;
                let (offset, size) = (long(IN_HEADER + 8) as usize, long(IN_HEADER + 16) as u32 as usize);
                if offset == 0 || text.is_empty() {
                    let mut line = [0; 2048];
                    let length = original.read_at(&mut line, 0).map_err(errno)?;
                    let may_trace = uid == 0 || original.metadata().is_ok_and(|file| file.uid() == uid);
                    *text = changed(&line[..length], Node::of(number).start, may_trace);
                }
                return Ok(Some(text.iter().skip(offset).take(size).copied().collect()));
            }
            RELEASE => self.open.remove(&long(IN_HEADER)).map_or(Err(Errno::EBADF), |_| Ok(Vec::new()))?,
            STATFS => vec![0; 10],
            _ => return Err(Errno::ENOSYS),
        };
        Ok(Some(words.into_iter().flat_map(u64::to_ne_bytes).collect()))
    }

    /// `struct fuse_attr`.
    fn attributes(&self, number: u64) -> [u64; 11] {
        let original = fstatat(&self.proc, &*Node::of(number).original(), AtFlags::empty());
        let (time, uid, gid) =
            original.map_or((0, 0, 0), |file| (file.st_mtime as u64, file.st_uid, file.st_gid));
        let mode = if number == ROOT { libc::S_IFDIR | 0o500 } else { libc::S_IFREG | 0o444 };
        let pair = |low: u32, high: u32| u64::from(high) << 32 | u64::from(low);
        [number, 0, 0, time, time, time, 0, pair(0, mode), pair(1, uid), pair(gid, 0), pair(1024, 0)]
    }
}

/// A line of `/proc/PID/stat` with another start time.
fn changed(line: &[u8], start: u64, may_trace: bool) -> Vec<u8> {
    // The name may contain anything, and the third field follows it.
    let (name, rest) = line.split_at(line.iter().rposition(|&byte| byte == b')').map_or(0, |at| at + 1));
    let field = |(text, number): (&str, usize)| match number {
        START_TIME => format!(" {start}"),
        _ if !may_trace && ADDRESSES.contains(&number) => " 0".into(),
        _ => format!(" {text}"),
    };
    let fields: String = String::from_utf8_lossy(rest).split_whitespace().zip(3..).map(field).collect();
    [name, fields.as_bytes(), b"\n"].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::proc::status::Stat;

    #[test]
    fn only_the_start_time_changes() {
        let line = fs::read_to_string("/proc/self/stat").expect("read").replacen('(', "(a) b", 1);
        let with =
            |start, may_trace| String::from_utf8(changed(line.as_bytes(), start, may_trace)).expect("text");
        assert_eq!(with(Stat::parse(&line).number(START_TIME).expect("a time"), true), line);
        let other = Stat::parse(&with(7, false));
        assert_eq!([START_TIME, 28].map(|field| other.number(field)), [Some(7), Some(0)]);
        let node = Node { pid: (1 << 22) - 1, is_of_thread: true, start: 1 << 38 };
        assert_eq!(Node::of(node.number()), node);
    }
}
