//! Looks at all threads, mappings or descriptors of a process in one go, by a program that the kernel runs for each of
//! them (bpf(2), Documentation/bpf/bpf_iterators.rst).
//!
//! Reading a thread from `/proc` takes a dozen files of some microseconds each, and as long again when the thread ends
//! and the kernel forgets them. With CAP_BPF and CAP_PERFMON, and the kernel's own types in `/sys/kernel/btf`, the
//! kernel's structures are read instead, in 0.3 µs a thread. This is enough for a thread that is *like its leader*.
//! Other threads, and all threads on other kernels, are read from `/proc`.

mod btf;
pub(crate) mod devices;
pub mod files;
pub mod interrupted;
pub mod mappings;
mod program;
pub mod redirect;
pub(crate) mod security;
pub mod sleepers;
pub mod threads;
pub mod vm_flags;

use btf::Btf;
use nix::errno::Errno;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

static MAY: AtomicBool = AtomicBool::new(true);
static PROGRAMS: OnceLock<Option<Programs>> = OnceLock::new();

/// The programs, which are loaded once for all processes.
struct Programs {
    of_threads: OwnedFd,
    /// Depth of this process' PID namespace.
    level: usize,
    of_mappings: Option<OwnedFd>,
    of_sleepers: Option<(OwnedFd, sleepers::Places)>,
}

/// Allows or forbids looking at the kernel's structures. Where that is forbidden or impossible, `/proc` is read. This
/// is for tests, and for users who trust `/proc` more.
pub fn allow(may: bool) {
    MAY.store(may, Ordering::Relaxed);
}

/// Whether the kernel's structures can be looked at. The first call loads the programs, which takes two milliseconds.
pub fn prepare() -> bool {
    programs().is_some()
}

/// Whether [`prepare`] has succeeded before.
pub fn is_prepared() -> bool {
    MAY.load(Ordering::Relaxed) && PROGRAMS.get().is_some_and(Option::is_some)
}

fn programs() -> Option<&'static Programs> {
    if !MAY.load(Ordering::Relaxed) {
        return None;
    }
    let load = || {
        let loaded = Programs::load();
        loaded
            .inspect_err(|why| tracing::debug!(%why, "no look at the kernel's structures: /proc is asked"))
            .ok()
    };
    PROGRAMS.get_or_init(load).as_ref()
}

impl Programs {
    fn load() -> io::Result<Programs> {
        let btf = Btf::of_kernel()?;
        let load = |code: Option<Vec<u64>>, function| {
            let target = btf.function(function).ok_or(Errno::ENOTSUP)?;
            load_iterator(&code.ok_or(Errno::ENOTSUP)?, target)
        };
        let of_threads = load(threads::program(&btf), "bpf_iter_task")?;
        let of_mappings = load(program::assemble_mapping(&btf), "bpf_iter_task_vma").ok();
        let of_sleepers =
            load(sleepers::program(&btf), "bpf_iter_task").ok().zip(sleepers::Places::find(&btf));
        let level = threads::own_level(&of_threads)?;
        Ok(Programs { of_threads, level, of_mappings, of_sleepers })
    }
}

const BPF_MAP_CREATE: libc::c_int = 0;
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_LINK_CREATE: libc::c_int = 28;
const BPF_ITER_CREATE: libc::c_int = 33;
const BPF_PROG_TYPE_TRACING: u32 = 26;
const BPF_TRACE_ITER: u32 = 28;
/// License of the programs. They call helpers that only GPL programs may call (`gpl_only`, kernel/trace/bpf_trace.c).
const LICENSE: &[u8] = b"Dual MIT/GPL\0";

/// The beginning of `union bpf_attr` for `BPF_PROG_LOAD`.
#[repr(C)]
#[derive(Default)]
struct Load {
    prog_type: u32,
    insn_cnt: u32,
    insns: u64,
    license: u64,
    log_level: u32,
    log_size: u32,
    log_buf: u64,
    kern_version: u32,
    prog_flags: u32,
    prog_name: [u8; 16],
    prog_ifindex: u32,
    expected_attach_type: u32,
    prog_btf_fd: u32,
    func_info_rec_size: u32,
    func_info: u64,
    func_info_cnt: u32,
    line_info_rec_size: u32,
    line_info: u64,
    line_info_cnt: u32,
    attach_btf_id: u32,
    attach_prog_fd: u32,
    padding: u32,
}

/// The beginning of `union bpf_attr` for `BPF_LINK_CREATE`.
#[repr(C)]
struct Link {
    prog_fd: u32,
    target_fd: u32,
    attach_type: u32,
    flags: u32,
    iter_info: u64,
    iter_info_len: u32,
    padding: u32,
}

/// `union bpf_iter_link_info` for tasks.
#[repr(C)]
struct OfTasks {
    tid: u32,
    pid: u32,
    pid_fd: u32,
    padding: u32,
}

/// The beginning of `union bpf_attr` for `BPF_ITER_CREATE`.
#[repr(C)]
struct Iter {
    link_fd: u32,
    flags: u32,
}

