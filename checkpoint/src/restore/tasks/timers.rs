//! Arms timers so that they expire when they would have expired.
//!
//! A timer that is due at a time of a running clock is set to that time. A timer on CPU time, or one relative to
//! CLOCK_REALTIME, is set to the rest of its time.
//!
//! A POSIX timer with an interval whose signal was not taken yet, or that had an overrun, is set to its first
//! expiration (timer_create(2) allows that). The kernel itself then sends the signal, and counts the missed ones.
//! No call tells how many were missed behind a signal that is still pending, so that count begins anew.

use crate::bytes::u64_at;
use crate::image::{FileKind, PosixTimer, ProcessImage};
use crate::inspect::timers::readable;
use crate::restore::RestoreError;
use crate::tracee::siginfo::{is_kernels, is_of_timer};
use crate::tracee::{Call, Tracee, TraceeError, restart};
use linux::proc::status::Status;
use linux::timerfd::{PR_TIMER_CREATE_RESTORE_IDS, TFD_IOC_SET_TICKS};
use nix::errno::Errno;
use nix::time::ClockId;
use std::collections::BTreeSet;

/// Timers that are made and deleted in one go, to reach an id on older kernels.
const STEPS_AT_ONCE: i32 = 16_384;
/// Most timers that are made and deleted to reach one id (2 s).
const MOST_STEPS: i32 = 1 << 21;
/// `TIMER_ABSTIME` and `TFD_TIMER_ABSTIME`.
const ABSTIME: u64 = 1;
/// Least time until the next expiration for which an overrun is counted anew, ns.
const MARGIN_NS: u64 = 50_000_000;
/// Longest wait for the signal of a timer that is due, ns.
const SIGNAL_LIMIT_NS: u64 = 1_000_000_000;

/// Arms interval timers, POSIX timers and timerfds. `clocks`: the clocks that count from boot go on where they were.
pub fn set(
    tracee: &mut Tracee,
    order: &[usize],
    image: &ProcessImage,
    clocks: bool,
) -> Result<(), RestoreError> {
    let mut calls = Vec::new();
    for (which, &(interval, value)) in (0u64..).zip(&image.timers.itimers) {
        let value = match which == libc::ITIMER_REAL as u64 {
            true => left_of_interval_timer(interval, value, has_alarm(image)),
            // A timer of CPU time keeps its interval when it is stopped (`set_cpu_itimer`, kernel/time/itimer.c).
            false => ((interval, value) != (0, 0)).then(|| without_tick(value)),
        };
        let Some(value) = value else { continue };
        let words = [interval / 1_000_000, interval % 1_000_000, value / 1_000_000, value % 1_000_000];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        calls.push(Call::must("setitimer", libc::SYS_setitimer, [which, 0, 0, 0, 0, 0]).input(1, &bytes));
    }
    tracee.must_all(0, &calls)?;
    let thread = |tid: i32| {
        let at = image.threads.iter().position(|thread| thread.tid == tid);
        at.and_then(|at| order.get(at)).copied().unwrap_or(0)
    };
    let kept = kept(tracee, image)?;
    // In this order ids only grow.
    let mut posix: Vec<&PosixTimer> = image.timers.posix.iter().collect();
    posix.sort_by_key(|timer| timer.id);
    for timer in posix {
        if !kept.contains(&timer.id) {
            match (create(tracee, thread(timer.owner), timer), stand_in(timer, image)) {
                (
                    Err(RestoreError::Tracee(TraceeError::Inside { errno: Errno::EINVAL, .. })),
                    Some(silent),
                ) => create(tracee, 0, &silent)?,
                (made, _) => made?,
            }
        }
        arm(tracee, thread(timer.tid), image, timer, clocks)?;
    }
    go_on_from(tracee, image.supplement.next_timer_id)?;
    for (file, fd) in image.files.files.iter().zip(image.files.first_fds()) {
        if let (Some(fd), FileKind::TimerFd { .. }) = (fd, &file.kind) {
            set_timerfd(tracee, fd, &file.kind, clocks)?;
        }
    }
    Ok(())
}

