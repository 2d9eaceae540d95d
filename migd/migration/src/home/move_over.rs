//! Moves from one host to another. Home is the arbiter, and the image passes through it.

use super::listen::Parties;
use super::peer::Host;
use super::push::Rest;
use super::record::{self, Record};
use super::run::{Course, Phases};
use super::{Home, How, MoveError, Place, STEP_LIMIT};
use crate::commit::{HomeEvent, Outcome};
use crate::messages::control::{MoveFigures, TargetNode};
use crate::messages::session::{StepKind, ToHost};
use crate::sandbox::Blocks;
use crate::transport::page_streams;
use crate::transport::page_streams::relay::Relay;
use api::move_options::{Manner, PostCopy};
use homefs::HandleHold;
use std::time::{Duration, Instant};

/// How long the image of a frozen guest may take between two hosts. Mostly the user's own limit for the move
/// ends it earlier.
const COPY_LIMIT: Duration = Duration::from_secs(3600);

impl Home {
    pub(super) fn move_over(
        &mut self,
        id: u64,
        source: Host,
        node: &TargetNode,
        how: How,
    ) -> Result<MoveFigures, MoveError> {
        self.mapped_files.may_move_on()?;
        self.progress(id, "preparing", 0, 0);
        let epoch = self.next_epoch();
        let target = self.prepare_over(node)?;
        // The next host cannot tell what the guests have written since they left home, so retained memory is of no use.
        self.give_back_kept();
        let mut over = Over {
            course: Course::new(id, epoch, how),
            source: &source,
            target: &target,
            relay: Relay::default(),
            hold: None,
        };
        let outcome = self.run_move(&mut over);
        let Over { course, relay, hold, .. } = over;
        let late_pages = course.sent.late_pages;
        source.end_relay(&target);
        let result = match outcome {
            Outcome::Moved => {
                if let Some(view) = &self.view {
                    view.disconnect(source.view_connection);
                }
                // The source's reports from the freeze are not heard any more.
                target.ask_stops();
                let _ = target.tell(&ToHost::Pids(Blocks::Earlier(self.new_pids.earlier())));
                match &mut self.place {
                    Place::Away(away) if late_pages > 0 => {
                        away.host = target;
                        // The source keeps the memory that the guests miss until they have it.
                        away.rest = Some(Rest::there(source, late_pages, relay));
                    }
                    Place::Away(away) => {
                        away.host = target;
                        // The source ends by itself when it has read the order to forget.
                        self.retire(source);
                    }
                    // All guests have ended at the last moment.
                    Place::Home | Place::Gone => {
                        target.link.close();
                        self.retire(source);
                    }
                }
                Ok(course.made())
            }
            Outcome::Failed | Outcome::Lost => {
                target.link.close();
                if let Some(view) = &self.view {
                    view.disconnect(target.view_connection);
                }
                let node = source.name.clone();
                let pids = self.pids.clone();
                let back = Record { pid: self.args.pid, epoch, node, refilling: false, pids, lost: None };
                if !self.over
                    && let Err(error) = record::commit(&self.args.record, &back)
                {
                    // Only the daemon reads the record, and only if this shepherd dies.
                    tracing::warn!(%error, "the record could not be set right");
                }
                course.not_made()
            }
        };
        drop(hold);
        // If the source was lost, the main loop learns that from its link.
        result
    }

    fn prepare_over(&mut self, node: &TargetNode) -> Result<Host, MoveError> {
        let view = self.view.clone().ok_or_else(|| MoveError::Failed("there is no home view".into()))?;
        self.connections += 1;
        let target = Host::connect(node, self.connections, &self.key, &view, self.sender.clone())?;
        self.announce_what_stays(&target);
        let terminal = self.terminal(&view);
        target.welcome(self.welcome(terminal, false)?)?;
        target.describe_home(self.first_pid(), node);
        Ok(target)
    }
}

/// A move between two hosts.
struct Over<'a> {
    course: Course,
    source: &'a Host,
    target: &'a Host,
    relay: Relay,
    hold: Option<HandleHold>,
}

