//! Reads a frozen process: its state ([`read_state`]) and its memory ([`for_each_run`]).
//!
//! Most facts come from outside, by `/proc` and ptrace(2). The rest only the process itself can ask, by system calls
//! that are run inside it. The process stays unchanged but for the stub, which the freeze's end removes.

mod eventfds;
mod inside;
pub mod marks;
mod membarrier;
mod memory;
pub mod pipes;
mod process_settings;
mod reports;
pub(crate) mod seccomp;
pub mod sockets;
pub mod terminals;
pub(crate) mod timers;
pub mod tree;
mod waits;

pub(crate) use memory::loader::Loader;
pub use memory::objects;
pub use memory::pages::{Run, for_each_run};
pub(crate) use memory::{parents, pkeys};
pub use waits::Waits;

use crate::image::cpu::CpuImage;
use crate::image::process_settings::ProcessTraits;
use crate::image::reports::ReportImage;
use crate::image::shares::{SharesImage, UnsharedImage};
use crate::image::{
    CredsImage, FilesImage, FsImage, MiscImage, MmImage, ProcessImage, RseqImage, SignalsImage,
    SupplementImage, ThreadImage, Vma,
};
use crate::inspect::family::Family;
use crate::inspect::{self, parallel};
use crate::tracee::{Reply, Tracee, TraceeError, cpu_clocks, install_stubs};
use inside::{Asked, Inside};
use linux::bpf::threads::{self, Thread};
use linux::kcmp::{self, Shared};
use linux::pagemap_scan::Scanner;
use linux::proc::status::{Stat, Status};
use linux::{proc, ptrace, sched};
use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// An error of reading the state. The process stays as it was.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// A traced process could not be handled.
    #[error(transparent)]
    Tracee(#[from] TraceeError),
    /// A file of `/proc` could not be read.
    #[error("reading {what} of process {pid}: {source}")]
    Proc {
        /// The file's name.
        what: &'static str,
        /// PID.
        pid: i32,
        /// The cause.
        source: io::Error,
    },
    /// A file of `/proc` has an unexpected form.
    #[error("process {pid}: {what} is not as expected on this kernel")]
    Strange {
        /// The file's name.
        what: &'static str,
        /// PID.
        pid: i32,
    },
    /// Memory could not be read.
    #[error("reading memory of process {pid} at {addr:#x}: {errno}")]
    Memory {
        /// PID.
        pid: i32,
        /// Address.
        addr: u64,
        /// The cause.
        errno: nix::errno::Errno,
    },
    /// Data that the process wrote into a mapped file could not be written back.
    #[error("{path}, which process {pid} writes through memory, cannot be written back: {errno}")]
    WriteBack {
        /// The file's name, as the process has it.
        path: String,
        /// PID.
        pid: i32,
        /// The cause.
        errno: nix::errno::Errno,
    },
}

impl DumpError {
    /// Makes the errors of reading `what` of a process, for `map_err`.
    fn reading<E: Into<io::Error>>(what: &'static str, pid: i32) -> impl Fn(E) -> DumpError + Copy {
        move |source| DumpError::Proc { what, pid, source: source.into() }
    }

    /// Whether only a permission was missing, which the superuser has.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, DumpError::Proc { source, .. } if source.kind() == io::ErrorKind::PermissionDenied)
    }
}

/// Reads everything but memory. Maps the stub if there is none.
///
/// `waits` holds observations from before the freeze.
pub fn read_state(tracee: &mut Tracee, waits: &mut Waits) -> Result<ProcessImage, DumpError> {
    let alone = Family::of(vec![tracee.pid()]);
    let seen = threads::of_many(tracee.process());
    let mut images = read_states_of(vec![(tracee, seen)], &alone, waits, true)?;
    Ok(images.remove(0))
}

