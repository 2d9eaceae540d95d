//! The files in `/proc` and `/dev` that tell of home's machine. A sandbox has only its own processes, mounts and network
//! there, and the few devices that are the same everywhere.
//!
//! The home file system reports each path that leads to either folder (`homefs::client`, `mount_points.rs`). A file that home
//! can serve is mounted over the sandbox's when a guest first names it. A guest goes home for the others.

use super::host::OnHost;
use super::start_times::{self, Node, START_TIME};
use crate::sandbox::UNCOVERED;
use crate::stay::Stay;
use crate::syscalls::vfork::holds_its_parent;
use linux::path_call::{PathCall, Purpose};
use linux::proc::status::{Stat, Status};
use linux::process_vm::only_tracers_force;
use linux::{file_identity, private_fds};
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::path::{Component, Path, PathBuf};
use wire::session::ToHome;

/// Entries of `/dev` that every sandbox has.
const DEVICES: &str = "fd full null ptmx random shm stderr stdin stdout tty urandom zero";

/// Entries of a process' folder that are about its surroundings.
const SURROUNDINGS: &str = "cgroup mountinfo mounts mountstats net";

/// Lists of sockets in `net`. Neither node has all of them.
const SOCKET_LISTS: &str = "tcp tcp6 udp udp6 unix";

/// Entries of `/proc` that are home's. The others tell of the CPUs and the memory on which a guest runs.
const OF_HOME: &str = "cmdline devices diskstats locks mdstat modules partitions swaps sysvipc version";

const SETTINGS_OF_HOME: [&str; 3] =
    ["sys/kernel/random/boot_id", "sys/kernel/osrelease", "sys/kernel/version"];

/// Most symbolic links that are followed on the way to `/proc` or `/dev`.
const MOST_LINKS: usize = 8;

/// The goal of a path, as far as its text tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal<'a> {
    /// The sandbox has the right answer.
    Sandbox,
    /// Only home has the right answer.
    Home,
    /// This entry of `/proc` is home's.
    Served(&'a str),
    /// The folder of a process, or of the caller's; and the entry in it that is home's.
    Process(Option<i32>, Option<&'a str>),
    /// The path may lead to the start time of a process, or of the caller's.
    StartTime(Option<i32>),
    /// `/dev/tty` is opened.
    Terminal,
    /// The memory of a process is opened for writing.
    Memory,
    /// The map of a user namespace, which tells the ids of the namespace above it.
    IdMap,
    /// A name below `/dev` that a sandbox need not have.
    Device,
    /// The path leads on through a symbolic link.
    Link,
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|one| one == name)
}

/// The names of a path without `.` and `..`.
fn names_of(path: &Path) -> Vec<&str> {
    let mut names = Vec::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => names.push(name.to_str().unwrap_or("?")),
            Component::ParentDir => drop(names.pop()),
            _ => {}
        }
    }
    names
}

