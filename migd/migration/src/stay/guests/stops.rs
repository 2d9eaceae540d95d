//! Tells home which guests are stopped, so that their deputies do the same (`job/deputies/stops.rs`).
//!
//! Only a parent hears by which signal a process has stopped. The sandbox's PID 1 passes that on for its children, but its
//! report may be older than a signal from home. So a report counts only while `/proc` agrees with it.

use super::Guests;
use linux::proc::status::Status;
use machine::process;
use wire::session::ToHome;

const SIGSTOP: u8 = libc::SIGSTOP as u8;

/// A guest's stop: its signal, or `None` if the guest runs.
#[derive(Debug)]
pub struct Stop {
    /// By the last report of PID 1, or the last signal that was sent from here.
    expected: Option<u8>,
    /// The state that home was told since it has last asked.
    told: Option<Option<u8>>,
}

impl Stop {
    /// The stop of a guest whose deputy is in the same state.
    pub fn known_at_home(signal: Option<u8>) -> Stop {
        Stop { expected: signal, told: Some(signal) }
    }

    /// The news for home of a guest that `is_stopped`, or is not. `is_reported`: PID 1 reports its stops.
    fn news(&mut self, is_stopped: bool, is_reported: bool) -> Option<Option<u8>> {
        if is_reported && is_stopped != self.expected.is_some() {
            return None;
        }
        let signal = is_stopped.then(|| self.expected.unwrap_or(SIGSTOP));
        let told = self.told.replace(signal);
        (told.map(|told| told.is_some()) != Some(is_stopped)).then_some(signal)
    }
}

/// Whether a process is stopped, or has a SIGSTOP pending. `None`: a tracer holds it, or it has ended.
fn is_stopped(pid: i32) -> Option<bool> {
    let live_tid = linux::proc::live_tid(pid);
    let is_pending = Status::read(live_tid).ok()?.mask("ShdPnd")? >> (SIGSTOP - 1) & 1 == 1;
    // The state comes first in that text, and may be older than the mask.
    let state = process::usage(live_tid)?.state;
    (is_pending || !matches!(state, 't' | 'Z' | 'X')).then_some(is_pending || state == 'T')
}

impl Guests {
    /// Sends a signal to a process of the sandbox, by its PID on this node.
    pub fn send_signal(&mut self, pid: i32, signal: i32) {
        // The process may have ended.
        let _ = linux::wait::kill(pid, signal);
        let Some(guest) = self.known.iter_mut().find(|guest| guest.pid == pid) else { return };
        match signal {
            libc::SIGSTOP => guest.stop.expected = Some(SIGSTOP),
            libc::SIGCONT => guest.stop.expected = None,
            _ => {}
        }
    }

    /// Takes a report of PID 1: the guest with this PID at home was stopped by a signal, or goes on.
    pub fn note_stop(&mut self, inside: i32, signal: Option<u8>) {
        if let Some(guest) = self.known.iter_mut().find(|guest| guest.inside == inside) {
            guest.stop.expected = signal;
            self.tell_stops();
        }
    }

    /// Takes [`wire::session::ToHost::AskStops`]. Home ignores all that was told before.
    pub fn ask_stops(&mut self, number: u64) {
        self.stops_asked = number;
        self.known.iter_mut().for_each(|guest| guest.stop.told = None);
    }

    /// Tells home of guests that have stopped, or go on.
    pub fn tell_stops(&mut self) {
        for guest in &mut self.known {
            let news = is_stopped(guest.pid).and_then(|is_stopped| guest.stop.news(is_stopped, guest.top));
            let (pid, Some(signal)) = (guest.inside, news) else { continue };
            self.stay.tell(&ToHome::Stop { pid, signal, asked: self.stops_asked });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIGTSTP: u8 = libc::SIGTSTP as u8;

    #[test]
    fn a_report_counts_once_and_only_while_it_is_true() {
        let mut stop = Stop::known_at_home(None);
        assert_eq!(stop.news(true, true), None, "the signal is not known yet");
        stop.expected = Some(SIGTSTP);
        assert_eq!(stop.news(false, true), None, "the stop is over");
        assert_eq!([stop.news(true, true), stop.news(true, true)], [Some(Some(SIGTSTP)), None]);
        stop.told = None;
        assert_eq!(stop.news(true, true), Some(Some(SIGTSTP)), "home has asked again");
    }

    #[test]
    fn the_stop_of_a_guests_child_is_told_without_a_report() {
        let mut stop = Stop::known_at_home(None);
        let told = [false, true, true, false].map(|is_stopped| stop.news(is_stopped, false));
        assert_eq!(told, [None, Some(Some(SIGSTOP)), None, Some(None)]);
    }
}
