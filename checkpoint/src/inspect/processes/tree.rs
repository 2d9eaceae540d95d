//! A process' identity and relations: relatives, tracers, namespaces, threads.

use super::family::{Family, SHARED};
use super::parallel;
use super::relations::Relation;
use crate::image::ProcessImage;
use crate::image::shares::UnsharedImage;
use crate::inspect::{Blocker, Rules};
use linux::bpf::threads::{self, Thread};
use linux::kcmp::{self, Shared};
use linux::namespaces::Namespaces;
use linux::proc;
use linux::proc::status::{Stat, Status};
use linux::time_namespace::Offsets;
use std::collections::BTreeSet;
use std::fs;
use std::sync::OnceLock;
use std::time::Duration;

/// With more threads than this, looking at every process is cheaper than looking at every thread.
const MANY_THREADS: usize = 32;
/// Most threads that are examined.
const MAX_THREADS: usize = 16_384;
/// Looks at a thread in an uninterruptible wait before it counts as a blocker. A read from a disk is such a wait too,
/// and short.
const LOOKS: usize = 5;
/// Further looks at a thread that waits in vfork(2) for its child. No stop reaches it before the child is done.
const LOOKS_IN_VFORK: usize = 200;
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);

/// The reason why a process is no running program and has nothing to examine; `None` if it is one.
pub fn not_a_program(pid: i32, status: &Status, rules: Rules) -> Option<Blocker> {
    let has_others = || proc::tids(pid).is_ok_and(|tids| tids.len() > 1);
    let what = match status.state() {
        'Z' if has_others() && rules == Rules::Standalone && proc::live_tid(pid) != pid => return None,
        'Z' if has_others() => {
            format!("the first thread of process {pid} has ended, and the others run on")
        }
        'Z' => format!("process {pid} has ended and waits for its parent (a zombie)"),
        'X' => format!("process {pid} has ended"),
        _ if status.line("VmSize").is_some() => return None,
        _ if is_kernel_thread(pid) => format!("process {pid} is a thread of the kernel"),
        // An ending process loses its memory first, and its state is "running" to the last (exit_mm in kernel/exit.c).
        _ => format!("process {pid} has ended"),
    };
    Some(Blocker { kind: "kernel", what })
}

/// Whether a process without memory is a thread of the kernel, by its flags in `stat`. Any other one is about to end.
fn is_kernel_thread(pid: i32) -> bool {
    /// include/linux/sched.h; the same since Linux 2.6.27.
    const PF_KTHREAD: u64 = 0x0020_0000;
    Stat::read(pid).ok().and_then(|stat| stat.number(9)).is_some_and(|flags| flags & PF_KTHREAD != 0)
}

/// Whether a process has ended with all its threads: it is a zombie or beyond.
pub fn has_ended(pid: i32, status: &Status) -> bool {
    matches!(status.state(), 'Z' | 'X') && !lives(pid)
}

/// Whether a process has given its memory back and is about to be a zombie. On a busy machine, or with many pages,
/// that takes a while (`exit_mm`, kernel/exit.c).
pub fn is_ending(pid: i32, status: &Status) -> bool {
    let has_memory = |status: &Status| status.line("VmSize").is_some();
    // The second look is for a new leader, as in `lives`.
    !has_memory(status)
        && !is_kernel_thread(pid)
        && is_alone(pid)
        && !Status::read(pid).is_ok_and(|now| has_memory(&now))
}

/// Whether a process has no thread beside its first.
pub fn is_alone(pid: i32) -> bool {
    proc::tids(pid).map_or(0, |tids| tids.len()) <= 1
}

/// Whether a process exists and has a thread that has not ended.
pub fn lives(pid: i32) -> bool {
    // `stat` is cheaper to read than `status`.
    let leader_lives = || Stat::read(pid).map(|stat| !matches!(stat.field(3), Some("Z" | "X")));
    // The last other thread may have become the leader meanwhile, by execve(2).
    leader_lives().is_ok_and(|lives| lives || !is_alone(pid) || leader_lives().unwrap_or(false))
}

/// The children of all threads of a process, zombies too.
pub fn children(pid: i32) -> Vec<i32> {
    children_of_threads(pid).into_iter().map(|(_, child)| child).collect()
}

