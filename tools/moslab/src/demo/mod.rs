//! `moslab demo`: the main job from start to finish, told step by step.
//!
//! Three nodes come up, and an ordinary user of node 1 starts eight jobs of real programs there. The balancer spreads
//! them. One job is moved by hand, one is pinned, and one visits every node and comes home. The demo succeeds only if
//! every output is on node 1, and equals byte by byte what an unmigrated run of the same command wrote. The lab is tied
//! to this process: whatever ends the process ends the lab.

mod inputs;
mod jobs;
mod report;
mod watch;

use super::binaries::own_program;
use super::lifecycle::{self, LabSpec};
use super::login;
use super::place::Place;
use super::state::LabState;
use super::{sweep, wait};
use anyhow::{Context, Result, bail};
use jobs::{BY_HAND, Line, PINNED, TRAVELLER};
use report::Report;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};
use watch::{Seen, Watch};

/// Number of nodes: with three, a job can visit more than one node before it comes home.
const NODES: u32 = 3;
/// The jobs' folder inside node 1. Each node has a `/srv` of its own.
const FOLDER: &str = "/srv/demo";
/// Limit of attempts to move the job by hand, as the balancer may be faster each time.
const TRIES_BY_HAND: u32 = 5;

/// Options of `moslab demo`.
#[derive(Debug, clap::Args)]
pub struct DemoArgs {
    /// The lab's name
    #[arg(long, value_name = "LAB", default_value = "demo")]
    name: String,
    /// Print the result as JSON; the story goes to standard error
    #[arg(long)]
    json: bool,
}

/// Runs the demo. Returns 0 only if every promise was kept and nothing is left behind.
pub fn main(arguments: &DemoArgs) -> Result<u8> {
    let place = Place::new(&arguments.name)?;
    let lines = jobs::lines()?;
    let signals = lifecycle::catch_ending_signals()?;
    let story = Story { started: Instant::now() };
    story.tell(&format!("bringing up {NODES} nodes, each with its own address, files and daemon"));
    let spec = LabSpec { nodes: NODES, ..LabSpec::default() };
    let lab = lifecycle::up(&place, &spec, Some(&signals))?;
    for note in &lab.notes {
        story.tell(&format!("note: {note}"));
    }
    lifecycle::end_when_asked(&place, signals);
    let result = Demo::new(&place, story).and_then(|mut demo| demo.run(&lines));
    lab.end(&place)?;
    let mut report = result?;
    if sweep::anything_left(&place) {
        report.failures.push("the lab has left something behind".into());
    }
    show(&report, arguments.json)?;
    Ok(u8::from(!report.failures.is_empty()))
}

fn show(report: &Report, json: bool) -> Result<()> {
    let table = report::table(&report.jobs);
    if json {
        println!("{}", serde_json::to_string_pretty(report)?);
        return Ok(());
    }
    println!("\n{table}");
    for failure in &report.failures {
        println!("NOT TRUE: {failure}");
    }
    let end = if report.failures.is_empty() {
        "every job ended, every output is identical, and nothing of the lab is left"
    } else {
        "the demo has failed"
    };
    println!("{end} ({:.0} s)", report.seconds);
    Ok(())
}

/// Prints what happens, with the time since the start.
struct Story {
    started: Instant,
}

impl Story {
    fn tell(&self, what: &str) {
        eprintln!("[{:6.1} s] {what}", self.started.elapsed().as_secs_f64());
    }
}

struct Demo {
    place: Place,
    story: Story,
    nodes: Vec<String>,
    init: i32,
    user: String,
    /// [`FOLDER`] as seen from outside.
    dir: PathBuf,
    failures: Vec<String>,
}

impl Demo {
    fn new(place: &Place, story: Story) -> Result<Demo> {
        let state = LabState::of_running(place)?;
        let (home, init) = state.running_node("1")?;
        Ok(Demo {
            place: place.clone(),
            story,
            nodes: state.nodes.iter().map(|node| node.name.clone()).collect(),
            init: init.pid,
            user: state.user.clone(),
            dir: place.node_dir(&home.name).join("srv/demo"),
            failures: Vec::new(),
        })
    }

