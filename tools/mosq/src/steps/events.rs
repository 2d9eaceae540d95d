//! What the threads of a step report to its loop.

use api::{ApiError, ErrorKind};
use nix::libc::{self, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use queue_api::{Entry, Exit, Response};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use std::cell::OnceCell;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Instant;

const CAUGHT: [i32; 7] = [SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH];

#[derive(Debug)]
pub enum Event {
    /// A rank has ended, and its output has been written.
    Ended(u32, Exit),
    /// These ranks could not be started, or were lost, for this reason. The exit stands for theirs.
    Failed(Vec<u32>, Exit, String),
    /// The command has got a signal. One from the terminal has reached its whole process group.
    Signal { number: i32, is_from_terminal: bool },
    /// An answer about the allocation, or the end of the connection to the server.
    Server(Result<Response, ApiError>),
}

pub struct Events {
    pub sender: Sender<Event>,
    receiver: Receiver<Event>,
    /// The allocation's entry once it has ended. Absent within: the connection to the server has broken.
    pub end: OnceCell<Option<Entry>>,
}

impl Events {
    /// Turns signals into events from now on. Those that the caller ignores stay ignored, also for the ranks.
    pub fn new() -> Result<Events, ApiError> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let ignored = status
            .lines()
            .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
        let caught = CAUGHT.into_iter().filter(|number| ignored.unwrap_or(0) & (1 << (number - 1)) == 0);
        let mut signals = SignalsInfo::<WithRawSiginfo>::new(caught).map_err(|error| {
            command_line::output::error(
                ErrorKind::Failed,
                "signals cannot be caught",
                &error.to_string(),
                "see `ulimit -n`",
            )
        })?;
        let (sender, receiver) = mpsc::channel();
        let of_signals = sender.clone();
        std::thread::spawn(move || {
            let event = |it: libc::siginfo_t| Event::Signal {
                number: it.si_signo,
                is_from_terminal: it.si_code == libc::SI_KERNEL,
            };
            signals.forever().try_for_each(|signal| of_signals.send(event(signal)).ok())
        });
        Ok(Events { sender, receiver, end: OnceCell::new() })
    }

    /// The next event. Absent: the deadline has passed.
    pub fn next(&self, deadline: Option<Instant>) -> Option<Event> {
        let event = match deadline {
            Some(deadline) => {
                self.receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()?
            }
            None => self.receiver.recv().ok()?,
        };
        match &event {
            Event::Server(Ok(Response::Ended(entry))) => drop(self.end.set(Some(Entry::clone(entry)))),
            Event::Server(Err(_)) => drop(self.end.set(None)),
            _ => {}
        }
        Some(event)
    }

    /// Whether the server has said that the allocation has ended.
    pub fn is_revoked(&self) -> bool {
        self.end.get().is_some_and(Option::is_some)
    }
}