/// The children of a process, each with the thread that it is a child of. The thread is 0 if there are too many
/// threads to look at each.
pub fn children_of_threads(pid: i32) -> Vec<(i32, i32)> {
    children_of(pid, threads::of_many(pid).as_deref())
}

/// The children of a process, like [`children_of_threads`]. `seen`: the threads, if the kernel has just described them.
pub fn children_of(pid: i32, seen: Option<&[Thread]>) -> Vec<(i32, i32)> {
    let mut all = all_children(pid, seen);
    all.retain(|(_, child)| LEFT_OUT.get() != Some(child));
    all
}

static LEFT_OUT: OnceLock<i32> = OnceLock::new();

/// From now on this process is nobody's child. That is for the command by which a process saves itself.
pub fn leave_out(pid: i32) {
    LEFT_OUT.get_or_init(|| pid);
}

fn all_children(pid: i32, seen: Option<&[Thread]>) -> Vec<(i32, i32)> {
    let with_some = |all: &[Thread]| all.iter().filter(|one| one.has_children).map(|one| one.tid).collect();
    let tids: Vec<i32> = seen.map_or_else(|| proc::tids(pid).unwrap_or_default(), with_some);
    if tids.len() > MANY_THREADS {
        let is_parent =
            |&other: &i32| Stat::read(other).ok().and_then(|stat| stat.number(4)) == Some(pid as u64);
        return proc::pids().into_iter().filter(is_parent).map(|child| (0, child)).collect();
    }
    let of_thread = |tid: i32| {
        let text = proc::read(pid, &format!("task/{tid}/children")).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let children = text.split_ascii_whitespace().filter_map(|word| word.parse().ok());
        children.map(|child| (tid, child)).collect::<Vec<(i32, i32)>>()
    };
    tids.into_iter().flat_map(of_thread).collect()
}

/// Sessions and groups of these processes. Processes that are gone are left out.
pub fn relations(family: &[i32]) -> Vec<Relation> {
    let of_one = |&pid: &i32| {
        let stat = Stat::read(pid).ok()?;
        let number = |n| stat.number(n).map(|number| number as i32);
        let ended = stat.field(3) == Some("Z") && !lives(pid);
        Some(Relation { pid, ppid: number(4)?, pgid: number(5)?, sid: number(6)?, ended })
    };
    family.iter().filter_map(of_one).collect()
}

/// Whether a process or thread has this number.
pub fn in_use(id: i32) -> bool {
    std::path::Path::new(&format!("/proc/{id}")).exists()
}

/// A process and its descendants, parents first; at most one more than an image may hold.
pub fn descendants(root: i32) -> Vec<i32> {
    let mut family = vec![root];
    let mut known = BTreeSet::from([root]);
    let mut at = 0;
    while at < family.len() && family.len() <= crate::image::MAX_PROCESSES {
        family.extend(children(family[at]).into_iter().filter(|&child| known.insert(child)));
        at += 1;
    }
    family
}

/// Names children outside the family, and what the process shares with others.
pub fn relatives(
    pid: i32,
    status: &Status,
    seen: Option<&[Thread]>,
    family: &Family,
    rules: Rules,
    blockers: &mut Vec<Blocker>,
) {
    let children: Vec<i32> = children_of(pid, seen)
        .into_iter()
        .map(|(_, child)| child)
        .filter(|&child| !family.has(child))
        .collect();
    // A child forked since the family was counted is found again when the processes stand still.
    if !children.is_empty() && family.len() <= 1 {
        let list: Vec<String> = children.iter().take(5).map(i32::to_string).collect();
        let more = if children.len() > 5 { ", …" } else { "" };
        let what = format!(
            "it has child processes ({}{more}): only a process without children moves",
            list.join(", ")
        );
        blockers.push(Blocker { kind: "tree", what });
    }
    let parent = status.decimal("PPid").unwrap_or(0) as i32;
    for (what, other) in family.sharing_with(proc::live_tid(pid)) {
        if rules == Rules::Standalone && family.has(other) {
            // A restore makes these processes so that they share it again.
            continue;
        }
        let whom = if other == parent { "its parent, process" } else { "process" };
        let what = format!("it shares {} with {whom} {other}", SHARED[what].1);
        blockers.push(Blocker { kind: "tree", what });
    }
}

