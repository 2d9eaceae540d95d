//! Lists what a process has, and the reasons why it cannot be carried, without stopping it.
//!
//! The same rules judge a live process ([`inspect`]) and an image just read ([`image_blockers`]). A blocker that
//! appears between the two is therefore refused by name as well.

mod advice;
pub mod cpu;
mod descriptors;
mod memory;
mod processes;
pub mod sockets;
pub mod ties;

pub use advice::advice;
pub(crate) use descriptors::file_names;
pub use descriptors::{
    files, locks, marks, nameless, pipes, proc_files, route_sockets, shared_epolls, terminals, timers,
    urings, watches,
};
pub use memory::{mapped_files, mappings, objects, semaphores};
pub use processes::parallel;
pub use processes::{family, filters, limits, owners, process_settings, relations, shares, tree};

use crate::image::{FileKind, FilesImage, OpenFile, ProcessImage, Vma};
use linux::bpf::threads;
use linux::proc::status::Status;
use linux::{proc, vm_flags};
use processes::aio;
use processes::family::Family;
use std::borrow::Cow;
use std::fmt;
use std::io;

/// With fewer processes, learning what the kernel's flags of mappings mean takes longer than it saves.
const MANY_PROCESSES: usize = 24;
/// Most looks at a family that keeps changing. The blockers of the last look count.
const LOOKS: usize = 4;

/// The kind of [`Blocker`] for a device file of NVIDIA's. [`crate::gpu`] can take these from a process.
pub const GPU: &str = "gpu";

/// Whether a path is that of a device file of NVIDIA's.
pub fn is_gpu_file(path: &[u8]) -> bool {
    path.starts_with(b"/dev/nvidia")
}

/// One reason why a process cannot be carried.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Blocker {
    /// `fd`, `mapping`, `tree`, `namespace`, `kernel`, `identity`, `cpu`, `lock`, [`sockets::CONNECTION`], [`GPU`].
    pub kind: &'static str,
    /// The reason in words, naming the thing.
    pub what: String,
}

impl Blocker {
    /// The kind as people and their scripts see it: a socket is one of the open files.
    pub fn shown_kind(&self) -> &'static str {
        if self.kind == sockets::CONNECTION { "fd" } else { self.kind }
    }
}

impl fmt::Display for Blocker {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.what)
    }
}

/// Asks the file systems about the open files of processes that are about to be frozen. An answer from another node
/// takes longer than everything else that is read of a process, and is cached for a moment.
pub fn ask_ahead(pids: &[i32]) {
    let family = Family::of(pids.to_vec());
    for &pid in pids {
        // An error here comes again when it counts.
        let _ = files::read(pid, &family);
    }
}

/// The rules by which a process is judged: what an image, or the node that takes the process, can carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rules {
    /// The image must stand alone: nothing may be shared with a process that stays.
    Standalone,
    /// Files, pipes and the terminal stay open at home.
    Homed,
}

/// The mappings, files and threads of a process, and its blockers.
#[derive(Debug, Clone)]
pub struct Inventory {
    /// Bytes of memory that an image would hold; 0 if they were not counted ([`inspect_quickly`]).
    pub bytes: u64,
    /// Mappings.
    pub vmas: Vec<Vma>,
    /// Open files.
    pub files: FilesImage,
    /// Number of threads.
    pub threads: usize,
    /// Reasons why the process cannot be carried; empty if there are none.
    pub blockers: Vec<Blocker>,
}

impl Inventory {
    /// The inventory of a process that runs no program, or has ended.
    fn of_nothing(why: Blocker) -> Inventory {
        let files = FilesImage::default();
        Inventory { bytes: 0, vmas: Vec::new(), files, threads: 0, blockers: vec![why] }
    }
}

/// The reason why a process could not be examined.
#[derive(Debug, thiserror::Error)]
pub enum InventoryError {
    /// There is no such process, or it has ended.
    #[error("there is no process {0}")]
    Gone(i32),
    /// The process may not be examined.
    #[error("process {pid} cannot be looked at: {source}")]
    Io {
        /// PID of the process.
        pid: i32,
        /// The kernel's error.
        source: io::Error,
    },
}

impl InventoryError {
    fn from_io(pid: i32, error: io::Error) -> InventoryError {
        match error.raw_os_error() {
            Some(libc::ENOENT | libc::ESRCH) => InventoryError::Gone(pid),
            _ => InventoryError::Io { pid, source: error },
        }
    }
}

/// Looks at a process that is carried alone.
pub fn inspect(pid: i32, rules: Rules) -> Result<Inventory, InventoryError> {
    inspect_with(pid, rules, true)
}

