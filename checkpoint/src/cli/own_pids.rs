//! A PID namespace for restored processes. Their PIDs are free there, and an ordinary user may choose them.
//!
//! Choosing a process' PID takes CAP_CHECKPOINT_RESTORE, which every user has in a user namespace of their own
//! (user_namespaces(7)). The restorer is the first process of the PID namespace. It stays until the last process
//! there has ended, because the kernel ends all of them with the first. This program stays outside, passes signals
//! on, and takes the status.

use super::interrupt::Held;
use super::{FAILED, Failure, NOT_MIGRATABLE, child, note};
use crate::container::find::{INHERITED, awaited_by, is_in_restored_container, is_restorer};
use crate::image::ProcessImage;
use crate::inspect::tree;
use linux::fork::{Side, exit_now, fork};
use linux::proc::status::Status;
use linux::wait;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns};
use nix::unistd::{getegid, geteuid, pipe2};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

/// Messages of the first process: the restored process runs; its status.
const RUNS: u8 = 1;
const ENDED: u8 = 2;

/// Whether this program may give processes the PIDs that they had.
pub fn may_choose() -> bool {
    const SYS_ADMIN: u64 = 1 << 21;
    const CHECKPOINT_RESTORE: u64 = 1 << 40;
    let own = Status::read(std::process::id() as i32).ok().and_then(|status| status.mask("CapEff"));
    own.is_some_and(|effective| effective & (SYS_ADMIN | CHECKPOINT_RESTORE) != 0)
}

/// Whether other programs have PIDs of these processes. A PID whose process runs the image's program may be the original.
pub fn have_strangers(images: &[ProcessImage]) -> bool {
    let is_original = |image: &ProcessImage| {
        let name = linux::proc::read(image.pid, "comm").unwrap_or_default();
        tree::lives(image.pid)
            && image.threads.first().is_some_and(|first| first.comm == name.trim_ascii_end())
    };
    let mut ids = images.iter().flat_map(|image| &image.threads).map(|thread| thread.tid);
    !images.first().is_some_and(is_original) && ids.any(tree::lives)
}

/// The reason why an ordinary user could not restore anything here. `None`: it works.
pub fn why_not() -> Option<String> {
    let ids = ids();
    let child = match begin() {
        Ok(Side::Child) => exit_now(i32::from(enter_as(ids).is_err())),
        Ok(Side::Parent(child)) => child,
        Err(errno) => return Some(errno.to_string()),
    };
    match wait::child(child) {
        Ok(0) => None,
        _ => Some("no /proc can be mounted in one".into()),
    }
}

/// Starts the first process of the new namespaces.
fn begin() -> Result<Side, Errno> {
    let user = if may_choose() { CloneFlags::empty() } else { CloneFlags::CLONE_NEWUSER };
    fork((user | CloneFlags::CLONE_NEWPID | CloneFlags::CLONE_NEWNS).bits(), None)
}

/// The ids that an ordinary user keeps in a user namespace, which has no ids at first.
fn ids() -> Option<(u32, u32)> {
    (!may_choose()).then(|| (geteuid().as_raw(), getegid().as_raw()))
}

/// Prepares the first process: the same ids, and a `/proc` of the new namespace.
fn enter_as(ids: Option<(u32, u32)>) -> std::io::Result<()> {
    if let Some((user, group)) = ids {
        // Without this, unprivileged users may not map groups (user_namespaces(7)).
        fs::write("/proc/self/setgroups", "deny")?;
        fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
        fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    }
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_SLAVE, none)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    Ok(mount(Some("proc"), "/proc", Some("proc"), flags, none)?)
}

/// The pipe from the first process to this program.
pub struct Outside(pub(super) File);

impl Outside {
    /// Reports that the restored process runs.
    pub fn tell_running(&mut self) {
        let _ = self.0.write_all(&[RUNS]);
    }

