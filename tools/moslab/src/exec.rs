//! `moslab exec`: runs a command in a node, as a login there would.
//!
//! This process enters the node's namespaces and starts [`super::login`] there, in its own process group, so that the
//! terminal's Ctrl-C and Ctrl-Z reach the command directly. It passes on signals that other processes send to it, stops
//! when the command stops, and ends as the command ends.

use super::binaries::own_program;
use super::cgroup::NodeGroups;
use super::identity::ProcessId;
use super::place::Place;
use super::state::LabState;
use anyhow::{Context, Result, ensure};
use api::advice::advised;
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill, raise};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::ffi::{OsStr, OsString};
use std::fs::File;

/// Signals that are passed on to the command if a process sent them.
const PASSED: [Signal; 6] =
    [Signal::SIGTERM, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGHUP, Signal::SIGUSR1, Signal::SIGUSR2];

/// Runs the command and returns its exit status, or 128+N if signal N ended it. `unlimited`: the command does not count
/// against the node's share of the CPUs.
pub fn exec(place: &Place, node: &str, user: &str, unlimited: bool, command: &[OsString]) -> Result<u8> {
    ensure!(nix::unistd::geteuid().is_root(), advised("only root can enter a node", "run moslab as root"));
    let state = LabState::of_running(place)?;
    let (node, init) = state.running_node(node)?;
    let group = match state.cgroups.first() {
        Some(lab) if !unlimited && node.cpus.is_some() => Some(NodeGroups::of(lab, &node.name).work),
        _ => None,
    };
    let watched = [&PASSED[..], &[Signal::SIGCHLD, Signal::SIGTSTP, Signal::SIGCONT]].concat();
    let signals = super::wait::signals(&watched, SfdFlags::empty())?;
    super::node::keep_to(&node.own_cpus)?;
    enter(init)?;
    let child = own_program()
        .args(["__login", user])
        .args(group.iter().flat_map(|group| [OsStr::new("--group"), group.as_os_str()]))
        .arg("--")
        .args(command)
        .spawn()
        .with_context(|| format!("nothing can be started in {}", node.name))?;
    follow(Pid::from_raw(child.id() as i32), &signals)
}

/// Enters the namespaces of the node with this PID 1. Processes started after that are wholly inside.
fn enter(init: ProcessId) -> Result<()> {
    let kinds = [
        ("net", CloneFlags::CLONE_NEWNET),
        ("uts", CloneFlags::CLONE_NEWUTS),
        ("ipc", CloneFlags::CLONE_NEWIPC),
        ("pid", CloneFlags::CLONE_NEWPID),
        // The mount namespace comes last: after it, /proc is the node's.
        ("mnt", CloneFlags::CLONE_NEWNS),
    ];
    let open = |(kind, flag): (&str, CloneFlags)| {
        File::open(format!("/proc/{}/ns/{kind}", init.pid)).map(|file| (file, flag))
    };
    let files = kinds.into_iter().map(open).collect::<std::io::Result<Vec<_>>>();
    let files = files.context("the node has just gone")?;
    ensure!(init.alive(), "the node has just gone");
    for (file, flag) in files {
        setns(file, flag).context("the node's namespaces cannot be entered")?;
    }
    Ok(())
}

fn follow(child: Pid, signals: &SignalFd) -> Result<u8> {
    loop {
        let info = match signals.read_signal() {
            Ok(Some(info)) => info,
            Ok(None) | Err(Errno::EINTR) => continue,
            Err(errno) => return Err(errno).context("signals cannot be read"),
        };
        match Signal::try_from(info.ssi_signo as i32) {
            Ok(Signal::SIGCHLD) => {
                if let Some(status) = look_at(child)? {
                    return Ok(status);
                }
            }
            // The command stops by the same key press. This process follows when the kernel reports that stop.
            Ok(Signal::SIGTSTP) => {}
            Ok(Signal::SIGCONT) => {
                let _ = kill(child, Signal::SIGCONT);
            }
            // A signal from the terminal (SI_KERNEL) has reached the command already.
            Ok(signal) if info.ssi_code <= 0 => {
                let _ = kill(child, signal);
            }
            _ => {}
        }
    }
}

/// Takes in a change of the command's state. Returns its exit status if it has ended.
fn look_at(child: Pid) -> Result<Option<u8>> {
    let flags = WaitPidFlag::WNOHANG | WaitPidFlag::WUNTRACED;
    match waitpid(child, Some(flags)).context("the command cannot be waited for")? {
        WaitStatus::Exited(_, status) => Ok(Some(status as u8)),
        WaitStatus::Signaled(_, signal, _) => Ok(Some(128 + signal as i32 as u8)),
        WaitStatus::Stopped(..) => {
            // The caller's shell watches this process, not the command.
            raise(Signal::SIGSTOP)?;
            Ok(None)
        }
        _ => Ok(None),
    }
}
