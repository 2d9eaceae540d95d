//! The end of a guest, of a deputy, or of a host. Processes are named by their inner PIDs.

use super::Home;
use crate::job::deputies::{Carried, Member, end_deputy};
use crate::job::{Event, Job, Place, notice, whole_job};
use crate::resources::processes;
use checkpoint::deputy::Locks;
use checkpoint::tracee::goes_on;
use std::os::fd::AsFd;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use wire::control::Fate;
use wire::sandbox::SandboxEvent;
use wire::session::ToHome;

/// The end of a killed guest is awaited until its host has sent nothing for so long, and so long in all if it may have mapped files.
const LAST_PAGES_PAUSE: Duration = Duration::from_secs(2);

const LAST_PAGES_LIMIT: Duration = Duration::from_mins(1);

impl Home {
    /// Ends the deputy of a guest that has ended, in the same way.
    pub fn guest_ended(&mut self, pid: i32, status: i32) -> anyhow::Result<bool> {
        self.unended.retain(|(_, deputy)| deputy.inner_pid() != pid);
        let Place::Away(away) = &mut self.job.place else { return Ok(true) };
        let (node, is_member) = (away.host.name.clone(), away.member(pid).is_some());
        // A SIGKILL from home ends the deputy first, although this thread may not have heard of that yet.
        let is_spared = || checkpoint::tracee::goes_on(self.job.top.pid);
        let is_killed = pid == self.job.top.inner && is_member && status == libc::SIGKILL && is_spared();
        if is_killed
            && self
                .resources
                .checkpoints
                .restart_later(&self.job, &format!("it was killed on {node}, perhaps for lack of memory"))
        {
            return Ok(false);
        }
        let Place::Away(away) = &mut self.job.place else { return Ok(true) };
        if pid == 1 {
            // The others have died with it, and its deputy cannot end before theirs.
            away.members
                .extract_if(.., |other| other.inner_pid() != 1)
                .for_each(|other| other.deputy.kill_and_reap());
            self.job.witnesses.attend(None);
        }
        let detail = format!("it ended on {node}");
        // The deputy takes its time to end, and the guest's parent may have said already that the locks are free.
        let locked = away.member(pid).map(|member| Vec::from_iter(member.carried.locked.clone()));
        let _ = crate::resources::locks::home::unlock(away, pid, &locked.unwrap_or_default());
        let (at, last) = (away.place_of(pid), away.members.len() == 1);
        if last && at.is_some() {
            self.release();
        }
        if let (Some(at), Place::Away(away)) = (at, &mut self.job.place) {
            // The guest's open files are closed before its parent can hear of the end.
            if last && self.reuse.keep(&away.host) {
                self.job.view.iter().for_each(|view| view.release_awaited(self.resources.terminal.handle));
                end_deputy(away.members.remove(at).deputy, status);
                self.job.place = Place::Gone;
                return Ok(self.none_left(&detail));
            }
            if last && let Some(view) = &self.job.view {
                view.disconnect(away.host.view_connection);
                view.release_all();
                view.journal().end();
            }
            end_deputy(away.members.remove(at).deputy, status);
        }
        Ok(self.none_left(&detail))
    }

    /// Handles the loss of a link; `true`: the shepherd's work is done.
    pub fn host_lost(&mut self, connection: u64, why: &str) -> bool {
        let Place::Away(away) = &self.job.place else { return false };
        if away.host.number != connection {
            return false;
        }
        let first = self.job.top.pid;
        if self.emptied == Some(connection) && away.members.iter().all(|one| one.deputy.pid() != first) {
            // The others were forked away. Home was making their deputies when they ended.
            let left = away.inner_pids();
            return left.into_iter().rev().any(|pid| self.guest_ended(pid, 0).unwrap_or(true));
        }
        let detail = format!("node {}, where it ran, was lost: {why}", away.host.name);
        if self.resources.checkpoints.restart_later(&self.job, &detail) {
            return false;
        }
        self.give_up(&detail);
        true
    }

    /// The first process of the job, unless it has ended.
    pub fn living_first(&self) -> Option<i32> {
        let (first, end) = self.first.as_ref()?;
        (linux::fd::events_now(end.as_fd(), libc::POLLIN as u16) == Ok(0)).then_some(*first)
    }

    /// Gives up a process whose only copy is lost. Its deputy ends with a status of its own.
    pub fn give_up(&mut self, detail: &str) {
        let Place::Away(away) = std::mem::replace(&mut self.job.place, Place::Gone) else { return };
        tracing::error!(pid = self.job.args.pid, %detail, "a process was lost");
        self.is_lost = true;
        // A host that is still there throws its guests away.
        away.host.link.close();

        let first = self.living_first();
        notice::lost(
            self.job.top.pid,
            first,
            self.job.args.stderr,
            detail,
            self.resources.checkpoints.advice(),
        );
        let lost_job = whole_job::end(first, &away.pids());
        // Children end first: nobody can then wait for a child that only seems to live.
        for member in away.members.into_iter().rev() {
            end_deputy(member.deputy, libc::W_EXITCODE(api::LOST.into(), 0));
        }
        drop(lost_job);
        self.gone(Fate::Lost, detail);
    }

