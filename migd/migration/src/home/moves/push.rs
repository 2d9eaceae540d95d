//! Home's part of post-copy on the way out: guests run on their host, and miss pages that are still elsewhere.

use crate::home::Home;
use crate::home::listen::Parties;
use crate::job::Place;
use crate::job::rest::Whence;
use crate::transfer::commit::HomeEvent;
use std::time::{Duration, Instant};
use wire::session::PulledFigures;

/// How often to check whether the guests have all of their memory.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Serves the guests until they have all of their memory, and then releases what the deputies or the last
/// host kept.
pub fn push_the_rest(home: &mut Home) -> Option<PulledFigures> {
    let pushed = loop {
        let Place::Away(away) = &home.job.place else { return None };
        let source = away.rest.as_ref()?.connection();
        let parties = Parties { epoch: home.job.epoch, source, target: None, are_frozen: false };
        if home.listen(parties).is_some_and(|heard| heard.event == HomeEvent::SourceLost) {
            return lose_the_rest(home);
        }
        let Place::Away(away) = &home.job.place else { return None };
        if let (Some(rest), Some(figures)) = (&away.rest, home.moves.pulled.take()) {
            let took_us = rest.begun.elapsed().as_micros() as u64;
            break PulledFigures { pages: rest.pages(), took_us, ..figures };
        }
        if home.job.inbox.wait(Instant::now() + LOOK_EVERY, &[]).is_err() {
            return None;
        }
    };
    let Place::Away(away) = &mut home.job.place else { return Some(pushed) };
    match away.rest.take().map(|rest| rest.whence) {
        Some(Whence::Here(leaving)) => home.job.give_back(|member| leaving.has_pages_of(member.inner_pid())),
        Some(Whence::There { host, .. }) => host.link.close(),
        None => {}
    }
    Some(pushed)
}

/// Handles the loss of a host that had the only copy of some memory. Guests that have not ended by that are ended.
fn lose_the_rest(home: &mut Home) -> Option<PulledFigures> {
    let Place::Away(away) = &home.job.place else { return None };
    let Whence::There { host, .. } = &away.rest.as_ref()?.whence else { return None };
    let from = host.name.clone();
    home.give_up(&format!("node {from}, which had a part of its memory still, was lost"));
    None
}