/// Names namespaces other than [`Family::namespaces`], and a root other than theirs. A time namespace only shifts clocks, and
/// an image holds the offsets: they must be the same for the whole family.
pub fn surroundings(pid: i32, family: &Family, rules: Rules, blockers: &mut Vec<Blocker>) {
    let name_of = |whose: &str, name: &str| fs::read_link(format!("/proc/{whose}/ns/{name}")).ok();
    let theirs = pid.to_string();
    for name in Namespaces::of(pid).differences(family.namespaces(rules)) {
        let what = format!("it is in another {name} namespace (a container?)");
        blockers.push(Blocker { kind: "namespace", what });
    }
    if let Some((root, clocks)) = family.clocks_of_root()
        && name_of(&theirs, "time") != clocks
        && Offsets::of(pid).ok() != Offsets::of(root).ok()
    {
        let what = format!("its clocks are not those of process {root} (another time namespace)");
        blockers.push(Blocker { kind: "namespace", what });
    }
    for (now, later) in [("pid", "pid_for_children"), ("time", "time_for_children")] {
        // The kernel does not show a PID namespace that has no process yet (pid_namespaces(7)).
        let known = name_of(&theirs, now);
        if known.is_some() && known != name_of(&theirs, later) {
            let what = format!("its children will be in another {now} namespace (unshare)");
            blockers.push(Blocker { kind: "namespace", what });
        }
    }
    if proc::link(pid, "cwd").is_err_and(|error| error.raw_os_error() == Some(libc::ENAMETOOLONG)) {
        blockers.push(Blocker {
            kind: "fd",
            what: "its working directory has a path of more than 4095 bytes".into(),
        });
    }
    if rules == Rules::Homed
        && let Ok(root) = proc::link(pid, "root")
        && root != b"/"
    {
        let what = format!("its root is {} (chroot)", String::from_utf8_lossy(&root));
        blockers.push(Blocker { kind: "namespace", what });
    }
    if is_32_bit(pid) {
        blockers.push(Blocker { kind: "kernel", what: "it is a 32-bit program".into() });
    }
}

fn is_32_bit(pid: i32) -> bool {
    use std::io::Read;
    let mut head = [0; 5];
    let read = fs::File::open(format!("/proc/{pid}/exe")).and_then(|mut file| file.read_exact(&mut head));
    read.is_ok() && head == [0x7f, b'E', b'L', b'F', 1]
}

