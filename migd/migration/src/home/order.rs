//! Orders of the daemon: moves the process to its target, tries once more where that helps, and reports the outcome.

use super::limit::Limit;
use super::listen::Parties;
use super::peer::Host;
use super::{Event, Home, How, MoveError, Place};
use crate::commit;
use crate::messages::control::{Fate, HomeEvent, MoveFigures, TargetNode};
use api::move_options::{Manner, PostCopy};
use checkpoint::inspect::tree;
use std::time::{Duration, Instant};

/// The time within which most of what keeps a job from coming home passes.
const PASSES_WITHIN: Duration = Duration::from_secs(10);

impl Home {
    /// Carries out an order to move; `true`: the shepherd's work is done.
    pub(super) fn order_move(
        &mut self,
        id: u64,
        target: Option<TargetNode>,
        how: How,
        limit: Duration,
    ) -> bool {
        let to = target.as_ref().map_or(self.args.name.clone(), |node| node.name.clone());
        self.limit = Limit::new(id, limit, &self.called_off);
        let started = Instant::now();
        self.checkpoints.give_way();
        if !matches!(self.place, Place::Home) || !how.manner.stop || self.checkpoints.are_planned() {
            self.vacancy.forgo();
        }
        // A checkpoint needs all of the memory on one node, and nobody else who follows it.
        let plain = Manner { keep_ms: 0, post_copy: PostCopy::Never, ..how.manner };
        let how = if self.checkpoints.are_planned() { How { manner: plain, ..how } } else { how };
        if let Place::Away(away) = &mut self.place {
            away.members.iter_mut().for_each(|member| member.pass_settings(&away.host));
        }
        let result = match (&self.place, target) {
            // The move was called off, or its time was over, before its turn had come.
            _ if self.limit.check().is_err() => self.limit.check().map(|()| MoveFigures::default()),
            (Place::Home, Some(node)) => {
                let back = self
                    .goes_back(&node, how)
                    .or_else(|| Some((self.vacant_house(&node, how)?, Default::default())));
                let reused = back.as_ref().map(|(host, _)| host.clone());
                let (place, result) = self.move_out(id, &node, how, back);
                self.place = place;
                match (result, reused) {
                    // Something of an earlier stay may have caused the failure. The announced session has not been
                    // used yet.
                    (Err(error @ (MoveError::Failed(_) | MoveError::Node(_))), Some(_))
                        if matches!(self.place, Place::Home) && self.limit.check().is_ok() =>
                    {
                        tracing::warn!(%error, "it leaves for a new house, with all of its memory");
                        let (place, result) = self.move_out(id, &node, how, None);
                        self.place = place;
                        result
                    }
                    (result, Some(host)) => {
                        // The process has gone by the connection that was still there, so the announced
                        // session is not needed.
                        host.withdraw(&node);
                        result
                    }
                    (result, None) => result,
                }
            }
            (Place::Away(away), Some(node)) if away.host.name == node.name => {
                Err(MoveError::Failed(format!("it is on {} already", node.name)))
            }
            (Place::Away(away), Some(node)) => {
                let (source, pids) = (away.host.clone(), away.pids());
                self.pids = pids;
                self.move_over(id, source, &node, how)
            }
            (Place::Away(away), None) => {
                let (source, pids) = (away.host.clone(), away.pids());
                self.pids = pids;
                let mut result = self.move_home(id, source.clone(), how);
                while matches!(&result, Err(MoveError::Blocked(_))) && self.passes(&source, started) {
                    result = self.move_home(id, source.clone(), how);
                }
                if let (Err(error), Place::Away(_)) = (&result, &self.place) {
                    self.tell_what_holds(error);
                    // The guest asks again as soon as it runs.
                    if self.is_held {
                        self.passes(&source, started);
                    }
                }
                match &result {
                    Err(error)
                        if self.keeping.take_unfit()
                            && self.limit.check().is_ok()
                            && matches!(self.place, Place::Away(_)) =>
                    {
                        tracing::warn!(%error, "it comes home with all of its memory");
                        self.move_home(id, source, how)
                    }
                    _ => result,
                }
            }
            (Place::Home, None) if !tree::lives(self.args.pid) => Err(MoveError::Ended),
            (Place::Home, None) => Err(MoveError::Failed("it is at home already".into())),
            (Place::Gone, _) => Err(MoveError::Ended),
        };
        match result.map_err(|error| self.in_truth(error)) {
            Ok(mut figures) => {
                (self.needs_home, self.is_held) = (None, false);
                let is_whole = match &self.place {
                    Place::Away(away) => away.rest.is_none(),
                    Place::Home | Place::Gone => self.pulling.is_none(),
                };
                if !is_whole {
                    // The daemon learns that the process runs at its target. Post-copy goes on afterwards:
                    // nobody must wait for it, or take its end for a failed move.
                    self.control.send(&HomeEvent::Arrived { id });
                }
                figures.post_copy = match self.pulling.take() {
                    Some(pulling) => self.pull_the_rest(pulling),
                    None => self.push_the_rest(),
                };
                if let Some(pulled) = &figures.post_copy {
                    figures.pages += pulled.pages;
                    figures.bytes += pulled.pages * 4096;
                }
                figures.total_us = started.elapsed().as_micros() as u64;
                // After a dry run the process is where it was.
                let node = match &self.place {
                    Place::Away(away) => away.host.name.clone(),
                    Place::Home | Place::Gone => self.args.name.clone(),
                };
                if let Place::Away(away) = &self.place {
                    self.pids = away.pids();
                }
                let pids = self.pids.clone();
                self.control.send(&HomeEvent::Moved { id, node, figures, pids });
            }
            Err(error) => {
                let error = self.with_names(error);
                tracing::warn!(pid = self.args.pid, %to, %error, "move failed");
                let is_restless = matches!(error, MoveError::Unsettled);
                self.control.send(&HomeEvent::MoveFailed {
                    id,
                    error: error.to_api(self.args.pid, &to),
                    is_restless,
                });
            }
        }
        match &self.place {
            Place::Gone => {
                self.gone(Fate::Exited, "it ended");
                true
            }
            Place::Home if self.epoch > 0 && self.view.is_none() => {
                self.gone(Fate::Home, "it is home");
                true
            }
            _ => false,
        }
    }