    /// Ends all that the guest of a killed deputy does and holds at home. The deputy's parent has not heard of the end yet, and may
    /// start the program again as soon as it does. `true`: the shepherd's work is done.
    pub fn end_killed(&mut self, pid: i32, detail: &str) -> bool {
        let Place::Away(away) = &self.job.place else { return false };
        let has_mapped = self.job.may_write_unseen();
        let is_over = away
            .members
            .iter()
            .all(|other| other.inner_pid() == pid || !has_mapped && !goes_on(other.deputy.pid()));
        // SIGKILL takes nothing from a file that a process has written through memory, nor from a socket, and spares its children.
        let killed = if is_over { away.inner_pids() } else { vec![pid] };
        self.job.witnesses.pass_kills(away);
        killed.iter().for_each(|&pid| away.host.kill_guest(Some(pid)));
        let has_ended = killed.iter().all(|&pid| self.await_end(pid));
        let is_last = matches!(&self.job.place, Place::Away(away) if !away.pids().into_iter().any(goes_on));
        let dead = if has_ended && is_last { self.take_in_orphans() } else { Vec::new() };
        if is_over && dead.is_empty() {
            self.let_all_go();
        } else if has_ended {
            self.catch_up_with_closes();
            self.answer_closes();
        } else {
            self.keep_locks_of(pid);
        }
        // Their parents hear of their ends now.
        drop(dead);
        self.deputy_died(pid, detail)
    }

    /// Has a witness make deputies for the local children that have outlived all deputies. Returns these if there is a new one.
    fn take_in_orphans(&mut self) -> Vec<Member> {
        let Job { place: Place::Away(away), inbox, put_off, witnesses, .. } = &mut self.job else {
            return Vec::new();
        };
        let number = away.host.number;
        let announces =
            |event: &Event| matches!(event, Event::Message(from, ToHome::Forked(_)) if *from == number);
        let (earlier, others): (Vec<Event>, _) = put_off.drain(..).partition(announces);
        put_off.extend(others);
        let mut orphans = Vec::new();
        for event in earlier.into_iter().chain(std::iter::from_fn(|| inbox.pick(announces))) {
            if let Event::Message(_, ToHome::Forked(some)) = event {
                orphans.extend(some);
            }
        }
        let Some(image) =
            away.members.first().filter(|_| !orphans.is_empty()).map(|first| first.image.clone())
        else {
            return Vec::new();
        };
        let Some(witness) = witnesses.take_living() else { return Vec::new() };
        let maker = witness.pid();
        let dead =
            std::mem::replace(&mut away.members, vec![Member::new(witness, image, Carried::default(), true)]);
        processes::home::forked(&mut self.job, &orphans);
        let Place::Away(away) = &mut self.job.place else { return dead };
        away.members
            .extract_if(.., |member| member.deputy.pid() == maker)
            .for_each(|member| member.deputy.kill_and_reap());
        let pids = away.pids();
        if pids.is_empty() {
            away.members = dead;
            return Vec::new();
        }
        self.job.set_pids(pids);
        dead
    }

    /// Puts the end of a killed deputy off if it has locks: its guest's last writes may come when a cut is over.
    fn keep_locks_of(&mut self, pid: i32) {
        let Place::Away(away) = &mut self.job.place else { return };
        let has_locks = |one: &Member| {
            one.inner_pid() == pid && !Locks::of(one.deputy.pid(), &one.carried.locked).is_empty()
        };
        if let Some(at) = away.members.iter().position(has_locks) {
            self.unended.push((away.host.number, away.members.remove(at).deputy));
        }
    }

    /// Answers the questions by which a host has locks and addresses given up.
    fn answer_closes(&mut self) {
        let is_one = |event: &Event| match event {
            Event::Message(_, ToHome::Ask { question, .. }) => question.traits.releases,
            _ => false,
        };
        while let Some(Event::Message(from, ToHome::Ask { pid, id, question })) = self.job.inbox.pick(is_one)
        {
            self.answer(from, pid, id, question);
        }
    }

    /// Serves the guests no more, and closes their files and addresses.
    fn let_all_go(&mut self) {
        if let (Place::Away(away), Some(view)) = (&self.job.place, &self.job.view) {
            view.shut_out(away.host.view_connection);
        }
        self.release();
    }

    /// Waits for the end of a killed guest. `false`: the host has not reported that in time.
    fn await_end(&mut self, pid: i32) -> bool {
        let Place::Away(away) = &self.job.place else { return true };
        let host = away.host.clone();
        let is_end = |event: &Event| match event {
            Event::Message(from, ToHome::Event(SandboxEvent::Ended { pid: ended, .. })) => {
                (*from, *ended) == (host.number, pid)
            }
            Event::Lost(from, _) => *from == host.number,
            _ => false,
        };
        let (begun, mut calls) = (Instant::now(), 0);
        let mut last_call = begun;
        let limit = if self.job.may_write_unseen() { LAST_PAGES_LIMIT } else { LAST_PAGES_PAUSE };
        while !self.job.put_off.iter().any(is_end) && !self.job.inbox.has(is_end) {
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
    pub fn deputy_died(&mut self, pid: i32, detail: &str) -> bool {
        const LAST_WORD_WITHIN: std::time::Duration = std::time::Duration::from_millis(200);
        let Place::Away(away) = &mut self.job.place else { return self.none_left(detail) };
        self.job.witnesses.pass_kills(away);
        away.members.retain(|member| member.inner_pid() != pid);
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
    pub fn none_left(&mut self, detail: &str) -> bool {
        if let Place::Away(away) = &self.job.place
            && !away.members.is_empty()
        {
            // Another process may get the PID of a deputy that has ended, and nothing must be sent in its name.
            self.job.view.iter().for_each(|view| view.set_family(away.pids()));
            return false;
        }
        self.release();
        if let Place::Away(away) = std::mem::replace(&mut self.job.place, Place::Gone) {
            if let Some(view) = self.job.view.take() {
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