/// Looks at a process that is about to be frozen, without the flags of mappings ([`mappings::read_quickly`]) and the
/// bytes of memory. Almost everything that the flags rule out has a name as well. The rest is refused when the flags
/// are read.
pub fn inspect_quickly(pid: i32, rules: Rules) -> Result<Inventory, InventoryError> {
    inspect_with(pid, rules, is_wanted_whole(rules))
}

/// Whether the flags of mappings and the bytes of memory are of use before the freeze. Only the flags tell whether a
/// guest's mappings are sealed, and the memory tells the cost of a move.
fn is_wanted_whole(rules: Rules) -> bool {
    rules == Rules::Homed
}

fn inspect_with(pid: i32, rules: Rules, whole: bool) -> Result<Inventory, InventoryError> {
    let family = Family::of(vec![pid]);
    let mut found = inspect_one(pid, rules, &family, whole)?;
    let of_sockets = sockets::blockers(&[(pid, &found.files)], &family, rules);
    found.blockers.extend(of_sockets.into_iter().map(|(_, blocker)| blocker));
    if rules == Rules::Standalone {
        let of_terminals = terminals::blockers(&[(pid, &found.files)], &family);
        let of_terminals = of_terminals.into_iter().chain(terminals::strangers(&[(pid, &found.files)]));
        found.blockers.extend(of_terminals.map(|(_, blocker)| blocker));
    }
    Ok(found)
}

/// Looks at a process and all its descendants, which are to be carried together. Parents come before their children.
/// Processes that end meanwhile are left out. `relatives`: see [`sockets::staying::of_internet`].
pub fn inspect_tree(
    root: i32,
    rules: Rules,
    relatives: &[i32],
) -> Result<Vec<(i32, Inventory)>, InventoryError> {
    inspect_tree_with(root, rules, relatives, is_wanted_whole(rules))
}

/// Like [`inspect_tree`], for a move that begins with its freeze. That finds the blockers which only the flags of mappings tell.
pub fn inspect_tree_quickly(
    root: i32,
    rules: Rules,
    relatives: &[i32],
) -> Result<Vec<(i32, Inventory)>, InventoryError> {
    inspect_tree_with(root, rules, relatives, false)
}

fn inspect_tree_with(
    root: i32,
    rules: Rules,
    relatives: &[i32],
    whole: bool,
) -> Result<Vec<(i32, Inventory)>, InventoryError> {
    let mut pids = tree::descendants(root);
    let mut looks = 0;
    loop {
        let found = inspect_family(&Family::of_tree(pids.clone()).with_relatives(relatives), rules, whole)?;
        looks += 1;
        if found.iter().all(|(_, one)| one.blockers.is_empty()) || looks == LOOKS {
            return Ok(found);
        }
        // A child that was born meanwhile looks like a stranger that shares things with its parent.
        let now = tree::descendants(root);
        if now == pids {
            return Ok(found);
        }
        pids = now;
    }
}

/// Looks at the present members of a family.
fn inspect_family(
    family: &Family,
    rules: Rules,
    whole: bool,
) -> Result<Vec<(i32, Inventory)>, InventoryError> {
    let Some(&root) = family.first() else { return Ok(Vec::new()) };
    if family.len() >= MANY_PROCESSES {
        vm_flags::prepare();
    }
    let mut found = vec![(root, inspect_one(root, rules, family, whole)?)];
    if family.len() > crate::image::MAX_PROCESSES {
        let what = format!("it has more than {} descendants", crate::image::MAX_PROCESSES);
        found[0].1.blockers.push(Blocker { kind: "tree", what });
        return Ok(found);
    }
    let look = |pid: i32| {
        let inventory = inspect_one(pid, rules, family, whole).ok()?;
        // A process without blockers was alive a moment ago.
        let ended = !inventory.blockers.is_empty()
            && Status::read(pid)
                .is_ok_and(|status| tree::has_ended(pid, &status) || tree::is_ending(pid, &status));
        (!ended).then_some((pid, inventory))
    };
    // The root was read first, by itself.
    found.extend(family.map(1, look).into_iter().flatten());
    let tables: Vec<(i32, &FilesImage)> =
        found.iter().map(|(pid, one)| (proc::live_tid(*pid), &one.files)).collect();
    let mut of_terminals = Vec::new();
    // In a move, both sides of a pseudo-terminal stay at home.
    if rules == Rules::Standalone {
        of_terminals = terminals::blockers(&tables, family);
        of_terminals.extend(terminals::strangers(&tables));
    }
    for (pid, blocker) in sockets::blockers(&tables, family, rules).into_iter().chain(of_terminals) {
        if let Some((_, inventory)) =
            found.iter_mut().find(|(other, _)| *other == pid || proc::live_tid(*other) == pid)
        {
            inventory.blockers.push(blocker);
        }
    }
    let of_root = &mut found[0].1.blockers;
    // At home the processes keep their sessions and groups.
    if rules == Rules::Standalone {
        let relations = tree::relations(family);
        relations::blockers(&relations, &tree::in_use, of_root);
        shares::alive(family, &relations, of_root);
    }
    if family.has(std::process::id() as i32) {
        let what = "this program is one of its descendants, and would stop itself".to_string();
        of_root.push(Blocker { kind: "tree", what });
    }
    Ok(found)
}

