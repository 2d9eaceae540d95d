//! Signals and stops of the deputies at home, which are passed on to their guests. Both are named by their inner PIDs.

use super::Home;
use crate::job::Place;
use crate::job::deputies::{self, Away, Member, note_loss};
use checkpoint::deputy::{Deputy, DeputyEvent, signal_number};
use machine::process;
use std::time::{Duration, Instant};
use wire::session::ToHost;

/// Signals to single threads are rare. They are looked for this often, on this many threads at most.
const THREADS_EVERY: Duration = Duration::from_secs(1);

const THREADS_LIMIT: usize = 256;

impl Home {
    /// Handles what has happened to the deputies; `true`: the shepherd's work is done.
    pub fn attend_deputy(&mut self) -> anyhow::Result<bool> {
        self.job.may_hold_signals(true);
        self.unended
            .retain(|(host, _)| matches!(&self.job.place, Place::Away(away) if away.host.number == *host));
        let pids = if let Place::Away(away) = &self.job.place { away.inner_pids() } else { Vec::new() };
        for pid in pids {
            if self.attend(pid)? {
                return Ok(true);
            }
        }
        let is_done = self.attend_witnesses();
        if let Place::Away(away) = &self.job.place {
            self.job.top.tell_outer_pids(away);
            self.job.may_hold_signals(away.members.iter().any(|member| member.deputy.has_news()));
        }
        Ok(is_done)
    }

    /// Handles what has happened to one deputy.
    fn attend(&mut self, pid: i32) -> anyhow::Result<bool> {
        // Bounded, so that a flood of signals cannot keep orders waiting.
        for _ in 0..256 {
            let Place::Away(away) = &mut self.job.place else { return Ok(false) };
            let Away { host, members, family, .. } = &mut **away;
            let Some(member) = members.iter_mut().find(|member| member.inner_pid() == pid) else {
                return Ok(false);
            };
            let outer = member.deputy.pid();
            if member.deputy.is_killed() {
                return Ok(self.end_killed(pid, "its deputy was killed"));
            }
            let event = match member.deputy.poll() {
                Ok(None) if member.looked.elapsed() >= THREADS_EVERY => return self.attend_threads(pid),
                Ok(Some(event)) => event,
                Ok(None) => return Ok(false),
                Err(error) => {
                    note_loss(outer, &error);
                    return Ok(self.end_killed(pid, "the deputy is gone"));
                }
            };
            match event {
                DeputyEvent::Signal(info) if deputies::is_echo(&info, family) => {
                    member.deputy.resume()?;
                    away.reap_children_of(pid);
                }
                DeputyEvent::Signal(info) if member.is_own(&info) => member.deputy.resume()?,
                DeputyEvent::Signal(info) => {
                    // A short freeze of the deputy may have taken the place of its report.
                    if signal_number(&info) == libc::SIGCONT && !member.deputy.is_stopped() {
                        member.stopping = None;
                    }
                    // A file may have changed before the signal, and the guest may look at it at once.
                    self.job.view.iter().for_each(|view| view.tell_changes());
                    let is_noted = self.resources.checkpoints.note_signal(&self.job, pid, &info);
                    let Place::Away(away) = &mut self.job.place else { return Ok(false) };
                    let is_passed = self.job.witnesses.pass_signal(away, outer, &info);
                    let host = away.host.clone();
                    match away.member(pid) {
                        Some(member) if is_passed => member.deputy.resume()?,
                        Some(member) => member.pass_signal(&host, &info)?,
                        None => {}
                    }
                    if is_noted {
                        self.resources.checkpoints.update_standby(&self.job, &[]);
                    }
                }
                // The stop is over already. Its SIGCONT may have reached the guest with that of its group.
                DeputyEvent::Stopped(_) if checkpoint::tracee::is_continued(outer) => {}
                DeputyEvent::Stopped(signal) => {
                    let is_news = member.stopping != Some(signal);
                    member.stopped(host, signal);
                    if let Some(group) = process::process_group(outer).filter(|_| is_news) {
                        self.job.witnesses.pass_uncaught(away, group, libc::SIGSTOP);
                    }
                }
                DeputyEvent::Continued => member.stopping = None,
                DeputyEvent::Died(_) => return Ok(self.end_killed(pid, "its deputy was killed")),
            }
        }
        Ok(false)
    }

    /// Passes on signals that were sent to single threads of a deputy: by itself, only its leader can catch
    /// them. `true`: the shepherd's work is done.
    fn attend_threads(&mut self, pid: i32) -> anyhow::Result<bool> {
        let Place::Away(away) = &mut self.job.place else { return Ok(false) };
        let Some(at) = away.place_of(pid) else { return Ok(false) };
        let member = &mut away.members[at];
        let outer = member.deputy.pid();
        member.looked = Instant::now();
        member.pass_settings(&away.host);
        let tids = member.deputy.threads_with_signals(THREADS_LIMIT);
        if tids.is_empty() || member.stopping.is_some() {
            return Ok(false);
        }
        let member = away.members.remove(at);
        let taken = member.with_deputy(|deputy, _| {
            let (tracee, signals) = deputy.thread_signals(&tids)?;
            self.job.view.iter().for_each(|view| view.tell_changes());
            // The guest gets the signals, whatever becomes of the deputy.
            for (tid, info) in signals {
                let tid = (tid != pid).then_some(tid);
                if !deputies::is_echo(&info, &away.family) {
                    let _ = away.host.tell(&ToHost::Signal { pid, tid, info: info.to_vec() });
                }
            }
            // The deputy keeps the memory that is in it: retained memory, memory that its guest still misses,
            // or memory that was placed ahead.
            Deputy::park_prefilled(tracee, Vec::new())
        });
        match taken {
            Ok(member) => {
                away.members.insert(at, member);
                Ok(false)
            }
            Err(error) => {
                note_loss(outer, &error);
                away.host.kill_guest(Some(pid));
                Ok(self.none_left("the deputy is gone"))
            }
        }
    }

    /// Takes a host's message that a guest is stopped by a signal, or runs. `asked` is the number of the last question that the
    /// host had heard. `true`: the shepherd's work is done.
    pub fn follow_guest(&mut self, pid: i32, signal: Option<u8>, asked: u64) -> anyhow::Result<bool> {
        let Place::Away(away) = &mut self.job.place else { return Ok(false) };
        let differs = |member: &&mut Member| member.stopping.is_some() != signal.is_some();
        let Some(member) = away.member(pid).filter(differs) else { return Ok(false) };
        // A signal that the deputy has just caught is newer than the host's message. A deputy that cannot be handled shows that
        // at its turn.
        let _ = member.deputy.gather();
        if self.attend_deputy()? {
            return Ok(true);
        }
        let Place::Away(away) = &mut self.job.place else { return Ok(false) };
        let is_current = asked == away.host.stops_asked();
        match (away.member(pid).filter(|_| is_current), signal) {
            (Some(member), Some(signal)) => member.stop_deputy(signal)?,
            (Some(member), None) => member.continue_deputy(),
            (None, _) => {}
        }
        Ok(false)
    }

    /// `true`: the shepherd's work is done.
    pub fn attend_witnesses(&mut self) -> bool {
        let away = if let Place::Away(away) = &mut self.job.place { Some(&mut **away) } else { None };
        let is_away = away.is_some();
        self.job.witnesses.attend(away);
        is_away && self.none_left("the deputy is gone")
    }
}