    fn run(&mut self, lines: &[Line]) -> Result<Report> {
        self.story.tell(&format!("writing the inputs into {FOLDER} of {}, as {}", self.nodes[0], self.user));
        let (uid, gid) = login::ids(&self.place.node_dir(&self.nodes[0]), &self.user)?;
        inputs::write(&self.dir, uid, gid)?;
        fs::write(self.dir.join(inputs::MAY_END), "")?;
        // On a busy machine, the limits below grow with the time that the commands take without migration.
        let plain = self.run_plainly(lines)?;
        fs::remove_file(self.dir.join(inputs::MAY_END))?;
        let watch = Watch::start(self.init);
        self.story.tell("starting the jobs with mosrun");
        let running =
            lines.iter().map(|line| self.spawn(&line.moved(), false)).collect::<Result<Vec<Child>>>()?;
        let deadline = Instant::now() + Duration::from_mins(4).max(plain * 8);
        self.await_seen(&watch, lines, Duration::from_secs(10).max(plain / 4));
        self.await_spread(&watch, Duration::from_mins(1).max(plain * 2));
        self.move_by_hand(&watch);
        let pinned_on = self.pin();
        self.travel(&watch);
        fs::write(self.dir.join(inputs::MAY_END), "")?;
        let ended = self.await_ends(&watch, lines, running, deadline);
        let seen = watch.look_now();
        let (jobs, failures) = report::rows(&seen, lines, &ended, &self.dir);
        self.failures.extend(failures);
        self.failures.extend(report::promises(&seen, &self.nodes, &pinned_on));
        self.failures.extend(self.strays());
        let failures = std::mem::take(&mut self.failures);
        Ok(Report { jobs, failures, seconds: self.story.started.elapsed().as_secs_f64() })
    }

    /// Runs the same commands without migration, as many at a time as there are CPUs, before the jobs start. Returns
    /// the time that they took.
    fn run_plainly(&self, lines: &[Line]) -> Result<Duration> {
        let prepared = self.on_node1(&in_folder(jobs::PREPARE))?;
        if !prepared.status.success() {
            let said = String::from_utf8_lossy(&prepared.stderr).into_owned();
            bail!("the inputs cannot be prepared ({}): {}", prepared.status, said.trim());
        }
        self.story.tell(&format!("running the {} commands plainly, for comparison", lines.len()));
        let at_a_time = std::thread::available_parallelism()?.get();
        let begun = Instant::now();
        for group in lines.chunks(at_a_time) {
            let started = Instant::now();
            let plain = group.iter().map(|line| self.spawn(&line.plain(), true));
            for (line, child) in group.iter().zip(plain.collect::<Result<Vec<_>>>()?) {
                let output = child.wait_with_output()?;
                let seconds = started.elapsed().as_secs_f64();
                self.story.tell(&format!("    {}: {seconds:.1} s", line.jobs.join(" | ")));
                if !output.status.success() {
                    let said = String::from_utf8_lossy(&output.stderr);
                    bail!("`{}` failed without any migration: {}", line.plain(), said.trim());
                }
            }
        }
        Ok(begun.elapsed())
    }

    /// Starts a command line in the jobs' folder on node 1, as the user.
    fn spawn(&self, command: &str, unlimited: bool) -> Result<Child> {
        let mut shell = self.shell(&in_folder(command), unlimited);
        shell.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().context("moslab exec cannot be started")
    }

    /// A shell of the user's on node 1, for one command line.
    fn shell(&self, command: &str, unlimited: bool) -> Command {
        let mut exec = own_program();
        exec.args(["exec", "--name", self.place.name(), "--user", &self.user]);
        exec.args(unlimited.then_some("--unlimited"));
        exec.args([self.nodes[0].as_str(), "--", "sh", "-c", command]).stdin(Stdio::null());
        exec
    }

    fn on_node1(&self, command: &str) -> Result<Output> {
        self.shell(command, true).output().context("moslab exec cannot be started")
    }

    /// Runs a command of the user's on node 1, which has to succeed, and prints its output.
    fn must(&mut self, command: &str) -> bool {
        self.story.tell(&format!("$ {command}"));
        let output = match self.on_node1(command) {
            Ok(output) => output,
            Err(error) => {
                self.failures.push(format!("`{command}`: {error:#}"));
                return false;
            }
        };
        let said =
            format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        for line in said.lines().take(8) {
            self.story.tell(&format!("    {line}"));
        }
        if !output.status.success() {
            self.failures.push(format!("`{command}` ended with {}: {}", output.status, said.trim()));
        }
        output.status.success()
    }

    fn await_seen(&mut self, watch: &Watch, lines: &[Line], limit: Duration) {
        let jobs: Vec<&str> = lines.iter().flat_map(|line| line.jobs.iter().copied()).collect();
        let missing = |seen: Seen| Vec::from_iter(jobs.iter().copied().filter(|job| seen.job(job).is_none()));
        self.story.tell(&match wait::until(limit, 50, || missing(watch.seen()).is_empty().then_some(())) {
            Some(()) => format!("node 1's daemon has all {} jobs", jobs.len()),
            None => format!("not seen by node 1's daemon: {}", missing(watch.seen()).join(", ")),
        });
    }

