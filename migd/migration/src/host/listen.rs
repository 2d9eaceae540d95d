//! A host handles each event during a move as this table says.
//!
//! | event | the guests run, and their memory is copied | the guests are frozen, or not built yet |
//! |---|---|---|
//! | a step of the move | ends the copying, and is handled after it | ends the wait, if it is the awaited one |
//! | the link to home is lost | ends the copying, and is handled after it | ends the wait, and is handled after it |
//! | a kill | is carried out | is carried out: it is meant for whatever copy there is |
//! | a signal | is passed on | is left to the deputy, which home lets catch none during a move |
//! | a call at home that a signal interrupts | is repaired | has ended already, as its thread is frozen |
//! | the guests have all of their memory | is told to home | is told to home when they run |
//! | anything else | is handled | is dropped |

use super::Host;
use crate::stay::Event;
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use wire::session::{StepKind, ToHost};

/// Why a step of home's does not come.
#[derive(Debug, thiserror::Error)]
pub enum NoStep {
    /// Home has called the move off.
    #[error("{0}")]
    CalledOff(String),
    /// Home was lost, and nobody knows what it has decided.
    #[error("home was lost: {0}")]
    HomeLost(String),
    /// The move has failed after the guests' connections were taken from their listeners.
    #[error("the move has failed at its last step: {0}")]
    NoWayBack(String),
    #[error("home did not answer in time")]
    Late,
    #[error("home cannot be heard: {0}")]
    Deaf(io::Error),
}

impl Host {
    /// Waits for home's next step of `epoch`. Without a deadline, waits for as long as home is there.
    pub fn await_step<T>(
        &mut self,
        epoch: u64,
        deadline: Option<Instant>,
        mut wanted: impl FnMut(&StepKind) -> Option<T>,
    ) -> Result<T, NoStep> {
        loop {
            while let Some(event) = self.inbox.pop() {
                match event {
                    Event::Message(ToHost::Move(step)) if step.epoch == epoch => {
                        if let StepKind::Abort { why } = &step.kind {
                            return Err(NoStep::CalledOff(why.clone()));
                        }
                        if let Some(found) = wanted(&step.kind) {
                            return Ok(found);
                        }
                    }
                    Event::Lost(why) => {
                        self.stay.sender.push(Event::Lost(why.clone()));
                        return Err(NoStep::HomeLost(why));
                    }
                    // A process that needs its deputy asks again.
                    Event::WantsDeputies
                    | Event::Continues
                    | Event::WantsStatCache { .. }
                    | Event::FrozenCall(_) => {}
                    Event::Message(signal @ ToHost::Kill { .. }) => self.guests.take_signal(signal),
                    Event::Message(ToHost::AskStops(number)) => self.guests.ask_stops(number),
                    Event::Message(ToHost::HaveDeputies { pids }) => self.guests.new_deputies.extend(pids),
                    Event::Message(ToHost::OuterPids(pids)) => {
                        self.guests.outer_pids = pids.into_iter().collect()
                    }
                    Event::Message(_) | Event::Order(_) => {}
                    Event::Pulled(pulled) => self.arrival.pulled = Some(pulled),
                }
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Err(NoStep::Late);
            }
            self.inbox.wait(Instant::now() + Duration::from_millis(100), &[]).map_err(NoStep::Deaf)?;
        }
    }

    /// Does the work of the main loop between two parts of a round.
    pub fn attend_while_copying(&mut self) -> io::Result<()> {
        let given_up = |why: &str| Err(io::Error::other(why.to_string()));
        while let Some(event) = self.inbox.pop() {
            match event {
                // The main loop handles this event when pre-copy has ended.
                Event::Lost(_) | Event::Message(ToHost::Move(_)) => {
                    self.inbox.unpop(event);
                    return given_up("the move was given up");
                }
                event => drop(self.handle(event).map_err(io::Error::other)?),
            }
        }
        self.attend_silence();
        let gone = self.attend_sandbox().map_err(io::Error::other)?;
        self.attend_ends();
        self.tell_stat();
        match gone.is_some() || self.guests.known.is_empty() {
            true => given_up("the guests have ended"),
            false => Ok(()),
        }
    }

    /// Serves the guests until the channel `work` is closed.
    pub fn attend_until_closed(&mut self, work: &Receiver<()>) -> io::Result<()> {
        while work.recv_timeout(Duration::from_millis(2)) == Err(RecvTimeoutError::Timeout) {
            self.attend_while_copying()?;
        }
        Ok(())
    }
}
