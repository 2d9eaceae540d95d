//! Orders of the daemon: moves the process to its target, tries once more where that helps, and reports the outcome.

use super::limit::Limit;
use super::{Event, Home, How, MoveError, Place};
use crate::messages::control::{Fate, HomeEvent, MoveFigures, TargetNode};
use api::move_options::{Manner, PostCopy};
use checkpoint::inspect::tree;
use std::time::{Duration, Instant};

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
                        if matches!(self.place, Place::Home)
                            && self.limit.check().is_ok()
                            && !error.is_lack_of_room() =>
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
                self.bring_home(id, &source, how)
            }
            (Place::Home, None) if !tree::lives(self.args.pid) => Err(MoveError::Ended),
            (Place::Home, None) => Err(MoveError::Failed("it is at home already".into())),
            (Place::Gone, _) => Err(MoveError::Ended),
        };
        match result.map_err(|error| self.in_truth(error)) {
            Ok(mut figures) => {
                (self.needs_home, self.is_held, self.no_room) = (None, false, None);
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
                let is_restless = error.is_restless();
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
        let has_ended =
            matches!(&self.place, Place::Away(away) if self.has_ended_at(away.host.number, self.args.pid));
        match error {
            MoveError::Failed(_) | MoveError::Node(_) if has_ended => MoveError::Ended,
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
