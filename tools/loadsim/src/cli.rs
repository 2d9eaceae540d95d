//! The command line of `loadsim`.

use crate::bench::families::Family;
use crate::bench::{bench, name};
use crate::cluster::Hardware;
use crate::scenario::{Known, Rule, Scenario};
use crate::{chart, queue, scale::scale, single::single, trace};
use anyhow::{Result, bail};
use api::ErrorKind;
use api::advice::{self, advised};
use clap::{Parser, Subcommand, ValueEnum};
use command_line::output;
use command_line::progress::Progress;
use loadsched::Settings;
use serde::Serialize;
use std::path::PathBuf;
use std::process::ExitCode;

/// The load-balancing policy in simulation: the real policy and the real load news, in virtual time.
#[derive(Debug, Parser)]
#[command(name = "loadsim", version)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// One JSON document instead of text.
    #[arg(long, global = true)]
    json: bool,
    /// Another setting of the policy (`mosctl policy show` lists them); may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE", global = true)]
    settings: Vec<String>,
    /// For all that is left to chance.
    #[arg(long, default_value_t = 1, global = true)]
    seed: u64,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// One trace on one cluster.
    Run {
        /// The jobs: one JSON object a line (`{"at_ms": 0, "cpu_ms": 60000, "mem_bytes": 104857600, "home": "node1"}`).
        #[arg(long)]
        trace: PathBuf,
        /// The nodes: a TOML file with `[[node]]` tables (`count`, `cpus`, `speed`, `mem_bytes`).
        #[arg(long)]
        cluster: PathBuf,
        /// Who decides: policy, random, round_robin, least_loaded, openmosix.
        #[arg(long, default_value = "policy")]
        rule: String,
        /// The measured loads are wrong by up to this part.
        #[arg(long, default_value_t = 0.0)]
        noise: f64,
        /// Every node knows everything at once.
        #[arg(long)]
        all_known: bool,
        /// Every move with its reason, on stderr.
        #[arg(long)]
        explain: bool,
        /// End after so many seconds, whatever still runs.
        #[arg(long, value_name = "SECS")]
        until: Option<u64>,
        /// The load of the nodes over time, as SVG.
        #[arg(long, value_name = "FILE.svg")]
        chart: Option<PathBuf>,
    },
    /// The standard traces, against the optimum and other rules.
    Bench {
        /// Traces of each of the seven families.
        #[arg(long, default_value_t = 250)]
        traces: usize,
        /// Of those, the other rules get so many.
        #[arg(long, default_value_t = 50)]
        compared: usize,
        /// Ten of each, and all rules on all of them: half a minute.
        #[arg(long, conflicts_with_all = ["traces", "compared"])]
        short: bool,
        /// Only this family; may be repeated.
        #[arg(long)]
        family: Vec<String>,
    },
    /// A minute of a large cluster, and how long one decision takes there.
    Scale {
        /// Nodes.
        #[arg(long, default_value_t = 10_000)]
        nodes: usize,
        /// Time to simulate, s.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Batch jobs through the queue's decisions, with moves and without.
    Queue(queue::Options),
}

/// Entry point of `loadsim`.
pub fn main() -> ExitCode {
    match run(&command_line::arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let next =
                advice::next(error.as_ref()).unwrap_or("`loadsim help VERB` describes options and files");
            let why = advice::why(error.as_ref());
            output::fail(
                "loadsim",
                &output::error(ErrorKind::Failed, "the simulation has no result", &why, next),
            )
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    let mut settings = Settings::default();
    for pair in &arguments.settings {
        let keys = settings.show().into_keys().collect::<Vec<_>>().join(", ");
        let wrong = |why| advised(why, format!("--set takes a number for one of {keys}"));
        let (key, value) = pair.split_once('=').ok_or_else(|| wrong(format!("`{pair}` is not KEY=VALUE")))?;
        settings.set(key, value).map_err(|error| wrong(format!("--set {pair}: {error}")))?;
    }
    match &arguments.command {
        Command::Run { trace, cluster, rule, noise, all_known, explain, until, chart } => {
            let (hardware, jobs) = (Hardware::read(cluster)?, trace::read(trace)?);
            let rule: Rule = named("rule", rule)?;
            if !(0.0..=0.9).contains(noise) {
                bail!("--noise must be between 0 and 0.9");
            }
            let progress = Progress::begin(format!("simulating {} jobs", jobs.len()));
            let (report, outcome) = single(Scenario {
                rule,
                known: if *all_known { Known::All } else { Known::Gossip },
                noise: *noise,
                seed: arguments.seed,
                until_ms: until.map(|secs| secs * 1000),
                watched: *explain || chart.is_some(),
                ..Scenario::new(&hardware, &jobs, &settings)?
            });
            drop(progress);
            for (at_ms, job, reason) in outcome.reasons.iter().filter(|_| *explain) {
                eprintln!("{:9.1} s  job {}: {reason}", *at_ms as f64 / 1000.0, job + 1);
            }
            if let Some(path) = chart {
                let names: Vec<String> = hardware.nodes.iter().map(|node| node.name.clone()).collect();
                chart::draw(path, &outcome.watched, &names)?;
            }
            print(arguments, &report, || report.table())
        }
        Command::Bench { traces, compared, short, family } => {
            let families: Vec<Family> =
                family.iter().map(|name| named("family", name)).collect::<Result<_>>()?;
            let families = if families.is_empty() { Family::value_variants() } else { &families };
            let (traces, compared) = if *short { (10, 10) } else { ((*traces).max(1), *compared) };
            let progress = Progress::begin("");
            let report =
                bench(families, traces, compared, arguments.seed, &settings, &|step| progress.set(step));
            drop(progress);
            print(arguments, &report, || report.table())
        }
        Command::Queue(options) => {
            let progress = Progress::begin("simulating the queue");
            let report = queue::compare(options, arguments.seed, &settings)?;
            drop(progress);
            print(arguments, &report, || report.table())
        }
        Command::Scale { nodes, seconds } => {
            if !(2..=100_000).contains(nodes) || !(1..=3600).contains(seconds) {
                bail!("2 to 100000 nodes and 1 to 3600 seconds can be simulated");
            }
            let progress = Progress::begin(format!("simulating {seconds} s of {nodes} nodes"));
            let report = scale(*nodes, *seconds, arguments.seed, &settings);
            drop(progress);
            print(arguments, &report, || report.table())
        }
    }
}

/// The rule or the family that has this name.
fn named<T: ValueEnum>(what: &str, word: &str) -> Result<T> {
    let names = Vec::from_iter(T::value_variants().iter().cloned().map(name)).join(", ");
    let unknown = |_| advised(format!("there is no {what} `{word}`"), format!("name one of {names}"));
    Ok(T::from_str(word, false).map_err(unknown)?)
}

fn print(arguments: &Arguments, report: &impl Serialize, table: impl Fn() -> String) -> Result<()> {
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(report)?);
    } else {
        print!("{}", table());
    }
    Ok(())
}
