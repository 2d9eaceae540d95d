//! Empties an address space, and sets what the kernel keeps in `mm_struct`, and the working directory.

use crate::image::{Backing, FsImage, ProcessImage, Vma};
use crate::ranges::to_unmap;
use crate::restore::RestoreError;
use crate::restore::descriptors::inside::{open_inside, path_to_own};
use crate::restore::descriptors::nameless;
use crate::tracee::{Call, Tracee, TraceeError};
use nix::fcntl::OFlag;
use nix::sys::stat::Mode;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};

/// Unmaps everything but the stub, `kept` (starts and ends, in rising order), and the kernel's own mappings, which it
/// returns.
pub fn empty_but(tracee: &mut Tracee, kept: &[(u64, u64)]) -> Result<Vec<Vma>, RestoreError> {
    let no_stub = || RestoreError::Unfit("there is no stub in the task".into());
    let (stub, stub_len) = tracee.stub_range().ok_or_else(no_stub)?;
    let text = linux::proc::read(tracee.pid(), "maps");
    let maps = linux::proc::maps::parse(&text.map_err(|source| RestoreError::file("reading maps", source))?);
    // The vDSO, its data, vsyscall.
    let special = maps.iter().filter(|vma| is_special(vma)).map(|vma| (vma.start, vma.end));
    let mut stays: Vec<(u64, u64)> = kept.iter().copied().chain(special).collect();
    // The kernel may show the stub and a similar mapping beside it as one.
    stays.push((stub, stub + stub_len));
    stays.sort_unstable();
    let own = maps.iter().filter(|vma| !is_special(vma) && vma.start < 1 << 63);
    let ranges = to_unmap(own.map(|vma| (vma.start, vma.end)), &stays);
    tracee.must_all(0, &ranges.into_iter().map(Call::unmapping).collect::<Vec<Call>>())?;
    Ok(maps.into_iter().filter(is_special).collect())
}

/// Whether a mapping is the kernel's own.
pub fn is_special(vma: &Vma) -> bool {
    matches!(vma.backing, Backing::Vdso | Backing::Vvar | Backing::Vsyscall)
}

/// Place of a task's program.
#[derive(Debug, Default)]
pub enum Program {
    /// The program's own name leads to it.
    #[default]
    Named,
    /// The task has the program open already, under this number.
    Open(i32),
    /// This path leads to the program, and its own name does not.
    At(Vec<u8>),
}

/// Calls that set the memory layout that the kernel keeps, for `ps` and `brk` among others: `PR_SET_MM_MAP` (prctl(2)).
///
/// They set the program too, if `exe` is true or the task has its program open already.
pub fn set_mm(
    tracee: &mut Tracee,
    image: &ProcessImage,
    exe: bool,
    program: &Program,
) -> Result<Vec<Call>, RestoreError> {
    // The kernel refuses to replace a program that is mapped, even by itself.
    let is_set = !matches!(program, Program::At(_))
        && linux::proc::link(tracee.pid(), "exe").is_ok_and(|now| now == image.mm.program());
    let exe_fd = match program {
        Program::Open(fd) => Some(*fd),
        Program::At(path) if exe => Some(open_inside(tracee, path, false)?),
        Program::Named if exe && !is_set => Some(open_program(tracee, image.mm.program(), &image.mm.vmas)?),
        _ => None,
    };
    let mut map: Vec<u8> = image.mm.layout.iter().flat_map(|word| word.to_le_bytes()).collect();
    let auxv_at = map.len();
    map.extend_from_slice(&[0; 8]);
    map.extend_from_slice(&(image.mm.auxv.len() as u32).to_le_bytes());
    map.extend_from_slice(&exe_fd.filter(|_| !is_set).map_or(u32::MAX, |fd| fd as u32).to_le_bytes());
    let args = [libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, 0, map.len() as u64, 0, 0];
    let set = Call::must("setting the memory layout", libc::SYS_prctl, args);
    let mut calls = vec![set.input(2, &map).within(auxv_at, &image.mm.auxv)];
    if let Some(fd) = exe_fd {
        calls.push(Call::must("closing a file", libc::SYS_close, [fd as u64, 0, 0, 0, 0, 0]));
    }
    let pid = tracee.pid();
    let _ = fs::write(format!("/proc/{pid}/coredump_filter"), format!("{:#x}", image.mm.coredump_filter));
    calls.extend(crate::restore::tasks::process_settings::huge_pages(&image.mm, &image.traits));
    Ok(calls)
}

/// Makes an open file the task's program, before its memory layout is known. `false`: the kernel refuses, as it does
/// while the previous program is still mapped.
pub fn set_program(tracee: &mut Tracee, fd: i32) -> Result<bool, RestoreError> {
    // With `PR_SET_MM_EXE_FILE`, the kernel asks for CAP_SYS_RESOURCE, which a container may lack. Instead, the task gets
    // a layout that is allowed, until it gets its own.
    let scratch = tracee.scratch();
    let mut words = [scratch; 12];
    let [_, end_code, _, _, start_brk, brk, .., auxv] = &mut words;
    (*end_code, *start_brk, *brk, *auxv) = (scratch + 1, scratch + 1, scratch + 1, 0);
    let mut map: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    map.extend_from_slice(&0u32.to_le_bytes());
    map.extend_from_slice(&(fd as u32).to_le_bytes());
    tracee.write_mem(scratch, &map)?;
    let args = [libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, scratch, map.len() as u64, 0, 0];
    Ok(tracee.syscall(0, libc::SYS_prctl, args)? == 0)
}

