//! `up` and `down`: starts a lab's supervisor, and makes sure that nothing of a lab is left.

use super::binaries::own_program;
use super::control::{self, Order};
use super::node::mounts;
use super::place::{self, MAX_NODES, Place};
use super::state::LabState;
use super::supervisor::Options;
use super::{binaries, login, sweep, wait};
use anyhow::{Context, Result, bail, ensure};
use api::advice::advised;
use nix::sys::signal::Signal;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

// The options of `moslab up`. A doc comment here would become the text of its help.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct LabSpec {
    /// How many nodes
    #[arg(short = 'n', long, default_value_t = 3)]
    pub nodes: u32,
    /// CPUs for the work of each node, its daemon aside (default: an equal share; 0: no limit); one number, or one a node: 0.5,0.5,1
    #[arg(long, value_name = "F", value_delimiter = ',')]
    pub cpus_per_node: Vec<f64>,
    /// Divide this machine's CPUs among the nodes, daemons included, so that no two nodes run on the same one
    #[arg(long, conflicts_with = "cpus_per_node")]
    pub own_cpus: bool,
    /// Memory that each node says it has (it is not held to that): one size, or one a node: 512M,4G
    #[arg(long, value_name = "SIZE", value_delimiter = ',')]
    pub mem_per_node: Vec<String>,
    /// Rate of each node's link, as `tc` takes it: 1gbit, 100mbit
    #[arg(long, value_name = "RATE")]
    pub bandwidth: Option<String>,
    /// Time that the links add to a round trip between two nodes: 0.2ms in a local network
    #[arg(long, value_name = "TIME", value_parser = super::net::delay::round_trip)]
    pub round_trip: Option<Duration>,
    /// A setting of every node, such as web=127.0.0.1:7780 or balance=off; repeatable
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub settings: Vec<String>,
    /// A folder that all nodes mount, and have in their setting `shared`, such as /data; repeatable
    #[arg(long, value_name = "DIR")]
    pub shared: Vec<std::path::PathBuf>,
}

/// A lab that is up. It ends with this process unless this value is released.
#[derive(Debug)]
pub struct Started {
    /// The supervisor, which ends the lab at the end of its input.
    keeper: Child,
    /// Options that could not be honoured, in words.
    pub notes: Vec<String>,
}

impl Started {
    /// Lets the lab outlive this process.
    pub fn release(self) -> Result<()> {
        Ok(self.keeper.stdin.context("the keeper has no input")?.write_all(b"release\n")?)
    }

    /// Ends the lab and waits until it is gone.
    pub fn end(mut self, place: &Place) -> Result<()> {
        // This closes the input first.
        self.keeper.wait()?;
        sweep::sweep_locked(place)
    }
}

/// Starts a lab and waits until every node sees every other. `signals` end the start half-way.
pub fn up(place: &Place, spec: &LabSpec, signals: Option<&SignalFd>) -> Result<Started> {
    if !nix::unistd::geteuid().is_root() {
        bail!(advised("a lab needs namespaces, links and control groups", "run moslab as root"));
    }
    if spec.nodes == 0 || spec.nodes > MAX_NODES {
        bail!("a lab has 1 to {MAX_NODES} nodes, not {}", spec.nodes);
    }
    let options = Options {
        nodes: spec.nodes,
        cpus: shares(spec)?,
        own_cpus: if spec.own_cpus { divide(&linux::sched::allowed(), spec.nodes)? } else { Vec::new() },
        mem: memories(spec)?,
        settings: settings(spec)?,
        shared: spec.shared.iter().map(|folder| mounts::shareable(folder)).collect::<Result<_>>()?,
        bandwidth: spec.bandwidth.clone(),
        round_trip: spec.round_trip,
        binaries: binaries::folder()?,
        user: login::ordinary_user()?,
    };
    let mut started = Started { keeper: claim(place, &options)?, notes: Vec::new() };
    let said = started.keeper.stdout.take();
    match said.context("the keeper has no output").and_then(|said| follow(&mut started, said, signals)) {
        Ok(()) => Ok(started),
        Err(error) => {
            started.end(place)?;
            Err(error)
        }
    }
}

/// Each node's share of the CPUs: an equal one unless the user has chosen another.
fn shares(spec: &LabSpec) -> Result<Vec<Option<f64>>> {
    let (told, nodes) = (&spec.cpus_per_node, spec.nodes as usize);
    if let Some(cpus) = told.iter().find(|cpus| !(**cpus >= 0.0 && cpus.is_finite())) {
        bail!(advised(
            format!("--cpus-per-node {cpus} is no number of CPUs"),
            "use 0.5, 2, or 0 for no limit"
        ));
    }
    let limit = |cpus: f64| (cpus > 0.0).then_some(cpus);
    match told.as_slice() {
        [] if spec.own_cpus => Ok(vec![None; nodes]),
        [] => {
            let cpus = std::thread::available_parallelism()?.get() as f64;
            Ok(vec![Some((cpus / nodes as f64 * 100.0).floor().max(1.0) / 100.0); nodes])
        }
        [cpus] => Ok(vec![limit(*cpus); nodes]),
        each if each.len() == nodes => Ok(each.iter().copied().map(limit).collect()),
        each => {
            bail!(advised(
                format!("--cpus-per-node has {} numbers for {nodes} nodes", each.len()),
                "give one, or one a node"
            ))
        }
    }
}

