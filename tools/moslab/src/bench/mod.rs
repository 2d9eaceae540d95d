//! `moslab bench`: the cost of a live move, against a raw copy of the same number of bytes over the same link in the
//! same run.
//!
//! The benchmark starts two nodes (three for the topics that look at the balancer). Each file of
//! [`measures`] starts victims ([`subject`]), moves them, and compares. No figure rests on the mover's report alone: the
//! freeze is measured by the victim's own clock ([`record`]), the total by the client that asks for the move
//! ([`cluster`]), and CPU time and memory by the kernel ([`observe`]). A victim that finds its memory changed at its
//! end makes the run fail. The results are medians of several runs. A busy machine slows the raw copy as well, so the
//! ratios are what to compare.

mod cluster;
mod measures;
mod memory;
mod moves;
mod observe;
mod plan;
mod queues;
mod raw;
mod record;
mod report;
mod results;
mod start;
mod stats;
mod subject;
mod table;
mod victim;
mod worker;

pub use raw::{RawReceive, RawSend, raw_receive, raw_send};
pub use start::{StartTime, start_time};
pub use victim::{Victim, victim};

use super::lifecycle::{self, LabSpec};
use super::place::Place;
use super::sweep;
use anyhow::{Result, bail};
use clap::ValueEnum;
use cluster::Cluster;
use measures::Session;
use plan::{Lab, Plan, Topic};
use results::{Missing, Results};
use std::cell::RefCell;
use std::time::Duration;

/// Options of `moslab bench`.
#[derive(Debug, clap::Args)]
pub struct BenchArgs {
    /// The lab's name
    #[arg(long, value_name = "LAB", default_value = "bench")]
    name: String,
    /// Print the figures as JSON
    #[arg(long)]
    json: bool,
    /// Print the figures as a page of Markdown, with this command, the machine and the method
    #[arg(long, conflicts_with = "json")]
    markdown: bool,
    /// A little of everything, once, within a minute
    #[arg(long)]
    short: bool,
    /// Measure only this
    #[arg(long, value_name = "WORD", value_delimiter = ',')]
    only: Vec<Topic>,
    /// Runs of each, of which the medians count [default: 9; with --short 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: Option<u32>,
    /// Sizes of the victims, MiB; one size is the largest up to 1024 [default: 64,1024,4096; with --short 16,64]
    #[arg(long, value_name = "MIB", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..=65_536))]
    sizes: Option<Vec<u64>>,
    /// Dirty rates of those whose freeze is measured, MB/s [default: 0,5,50,500; with --short 0,50]
    #[arg(long, value_name = "MB", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(0..=100_000))]
    rates: Option<Vec<u64>>,
    /// Rate of the other links, as `tc` takes it [default: as fast as the machine]
    #[arg(long, value_name = "RATE")]
    network: Option<String>,
    /// Time that the links add to a round trip between two nodes: 0.2ms in a local network
    #[arg(long, value_name = "TIME", value_parser = super::net::delay::round_trip)]
    round_trip: Option<Duration>,
    /// Give each node CPUs of its own, as `moslab up` does with this option; the machine needs one for each node
    #[arg(long)]
    own_cpus: bool,
    /// Rate of the slow link, as `tc` takes it
    #[arg(long, value_name = "RATE", default_value = "100mbit")]
    bandwidth: String,
    /// A folder with sources that `make` builds, for `make`; tests/setup puts Lua's into target/programs/lua
    #[arg(long, value_name = "DIR")]
    package: Option<std::path::PathBuf>,
    /// A folder for PYTHONPATH that has numpy, for `shared`; tests/setup makes target/programs/numpy
    #[arg(long, value_name = "DIR")]
    numpy: Option<std::path::PathBuf>,
    /// An environment of conda that has Python and numpy, for `shared`
    #[arg(long, value_name = "DIR")]
    conda: Option<std::path::PathBuf>,
}

/// Runs the benchmark.
pub fn main(arguments: &BenchArgs) -> Result<u8> {
    let place = Place::new(&arguments.name)?;
    let plan = Plan::new(arguments.short, arguments.repeat, arguments.sizes.clone(), arguments.rates.clone());
    let link_mbit_per_s = arguments.network.as_deref().and_then(plan::mbit_per_s);
    let plan = Plan {
        package: arguments.package.clone(),
        numpy: arguments.numpy.clone(),
        conda: arguments.conda.clone(),
        link_mbit_per_s,
        ..plan
    };
    let mut topics = Topic::value_variants().to_vec();
    topics.retain(|topic| arguments.only.is_empty() || arguments.only.contains(topic));
    topics.sort_by_key(|topic| topic.lab());
    let mut results = Results { short: plan.short, repeat: plan.repeat, ..Results::default() };
    // Once the first lab is up, a thread waits for these.
    let mut signals = Some(lifecycle::catch_ending_signals()?);
    for topics in topics.chunk_by(|one, next| one.lab() == next.lab()) {
        let lab = lifecycle::up(&place, &spec(topics[0].lab(), arguments), signals.as_ref())?;
        if let Some(signals) = signals.take() {
            lifecycle::end_when_asked(&place, signals);
        }
        let measured = measure(&place, &plan, topics, &mut results);
        lab.end(&place)?;
        measured?;
        if sweep::anything_left(&place) {
            bail!("the lab has left something behind");
        }
    }
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&results)?);
    } else if arguments.markdown {
        let words: Vec<_> =
            std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
        print!("{}", table::markdown(&results, &format!("moslab {}", words.join(" ")), &plan::machine()));
    } else {
        print!("{}", table::text(&results));
    }
    Ok(u8::from(!results.failed.is_empty()))
}

fn spec(lab: Lab, arguments: &BenchArgs) -> LabSpec {
    let has_share = matches!(lab, Lab::ThreeWithShares | Lab::Services) && !arguments.own_cpus;
    LabSpec {
        nodes: match lab {
            Lab::Services => 4,
            Lab::Three | Lab::ThreeTrusted | Lab::ThreeWithShares => 3,
            _ => 2,
        },
        cpus_per_node: vec![if has_share { plan::cpus_of_a_node() } else { 0.0 }],
        own_cpus: arguments.own_cpus,
        bandwidth: if lab == Lab::SlowLink {
            Some(arguments.bandwidth.clone())
        } else {
            arguments.network.clone()
        },
        round_trip: arguments.round_trip,
        settings: Vec::from_iter((lab == Lab::ThreeTrusted).then(|| "trusted_network=true".into())),
        shared: Vec::from_iter(
            matches!(lab, Lab::Queue | Lab::SharedFolder | Lab::Services).then(|| queues::SHARED.into()),
        ),
        ..LabSpec::default()
    }
}

/// Makes the measures in a lab. One that fails does not stop the others.
fn measure(place: &Place, plan: &Plan, topics: &[Topic], results: &mut Results) -> Result<()> {
    let cluster = Cluster::new(place)?;
    let session =
        Session { cluster: &cluster, plan, skipped: RefCell::default(), failed: RefCell::default() };
    for &topic in topics {
        // This process stands for a program at home, as the other end of a job's pipes.
        match linux::sched::beside(&cluster.cpus_of_hosts(), || session.measure(topic)) {
            Ok(measure) => results.measures.push(measure),
            Err(error) => {
                eprintln!("moslab: {} failed: {error:#}", topic.word());
                let reason = format!("{error:#}");
                results.failed.push(Missing { measure: topic, subject: String::new(), reason });
            }
        }
    }
    results.skipped.append(&mut session.skipped.take());
    results.failed.append(&mut session.failed.take());
    Ok(())
}