/// Looks at one process of a family that is carried together.
fn inspect_one(pid: i32, rules: Rules, family: &Family, whole: bool) -> Result<Inventory, InventoryError> {
    let look = || linux::vm_flags::prepare_beside(pid, || inspect_prepared(pid, rules, family, whole));
    for _ in 0..LOOKS {
        match look() {
            // An execve(2) has ended the thread that was looked at.
            Err(InventoryError::Gone(_)) if crate::tracee::await_program(pid, crate::tracee::STOP_LIMIT) => {}
            found => return found,
        }
    }
    look()
}

fn inspect_prepared(
    pid: i32,
    rules: Rules,
    family: &Family,
    whole: bool,
) -> Result<Inventory, InventoryError> {
    let io = |error| InventoryError::from_io(pid, error);
    let status = Status::read(pid).map_err(io)?;
    if let Some(whole) = tree::not_a_program(pid, &status, rules) {
        return Ok(Inventory::of_nothing(whole));
    }
    let live_tid = proc::live_tid(pid);
    let mut blockers = Vec::new();
    let vmas = if whole { mappings::read(live_tid) } else { mappings::read_quickly(live_tid) };
    let mut vmas = vmas.map_err(io)?;
    // Only the flags tell a semaphore, or a file whose other writers count.
    let is_written = |vma: &Vma| vma.shared && vma.prot & libc::PROT_WRITE as u32 != 0;
    if !whole && rules == Rules::Homed && vmas.iter().any(is_written) {
        vmas = mappings::read(live_tid).map_err(io)?;
    }
    mappings::forget_tracking(live_tid, &mut vmas);
    let mut files = files::read(live_tid, family).map_err(io)?;
    if rules == Rules::Homed {
        route_sockets::mark_idle(live_tid, &mut files);
    }
    let seen = threads::of_many(pid);
    tree::relatives(pid, &status, seen.as_deref(), family, rules, &mut blockers);
    tree::surroundings(live_tid, family, rules, &mut blockers);
    process_settings::outside(&status, &mut blockers);
    limits::blockers(live_tid, &status, &mut blockers);
    tree::threads(pid, &status, seen, rules, &mut blockers);
    timers::blockers(live_tid, family, &mut blockers);
    mappings::blockers(&vmas, rules, &mut blockers);
    // A move can leave semaphores at home, and asks `shared_outside` about those that go along.
    let may_stay = |vma: &Vma| rules == Rules::Homed && semaphores::file_of(vma).is_some();
    let carried: Cow<'_, [Vma]> = match vmas.iter().any(may_stay) {
        true => vmas.iter().filter(|vma| !may_stay(vma)).cloned().collect(),
        false => Cow::Borrowed(&vmas),
    };
    objects::blockers(live_tid, family, &carried, rules, &mut blockers);
    file_blockers(&files, rules, &mut blockers);
    blockers.extend(urings::blockers(&files, &vmas));
    locks::blockers(&files, rules, &mut blockers);
    nameless::blockers(live_tid, family, &files, rules, &mut blockers);
    if rules == Rules::Homed {
        mapped_files::blockers(live_tid, family, &carried, &mut blockers);
        blockers.extend(proc_files::blockers(&files, status.inner_id().unwrap_or(pid)));
        blockers.extend(urings::lack_of_room(live_tid, &files));
    }
    if rules == Rules::Standalone {
        aio::blockers(live_tid, &vmas, &mut blockers);
        locks::of_others(live_tid, family, &files, &mut blockers);
    }
    owners::outside(family, &files, rules, &mut blockers);
    // A process that ended meanwhile has no memory and no descriptor table, like every thread of the kernel. kcmp(2)
    // calls these shared, so the blockers found mean nothing.
    if let Some(whole) = tree::not_a_program(pid, &Status::read(pid).map_err(io)?, rules) {
        return Ok(Inventory::of_nothing(whole));
    }
    let bytes = if whole { mappings::occupied_bytes(live_tid, &vmas) } else { 0 };
    let threads = status.decimal("Threads").unwrap_or(1) as usize;
    Ok(Inventory { bytes, vmas, files, threads, blockers })
}

