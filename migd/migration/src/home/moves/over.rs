//! Moves from one host to another. Home is the arbiter, and the image passes through it.

use super::phases::{self, MoveState, Phases};
use super::{MoveParams, STEP_LIMIT, welcome};
use crate::error::MoveError;
use crate::home::Home;
use crate::home::listen::Parties;
use crate::job::host_link::HostLink;
use crate::job::rest::Rest;
use crate::job::{Place, no_view};
use crate::resources::system::messages::HomeMachine;
use crate::resources::terminal::home;
use crate::transfer::commit::{HomeEvent, Outcome};
use api::move_options::{Manner, PostCopy};
use homefs::HandleHold;
use std::time::{Duration, Instant};
use wire::control::{MoveFigures, TargetNode};
use wire::page_streams::Sender;
use wire::page_streams::relay::Relay;
use wire::sandbox::Blocks;
use wire::session::{StepKind, ToHost};

/// How long the image of a frozen guest may take between two hosts. Mostly the user's own limit for the move
/// ends it earlier.
const COPY_LIMIT: Duration = Duration::from_hours(1);

pub fn move_over(
    home: &mut Home,
    id: u64,
    source: HostLink,
    node: &TargetNode,
    params: MoveParams,
) -> Result<MoveFigures, MoveError> {
    home.resources.mappings.may_move_on()?;
    home.job.progress(id, "preparing", 0, 0);
    let epoch = home.job.next_epoch();
    let target = prepare_over(home, node)?;
    // The next host cannot tell what the guests have written since they left home, so retained memory is of no use.
    home.job.give_back_kept();
    let mut over = Over {
        move_state: MoveState::new(id, epoch, params),
        source: &source,
        target: &target,
        relay: Relay::default(),
        hold: None,
        is_restless: params.is_restless,
    };
    let outcome = phases::run_move(home, &mut over);
    let Over { move_state, relay, hold, .. } = over;
    let late_pages = move_state.sent.late_pages;
    source.end_relay(&target);
    let result = match outcome {
        Outcome::Moved => {
            home.job.silence(&source);
            home.resources.folders.follow(&mut home.job, &target);
            // The source's reports from the freeze are not heard any more.
            target.ask_stops();
            let _ = target.tell(&ToHost::Pids(Blocks::Earlier(home.resources.processes.new_pids.earlier())));
            match &mut home.job.place {
                Place::Away(away) if late_pages > 0 => {
                    away.host = target;
                    // The source keeps the memory that the guests miss until they have it.
                    away.rest = Some(Rest::there(source, late_pages, relay));
                }
                Place::Away(away) => {
                    away.host = target;
                    // The source ends by itself when it has read the order to forget.
                    source.link.close();
                }
                // All guests have ended at the last moment.
                Place::Home | Place::Gone => {
                    target.link.close();
                    source.link.close();
                }
            }
            Ok(move_state.made())
        }
        Outcome::Failed | Outcome::Lost => {
            target.link.close();
            home.job.silence(&target);
            if !home.over
                && let Err(error) = home.job.record(epoch, source.name.clone(), false)
            {
                // Only the daemon reads the record, and only if this shepherd dies.
                tracing::warn!(%error, "the record could not be set right");
            }
            move_state.not_made()
        }
    };
    drop(hold);
    // If the source was lost, the main loop learns that from its link.
    result
}

fn prepare_over(home: &mut Home, node: &TargetNode) -> Result<HostLink, MoveError> {
    let view = home.job.view.clone().ok_or_else(no_view)?;
    home.moves.connections += 1;
    let target =
        HostLink::connect(node, home.moves.connections, &home.moves.key, &view, home.job.inbox.sender())?;
    home.resources.each().for_each(|resource| resource.announce(&target));
    let terminal = home::open_terminal(&home.job, &view);
    target.welcome(welcome::welcome(home, node, terminal, false)?)?;
    target.notify(HomeMachine::of(home.job.first_pid(), node));
    Ok(target)
}

struct Over<'a> {
    move_state: MoveState,
    source: &'a HostLink,
    target: &'a HostLink,
    relay: Relay,
    hold: Option<HandleHold>,
    /// See [`MoveParams::is_restless`].
    is_restless: bool,
}

