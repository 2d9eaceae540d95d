//! The deputies of a subtree that is away.

pub mod leaders;
pub mod new_deputy;
mod refork;
mod stops;
pub mod witnesses;

use super::host_link::HostLink;
use super::objects::KeptObjects;
use super::rest::Rest;
use checkpoint::deputy::{Deputy, End, SigInfo, signal_number};
use checkpoint::image::ProcessImage;
use checkpoint::tracee::{Tracee, TraceeError, goes_on};
use linux::namespaces::PidNamespace;
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;
use wire::session::{AT_HOME_ONLY, NO_DEPUTY, Reply, ToHost};
use wire::settings::Setting;

/// A subtree that is on a host.
pub struct Away {
    pub host: HostLink,
    /// The living processes, parents before their children.
    pub members: Vec<Member>,
    /// Inner PIDs of all processes that ever were in the subtree. When one of their deputies ends, the kernel's
    /// SIGCHLD is an echo of what the host has told.
    pub family: BTreeSet<i32>,
    /// The PID namespace of the deputies.
    pub numbers: PidNamespace,
    /// Contents without a name that the processes had here.
    pub objects: KeptObjects,
    /// Memory that the guests still miss.
    pub rest: Option<Rest>,
}

/// One process of a subtree that is away, and what of it is at home.
pub struct Member {
    pub deputy: Deputy,
    /// The state last read of the process, which says what the deputy must keep.
    pub image: ProcessImage,
    pub carried: Carried,
    /// The job has read the start time of the process, which a new deputy would change.
    pub is_watched: bool,
    /// The process was forked on a host, runs a program that was started there, or has got a new deputy ([`refork`]): its deputy
    /// knows nothing of what the process has changed of itself.
    pub forked: bool,
    /// The process is coming home, and the deputy has some of its memory.
    pub is_being_filled: bool,
    /// The signal by which guest and deputy are stopped.
    pub stopping: Option<u8>,
    /// The deputy was sent a SIGCONT because its guest goes on.
    pub continued: bool,
    /// When signals to the deputy's single threads were last looked for.
    pub looked: Instant,
    /// Until when the deputy retains its memory, as it was when the process left.
    pub kept_until: Option<Instant>,
    /// The deputy's settings when they were last looked at.
    pub settings: Vec<Setting>,
}

/// The open files that a deputy still holds for its guest.
#[derive(Debug, Default)]
pub struct Carried {
    /// Handles of the open files, by the deputy's descriptors.
    pub fds: BTreeMap<i32, u64>,
    /// Descriptors by which the deputy has locked files for its guest.
    pub locked: BTreeSet<i32>,
    /// Handles whose position is shared with other processes at home.
    pub shared: BTreeSet<u64>,
}

impl Member {
    /// A process whose deputy was just parked, and retains no memory.
    pub fn new(deputy: Deputy, image: ProcessImage, carried: Carried, forked: bool) -> Member {
        let (stopping, settings) = (image.signals.stopped_by, Setting::all_of(deputy.pid()));
        Member {
            deputy,
            image,
            carried,
            forked,
            is_being_filled: false,
            is_watched: false,
            stopping,
            continued: false,
            looked: Instant::now(),
            kept_until: None,
            settings,
        }
    }

    pub fn inner_pid(&self) -> i32 {
        self.deputy.inner_pid()
    }

    /// Hands the deputy to `act`, which gives it back, together with the state last read of the process.
    pub fn with_deputy<E>(
        self,
        act: impl FnOnce(Deputy, &ProcessImage) -> Result<Deputy, E>,
    ) -> Result<Member, E> {
        let deputy = act(self.deputy, &self.image)?;
        Ok(Member { deputy, ..self })
    }

    /// Freezes the deputy for `act`, and parks it again with the memory that it has then.
    pub fn while_frozen(self, act: impl FnOnce(&mut Tracee, &ProcessImage)) -> Result<Member, TraceeError> {
        self.with_deputy(|deputy, image| {
            let (mut tracee, caught) = deputy.freeze()?;
            act(&mut tracee, image);
            Deputy::park_prefilled(tracee, caught)
        })
    }

    /// Passes a signal that the deputy has caught on to the guest.
    pub fn pass_signal(&mut self, host: &HostLink, info: &SigInfo) -> anyhow::Result<()> {
        if host.tell(&signal_for(self.inner_pid(), info)).is_ok() {
            self.deputy.resume()?;
        }
        Ok(())
    }

