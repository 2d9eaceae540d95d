//! Signals, stops and ends of the deputies at home, which are passed on to their guests.

use super::{Away, Event, Home, Member, Place, serve};
use crate::messages::control::Fate;
use crate::messages::session::{Question, ToHome, ToHost};
use crate::sandbox::HouseEvent;
use crate::syscalls::AddressRequest;
use checkpoint::deputy::{Deputy, DeputyEvent, Locks, signal_number};
use checkpoint::tracee::{TraceeError, goes_on};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Signals to single threads are rare. They are looked for this often, on this many threads at most.
const THREADS_EVERY: Duration = Duration::from_secs(1);
const THREADS_LIMIT: usize = 256;
/// The end of a killed guest is awaited until its host has sent nothing for so long, and so long in all if it may have mapped files.
const LAST_PAGES_PAUSE: Duration = Duration::from_secs(2);
const LAST_PAGES_LIMIT: Duration = Duration::from_secs(60);

/// Logs why a deputy is given up, unless somebody has killed it.
pub(super) fn note_loss(pid: i32, error: &TraceeError) {
    if goes_on(pid) {
        tracing::error!(pid, %error, "a deputy cannot be handled");
    }
}

impl Home {
    /// Handles what has happened to the deputies; `true`: the shepherd's work is done.
    pub(super) fn attend_deputy(&mut self) -> anyhow::Result<bool> {
        self.may_hold_signals(true);
        self.unended
            .retain(|(host, _)| matches!(&self.place, Place::Away(away) if away.host.number == *host));
        let pids = if let Place::Away(away) = &self.place { away.pids() } else { Vec::new() };
        for pid in pids {
            if self.attend(pid)? {
                return Ok(true);
            }
        }
        let is_done = self.attend_witnesses();
        if let Place::Away(away) = &self.place {
            self.may_hold_signals(away.members.iter().any(|member| member.deputy.has_news()));
        }
        Ok(is_done)
    }

    /// Tells the view whether this thread may have signals that the host has not been sent. Any work with a deputy may take one.
    pub(super) fn may_hold_signals(&self, may: bool) {
        self.view.iter().for_each(|view| view.may_hold_signals(may));
    }

    /// The first process of the subtree. If that has ended away, it is the oldest one that it has left in the background.
    pub(super) fn first_pid(&self) -> i32 {
        let Place::Away(away) = &self.place else { return self.args.pid };
        let pids = away.pids();
        pids.first().copied().filter(|_| !pids.contains(&self.args.pid)).unwrap_or(self.args.pid)
    }

    /// The deputies whose parents are no deputies, and whose status somebody may await. A build has further orphans all the time:
    /// programs that have ended together, of which home has heard only the parent's end so far.
    pub(super) fn tops(&self) -> Vec<i32> {
        let Place::Away(away) = &self.place else { return Vec::new() };
        let pids = away.pids();
        let is_top = |pid: &i32| crate::preflight::parent(*pid).is_some_and(|parent| !pids.contains(&parent));
        let first = self.first_pid();
        let awaited = away.members.iter().filter(|member| !member.born || member.deputy.pid() == first);
        awaited.map(|member| member.deputy.pid()).filter(is_top).collect()
    }

