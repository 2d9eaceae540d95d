//! Starts the ranks of a step, and attends to them until all have ended.

use super::events::{Event, Events};
use super::layout::Part;
use super::link::{Link, Route};
use super::local::{self, Local};
use super::remote;
use super::streams::{self, Feed, Files, Outlet, Sink};
use super::terminal::{self, Raw};
use super::{Input, Plan, environment};
use crate::stop::Stop;
use api::ErrorKind;
use command_line::{output, signal};
use nix::libc::{SIGINT, SIGKILL, SIGPIPE, SIGWINCH};
use queue_api::pattern::{self, Values};
use queue_api::step::{Step, ToRanks};
use queue_api::variables::Inside;
use queue_api::{Exit, Text};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A second Ctrl-C within this time kills the ranks.
const TWICE: Duration = Duration::from_secs(1);
/// How long the command waits for the last words of ranks that were killed, or whose job has ended.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// Runs a step. Returns the exit with the highest status, leaving out the ranks that were killed for the failure of another.
pub fn run(plan: &Plan, inside: &Inside, id: u32, parts: &[Part], events: &Events) -> Result<Exit, Stop> {
    // The launcher sends signals for ranks to the descendants of processes of this name.
    let _ = nix::sys::prctl::set_name(c"mosq-step");
    let count = parts.iter().map(|part| part.ranks.len()).sum::<usize>();
    let wants_terminal = plan.has_terminal
        || (plan.has_terminal_if_alone && count == 1 && !terminal::is_in_background(io::stdin()));
    let has_terminal = wants_terminal && io::stdin().is_terminal();
    let input = if has_terminal { Input::Rank(0) } else { plan.input.clone() };
    let failed = |error: io::Error| {
        output::error(
            ErrorKind::Failed,
            "the step was not started",
            &error.to_string(),
            "check its files and `ulimit -n`",
        )
    };
    let starter = Starter { plan, inside, id, parts, events, count, has_terminal, input };
    let mut seats = starter.seats().map_err(failed)?;
    let (mut ranks, mut feeds) = (Ranks::default(), Vec::new());
    let (own, others): (Vec<_>, Vec<_>) =
        (0..parts.len()).partition(|place| inside.node.as_deref() == Some(starter.node(*place)));
    for place in others {
        let mut seats = std::mem::take(&mut seats[place]);
        let rest = seats.split_off(usize::from(has_terminal && seats[0].rank == 0));
        for (seats, has_terminal) in
            [(seats, true), (rest, false)].into_iter().filter(|(seats, _)| !seats.is_empty())
        {
            starter.remote(place, seats, has_terminal, &mut ranks, &mut feeds);
        }
    }
    let stdin = streams::own(io::stdin()).map_err(failed)?;
    own.into_iter()
        .for_each(|place| starter.local(place, std::mem::take(&mut seats[place]), &mut ranks, &mut feeds));
    streams::pump(stdin, feeds);
    Ok(ranks.attend(plan, events))
}

/// A rank before its start.
struct Seat {
    rank: u32,
    variables: Vec<Text>,
    /// The places of its GPUs in its share.
    gpus: Vec<u32>,
    file: Option<File>,
    sinks: [Sink; 2],
}

struct Starter<'a> {
    plan: &'a Plan,
    inside: &'a Inside,
    id: u32,
    parts: &'a [Part],
    events: &'a Events,
    count: usize,
    has_terminal: bool,
    input: Input,
}