/// Reads the states of processes that are carried together as `family`, in its order. Each process comes with the
/// kernel's data of its frozen threads, if there is any. `guards`: read guard pages too.
fn read_states_of(
    tracees: Vec<(&mut Tracee, Option<Vec<Thread>>)>,
    family: &Family,
    waits: &mut Waits,
    guards: bool,
) -> Result<Vec<ProcessImage>, DumpError> {
    waits.frozen();
    let (mut tracees, seen): (Vec<&mut Tracee>, Vec<Option<Vec<Thread>>>) = tracees.into_iter().unzip();
    let outsides = read_outsides(&tracees, seen, family, guards)?;
    install_stubs(&mut tracees)?;
    for tracee in &mut tracees {
        waits.of_restart_blocks(tracee)?;
    }
    let asked = tracees.iter_mut().zip(&outsides).map(|(tracee, outside)| Asked {
        tracee,
        vmas: &outside.vmas,
        seen: &outside.seen,
    });
    let answers = inside::ask(asked.collect())?;
    let of_one = |((tracee, outside), answers)| read_state_of(Inside::new(tracee, answers), outside, waits);
    tracees.into_iter().zip(outsides).zip(answers).map(of_one).collect()
}

/// Reads the rest of one process, after the look from outside and the answers from inside.
fn read_state_of(
    mut inside: Inside<'_>,
    outside: Outside,
    waits: &mut Waits,
) -> Result<ProcessImage, DumpError> {
    let Outside { vmas, guards, mut files, creds_of_threads, plans, told, seen } = outside;
    let pid = inside.pid();
    eventfds::complete(pid, &mut files);
    let status = status(pid)?;
    let stat = Stat::read(pid).map_err(DumpError::reading("stat", pid))?;
    let lost = inside.tracee.has_lost_its_leader().then(|| inside.tracee.process());
    let above_vdso = inside.tracee.handling_above_vdso(&vmas);
    let misc = read_misc(&inside, &told)?;
    let of_system = told.traits.clone();
    let contexts = memory::aio::read(inside.tracee, &vmas)?;
    let mm = MmImage { contexts, guards, ..read_mm(&inside, &stat, vmas, told)? };
    let (cpu_times, usage_us) = (cpu_clocks::seen(inside.tracee, &mm.auxv), inside.process.usage_us);
    let mut timers = timers::read(&mut inside)?;
    let next_timer_id = timers::next_id(&mut inside)?;
    // Signals are read after the timers, so that the signal of a timer that goes off meanwhile is not lost.
    let mut pending = pending(pid, true)?;
    let stopped_by = inside.settle_stop(&mut pending);
    let creds = read_creds(pid, &status, inside.process.securebits)?;
    let (seccomp, filters) = seccomp::read(&inside, &status)?;
    let mut threads = read_threads(&mut inside, &creds, creds_of_threads, plans, waits)?;
    for (thread, filters) in threads.iter_mut().zip(filters) {
        thread.seccomp_filters = filters;
    }
    let of_threads = threads.iter().flat_map(|thread| &thread.pending);
    timers::disarm_gone_off(&mut timers, pending.iter().chain(of_threads));
    let fs = read_fs(pid, &status)?;
    read_unshared(&inside, &fs, &seen, &mut threads)?;
    let traits = inside.traits_of_memory(&mm.vmas, &status, of_system)?;
    let innermost = |key| status.numbers(key).last().map(|&number| u64::from(number));
    let (actions, limits) = (inside.process.actions, inside.process.limits);
    let number = |n| stat.number(n).ok_or(DumpError::Strange { what: "stat", pid });
    let mut image = ProcessImage {
        pid: status.inner_id().unwrap_or(pid),
        ppid: 0,
        zombies: Vec::new(),
        pgid: innermost("NSpgid").map_or_else(|| number(5), Ok)? as i32,
        sid: innermost("NSsid").map_or_else(|| number(6), Ok)? as i32,
        exit_signal: number(38)? as i32,
        parent_tid: 0,
        mm,
        threads,
        signals: SignalsImage { actions, pending, stopped_by },
        timers,
        creds,
        seccomp,
        limits,
        fs,
        files,
        misc,
        shares: SharesImage::default(),
        report: ReportImage::default(),
        traits,
        supplement: SupplementImage {
            cpu_times,
            usage_us,
            next_timer_id,
            above_vdso,
            ..SupplementImage::default()
        },
    };
    if let Some(leader) = lost {
        add_lost_leader(leader, &mut image)?;
    }
    Ok(image)
}