const _: () = assert!(size_of::<Load>() == 120 && size_of::<Link>() == 32 && size_of::<OfTasks>() == 16);

impl Load {
    /// Loads a program. No log is requested, as the verifier would write a long one.
    fn program(mut self, prog_type: u32, name: &str, code: &[u64]) -> Result<OwnedFd, Errno> {
        self.prog_name[..name.len()].copy_from_slice(name.as_bytes());
        let (insn_cnt, insns) = (code.len() as u32, code.as_ptr() as u64);
        descriptor(
            BPF_PROG_LOAD,
            &Load { prog_type, insn_cnt, insns, license: LICENSE.as_ptr() as u64, ..self },
        )
    }
}

/// Loads a program that runs for each object of an iterator. `target` is the type number of the iterator's function.
fn load_iterator(code: &[u64], target: u32) -> Result<OwnedFd, Errno> {
    let attached = Load { expected_attach_type: BPF_TRACE_ITER, attach_btf_id: target, ..Load::default() };
    attached.program(BPF_PROG_TYPE_TRACING, "checkpoint", code)
}

/// The tasks that a program runs for.
#[derive(Debug, Clone, Copy)]
enum Target {
    /// The threads of a process.
    Threads(i32),
    /// A single task by its TID, with all its mappings or descriptors.
    Task(i32),
    /// All tasks that are visible to this process.
    Everybody,
}

/// Binds a program to its target.
fn link(program: &OwnedFd, target: Target) -> Result<OwnedFd, Errno> {
    let tasks = match target {
        Target::Threads(pid) => OfTasks { tid: 0, pid: pid as u32, pid_fd: 0, padding: 0 },
        Target::Task(tid) => OfTasks { tid: tid as u32, pid: 0, pid_fd: 0, padding: 0 },
        Target::Everybody => OfTasks { tid: 0, pid: 0, pid_fd: 0, padding: 0 },
    };
    let attr = Link {
        prog_fd: program.as_raw_fd() as u32,
        target_fd: 0,
        attach_type: BPF_TRACE_ITER,
        flags: 0,
        iter_info: &raw const tasks as u64,
        iter_info_len: size_of::<OfTasks>() as u32,
        padding: 0,
    };
    descriptor(BPF_LINK_CREATE, &attr)
}

/// Largest number of rows of a process: more than it can have threads or mappings.
const MAX_ROWS: usize = 1 << 20;

/// Runs a program for each object, and returns the rows of `WORDS` words that it has written. `follows` says whether a
/// row can come after the row before it. The first row that cannot, and all behind it, are dropped: the kernel lists
/// the mappings of a single task again after the last one, without end (`task_vma_seq_get_next`,
/// kernel/bpf/task_iter.c).
fn rows<const WORDS: usize>(
    program: &OwnedFd,
    target: Target,
    follows: impl Fn(&[u64; WORDS], &[u64; WORDS]) -> bool,
) -> io::Result<Vec<[u64; WORDS]>> {
    let mut rows: Vec<[u64; WORDS]> = Vec::new();
    let word = |row: &[u8], n: usize| {
        row.get(n * 8..n * 8 + 8).map_or(0, |word| u64::from_ne_bytes(word.try_into().expect("eight bytes")))
    };
    read(program, target, |part| {
        for row in part.chunks_exact(WORDS * 8) {
            let row = std::array::from_fn(|n| word(row, n));
            if rows.len() >= MAX_ROWS || rows.last().is_some_and(|last| !follows(last, &row)) {
                return false;
            }
            rows.push(row);
        }
        true
    })?;
    Ok(rows)
}

/// Runs a program for each object, and passes on what it writes, until `take` returns false. Each part consists of
/// whole rows.
fn read(program: &OwnedFd, target: Target, mut take: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    // A read returns whole rows, up to eight pages of them (`bpf_seq_read`, kernel/bpf/bpf_iter.c).
    let mut bytes = vec![0; 32 << 10];
    let mut file = File::from(open_iterator(&link(program, target)?)?);
    loop {
        let length = match file.read(&mut bytes) {
            Ok(0) => return Ok(()),
            Ok(length) => length,
            // EAGAIN: the kernel has looked at a million objects, and goes on.
            Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => continue,
            Err(error) => return Err(error),
        };
        if !take(&bytes[..length]) {
            return Ok(());
        }
    }
}

/// Opens a file with the output of a program. The kernel runs the program as the file is read.
fn open_iterator(link: &OwnedFd) -> Result<OwnedFd, Errno> {
    descriptor(BPF_ITER_CREATE, &Iter { link_fd: link.as_raw_fd() as u32, flags: 0 })
}

/// Runs a command of bpf(2) that makes a descriptor. The descriptor is closed by execve(2).
fn descriptor<T>(command: libc::c_int, attr: &T) -> Result<OwnedFd, Errno> {
    // SAFETY: the kernel reads the structure, and what it points to, which outlive the call.
    let got = unsafe { libc::syscall(libc::SYS_bpf, command, attr as *const T, size_of::<T>()) };
    let fd = Errno::result(got)?;
    // SAFETY: a descriptor that was just made, and is nobody else's.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as i32) })
}