/// Gives each node equally many of these CPUs.
fn divide(cpus: &[usize], nodes: u32) -> Result<Vec<Vec<usize>>> {
    let each = cpus.len() / nodes as usize;
    if each == 0 {
        bail!(advised(
            format!("--own-cpus needs a CPU for each of {nodes} nodes, and there are {}", cpus.len()),
            "take fewer nodes, or leave --own-cpus out"
        ));
    }
    Ok(cpus.chunks(each).take(nodes as usize).map(Vec::from).collect())
}

/// The text of the nodes' settings file, if they need one.
fn settings(spec: &LabSpec) -> Result<Option<String>> {
    let text = (!spec.settings.is_empty()).then(|| setup::config::file_with(&spec.settings)).transpose();
    Ok(text.map_err(|why| advised(why, "`migd --help` and `mosctl policy show` list the settings"))?)
}

fn memories(spec: &LabSpec) -> Result<Vec<String>> {
    let (told, nodes) = (&spec.mem_per_node, spec.nodes as usize);
    if let Some(size) = told.iter().find(|size| api::quantity::size(size).is_err()) {
        bail!(advised(format!("--mem-per-node {size} is no size"), "use 512M or 4G"));
    }
    match told.as_slice() {
        [one] => Ok(vec![one.clone(); nodes]),
        each if each.is_empty() || each.len() == nodes => Ok(each.to_vec()),
        each => bail!(advised(
            format!("--mem-per-node has {} sizes for {nodes} nodes", each.len()),
            "give one, or one a node"
        )),
    }
}

/// Takes the lab's name and starts its supervisor.
fn claim(place: &Place, options: &Options) -> Result<Child> {
    let _lock = place::lock()?;
    if let Some(state) = LabState::load(place).unwrap_or_default()
        && state.keeper.alive()
    {
        bail!(advised(
            format!("lab {:?} is up already", place.name()),
            format!("use it, end it with `moslab down --name {}`, or take another --name", place.name())
        ));
    }
    sweep::sweep(place)?;
    for dir in [place.run_dir(), place.files_dir()] {
        fs::create_dir_all(&dir).with_context(|| format!("{} cannot be made", dir.display()))?;
    }
    let log = fs::File::create(place.keeper_log())?;
    let mut keeper = own_program()
        .args(["__keeper", place.name(), &serde_json::to_string(options)?])
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(log)
        .spawn()
        .context("the lab's keeper cannot be started")?;
    // The lock is held until the state names the supervisor, so that no other command removes the new lab.
    let claimed = wait::until(Duration::from_secs(30), 2, || {
        let is_named =
            matches!(LabState::load(place), Ok(Some(state)) if state.keeper.pid == keeper.id() as i32);
        // One that has ended has written the reason to its output.
        (is_named || !matches!(keeper.try_wait(), Ok(None))).then_some(())
    });
    let next = format!("see its log, {}", place.keeper_log().display());
    Ok(claimed.map(|()| keeper).ok_or_else(|| advised("the lab's keeper says nothing", next))?)
}

/// Reads the supervisor's progress until the lab is ready.
fn follow(started: &mut Started, said: ChildStdout, signals: Option<&SignalFd>) -> Result<()> {
    let mut said = BufReader::new(said);
    loop {
        if said.buffer().is_empty()
            && wait::readable([Some(said.get_ref().as_fd()), signals.map(AsFd::as_fd)])?[1]
        {
            return Err(Interrupted.into());
        }
        let mut line = String::new();
        if said.read_line(&mut line)? == 0 {
            bail!("the lab's keeper ended without a word");
        }
        match line.trim_end().split_once(' ').unwrap_or((line.trim_end(), "")) {
            ("ready", _) => return Ok(()),
            ("failed", why) => bail!("{why}"),
            ("note", note) => started.notes.push(note.to_string()),
            _ => {}
        }
    }
}

/// The error after a signal that asked this program to end.
#[derive(Debug, thiserror::Error)]
#[error("interrupted; the lab is gone")]
pub struct Interrupted;

/// Blocks the signals that end a command, and makes them readable.
pub fn catch_ending_signals() -> Result<SignalFd> {
    wait::signals(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGQUIT], SfdFlags::empty())
}

/// Ends the lab, and then this program, when a signal arrives.
pub fn end_when_asked(place: &Place, signals: SignalFd) {
    let place = place.clone();
    std::thread::spawn(move || {
        if signals.read_signal().is_ok() {
            eprintln!("moslab: interrupted; ending the lab");
            if let Err(error) = down(&place) {
                eprintln!("moslab: {error:#}");
            }
            std::process::exit(130);
        }
    });
}

/// Ends a lab. Returns whether there was one: a missing lab is no error, but the user is told.
pub fn down(place: &Place) -> Result<bool> {
    ensure!(nix::unistd::geteuid().is_root(), advised("only root can end a lab", "run moslab as root"));
    if !sweep::anything_left(place) {
        return Ok(false);
    }
    if let Ok(state) = LabState::of_running(place) {
        // If the supervisor does not answer, the sweep kills it and does its work.
        let _ = control::order(place, &Order::Down);
        // The supervisor removes the state first, and is the last of the lab to go.
        wait::until(Duration::from_secs(5), 5, || (!state.keeper.alive()).then_some(()));
    }
    sweep::sweep_locked(place)?;
    Ok(true)
}