/// Adds a leader that has ended before the other threads. The kernel has kept only its TID, name and status.
fn add_lost_leader(pid: i32, image: &mut ProcessImage) -> Result<(), DumpError> {
    let strange = || DumpError::Strange { what: "stat of its leader", pid };
    let stat = Stat::read(pid).map_err(DumpError::reading("stat", pid))?;
    let number = |n| stat.number(n).map(|number| number as i32).ok_or_else(strange);
    let first = image.threads.first().ok_or_else(strange)?;
    image.pid = status(pid)?.inner_id().unwrap_or(pid);
    // proc_pid_stat(5): exit_signal, exit_code.
    image.exit_signal = number(38)?;
    let leader = ThreadImage {
        tid: image.pid,
        regs: vec![0; first.regs.len()],
        wait_left_ns: None,
        sigmask: u64::MAX,
        rseq: RseqImage::default(),
        robust_list: (0, 0),
        clear_child_tid: 0,
        altstack: (0, libc::SS_DISABLE as u32, 0),
        pending: Vec::new(),
        comm: proc::read(pid, "comm").unwrap_or_default().trim_ascii_end().to_vec(),
        pdeathsig: 0,
        creds: None,
        apart: UnsharedImage { ended: Some(number(52)?), ..UnsharedImage::default() },
        ..first.clone()
    };
    image.threads.insert(0, leader);
    Ok(())
}

/// Facts of a frozen process that are read from outside, before anything runs in it.
struct Outside {
    vmas: Vec<Vma>,
    guards: Vec<(u64, u64)>,
    files: FilesImage,
    /// Credentials of all threads but the leader, without their securebits. `None`: the leader's.
    creds_of_threads: Vec<Option<CredsImage>>,
    /// Scheduling of all threads, the leader's first.
    plans: Vec<Plan>,
    told: ProcFiles,
    seen: KernelThreads,
}

/// The kernel's data of the threads, by TID. Empty if there are few threads, or if the kernel does not show them.
type KernelThreads = Arc<BTreeMap<i32, Thread>>;

/// Mappings of at least this length are searched for guard pages one by one, bytes.
const LARGE: u64 = 16 << 20;

/// Contents of small files of `/proc`.
struct ProcFiles {
    auxv: Vec<u8>,
    exe: Vec<u8>,
    coredump_filter: u32,
    personality: u32,
    oom_score_adj: i32,
    /// Control groups, login user id, and the session's nice value.
    traits: ProcessTraits,
}

impl ProcFiles {
    fn read(pid: i32) -> Result<ProcFiles, DumpError> {
        let mut exe = proc::link(pid, "exe").map_err(DumpError::reading("exe", pid))?;
        if let Some(path) = exe.strip_suffix(b" (deleted)")
            && !leads_there(pid, "exe", &exe)
        {
            exe = path.to_vec();
        }
        let traits = process_settings::from_outside(pid);
        Ok(ProcFiles {
            auxv: proc::read(pid, "auxv").map_err(DumpError::reading("auxv", pid))?,
            exe,
            coredump_filter: u32::from_str_radix(&text(pid, "coredump_filter"), 16).unwrap_or(0x33),
            personality: u32::from_str_radix(&text(pid, "personality"), 16).unwrap_or(0),
            oom_score_adj: text(pid, "oom_score_adj").parse().unwrap_or(0),
            traits,
        })
    }
}

/// Guard pages of a frozen process: starts and ends, in rising order. `known[0]` are mappings (starts and ends) whose
/// guard pages have been found before, and `known[1]` are these guard pages.
pub fn guards(pid: i32, vmas: &[Vma], known: &[Vec<(u64, u64)>; 2]) -> Result<Vec<(u64, u64)>, DumpError> {
    let failed = DumpError::reading("pagemap", pid);
    let large = vmas.iter().map(|vma| (vma.start, vma.end)).filter(|(start, end)| end - start >= LARGE);
    let is_large = |&&(start, end): &&(u64, u64)| end - start >= LARGE;
    let [mappings, guards] = known;
    let mappings: Vec<(u64, u64)> = mappings.iter().filter(is_large).copied().collect();
    let found = Scanner::open(pid).map_err(failed)?.guards(large, &mappings);
    let mut found = found.map_err(|errno| DumpError::Memory { pid, addr: 0, errno })?;
    // The scan has found the guard pages of small mappings again.
    let is_new = |&&(start, _): &&(u64, u64)| mappings.iter().any(|&(from, to)| from <= start && start < to);
    found.extend(guards.iter().filter(is_new));
    found.sort_unstable();
    Ok(found)
}

