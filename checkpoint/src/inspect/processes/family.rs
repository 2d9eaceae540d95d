//! The processes that are carried together, with the facts that are gathered once for all of them. A fact that takes a
//! look at every process of the machine must not be gathered again for each member.

use super::parallel;
use crate::image::{Backing, Vma};
use crate::inspect::Rules;
use linux::file_identity::{self, Identity};
use linux::kcmp::{self, Shared};
use linux::namespaces::Namespaces;
use linux::proc::fdinfo::FdInfo;
use linux::proc::status::Stat;
use linux::proc::{self, maps};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Deref;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The processes that are carried together, parents before their children. It can be used as a slice of their PIDs.
#[derive(Debug, Default)]
pub struct Family {
    pids: Vec<i32>,
    members: BTreeSet<i32>,
    /// Other processes of the job that a move leaves behind.
    pub(crate) relatives: Vec<i32>,
    /// All descendants of the root are carried, including those born after the count.
    grows: bool,
    /// Other processes that are known to have no memory or mapped file in common with the family.
    cleared: BTreeSet<i32>,
    /// No program outside has an end of the family's pipes.
    owns_pipes: bool,
    pipes_outside: Outside<u64>,
    two_ended: OnceLock<Option<BTreeSet<u64>>>,
    fifos_outside: Outside<(u64, u64)>,
    sharers: OnceLock<Sharers>,
    anonymous: OnceLock<BTreeMap<u64, Vec<i32>>>,
    namespaces: OnceLock<Namespaces>,
    clocks: OnceLock<(i32, Option<PathBuf>)>,
    open_outside: OnceLock<BTreeMap<(u64, u64), Holders>>,
    mapped_outside: OnceLock<Vec<Mapping>>,
}

/// Files that processes outside of the family had open when they were first looked at.
#[derive(Debug, Default)]
struct Outside<T> {
    ancestors: OnceLock<BTreeSet<T>>,
    all: OnceLock<BTreeSet<T>>,
}

/// Things that processes can share, each with its name in messages.
pub const SHARED: [(Shared, &str); 3] = [
    (Shared::Memory, "its memory (vfork or clone)"),
    (Shared::Files, "its descriptor table"),
    (Shared::Fs, "its working directory"),
];

/// Processes that have a file open, each with its descriptor.
type Holders = Vec<(i32, i32)>;

/// For each of [`SHARED`], the sets of processes that share it. Each set has at least two.
type Sharers = [Vec<Vec<i32>>; SHARED.len()];

impl Deref for Family {
    type Target = [i32];

    fn deref(&self) -> &[i32] {
        &self.pids
    }
}

impl Family {
    /// A family of these processes, the root first.
    pub fn of(pids: Vec<i32>) -> Family {
        Family { members: pids.iter().copied().collect(), pids, ..Family::default() }
    }

    /// A family of a root with all its descendants. A descendant born after they were counted belongs to it too.
    pub fn of_tree(pids: Vec<i32>) -> Family {
        Family { grows: true, ..Family::of(pids) }
    }

    /// Names the other processes of its job.
    pub fn with_relatives(self, relatives: &[i32]) -> Family {
        Family { relatives: relatives.to_vec(), ..self }
    }

    /// Spares these processes the looks for common memory and mapped files.
    pub fn with_cleared(self, cleared: BTreeSet<i32>) -> Family {
        Family { cleared, ..self }
    }

    /// Says whether all pipes without a name are the family's own. A copy of an end that a tracer has then counts for nothing.
    pub fn owning_pipes(self, owns_pipes: bool) -> Family {
        Family { owns_pipes, ..self }
    }

    /// See [`Family::owning_pipes`].
    pub fn owns_pipes(&self) -> bool {
        self.owns_pipes
    }

    /// The other processes of the machine that are not cleared.
    pub fn outsiders(&self) -> impl Iterator<Item = i32> {
        proc::pids().into_iter().filter(|&other| !self.has(other) && !self.cleared.contains(&other))
    }

    /// Whether a process that was not counted belongs to the family all the same: a descendant born meanwhile, or a
    /// process that is gone.
    pub fn is_newcomer(&self, pid: i32) -> bool {
        /// Bound on the generations looked at.
        const MOST: usize = 1 << 16;
        self.grows && (parent(pid).is_none() || line_of(pid).take(MOST).any(|pid| self.has(pid)))
    }

    /// Whether a process is in the family.
    pub fn has(&self, pid: i32) -> bool {
        self.members.contains(&pid)
    }

    /// Results of `look` for the members from index `first` on, in their order.
    pub fn map<T: Send>(&self, first: usize, look: impl Fn(i32) -> T + Sync) -> Vec<T> {
        parallel::over(self.pids.get(first..).unwrap_or_default(), look)
    }

