//! Serves a running guest: its questions, its reports, and the deputy's signals.

use super::move_home::Homewards;
use super::peer::Host;
use super::{Event, Home, Member, Place, notice};
use crate::cpu_limit::Elsewhere;
use crate::messages::control::{Fate, HomeEvent, HomeOrder};
use crate::messages::session::{ToHome, ToHost};
use crate::messages::settings::Setting;
use crate::sandbox::HouseEvent;
use api::move_options::Manner;
use checkpoint::deputy::{Deputy, End, SigInfo, signal_number};
use checkpoint::image::ProcessImage;
use checkpoint::tracee::cpu_usage;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::Instant;

impl Home {
    /// Handles a message outside a move; `true`: the shepherd's work is done.
    pub(super) fn serve(&mut self, connection: u64, message: ToHome) -> anyhow::Result<bool> {
        if matches!(message, ToHome::Over) {
            self.emptied = Some(connection);
        }
        let Place::Away(away) = &mut self.place else { return Ok(false) };
        if away.host.number != connection {
            // An earlier host is fenced off.
            return Ok(false);
        }
        match message {
            ToHome::Ask { pid, id, question } => self.answer(connection, pid, id, question),
            ToHome::Retreat { reason } => self.retreat(reason),
            ToHome::Stop { pid, signal, asked } => return self.follow_guest(pid, signal, asked),
            ToHome::Joined(pids) => self.joined = (connection, pids),
            ToHome::Stat { pid, cpu_ms, rss_bytes, common_bytes, state, runnable } => {
                let [home_calls, home_bytes] = away.host.traffic.of_one(away.members.len());
                self.control.send(&HomeEvent::GuestStat {
                    pid,
                    cpu_ms,
                    rss_bytes,
                    common_bytes,
                    is_joined: self.joined.0 == connection && self.joined.1.contains(&pid),
                    state,
                    runnable,
                    home_calls,
                    home_bytes,
                });
            }
            ToHome::Effort { requests, runnable, fed } => {
                let traffic = &away.host.traffic;
                let (calls, bytes) =
                    (traffic.calls.load(Ordering::Relaxed), traffic.bytes.load(Ordering::Relaxed));
                self.control.send(&HomeEvent::Effort { requests, calls, bytes, runnable, fed });
            }
            ToHome::Event(HouseEvent::Ended { pid, status }) => return self.guest_ended(pid, status),
            ToHome::Event(HouseEvent::WantsPids) => {
                let block = self.new_pids.further(crate::preflight::pid_max());
                _ = away.host.tell(&ToHost::Pids(crate::sandbox::Blocks::Next(block)));
            }
            ToHome::Event(HouseEvent::PidsUnused { first }) => self.new_pids.release(first),
            // The link itself tells when a host is gone.
            ToHome::Event(HouseEvent::Gone) => {}
            // Stops come as `ToHome::Stop`.
            ToHome::Event(HouseEvent::Stopped { .. } | HouseEvent::Continued { .. }) => {}
            // The loss of the link follows.
            ToHome::Over => {}
            ToHome::Paused(files) => self.guests_are_paused(&files),
            ToHome::Stays => self.vacancy.is_offered = true,
            ToHome::StartTimeSeen { pid } => {
                away.member(pid).into_iter().for_each(|one| one.is_watched = true)
            }
            ToHome::Executes { pid } => {
                if let Some(member) = away.member(pid) {
                    member.born = true;
                }
            }
            ToHome::Runs { pid, program, appearance } => {
                return Ok(self.appears(pid, &appearance, &program));
            }
            ToHome::Used { cpu_ms } => _ = self.control.send(&HomeEvent::Used { cpu_ms }),
            ToHome::Born(all) => self.born(&all),
            ToHome::Pulled { figures } => self.pulled = Some(figures),
            ToHome::Closes { handles } => self.confirm_closes(&handles),
            // The link's sink has taken these.
            ToHome::Stands(_) | ToHome::OutOfMemory => {}
            ToHome::Move(step) => tracing::debug!(epoch = step.epoch, "a step of no move under way"),
        }
        Ok(false)
    }