/// Facts of a frozen process that any thread may read. Its [`Tracee`] belongs to the tracer's thread.
struct ProcessFacts {
    seen: KernelThreads,
    pid: i32,
    /// TIDs of all threads but the leader.
    tids: Vec<i32>,
    stub: Option<(u64, u64)>,
    /// Text of `maps`.
    maps: Option<Vec<u8>>,
    guards: bool,
}

/// Reads all processes from outside, several at the same time.
fn read_outsides(
    tracees: &[&mut Tracee],
    seen: Vec<Option<Vec<Thread>>>,
    family: &Family,
    guards: bool,
) -> Result<Vec<Outside>, DumpError> {
    // Another process with the same memory may have changed it after this one was frozen. So the text of `maps`
    // counts only for a single process.
    let is_alone = tracees.len() == 1;
    let by_tid = |all: Vec<Thread>| Arc::new(all.into_iter().map(|thread| (thread.tid, thread)).collect());
    let known = |(tracee, seen): (&&mut Tracee, Option<Vec<Thread>>)| ProcessFacts {
        seen: seen.map(by_tid).unwrap_or_default(),
        pid: tracee.pid(),
        tids: (1..tracee.thread_count()).map(|i| tracee.tid(i)).collect(),
        stub: tracee.stub_range(),
        maps: tracee.maps_at_freeze().filter(|_| is_alone).map(<[u8]>::to_vec),
        guards,
    };
    let known: Vec<ProcessFacts> = tracees.iter().zip(seen).map(known).collect();
    let places: Vec<usize> = (0..known.len()).collect();
    let read = |at: usize| read_outside(&known[at], family);
    parallel::over_processes(&places, read).into_iter().collect()
}

/// Reads one process from outside. With many threads, memory is read at the same time as the rest.
fn read_outside(known: &ProcessFacts, family: &Family) -> Result<Outside, DumpError> {
    let (pid, tids) = (known.pid, known.tids.as_slice());
    const MANY: usize = 16;
    let seen = known.seen.clone();
    let leader = seen.get(&pid);
    let creds = || {
        let of_thread = |&tid: &i32| {
            if leader.zip(seen.get(&tid)).is_some_and(|(leader, thread)| thread.is_like(leader)) {
                return Ok(None);
            }
            let status = Status::of_thread(pid, tid).map_err(DumpError::reading("status", tid))?;
            read_creds(tid, &status, 0).map(Some)
        };
        let creds: Result<Vec<Option<CredsImage>>, DumpError> = tids.iter().map(of_thread).collect();
        (creds, std::iter::once(&pid).chain(tids).map(|&tid| Plan::of(tid)).collect::<Vec<Plan>>())
    };
    let memory = || {
        let vmas = match &known.maps {
            Some(maps) => inspect::mappings::read_knowing(pid, maps),
            None => inspect::mappings::read(pid),
        };
        let mut vmas = vmas.map_err(DumpError::reading("smaps", pid))?;
        inspect::mappings::forget_tracking(pid, &mut vmas);
        if let Some((at, len)) = known.stub {
            // An earlier stub is none of the process' own mappings.
            vmas.retain(|vma| vma.end <= at || vma.start >= at + len);
        }
        let guards = if known.guards { guards(pid, &vmas, &Default::default())? } else { Vec::new() };
        Ok::<_, DumpError>((vmas, guards))
    };
    let others = || {
        let files = inspect::files::read(pid, family);
        let files = files.map_err(DumpError::reading("fd", pid))?;
        Ok::<_, DumpError>((creds(), files, ProcFiles::read(pid)?))
    };
    // A single process does not share the CPUs with readers of its family.
    let (memory, others) = match known.maps.is_some() || tids.len() >= MANY {
        true => std::thread::scope(|scope| {
            let memory = scope.spawn(memory);
            let others = others();
            (memory.join().expect("who reads does not panic"), others)
        }),
        false => (memory(), others()),
    };
    let ((vmas, guards), ((creds_of_threads, plans), files, told)) = (memory?, others?);
    Ok(Outside { vmas, guards, files, creds_of_threads: creds_of_threads?, plans, told, seen })
}

