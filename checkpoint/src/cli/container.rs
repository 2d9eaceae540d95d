//! The processes by which `migckpt` gets into a container that it saves or restores ([`crate::container`]).
//!
//! A restore has a *keeper*, which makes the namespaces and waits for the container. The restorer is its child. It is PID 1 if the
//! image has none, and stays to wait for orphans. Otherwise it fills an empty PID 1 from beside it, and ends.

use super::interrupt::Held;
use super::own_pids::{self, Outside, in_child};
use super::{FAILED, Failure, NOT_MIGRATABLE, REFUSED, child};
use crate::container::find::REAPER_NAME;
use crate::container::{Container, build::build, descriptors};
use crate::image::ProcessImage;
use crate::image::container::ContainerImage;
use crate::image::stream::StreamReader;
use crate::inspect::tree;
use crate::restore::clocks::{self, Clocks};
use crate::restore::standalone::{self, Standalone};
use linux::control_groups::LimitedGroup;
use linux::fork::{Side, exit_now, fork};
use linux::renumbering::Renumbered;
use linux::wait;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::signal::SigSet;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The control group in which restored containers get theirs.
const GROUP: &str = "migckpt-limited";

/// How long a runtime may take to clear up after its container.
const CLEARING_LIMIT: Duration = Duration::from_secs(10);