    /// Brings home a guest that waits for a call that it can make only there. The daemon orders the way home,
    /// which may have to wait for another move. Without a daemon, the shepherd orders it itself.
    pub(super) fn retreat(&mut self, reason: String) {
        let (pid, target) = (self.args.pid, None);
        let since = self.needs_home.take().map_or_else(Instant::now, |(_, since)| since);
        self.needs_home = Some((reason.clone(), since));
        if self.control.send(&HomeEvent::Retreat { reason: reason.clone() }) {
            return;
        }
        tracing::warn!(pid, reason, "it comes home although no daemon has ordered it");
        let timeout_ms = super::limit::UNORDERED.as_millis() as u64;
        let order = HomeOrder::Move {
            id: 0,
            target,
            dry_run: false,
            manner: Manner::default(),
            timeout_ms,
            is_restless: false,
            is_plain: false,
            relatives: Vec::new(),
            is_client: false,
        };
        self.put_off.push_back(Event::Order(order));
    }

    /// Ends the deputy of a guest that has ended, in the same way.
    fn guest_ended(&mut self, pid: i32, status: i32) -> anyhow::Result<bool> {
        self.unended.retain(|(_, deputy)| deputy.pid() != pid);
        let Place::Away(away) = &mut self.place else { return Ok(true) };
        let (node, is_member) = (away.host.name.clone(), away.member(pid).is_some());
        // A SIGKILL from home ends the deputy first, although this thread may not have heard of that yet.
        let is_spared = || checkpoint::tracee::goes_on(pid);
        let is_killed = pid == self.args.pid && is_member && status == libc::SIGKILL && is_spared();
        if is_killed && self.restart_later(&format!("it was killed on {node}, perhaps for lack of memory")) {
            return Ok(false);
        }
        let Place::Away(away) = &mut self.place else { return Ok(true) };
        let detail = format!("it ended on {node}");
        // The deputy takes its time to end, and the guest's parent may have said already that the locks are free.
        let locked = away.member(pid).map(|member| Vec::from_iter(member.carried.locked.clone()));
        let _ = away.unlock(pid, &locked.unwrap_or_default());
        if let Some(at) = away.members.iter().position(|member| member.deputy.pid() == pid) {
            let last = away.members.len() == 1;
            if last {
                self.segments = Default::default();
                self.addresses.clear();
            }
            // The guest's open files are closed before its parent can hear of the end.
            if last && self.vacancy.keep(&away.host) {
                self.view.iter().for_each(|view| view.release_awaited(self.terminal));
                end_deputy(away.members.remove(at).deputy, status);
                self.place = Place::Gone;
                return Ok(self.none_left(&detail));
            }
            if last && let Some(view) = &self.view {
                view.disconnect(away.host.view_connection);
                view.release_all();
                self.checkpoints.let_files_go();
                view.end_journal();
            }
            end_deputy(away.members.remove(at).deputy, status);
        }
        Ok(self.none_left(&detail))
    }

    /// Handles the loss of a link; `true`: the shepherd's work is done.
    pub(super) fn host_lost(&mut self, connection: u64, why: &str) -> bool {
        let current = matches!(&self.place, Place::Away(away) if away.host.number == connection);
        if !current {
            return false;
        }
        let Place::Away(away) = &self.place else { return false };
        let first = self.args.pid;
        if self.emptied == Some(connection) && away.members.iter().all(|one| one.deputy.pid() != first) {
            // The others were born away. Home was making their deputies when they ended.
            let left = away.pids();
            return left.into_iter().rev().any(|pid| self.guest_ended(pid, 0).unwrap_or(true));
        }
        let detail = format!("node {}, where it ran, was lost: {why}", away.host.name);
        if self.restart_later(&detail) {
            return false;
        }
        self.give_up(&detail);
        true
    }

    /// Gives up a process whose only copy is lost. Its deputy ends with a status of its own.
    pub(super) fn give_up(&mut self, detail: &str) {
        let Place::Away(away) = std::mem::replace(&mut self.place, Place::Gone) else { return };
        tracing::error!(pid = self.args.pid, %detail, "a process was lost");
        self.is_lost = true;
        // A host that is still there throws its guests away.
        away.host.link.close();

        notice::lost(self.args.pid, self.args.stderr, detail, self.checkpoints.advice());
        let lives =
            |(_, end): &&(i32, OwnedFd)| linux::fd::events_now(end.as_fd(), libc::POLLIN as u16) == Ok(0);
        let doomed =
            super::whole_job::end(self.first.as_ref().filter(lives).map(|(first, _)| *first), &away.pids());
        // Children end first: nobody can then wait for a child that only seems to live.
        for member in away.members.into_iter().rev() {
            end_deputy(member.deputy, libc::W_EXITCODE(api::LOST.into(), 0));
        }
        drop(doomed);
        self.gone(Fate::Lost, detail);
    }

