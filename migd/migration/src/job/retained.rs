//! Memory that home retains of a subtree that is away, so that a guest that comes back soon sends only what has
//! changed.
//!
//! The host arms the guests' pages as it makes them, and knows later which were written
//! ([`checkpoint::live::Tracker::resume`]). Home gives the memory back after a while, when it is short of memory, and
//! when the subtree goes on to another host.
//!
//! In the same way, the last host may retain the memory of a process that is at home again. If it goes there again, it sends only what
//! has changed.
//!
//! Nothing traces or filters the process. Its pages are armed since it came home, which slows the first write to each
//! page a little. After a while, or when either node is short of memory, both sides give this up.

use super::deputies::{self, Member};
use super::host_link::HostLink;
use super::{Job, Place};
use api::move_options::Manner;
use checkpoint::live::{self, Identity};
use linux::userfaultfd::Tracking;
use std::time::{Duration, Instant};
use wire::session::ToHost;

/// The last host of a process, and what the process has written since.
pub struct LastHost {
    pub host: HostLink,
    pub tracking: Tracking,
    /// The program that the process ran when it came home: another program has other memory.
    pub program: Identity,
    pub until: Instant,
}

impl Job {
    /// Gives back all retained memory, and tells the host.
    pub fn give_back_kept(&mut self) {
        let is_kept = |member: &Member| member.kept_until.is_some();
        let Place::Away(away) = &self.place else { return };
        if away.members.iter().any(is_kept) {
            // If the host is lost, its link tells that.
            let _ = away.host.tell(&ToHost::NothingKept);
            self.give_back(is_kept);
        }
    }

    /// Gives back the memory of the deputies that `is_meant` selects.
    pub fn give_back(&mut self, is_meant: impl Fn(&Member) -> bool) {
        let Place::Away(away) = &mut self.place else { return };
        for member in std::mem::take(&mut away.members) {
            let (pid, inner) = (member.deputy.pid(), member.inner_pid());
            if !is_meant(&member) {
                away.members.push(member);
                continue;
            }
            match member.with_deputy(|deputy, image| deputy.give_back(image)) {
                Ok(member) => away.members.push(Member { kept_until: None, ..member }),
                Err(error) => {
                    deputies::note_loss(pid, &error);
                    away.host.kill_guest(Some(inner));
                }
            }
        }
    }

    /// Remembers the host from which the process has come home, with its pages armed.
    pub fn remember(&mut self, host: HostLink, tracking: Tracking, manner: Manner) {
        let pid = self.top.pid;
        host.link.set_patience(super::SILENCE_LIMIT);
        self.view.iter().for_each(|view| view.close_nodes());
        let until = Instant::now() + Duration::from_millis(manner.keep_ms);
        match Identity::of(pid) {
            Ok(program) => self.last_host = Some(LastHost { host, tracking, program, until }),
            // The process has ended already.
            Err(_) => host.link.close(),
        }
    }

    /// Forgets the last host, and disarms the process' pages.
    pub fn forget_last_host(&mut self) {
        if let Some(LastHost { host, tracking, .. }) = self.last_host.take() {
            host.link.close();
            live::disarm(self.top.pid, tracking);
        }
        self.view = None;
    }

    /// Whether a connection leads to the host that retains the process' memory.
    pub fn was_at(&self, connection: u64) -> bool {
        self.last_host.as_ref().is_some_and(|last_host| last_host.host.number == connection)
    }
}