/// Lines of `status` that must be equal in all threads of a guest: a deputy's new threads have the leader's
/// credentials.
const SAME_IN_ALL: [&str; 9] =
    ["Uid", "Gid", "Groups", "CapInh", "CapPrm", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs"];

/// Names blockers of single threads: tracers, filters, credentials, long waits.
pub fn threads(
    pid: i32,
    status: &Status,
    seen: Option<Vec<Thread>>,
    rules: Rules,
    blockers: &mut Vec<Blocker>,
) {
    let live_tid = proc::live_tid(pid);
    let ExaminedThreads { mut tids, waiting } = who_is_looked_at(pid, live_tid, seen.unwrap_or_default());
    tids.truncate(MAX_THREADS);
    // A single thread is compared with nothing.
    let places = if tids.len() > 1 { namespaces(pid, live_tid) } else { Places::default() };
    let mut looked = parallel::over(&tids, |tid| {
        // A thread that has ended meanwhile has no blockers.
        let thread = proc::Dir::open(pid, &format!("task/{tid}"));
        let thread = thread.and_then(|dir| Ok((Status::parse(&dir.read("status")?), dir)));
        let Ok((thread, dir)) = thread else { return (false, None) };
        let found = of_thread(tid, &thread, status, rules)
            .or_else(|| of_its_own((pid, live_tid), tid, rules))
            .or_else(|| elsewhere((pid, live_tid), tid, &dir, &places));
        (thread.state() == 'D', found)
    });
    // One thread's blocker is enough: the others are mostly alike.
    if let Some((kind, what)) = looked.iter_mut().find_map(|(_, found)| found.take()) {
        blockers.push(Blocker { kind, what });
    }
    let found = tids.into_iter().zip(looked).filter(|(_, (waits, _))| *waits).map(|(tid, _)| tid);
    if let Some(tid) = waiting.into_iter().chain(found).find(|&tid| keeps_waiting(tid)) {
        let what = match proc::is_in_vfork(tid) {
            true => format!("thread {tid} is in vfork(2), until its child runs another program or ends"),
            false => {
                let place = fs::read_to_string(format!("/proc/{tid}/wchan")).unwrap_or_default();
                format!("thread {tid} is in an uninterruptible wait ({})", place.trim())
            }
        };
        blockers.push(Blocker { kind: "kernel", what });
    }
}

/// The threads of a process, by how closely they must be examined.
struct ExaminedThreads {
    tids: Vec<i32>,
    /// Other threads that wait uninterruptibly.
    waiting: Vec<i32>,
}

/// Selects the threads to examine. Of many threads, the kernel tells which have nothing that the process has not.
fn who_is_looked_at(pid: i32, live_tid: i32, all: Vec<Thread>) -> ExaminedThreads {
    let Some(first) = all.iter().find(|thread| thread.tid == live_tid).cloned() else {
        return ExaminedThreads { tids: proc::tids(pid).unwrap_or_default(), waiting: Vec::new() };
    };
    let is_alike = |thread: &Thread| {
        thread.tid != live_tid && thread.tid != pid && !thread.is_traced && thread.is_like(&first)
    };
    let (alike, others): (Vec<Thread>, Vec<Thread>) = all.into_iter().partition(is_alike);
    let waits = |thread: &Thread| thread.state & Thread::UNINTERRUPTIBLE != 0;
    let waiting = alike.iter().filter(|thread| waits(thread)).map(|thread| thread.tid).collect();
    ExaminedThreads { tids: others.iter().map(|thread| thread.tid).collect(), waiting }
}

/// Namespaces that a thread can leave by itself (unshare(2), setns(2)). To leave the mount namespace, it must have a
/// working directory of its own. All other namespaces are those of the process.
const OF_THREADS: [&str; 6] = ["net", "ipc", "uts", "cgroup", "pid_for_children", "time_for_children"];

/// Targets of the links in `/proc/TID/ns`, in the order of [`OF_THREADS`]; `None` if a link cannot be read.
type Places = [Option<Vec<u8>>; OF_THREADS.len()];

fn namespaces(pid: i32, tid: i32) -> Places {
    let dir = proc::Dir::open(pid, &format!("task/{tid}/ns"));
    dir.map_or_else(|_| Places::default(), |dir| OF_THREADS.map(|name| dir.link(name).ok()))
}

/// The blocker of a thread that has left a namespace of its process. Nothing that `/proc` tells of the process shows
/// this.
fn elsewhere(
    (pid, live_tid): (i32, i32),
    tid: i32,
    dir: &proc::Dir,
    places: &Places,
) -> Option<(&'static str, String)> {
    if tid == pid || tid == live_tid {
        return None;
    }
    // A thread that has ended is in no namespace.
    let own = dir.dir("ns").ok()?;
    let differs = |name: &str, of_process: &Option<Vec<u8>>| {
        let of_thread = own.link(name).ok();
        // The link of a PID namespace can be read only if a process is in it. A thread that has ended has no links at
        // all.
        of_thread != *of_process && (of_thread.is_some() || own.link("net").is_ok())
    };
    let found =
        OF_THREADS.iter().zip(places).find(|(name, place)| differs(name, place)).map(|(name, _)| *name);
    let mounts = || {
        let of_process = || proc::link(live_tid, "ns/mnt").ok();
        kcmp::shared(live_tid, tid, Shared::Fs) == Ok(false) && differs("mnt", &of_process())
    };
    let name = found.or_else(|| mounts().then_some("mnt"))?.trim_end_matches("_for_children");
    let what = format!("thread {tid} has left the {name} namespace of its process (unshare)");
    Some(("namespace", what))
}

/// The blocker of a thread that does not share its descriptor table or working directory with its process
/// (unshare(2)).
fn of_its_own((pid, live_tid): (i32, i32), tid: i32, rules: Rules) -> Option<(&'static str, String)> {
    // A leader that has ended has nothing to compare with, and is reported by itself.
    let apart = |what| tid != pid && tid != live_tid && kcmp::shared(live_tid, tid, what) == Ok(false);
    if apart(Shared::Files) {
        return Some(("tree", format!("thread {tid} has a descriptor table of its own (unshare)")));
    }
    if !apart(Shared::Fs) {
        return None;
    }
    if rules == Rules::Homed {
        return Some(("tree", format!("thread {tid} has a working directory of its own (unshare)")));
    }
    let of = |tid: i32, name: &str| fs::read_link(format!("/proc/{tid}/{name}")).ok();
    if of(tid, "root") != of(live_tid, "root") {
        return Some(("tree", format!("thread {tid} has a root of its own (chroot)")));
    }
    let others = proc::pids().into_iter().filter(|&other| other != pid);
    let sharer = others
        .flat_map(|other| proc::tids(other).unwrap_or_default())
        .find(|&other| kcmp::shared(tid, other, Shared::Fs) == Ok(true))?;
    // A restore makes threads from each other, so they can share a directory. It makes processes from their parents.
    let what =
        format!("thread {tid} shares its own working directory with thread {sharer} of another process");
    Some(("tree", what))
}

/// Names blockers of the threads in an image.
pub fn image_threads(image: &ProcessImage, rules: Rules, blockers: &mut Vec<Blocker>) {
    if image.seccomp.filters.iter().any(super::filters::asks_a_supervisor) {
        let what = "its seccomp filter asks a supervisor (SECCOMP_RET_USER_NOTIF)".into();
        blockers.push(Blocker { kind: "kernel", what });
    }
    if rules == Rules::Homed {
        if image.threads.iter().any(|thread| thread.seccomp_mode == 1) {
            blockers.push(Blocker { kind: "kernel", what: STRICT_MODE.into() });
        }
        if let Some((with, _, what)) = image.shares.each().into_iter().find(|&(with, ..)| with != 0) {
            let what = format!("it shares {what} with process {with}");
            blockers.push(Blocker { kind: "tree", what });
        }
        // A process whose first thread has ended can come home.
        let is_apart = |apart: &UnsharedImage| {
            *apart != UnsharedImage { ended: apart.ended, ..UnsharedImage::default() }
        };
        if let Some(thread) = image.threads.iter().find(|thread| is_apart(&thread.apart)) {
            let what = format!("thread {} has a working directory of its own (unshare)", thread.tid);
            blockers.push(Blocker { kind: "tree", what });
        }
        if let Some(thread) = image.threads.iter().find(|thread| thread.creds.is_some()) {
            let what = format!("thread {} has other credentials than the process", thread.tid);
            blockers.push(Blocker { kind: "identity", what });
        }
    }
}

const STRICT_MODE: &str = "it is in seccomp's strict mode";

/// Whether this program may read and suspend other processes' filters (ptrace(2),
/// `PTRACE_O_SUSPEND_SECCOMP`).
fn may_suspend_filters() -> bool {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    Status::read(std::process::id() as i32).is_ok_and(|own| {
        own.decimal("Seccomp") == Some(0) && own.mask("CapEff").unwrap_or(0) & CAP_SYS_ADMIN != 0
    })
}

const TRACED_BY: &str = "it is traced by process ";

/// The tracer that the words of a blocker name.
pub fn tracer_in(what: &str) -> Option<i32> {
    what.split_once(TRACED_BY)?.1.split(' ').next()?.parse().ok()
}

fn of_thread(tid: i32, thread: &Status, process: &Status, rules: Rules) -> Option<(&'static str, String)> {
    if let Some(tracer @ 1..) = thread.decimal("TracerPid") {
        return Some(("kernel", format!("{TRACED_BY}{tracer} (a debugger or strace)")));
    }
    match thread.decimal("Seccomp") {
        Some(0) | None => {}
        Some(1) if rules == Rules::Homed => return Some(("kernel", STRICT_MODE.into())),
        Some(_) if may_suspend_filters() => {}
        Some(_) => {
            let what = "it has a seccomp filter, which takes CAP_SYS_ADMIN and no filter here to read";
            return Some(("kernel", what.into()));
        }
    }
    if thread.line("x86_Thread_features").is_some_and(|line| line.contains("shstk")) {
        return Some(("cpu", "it has a shadow stack (CET), which is not carried".into()));
    }
    if rules == Rules::Standalone {
        return None;
    }
    let different = SAME_IN_ALL.into_iter().find(|key| thread.line(key) != process.line(key))?;
    Some(("identity", format!("thread {tid} has other credentials than the process ({different})")))
}

fn keeps_waiting(tid: i32) -> bool {
    let waits = |_| {
        std::thread::sleep(BETWEEN_LOOKS);
        Status::read(tid).is_ok_and(|status| status.state() == 'D')
    };
    (0..LOOKS).all(waits) && (!proc::is_in_vfork(tid) || (0..LOOKS_IN_VFORK).all(waits))
}