fn goal_of(path: &Path, purpose: Purpose) -> Goal<'_> {
    let looks = purpose == Purpose::Look;
    let of_process = |pid, below: &[&str]| match below {
        ["net", list, ..] if is_among(SOCKET_LISTS, list) => Goal::Home,
        // An open namespace would be the sandbox's, and could not come home.
        ["ns", ..] | ["task", _, "ns", ..] if !looks => Goal::Home,
        // No guest has the capability to follow these links.
        ["map_files", _] => Goal::Home,
        ["uid_map" | "gid_map"] if !looks => Goal::IdMap,
        ["mem"] if matches!(purpose, Purpose::Change | Purpose::Make) => Goal::Memory,
        ["task", _, name, ..] if is_among(SURROUNDINGS, name) => Goal::Home,
        [] | ["stat"] | ["task", _] | ["task", _, "stat"] if purpose == Purpose::Read => Goal::StartTime(pid),
        _ => Goal::Process(pid, SURROUNDINGS.split(' ').find(|name| below.first() == Some(name))),
    };
    let goal = match names_of(path)[..] {
        ["proc" | "dev"] if looks => Goal::Sandbox,
        // Libraries make sure in this way that `/proc` is mounted. It has no size on any machine.
        ["proc"] if purpose == Purpose::Measure => Goal::Sandbox,
        ["proc" | "dev"] => Goal::Home,
        ["dev", "pts"] if !looks => Goal::Home,
        ["dev", "tty"] if !looks => Goal::Terminal,
        ["dev", name, ..] if is_among(DEVICES, name) => Goal::Sandbox,
        ["dev", ..] => Goal::Device,
        ["proc", "self", ref below @ ..] => of_process(None, below),
        ["proc", "thread-self", name, ..] if is_among(SURROUNDINGS, name) => Goal::Home,
        ["proc", "thread-self", "ns", ..] if !looks => Goal::Home,
        ["proc", "thread-self", "stat"] if purpose == Purpose::Read => Goal::StartTime(None),
        ["proc", "thread-self", ..] => Goal::Sandbox,
        ["proc", ref below @ ..] if matches!(below[0], "mounts" | "net") => of_process(None, below),
        ["proc", name, ref below @ ..] if name.parse::<i32>().is_ok() => of_process(name.parse().ok(), below),
        ["proc", ..] if matches!(purpose, Purpose::Change | Purpose::Make) => Goal::Home,
        ["proc", name, ..] if is_among(OF_HOME, name) => Goal::Served(name),
        ["proc", ref below @ ..] => {
            let is_it = |name: &&str| below.iter().copied().eq(name.split('/'));
            SETTINGS_OF_HOME.into_iter().find(is_it).map_or(Goal::Sandbox, Goal::Served)
        }
        _ => Goal::Link,
    };
    if goal == Goal::Process(None, None) { Goal::Sandbox } else { goal }
}

/// Whether the text of a path leaves it open that the sandbox has the wrong answer.
pub fn may_concern_home(call: &PathCall) -> bool {
    goal_of(&call.path, call.purpose) != Goal::Sandbox
}

impl OnHost {
    /// Gives the sandbox what a thread's call needs of home, if that can be done. Otherwise returns why the thread has to
    /// go home.
    pub fn needs_home(&self, stay: &Stay, tid: i32, call: &PathCall) -> Option<String> {
        let status = Status::read(tid).ok().filter(|_| stay.is_guest(tid))?;
        let (process, inside) = (status.decimal("Tgid")? as i32, *status.numbers("NStgid").last()? as i32);
        if let Goal::StartTime(pid) = goal_of(&call.path, call.purpose) {
            let pid = pid.unwrap_or(inside);
            stay.await_deputy_of(pid, tid);
            stay.tell(&ToHome::StartTimeSeen { pid });
            self.serves_start_times.get_or_init(|| {
                let init = stay.process_table.lock().init;
                _ = start_times::serve(init)
                    .inspect_err(|error| tracing::warn!(%error, "start times need home"));
            });
        }
        let decide = || {
            private_fds::enter();
            let sandbox = File::open(format!("/proc/{tid}/ns/mnt"))?;
            unshare(CloneFlags::CLONE_FS)?;
            setns(sandbox, CloneFlags::CLONE_NEWNS)?;
            self.provide(stay, inside, call)
        };
        let is_provided = linux::threads::aside("machine-files", decide).unwrap_or_else(Err);
        let path = call.path.display();
        let is_provided =
            is_provided.inspect_err(|error| tracing::debug!(%error, %path, "not served by home"));
        // A child that holds its parent up cannot be frozen.
        (!is_provided.unwrap_or(false) && !holds_its_parent(process)).then(|| format!("home's {path}"))
    }

    /// Whether a path names another terminal than `/dev/tty`. The calling thread sees the sandbox's mounts.
    fn is_further_terminal(&self, path: &Path) -> bool {
        let inode = |path: &Path| linux::file_identity::of(path).ok().map(|found| found.ino);
        self.slaves.lock().contains(path) && inode(path) != inode(Path::new("/dev/tty"))
    }

