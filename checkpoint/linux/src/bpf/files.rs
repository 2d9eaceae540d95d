//! Reads all descriptors of a process from the kernel's structures. This takes 2 µs for a descriptor. Three files of
//! `/proc`, and a copy of the descriptor, take 40 µs.

use super::btf::Btf;
use super::program::{self, LEVELS, OfFile, WORDS_OF_FILE, WORDS_OF_HOLDER, WORDS_OF_PID};
use super::{MAY, Target, load_iterator};
use nix::errno::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::OnceLock;
use std::sync::atomic::Ordering;

/// A descriptor and its file, as they were at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Descriptor {
    /// Number of the descriptor.
    pub fd: i32,
    /// Whether the descriptor is closed on exec.
    pub cloexec: bool,
    /// Address of the open file description. It serves only for comparing, and only as long as the description is open.
    pub file: u64,
    /// `O_*`, without `O_CLOEXEC`.
    pub flags: u32,
    /// Position, bytes.
    pub pos: u64,
    /// Target of `/proc/PID/fd/N`. `None` if it is too long for the program.
    pub link: Option<Vec<u8>>,
    /// Device on which the file lies.
    pub dev: u64,
    /// Inode number on that device, as the kernel keeps it. Some file systems report another number to stat(2).
    pub ino: u64,
    /// Type and permissions.
    pub mode: u32,
    /// Device that a device file stands for.
    pub rdev: u64,
    /// Magic number of the file system (linux/magic.h).
    pub magic: i64,
    /// Write hint of the file (`F_GET_RW_HINT`).
    pub write_hint: u64,
    /// Whether the file may have locks, of any process.
    pub may_have_locks: bool,
    /// Whether a process may get signals for events of the file.
    pub may_have_owner: bool,
}

/// One descriptor of a process, and the open file description behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holder {
    /// PID of the process, or TID of a thread that has a descriptor table of its own.
    pub pid: i32,
    /// Number of the descriptor.
    pub fd: i32,
    /// Address of the open file description ([`Descriptor::file`]).
    pub file: u64,
}

/// All descriptors of a task by its TID, in rising order. `None` if the kernel's structures cannot be looked at, or if
/// there are no descriptors.
pub fn look(tid: i32) -> Option<Vec<Descriptor>> {
    let programs = programs()?;
    let mut found: Vec<Descriptor> = Vec::new();
    let mut is_its = true;
    let read = super::read(&programs.of_files, Target::Task(tid), |mut part| {
        while let Some(descriptor) = Descriptor::take(&mut part, tid, programs.level) {
            if found.last().is_some_and(|last| last.fd >= descriptor.fd) {
                return false;
            }
            found.push(descriptor);
        }
        // Before Linux 6.1, the kernel lists the descriptors of all tasks.
        is_its = part.is_empty();
        is_its
    });
    (read.is_ok() && is_its && !found.is_empty()).then_some(found)
}

/// Loads the programs, so that a later look is quick.
pub fn prepare() {
    programs();
}

/// All descriptors of all processes that are visible to this one. `None` if the kernel's structures cannot be looked
/// at.
pub fn holders() -> Option<Vec<Holder>> {
    let programs = programs()?;
    let rows: Vec<[u64; WORDS_OF_HOLDER]> =
        super::rows(programs.of_holders.as_ref()?, Target::Everybody, |_, _| true).ok()?;
    let holder = |row: &[u64; WORDS_OF_HOLDER]| {
        let [.., fd, file] = *row;
        Some(Holder { pid: number_of(row, programs.level)?, fd: fd as i32, file })
    };
    rows.iter().map(holder).collect()
}

/// The kernel's structures that the program reads.
const STRUCTURES: [&str; 8] =
    ["task_struct", "pid", "upid", "files_struct", "fdtable", "file", "inode", "super_block"];

/// The programs, which are loaded once. Loading takes some milliseconds, which a hundred descriptors save.
struct Programs {
    of_files: OwnedFd,
    of_holders: Option<OwnedFd>,
    /// Depth of this process' PID namespace.
    level: usize,
}

fn programs() -> Option<&'static Programs> {
    static PROGRAMS: OnceLock<Option<Programs>> = OnceLock::new();
    if !MAY.load(Ordering::Relaxed) {
        return None;
    }
    let load = || {
        let loaded = Programs::load();
        loaded.inspect_err(|why| tracing::debug!(%why, "no look at the kernel's files: /proc is asked")).ok()
    };
    PROGRAMS.get_or_init(load).as_ref()
}

