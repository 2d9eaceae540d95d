//! A host's own work for its running guests: it follows their ends, and reports on them.

use super::Host;
use machine::process;
use std::sync::atomic::Ordering;
use std::time::Duration;
use wire::sandbox::SandboxEvent;
use wire::session::ToHome;

impl Host {
    /// Handles what the sandbox's PID 1 reports; `Some`: the shepherd's work is done.
    pub fn attend_sandbox(&mut self) -> anyhow::Result<Option<String>> {
        for _ in 0..64 {
            let Some(sandbox) = &mut self.guests.sandbox else { return Ok(None) };
            if self.shared.resources.mappings.take_has_mapped() {
                sandbox.write_back()?;
            }
            match sandbox.next_event()? {
                None => return Ok(None),
                Some(SandboxEvent::Ended { pid, status }) => self.ended(pid, status),
                Some(SandboxEvent::Stopped { pid, signal }) => self.guests.note_stop(pid, Some(signal)),
                Some(SandboxEvent::Continued { pid }) => self.guests.note_stop(pid, None),
                Some(event @ (SandboxEvent::WantsPids | SandboxEvent::PidsUnused { .. })) => {
                    self.stay.tell(&ToHome::Event(event))
                }
                Some(SandboxEvent::Gone) => {
                    self.attend_ends();
                    return Ok(Some("the guests' init is gone".into()));
                }
            }
        }
        Ok(None)
    }

    /// Tells home when the guests have all of their memory. Guests that cannot get it are killed, as they
    /// would wait for it for ever.
    pub fn attend_memory(&mut self) {
        if !self.stay.is_released() {
            return;
        }
        match self.arrival.pulled.take() {
            Some(Ok(figures)) => {
                self.stay.lacks_memory.store(false, Ordering::Release);
                self.stay.tell(&ToHome::Pulled { figures });
            }
            Some(Err(why)) => {
                tracing::error!(why, "the guests' memory does not come any more: they are ended");
                self.guests.kill(None, libc::SIGKILL);
            }
            None => {}
        }
    }

    /// Looks for guests that have ended and whose end is reported only to their parents.
    pub fn attend_ends(&mut self) {
        for (pid, inside) in self.guests.ended_children() {
            // A zombie tells how it ended. If the process is gone, its parent has waited for it, and nobody
            // can ask any more.
            self.ended(inside, process::exit_status(pid).unwrap_or(0));
        }
    }

    pub fn ended(&mut self, inside: i32, status: i32) {
        let Some(at) = self.guests.known.iter().position(|guest| guest.inside == inside) else { return };
        if at == 0 && !self.retained.dismiss_holder() {
            return self.retained.ending = Some((inside, status));
        }
        if let Some(view) = self.stay.view.get().filter(|_| self.guests.known.len() == 1)
            && self.guests.local_children().is_empty()
        {
            view.await_pages(Duration::MAX);
        }
        // A guest that was killed on this node may start again from a checkpoint.
        if self.guests.known[at].top && (status != libc::SIGKILL || self.guests.known[at].is_killed) {
            // The parent at home may take the guest's locks and addresses as soon as it hears of the end.
            self.stay.view.get().inspect(|view| view.send_closes());
            self.report_closes(false);
        }
        if self.guests.known.len() == 1 {
            self.shared.resources.sockets.mirrors.send_last_closes();
        }
        self.stay.guests.lock().remove(&inside);
        let guest = self.guests.known.remove(at);
        self.reports.note_end(&guest);
        self.guests.tell_local_children(guest.top || !self.guests.local_children_can_wait());
        self.reports.cpu_time.tell(&self.stay);
        if guest.top {
            self.offer_reuse();
        }
        let status = self.shared.resources.system.adaptation.lock().status_at_home(status);
        self.stay.tell(&ToHome::Event(SandboxEvent::Ended { pid: inside, status }));
        self.guests.tell_daemon("running");
    }

    pub fn tell_stat(&mut self) {
        if !self.reports.take_turn() {
            return;
        }
        if self.stay.is_released() {
            self.watch_shortage();
            self.guests.tell_local_children(false);
            self.guests.tell_appearances();
            self.reports.joined.tell(&self.guests);
            self.reports.cpu_time.tell(&self.stay);
            self.reports.cpu_time.enforce_limits();
            if let Some(view) = self.stay.view.get() {
                view.give_up_unused();

                view.is_in_the_way().inspect(|reason| view.retreat_now_and_then(reason));
            }
            self.report_closes(false);
        }
        self.reports.tell_usage(&mut self.guests);
    }

    /// Has home give up what the guests have closed.
    pub fn report_closes(&self, are_frozen: bool) {
        // No thread waits for the answer to question 0.
        let pid = self.guests.known.first().map_or(0, |guest| guest.inside);
        let tell = |question| self.stay.tell(&ToHome::Ask { pid, id: 0, question });
        self.shared.resources.each().for_each(|resource| resource.report_closes(are_frozen, &tell));
    }

    pub fn watch_shortage(&self) {
        self.stay.watch_shortage(self.guests.known.first().filter(|_| self.restarts).map(|guest| guest.pid));
    }
}