    fn await_spread(&mut self, watch: &Watch, limit: Duration) {
        self.story.tell("waiting for the balancer, with nobody's help");
        let until = Instant::now() + limit;
        // Moves do not end in the order of their numbers.
        let mut told = std::collections::BTreeSet::new();
        while Instant::now() < until {
            let seen = watch.seen();
            for migration in seen.migrations.values().filter(|m| m.phase == "done" && told.insert(m.id)) {
                self.story.tell(&format!(
                    "    {} went to {} ({}): {} bytes in {:.0} ms, frozen {:.0} ms",
                    migration.job,
                    migration.to,
                    migration.cause,
                    migration.bytes,
                    migration.total_ms,
                    migration.freeze_ms
                ));
            }
            let reached = seen.balanced_to();
            if self.nodes.iter().skip(1).all(|node| reached.contains(node)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        self.story.tell("    the balancer has not used every node");
    }

    /// Moves the job to a node where it is not. Between the look and the order, the balancer may have moved it to that
    /// very node, so that nothing is left to do. Then the job moves to another node.
    fn move_by_hand(&mut self, watch: &Watch) {
        for _ in 0..TRIES_BY_HAND {
            let seen = watch.look_now();
            let here = seen.job(BY_HAND).map(|process| process.node.clone()).unwrap_or_default();
            let target = self.nodes.iter().skip(1).find(|node| **node != here).cloned();
            let Some(target) = target else { return };
            if !self.must(&format!("migrate job:{BY_HAND} {target}"))
                || watch.look_now().moved_by_hand(BY_HAND)
            {
                return;
            }
        }
    }

    fn pin(&mut self) -> String {
        let target = self.nodes[self.nodes.len() - 1].clone();
        self.must(&format!("mosctl pin job:{PINNED} {target}"));
        target
    }

    fn travel(&mut self, watch: &Watch) {
        let stops: Vec<String> = self.nodes.iter().skip(1).chain(self.nodes.first()).cloned().collect();
        for stop in stops {
            let seen = watch.look_now();
            // The balancer may have moved the job there already.
            if seen.job(TRAVELLER).is_some_and(|process| process.node == stop) {
                self.story.tell(&format!("    {TRAVELLER} is on {stop} already"));
                continue;
            }
            self.must(&format!("migrate job:{TRAVELLER} {stop}"));
        }
    }

    /// Waits for the command lines. Returns which of them have ended well: only their output is complete.
    fn await_ends(
        &mut self,
        watch: &Watch,
        lines: &[Line],
        running: Vec<Child>,
        deadline: Instant,
    ) -> Vec<bool> {
        self.story.tell("waiting for all jobs to end");
        let mut ended = vec![false; lines.len()];
        for ((line, child), ended) in lines.iter().zip(running).zip(&mut ended) {
            match wait_until(child, deadline) {
                Ok(Some(output)) if output.status.success() => {
                    self.story.tell(&format!("    {} ended well", line.jobs.join(" | ")));
                    *ended = true;
                }
                Ok(Some(output)) => {
                    let said = String::from_utf8_lossy(&output.stderr);
                    self.failures.push(format!("`{}`: {}: {}", line.moved(), output.status, said.trim()));
                }
                Ok(None) => {
                    let where_now = describe(&watch.seen(), &line.jobs);
                    self.failures.push(format!("`{}` has not ended in time ({where_now})", line.moved()));
                }
                Err(error) => self.failures.push(format!("`{}`: {error:#}", line.moved())),
            }
        }
        ended
    }

    /// Names the nodes, other than node 1, that have files of the jobs.
    fn strays(&self) -> Vec<String> {
        let others = self.nodes.iter().skip(1);
        let stray = others.filter(|node| self.place.node_dir(node).join("srv/demo").exists());
        stray.map(|node| format!("files of the jobs are on {node}")).collect()
    }
}

fn in_folder(command: &str) -> String {
    format!("cd {FOLDER} && {command}")
}

fn describe(seen: &Seen, jobs: &[&str]) -> String {
    let one = |job: &&str| match seen.job(job) {
        Some(process) => format!("{job}: {} on {}", process.state, process.node),
        None => format!("{job}: never seen"),
    };
    jobs.iter().map(one).collect::<Vec<_>>().join("; ")
}

/// Waits for a child until the deadline. A child that is late ends with its lab.
fn wait_until(mut child: Child, deadline: Instant) -> Result<Option<Output>> {
    let ended =
        wait::until(deadline.saturating_duration_since(Instant::now()), 20, || child.try_wait().transpose());
    Ok(ended.map(|_| child.wait_with_output()).transpose()?)
}
