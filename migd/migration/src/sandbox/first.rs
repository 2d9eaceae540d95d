//! The sandbox of a guest that is PID 1 of its namespace, as most programs in containers are.
//!
//! ```text
//! guest-init ── PID 1 of the sandbox ─┬─ the guest, PID 1 of an inner namespace
//!               only waits            └─ the helper, in that namespace too
//! ```
//!
//! The helper does all that PID 1 does in other sandboxes. The kernel ends it with the guest, and both with PID 1.

use super::ancestors::Ancestors;
use super::mounts::{self, Stage};
use super::numbering::Numbering;
use super::protocol::Report;
use super::{expected, files};
use anyhow::{Context, Result, bail};
use linux::fork::{Side, exit_now, fork};
use linux::wait;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{SigSet, Signal};
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use wire::local;
use wire::sandbox::{ProcessIds, SandboxEvent, Setup};

/// The helper's handle of the process that is to become the guest.
pub struct First {
    orders: UnixStream,
    /// Brings the stops of the guest, as those of an ancestor's children come.
    stops: File,
}

/// Makes the inner namespace. It returns only in the helper, with the counter of that namespace.
pub fn split(socket: &UnixStream, stage: &Stage, setup: &Setup) -> Result<(First, Numbering)> {
    let (orders, awaited) = UnixStream::pair().context("cannot make a pair of sockets")?;
    let Side::Parent(guest) = fork(libc::CLONE_NEWPID, None).context("cannot make a PID namespace")? else {
        drop(orders);
        // No guest may reach the shepherd.
        close(socket);
        if let Err(error) = await_announcement(&awaited, setup) {
            tracing::error!("{error:#}");
        }
        exit_now(1)
    };
    drop(awaited);
    let inner = linux::fd::pidfd_open(guest).context("cannot find the inner PID namespace")?;
    setns(inner, CloneFlags::CLONE_NEWPID).context("cannot enter the inner PID namespace")?;
    let (ours, theirs) = UnixStream::pair().context("cannot make a pair of sockets")?;
    let Side::Parent(helper) = fork(0, Some(setup.helper())).context("cannot make the helper")? else {
        drop(ours);
        let numbering = mounts::mount_proc(stage)?;
        local::send_files(&theirs, &[std::io::stdin().as_fd()]).context("cannot hand /proc on")?;
        return Ok((First { orders, stops: File::from(OwnedFd::from(theirs)) }, numbering));
    };
    drop((orders, theirs));
    // The shepherd finds the guests' `/proc` here. A helper without one has reported its failure.
    if let Some(proc) = local::receive_files(&ours, 1).ok().and_then(|mut files| files.pop()) {
        nix::unistd::dup2_stdin(proc).context("cannot keep /proc open")?;
    }
    if let Some(status) = await_end(guest, helper, &ours) {
        // Nobody else writes to the socket any more. The shepherd may be gone.
        let _ = local::send(socket, &Report::Event(SandboxEvent::Ended { pid: 1, status }));
    }
    exit_now(0)
}

/// Tells the helper of the guest's stops, and returns how the guest has ended. `None`: the helper has ended by itself.
fn await_end(guest: i32, helper: i32, mut stops: &UnixStream) -> Option<i32> {
    let changed = libc::WUNTRACED | libc::WCONTINUED;
    let children = SigSet::from(Signal::SIGCHLD);
    children.thread_block().ok()?;
    loop {
        let Some((pid, status)) = wait::any_child(changed).ok()? else {
            let _ = children.wait();
            continue;
        };
        let has_ended = libc::WIFEXITED(status) || libc::WIFSIGNALED(status);
        if pid == guest && has_ended {
            return Some(status);
        } else if pid == guest {
            let _ = stops.write_all(&[1i32.to_le_bytes(), status.to_le_bytes()].concat());
        } else if pid == helper && has_ended {
            // The guest's end kills the helper, and has its status by then.
            (status == libc::SIGKILL).then(|| wait::kill(guest, libc::SIGKILL))?.ok()?;
        }
    }
}

/// Closes a socket in a process that never returns to its owner.
fn close(socket: &UnixStream) {
    let number = socket.as_raw_fd() as u32;
    let _ = linux::close_range::close_range(number, number);
}

/// Runs in the process that is to become the guest.
fn await_announcement(orders: &UnixStream, setup: &Setup) -> Result<()> {
    nix::sys::stat::umask(nix::sys::stat::Mode::empty());
    files::raise_limit()?;
    let Some(announced) = local::receive::<Vec<ProcessIds>>(orders, None)? else { return Ok(()) };
    let sockets = local::receive_files(orders, announced.len()).context("cannot receive its sockets")?;
    close(orders);
    expected::wait_as_first(&announced, setup, sockets.into_iter().map(UnixStream::from).collect())
}

impl First {
    /// Has the process wait for its orders as the first of these, and make the others. `sockets`: their ends.
    pub fn announce(self, announced: &[ProcessIds], sockets: &[UnixStream]) -> Result<Ancestors> {
        if announced.iter().any(|ids| (ids.pid == 1) != (ids.ppid == 0)) {
            bail!("a guest does not descend from the first process of its namespace");
        }
        local::send(&self.orders, &announced).context("the first process does not listen")?;
        local::send_files(&self.orders, &Vec::from_iter(sockets.iter().map(AsFd::as_fd)))
            .context("cannot send the guests' sockets")?;
        Ok(Ancestors::outside(self.stops))
    }
}