fn await_until(limit: Duration, is_done: impl Fn() -> bool) {
    let begun = Instant::now();
    while !is_done() && begun.elapsed() < limit {
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A container as the process knows it that saves it from inside.
pub struct Inside {
    pub container: Container,
    saved: io::PipeWriter,
}

impl Inside {
    /// Reports that the image is whole, and that the container is ended next. That may end this process too.
    pub fn tell_saved(&self) {
        let _ = (&self.saved).write_all(&[0]);
    }
}

/// Does `work` inside the container of process `pid`, with the PID that this has there.
pub fn enter(pid: i32, work: impl FnOnce(i32, &Inside) -> Result<ExitCode, Failure>) -> Result<u8, Failure> {
    let refused = |error: io::Error| {
        let what = format!("process {pid} cannot be saved; it was not stopped");
        Failure::new(NOT_MIGRATABLE, what, error, "see what docs/containers.md says about images")
    };
    let mut container = Container::of(pid).map_err(refused)?;
    try_out(&container.trial()).map_err(refused)?;
    let (runtime, has_spares) = (crate::container::find::parent(pid).unwrap_or(0), container.has_spares());
    let inner = linux::namespaces::inner_id(pid).unwrap_or(pid);
    let signals = Held::hold().map_err(|errno| refused(errno.into()))?;
    let (mut told, saved) = io::pipe().map_err(refused)?;
    let status = in_child(&signals, || {
        container.enter(pid).map_err(refused)?;
        // Only children get the new PID namespace.
        in_child(&signals, || work(inner, &Inside { container, saved })).map(ExitCode::from)
    })?;
    if told.read_exact(&mut [0]).is_err() {
        return Ok(status);
    }
    // A restore must not take files that the runtime is about to remove.
    await_until(CLEARING_LIMIT, || !tree::lives(pid) && !(inner == 1 && has_spares && tree::lives(runtime)));
    Ok(0)
}

/// Fails if the container's namespaces and mounts cannot be made.
fn try_out(image: &ContainerImage) -> io::Result<()> {
    let group = LimitedGroup::make(image.limits, None, GROUP).map_err(about_limits)?;
    let (told, mut tell) = io::pipe()?;
    let Side::Parent(keeper) = fork_keeper(image)? else {
        let tried = unshare_others(image).and_then(|()| match fork(0, None)? {
            Side::Parent(first) => Ok(wait::child(first).map(drop)?),
            Side::Child => {
                group.take(0).and_then(|()| build(image, None::<&mut StreamReader<io::Empty>>, false))
            }
        });
        exit_now(tried.is_err_and(|error| write!(tell, "{error}").is_err()).into())
    };
    drop(tell);
    let why = io::read_to_string(told)?;
    wait::child(keeper)?;
    if why.is_empty() { Ok(()) } else { Err(io::Error::other(format!("a restore would fail: {why}"))) }
}

fn about_limits(error: io::Error) -> io::Error {
    io::Error::other(format!("no control group can be made for its limits: {error}"))
}

/// Forks into the container's user namespace.
fn fork_keeper(image: &ContainerImage) -> io::Result<Side> {
    let Some(users) = &image.users else { return Ok(fork(0, None)?) };
    let (mut told, mut tell) = io::pipe()?;
    let Side::Parent(keeper) = fork(libc::CLONE_NEWUSER, None)? else {
        drop(tell);
        return Ok(told.read_exact(&mut [0]).map_or_else(|_| exit_now(1), |()| Side::Child));
    };
    if let Err(error) = users.give(keeper).and_then(|()| tell.write_all(&[0])) {
        drop(tell);
        wait::child(keeper)?;
        return Err(io::Error::other(format!("this user cannot map its ids into a user namespace: {error}")));
    }
    Ok(Side::Parent(keeper))
}

/// Makes the namespaces that the keeper has too. The next child is PID 1.
fn unshare_others(image: &ContainerImage) -> io::Result<()> {
    let own = image.namespaces & (libc::CLONE_NEWNET | libc::CLONE_NEWIPC | libc::CLONE_NEWUTS);
    if image.users.is_none() {
        // The keys of root's login are not the container's.
        linux::keys::leave_session();
    }
    Ok(unshare(CloneFlags::from_bits_retain(own | libc::CLONE_NEWPID))?)
}

/// The restorer's place in a container.
pub enum Place {
    /// The restorer is PID 1.
    First(Outside),
    /// PID 1 is an empty task with these clocks, which is to be the first process of the image.
    Beside(Clocks),
}

/// Makes the container of the images, and runs `restore` inside of it, with the files that have other numbers there.
pub fn restore<R: Read>(
    mut images: Vec<ProcessImage>,
    mut stream: StreamReader<R>,
    how: Standalone,
    restore: impl FnOnce(Vec<ProcessImage>, StreamReader<R>, Place, Vec<Renumbered>) -> Result<ExitCode, Failure>,
) -> Result<ExitCode, Failure> {
    let image = images[0].supplement.container.clone().unwrap_or_default();
    let what = format!("the container of process {} was not restored; the image is as it was", images[0].pid);
    let failed = |error: io::Error| {
        Failure::new(NOT_MIGRATABLE, &what, error, "restore it where what is named above is as it was")
    };
    if image.owner != nix::unistd::geteuid().as_raw() {
        let why = format!("it is that of user {}, and would have other rights", image.owner);
        return Err(Failure::new(REFUSED, &what, why, "restore it as that user"));
    }
    descriptors::check_outside(&images).map_err(failed)?;
    let group = LimitedGroup::make(image.limits, None, GROUP).map_err(about_limits).map_err(failed)?;
    let signals = Held::hold().map_err(|errno| failed(errno.into()))?;
    if let Side::Parent(keeper) = fork_keeper(&image).map_err(failed)? {
        let status = child::wait_for(keeper, &signals)?;
        await_until(Duration::from_secs(u64::from(!how.detach)), || group.is_unused());
        return Ok(ExitCode::from(status));
    }
    // The group is that of the process outside, which removes it.
    let group = std::mem::ManuallyDrop::new(group);
    let outer = linux::proc::mountinfo::own().map_err(failed)?;
    unshare_others(&image).map_err(failed)?;
    let mut renumbered = Vec::new();
    let mut move_in = |images: &mut [ProcessImage]| {
        group.take(0)?;
        build(&image, Some(&mut stream), how.other_files)?;
        renumbered = descriptors::renumber(images, &outer);
        io::Result::Ok(())
    };
    if images[0].pid != 1 {
        let (told, tell) = io::pipe().map_err(failed)?;
        if let Side::Parent(first) = fork(0, None).map_err(|errno| failed(errno.into()))? {
            drop(tell);
            return own_pids::attend(first, std::os::fd::OwnedFd::from(told).into());
        }
        drop(told);
        let named = nix::sys::prctl::set_name(REAPER_NAME).map_err(Into::into);
        named.and_then(|()| move_in(&mut images)).and_then(|()| begin(&image)).map_err(failed)?;
        return restore(
            images,
            stream,
            Place::First(Outside(std::os::fd::OwnedFd::from(tell).into())),
            renumbered,
        );
    }
    let (clocks, _for_children) =
        clocks::continue_from(&images[0]).map_err(|error| failed(io::Error::other(error)))?;
    let used = Vec::from_iter(images.iter().flat_map(standalone::numbers_of));
    // A low number may be that of a process which has connected a socket, and has ended since.
    let restorer = (2..30_000).rev().find(|pid| !used.contains(pid)).unwrap_or_default();
    let start = || {
        let (ours, theirs) = UnixStream::pair()?;
        let Side::Parent(first) = fork(0, None)? else {
            drop(ours);
            let join = |()| match image.has_own_session {
                true => Ok(()),
                false => standalone::join_group(&images[0], how).map_err(io::Error::other),
            };
            let begun = group.take(0).and_then(|()| begin(&image)).and_then(join);
            let Err(error) = begun.and_then(|()| stand_empty(theirs, restorer));
            if error.kind() != io::ErrorKind::UnexpectedEof {
                let _ = failed(error).tell();
            }
            exit_now(1)
        };
        io::Result::Ok((first, ours))
    };
    let (first, mut line) = start().map_err(failed)?;
    let Side::Parent(restorer) = fork(0, Some(restorer)).map_err(|errno| failed(errno.into()))? else {
        // The end of the line tells that PID 1 has come inside and closed all of its files. If it fails, the namespace ends.
        let follow = |()| line.write_all(&[0]).and_then(|()| line.read_to_end(&mut Vec::new()));
        move_in(&mut images).and_then(follow).map_err(failed)?;
        drop(line);
        return restore(images, stream, Place::Beside(clocks), renumbered);
    };
    drop(line);
    match child::exit_status(wait::child(restorer).map_err(|errno| failed(errno.into()))?) {
        0 if how.detach => Ok(ExitCode::SUCCESS),
        0 if !how.is_trial => child::wait_for(first, &signals).map(ExitCode::from),
        status => {
            let _ = wait::kill(first, libc::SIGKILL).and_then(|()| wait::child(first));
            Ok(ExitCode::from(if status > 128 { FAILED } else { status }))
        }
    }
}

/// Gives PID 1 what all processes inherit from it. It is in its control group by now.
fn begin(image: &ContainerImage) -> io::Result<()> {
    if image.has_own_session {
        nix::unistd::setsid()?;
    }
    Ok(unshare(CloneFlags::from_bits_retain(image.namespaces & libc::CLONE_NEWCGROUP))?)
}

/// Follows the restorer into its mounts when it says so, and waits to be filled.
fn stand_empty(mut line: UnixStream, restorer: i32) -> io::Result<std::convert::Infallible> {
    SigSet::all().thread_block()?;
    line.read_exact(&mut [0])?;
    setns(linux::fd::pidfd_open(restorer)?, CloneFlags::CLONE_NEWNS)?;
    linux::close_range::close_range(0, u32::MAX)?;
    loop {
        nix::unistd::pause();
    }
}

/// Takes from a restorer that stays in a container all rights but that to pass signals on.
pub fn give_up_rights() -> io::Result<()> {
    nix::unistd::chdir("/")?;
    let (effective, permitted) = (CapabilitySet::KILL, CapabilitySet::KILL);
    Ok(set_capabilities(None, CapabilitySets { effective, permitted, inheritable: CapabilitySet::empty() })?)
}