/// A small file of `/proc/PID` without its line's end; empty if it cannot be read.
fn text(pid: i32, name: &str) -> String {
    proc::text(pid, name).unwrap_or_default().trim().to_string()
}

fn status(pid: i32) -> Result<Status, DumpError> {
    Status::read(pid).map_err(DumpError::reading("status", pid))
}

fn read_mm(inside: &Inside<'_>, stat: &Stat, vmas: Vec<Vma>, told: ProcFiles) -> Result<MmImage, DumpError> {
    let pid = inside.pid();
    let number = |n| stat.number(n).ok_or(DumpError::Strange { what: "stat", pid });
    // proc_pid_stat(5): the order of `struct prctl_mm_map` (linux/prctl.h).
    let layout = [
        number(26)?,
        number(27)?,
        number(45)?,
        number(46)?,
        number(47)?,
        inside.process.brk,
        number(28)?,
        number(48)?,
        number(49)?,
        number(50)?,
        number(51)?,
    ];
    let vdso = inside.read_vdso(&vmas);
    Ok(MmImage {
        vmas,
        guards: Vec::new(),
        layout,
        auxv: told.auxv,
        exe: told.exe,
        coredump_filter: told.coredump_filter,
        vdso,
        thp_disable: inside.process.thp_disable > 0,
        pkeys: inside.process.pkeys,
        contexts: Vec::new(),
    })
}

/// Whether a path is the file or directory that a link of a process leads to.
fn leads_there(pid: i32, link: &str, path: &[u8]) -> bool {
    let found = std::fs::metadata(format!("/proc/{pid}/{link}"));
    found.is_ok_and(|found| inspect::file_names::named_lately(pid, path, found.dev(), found.ino()))
}

fn read_fs(pid: i32, status: &Status) -> Result<FsImage, DumpError> {
    let mut cwd = proc::link(pid, "cwd").map_err(DumpError::reading("cwd", pid))?;
    let mut cwd_deleted = false;
    if let Some(path) = cwd.strip_suffix(b" (deleted)")
        // The name itself may end in ` (deleted)`.
        && !leads_there(pid, "cwd", &cwd)
    {
        cwd = path.to_vec();
        cwd_deleted = true;
    }
    let umask = status.umask();
    Ok(FsImage {
        cwd,
        cwd_deleted,
        root: proc::link(pid, "root").map_err(DumpError::reading("root", pid))?,
        umask: umask.ok_or(DumpError::Strange { what: "status (Umask)", pid })?,
    })
}

/// Reads working directories of threads that have their own.
fn read_unshared(
    inside: &Inside<'_>,
    leaders: &FsImage,
    seen: &KernelThreads,
    threads: &mut [ThreadImage],
) -> Result<(), DumpError> {
    let leader = inside.pid();
    let of_kernel = |tid: i32| seen.get(&tid).map(|thread| thread.shares.fs);
    let of_leader = of_kernel(leader);
    // The first thread with each working directory that is not the leader's: its TID outside and inside.
    let mut apart: Vec<(i32, i32)> = Vec::new();
    for (i, thread) in threads.iter_mut().enumerate().skip(1) {
        let tid = inside.original(i).tid;
        let same = |other: i32| kcmp::shared(other, tid, Shared::Fs) == Ok(true);
        let is_leaders = of_leader.is_some() && of_kernel(tid) == of_leader;
        if is_leaders || kcmp::shared(leader, tid, Shared::Fs) != Ok(false) {
            continue;
        }
        if let Some(&(_, first)) = apart.iter().find(|&&(first, _)| same(first)) {
            thread.apart.fs_with = first;
            continue;
        }
        let own = read_fs(tid, &status(tid)?)?;
        if own.root != leaders.root {
            return Err(TraceeError::Unfit { pid: leader, what: "a thread of it has another root" }.into());
        }
        thread.apart.fs = Some(own);
        apart.push((tid, thread.tid));
    }
    Ok(())
}

