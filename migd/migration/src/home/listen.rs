//! The main thread listens to both ends of a move while it waits. Other events are handled at once, or after the move.
//!
//! | event | the processes run, and are served | the processes are frozen |
//! |---|---|---|
//! | a step of this move, from its source or its target | ends the wait | ends the wait |
//! | the link to the target is lost | ends the wait | ends the wait |
//! | the link to the source is lost | is handled, and ends the wait | ends the wait, and is handled after the move |
//! | a guest's question | is answered | is answered: a guest that waits cannot be frozen |
//! | an order of the daemon | waits: there is one move at a time | waits |
//! | anything else: signals, ends, closed files | is handled | is handled after the move |

use super::Home;
use crate::error::MoveError;
use crate::job::Event;
use crate::transfer::commit::HomeEvent;
use std::time::{Duration, Instant};
use wire::control;
use wire::session::{SendFigures, Step, StepKind, ToHome};

/// The parties of a move that are on other nodes, by the numbers of their connections.
#[derive(Debug, Clone, Copy)]
pub struct Parties {
    pub epoch: u64,
    pub source: Option<u64>,
    pub target: Option<u64>,
    pub are_frozen: bool,
}

/// An event that another node has caused, and what came with it.
pub struct Heard {
    pub event: HomeEvent,
    pub error: Option<MoveError>,
    pub figures: Option<SendFigures>,
}

impl Heard {
    fn plain(event: HomeEvent) -> Heard {
        Heard { event, error: None, figures: None }
    }

    fn failed(event: HomeEvent, error: MoveError) -> Heard {
        Heard { event, error: Some(error), figures: None }
    }
}

impl Parties {
    fn hear(self, from: u64, kind: StepKind) -> Option<Heard> {
        let (is_source, is_target) = (Some(from) == self.source, Some(from) == self.target);
        Some(match kind {
            StepKind::Prepared if is_target => Heard::plain(HomeEvent::Prepared),
            StepKind::Ready if is_target => Heard::plain(HomeEvent::Ready),
            StepKind::Running if is_target => Heard::plain(HomeEvent::Running),
            StepKind::Converged if is_source => Heard::plain(HomeEvent::Converged),
            StepKind::Sent { figures } if is_source => {
                Heard { event: HomeEvent::Sent, error: None, figures: Some(figures) }
            }
            StepKind::Failed { blockers, why } if is_source || is_target => {
                let event = if is_target { HomeEvent::TargetFailed } else { HomeEvent::SourceFailed };
                let error =
                    if blockers.is_empty() { MoveError::Failed(why) } else { MoveError::Blocked(blockers) };
                Heard::failed(event, error)
            }
            _ => return None,
        })
    }
}