/// The timer that takes the place of one whose task has ended, as profilers leave them behind. The kernel makes none that tells such
/// a task, or counts its time.
fn stand_in(timer: &PosixTimer, image: &ProcessImage) -> Option<PosixTimer> {
    let tells_nobody =
        timer.notify == libc::SIGEV_THREAD_ID && image.threads.iter().all(|thread| thread.tid != timer.tid);
    let stands_still = timer.clock < 0 && timer.value_ns == 0;
    let clock = if stands_still { libc::CLOCK_MONOTONIC } else { timer.clock };
    (tells_nobody || stands_still).then(|| PosixTimer {
        clock,
        notify: libc::SIGEV_NONE,
        tid: 0,
        ..timer.clone()
    })
}

/// The value to which an `ITIMER_REAL` is set, µs. `None`: the timer is not set. `is_told`: its signal is pending.
///
/// One that has gone off stands still until its signal is taken, and has nothing left until then
/// (`it_real_fn` and `dequeue_signal`, kernel/signal.c). A timer that is not set has no interval either. While the
/// signal is pending, another one would not be seen.
fn left_of_interval_timer(interval_us: u64, value_us: u64, is_told: bool) -> Option<u64> {
    match (interval_us, value_us) {
        (0, 0) => None,
        (1.., _) if is_told => Some(interval_us),
        // The signal has been lost on the way, or is ignored: the timer goes off at once.
        (_, 0) => Some(1000),
        _ => Some(value_us),
    }
}

/// The value with which a timer of CPU time gets this much left, µs. The kernel adds a tick to each value but 0 (`set_cpu_itimer`),
/// so a job that moved often would never get its signal.
fn without_tick(left_us: u64) -> u64 {
    let tick = ClockId::CLOCK_MONOTONIC_COARSE.res().map_or(0, |tick| tick.tv_nsec() as u64 / 1000);
    if left_us == 0 { 0 } else { left_us.saturating_sub(tick).max(1) }
}

/// Whether the kernel's own SIGALRM is pending on the process.
fn has_alarm(image: &ProcessImage) -> bool {
    image.signals.pending.iter().any(|info| is_kernels(info, libc::SIGALRM))
}

/// The time at which something is due on its clock. `None`: that time means nothing here.
fn usable(clock: i32, due_ns: Option<u64>, clocks: bool) -> Option<u64> {
    let of_boot = matches!(clock, libc::CLOCK_MONOTONIC | libc::CLOCK_BOOTTIME | libc::CLOCK_BOOTTIME_ALARM);
    due_ns.filter(|_| clock >= 0 && (clocks || !of_boot))
}

/// Makes a POSIX timer. Thread `maker` makes it, as the timer may count that thread's CPU time.
fn create(tracee: &mut Tracee, maker: usize, timer: &PosixTimer) -> Result<(), RestoreError> {
    let scratch = tracee.scratch();
    // struct sigevent: value, signo, notify, tid.
    let mut event = timer.value.to_le_bytes().to_vec();
    for word in [timer.signo, timer.notify, timer.tid] {
        event.extend_from_slice(&word.to_le_bytes());
    }
    event.resize(64, 0);
    let (at_event, at_id) = (scratch, scratch + 64);
    let restore_ids = restores_ids(tracee, true)?;
    let made = loop {
        tracee.write_mem(at_event, &event)?;
        tracee.write_mem(at_id, &timer.id.to_le_bytes())?;
        let args = [timer.clock as i64 as u64, at_event, at_id, 0, 0, 0];
        match tracee.must(maker, "timer_create", libc::SYS_timer_create, args) {
            Err(TraceeError::Inside { errno: Errno::EOPNOTSUPP, .. }) => {
                let why = "it has a timer that wakes the machine, and there is no real-time clock here";
                return Err(RestoreError::Unfit(why.into()));
            }
            other => other?,
        };
        let mut id = [0; 4];
        tracee.read_mem(at_id, &mut id)?;
        let made = i32::from_le_bytes(id);
        if made == timer.id {
            break made;
        }
        tracee.must(0, "timer_delete", libc::SYS_timer_delete, [made as u64, 0, 0, 0, 0, 0])?;
        if made > timer.id || timer.id - made > MOST_STEPS {
            break made;
        }
        pass_ids(tracee, made + 1, timer.id)?;
    };
    if restore_ids {
        restores_ids(tracee, false)?;
    }
    if made != timer.id {
        let (wanted, is_late) = (timer.id, made > timer.id);
        let why = if is_late {
            "before Linux 6.15 each comes once in the life of a process"
        } else {
            "it is too high"
        };
        return Err(RestoreError::Unfit(format!("a POSIX timer could not get its id {wanted} again: {why}")));
    }
    Ok(())
}

