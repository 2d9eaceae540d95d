//! Repeats the way home while something holds a job away, and tells its user if the job waits for that.

use super::listen::Parties;
use super::peer::Host;
use super::{Home, How, MoveError, Place};
use crate::commit;
use crate::machine::Machine;
use crate::messages::control::MoveFigures;
use crate::target::intake::{self, NO_ROOM};
use std::time::{Duration, Instant};

/// The time within which most of what keeps a job from coming home passes.
const PASSES_WITHIN: Duration = Duration::from_secs(10);
/// The pause after an attempt that has filled home's memory, in times of that attempt. The job may have shrunk by then.
const PAUSE_WHEN_FULL: u32 = 30;

/// An attempt for which home's memory was too small. Each one empties home's page cache, so the next needs a reason.
pub(super) struct NoRoom {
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

impl Home {
    /// Moves the job home, in several attempts where these help.
    pub(super) fn bring_home(&mut self, id: u64, source: &Host, how: How) -> Result<MoveFigures, MoveError> {
        let started = Instant::now();
        while self.is_held && self.no_room.as_ref().is_some_and(NoRoom::holds) {
            if !self.passes(source, started) {
                return Err(MoveError::failed(NO_ROOM));
            }
        }
        let begun = Instant::now();
        let mut result = self.move_home(id, source.clone(), how);
        while matches!(&result, Err(MoveError::Blocked(_))) && self.passes(source, started) {
            result = self.move_home(id, source.clone(), how);
        }
        let (Err(error), Place::Away(_)) = (&result, &self.place) else { return result };
        self.no_room =
            error.is_lack_of_room().then(|| NoRoom::after(begun.elapsed(), self.pids.first().copied()));
        self.tell_what_holds(error);
        // The guest asks again as soon as it runs.
        if self.is_held {
            self.passes(source, started);
        }
        let may_help = self.keeping.take_unfit() && self.no_room.is_none();
        if may_help && self.limit.check().is_ok() && matches!(self.place, Place::Away(_)) {
            tracing::warn!(%error, "it comes home with all of its memory");
            return self.move_home(id, source.clone(), how);
        }
        result
    }

    /// Waits a moment for what keeps a job from coming home, while the job is served; `false`: no longer. Most of it
    /// passes, such as a descriptor that one process has sent and another has yet to receive.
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
        if !std::mem::replace(&mut self.is_held, true) {
            tracing::warn!(pid = self.args.pid, reason, why, "a guest is held away");
            let news = format!(
                "waits, as it needs its home node ({reason}) and cannot come home\n  why:  {why}\n  next: {next}"
            );
            super::notice::tell(self.args.pid, self.args.stderr, &news);
        }
    }
}
