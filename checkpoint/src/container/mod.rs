//! Saves the surroundings of a container's processes, and makes them again: namespaces, mounts, file systems in memory, limits.
//!
//! The engine itself knows nothing of containers. It runs *inside*, for a dump and for a restore, where paths, PIDs and ids are
//! those that the processes know. So it has no more rights there than the container's owner, who alone may save and restore it.
//!
//! A process that works inside has the root directory outside as its working directory. A relative path leads to a file outside
//! ([`outside`]). Such a process is not dumpable, so that the container's processes cannot follow it there.

pub mod build;
pub mod descriptors;
pub mod files;
pub mod find;
mod mounts;
pub mod settings;

use crate::image::ProcessImage;
use crate::image::container::ContainerImage;
use linux::control_groups::{self, Limits};
use linux::namespaces::{self, Namespaces, UserMaps, inner_session};
use linux::proc::{self, status::Status};
use nix::sched::{CloneFlags, setns};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The kinds of namespaces in the order in which they are entered, but for the user namespace.
const KINDS: [(&str, i32); 6] = [
    ("cgroup", libc::CLONE_NEWCGROUP),
    ("ipc", libc::CLONE_NEWIPC),
    ("uts", libc::CLONE_NEWUTS),
    ("net", libc::CLONE_NEWNET),
    ("pid", libc::CLONE_NEWPID),
    ("mnt", libc::CLONE_NEWNS),
];

/// Capabilities (capabilities(7)).
const SYS_PTRACE: u64 = 1 << 19;
const SYS_ADMIN: u64 = 1 << 21;
const SYS_RESOURCE: u64 = 1 << 24;
const MKNOD: u64 = 1 << 27;

/// Is set once this process has entered a container to save it: the pipes that lead outside.
static ENTERED: OnceLock<BTreeSet<(u64, u64)>> = OnceLock::new();

/// The path by which a process that works inside reaches this absolute path outside.
pub fn outside(path: impl AsRef<Path>) -> PathBuf {
    Path::new(".").join(path.as_ref().strip_prefix("/").unwrap_or(path.as_ref()))
}

/// Puts the subject before an error's text.
fn about<E: Into<io::Error>>(subject: impl Display) -> impl Fn(E) -> io::Error {
    move |error| {
        let error = error.into();
        io::Error::new(error.kind(), format!("{subject}: {error}"))
    }
}

fn refuse<T>(why: impl Into<String>) -> io::Result<T> {
    Err(io::Error::other(why.into()))
}

/// A container that is about to be saved.
pub struct Container {
    /// All that can be seen from outside.
    image: ContainerImage,
    /// Its whole table of mounts.
    table: Vec<proc::mountinfo::Mount>,
    /// The POSIX message queues of its IPC namespace, once that has been entered.
    queues: Option<OwnedFd>,
    /// Its PID 1 is not saved ([`find::is_reaper`]).
    has_reaper: bool,
}

impl Container {
    /// Looks at the container of a process from outside. An error names what no image can hold.
    pub fn of(pid: i32) -> io::Result<Container> {
        let (own, users) = (Namespaces::of(pid), UserMaps::of(pid)?);
        let namespaces =
            KINDS.iter().filter(|(name, _)| own.has_own(name)).fold(0, |all, (_, flag)| all | flag);
        let family = crate::inspect::tree::descendants(pid);
        let statuses = || family.iter().filter_map(|&pid| Status::read(pid).ok());
        let powers = statuses().filter_map(|status| Some(status.mask("CapPrm")? | status.mask("CapBnd")?));
        let (powers, owner) = (powers.fold(0, |all, one| all | one), nix::unistd::geteuid().as_raw());
        match namespaces::users_down_to(pid)?.first().map(namespaces::owner).transpose()? {
            Some(other) if other != owner => {
                return refuse(format!(
                    "its container is that of user {other}, who alone can save and restore it"
                ));
            }
            None if owner != 0 => {
                return refuse("its container is root's, who alone can save and restore it");
            }
            None if powers & (SYS_PTRACE | SYS_ADMIN) == SYS_PTRACE => {
                return refuse(
                    "it has CAP_SYS_PTRACE, by which it could take over the process of root's that saves it",
                );
            }
            Some(_) if statuses().any(|status| status.decimal("Seccomp").is_some_and(|mode| mode != 0)) => {
                return refuse("it has a seccomp filter, which cannot be read in a user namespace");
            }
            _ => {}
        }
        let label = |pid: i32| proc::text(pid, "attr/current").ok();
        if let Some(other) =
            label(pid).filter(|other| Some(other) != label(std::process::id() as i32).as_ref())
        {
            return refuse(format!(
                "a security module confines it as `{}`",
                other.trim_end_matches(['\0', '\n'])
            ));
        }
        if family.iter().any(|&pid| linux::landlock::confines(pid) == Some(true)) {
            return refuse("it is in a Landlock sandbox, whose rules cannot be read");
        }
        let mut limits = Limits::default();
        for (_, found) in control_groups::limited_folders(pid) {
            limits =
                limits.and(found.or_else(|what| refuse(format!("its control group has a limit: {what}")))?);
        }
        let restricts_devices = control_groups::restricts_devices(pid);
        if restricts_devices && powers & MKNOD != 0 && users.is_none() {
            return refuse("it has CAP_MKNOD, and its control group has rules for devices");
        }
        let has_own_session = own.has_own("pid") && inner_session(pid) != Some(0)
            || nix::unistd::getsid(Some(nix::unistd::Pid::from_raw(pid)))
                .is_ok_and(|sid| sid.as_raw() == pid);
        let mut image = ContainerImage {
            owner,
            users,
            namespaces,
            has_own_session,
            limits,
            restricts_devices,
            ..Default::default()
        };
        let table = mounts::describe(pid, &mut image)?;
        Ok(Container {
            image,
            table,
            queues: None,
            has_reaper: find::parent(pid).is_some_and(find::is_reaper),
        })
    }