/// Begins or ends that new timers get the ids that they are asked for. Gives whether the kernel can do that.
fn restores_ids(tracee: &mut Tracee, on: bool) -> Result<bool, RestoreError> {
    let args = [PR_TIMER_CREATE_RESTORE_IDS, on.into(), 0, 0, 0, 0];
    Ok(tracee.syscall(0, libc::SYS_prctl, args)? == 0)
}

/// Makes and deletes timers for the ids from `next` up to `wanted`. Before Linux 6.15 a new timer gets the id after
/// that of the last one that the process has made (`posix_timer_add`, kernel/time/posix-timers.c). None of these ids is
/// in use.
fn pass_ids(tracee: &mut Tracee, next: i32, wanted: i32) -> Result<(), RestoreError> {
    // struct sigevent: the timer sends no signal.
    let mut event = [0; 64];
    event[12..16].copy_from_slice(&libc::SIGEV_NONE.to_le_bytes());
    let make =
        Call::must("timer_create", libc::SYS_timer_create, [libc::CLOCK_MONOTONIC as u64, 0, 0, 0, 0, 0]);
    let make = make.input(1, &event).output(2, 4);
    let pass = |id: i32| {
        let delete = Call::must("timer_delete", libc::SYS_timer_delete, [id as u64, 0, 0, 0, 0, 0]);
        [make.clone(), delete]
    };
    for at in (next..wanted).step_by(STEPS_AT_ONCE as usize) {
        let until = wanted.min(at + STEPS_AT_ONCE);
        tracee.must_all(0, &(at..until).flat_map(pass).collect::<Vec<Call>>())?;
    }
    Ok(())
}