    /// Reports the status, and waits for the other processes of the namespace.
    pub fn end(mut self, status: u8) -> ExitCode {
        let _ = self.0.write_all(&[ENDED, status]);
        drop(self.0);
        if let Ok(null) = File::options().read(true).write(true).open("/dev/null") {
            // A reader of the program's output must see its end, so this process closes its own copies.
            let _ = nix::unistd::dup2_stdin(&null);
            let _ = nix::unistd::dup2_stdout(&null);
            let _ = nix::unistd::dup2_stderr(&null);
        }
        while wait::child(-1).is_ok() {}
        // A dump that has entered the namespace is no child, and would be killed with this process.
        while linux::proc::pids().into_iter().filter(|&pid| tree::lives(pid)).count() > 1 {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        ExitCode::from(status)
    }
}

/// Runs `restore` as the first process of a PID namespace. Without the right to choose PIDs, that process is in a
/// user namespace too.
pub fn run(restore: impl FnOnce(Outside) -> Result<ExitCode, Failure>) -> Result<ExitCode, Failure> {
    let failed = |what: &'static str| {
        move |errno: Errno| {
            let next = "become the superuser, or allow user namespaces (kernel.unprivileged_userns_clone, \
                        user.max_user_namespaces, kernel.apparmor_restrict_unprivileged_userns)";
            Failure::new(NOT_MIGRATABLE, what, errno, next)
        }
    };
    let (told, tell) = pipe2(nix::fcntl::OFlag::O_CLOEXEC).map_err(failed("cannot make a pipe"))?;
    let ids = ids();
    match begin().map_err(failed("cannot make a PID namespace for it"))? {
        Side::Child => {
            drop(told);
            let refused = |error: std::io::Error| {
                let errno = Errno::from_raw(error.raw_os_error().unwrap_or(libc::EIO));
                failed("cannot enter a PID namespace of its own")(errno)
            };
            enter_as(ids).map_err(refused)?;
            restore(Outside(tell.into()))
        }
        Side::Parent(first) => {
            drop(tell);
            attend(first, told.into())
        }
    }
}

/// Runs this command again if it has children already, as after `2> >(tee log)`, and names these in its command line. Others could
/// not tell them from the restored process.
pub fn name_inherited() -> Result<(), Failure> {
    let children = Vec::from_iter(tree::children(std::process::id() as i32).iter().map(i32::to_string));
    if children.is_empty() {
        return Ok(());
    }
    let mut words = Vec::from_iter(std::env::args_os());
    words.insert(2, format!("{INHERITED}{}", children.join(",")).into());
    let again = |program| Command::new(program).arg0(&words[0]).args(&words[1..]).exec();
    let error = std::env::current_exe().map_or_else(|error| error, again);
    Err(Failure::new(FAILED, "cannot run itself again", error, "start it as a process without children"))
}

/// A process, the child that it waits for if it is a restorer, and so on.
fn first_children(pid: i32) -> impl Iterator<Item = i32> {
    std::iter::successors(Some(pid), |&pid| awaited_by(pid))
}

/// The processes of a `migckpt restore` with this PID, outermost first. Another program has none.
pub fn restorers(pid: i32) -> impl Iterator<Item = i32> {
    first_children(pid).take_while(|&pid| is_restorer(pid))
}

/// The process for which a `migckpt restore` with this PID waits. Any other PID stands for itself.
pub fn restored_by(pid: i32) -> i32 {
    first_children(pid).find(|&pid| !is_restorer(pid)).unwrap_or(pid)
}

/// Whether the process, or the one that it restores, is its own master.
pub fn is_at_work(pid: i32) -> bool {
    let root = restored_by(pid);
    let tracer = Status::read(root).ok().and_then(|status| status.decimal("TracerPid"));
    !is_restorer(root) && tracer.is_none_or(|tracer| !is_restorer(tracer as i32))
}

/// The namespaces that this user's restore has made for a process.
pub struct Namespaces {
    files: Vec<File>,
    /// The process' PID there.
    inner: i32,
}