    /// Gives the guest the settings that somebody at home has changed of the deputy.
    pub fn pass_settings(&mut self, host: &HostLink) {
        let pid = self.inner_pid();
        let before = std::mem::replace(&mut self.settings, Setting::all_of(self.deputy.pid()));
        for setting in self.settings.iter().filter(|setting| !before.contains(setting)) {
            // If the host is lost, its link tells that.
            let _ = host.tell(&ToHost::Set { pid, setting: setting.clone() });
        }
    }
}

impl Away {
    /// The member with this inner PID.
    pub fn member(&mut self, pid: i32) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.inner_pid() == pid)
    }

    /// The place among the members of the one with this inner PID.
    pub fn place_of(&self, pid: i32) -> Option<usize> {
        self.members.iter().position(|member| member.inner_pid() == pid)
    }

    /// The outer PID of the member with this inner one.
    pub fn outer_pid(&self, pid: i32) -> Option<i32> {
        self.place_of(pid).map(|at| self.members[at].deputy.pid())
    }

    pub fn inner_pids(&self) -> Vec<i32> {
        self.members.iter().map(Member::inner_pid).collect()
    }

    /// The outer PIDs of the members.
    pub fn pids(&self) -> Vec<i32> {
        self.members.iter().map(|member| member.deputy.pid()).collect()
    }

    /// Has the deputy `pid` make a call. `EINTR`: the deputy is stopped, or killed.
    pub fn have_done(
        &mut self,
        pid: i32,
        call: impl FnOnce(&mut Deputy) -> Result<Option<i64>, TraceeError>,
    ) -> Result<Reply, Errno> {
        let deputy = &mut self.member(pid).ok_or(NO_DEPUTY)?.deputy;
        let pid = deputy.pid();
        match call(deputy) {
            Ok(result) => result.map(Reply::number).ok_or(Errno::EINTR),
            Err(_) if !goes_on(pid) => Err(Errno::EINTR),
            Err(error) => {
                tracing::warn!(pid, %error, "a deputy could not make a call for its guest");
                Err(AT_HOME_ONLY)
            }
        }
    }
}

/// The message that gives a guest a signal of its deputy's.
pub fn signal_for(pid: i32, info: &SigInfo) -> ToHost {
    match signal_number(info) {
        // SIGCONT is sent rather than queued, as it is the sending that lets the kernel continue a process.
        libc::SIGCONT => ToHost::Kill { pid: Some(pid), signal: libc::SIGCONT },
        _ => ToHost::Signal { pid, tid: None, info: info.to_vec() },
    }
}

/// Ends a deputy as its guest has ended. If that fails, the deputy is killed.
pub fn end_deputy(deputy: Deputy, status: i32) {
    let pid = deputy.pid();
    // The kernel lets no signal but SIGKILL end a traced PID 1. Shells and runtimes report a signal by this status.
    let signal =
        libc::WIFSIGNALED(status).then(|| libc::WTERMSIG(status)).filter(|&signal| signal != libc::SIGKILL);
    let status =
        signal.filter(|_| deputy.inner_pid() == 1).map_or(status, |signal| libc::W_EXITCODE(128 + signal, 0));
    match End::from_status(status) {
        Some(end) => {
            if let Err(error) = deputy.end(end)
                && checkpoint::tracee::goes_on(pid)
            {
                tracing::warn!(pid, %error, "a deputy could not be ended as its guest");
                let _ = linux::wait::kill(pid, libc::SIGKILL);
            }
        }
        None => deputy.kill_and_reap(),
    }
}

/// Whether a signal is the kernel's own SIGCHLD for a child of the subtree at home. The host's kernel has
/// sent the same to the guest.
pub fn is_echo(info: &SigInfo, family: &BTreeSet<i32>) -> bool {
    let word = |at: usize| i32::from_le_bytes(info[at..at + 4].try_into().expect("four bytes"));
    // siginfo_t: si_signo, si_errno, si_code, padding, si_pid. A code of the kernel's is positive.
    signal_number(info) == libc::SIGCHLD && word(8) > 0 && family.contains(&word(16))
}

/// Logs why a deputy is given up, unless somebody has killed it.
pub fn note_loss(pid: i32, error: &TraceeError) {
    if goes_on(pid) {
        tracing::error!(pid, %error, "a deputy cannot be handled");
    }
}
