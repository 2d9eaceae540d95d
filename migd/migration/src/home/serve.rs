//! Passes the messages of a running job's host to those whom they concern.

use super::Home;
use crate::job::host_link::HostLink;
use crate::job::{Event, Job, Place};
use crate::resources::checkpoints::Checkpoints;
use crate::resources::checkpoints::closes::Outlived;
use crate::resources::interface::Asked;
use crate::resources::processes::programs;
use nix::errno::Errno;
use std::collections::BTreeSet;
use wire::parcel::Parcel;
use wire::sandbox::SandboxEvent;
use wire::session::{Reply, ToHome};

impl Home {
    /// Handles a message outside a move; `true`: the shepherd's work is done.
    pub fn serve(&mut self, connection: u64, message: ToHome) -> anyhow::Result<bool> {
        if matches!(message, ToHome::Over) {
            self.emptied = Some(connection);
        }
        // An earlier host is fenced off.
        if !matches!(&self.job.place, Place::Away(away) if away.host.number == connection) {
            return Ok(false);
        }
        match message {
            ToHome::Ask { pid, id, question } => self.answer(connection, pid, id, question),
            ToHome::Resource(notice) => match notice.open() {
                Some(Outlived(handles)) => {
                    self.close(|checkpoints, job| checkpoints.confirm_closes(job, &handles))
                }
                None => self.resources.each().for_each(|resource| resource.hear(&mut self.job, &notice)),
            },
            ToHome::Retreat { reason } => self.job.retreat(reason),
            ToHome::Stop { pid, signal, asked } => return self.follow_guest(pid, signal, asked),
            ToHome::Event(SandboxEvent::Ended { pid, status }) => return self.guest_ended(pid, status),
            ToHome::Runs { pid, program, appearance } => {
                return Ok(!programs::appears(&mut self.job, pid, &appearance, &program)
                    && self.deputy_died(pid, "the deputy is gone"));
            }
            ToHome::Stays => self.reuse.is_offered = true,
            ToHome::Pulled { figures } => self.moves.pulled = Some(figures),
            ToHome::Move(step) => tracing::debug!(epoch = step.epoch, "a step of no move under way"),
            // The link's sink takes the first three, and the loss of the link follows the last.
            ToHome::FrozenFiles(_) | ToHome::Folders(_) | ToHome::OutOfMemory | ToHome::Over => {}
            message => self.resources.processes.follow(&mut self.job, message),
        }
        Ok(false)
    }

    /// Answers a guest's question. Guests that are frozen for their way home get no answer: they make their calls again.
    pub fn answer(&mut self, connection: u64, pid: i32, id: u64, question: Parcel) {
        let Place::Away(away) = &self.job.place else { return };
        let (host, is_known) = (away.host.clone(), away.family.contains(&pid));
        if host.number == connection
            && let Some(reply) = self.reply(&host, is_known.then_some(pid), id, &question)
        {
            // A guest that gets a lock must find what its last holder has written.
            self.job.view.iter().for_each(|view| view.tell_changes());
            host.answer(id, reply);
        }
    }

    /// Answers the questions for which the freeze of a way home waits (`syscalls/pinned.rs`).
    pub fn answer_in_freeze(&mut self, host: &HostLink, family: &BTreeSet<i32>) {
        let is_awaited = |event: &Event| match event {
            Event::Message(from, ToHome::Ask { question, .. }) => {
                *from == host.number && question.traits.holds_freeze
            }
            _ => false,
        };
        while let Some(Event::Message(_, ToHome::Ask { pid, id, question })) = self.job.inbox.pick(is_awaited)
        {
            let reply = self.reply(host, family.get(&pid).copied(), id, &question);
            reply.into_iter().for_each(|reply| host.answer(id, reply));
        }
    }

    /// The reply of the resource that takes a question. `None`: another thread will send it. `asker`: the guest, if it is of the job.
    fn reply(&mut self, host: &HostLink, asker: Option<i32>, id: u64, question: &Parcel) -> Option<Reply> {
        let mut answer = || {
            let (pid, view) = (asker.ok_or(Errno::ESRCH)?, self.job.view.clone().ok_or(Errno::EBADF)?);
            if question.traits.follows_closes {
                self.catch_up_with_closes();
            }
            // The guest that is named may have ended, and no process has the number 0.
            let asked =
                Asked { pid: self.job.top.numbers.outer(pid).unwrap_or(0), id, question, host, view: &view };
            self.resources
                .each()
                .find_map(|resource| resource.answer(&mut self.job, &asked))
                .ok_or(Errno::ENOSYS)?
        };
        answer().unwrap_or_else(|errno| Some(Reply::refused(errno)))
    }

    /// Takes in that the guests have closed the file of a handle.
    pub fn closed(&mut self, handle: u64) {
        self.job.closing.insert(handle);
        self.resources.checkpoints.closes.asked = None;
        self.attend_closes();
    }

    pub fn attend_closes(&mut self) {
        self.close(Checkpoints::attend_closes);
    }

    /// Takes in all closes that wait in line, as a guest may need their locks now.
    pub fn catch_up_with_closes(&mut self) {
        let is_close = |event: &Event| matches!(event, Event::Closed(_));
        while let Some(Event::Closed(handle)) = match self.job.put_off.iter().position(is_close) {
            Some(at) => self.job.put_off.remove(at),
            None => self.job.inbox.pick(is_close),
        } {
            self.closed(handle);
        }
    }

    /// Closes the handles that no restart needs any more.
    fn close(&mut self, confirmed: impl FnOnce(&mut Checkpoints, &mut Job) -> Vec<u64>) {
        for handle in confirmed(&mut self.resources.checkpoints, &mut self.job) {
            self.resources.each().for_each(|resource| resource.closed(&mut self.job, handle));
        }
    }
}