impl Over<'_> {
    /// Connects the page streams of both hosts to each other, through home.
    fn relay_pages(&mut self) -> Result<(), MoveError> {
        if self.course.manner.stop {
            return Ok(());
        }
        let Some(from) = self.source.lanes_if_served(self.course.epoch, page_streams::Sender::Host)? else {
            // The daemon there is down. The memory can also move over the links, but only during the freeze.
            let node = &self.source.name;
            tracing::warn!(node, "no connections for pages: the guest stands while its memory moves");
            self.course.manner = Manner { stop: true, post_copy: PostCopy::Never, ..self.course.manner };
            return Ok(());
        };
        let to = self.target.lanes(self.course.epoch, page_streams::Sender::Home)?;
        let mut each = from.into_iter().zip(to);
        each.try_for_each(|(from, to)| self.relay.add(from, to)).map_err(MoveError::failed)?;
        if !self.course.manner.may_leave_pages() {
            return Ok(());
        }
        let asks = self.target.lanes(self.course.epoch, page_streams::Sender::Asked)?;
        let answers = self.source.lanes(self.course.epoch, page_streams::Sender::Asks)?;
        let mut each = asks.into_iter().zip(answers);
        each.try_for_each(|(asks, answers)| self.relay.add_asking(asks, answers)).map_err(MoveError::failed)
    }
}

impl Phases for Over<'_> {
    fn course(&mut self) -> &mut Course {
        &mut self.course
    }

    fn target_name(&self, _: &Home) -> String {
        self.target.name.clone()
    }

    fn prepare(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.target.tell_terms(home.patience, home.write_lag, home.checkpoints.restart());
        self.course.tell_target(self.target, StepKind::Prepare)
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "pre-copy", 0, 0);
        self.source.relay_image_to(self.target);
        if let Err(error) = self.relay_pages() {
            self.course.explain(error);
            return vec![HomeEvent::TargetFailed];
        }
        let step = StepKind::PreCopy { manner: self.course.manner, kept: Vec::new() };
        self.course.tell_source(home, self.source, step)
    }

    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "freezing", 0, 0);
        self.course.freezes();
        home.view.iter().for_each(|view| view.await_directories());
        let tops = home.tops();
        self.course.tell_source(home, self.source, StepKind::Freeze { tops })
    }

    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.progress(self.course.id, "committing", self.course.sent.bytes, self.course.sent.wire_bytes);
        let deputies = match &home.place {
            Place::Away(away) => {
                away.members.iter().map(|member| (member.deputy.pid(), member.born)).collect()
            }
            Place::Home | Place::Gone => Vec::new(),
        };
        home.view.iter().for_each(|view| view.let_guests_run(self.target.view_connection));
        self.course.tell_target(self.target, StepKind::Commit { deputies })
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.target.outwait(home.patience);
        home.silence(self.source);
        self.course.tell_source(home, self.source, StepKind::Forget { keep: false })
    }

    fn abort_target(&mut self, _: &mut Home) {
        let abort = self.course.abort();
        self.course.tell_target(self.target, abort);
    }

    fn abort_source(&mut self, home: &mut Home) {
        let abort = self.course.abort();
        self.course.tell_source(home, self.source, abort);
    }

    fn wait(&mut self, home: &mut Home) -> HomeEvent {
        let (source, target) = (Some(self.source.number), Some(self.target.number));
        let are_frozen = self.course.is_frozen();
        // While the image flows, no step comes for a long time.
        let limit = if self.course.sent.wire_bytes == 0 {
            COPY_LIMIT
        } else {
            STEP_LIMIT + crate::time_for(home.pids.len())
        };
        let deadline = are_frozen.then(|| Instant::now() + limit);
        let parties = Parties { epoch: self.course.epoch, source, target, are_frozen };
        let mut heard = home.hear(parties, deadline);
        if let (HomeEvent::SourceFailed, Some(error)) = (heard.event, &heard.error) {
            heard.error =
                home.reason_of_target(parties, error, are_frozen).map_or(heard.error, |told| told.error);
        }
        if let Some(sent) = &heard.figures {
            // Until the guests stood, their closes had to end their locks.
            self.hold = home.view.as_ref().map(|view| view.hold());
            home.progress(self.course.id, "copying", sent.bytes, sent.wire_bytes);
        }
        self.course.heard(heard)
    }

    fn cut_target(&mut self) {
        self.target.link.close();
    }
}