    /// Closes the deputies' descriptors of a file that the guests have closed for good.
    pub(super) fn handle_closed(&mut self, handle: u64) {
        let Place::Away(away) = &mut self.place else { return };
        self.view.iter().for_each(|view| self.segments.release_unused(view));
        for member in &mut away.members {
            let fds: Vec<i32> =
                member.carried.fds.iter().filter(|&(_, &of)| of == handle).map(|(&fd, _)| fd).collect();
            for fd in &fds {
                member.carried.fds.remove(fd);
                member.carried.locked.remove(fd);
            }
            if !fds.is_empty()
                && let Err(error) = member.deputy.close_fds(&fds)
                && checkpoint::tracee::goes_on(member.deputy.pid())
            {
                tracing::warn!(%error, "a deputy's descriptors could not be closed");
            }
        }
    }

    /// Closes the link to a host that has nothing of ours any more.
    pub(super) fn retire(&self, host: Host) {
        host.link.close();
    }
}

impl Homewards {
    /// Lets the CPU times of the filled deputies go on. The daemon applies `ulimit -t` to them.
    pub(super) fn keep_cpu_times(&self, home: &Home) {
        let family = || self.frozen.iter().map(|frozen| (&frozen.tracee, &frozen.image));
        cpu_usage::go_on(family());
        let times = family().map(|(_, image)| (image.pid, Elsewhere::of(image.pid, image))).collect();
        home.control.send(&HomeEvent::UsedElsewhere { times });
    }
}

impl Member {
    /// Hands the deputy to `act`, which gives it back, together with the state last read of the process.
    pub(super) fn with_deputy<E>(
        self,
        act: impl FnOnce(Deputy, &ProcessImage) -> Result<Deputy, E>,
    ) -> Result<Member, E> {
        let deputy = act(self.deputy, &self.image)?;
        Ok(Member { deputy, ..self })
    }

    /// Passes a signal that the deputy has caught on to the guest.
    pub(super) fn pass_signal(&mut self, host: &Host, info: &SigInfo) -> anyhow::Result<()> {
        if host.tell(&signal_for(self.deputy.pid(), info)).is_ok() {
            self.deputy.resume()?;
        }
        Ok(())
    }

    /// Gives the guest the settings that somebody at home has changed of the deputy.
    pub(super) fn pass_settings(&mut self, host: &Host) {
        let pid = self.deputy.pid();
        let before = std::mem::replace(&mut self.settings, Setting::all_of(pid));
        for setting in self.settings.iter().filter(|setting| !before.contains(setting)) {
            // If the host is lost, its link tells that.
            let _ = host.tell(&ToHost::Set { pid, setting: setting.clone() });
        }
    }
}

/// The message that gives a guest a signal of its deputy's.
pub(super) fn signal_for(pid: i32, info: &SigInfo) -> ToHost {
    match signal_number(info) {
        // SIGCONT is sent rather than queued, as it is the sending that lets the kernel continue a process.
        libc::SIGCONT => ToHost::Kill { pid: Some(pid), signal: libc::SIGCONT },
        _ => ToHost::Signal { pid, tid: None, info: info.to_vec() },
    }
}

/// Ends a deputy as its guest has ended. If that fails, the deputy is killed.
pub(super) fn end_deputy(deputy: Deputy, status: i32) {
    let pid = deputy.pid();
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
pub(super) fn is_echo(info: &SigInfo, family: &BTreeSet<i32>) -> bool {
    let word = |at: usize| i32::from_le_bytes(info[at..at + 4].try_into().expect("four bytes"));
    // siginfo_t: si_signo, si_errno, si_code, padding, si_pid. A code of the kernel's is positive.
    signal_number(info) == libc::SIGCHLD && word(8) > 0 && family.contains(&word(16))
}