    /// Whether a process outside has an end of the pipe with this inode number.
    pub fn is_pipe_outside(&self, pipe: u64) -> bool {
        self.is_outside(&self.pipes_outside, pipes_of, &pipe)
    }

    /// Whether the members may have both ends of the pipe with this inode number, as of the first call. An end may be in flight
    /// in any socket.
    pub fn may_have_both_ends(&self, pipe: u64) -> bool {
        let found = self.two_ended.get_or_init(|| {
            let mut ends: BTreeMap<u64, u32> = BTreeMap::new();
            for entry in self.iter().flat_map(|&pid| descriptors_of(pid)) {
                let Ok(link) = fs::read_link(entry.path()) else { continue };
                if link.as_os_str().as_encoded_bytes().starts_with(b"socket:") {
                    return None;
                }
                if let Some(pipe) = pipe_named(&link) {
                    // The rights of the link are those of the open file (proc_pid_fd(5)).
                    *ends.entry(pipe).or_default() |= entry.metadata().map_or(0, |link| link.mode());
                }
            }
            let both = libc::S_IRUSR | libc::S_IWUSR;
            Some(ends.into_iter().filter(|(_, rights)| rights & both == both).map(|(pipe, _)| pipe).collect())
        });
        found.as_ref().is_none_or(|pipes| pipes.contains(&pipe))
    }

    /// Whether a process outside has an end of the FIFO with this device and inode number.
    pub fn is_fifo_outside(&self, fifo: (u64, u64)) -> bool {
        self.is_outside(&self.fifos_outside, fifos_of, &fifo)
    }

    /// Most files in common are inherited, such as those of make's job server. So the nearest ancestors are asked first.
    fn is_outside<T: Ord>(&self, known: &Outside<T>, files_of: fn(i32) -> Vec<T>, file: &T) -> bool {
        const NEAREST: usize = 4;
        let of =
            |pids: Vec<i32>| pids.into_iter().filter(|&other| !self.has(other)).flat_map(files_of).collect();
        let above =
            || self.first().into_iter().flat_map(|&root| line_of(root).skip(1).take(NEAREST)).collect();
        known.ancestors.get_or_init(|| of(above())).contains(file)
            || known.all.get_or_init(|| of(proc::pids())).contains(file)
    }

    /// The number by which `/proc` knows the root ([`proc::live_tid`]), and its time namespace.
    pub fn clocks_of_root(&self) -> Option<(i32, Option<PathBuf>)> {
        let root = *self.first()?;
        let found = self.clocks.get_or_init(|| {
            let live_tid = proc::live_tid(root);
            (live_tid, fs::read_link(format!("/proc/{live_tid}/ns/time")).ok())
        });
        Some(found.clone())
    }

    /// The namespaces that all members must be in: the root's for a move, and this program's for an image.
    pub fn namespaces(&self, rules: Rules) -> &Namespaces {
        let root = self.first().filter(|_| rules == Rules::Homed).map(|&root| proc::live_tid(root));
        self.namespaces.get_or_init(|| Namespaces::of(root.unwrap_or(std::process::id() as i32)))
    }

    /// The processes outside that map shared anonymous memory, by its number.
    pub fn anonymous_memory(&self) -> &BTreeMap<u64, Vec<i32>> {
        self.anonymous.get_or_init(|| {
            let mut found: BTreeMap<u64, Vec<i32>> = BTreeMap::new();
            for pid in self.outsiders() {
                // A process that has ended maps nothing.
                let Ok(text) = proc::read(pid, "maps") else { continue };
                let is_shown = |word: &[u8]| word == b"/dev/zero" || word == b"/anon_hug";
                if !text.windows(9).any(is_shown) {
                    continue;
                }
                // A private mapping is that of a shepherd which follows the memory.
                let ids: BTreeSet<u64> = maps::parse(&text)
                    .iter()
                    .filter(|vma| vma.shared)
                    .filter_map(Vma::anonymous_id)
                    .collect();
                ids.into_iter().for_each(|id| found.entry(id).or_default().push(pid));
            }
            found
        })
    }

    /// Files with a name, present or former, that processes outside have open, by device and inode number. Each comes
    /// with the PIDs and descriptors that have it, as of the first call. This program's own descriptors are left out.
    pub fn open_outside(&self) -> &BTreeMap<(u64, u64), Vec<(i32, i32)>> {
        self.open_outside.get_or_init(|| {
            let mut found: BTreeMap<(u64, u64), Vec<(i32, i32)>> = BTreeMap::new();
            for pid in self.outsiders().filter(|&other| !is_ours(other)) {
                for (fd, file) in named_files_of(pid) {
                    found.entry((file.dev, file.ino)).or_default().push((pid, fd));
                }
            }
            found
        })
    }