/// Makes the process' next timer get an id of at least `next`, as it would have where the process was. From there on,
/// the ids are free at each node to which the process comes, and one day at home.
fn go_on_from(tracee: &mut Tracee, next: i32) -> Result<(), RestoreError> {
    let Some(last) = next.checked_sub(1).filter(|&last| last >= 0) else { return Ok(()) };
    let spare = PosixTimer {
        id: last,
        clock: libc::CLOCK_MONOTONIC,
        notify: libc::SIGEV_NONE,
        ..PosixTimer::default()
    };
    match create(tracee, 0, &spare) {
        Ok(()) => {
            tracee.must(0, "timer_delete", libc::SYS_timer_delete, [last as u64, 0, 0, 0, 0, 0])?;
            Ok(())
        }
        // The process has passed that id already.
        Err(RestoreError::Unfit(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Ids of the timers that the task keeps. A parked process has its timers, unset ([`crate::deputy`]), as their ids may
/// never be had again. Timers that the process is not to have any more are deleted.
fn kept(tracee: &mut Tracee, image: &ProcessImage) -> Result<BTreeSet<i32>, RestoreError> {
    let text = linux::proc::read(tracee.pid(), "timers").unwrap_or_default();
    let there = crate::inspect::timers::parse(&String::from_utf8_lossy(&text));
    let inside = |tid: i32| Status::read(tid).ok().and_then(|status| status.inner_id()).unwrap_or(tid);
    let is_wanted = |timer: &PosixTimer| {
        let of =
            |timer: &PosixTimer, tid| (timer.id, timer.clock, timer.notify, timer.signo, timer.value, tid);
        let tid = if timer.tid == 0 { 0 } else { inside(timer.tid) };
        let silent = stand_in(&PosixTimer { tid, ..timer.clone() }, image).map(|it| of(&it, 0));
        image
            .timers
            .posix
            .iter()
            .map(|wanted| of(wanted, wanted.tid))
            .any(|wanted| wanted == of(timer, tid) || Some(wanted) == silent)
    };
    let (stay, go): (Vec<PosixTimer>, Vec<PosixTimer>) = there.into_iter().partition(is_wanted);
    let delete = |timer: &PosixTimer| {
        Call::must("timer_delete", libc::SYS_timer_delete, [timer.id as u64, 0, 0, 0, 0, 0])
    };
    if !go.is_empty() {
        tracee.must_all(0, &go.iter().map(delete).collect::<Vec<Call>>())?;
    }
    Ok(stay.into_iter().map(|timer| timer.id).collect())
}

/// Arms a POSIX timer. `teller`: the thread that takes its signals, if one does.
fn arm(
    tracee: &mut Tracee,
    teller: usize,
    image: &ProcessImage,
    timer: &PosixTimer,
    clocks: bool,
) -> Result<(), RestoreError> {
    if timer.value_ns == 0 {
        return Ok(());
    }
    let Some(due) = usable(timer.clock, timer.due_ns, clocks) else {
        return settime(tracee, timer, 0, timer.value_ns);
    };
    if timer.interval_ns == 0 {
        return settime(tracee, timer, ABSTIME, due.max(1));
    }
    let before = |expirations: u64| {
        let back = timer.interval_ns.checked_mul(expirations)?;
        due.checked_sub(back).filter(|&start| start > 0)
    };
    if has_pending(image, timer) {
        return settime(tracee, timer, ABSTIME, before(1).unwrap_or(due).max(1));
    }
    if timer.overrun > 0
        && now(tracee, timer.clock)?.saturating_add(MARGIN_NS) < due
        && let Some(start) = before(timer.overrun as u64 + 1)
    {
        settime(tracee, timer, ABSTIME, start)?;
        if take_signal(tracee, teller, timer)? == i64::from(timer.overrun) {
            return Ok(());
        }
        // This took so long that the timer went off once more. The process is to be told of that.
    }
    settime(tracee, timer, ABSTIME, due.max(1))
}

fn settime(tracee: &mut Tracee, timer: &PosixTimer, flags: u64, value_ns: u64) -> Result<(), RestoreError> {
    let times = [restart::timespec(timer.interval_ns), restart::timespec(value_ns)].concat();
    let args = [timer.id as u64, flags, 0, 0, 0, 0];
    let call = Call::must("timer_settime", libc::SYS_timer_settime, args).input(2, &times);
    tracee.must_all(0, &[call])?;
    Ok(())
}

/// The time of a clock as the task sees it, ns.
fn now(tracee: &mut Tracee, clock: i32) -> Result<u64, RestoreError> {
    let args = [readable(clock) as i64 as u64, 0, 0, 0, 0, 0];
    let call = Call::must("clock_gettime", libc::SYS_clock_gettime, args);
    let replies = tracee.must_all(0, &[call.output(1, 16)])?;
    let bytes = replies[0].answer(0);
    Ok(u64_at(bytes, 0).saturating_mul(1_000_000_000).saturating_add(u64_at(bytes, 8)))
}

/// Takes the signal that the timer has just sent. Gives the overrun that was told with it.
fn take_signal(tracee: &mut Tracee, thread: usize, timer: &PosixTimer) -> Result<i64, RestoreError> {
    let signal = 1u64.checked_shl(timer.signo.wrapping_sub(1) as u32).unwrap_or(0);
    let wait = Call::may("taking a signal", libc::SYS_rt_sigtimedwait, [0, 0, 0, 8, 0, 0]);
    let wait = wait.input(0, &signal.to_le_bytes()).input(2, &restart::timespec(SIGNAL_LIMIT_NS));
    let args = [timer.id as u64, 0, 0, 0, 0, 0];
    let overrun = Call::may("timer_getoverrun", libc::SYS_timer_getoverrun, args);
    let replies = tracee.must_all(thread, &[wait, overrun])?;
    Ok(match replies[0].value {
        taken if taken == i64::from(timer.signo) => replies[1].value,
        _ => -1,
    })
}

fn has_pending(image: &ProcessImage, timer: &PosixTimer) -> bool {
    let of_threads = image.threads.iter().flat_map(|thread| &thread.pending);
    image.signals.pending.iter().chain(of_threads).any(|info| is_of_timer(info, timer.id))
}

/// Whether a pending signal is one that its timer has sent anew.
pub fn is_sent_anew(image: &ProcessImage, info: &[u8], clocks: bool) -> bool {
    let sends = |timer: &PosixTimer| {
        let periodic = timer.value_ns > 0 && timer.interval_ns > 0;
        periodic && is_of_timer(info, timer.id) && usable(timer.clock, timer.due_ns, clocks).is_some()
    };
    image.timers.posix.iter().any(sends)
}

/// Sets a timerfd to the time at which it is due. It was made with the time that was left.
fn set_timerfd(tracee: &mut Tracee, fd: i32, kind: &FileKind, clocks: bool) -> Result<(), RestoreError> {
    let FileKind::TimerFd { clock, mut ticks, settime_flags, value_ns, interval_ns, due_ns } = *kind else {
        return Ok(());
    };
    let Some(due) = usable(clock, due_ns, clocks).filter(|_| value_ns > 0) else { return Ok(()) };
    let now = now(tracee, clock)?;
    let (is_absolute, is_past) = (u64::from(settime_flags) & ABSTIME != 0, due <= now);
    let value = match is_absolute {
        // A timerfd that was set to a relative time cannot be set into the past, where the kernel would count what was
        // missed.
        false if is_past && interval_ns > 0 => {
            let missed = (now - due) / interval_ns + 1;
            ticks = ticks.saturating_add(missed);
            due.saturating_add(missed.saturating_mul(interval_ns)).saturating_sub(now)
        }
        false => due.saturating_sub(now),
        true => due,
    };
    let is_due_now = is_past && (is_absolute || interval_ns == 0);
    let times = [restart::timespec(interval_ns), restart::timespec(value.max(1))].concat();
    let args = [fd as u64, settime_flags.into(), 0, 0, 0, 0];
    let mut calls = vec![Call::must("timerfd_settime", libc::SYS_timerfd_settime, args).input(2, &times)];
    if ticks > 0 {
        // `ticks` are expirations that nobody has read. One that is due now is told beside them.
        ticks = ticks.saturating_add(u64::from(is_due_now));
        let args = [fd as u64, TFD_IOC_SET_TICKS, 0, 0, 0, 0];
        calls.push(Call::must("TFD_IOC_SET_TICKS", libc::SYS_ioctl, args).input(2, &ticks.to_le_bytes()));
    }
    tracee.must_all(0, &calls)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_timer_between_its_signal_and_the_next_round() {
        assert_eq!(left_of_interval_timer(0, 0, true), None);
        assert_eq!(left_of_interval_timer(0, 7, false), Some(7));
        assert_eq!(left_of_interval_timer(0, 7, true), Some(7));
        assert_eq!(left_of_interval_timer(50, 7, false), Some(7));
        // The timer has gone off. It goes on when its signal is taken, or at once.
        assert_eq!(left_of_interval_timer(50, 0, true), Some(50));
        assert_eq!(left_of_interval_timer(50, 0, false), Some(1000));
    }
}
