//! Starts a job again whose guests are lost. That is a way home whose image comes from a checkpoint.

use super::Home;
use super::moves::back;
use super::moves::limit::Limit;
use crate::job::UNORDERED;
use checkpoint::series::journal::Journal;
use std::io;
use std::time::Duration;
use wire::control::Fate;

/// Attempts to fill the deputies. A process that starts at the same moment may take the PID of one that has to be made.
const TRIES: u32 = 3;

/// How long a checkpoint that has arrived may take to reach the disk.
const WRITE_LIMIT: Duration = Duration::from_secs(30);

impl Home {
    /// Starts the job again if its guests are lost, or gives it up. `true`: the shepherd's work is done.
    pub fn attend_loss(&mut self) -> bool {
        let Some(detail) = self.resources.checkpoints.loss.take() else { return false };
        self.resources.checkpoints.give_way();
        // An earlier checkpoint will do if the last one takes long.
        let limit =
            if self.resources.checkpoints.point.is_some() { Duration::from_secs(1) } else { WRITE_LIMIT };
        self.resources.checkpoints.await_checkpoints(&mut self.job, limit);
        self.restart_or_give_up(&detail, None);
        true
    }

    /// `changes`: the journal, unless the home view has it.
    pub fn restart_or_give_up(&mut self, detail: &str, changes: Option<io::Result<Journal>>) {
        match self.restart(detail, changes) {
            Ok(()) => self.gone(Fate::Home, "it has started again"),
            Err(error) => self.give_up(&format!("{detail}; it could not start again: {error:#}")),
        }
    }

    fn restart(&mut self, detail: &str, changes: Option<io::Result<Journal>>) -> anyhow::Result<()> {
        let mut restart = self.resources.checkpoints.set_back(&mut self.job, detail, changes)?;
        self.moves.limit = Limit::new(0, UNORDERED, &self.moves.called_off);
        for left in (0..TRIES).rev() {
            let mut stream = restart.attempt(&mut self.job)?;
            match back::fill_from(self, &mut restart.images, &mut stream) {
                Ok(()) => break,
                Err(error) if left == 0 => return Err(error.into()),
                Err(error) => tracing::warn!(pid = self.job.args.pid, %error, "it has not started again yet"),
            }
        }
        restart.report(&self.job, detail);
        Ok(())
    }
}