/// Blockers in an image that was just read from a frozen process.
pub fn image_blockers(image: &ProcessImage, rules: Rules) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    mappings::blockers(&image.mm.vmas, rules, &mut blockers);
    file_blockers(&image.files, rules, &mut blockers);
    if rules == Rules::Homed {
        blockers.extend(proc_files::half_read(&image.files));
        // The others have become a [`FileKind::MovingSocket`].
        let left = sockets::of_table(&image.files).into_iter();
        blockers.extend(left.map(|(_, fd, what)| Blocker { kind: "fd", what: format!("fd {fd}: {what}") }));
    } else {
        blockers.extend(urings::blockers(&image.files, &image.mm.vmas));
    }
    let unread = image.files.pipes.iter().map(|pipe| pipe.data.len()).sum::<usize>();
    if unread >= crate::image::codec::LIMIT {
        let what = format!("{} MiB are unread in its pipes, more than an image holds", unread >> 20);
        blockers.push(Blocker { kind: "fd", what });
    }
    locks::blockers(&image.files, rules, &mut blockers);
    tree::image_threads(image, rules, &mut blockers);
    process_settings::blockers(image, rules, &mut blockers);
    blockers
}

/// Blockers of frozen processes that have entered a namespace or another root since they were inspected, which no image tells. Each
/// comes with its process.
pub fn new_surroundings(pids: Vec<i32>, rules: Rules) -> Vec<(i32, Blocker)> {
    let family = Family::of(pids);
    let look = |pid: i32| {
        let mut found = Vec::new();
        tree::surroundings(pid, &family, rules, &mut found);
        found.into_iter().map(move |blocker| (pid, blocker))
    };
    family.map(0, look).into_iter().flatten().collect()
}

/// Blockers for a move that come from memory and mapped files which a process has in common with one outside of its family.
pub fn shared_outside(pid: i32, family: &Family, vmas: &[Vma], files: &FilesImage) -> Vec<Blocker> {
    let mut blockers = Vec::new();
    objects::blockers(pid, family, vmas, Rules::Homed, &mut blockers);
    nameless::blockers(pid, family, files, Rules::Homed, &mut blockers);
    mapped_files::blockers(pid, family, vmas, &mut blockers);
    blockers
}

fn file_blockers(files: &FilesImage, rules: Rules, blockers: &mut Vec<Blocker>) {
    for (fd, file) in files.numbered() {
        if let Some(why) = why_not_file(file, fd, rules) {
            let kind = if rules == Rules::Standalone && is_gpu_file(&file.link) { GPU } else { "fd" };
            blockers.push(Blocker { kind, what: format!("fd {fd}: {why}") });
        }
    }
}

fn why_not_file(file: &OpenFile, fd: i32, rules: Rules) -> Option<String> {
    let name = || String::from_utf8_lossy(&file.link).into_owned();
    if rules == Rules::Homed && (file.is_inotify() || file.is_queue()) {
        return None;
    }
    if let FileKind::Unsupported { what } = &file.kind {
        return Some(what.clone());
    }
    match rules {
        Rules::Homed if file.is_signal_driven() && !owners::goes_along(file) => {
            Some(owners::SIGNAL_DRIVEN.into())
        }
        Rules::Homed => match &file.kind {
            FileKind::Memfd if !file.locks.is_empty() => Some(format!("a memfd with a lock, {}", name())),
            FileKind::Regular { deleted: true } if file.link == b"/dev/zero (deleted)" => {
                Some("shared memory that was opened through /proc/PID/map_files".into())
            }
            FileKind::HugeMemfd => Some("a memfd of huge pages (MFD_HUGETLB)".into()),
            FileKind::Namespace => Some(format!("a kernel file, {}", name())),
            _ => None,
        },
        Rules::Standalone => match &file.kind {
            _ if crate::image::streams::source(file, fd).is_some() => None,
            FileKind::Pipe { internal: false } if fd > 2 && file.link.starts_with(b"/") => {
                Some(format!("the FIFO {}, whose other end is elsewhere", name()))
            }
            FileKind::Pipe { internal: false } if fd > 2 => Some("a pipe to another process".into()),
            _ => None,
        },
    }
}
