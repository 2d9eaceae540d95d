//! Orders of the daemon: moves the process to its target, tries once more where that helps, and reports the outcome.

use super::back::pull;
use super::limit::Limit;
use super::{MoveParams, held_away, out, over, push, retained};
use crate::error::MoveError;
use crate::home::Home;
use crate::job::top::Top;
use crate::job::{Event, Place};
use api::move_options::{Manner, PostCopy};
use checkpoint::inspect::tree;
use std::time::{Duration, Instant};
use wire::control::{Fate, HomeEvent, MoveFigures, TargetNode};

/// Carries out an order to move; `true`: the shepherd's work is done.
pub fn order_move(
    home: &mut Home,
    id: u64,
    target: Option<TargetNode>,
    params: MoveParams,
    limit: Duration,
) -> bool {
    let to = target.as_ref().map_or(home.job.args.name.clone(), |node| node.name.clone());
    home.moves.limit = Limit::new(id, limit, &home.moves.called_off);
    let started = Instant::now();
    home.resources.checkpoints.give_way();
    let found =
        if matches!(home.job.place, Place::Home) && target.is_some() { find_top(home) } else { Ok(()) };
    // A checkpoint needs all of the memory on one node, and nobody else who follows it. So does a limit of a control group.
    // No sandbox with a job's own address is kept.
    let is_whole = home.job.has_checkpoints()
        || home.resources.address.is_there()
        || target.as_ref().is_some_and(|node| !node.limits.is_empty());
    if !matches!(home.job.place, Place::Home) || !params.manner.stop || is_whole {
        home.reuse.forgo();
    }
    let plain = Manner { keep_ms: 0, post_copy: PostCopy::Never, ..params.manner };
    let params = if is_whole { MoveParams { manner: plain, ..params } } else { params };
    if let Place::Away(away) = &mut home.job.place {
        away.members.iter_mut().for_each(|member| member.pass_settings(&away.host));
    }
    let result = match (&home.job.place, target) {
        // The move was called off, or its time was over, before its turn had come.
        _ if home.moves.limit.check().is_err() => home.moves.limit.check().map(|()| MoveFigures::default()),
        _ if let Err(error) = found => Err(error),
        (Place::Home, Some(node)) => {
            let back = retained::goes_back(&mut home.job, &node, params)
                .or_else(|| Some((home.vacant_sandbox(&node, params)?, Default::default())));
            let reused = back.as_ref().map(|(host, _)| host.clone());
            let (place, result) = out::move_out(home, id, &node, params, back);
            home.job.place = place;
            match (result, reused) {
                // Something of an earlier stay may have caused the failure. The announced session has not been
                // used yet.
                (Err(error @ (MoveError::Failed(_) | MoveError::Node(_))), Some(_))
                    if matches!(home.job.place, Place::Home)
                        && home.moves.limit.check().is_ok()
                        && !error.is_lack_of_room() =>
                {
                    tracing::warn!(%error, "it leaves for a new sandbox, with all of its memory");
                    let (place, result) = out::move_out(home, id, &node, params, None);
                    home.job.place = place;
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
            home.job.set_pids(pids);
            over::move_over(home, id, source, &node, params)
        }
        (Place::Away(away), None) => {
            let (source, pids) = (away.host.clone(), away.pids());
            home.job.set_pids(pids);
            held_away::bring_home(home, id, &source, params)
        }
        (Place::Home, None) if !tree::lives(home.job.args.pid) => Err(MoveError::Ended),
        (Place::Home, None) => Err(MoveError::Failed("it is at home already".into())),
        (Place::Gone, _) => Err(MoveError::Ended),
    };
    match result.map_err(|error| in_truth(home, error)) {
        Ok(mut figures) => {
            (home.job.needs_home, home.moves.is_held, home.moves.no_room) = (None, false, None);
            let is_whole = match &home.job.place {
                Place::Away(away) => away.rest.is_none(),
                Place::Home | Place::Gone => home.moves.pulling.is_none(),
            };
            if !is_whole {
                // The daemon learns that the process runs at its target. Post-copy goes on afterwards:
                // nobody must wait for it, or take its end for a failed move.
                home.job.daemon.send(&HomeEvent::Arrived { id });
            }
            figures.post_copy = match home.moves.pulling.take() {
                Some(pulling) => pull::pull_the_rest(home, pulling),
                None => push::push_the_rest(home),
            };
            if let Some(pulled) = &figures.post_copy {
                figures.pages += pulled.pages;
                figures.bytes += pulled.pages * 4096;
            }
            figures.total_us = started.elapsed().as_micros() as u64;
            // After a dry run the process is where it was.
            let node = match &home.job.place {
                Place::Away(away) => away.host.name.clone(),
                Place::Home | Place::Gone => home.job.args.name.clone(),
            };
            if let Place::Away(away) = &home.job.place {
                home.job.set_pids(away.pids());
                figures.direct_folders = home.job.folders.clone();
                figures.through_home = home.resources.folders.through_home.clone();
            }
            let pids = home.job.pids.clone();
            home.job.daemon.send(&HomeEvent::Moved { id, node, figures, pids });
        }
        Err(error) => {
            let error = home.job.with_names(error);
            tracing::warn!(pid = home.job.args.pid, %to, %error, "move failed");
            let is_restless = error.is_restless();
            home.job.daemon.send(&HomeEvent::MoveFailed {
                id,
                error: error.to_api(home.job.args.pid, &to),
                is_restless,
            });
        }
    }
    match &home.job.place {
        Place::Gone => {
            home.gone(Fate::Exited, "it ended");
            true
        }
        Place::Home if home.job.epoch > 0 && home.job.view.is_none() => {
            home.gone(Fate::Home, "it is home");
            true
        }
        _ => false,
    }
}

/// Finds the process that leaves, and its namespaces. It may have entered others since it was last here.
fn find_top(home: &mut Home) -> Result<(), MoveError> {
    let first = home.job.args.pid;
    let top = Top::join(first)
        .map_err(|error| MoveError::while_("entering its namespaces", error).or_ended(first))?;
    if home.job.last_host.is_some()
        && (top.pid, &top.namespaces) != (home.job.top.pid, &home.job.top.namespaces)
    {
        home.job.forget_last_host();
    }
    home.job.top = top;
    home.resources.address.find(home.job.top.pid)
}

/// Corrects the reason for a failed move by what has become of the process since.
fn in_truth(home: &Home, error: MoveError) -> MoveError {
    let is_lost = match &home.job.place {
        // The main loop has not handled the host's end yet.
        Place::Away(away) => home
            .job
            .put_off
            .iter()
            .any(|event| matches!(event, Event::Lost(connection, _) if *connection == away.host.number)),
        Place::Home | Place::Gone => home.is_lost,
    };
    let has_ended = matches!(&home.job.place, Place::Away(away) if home.job.has_ended_at(away.host.number, home.job.top.inner));
    match error {
        MoveError::Failed(_) | MoveError::Node(_) if has_ended => MoveError::Ended,
        MoveError::Failed(why) | MoveError::Node(why) if is_lost => MoveError::Lost(why),
        MoveError::Failed(_) | MoveError::Node(_) if matches!(home.job.place, Place::Gone) => {
            MoveError::Ended
        }
        // If the move was called off or its time is over, the failure is a consequence of that.
        MoveError::Failed(_) | MoveError::Node(_) => home.moves.limit.check().err().unwrap_or(error),
        error => error,
    }
}