impl Starter<'_> {
    fn node(&self, place: usize) -> &str {
        &self.inside.placement.shares[self.parts[place].share].node
    }

    fn reads_stdin(&self, rank: u32) -> bool {
        self.input == Input::All || self.input == Input::Rank(rank)
    }

    fn path(&self, file: &Text, place: usize, rank: u32) -> PathBuf {
        let Inside { placement, name, .. } = self.inside;
        let node = (self.node(place), place as u32);
        let values = Values { step: Some(self.id), rank, ..Values::of(placement, name, node) };
        self.plan.draft.launch.folder.path().join(pattern::expand(file, &values).path())
    }

    /// Opens the files of all ranks. Returns the seats of each part.
    fn seats(&self) -> io::Result<Vec<Vec<Seat>>> {
        let (plan, launch, mut files) = (self.plan, &self.plan.draft.launch, Files::default());
        let own: [Outlet; 2] =
            [streams::own(io::stdout())?, streams::own(io::stderr())?].map(|file| Arc::new(file.into()));
        let stdout = Some(&launch.stdout).filter(|file| !file.0.is_empty());
        let patterns = [stdout, launch.stderr.as_ref().or(stdout)];
        let width = (self.count - 1).to_string().len();
        let mut seat = |place: usize, local: usize, rank: u32| {
            let is_on_terminal = self.has_terminal && rank == 0;
            let mut sink = |stream: usize| {
                let outlet = match patterns[stream].filter(|_| !is_on_terminal) {
                    Some(file) => files.open(self.path(file, place, rank), launch.append)?,
                    None => own[stream].clone(),
                };
                let label = if plan.has_labels && !is_on_terminal {
                    format!("{rank:width$}: ")
                } else {
                    String::new()
                };
                let is_by_line = self.count > 1 && !plan.is_unbuffered && !is_on_terminal;
                io::Result::Ok(Sink::new(outlet, label, is_by_line, self.events.sender.clone()))
            };
            let path =
                if let Input::File(file) = &self.input { Some(self.path(file, place, rank)) } else { None };
            let open = |path: PathBuf| {
                File::open(&path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
            };
            let (file, variables) = (path.map(open).transpose()?, environment::of_rank(plan, rank, local));
            let gpus = self.parts[place].gpus.of_ranks[local].clone();
            Ok(Seat { rank, variables, gpus, file, sinks: [sink(0)?, sink(1)?] })
        };
        let parts = self.parts.iter().enumerate();
        parts
            .map(|(place, part)| {
                part.ranks.iter().enumerate().map(|(local, rank)| seat(place, local, *rank)).collect()
            })
            .collect()
    }

    fn remote(
        &self,
        place: usize,
        seats: Vec<Seat>,
        has_terminal: bool,
        ranks: &mut Ranks,
        feeds: &mut Vec<Feed>,
    ) {
        let placement = &self.inside.placement;
        let route = Route {
            socket: self.plan.socket.clone(),
            node: if placement.is_shared { self.node(place) } else { &placement.submit_node }.into(),
            is_in_job: self.inside.node.is_some(),
        };
        let step = Step {
            number: placement.number,
            node: self.node(place).into(),
            command: self.plan.command.clone(),
            folder: self.plan.draft.launch.folder.clone(),
            environment: environment::of_part(self.plan, self.inside, self.id, self.parts, place),
            umask: self.plan.draft.launch.umask,
            ranks: seats.iter().map(|seat| (seat.rank, seat.variables.clone())).collect(),
            gpus: seats.iter().map(|seat| (seat.rank, seat.gpus.clone())).collect(),
            terminal: has_terminal.then(terminal::size),
        };
        let (files, sinks): (Vec<_>, _) = seats.into_iter().map(|seat| (seat.file, seat.sinks)).unzip();
        let (link, inputs) = remote::start(route, &step, sinks, self.events.sender.clone());
        for (((rank, _), file), feed) in step.ranks.iter().zip(files).zip(inputs) {
            ranks.running.insert(*rank, (step.node.clone(), None));
            match file {
                Some(file) => streams::pump(file, vec![feed]),
                None => feeds.extend(self.reads_stdin(*rank).then_some(feed)),
            }
        }
        if has_terminal {
            ranks.terminal = Raw::begin().map(|raw| (raw, link.clone()));
        }
        ranks.links.push(link);
    }

    fn local(&self, place: usize, seats: Vec<Seat>, ranks: &mut Ranks, feeds: &mut Vec<Feed>) {
        let (plan, events) = (self.plan, &self.events.sender);
        let common = environment::of_part(plan, self.inside, self.id, self.parts, place);
        let is_null = |stream: io::Stdin| {
            let device = |found: nix::Result<nix::sys::stat::FileStat>| {
                found.map(|found| (found.st_mode, found.st_rdev))
            };
            device(nix::sys::stat::fstat(stream)) == device(nix::sys::stat::stat("/dev/null"))
        };
        let is_shared = self.input == Input::All && self.count > 1 && !is_null(io::stdin());
        for Seat { rank, mut variables, gpus, file, sinks } in seats {
            variables.extend(environment::of_own_gpus(&gpus));
            let stdin = match file {
                Some(file) => file.into(),
                None if is_shared => Stdio::piped(),
                None if self.reads_stdin(rank) => Stdio::inherit(),
                None => Stdio::null(),
            };
            let started = Local::start(plan, rank, common.iter().chain(&variables), stdin, sinks, events)
                .map_err(|error| {
                    let (exit, why) = local::not_started(plan, &error);
                    events.send(Event::Failed(vec![rank], exit, why)).is_ok()
                });
            let (local, feed) = started.ok().unzip();
            feeds.extend(feed.flatten());
            ranks.running.insert(rank, (self.node(place).into(), local));
        }
    }
}

