//! Repeats the way home while something holds a job away, and tells its user if the job waits for that.

use super::{MoveParams, back};
use crate::error::MoveError;
use crate::home::Home;
use crate::home::listen::Parties;
use crate::job::host_link::HostLink;
use crate::job::{Place, notice};
use crate::transfer::commit::HomeEvent;
use machine::Machine;
use machine::intake::{self, NO_ROOM};
use std::time::{Duration, Instant};
use wire::control::MoveFigures;

/// The time within which most of what keeps a job from coming home passes.
const PASSES_WITHIN: Duration = Duration::from_secs(10);

/// The pause after an attempt that has filled home's memory, in times of that attempt. The job may have shrunk by then.
const PAUSE_WHEN_FULL: u32 = 30;

/// An attempt for which home's memory was too small. Each one empties home's page cache, so the next needs a reason.
pub struct NoRoom {
    machine: Machine,
    /// Spare memory after the attempt, bytes.
    spare: u64,
    until: Instant,
}

impl NoRoom {
    fn after(attempt: Duration, deputy: Option<i32>) -> NoRoom {
        let (machine, until) =
            (Machine::of(deputy), Instant::now() + PASSES_WITHIN.max(attempt * PAUSE_WHEN_FULL));
        NoRoom { spare: intake::spare(&machine), machine, until }
    }

    fn holds(&self) -> bool {
        let gained = intake::spare(&self.machine).saturating_sub(self.spare);
        Instant::now() < self.until && gained <= intake::STEP.max(self.spare / 8)
    }
}

/// Moves the job home, in several attempts where these help.
pub fn bring_home(
    home: &mut Home,
    id: u64,
    source: &HostLink,
    params: MoveParams,
) -> Result<MoveFigures, MoveError> {
    let started = Instant::now();
    while home.moves.is_held && home.moves.no_room.as_ref().is_some_and(NoRoom::holds) {
        if !passes(home, source, started) {
            return Err(MoveError::failed(NO_ROOM));
        }
    }
    let begun = Instant::now();
    let mut result = back::move_home(home, id, source.clone(), params);
    while matches!(&result, Err(MoveError::Blocked(_))) && passes(home, source, started) {
        result = back::move_home(home, id, source.clone(), params);
    }
    let (Err(error), Place::Away(_)) = (&result, &home.job.place) else { return result };
    home.moves.no_room =
        error.is_lack_of_room().then(|| NoRoom::after(begun.elapsed(), home.job.pids.first().copied()));
    tell_what_holds(home, error);
    // The guest asks again as soon as it runs.
    if home.moves.is_held {
        passes(home, source, started);
    }
    let may_help = std::mem::take(&mut home.moves.keeping.unfit) && home.moves.no_room.is_none();
    if may_help && home.moves.limit.check().is_ok() && matches!(home.job.place, Place::Away(_)) {
        tracing::warn!(%error, "it comes home with all of its memory");
        return back::move_home(home, id, source.clone(), params);
    }
    result
}

/// Waits a moment for what keeps a job from coming home, while the job is served; `false`: no longer. Most of it
/// passes, such as a descriptor that one process has sent and another has yet to receive.
fn passes(home: &mut Home, source: &HostLink, since: Instant) -> bool {
    // Each attempt freezes the job, and copies its memory.
    let pause = Duration::from_millis(if home.moves.is_held { 1000 } else { 50 });
    let parties =
        Parties { epoch: home.job.epoch, source: Some(source.number), target: None, are_frozen: false };
    let heard = home.hear(parties, Some(Instant::now() + pause));
    matches!(heard.event, HomeEvent::TimedOut)
        && since.elapsed() < PASSES_WITHIN
        && matches!(home.job.place, Place::Away(_))
        && home.moves.limit.check().is_ok()
}

/// Tells the user, once, that a guest waits in a call that needs home.
fn tell_what_holds(home: &mut Home, error: &MoveError) {
    let Some((reason, since)) = &home.job.needs_home else { return };
    let mut next =
        "it goes on when that has passed; if it does not, end it and start it with `mosrun --home`";
    let why = match error {
        _ if error.is_lack_of_room() => {
            next = "it goes on when enough is free; end other programs or add swap, or start it on a larger node";
            "its home node has too little free memory for it"
        }
        MoveError::Blocked(blockers) if !blockers.is_empty() => &blockers[0].what,
        MoveError::Failed(why) if since.elapsed() >= PASSES_WITHIN => why,
        _ => return,
    };
    if !std::mem::replace(&mut home.moves.is_held, true) {
        tracing::warn!(pid = home.job.args.pid, reason, why, "a guest is held away");
        let news = format!(
            "waits, as it needs its home node ({reason}) and cannot come home\n  why:  {why}\n  next: {next}"
        );
        notice::tell(home.job.args.pid, home.job.args.stderr, &news);
    }
}