impl Programs {
    fn load() -> io::Result<Programs> {
        let btf = Btf::of_kernel()?.knowing(&STRUCTURES);
        let target = btf.function("bpf_iter_task_file").ok_or(Errno::ENOTSUP)?;
        let load = |code: Option<Vec<u64>>| load_iterator(&code.ok_or(Errno::ENOTSUP)?, target);
        let of_files = load(program::assemble_file(&btf))?;
        let level = own_level(&of_files)?;
        Ok(Programs { of_files, of_holders: load(program::assemble_holder(&btf)).ok(), level })
    }
}

fn own_level(program: &OwnedFd) -> io::Result<usize> {
    let mut level = LEVELS;
    super::read(program, Target::Task(std::process::id() as i32), |part| {
        level = word(part, 0).map_or(LEVELS, |level| level as usize);
        false
    })?;
    if level < LEVELS { Ok(level) } else { Err(Errno::ENOTSUP.into()) }
}

/// Number of a task in the PID namespace of this depth. `None` if the depth is beyond [`LEVELS`].
fn number_of(row: &[u64], level: usize) -> Option<i32> {
    // Each number stands beside the address of its namespace.
    (level < LEVELS).then(|| row.get(1 + 2 * level).map(|&number| number as i32)).flatten()
}

fn word(bytes: &[u8], n: usize) -> Option<u64> {
    Some(u64::from_ne_bytes(bytes.get(n * 8..n * 8 + 8)?.try_into().ok()?))
}

impl Descriptor {
    /// Takes a row of this task from the beginning of `bytes`. `None` if there is no whole row, or if it belongs to
    /// another task.
    fn take(bytes: &mut &[u8], tid: i32, level: usize) -> Option<Descriptor> {
        let mut row = [0; WORDS_OF_FILE];
        for (n, slot) in row.iter_mut().enumerate() {
            *slot = word(bytes, n)?;
        }
        let of = |what: OfFile| row[WORDS_OF_PID + what as usize];
        // The length includes the final NUL.
        let length = usize::try_from(of(OfFile::Length) as i64).unwrap_or(0);
        let name = bytes.get(WORDS_OF_FILE * 8..WORDS_OF_FILE * 8 + length)?;
        if number_of(&row, level) != Some(tid) {
            return None;
        }
        *bytes = &bytes[WORDS_OF_FILE * 8 + length..];
        let fd = of(OfFile::Number) as i32;
        Some(Descriptor {
            fd,
            cloexec: of(OfFile::CloseOnExec) >> (fd % 64) & 1 == 1,
            file: of(OfFile::File),
            flags: of(OfFile::Flags) as u32 & !(libc::O_CLOEXEC as u32),
            pos: of(OfFile::Position),
            link: name.split_last().map(|(_, name)| name.to_vec()),
            dev: device(of(OfFile::On)),
            ino: of(OfFile::Inode),
            mode: of(OfFile::Mode) as u32,
            rdev: device(of(OfFile::Device)),
            magic: of(OfFile::Magic) as i64,
            write_hint: of(OfFile::Hint),
            may_have_locks: of(OfFile::Locks) != 0,
            may_have_owner: of(OfFile::Owner) | of(OfFile::Signal) != 0,
        })
    }
}

/// The kernel keeps 20 bits for the minor number (linux/kdev_t.h).
fn device(number: u64) -> u64 {
    libc::makedev((number >> 20) as u32, (number & 0xf_ffff) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn tells_of_our_own_descriptors() {
        if !crate::bpf::prepare() {
            return skips::skip_this("needs root, and a kernel with BPF and BTF");
        }
        let us = std::process::id() as i32;
        let file = File::open("/proc/self/exe").expect("opens");
        let copy = file.try_clone().expect("a copy");
        let all = look(us).expect("tells of this process");
        let of = |fd: i32| all.iter().find(|one| one.fd == fd).expect("is there");
        let (found, copied) = (of(file.as_raw_fd()), of(copy.as_raw_fd()));
        assert_eq!((found.file, found.cloexec, found.pos), (copied.file, true, 0));
        let link = std::fs::read_link("/proc/self/exe").expect("a link");
        assert_eq!(found.link.as_deref(), Some(link.as_os_str().as_encoded_bytes()));
        assert_eq!(found.mode, file.metadata().expect("stat").mode());
        let holders = holders().expect("tells of all too");
        let ours = holders.iter().filter(|holder| holder.pid == us && holder.file == found.file);
        assert_eq!(ours.count(), 2);
        assert_eq!(look(i32::MAX), None);
    }
}
