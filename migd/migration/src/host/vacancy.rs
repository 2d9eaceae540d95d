//! A house that stays for the job's next program (`home/vacancy.rs`).
//!
//! The next guest finds the link, the namespaces and all that is known of home's files. A house stays only after guests
//! that have left nothing else, here or at home.

use super::{Host, Wiring};
use crate::messages::control::HostEvent;
use crate::messages::session::{Question, ToHome};
use crate::sandbox::GuestHouse;
use anyhow::Context;
use checkpoint::image::{FileKind, ProcessImage};
use std::sync::atomic::Ordering;

/// Whether a message leaves nothing at home that outlasts its guest.
pub(super) fn leaves_nothing(message: &ToHome) -> bool {
    use Question::{FileSystem, HasProtectionKeys, Identity, MakesUring, PipeSize, Terminal};
    match message {
        ToHome::Ask { question, .. } => matches!(
            question,
            Identity(_)
                | Question::Uname
                | Question::MayMap(_)
                | Terminal { .. }
                | FileSystem(_)
                | PipeSize { .. }
                | HasProtectionKeys
                | MakesUring(_)
        ),
        ToHome::Move(_)
        | ToHome::Event(_)
        | ToHome::StartTimeSeen { .. }
        | ToHome::Stop { .. }
        | ToHome::Stat { .. }
        | ToHome::Effort { .. }
        | ToHome::Used { .. }
        | ToHome::Executes { .. }
        | ToHome::Runs { .. } => true,
        _ => false,
    }
}

/// Whether a process comes without sockets and locks, which home would hold for it.
pub(super) fn brings_nothing(image: &ProcessImage) -> bool {
    image.files.files.iter().all(|file| file.kind != FileKind::MovingSocket && file.locks.is_empty())
}

impl Wiring {
    /// Lets the house end with its present guests.
    pub(super) fn forgo_vacancy(&self) {
        self.may_stay.store(false, Ordering::Release);
    }
}

impl Host {
    /// Tells home that the house stays, if the last guest has ended and the house is fit for that.
    pub(super) fn offer_vacancy(&mut self) {
        self.is_vacated = self.guests.is_empty()
            && self.pause.is_empty()
            && self.house.as_ref().is_some_and(GuestHouse::is_plain)
            && self.wiring.may_stay.swap(false, Ordering::AcqRel);
        if self.is_vacated {
            self.tell(&ToHome::Stays);
        }
    }

    /// Forgets all about the last guests.
    pub(super) fn into_vacant(self) -> anyhow::Result<Host> {
        let Host { args, inbox, wiring, control, mut house, clock_ahead_ns, room, stops_asked, .. } = self;
        wiring.released.store(false, Ordering::Release);
        *wiring.staff.lock() = Default::default();
        wiring.view.get().inspect(|view| _ = view.end_board());
        house.as_mut().context("there is no house")?.vacate()?;
        control.send(&HostEvent::Left { bytes: 0 });
        let host =
            Host { house, clock_ahead_ns, room, stops_asked, ..Host::new(args, inbox, wiring, control) };
        host.apply_patience();
        Ok(host)
    }

    /// Whether the house waits for guests of which home has not told yet.
    pub(super) fn is_vacant(&self) -> bool {
        self.house.is_some() && self.welcome.is_none()
    }
}