impl Namespaces {
    /// `None`: the process is in this program's PID namespace, or in one that something else has made.
    pub fn of(pid: i32) -> Option<Namespaces> {
        let path = |pid: &dyn std::fmt::Display, name: &str| format!("/proc/{pid}/ns/{name}");
        let differs =
            |name: &&str| fs::read_link(path(&pid, name)).ok() != fs::read_link(path(&"self", name)).ok();
        differs(&"pid").then_some(())?;
        let status = |pid: i32| Status::read(pid).ok().map(|status| (pid, status));
        let mut line = std::iter::successors(status(pid), |(_, one)| status(one.decimal("PPid")? as i32));
        let (first, _) = line.find(|(_, status)| status.inner_id() == Some(1))?;
        // The owner of a user namespace decides what its mounts show, and may trace whoever enters it.
        let is_own =
            !differs(&"user") || fs::metadata(format!("/proc/{first}")).ok()?.uid() == geteuid().as_raw();
        (is_restorer(first) && !is_in_restored_container(first) && is_own).then_some(())?;
        let names = ["user", "mnt", "pid"].into_iter().filter(differs);
        let files = names.map(|name| File::open(path(&first, name)).ok()).collect::<Option<_>>()?;
        Some(Namespaces { files, inner: status(pid)?.1.inner_id()? })
    }

    /// Does `work` in a process there, with the PID that the restored process has there. Returns the status of that.
    pub fn enter(self, work: impl FnOnce(i32) -> Result<ExitCode, Failure>) -> Result<u8, Failure> {
        let failed = |errno: Errno| {
            let next = "save it from inside: nsenter -a -t PID";
            Failure::new(FAILED, "cannot enter the namespaces of the restored process", errno, next)
        };
        let signals = Held::hold().map_err(failed)?;
        // Only children get the new PID namespace, and the caller keeps its own namespaces: so it takes two forks.
        let inside = || {
            let (here, folder) = (nix::unistd::getcwd().map_err(failed)?, File::open("."));
            self.files.iter().try_for_each(|file| setns(file, CloneFlags::empty())).map_err(failed)?;
            // The user may have no right to the path of the working directory.
            let by_descriptor = |errno| folder.map_or(Err(errno), nix::unistd::fchdir);
            nix::unistd::chdir(&here).or_else(by_descriptor).map_err(failed)?;
            in_child(&signals, || work(self.inner)).map(ExitCode::from)
        };
        in_child(&signals, inside)
    }
}

/// Does `work` in a child, which gets this process' signals, and SIGTERM at its end.
pub(super) fn in_child(
    signals: &Held,
    work: impl FnOnce() -> Result<ExitCode, Failure>,
) -> Result<u8, Failure> {
    match fork(0, None).map_err(|errno| Failure::new(FAILED, "cannot start a process", errno, "try again"))? {
        Side::Parent(child) => child::wait_for(child, signals),
        Side::Child => {
            let _ = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGTERM);
            let status = work().unwrap_or_else(|failure| failure.tell());
            exit_now((0..=u8::MAX).find(|&number| ExitCode::from(number) == status).unwrap_or(FAILED).into())
        }
    }
}

/// Passes signals on to the first process until it has reported a status.
pub(super) fn attend(first: i32, mut told: File) -> Result<ExitCode, Failure> {
    let lost = |errno: Errno| Failure::new(FAILED, "cannot wait for it", errno, "it runs on by itself");
    let signals = Held::hold().map_err(lost)?;
    loop {
        if signals.comes_before(told.as_fd()).map_err(lost)? {
            child::pass_on(first, &signals).map_err(lost)?;
            continue;
        }
        let mut what = [0];
        match told.read(&mut what) {
            Ok(1) if what[0] == RUNS => tell_number(first),
            Ok(1) => {
                let mut status = [0];
                let _ = told.read(&mut status);
                return Ok(ExitCode::from(status[0]));
            }
            // The first process has failed, and has printed the reason.
            _ => return Ok(child::exit_status(wait::child(first).map_err(lost)?).into()),
        }
    }
}

/// Prints the PID that the restored process has outside of its namespace, by which others can signal it.
fn tell_number(first: i32) {
    if let Some(&pid) = tree::children(first).first() {
        let inside = Status::read(pid).ok().and_then(|status| status.inner_id()).unwrap_or(pid);
        note(&format!(
            "process {inside} has that number in a PID namespace of its own; here it is process {pid}"
        ));
    }
}