    /// Waits a moment for what keeps a job from coming home, while the job is served; `false`: no longer. Most of it
    /// passes, such as a client that has sent something before its server has accepted it.
    fn passes(&mut self, source: &Host, since: Instant) -> bool {
        // Each attempt freezes the job, and copies its memory.
        let pause = Duration::from_millis(if self.is_held { 1000 } else { 50 });
        let parties =
            Parties { epoch: self.epoch, source: Some(source.number), target: None, are_frozen: false };
        let heard = self.hear(parties, Some(Instant::now() + pause));
        matches!(heard.event, commit::HomeEvent::TimedOut)
            && since.elapsed() < PASSES_WITHIN
            && matches!(self.place, Place::Away(_))
            && self.limit.check().is_ok()
    }

    /// Tells the user, once, that a guest waits in a call that needs home.
    fn tell_what_holds(&mut self, error: &MoveError) {
        let Some((reason, since)) = &self.needs_home else { return };
        let why = match error {
            MoveError::Blocked(blockers) if !blockers.is_empty() => &blockers[0].what,
            MoveError::Failed(why) if since.elapsed() >= PASSES_WITHIN => why,
            _ => return,
        };
        if !std::mem::replace(&mut self.is_held, true) {
            tracing::warn!(pid = self.args.pid, reason, why, "a guest is held away");
            let news = format!(
                "waits, as it needs its home node ({reason}) and cannot come home\n  why:  {why}\n  next: it goes on \
                 when that has passed; if it does not, end it and start it with `mosrun --home`"
            );
            super::notice::tell(self.args.pid, self.args.stderr, &news);
        }
    }

    /// Puts the names of files into an error: a host knows mapped files by home's handles.
    fn with_names(&self, error: MoveError) -> MoveError {
        match (error, &self.view) {
            (MoveError::Failed(why), Some(view)) => MoveError::Failed(view.with_names(&why)),
            (error, _) => error,
        }
    }

    /// Corrects the reason for a failed move by what has become of the process since.
    fn in_truth(&self, error: MoveError) -> MoveError {
        let is_lost = match &self.place {
            // The main loop has not handled the host's end yet.
            Place::Away(away) => self
                .put_off
                .iter()
                .any(|event| matches!(event, Event::Lost(connection, _) if *connection == away.host.number)),
            Place::Home | Place::Gone => self.is_lost,
        };
        match error {
            MoveError::Failed(why) | MoveError::Node(why) if is_lost => MoveError::Lost(why),
            MoveError::Failed(_) | MoveError::Node(_) if matches!(self.place, Place::Gone) => {
                MoveError::Ended
            }
            // If the move was called off or its time is over, the failure is a consequence of that.
            MoveError::Failed(_) | MoveError::Node(_) => self.limit.check().err().unwrap_or(error),
            error => error,
        }
    }
}