    /// Handles what has happened to one deputy.
    fn attend(&mut self, pid: i32) -> anyhow::Result<bool> {
        // Bounded, so that a flood of signals cannot keep orders waiting.
        for _ in 0..256 {
            let Place::Away(away) = &mut self.place else { return Ok(false) };
            let Away { host, members, family, .. } = &mut **away;
            let Some(member) = members.iter_mut().find(|member| member.deputy.pid() == pid) else {
                return Ok(false);
            };
            if member.deputy.is_killed() {
                return Ok(self.end_killed(pid, "its deputy was killed"));
            }
            let event = match member.deputy.poll() {
                Ok(None) if member.looked.elapsed() >= THREADS_EVERY => return self.attend_threads(pid),
                Ok(Some(event)) => event,
                Ok(None) => return Ok(false),
                Err(error) => {
                    note_loss(pid, &error);
                    return Ok(self.end_killed(pid, "the deputy is gone"));
                }
            };
            match event {
                DeputyEvent::Signal(info) if serve::is_echo(&info, family) => {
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
                    self.view.iter().for_each(|view| view.tell_changes());
                    let is_noted = self.checkpoints.note_signal(self.epoch, pid, &info);
                    let is_passed = self.witnesses.pass_signal(away, pid, &info);
                    let host = away.host.clone();
                    match away.member(pid) {
                        Some(member) if is_passed => member.deputy.resume()?,
                        Some(member) => member.pass_signal(&host, &info)?,
                        None => {}
                    }
                    if is_noted {
                        self.brief_standby(&[]);
                    }
                }
                // The stop is over already. Its SIGCONT may have reached the guest with that of its group.
                DeputyEvent::Stopped(_) if checkpoint::tracee::is_continued(pid) => {}
                DeputyEvent::Stopped(signal) => {
                    let is_news = member.stopping != Some(signal);
                    member.stopped(host, signal);
                    if let Some(group) = crate::preflight::process_group(pid).filter(|_| is_news) {
                        self.witnesses.pass_uncaught(away, group, libc::SIGSTOP);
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
        let Place::Away(away) = &mut self.place else { return Ok(false) };
        let Some(at) = away.members.iter().position(|member| member.deputy.pid() == pid) else {
            return Ok(false);
        };
        let member = &mut away.members[at];
        member.looked = Instant::now();
        member.pass_settings(&away.host);
        let tids = member.deputy.threads_with_signals(THREADS_LIMIT);
        if tids.is_empty() || member.stopping.is_some() {
            return Ok(false);
        }
        let member = away.members.remove(at);
        let taken = member.with_deputy(|deputy, _| {
            let (tracee, signals) = deputy.thread_signals(&tids)?;
            self.view.iter().for_each(|view| view.tell_changes());
            // The guest gets the signals, whatever becomes of the deputy.
            for (tid, info) in signals {
                let tid = (tid != pid).then_some(tid);
                if !serve::is_echo(&info, &away.family) {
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
                note_loss(pid, &error);
                away.host.kill_guest(Some(pid));
                Ok(self.none_left("the deputy is gone"))
            }
        }
    }

    /// Ends all that the guest of a killed deputy does and holds at home. The deputy's parent has not heard of the end yet, and may
    /// start the program again as soon as it does. `true`: the shepherd's work is done.
    fn end_killed(&mut self, pid: i32, detail: &str) -> bool {
        let Place::Away(away) = &self.place else { return false };
        let (pids, has_mapped) = (away.pids(), self.may_have_mapped());
        let is_over = pids.iter().all(|&other| other == pid || !has_mapped && !goes_on(other));
        // SIGKILL takes nothing from a file that a process has written through memory.
        let has_ended = (has_mapped || !is_over) && self.await_end(pid);
        if is_over {
            self.let_all_go();
        } else if has_ended {
            self.catch_up_with_closes();
            self.answer_closes();
        } else {
            self.keep_locks_of(pid);
        }
        self.deputy_died(pid, detail)
    }

    /// Puts the end of a killed deputy off if it has locks: its guest's last writes may come when a cut is over.
    fn keep_locks_of(&mut self, pid: i32) {
        let Place::Away(away) = &mut self.place else { return };
        let has_locks =
            |one: &Member| one.deputy.pid() == pid && !Locks::of(pid, &one.carried.locked).is_empty();
        if let Some(at) = away.members.iter().position(has_locks) {
            self.unended.push((away.host.number, away.members.remove(at).deputy));
        }
    }

    /// Answers the questions by which a host has locks and addresses given up.
    fn answer_closes(&mut self) {
        let is_close = |question: &Question| {
            matches!(question, Question::Unlock { .. } | Question::Address(AddressRequest::Release(_)))
        };
        let is_one = |event: &Event| match event {
            Event::Message(_, ToHome::Ask { question, .. }) => is_close(question),
            _ => false,
        };
        while let Some(Event::Message(from, ToHome::Ask { pid, id, question })) = self.inbox.pick(is_one) {
            self.answer(from, pid, id, question);
        }
    }

    /// Serves the guests no more, and closes their files and addresses.
    fn let_all_go(&mut self) {
        if let (Place::Away(away), Some(view)) = (&self.place, &self.view) {
            view.shut_out(away.host.view_connection);
        }
        self.checkpoints.let_files_go();
        self.addresses.clear();
    }

    fn may_have_mapped(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.may_have_mapped())
    }

    /// Kills the guest of a dead deputy, and waits for its end. `false`: the host has not reported that in time.
    fn await_end(&mut self, pid: i32) -> bool {
        let Place::Away(away) = &self.place else { return true };
        self.witnesses.pass_kills(away);
        let host = away.host.clone();
        host.kill_guest(Some(pid));
        let is_end = |event: &Event| match event {
            Event::Message(from, ToHome::Event(HouseEvent::Ended { pid: ended, .. })) => {
                (*from, *ended) == (host.number, pid)
            }
            Event::Lost(from, _) => *from == host.number,
            _ => false,
        };
        let (begun, mut calls) = (Instant::now(), 0);
        let mut last_call = begun;
        let limit = if self.may_have_mapped() { LAST_PAGES_LIMIT } else { LAST_PAGES_PAUSE };
        while !self.put_off.iter().any(is_end) && !self.inbox.has(is_end) {
            let now = host.traffic.calls.load(Ordering::Relaxed);
            if std::mem::replace(&mut calls, now) != now {
                last_call = Instant::now();
            }
            // A cut link costs the pause once, not for each process.
            if last_call.elapsed().max(host.link.silence()) > LAST_PAGES_PAUSE || begun.elapsed() > limit {
                tracing::warn!(
                    pid,
                    "a killed guest has not ended: it may still hold files, and mapped ones may lack its last writes"
                );
                return false;
            }
            self.answer_closes();
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Somebody at home has killed a deputy: its guest dies too.
    pub(super) fn deputy_died(&mut self, pid: i32, detail: &str) -> bool {
        const LAST_WORD_WITHIN: std::time::Duration = std::time::Duration::from_millis(200);
        let Place::Away(away) = &mut self.place else { return self.none_left(detail) };
        self.witnesses.pass_kills(away);
        away.members.retain(|member| member.deputy.pid() != pid);
        away.host.kill_guest(Some(pid));

        let link = away.host.link.clone();
        let is_over = self.none_left(detail);
        if is_over {
            // A host that has not heard of the kill takes home for lost.
            link.await_end(LAST_WORD_WITHIN);
        }
        is_over
    }

    /// Ends the shepherd's work if no process of the subtree is left; `true` in that case.
    pub(super) fn none_left(&mut self, detail: &str) -> bool {
        if let Place::Away(away) = &self.place
            && !away.members.is_empty()
        {
            // Another process may get the PID of a deputy that has ended, and nothing must be sent in its name.
            self.view.iter().for_each(|view| view.set_family(away.pids()));
            return false;
        }
        self.checkpoints.let_files_go();
        if let Place::Away(away) = std::mem::replace(&mut self.place, Place::Gone) {
            if let Some(view) = self.view.take() {
                view.disconnect(away.host.view_connection);
                view.release_all();
            }
            away.host.link.close();
        }
        self.unended.clear();
        self.gone(Fate::Exited, detail);
        true
    }
}