fn read_creds(pid: i32, status: &Status, securebits: u32) -> Result<CredsImage, DumpError> {
    let found = status.credentials(securebits);
    found.ok_or(DumpError::Strange { what: "status (ids, capabilities)", pid })
}

fn read_misc(inside: &Inside<'_>, told: &ProcFiles) -> Result<MiscImage, DumpError> {
    let pid = inside.pid();
    let uname = nix::sys::utsname::uname().map_err(DumpError::reading("uname", pid))?;
    Ok(MiscImage {
        personality: told.personality,
        dumpable: inside.process.dumpable,
        child_subreaper: inside.process.child_subreaper,
        oom_score_adj: told.oom_score_adj,
        utsname: inside.process.utsname.clone(),
        clocks_ns: inside.process.clocks,
        kernel: uname.release().to_string_lossy().into_owned(),
        cpu: CpuImage::here().clone(),
        membarrier: inside.process.membarrier,
    })
}

fn read_threads(
    inside: &mut Inside<'_>,
    leaders: &CredsImage,
    of_others: Vec<Option<CredsImage>>,
    plans: Vec<Plan>,
    waits: &mut Waits,
) -> Result<Vec<ThreadImage>, DumpError> {
    let mut threads = Vec::new();
    let of_all = std::iter::once(None).chain(of_others);
    for ((i, plan), own) in (0..inside.thread_count()).zip(plans).zip(of_all) {
        let securebits = inside.threads[i].securebits;
        let creds = own.map(|own| CredsImage { securebits, ..own }).filter(|own| own != leaders);
        threads.push(ThreadImage { creds, ..read_thread(inside, i, plan, waits)? });
    }
    Ok(threads)
}

/// Scheduling of a thread, and its list of robust futexes. Any thread may ask these of any other one.
struct Plan {
    robust_list: (u64, u64),
    sched: Vec<u8>,
    affinity: Vec<u8>,
    ioprio: u32,
}

impl Plan {
    fn of(tid: i32) -> Plan {
        Plan {
            robust_list: sched::robust_list(tid).unwrap_or_default(),
            sched: sched::attributes(tid).unwrap_or_default(),
            affinity: sched::affinity(tid).unwrap_or_default(),
            ioprio: sched::io_priority(tid).unwrap_or(0),
        }
    }
}

fn read_thread(
    inside: &mut Inside<'_>,
    i: usize,
    plan: Plan,
    waits: &mut Waits,
) -> Result<ThreadImage, DumpError> {
    let found = inside.original(i).clone();
    let tid = found.tid;
    let (regs, wait_left_ns) = inside.interrupted_call(i, waits);
    let asked = &inside.threads[i];
    Ok(ThreadImage {
        tid: asked.tid,
        regs: regs.0.to_vec(),
        wait_left_ns,
        xstate: found.xstate,
        sigmask: found.sigmask,
        rseq: found.rseq,
        robust_list: plan.robust_list,
        clear_child_tid: asked.clear_child_tid,
        altstack: asked.altstack,
        pending: pending(tid, false)?,
        comm: asked.comm.clone(),
        sched: plan.sched,
        affinity: plan.affinity,
        timer_slack_ns: asked.timer_slack_ns,
        ioprio: plan.ioprio,
        pdeathsig: asked.pdeathsig,
        creds: None,
        seccomp_mode: asked.seccomp_mode,
        seccomp_filters: Vec::new(),
        apart: UnsharedImage::default(),
        traits: asked.traits.clone(),
    })
}

/// Pending signals, oldest first.
fn pending(tid: i32, shared: bool) -> Result<Vec<Vec<u8>>, DumpError> {
    let mut out: Vec<Vec<u8>> = Vec::new();
    // `RLIMIT_SIGPENDING` limits the number too.
    while out.len() < 65_536 {
        let batch = ptrace::peek_siginfo(tid, out.len() as u64, shared)
            .map_err(|errno| TraceeError::kernel("PTRACE_PEEKSIGINFO", tid, errno))?;
        if batch.is_empty() {
            break;
        }
        out.extend(batch.iter().map(|info| info.to_vec()));
    }
    Ok(out)
}

/// Takes the next reply. There is one for each question.
fn next(replies: &mut impl Iterator<Item = Reply>) -> Reply {
    replies.next().expect("as many replies as questions, or must_each fails")
}