    /// Makes the sandbox answer a call of the process `caller` rightly. `false`: it cannot. The calling thread sees the
    /// sandbox's mounts.
    fn provide(&self, stay: &Stay, caller: i32, call: &PathCall) -> io::Result<bool> {
        let path = behind_links(&call.path);
        let at_home = |names: &[&str]| Path::new(UNCOVERED).join(names.join("/"));
        let is_there = |path: &Path| fs::symlink_metadata(path).is_ok();
        let (served, over) = match goal_of(&path, call.purpose) {
            Goal::Sandbox | Goal::Link => return Ok(true),
            Goal::Home => return Ok(false),
            Goal::Terminal => {
                let session = Stat::read(caller)?.number(6).map(|session| session as i32);
                let has_other = session.is_some_and(|it| self.other_terminals.lock().0.contains(&it));
                return Ok(!has_other && !self.adaptation.lock().home.has_nameless_terminal);
            }
            Goal::Memory => return Ok(self.adaptation.lock().home.only_tracers_force == only_tracers_force()),
            Goal::IdMap => return Ok(!self.adaptation.lock().home.has_own_users),
            // The handle behind such a name may have ended, and an open can give a session its terminal.
            Goal::Device
                if !matches!(call.purpose, Purpose::Look | Purpose::Measure)
                    && self.is_further_terminal(&path) =>
            {
                return Ok(false);
            }
            Goal::Device => {
                let is_wanted = || call.purpose == Purpose::Make || is_there(&at_home(&names_of(&path)));
                return Ok(is_there(&path) || !is_wanted());
            }
            Goal::Served(name) => (at_home(&["proc", name]), format!("/proc/{name}")),
            Goal::Process(Some(pid), _) | Goal::StartTime(Some(pid))
                if stay.is_helper(pid) || !is_there(Path::new(&format!("/proc/{pid}"))) =>
            {
                return Ok(!is_there(&at_home(&["proc", &pid.to_string()])));
            }
            Goal::Process(_, None) => return Ok(true),
            Goal::StartTime(pid) => {
                // Paths that begin at the folder of a process do not cross the mount point.
                let inner = |name| {
                    self.provide(stay, caller, &PathCall { path: path.join(name), purpose: Purpose::Read })
                };
                let is_folder = names_of(&path).len() == 2;
                let has_all = !is_folder || SURROUNDINGS.split(' ').all(|name| inner(name).unwrap_or(false));
                return Ok(has_all && self.provide_start_time(stay, pid.unwrap_or(caller))?);
            }
            Goal::Process(pid, Some(name)) => {
                let pid = pid.unwrap_or(caller);
                // All deputies of a job have the same surroundings.
                let guests = stay.guests.lock();
                let deputy =
                    guests.contains_key(&pid).then_some(pid).or_else(|| guests.keys().copied().min());
                (at_home(&["proc", &deputy.unwrap_or(pid).to_string(), name]), format!("/proc/{pid}/{name}"))
            }
        };
        if !is_there(Path::new(&over)) {
            return Ok(!is_there(&served));
        }
        let identity = |path: &Path| file_identity::of(path).map(|found| (found.dev, found.ino));
        let present = identity(Path::new(&over))?;
        // A file that is mounted already may be that of a deputy which has ended. Only home can tell that.
        if present.0 == identity(Path::new("/proc"))?.0 || present != identity(&served)? {
            // A mount in the folder of a process goes when the process ends.
            let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC);
            // An ordinary user may own home's mounts, so no link of these is followed.
            let served = openat2(AT_FDCWD, &served, how.resolve(ResolveFlag::RESOLVE_NO_SYMLINKS))?;
            linux::mounts::bind(served.as_fd(), Path::new(&over))?;
        }
        Ok(true)
    }

    /// Mounts the files of [`super::start_times`] for a process of the sandbox. `false`: only home knows the time.
    fn provide_start_time(&self, stay: &Stay, pid: i32) -> io::Result<bool> {
        let stat = |folder: &str| {
            fs::read(format!("{folder}/proc/{pid}/stat"))
                .map(|text| Stat::parse(&String::from_utf8_lossy(&text)))
        };
        let device = |path: &str| file_identity::of(Path::new(path)).map(|found| found.dev);
        let mounted = || {
            if device(&format!("/proc/{pid}/stat"))? != device("/proc")? {
                return Ok(true);
            }
            if !stay.guests.lock().contains_key(&pid) {
                // The folder of a further thread, or of a child that has ended, has nothing that lasts.
                let status = Status::parse(&fs::read(format!("/proc/{pid}/status"))?);
                return Ok(status.state() == 'Z' || status.decimal("Tgid") != Some(pid as u64));
            }
            let at_home = stat(UNCOVERED)?.number(START_TIME).ok_or(io::ErrorKind::InvalidData)?;
            let start = at_home.saturating_add_signed(self.adaptation.lock().home.ticks_ahead);
            for node in [true, false].map(|is_of_thread| Node { pid, is_of_thread, start }) {
                let over = format!("/proc/{}", node.original());
                mount(Some(&node.path()), over.as_str(), None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            }
            Ok(true)
        };
        // The process may have ended meanwhile.
        mounted().or_else(|error| {
            if stat("").is_ok_and(|stat| stat.field(3) != Some("Z")) { Err(error) } else { Ok(true) }
        })
    }
}