    /// The processes outside that can read or write a file through a descriptor, each with whether it can write.
    pub fn openers_outside(&self, file: (u64, u64)) -> impl Iterator<Item = (i32, bool)> {
        self.open_outside().get(&file).into_iter().flatten().filter_map(|&(pid, fd)| {
            let flags = FdInfo::parse(&proc::read(pid, &format!("fdinfo/{fd}")).ok()?)?.flags as i32;
            (flags & libc::O_PATH == 0).then_some((pid, flags & libc::O_ACCMODE != libc::O_RDONLY))
        })
    }

    /// The processes outside that map a file, as of the first call. Its device and inode number are those of stat(2). This
    /// program is left out.
    pub fn mappers_outside(&self, file: (u64, u64)) -> impl Iterator<Item = i32> {
        self.mappings_outside(file).map(|it| it.pid)
    }

    /// Those of [`Family::mappers_outside`] that have opened the file for writing.
    pub fn writing_mappers_outside(&self, file: (u64, u64)) -> impl Iterator<Item = i32> {
        // The rights of the link are those of the open file (proc_pid_map_files(5)).
        let writes = |Mapping { pid, range: (start, end), .. }: &&Mapping| {
            let link = fs::symlink_metadata(format!("/proc/{pid}/map_files/{start:x}-{end:x}"));
            link.is_ok_and(|link| link.mode() & libc::S_IWUSR != 0)
        };
        self.mappings_outside(file).filter(writes).map(|it| it.pid)
    }

    fn mappings_outside(&self, (dev, ino): (u64, u64)) -> impl Iterator<Item = &Mapping> {
        let all = self.mapped_outside.get_or_init(|| {
            let outside = self.outsiders().filter(|&other| !is_ours(other));
            let mut all: Vec<Mapping> = outside.flat_map(Mapping::all_of).collect();
            all.sort_unstable_by_key(|mapping| mapping.ino);
            all
        });
        let from = &all[all.partition_point(|mapping| mapping.ino < ino)..];
        from.iter().take_while(move |it| it.ino == ino).filter(move |it| it.may_lie_on(dev))
    }

    /// The processes that share something with `pid`, each with the index in [`SHARED`].
    pub fn sharing_with(&self, pid: i32) -> Vec<(usize, i32)> {
        if self.len() <= 1 {
            // For a single process, comparing it with each other one is cheaper than sorting all.
            let others: Vec<i32> = proc::pids().into_iter().filter(|&other| other != pid).collect();
            let shares =
                |&(what, other): &(usize, i32)| kcmp::shared(pid, other, SHARED[what].0).unwrap_or(false);
            return others
                .iter()
                .flat_map(|&other| (0..SHARED.len()).map(move |what| (what, other)))
                .filter(shares)
                .collect();
        }
        let sharers = self.sharers.get_or_init(|| SHARED.map(|(what, _)| sort_sharers(&proc::pids(), what)));
        let mut found = Vec::new();
        for (what, sets) in sharers.iter().enumerate() {
            let set = sets.iter().find(|set| set.contains(&pid));
            found
                .extend(set.into_iter().flatten().filter(|&&other| other != pid).map(|&other| (what, other)));
        }
        found
    }
}

/// Whether the descriptors of a process are this program's own: a shepherd has one table with its standby.
pub fn is_ours(pid: i32) -> bool {
    let us = std::process::id() as i32;
    pid == us || kcmp::shared(us, pid, Shared::Files) == Ok(true)
}

/// The processes outside of a family, without this program.
pub(crate) fn strangers_to(family: &[i32]) -> impl Iterator<Item = i32> {
    let inside: BTreeSet<i32> = family.iter().copied().collect();
    proc::pids().into_iter().filter(move |&pid| !inside.contains(&pid) && !is_ours(pid))
}

/// The entries of `/proc/PID/fd`. A process that has ended has none.
pub(crate) fn descriptors_of(pid: i32) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten()
}

fn parent(pid: i32) -> Option<i32> {
    Stat::read(pid).ok()?.number(4).map(|parent| parent as i32)
}

/// A process and its ancestors, without PID 1.
fn line_of(pid: i32) -> impl Iterator<Item = i32> {
    std::iter::successors(Some(pid), |&pid| parent(pid).filter(|&up| up > 1))
}

