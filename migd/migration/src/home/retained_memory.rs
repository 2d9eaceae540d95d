//! Memory that home retains of a subtree that is away, so that a guest that comes back soon sends only what has
//! changed.
//!
//! The host arms the guests' pages as it makes them, and knows later which were written
//! ([`checkpoint::live::Tracker::resume`]). Home gives the memory back after a while, when it is short of memory, and
//! when the subtree goes on to another host.

use super::{Home, Member, Place};
use crate::messages::session::ToHost;
use crate::preflight;
use crate::room::Room;
use std::time::Instant;

/// Decides whether this node can retain memory.
pub(super) struct Keeping {
    pub room: Room,
    /// Retained memory could not be brought to the state of the guest's.
    unfit: bool,
}

impl Keeping {
    /// Observes the limits of this process.
    pub fn of(pid: i32) -> Keeping {
        Keeping { room: Room::of(pid), unfit: false }
    }

    /// Whether this node has memory to spare.
    pub fn has_room(&mut self) -> bool {
        self.room.is_there()
    }

    /// Notes whether a move home failed because of memory in the deputies.
    pub fn set_unfit(&mut self, unfit: bool) {
        self.unfit = unfit;
    }

    /// Whether the last move home failed because of retained memory. Another one, which brings all memory,
    /// need not fail.
    pub fn take_unfit(&mut self) -> bool {
        std::mem::take(&mut self.unfit)
    }
}

impl Home {
    /// Gives retained memory back when its time is over, or when memory is short.
    pub(super) fn attend_kept(&mut self) {
        let Place::Away(away) = &self.place else { return };
        let Some(until) = away.members.iter().filter_map(|member| member.kept_until).min() else { return };
        let kept = away.members.iter().filter(|member| member.kept_until.is_some());
        let bytes =
            kept.map(|member| preflight::usage(member.deputy.pid()).map_or(0, |usage| usage.rss_bytes));
        if Instant::now() >= until || self.keeping.room.is_gone(|| bytes.sum()) {
            self.give_back_kept();
        }
    }

    /// Gives back all retained memory, and tells the host.
    pub(super) fn give_back_kept(&mut self) {
        let is_kept = |member: &Member| member.kept_until.is_some();
        let Place::Away(away) = &self.place else { return };
        if away.members.iter().any(is_kept) {
            // If the host is lost, its link tells that.
            let _ = away.host.tell(&ToHost::NothingKept);
            self.give_back(is_kept);
        }
    }

    /// Gives back the memory of the deputies that `is_meant` selects.
    pub(super) fn give_back(&mut self, is_meant: impl Fn(&Member) -> bool) {
        let Place::Away(away) = &mut self.place else { return };
        for member in std::mem::take(&mut away.members) {
            let pid = member.deputy.pid();
            if !is_meant(&member) {
                away.members.push(member);
                continue;
            }
            match member.with_deputy(|deputy, image| deputy.give_back(image)) {
                Ok(member) => away.members.push(Member { kept_until: None, ..member }),
                Err(error) => {
                    super::deputies::note_loss(pid, &error);
                    away.host.kill_guest(Some(pid));
                }
            }
        }
    }
}
