//! Ranks that are the command's own children.

use super::events::{Event, Events};
use super::streams::{CHUNK, Feed, Sink};
use super::{Plan, own_pid};
use crate::draft::name_of;
use nix::libc::{SIGHUP, SIGTERM};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use queue_api::variables::OWN_PID;
use queue_api::{Exit, Text};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

/// How often a rank is looked for whose pipes are silent, ms. Its own children may keep them open after its end.
const PERIOD_MS: u8 = 200;

/// A rank that runs.
pub struct Local {
    pid: i32,
    /// It is in the command's process group, so that it can use the terminal. Otherwise it leads one of its own.
    shares_group: bool,
}

fn command<'a>(plan: &Plan, environment: impl Iterator<Item = &'a Text> + Clone) -> Command {
    let (mut command, arguments) = match environment.clone().any(|pair| pair.0 == OWN_PID.as_bytes()) {
        true => (own_pid::command(), &plan.command[..]),
        false => (Command::new(plan.command[0].os()), &plan.command[1..]),
    };
    let variable = |pair: &'a Text| {
        Some((OsStr::from_bytes(name_of(pair)), OsStr::from_bytes(pair.0.get(name_of(pair).len() + 1..)?)))
    };
    command.args(arguments.iter().map(Text::os)).env_clear().envs(environment.filter_map(variable));
    if plan.draft.launch.folder != plan.draft.launch.submit_folder {
        command.current_dir(plan.draft.launch.folder.path());
    }
    command
}

/// The exit and the message for a program that cannot be started.
pub fn not_started(plan: &Plan, error: &io::Error) -> (Exit, String) {
    (
        Exit::Code(own_pid::status_of(error)),
        format!("{} cannot be started in {}: {error}", plan.command[0], plan.draft.launch.folder),
    )
}

impl Local {
    /// Starts a rank. It has a feed if `stdin` is a pipe.
    pub fn start<'a>(
        plan: &Plan,
        rank: u32,
        environment: impl Iterator<Item = &'a Text> + Clone,
        stdin: Stdio,
        sinks: [Sink; 2],
        events: &Sender<Event>,
    ) -> io::Result<(Local, Option<Feed>)> {
        let stdio = |sink: &Sink| {
            if sink.is_plain() { sink.outlet.lock().try_clone().map(Stdio::from) } else { Ok(Stdio::piped()) }
        };
        let mut command = command(plan, environment);
        command.stdin(stdin).stdout(stdio(&sinks[0])?).stderr(stdio(&sinks[1])?);
        let shares_group = io::stdin().is_terminal() || io::stderr().is_terminal();
        if !shares_group {
            command.process_group(0);
        }
        let mut child = command.spawn()?;
        let (local, feed) = (Local { pid: child.id() as i32, shares_group }, child.stdin.take());
        watch(child, rank, sinks.into(), events.clone());
        Ok((local, feed.map(|pipe| Box::new(pipe) as Feed)))
    }

    pub fn signal(&self, number: i32, is_from_terminal: bool) {
        if !(is_from_terminal && self.shares_group) {
            let _ = kill(
                Pid::from_raw(if self.shares_group { self.pid } else { -self.pid }),
                Signal::try_from(number).ok(),
            );
        }
    }
}

/// Passes a child's output on, and reports its end.
fn watch(mut child: Child, rank: u32, sinks: Vec<Sink>, events: Sender<Event>) {
    let pipes = [child.stdout.take().map(OwnedFd::from), child.stderr.take().map(OwnedFd::from)];
    let mut open = Vec::from_iter(
        pipes.into_iter().zip(sinks).filter_map(|(pipe, sink)| Some((File::from(pipe?), sink))),
    );
    std::thread::spawn(move || {
        let mut chunk = vec![0; if open.is_empty() { 0 } else { CHUNK }];
        while !open.is_empty() {
            let has_ended = !matches!(child.try_wait(), Ok(None));
            let mut polled =
                Vec::from_iter(open.iter().map(|(pipe, _)| PollFd::new(pipe.as_fd(), PollFlags::POLLIN)));
            if poll(&mut polled, if has_ended { PollTimeout::ZERO } else { PERIOD_MS.into() }) == Ok(0)
                && has_ended
            {
                break;
            }
            let mut ready = Vec::from_iter(polled.iter().map(|it| it.any() == Some(true))).into_iter();
            open.retain_mut(|(pipe, sink)| {
                ready.next() != Some(true)
                    || pipe
                        .read(&mut chunk)
                        .inspect(|length| sink.take(&chunk[..*length]))
                        .is_ok_and(|length| length > 0)
            });
        }
        drop(open);
        let exit = child.wait().map_or(Exit::Code(1), |status| match status.signal() {
            Some(signal) => Exit::Signal(signal as u8),
            None => Exit::Code(status.code().unwrap_or(1) as u8),
        });
        let _ = events.send(Event::Ended(rank, exit));
    });
}

/// Runs the plan's command with the caller's streams, and waits for it. It is hung up on if the allocation ends first.
/// `meanwhile` is called several times a second.
pub fn attend(plan: &Plan, events: &Events, mut meanwhile: impl FnMut()) -> Exit {
    let child = match command(plan, plan.draft.launch.environment.iter()).spawn() {
        Ok(child) => child,
        Err(error) => {
            let (exit, why) = not_started(plan, &error);
            plan.complain(&why);
            return exit;
        }
    };
    let local = Local { pid: child.id() as i32, shares_group: true };
    watch(child, 0, Vec::new(), events.sender.clone());
    loop {
        let event = events.next(Some(Instant::now() + Duration::from_millis(PERIOD_MS.into())));
        meanwhile();
        match event {
            Some(Event::Ended(_, exit)) => return exit,
            // An interactive shell ignores SIGTERM.
            Some(Event::Signal { number: SIGTERM, .. }) => local.signal(SIGHUP, false),
            Some(Event::Signal { number, is_from_terminal }) => local.signal(number, is_from_terminal),
            Some(Event::Server(_)) if events.is_revoked() => local.signal(SIGHUP, false),
            _ => {}
        }
    }
}
