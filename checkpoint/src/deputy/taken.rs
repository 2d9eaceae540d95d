//! Removes the pending signals that a guest has taken along from its deputy, so that no signal arrives twice.

use super::SigInfo;
use super::home_coming::drain;
use crate::image::ProcessImage;
use crate::tracee::siginfo::{is_kernels, is_of_timer, requeue_signal};
use crate::tracee::{Tracee, TraceeError};

/// Length of the part of a `siginfo_t` that the kernel keeps, with sender and value, bytes.
const SENDER_AND_VALUE: usize = 32;

/// The signals of `pending` that are not among `taken`. Each signal in `taken` counts once.
pub fn not_taken<'a>(mut pending: Vec<SigInfo>, taken: impl Iterator<Item = &'a [u8]>) -> Vec<SigInfo> {
    for info in taken {
        let same = |other: &SigInfo| info.starts_with(&other[..SENDER_AND_VALUE]);
        if let Some(at) = pending.iter().position(same) {
            pending.remove(at);
        }
    }
    pending
}

/// Drops the pending signals that the image has from a process that is parked, and the signals of its timers, which go
/// off in the guest. Signals that came later stay, for the guest to get.
pub(super) fn forget_taken(tracee: &mut Tracee, image: &ProcessImage) -> Result<(), TraceeError> {
    let tids = tracee.inner_tids();
    let leader = tids[0];
    // The leader comes first, as the other threads also take signals that are pending on the whole process.
    for (i, tid) in tids.into_iter().enumerate() {
        let of_thread = image.threads.iter().filter(|thread| thread.tid == tid).flat_map(|it| &it.pending);
        let of_process = image.signals.pending.iter().filter(|_| tid == leader);
        let later = not_taken(drain(tracee, i)?, of_thread.chain(of_process).map(Vec::as_slice));
        for info in later.iter().filter(|info| !is_of_timers(image, info)) {
            requeue_signal(tracee, (tid != leader).then_some(i), info)?;
        }
    }
    Ok(())
}

/// Whether a timer of the process has sent this signal.
fn is_of_timers(image: &ProcessImage, info: &SigInfo) -> bool {
    let of_interval = [libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF].into_iter().zip(&image.timers.itimers);
    let is_set = |(signal, timer): (i32, &(u64, u64))| is_kernels(info, signal) && *timer != (0, 0);
    of_interval.into_iter().any(is_set) || image.timers.posix.iter().any(|timer| is_of_timer(info, timer.id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use linux::ptrace::SIGINFO_LEN;

    fn info(signal: u8, value: u8) -> SigInfo {
        let mut info = [0; SIGINFO_LEN];
        (info[0], info[24]) = (signal, value);
        info
    }

    #[test]
    fn each_counts_once() {
        let pending = vec![info(37, 1), info(37, 1), info(10, 0), info(37, 2)];
        let taken = [info(37, 1).to_vec(), info(12, 0).to_vec(), info(10, 0).to_vec()];
        let left = not_taken(pending, taken.iter().map(Vec::as_slice));
        assert_eq!(left, [info(37, 1), info(37, 2)]);
    }
}
