//! Interval timers and POSIX timers (`/proc/PID/timers`, proc(5)).

use super::DumpError;
use super::inside::{Inside, TimerAnswer};
use crate::image::{PosixTimer, TimersImage};
use crate::inspect::timers::{is_of_its_maker, parse};
use crate::tracee::TraceeError;
use crate::tracee::siginfo::is_of_timer;
use linux::proc::status::Status;
use linux::proc::{self, timer_list};
use linux::timerfd::restores_ids;
use nix::errno::Errno;

/// The id that the process' next timer gets; 0 where a restore can choose any id.
pub fn next_id(inside: &mut Inside<'_>) -> Result<i32, DumpError> {
    if restores_ids() { Ok(0) } else { inside.next_timer_id() }
}

pub fn read(inside: &mut Inside<'_>) -> Result<TimersImage, DumpError> {
    inside.ask_itimers_again()?;
    let mut image = TimersImage { itimers: inside.process.itimers, ..TimersImage::default() };
    let pid = inside.pid();
    // Only this file lists the timers. It needs CONFIG_CHECKPOINT_RESTORE.
    let text =
        proc::read(pid, "timers").map_err(DumpError::reading("timers (CONFIG_CHECKPOINT_RESTORE)", pid))?;
    let text = String::from_utf8_lossy(&text);
    let timers = parse(&text);
    let asked: Vec<(i32, i32)> = timers.iter().map(|timer| (timer.id, timer.clock)).collect();
    let answers = inside.posix_timers(&asked)?;
    let times_of_day = times_of_day(timers.iter().zip(&answers));
    for (mut timer, answer) in timers.into_iter().zip(answers) {
        (timer.interval_ns, timer.value_ns, timer.overrun) =
            (answer.interval_ns, answer.value_ns, answer.overrun);
        timer.due_ns = due(timer.clock, &answer, &times_of_day);
        if is_of_its_maker(timer.clock) {
            timer.owner = owner(inside, &timer)?;
        }
        if timer.tid != 0 {
            // The image has the TID in the thread's own namespace.
            timer.tid = Status::read(timer.tid).ok().and_then(|s| s.inner_id()).unwrap_or(timer.tid);
        }
        image.posix.push(timer);
    }
    Ok(image)
}

/// Expiration times of the timers that are set to a time of day. The kernel's list misses one now and then, when the
/// timer before it goes off while the list is made (`print_active_timers`, kernel/time/timer_list.c). So the list is
/// read several times.
fn times_of_day<'a>(timers: impl Iterator<Item = (&'a PosixTimer, &'a TimerAnswer)> + Clone) -> Vec<u64> {
    const LOOKS: usize = 4;
    let mut found = Vec::new();
    for _ in 0..LOOKS {
        let mut open = timers.clone().filter(|(timer, answer)| {
            let set = timer.clock == libc::CLOCK_REALTIME && answer.value_ns > 0;
            set && due(timer.clock, answer, &found).is_none()
        });
        if open.next().is_none() {
            break;
        }
        found.extend(timer_list::times_of_day().unwrap_or_default());
    }
    found
}

/// The expiration time of a timer on its clock, if it can be told.
fn due(clock: i32, answer: &TimerAnswer, times_of_day: &[u64]) -> Option<u64> {
    let (before, after) = answer.clock_ns?;
    if answer.value_ns == 0 || clock < 0 {
        return None;
    }
    // The remainder was read between the two readings of the clock. The later one counts, so that the timer is never
    // early.
    let latest = after.checked_add(answer.value_ns)?;
    if clock != libc::CLOCK_REALTIME {
        return Some(latest);
    }
    let earliest = before.checked_add(answer.value_ns)?;
    times_of_day.iter().copied().find(|due| (earliest..=latest).contains(due))
}

/// The TID of the thread whose CPU time a timer counts. Only the remainder tells that: it shrinks while that thread
/// runs, and while no other thread does. A disarmed timer is armed for this test, unless a signal that it has sent
/// would be lost by that.
fn owner(inside: &mut Inside<'_>, timer: &PosixTimer) -> Result<i32, DumpError> {
    let hint = (0..inside.thread_count()).find(|&i| inside.original(i).tid == timer.tid).unwrap_or(0);
    let idle = timer.value_ns == 0;
    let has_sent = idle && (timer.overrun > 0 || inside.has_timer_signal(timer.id)?);
    if inside.thread_count() == 1 || has_sent {
        return Ok(inside.threads[hint].tid);
    }
    const FAR_NS: u64 = 1 << 60;
    if idle {
        match inside.set_timer(timer.id, FAR_NS) {
            // The thread has ended.
            Err(DumpError::Tracee(TraceeError::Inside { errno: Errno::ESRCH, .. })) => {
                return Ok(inside.threads[hint].tid);
            }
            set => set?,
        }
    }
    let mut found = hint;
    for i in std::iter::once(hint).chain((0..inside.thread_count()).filter(|&i| i != hint)) {
        if inside.timer_counts_thread(timer.id, i)? {
            found = i;
            break;
        }
    }
    if idle {
        inside.set_timer(timer.id, 0)?;
    }
    Ok(inside.threads[found].tid)
}

/// Disarms timers without an interval that went off after they were read. Their signals are among the pending ones.
pub fn disarm_gone_off<'a>(timers: &mut TimersImage, pending: impl Iterator<Item = &'a Vec<u8>> + Clone) {
    for timer in timers.posix.iter_mut().filter(|timer| timer.interval_ns == 0) {
        if pending.clone().any(|info| is_of_timer(info, timer.id)) {
            (timer.value_ns, timer.due_ns) = (0, None);
        }
    }
}