/// Opens a program inside the task, and gives its descriptor number there. A mapping of the program is used if there is
/// one: a name may have to be looked up on another node, a directory at a time.
pub fn open_program(tracee: &mut Tracee, program: &[u8], vmas: &[Vma]) -> Result<i32, RestoreError> {
    let is_it =
        |vma: &&Vma| matches!(&vma.backing, Backing::File(file) if file.path == program && !file.deleted);
    if let Some(vma) = vmas.iter().find(is_it) {
        let link = format!("/proc/self/map_files/{:x}-{:x}", vma.start, vma.end);
        // Not every task may follow these links, and mappings may be in other pieces here.
        if let Ok(fd) = open_inside(tracee, link.as_bytes(), false) {
            return Ok(fd);
        }
    }
    open_inside(tracee, program, false)
}

/// Calls that set the working directory, umask and root of a thread, and of the threads that share them with it.
pub struct Directories {
    calls: Vec<Call>,
    /// The working directory, for an error message.
    name: String,
    /// A removed working directory, which is entered through this program.
    _removed: Option<OwnedFd>,
}

impl Directories {
    /// Prepares the calls for thread `tid`. `root`: its root is set too, as it may have one of its own. Without a path, the
    /// thread stays in the directory that it has entered.
    pub fn of(tid: i32, fs: &FsImage, root: bool) -> Result<Directories, RestoreError> {
        let mut calls = vec![Call::must("umask", libc::SYS_umask, [fs.umask.into(), 0, 0, 0, 0, 0])];

        let enter = |path: &[u8]| Call::must(ENTERING, libc::SYS_chdir, [0; 6]).string(0, path);
        let mut removed = None;
        if fs.cwd_deleted {
            let name = || format!("making the removed directory {}", String::from_utf8_lossy(&fs.cwd));
            let made = nameless::removed_directory(&fs.cwd, Mode::S_IRWXU, OFlag::O_PATH)
                .map_err(|errno| RestoreError::file(name(), errno))?;
            calls.push(enter(&path_to_own(made.as_raw_fd())));
            removed = Some(made);
        } else if !fs.cwd.is_empty() && linux::proc::link(tid, "cwd").unwrap_or_default() != fs.cwd {
            calls.push(enter(&fs.cwd));
        }
        // The root comes after the directory, whose path begins at the present root.
        if root && fs.root != b"/" && linux::proc::link(tid, "root").unwrap_or_default() != fs.root {
            calls
                .push(Call::must("entering its root (chroot)", libc::SYS_chroot, [0; 6]).string(0, &fs.root));
        }
        let name = String::from_utf8_lossy(&fs.cwd).into_owned();
        Ok(Directories { calls, name, _removed: removed })
    }

    /// Lets thread `i` make the calls, and further ones with them.
    pub fn give(mut self, tracee: &mut Tracee, i: usize, more: Vec<Call>) -> Result<(), RestoreError> {
        self.calls.extend(more);
        tracee.must_all(i, &self.calls).map(drop).map_err(|error| match error {
            TraceeError::Inside { operation: ENTERING, errno, .. } => {
                RestoreError::file(format!("{ENTERING} {}", self.name), errno)
            }
            other => other.into(),
        })
    }
}

/// Operation of chdir(2), as errors name it.
const ENTERING: &str = "entering the working directory";

/// Calls that repeat the registrations of membarrier(2).
pub fn membarrier(image: &ProcessImage) -> impl Iterator<Item = Call> {
    let registered = image.misc.membarrier;
    let commands = (0..u32::BITS).map(|bit| 1 << bit).filter(move |command| registered & command != 0);
    commands.map(|command: u32| {
        Call::must("membarrier (registering)", libc::SYS_membarrier, [command.into(), 0, 0, 0, 0, 0])
    })
}

/// Sets the OOM score. Gives the call that makes the process a subreaper, if it was one.
pub fn misc(pid: i32, image: &ProcessImage) -> Vec<Call> {
    let misc = &image.misc;
    // The personality is each thread's own, and comes with the threads.
    let mut calls = Vec::new();
    if misc.child_subreaper {
        let args = [libc::PR_SET_CHILD_SUBREAPER as u64, 1, 0, 0, 0, 0];
        calls.push(Call::must("PR_SET_CHILD_SUBREAPER", libc::SYS_prctl, args));
    }
    // Lowering the score needs a capability that this program may not have. The kernel's default is right then.
    let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), misc.oom_score_adj.to_string());
    calls
}

/// Calls that set the dumpable flag: whether other processes may inspect this one.
pub fn dumpable(image: &ProcessImage) -> Vec<Call> {
    // No call can set 2 (root only). The kernel has set it already if it is to be.
    if image.misc.dumpable > 1 {
        return Vec::new();
    }
    let args = [libc::PR_SET_DUMPABLE as u64, image.misc.dumpable.into(), 0, 0, 0, 0];
    vec![Call::must("PR_SET_DUMPABLE", libc::SYS_prctl, args)]
}
