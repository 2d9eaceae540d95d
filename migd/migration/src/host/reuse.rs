//! A sandbox that stays for the job's next program (`home/reuse.rs`).
//!
//! The next guest finds the link, the namespaces and all that is known of home's files. A sandbox stays only after guests
//! that have left nothing else, here or at home.

use super::Host;
use crate::sandbox::Sandbox;
use anyhow::Context;
use std::sync::atomic::Ordering;
use wire::control::HostEvent;
use wire::session::ToHome;

impl Host {
    /// Tells home that the sandbox stays, if the last guest has ended and the sandbox is fit for that.
    pub fn offer_reuse(&mut self) {
        self.is_vacated = self.guests.known.is_empty()
            && self.guests.pause.is_empty()
            && self.guests.sandbox.as_ref().is_some_and(Sandbox::is_plain)
            && self.stay.home.may_stay.swap(false, Ordering::AcqRel);
        if self.is_vacated {
            self.stay.tell(&ToHome::Stays);
        }
    }

    /// Forgets all about the last guests.
    pub fn into_vacant(self) -> anyhow::Result<Host> {
        let mut host = Host::new(self.args, self.inbox, self.shared);
        (host.guests.sandbox, host.guests.stops_asked) = (self.guests.sandbox, self.guests.stops_asked);
        (host.arrival.clock_ahead_ns, host.retained.room) = (self.arrival.clock_ahead_ns, self.retained.room);
        host.stay.set_released(false);
        *host.stay.process_table.lock() = Default::default();
        host.stay.view.get().inspect(|view| _ = view.end_stat_cache());
        host.guests.sandbox.as_mut().context("there is no sandbox")?.vacate()?;
        host.stay.daemon.send(&HostEvent::Left { bytes: 0 });
        host.apply_patience();
        Ok(host)
    }

    /// Whether the sandbox waits for guests of which home has not told yet.
    pub fn is_vacant(&self) -> bool {
        self.guests.sandbox.is_some() && self.guests.welcome.is_none()
    }
}