/// The ranks that have been started.
#[derive(Default)]
struct Ranks {
    /// Each with its node, and its process if that is a child.
    running: BTreeMap<u32, (String, Option<Local>)>,
    links: Vec<Link>,
    /// The connection of the rank that has the terminal.
    terminal: Option<(Raw, Link)>,
}

impl Ranks {
    fn signal(&self, number: i32, is_from_terminal: bool) {
        self.running
            .values()
            .filter_map(|(_, local)| local.as_ref())
            .for_each(|it| it.signal(number, is_from_terminal));
        self.links.iter().for_each(|link| link.send(ToRanks::Signal(number)));
    }

    fn attend(mut self, plan: &Plan, events: &Events) -> Exit {
        let (mut worst, is_alone) = (Exit::Code(0), self.running.len() == 1);
        let (mut deadline, mut interrupted, mut is_killed) = (None, None::<Instant>, false);
        while !self.running.is_empty() {
            let (ended, exit, complaint) = match events.next(deadline) {
                None => return if worst.status() == 0 { Exit::Signal(SIGKILL as u8) } else { worst },
                Some(Event::Ended(rank, exit)) => (vec![rank], exit, None),
                Some(Event::Failed(ranks, exit, why)) => (ranks, exit, Some(why)),
                Some(Event::Server(_)) => {
                    deadline = deadline.or(events.is_revoked().then(|| Instant::now() + LAST_WORDS));
                    continue;
                }
                Some(Event::Signal { number: SIGWINCH, .. }) => {
                    let (rows, columns) = terminal::size();
                    self.terminal.iter().for_each(|(_, link)| link.send(ToRanks::Resize(rows, columns)));
                    continue;
                }
                Some(Event::Signal { number, is_from_terminal }) => {
                    // A child that has the terminal gets each Ctrl-C itself, and may be a program that expects many.
                    let is_ctrl_c =
                        number == SIGINT && !(is_from_terminal && self.links.is_empty() && is_alone);
                    if is_ctrl_c
                        && interrupted.replace(Instant::now()).is_some_and(|last| last.elapsed() < TWICE)
                    {
                        self.signal(SIGKILL, false);
                        deadline = Some(Instant::now() + LAST_WORDS);
                    }
                    self.signal(number, is_from_terminal);
                    continue;
                }
            };
            let nodes = Vec::from_iter(ended.iter().filter_map(|rank| self.running.remove(rank)));
            self.terminal.take_if(|_| ended.contains(&0));
            if exit.status() == 0 || (is_killed && exit == Exit::Signal(SIGKILL as u8)) {
                continue;
            }
            worst = if exit.status() > worst.status() { exit } else { worst };
            let is_fatal = plan.ends_at_failure || complaint.is_some();
            // The status of a lone rank speaks for itself, but Slurm's users expect the line.
            let is_told = (!is_alone || plan.tool == "srun") && exit != Exit::Signal(SIGPIPE as u8);
            let of_exit = nodes.first().filter(|_| is_told).map(|(node, _)| match exit {
                Exit::Code(code) => format!("{node}: task {}: Exited with exit code {code}", ended[0]),
                Exit::Signal(number) => {
                    format!("{node}: task {}: Killed by SIG{}", ended[0], signal::name(number.into()))
                }
            });
            complaint.or(of_exit).into_iter().for_each(|text| plan.complain(&text));
            if is_fatal && !std::mem::replace(&mut is_killed, true) {
                self.signal(SIGKILL, false);
            }
        }
        worst
    }
}
