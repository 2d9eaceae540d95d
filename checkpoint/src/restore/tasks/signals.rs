//! Restores signal actions and pending signals.

use super::timers;
use crate::image::ProcessImage;
use crate::restore::RestoreError;
use crate::tracee::siginfo::{SigInfo, requeue_signal};
use crate::tracee::{Call, Tracee, TraceeError, is_continued};
use linux::proc::status::Status;
use linux::rlimit::Lifted;

const STOPS: [i32; 4] = [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];

/// Whether one of these masks of `/proc/PID/status` has one of the signals.
fn has_any<const N: usize>(pid: i32, masks: [&str; N], signals: &[i32]) -> bool {
    let union =
        |status: Status| masks.iter().filter_map(|key| status.mask(key)).fold(0, |all, mask| all | mask);
    Status::read(pid).map(union).is_ok_and(|all| signals.iter().any(|signal| all >> (signal - 1) & 1 == 1))
}

/// The signals that are out of date, as the process has got their opposite while it was rebuilt. A stop signal and a
/// SIGCONT discard each other (signal(7)), and the later one has to win.
fn overtaken(tracee: &Tracee) -> &'static [i32] {
    if is_continued(tracee.pid()) {
        &STOPS
    } else if tracee.owes_stop() || has_any(tracee.pid(), ["ShdPnd"], &STOPS) {
        &[libc::SIGCONT]
    } else {
        &[]
    }
}

/// Calls that set every signal action. They come before any signal may be delivered: all are blocked.
pub fn actions(pid: i32, image: &ProcessImage) -> impl Iterator<Item = Call> {
    let all = (1u64..).zip(&image.signals.actions).filter(move |&(signal, action)| match signal as i32 {
        libc::SIGKILL | libc::SIGSTOP => false,
        // Setting the default action discards a SIGCONT that has come meanwhile (sigaction(2)), and a stop would hold.
        libc::SIGCONT => *action != [0; 4] || has_any(pid, ["SigCgt", "SigIgn"], &[libc::SIGCONT]),
        _ => true,
    });
    all.map(|(signal, action)| {
        let bytes: Vec<u8> = action.iter().flat_map(|word| word.to_le_bytes()).collect();
        let args = [signal, 0, 0, 8, 0, 0];
        Call::must("setting a signal action", libc::SYS_rt_sigaction, args).input(1, &bytes)
    })
}

/// Queues the pending signals: those of the process, those of each thread, then `after`. A signal that a timer has sent
/// anew already is not sent twice.
pub fn queue_pending(
    tracee: &mut Tracee,
    image: &ProcessImage,
    order: &[usize],
    after: &[SigInfo],
    clocks: bool,
) -> Result<(), RestoreError> {
    let overtaken =
        if image.signals.pending.is_empty() && after.is_empty() { &[] } else { overtaken(tracee) };
    let is_current = |info: &[u8]| !overtaken.iter().any(|signal| info.starts_with(&signal.to_le_bytes()));
    let is_there = |info: &&Vec<u8>| is_current(info) && !timers::is_sent_anew(image, info, clocks);
    for info in image.signals.pending.iter().filter(is_there) {
        queue(tracee, None, info)?;
    }
    for (&i, thread) in order.iter().zip(&image.threads) {
        for info in thread.pending.iter().filter(is_there) {
            queue(tracee, Some(i), info)?;
        }
    }
    for info in after.iter().filter(|info| is_current(&info[..])) {
        queue(tracee, None, info)?;
    }
    Ok(())
}

fn queue(tracee: &mut Tracee, thread: Option<usize>, info: &[u8]) -> Result<(), RestoreError> {
    let info = SigInfo::try_from(info)
        .map_err(|_| RestoreError::Unfit("a pending signal has not the size of a siginfo".into()))?;
    // The signal was queued before, whatever the process' limit is at present.
    let _lifted = Lifted::of(tracee.pid(), &[libc::RLIMIT_SIGPENDING]);
    match requeue_signal(tracee, thread, &info) {
        // The limit on queued signals is the user's, and may be lower here.
        Err(TraceeError::Inside { errno: nix::errno::Errno::EAGAIN, .. }) => Ok(()),
        other => Ok(other?),
    }
}

/// Lets the process stop as soon as it is released.
pub fn stop(tracee: &Tracee) {
    let pid = nix::unistd::Pid::from_raw(tracee.pid());
    let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGSTOP);
}