/// Follows symbolic links, such as `/etc/mtab`, until a path begins with `/proc` or `/dev`.
fn behind_links(path: &Path) -> PathBuf {
    let mut path = path.to_path_buf();
    for _ in 0..MOST_LINKS {
        let follow = |link: &Path| {
            let target = link.parent()?.join(fs::read_link(link).ok()?);
            Some(target.join(path.strip_prefix(link).ok()?))
        };
        let mut ancestors: Vec<&Path> = path.ancestors().collect();
        ancestors.reverse();
        let is_open = goal_of(&path, Purpose::Look) == Goal::Link;
        match is_open.then(|| ancestors.into_iter().find_map(follow)).flatten() {
            Some(next) => path = next.components().collect(),
            None => break,
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_words_of_a_path_tell_whose_it_is() {
        let check = |paths: &str, purpose, goal: Goal<'_>| {
            paths.split(' ').for_each(|path| assert_eq!(goal_of(Path::new(path), purpose), goal, "{path}"));
        };
        let of_sandbox =
            "/proc/self/fd/3 /proc/cpuinfo /proc/sys/net /dev/null /dev/shm/x /proc/thread-self/attr";
        check(of_sandbox, Purpose::Read, Goal::Sandbox);
        check("/proc /dev/ /proc/self/.. /proc/self/ns/pid", Purpose::Look, Goal::Sandbox);
        check("/proc/7/ns/net /proc/thread-self/ns /proc/self/map_files/1-2", Purpose::Read, Goal::Home);
        check("/proc/self/oom_score_adj /dev/stdout", Purpose::Make, Goal::Sandbox);
        check("/proc /dev/. /dev/pts /proc/net/tcp /proc/7/task/8/mounts", Purpose::Read, Goal::Home);
        check("/proc/sys/vm/drop_caches /proc/sysrq-trigger", Purpose::Make, Goal::Home);
        check("/proc/mounts /etc/../proc//self/mounts", Purpose::Read, Goal::Process(None, Some("mounts")));
        check("/proc/7 /proc/7/stat", Purpose::Look, Goal::Process(Some(7), None));
        check("/proc/7/net/dev", Purpose::Read, Goal::Process(Some(7), Some("net")));
        check("/proc/sys/kernel/random/boot_id", Purpose::Read, Goal::Served(SETTINGS_OF_HOME[0]));
        check("/proc/7 /proc/7/stat /proc/7/task/7/stat", Purpose::Read, Goal::StartTime(Some(7)));
        check("/proc /proc/self/fd", Purpose::Measure, Goal::Sandbox);
        check("/proc/self/mem /proc/7/mem", Purpose::Change, Goal::Memory);
        check("/dev", Purpose::Measure, Goal::Home);
        check("/dev/sda /dev/pts/3", Purpose::Look, Goal::Device);
        check("/etc/mtab /srv/proc/9", Purpose::Read, Goal::Link);
    }
}