impl Home {
    /// Waits until one of the parties is heard, or until the deadline. Once the commit has been sent, only the
    /// target's answer or a lost link ends the wait: a target that runs changes files here, and the source must not do
    /// the same work again.
    pub fn hear(&mut self, parties: Parties, deadline: Option<Instant>) -> Heard {
        loop {
            if let Some(heard) = self.listen(parties) {
                return heard;
            }
            if let Err(error) = self.moves.limit.check() {
                return Heard::failed(HomeEvent::TimedOut, error);
            }
            let is_decided = parties.target.is_some() && self.moves.limit.is_committed;
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) && !is_decided {
                let error = MoveError::Node("the other node did not answer in time".into());
                return Heard::failed(HomeEvent::TimedOut, error);
            }
            let until = Instant::now() + Duration::from_millis(100);
            if let Err(error) = self.job.inbox.wait(until, &[]) {
                return Heard::failed(HomeEvent::TimedOut, MoveError::failed(error));
            }
        }
    }

    /// Does without waiting what there is to do, by the module's table.
    pub fn listen(&mut self, parties: Parties) -> Option<Heard> {
        while let Some(event) = self.next_event(parties) {
            match event {
                Event::Message(from, ToHome::Move(Step { epoch, kind: StepKind::Backlog(part) }))
                    if (epoch, Some(from)) == (parties.epoch, parties.source) =>
                {
                    match self.moves.backlog.last_mut().filter(|_| !part.is_empty()) {
                        Some(last) => last.extend(part),
                        None => self.moves.backlog.push(part),
                    }
                }
                Event::Message(from, ToHome::Move(step)) => {
                    let heard =
                        (step.epoch == parties.epoch).then(|| parties.hear(from, step.kind)).flatten();
                    match heard {
                        Some(heard)
                            if heard.event == HomeEvent::SourceFailed && self.job.all_have_ended(from) =>
                        {
                            return Some(Heard::failed(HomeEvent::SourceLost, MoveError::Ended));
                        }
                        Some(heard) => return Some(heard),
                        None => {}
                    }
                }
                Event::Lost(from, why) if Some(from) == parties.target => {
                    return Some(Heard::failed(HomeEvent::TargetLost, link_lost(&why)));
                }
                Event::Lost(from, why) if Some(from) == parties.source => {
                    let error =
                        if self.job.all_have_ended(from) { MoveError::Ended } else { link_lost(&why) };
                    // The only copy of the processes may have been there.
                    match parties.are_frozen {
                        true => self.job.put_off.push_back(Event::Lost(from, why)),
                        false => _ = self.handle(Event::Lost(from, why)),
                    }
                    return Some(Heard::failed(HomeEvent::SourceLost, error));
                }
                // The host has told its guest to ask again. No guest waits for question 0.
                Event::Message(_, ToHome::Ask { id: 1.., question, .. })
                    if parties.are_frozen && question.traits.needs_deputy => {}
                Event::Message(from, ToHome::Ask { pid, id, question }) => {
                    self.answer(from, pid, id, question)
                }
                Event::Message(_, ToHome::Used { cpu_ms }) => {
                    self.job.daemon.send(&control::HomeEvent::Used { cpu_ms });
                }
                event if parties.are_frozen || matches!(event, Event::Order(_)) => {
                    self.job.put_off.push_back(event)
                }
                event => {
                    if let Some(heard) = ended(self.handle(event)) {
                        return Some(heard);
                    }
                }
            }
        }
        if parties.are_frozen { None } else { ended(self.attend_deputy()) }
    }

    /// The next event, without waiting. While the processes are served, that includes events that were put off before.
    fn next_event(&mut self, parties: Parties) -> Option<Event> {
        let is_due = |event: &Event| !parties.are_frozen && !matches!(event, Event::Order(_));
        match self.job.put_off.iter().position(is_due) {
            Some(at) => self.job.put_off.remove(at),
            None => self.job.inbox.pop(),
        }
    }

    /// Finds out why nothing could be told to a source. Its guests may have ended, which a host reports
    /// before it ends itself.
    pub fn why_lost(&mut self, epoch: u64, source: u64, are_frozen: bool, error: MoveError) -> MoveError {
        const LAST_WORDS: Duration = Duration::from_secs(2);
        let parties = Parties { epoch, source: Some(source), target: None, are_frozen };
        let heard = self.hear(parties, Some(Instant::now() + LAST_WORDS));
        match heard.event {
            HomeEvent::SourceLost => heard.error.unwrap_or(error),
            _ => error,
        }
    }

    /// Listens for the target's own reason when the source could not send. Processes that are frozen do not wait for that.
    pub fn reason_of_target(&mut self, parties: Parties, error: &MoveError, stand: bool) -> Option<Heard> {
        if !matches!(error, MoveError::Failed(_)) || self.moves.limit.check().is_err() {
            return None;
        }
        let limit = Duration::from_millis(if stand { 0 } else { 500 });
        let heard =
            self.hear(Parties { source: None, are_frozen: true, ..parties }, Some(Instant::now() + limit));
        matches!(heard.event, HomeEvent::TargetFailed | HomeEvent::TargetLost).then_some(heard)
    }
}

fn link_lost(why: &str) -> MoveError {
    MoveError::Node(format!("the link was lost: {why}"))
}

/// The end of a move whose shepherd has finished its work, or has failed. `None`: the move goes on.
pub fn ended(is_done: anyhow::Result<bool>) -> Option<Heard> {
    match is_done {
        Ok(false) => None,
        Ok(true) => Some(Heard::failed(HomeEvent::SourceLost, MoveError::Ended)),
        Err(error) => Some(Heard::failed(HomeEvent::SourceLost, MoveError::failed(error))),
    }
}
