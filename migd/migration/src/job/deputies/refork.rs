//! Gives a child that comes home a new deputy, which has the memory of its parent's ([`checkpoint::deputy::refork`]).

use super::Member;
use checkpoint::deputy::refork::Fork;
use checkpoint::deputy::{self, Deputy, Locks};
use checkpoint::image::ProcessImage;
use checkpoint::tracee::{Call, Tracee, TraceeError};

impl Member {
    /// Replaces the deputy by a fork of its parent's, whose state is `above`. Also returns whether that was possible.
    pub fn refork(
        mut self,
        parent: &mut Tracee,
        above: &ProcessImage,
    ) -> Result<(Member, bool), TraceeError> {
        let is_confined = self.image.supplement.is_confined || above.supplement.is_confined;
        let has_locks = !Locks::of(self.deputy.pid(), &self.carried.locked).is_empty();
        let is_plain = !has_locks && self.stopping.is_none() && !is_confined && !self.is_watched;
        let has_signals = !self.deputy.threads_with_signals(usize::MAX).is_empty();
        if !is_plain || has_signals || self.image.creds.securebits != above.creds.securebits {
            return Ok((self, false));
        }
        let (mut old, mut caught) = self.deputy.freeze()?;
        let Some(fork) = (!awaits_parents_end(&mut old)?).then(|| Fork::prepare(parent, &old)).flatten()
        else {
            return Ok((Member { deputy: Deputy::park_prefilled(old, caught)?, ..self }, false));
        };
        let tids = old.inner_tids();
        let mut new = fork.replace(parent, old, &mut caught)?;
        new.outlive()?;
        if let Err(error) = deputy::reconcile_threads(&mut new, &tids) {
            tracing::debug!(%error, "a new deputy gets its threads in the freeze");
        }
        self.image.mm.clone_from(&above.mm);
        Ok((Member { deputy: Deputy::park_prefilled(new, caught)?, forked: true, ..self }, true))
    }
}

/// Whether a thread has asked for a signal at its parent's end. Only the deputy has that setting.
fn awaits_parents_end(deputy: &mut Tracee) -> Result<bool, TraceeError> {
    let ask =
        [Call::must("PR_GET_PDEATHSIG", libc::SYS_prctl, [libc::PR_GET_PDEATHSIG as u64, 0, 0, 0, 0, 0])
            .output(1, 8)];
    (0..deputy.thread_count())
        .try_fold(false, |any, i| Ok(any || deputy.must_all(i, &ask)?[0].answer(0)[..4] != [0; 4]))
}
