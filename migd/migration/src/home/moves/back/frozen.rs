//! A deputy that is frozen on its guest's way home.

use crate::job::deputies::{Carried, Member};
use checkpoint::deputy::{self, Deputy, SigInfo};
use checkpoint::image::ProcessImage;
use checkpoint::restore::prefill::{InheritedMemory, Prefill};
use checkpoint::tracee::{Tracee, TraceeError};

/// A deputy that is frozen, to be filled.
pub struct Frozen {
    pub tracee: Tracee,
    /// The state that the deputy gets; until it is filled, the state that it had.
    pub image: ProcessImage,
    pub carried: Carried,
    /// The process was forked on a host.
    pub forked: bool,
    /// The deputy was made in this move, and the host does not know of it.
    pub is_new: bool,
    /// Signals that the deputy had caught, and that were not passed on.
    pub queued: Vec<SigInfo>,
    /// The deputy was stopped, as its guest was.
    pub stopped: bool,
    /// The deputy was sent a SIGCONT because its guest goes on.
    pub continued: bool,
    /// Memory that was placed in the deputy ahead.
    pub prefill: Option<Prefill>,
    /// Memory that a new deputy has from its parent's.
    pub inherited_memory: Option<InheritedMemory>,
    /// The deputy has all that its guest had.
    pub filled: bool,
}

impl Frozen {
    /// `is_new`: the deputy was made just now.
    pub fn new(tracee: Tracee, image: ProcessImage, carried: Carried, is_new: bool) -> Frozen {
        Frozen {
            tracee,
            image,
            carried,
            forked: is_new,
            is_new,
            queued: Vec::new(),
            stopped: false,
            continued: false,
            prefill: None,
            inherited_memory: None,
            filled: false,
        }
    }
}

/// Parks a deputy again whose guest does not come home after all.
pub fn park(frozen: Frozen) -> Option<Member> {
    let Frozen { mut tracee, image, carried, forked, queued, filled, .. } = frozen;
    let told = |error: &TraceeError| tracing::error!(%error, "the deputy could not be parked again");
    keep_signals(&mut tracee, &image, queued, filled).inspect_err(told).ok()?;
    if forked {
        forget_death_signals(&mut tracee, &image).inspect_err(told).ok()?;
    }
    let deputy = Deputy::park_again(tracee, &image).inspect_err(told).ok()?;
    Some(Member::new(deputy, image, carried, forked))
}

/// A guest that was forked away has its own signal at its parent's end, and would get the deputy's too.
fn forget_death_signals(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    let threads =
        if image.threads.iter().any(|thread| thread.pdeathsig != 0) { tracee.thread_count() } else { 0 };
    let args = [libc::PR_SET_PDEATHSIG as u64, 0, 0, 0, 0, 0];
    (0..threads)
        .try_for_each(|thread| tracee.must(thread, "PR_SET_PDEATHSIG", libc::SYS_prctl, args).map(drop))
}

/// Puts the signals that the deputy had caught back into it. A deputy that was filled also has the signals
/// that are pending in its guest: these are dropped, as the guest keeps them.
fn keep_signals(
    tracee: &mut Tracee,
    image: &ProcessImage,
    queued: Vec<SigInfo>,
    filled: bool,
) -> Result<(), TraceeError> {
    // The end of the rebuild has removed the stub.
    tracee.install_stub(&[])?;
    let mut keep = queued;
    if filled {
        let pending = deputy::drain_pending(tracee)?;
        let known = image.signals.pending.iter().map(Vec::as_slice).chain(keep.iter().map(|info| &info[..]));
        // Signals that came meanwhile.
        let later = deputy::not_taken(pending, known);
        keep.extend(later);
        deputy::drop_thread_signals(tracee)?;
    }
    keep.iter().try_for_each(|info| deputy::requeue_signal(tracee, None, info))
}