fn pipes_of(pid: i32) -> Vec<u64> {
    descriptors_of(pid).filter_map(|entry| pipe_named(&fs::read_link(entry.path()).ok()?)).collect()
}

fn pipe_named(link: &Path) -> Option<u64> {
    link.to_str()?.strip_prefix("pipe:[")?.strip_suffix(']')?.parse().ok()
}

fn fifos_of(pid: i32) -> Vec<(u64, u64)> {
    let fifos = named_files_of(pid).filter(|(_, file)| file.is(libc::S_IFIFO));
    fifos.map(|(_, file)| (file.dev, file.ino)).collect()
}

fn named_files_of(pid: i32) -> impl Iterator<Item = (i32, Identity)> {
    descriptors_of(pid).filter_map(|entry| {
        // Most open files have no path as their name, and need no further look.
        fs::read_link(entry.path()).ok().filter(|link| link.is_absolute())?;
        Some((entry.file_name().to_str()?.parse().ok()?, file_identity::of(&entry.path()).ok()?))
    })
}

/// A mapping of a file, as `maps` shows it.
#[derive(Debug)]
struct Mapping {
    pid: i32,
    range: (u64, u64),
    dev: u64,
    ino: u64,
}

impl Mapping {
    fn all_of(pid: i32) -> Vec<Mapping> {
        let Ok(text) = proc::read(pid, "maps") else { return Vec::new() };
        let of_file = |vma: &Vma| match &vma.backing {
            Backing::File(file) => {
                Some(Mapping { pid, range: (vma.start, vma.end), dev: file.dev, ino: file.ino })
            }
            _ => None,
        };
        maps::parse(&text).iter().filter_map(of_file).collect()
    }

    /// Whether stat(2) may tell this device for the file. The process runs, and may have moved the mapping since.
    fn may_lie_on(&self, dev: u64) -> bool {
        let is_twin = || {
            file_identity::of_mapped(self.pid, self.range).is_ok_and(|it| it.ino == self.ino && it.dev != dev)
        };
        self.dev == dev || libc::major(dev) == 0 && !is_twin()
    }
}

/// The sets of processes among `pids` that share `what`. Each set has at least two. kcmp(2) tells an order, so a process
/// finds its set among n others in log n comparisons.
pub fn sort_sharers(pids: &[i32], what: Shared) -> Vec<Vec<i32>> {
    let mut sets: Vec<Vec<i32>> = Vec::new();
    for &pid in pids {
        // A process that ends meanwhile is left out.
        let _ = insert(&mut sets, pid, what);
    }
    sets.retain(|set| set.len() > 1);
    sets
}

fn insert(sets: &mut Vec<Vec<i32>>, pid: i32, what: Shared) -> Option<()> {
    let (mut low, mut high) = (0, sets.len());
    while low < high {
        let middle = low + (high - low) / 2;
        match kcmp::order(pid, sets[middle][0], what) {
            Ok(Ordering::Equal) => {
                sets[middle].push(pid);
                return Some(());
            }
            Ok(Ordering::Less) => high = middle,
            Ok(Ordering::Greater) => low = middle + 1,
            Err(_) => {
                kcmp::order(pid, pid, what).ok()?;
                // The process that stands for this set has ended, not `pid`.
                sets[middle].remove(0);
                if sets[middle].is_empty() {
                    sets.remove(middle);
                    high -= 1;
                }
            }
        }
    }
    sets.insert(low, vec![pid]);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorting_finds_who_looking_at_each_finds() {
        // Threads of one process share everything. Here a second thread stands for another process.
        let us = std::process::id() as i32;
        let other = proc::tids(us).expect("threads").into_iter().find(|&tid| tid != us);
        let mut sets = Vec::new();
        for pid in [Some(us), other].into_iter().flatten() {
            insert(&mut sets, pid, Shared::Memory).expect("is there");
        }
        assert_eq!(sets.len(), 1);
        // PID 0 is no process. It is refused, and dropped from a set that it stands for.
        assert_eq!(insert(&mut sets, 0, Shared::Memory), None);
        let mut sets = vec![vec![0, us]];
        insert(&mut sets, us, Shared::Memory).expect("is there");
        assert_eq!(sets, [[us, us]]);
    }

    #[test]
    fn pipes_of_others_are_found() {
        let (reading, _writing) = std::io::pipe().expect("a pipe");
        let ino = nix::sys::stat::fstat(&reading).expect("stat").st_ino;
        assert!(Family::of(vec![1]).is_pipe_outside(ino));
        // A child that another test is just starting has the pipe until its execve(2).
        let us = std::process::id() as i32;
        patience::until("the pipe to be ours alone", || !Family::of(vec![us]).is_pipe_outside(ino));
    }
}