    /// The container without its files, with which a restore can be tried.
    pub fn trial(&self) -> ContainerImage {
        mounts::with_mount_points(self.image.clone())
    }

    /// Whether a runtime may remove files of the container when that ends.
    pub fn has_spares(&self) -> bool {
        self.image.sources.iter().any(mounts::has_spare)
    }

    /// Moves this process into the namespaces of process `pid`. Its children work inside.
    pub fn enter(&mut self, pid: i32) -> io::Result<()> {
        let pipes = match self.image.has_own(libc::CLONE_NEWPID) {
            true => descriptors::shared_with_others(pid)?,
            false => BTreeSet::new(),
        };
        let own = KINDS.iter().filter(|(_, flag)| self.image.has_own(*flag));
        let files = own
            .map(|(name, _)| File::open(format!("/proc/{pid}/ns/{name}")))
            .collect::<io::Result<Vec<_>>>()?;
        let (users, root) = (namespaces::users_down_to(pid)?, File::open("/")?);
        let join = |file: &File| setns(file, CloneFlags::empty()).map_err(about("entering its namespaces"));
        nix::sys::prctl::set_dumpable(false)?;
        // The outermost user namespace owns the others, or is above their owners.
        users.iter().take(1).chain(&files).try_for_each(join)?;
        if self.image.has_own(libc::CLONE_NEWIPC) {
            self.queues = Some(linux::mounts::new(c"mqueue").map_err(about("listing its message queues"))?);
        }
        users.iter().skip(1).try_for_each(join)?;
        nix::sys::prctl::set_dumpable(false)?;
        ENTERED.get_or_init(|| pipes);
        Ok(nix::unistd::fchdir(root)?)
    }

    /// Adds the container to the images of its frozen processes. The caller works inside.
    pub fn add_to(&self, images: &mut [ProcessImage]) -> io::Result<()> {
        let table = proc::mountinfo::parse(&proc::read(images[0].pid, "mountinfo")?);
        let places = |table: &[proc::mountinfo::Mount]| {
            Vec::from_iter(table.iter().map(|it| (it.id, it.point.clone())))
        };
        if places(&table) != places(&self.table) {
            return refuse("its mounts have just changed");
        }
        if self.image.has_own(libc::CLONE_NEWPID) {
            self.check_processes(images)?;
        }
        let mut image = self.image.clone();
        settings::read(&mut image, self.queues.as_ref())?;
        let powers = images.iter().fold(0, |all, image| all | image.creds.caps[1] | image.creds.caps[3]);
        if settings::limit_user_namespaces(&mut image)? && powers & SYS_RESOURCE != 0 {
            return refuse(
                "it may make no user namespaces, which CAP_SYS_RESOURCE would undo after a restore",
            );
        }
        // A restore has two tasks of its own in the group.
        let tasks: usize = images.iter().map(|image| image.threads.len() + image.zombies.len()).sum();
        if image.limits.tasks.is_some_and(|most| most < tasks as u64 + 2) {
            return refuse("it is at its limit of tasks, and a restore needs two more");
        }
        files::list(&mut image)?;
        descriptors::name(images, &table, &image)?;
        images.iter_mut().for_each(|image| image.traits.cgroups.clear());
        images[0].supplement.container = Some(Box::new(image));
        Ok(())
    }

    /// Fails if the PID namespace has a process that is not in the images.
    fn check_processes(&self, images: &[ProcessImage]) -> io::Result<()> {
        let ours = [std::process::id() as i32, nix::unistd::getppid().as_raw(), self.has_reaper.into()];
        let known: BTreeSet<i32> = images.iter().map(|image| image.pid).chain(ours).collect();
        match proc::pids().into_iter().find(|pid| !known.contains(pid) && crate::inspect::tree::lives(*pid)) {
            None => Ok(()),
            Some(pid) => {
                let name = proc::text(pid, "comm").unwrap_or_default();
                refuse(format!(
                    "its container's process {pid} ({}) does not descend from it",
                    name.trim_end()
                ))
            }
        }
    }
}
