//! Home's part of post-copy: guests run on their host, and miss pages that are still elsewhere.

use super::listen::Parties;
use super::peer::Host;
use super::{Home, Place};
use crate::commit::HomeEvent;
use crate::messages::control::PulledFigures;
use crate::source::Leaving;
use crate::transport::page_streams::relay::Relay;
use std::time::{Duration, Instant};

/// How often to check whether the guests have all of their memory.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Memory that guests still miss.
pub(super) struct Rest {
    whence: Whence,
    begun: Instant,
}

enum Whence {
    /// The deputies have the memory. Its writes stay tracked meanwhile, as ending that holds up every reader
    /// of the memory (30 ms a GiB).
    Here(Box<Leaving>),
    /// The host that the guests have left has the memory, which passes through here.
    There { host: Host, pages: u64, _relay: Relay },
}

impl Rest {
    /// Sends the memory of the deputies to the guests, which run: by itself, and when they ask for it.
    pub fn here(mut leaving: Leaving) -> Rest {
        leaving.send_the_rest();
        Rest { whence: Whence::Here(Box::new(leaving)), begun: Instant::now() }
    }

    /// Memory that comes from the guests' last host.
    pub fn there(host: Host, pages: u64, relay: Relay) -> Rest {
        Rest { whence: Whence::There { host, pages, _relay: relay }, begun: Instant::now() }
    }

    fn pages(&self) -> u64 {
        match &self.whence {
            Whence::Here(leaving) => leaving.late_pages_sent(),
            Whence::There { pages, .. } => *pages,
        }
    }

    /// The connection to the host that has the memory.
    fn connection(&self) -> Option<u64> {
        match &self.whence {
            Whence::Here(_) => None,
            Whence::There { host, .. } => Some(host.number),
        }
    }
}

impl Home {
    /// Serves the guests until they have all of their memory, and then releases what the deputies or the last
    /// host kept.
    pub(super) fn push_the_rest(&mut self) -> Option<PulledFigures> {
        let pushed = loop {
            let Place::Away(away) = &self.place else { return None };
            let source = away.rest.as_ref()?.connection();
            let parties = Parties { epoch: self.epoch, source, target: None, are_frozen: false };
            if self.listen(parties).is_some_and(|heard| heard.event == HomeEvent::SourceLost) {
                return self.lose_the_rest();
            }
            let Place::Away(away) = &self.place else { return None };
            if let (Some(rest), Some(figures)) = (&away.rest, self.pulled.take()) {
                let took_us = rest.begun.elapsed().as_micros() as u64;
                break PulledFigures { pages: rest.pages(), took_us, ..figures };
            }
            if self.inbox.wait(Instant::now() + LOOK_EVERY, &[]).is_err() {
                return None;
            }
        };
        let Place::Away(away) = &mut self.place else { return Some(pushed) };
        match away.rest.take().map(|rest| rest.whence) {
            Some(Whence::Here(leaving)) => self.give_back(|member| leaving.has_pages_of(member.deputy.pid())),
            Some(Whence::There { host, .. }) => self.retire(host),
            None => {}
        }
        Some(pushed)
    }

    /// Handles the loss of a host that had the only copy of some memory. Guests that have not ended by that are ended.
    fn lose_the_rest(&mut self) -> Option<PulledFigures> {
        let from = match &self.place {
            Place::Away(away) => away.rest.as_ref().and_then(|rest| match &rest.whence {
                Whence::There { host, .. } => Some(host.name.clone()),
                Whence::Here(_) => None,
            }),
            Place::Home | Place::Gone => None,
        }?;
        self.give_up(&format!("node {from}, which had a part of its memory still, was lost"));
        None
    }
}