impl Over<'_> {
    /// Connects the page streams of both hosts to each other, through home.
    fn relay_pages(&mut self) -> Result<(), MoveError> {
        if self.move_state.manner.stop {
            return Ok(());
        }
        let Some(from) = self.source.page_streams_if_served(self.move_state.epoch)? else {
            // The daemon there is down. The memory can also move over the links, but only during the freeze.
            let node = &self.source.name;
            tracing::warn!(node, "no connections for pages: the guest stands while its memory moves");
            self.move_state.manner =
                Manner { stop: true, post_copy: PostCopy::Never, ..self.move_state.manner };
            return Ok(());
        };
        let to = self.target.page_streams(self.move_state.epoch, Sender::Home)?;
        let mut each = from.into_iter().zip(to);
        each.try_for_each(|(from, to)| self.relay.add(from, to)).map_err(MoveError::failed)?;
        if !self.move_state.manner.may_leave_pages() {
            return Ok(());
        }
        let asks = self.target.page_streams(self.move_state.epoch, Sender::Asked)?;
        let answers = self.source.page_streams(self.move_state.epoch, Sender::Asks)?;
        let mut each = asks.into_iter().zip(answers);
        each.try_for_each(|(asks, answers)| self.relay.add_asking(asks, answers)).map_err(MoveError::failed)
    }
}

impl Phases for Over<'_> {
    fn move_state(&mut self) -> &mut MoveState {
        &mut self.move_state
    }

    fn target_name(&self, _: &Home) -> String {
        self.target.name.clone()
    }

    fn prepare(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.target.tell_terms(home.patience, home.write_lag, home.job.restarts());
        self.move_state.tell_target(self.target, StepKind::Prepare)
    }

    fn pre_copy(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.job.progress(self.move_state.id, "pre-copy", 0, 0);
        self.source.relay_image_to(self.target);
        if let Err(error) = self.relay_pages() {
            self.move_state.explain(error);
            return vec![HomeEvent::TargetFailed];
        }
        let step = StepKind::PreCopy {
            manner: self.move_state.manner,
            kept: Vec::new(),
            may_settle: !self.is_restless,
        };
        self.move_state.tell_source(home, self.source, step)
    }

    fn freeze(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.job.progress(self.move_state.id, "freezing", 0, 0);
        self.move_state.freezes();
        home.job.view.iter().for_each(|view| view.await_directories());
        home.resources.each().for_each(|resource| resource.begin_freeze());
        let tops = home.job.tops();
        self.move_state.tell_source(home, self.source, StepKind::Freeze { tops })
    }

    fn commit(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        self.move_state.report_commit(home);
        let deputies = match &home.job.place {
            Place::Away(away) => {
                away.members.iter().map(|member| (member.inner_pid(), member.forked)).collect()
            }
            Place::Home | Place::Gone => Vec::new(),
        };
        home.job.view.iter().for_each(|view| view.let_guests_run(self.target.view_connection));
        self.move_state.tell_target(self.target, StepKind::Commit { deputies })
    }

    fn forget(&mut self, home: &mut Home) -> Vec<HomeEvent> {
        home.resources.address.hand_over(self.target);
        self.target.outwait(home.patience);
        home.job.silence(self.source);
        self.move_state.tell_source(home, self.source, StepKind::Forget { keep: false })
    }

    fn abort_target(&mut self, _: &mut Home) {
        self.move_state.tell_target(self.target, self.move_state.abort());
    }

    fn abort_source(&mut self, home: &mut Home) {
        self.move_state.tell_source(home, self.source, self.move_state.abort());
    }

    fn wait(&mut self, home: &mut Home) -> HomeEvent {
        let (source, target) = (Some(self.source.number), Some(self.target.number));
        let are_frozen = self.move_state.is_frozen();
        // While the image flows, no step comes for a long time.
        let limit = if self.move_state.sent.wire_bytes == 0 {
            COPY_LIMIT
        } else {
            STEP_LIMIT + crate::time_for(home.job.pids.len())
        };
        let deadline = are_frozen.then(|| Instant::now() + limit);
        let parties = Parties { epoch: self.move_state.epoch, source, target, are_frozen };
        let mut heard = home.hear(parties, deadline);
        if let (HomeEvent::SourceFailed, Some(error)) = (heard.event, &heard.error) {
            heard.error =
                home.reason_of_target(parties, error, are_frozen).map_or(heard.error, |told| told.error);
        }
        if let Some(sent) = &heard.figures {
            // Until the guests were frozen, their closes had to end their locks.
            self.hold = home.job.view.as_ref().map(|view| view.hold());
            home.job.progress(self.move_state.id, "copying", sent.bytes, sent.wire_bytes);
        }
        self.move_state.heard(heard)
    }

    fn cut_target(&mut self) {
        self.target.link.close();
    }
}
