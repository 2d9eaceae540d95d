//! `mosmon`: watches the cluster.
//!
//! [`monitor`] holds what is shown, and handles keys, without a terminal or a daemon. [`view`] draws it. [`feed`] talks
//! to the daemon, [`queue`] to the batch queue, and [`network`] asks for services and traffic.
//! [`screen`] owns the terminal, and [`signals`] handles the signals that end the program.

#![forbid(unsafe_code)]

use api::{ApiError, NodeInfo, Request, Response, Snapshot};
use clap::Parser;
use command_line::{arguments, cluster, moves, output, processes, quantity};
use monitor::Pane;
use std::process::ExitCode;

mod feed;
mod measures;
mod monitor;
mod network;
mod order;
mod queue;
mod screen;
mod signals;
mod view;

/// Watch the cluster: nodes, processes, migrations, the batch queue, services and traffic
#[derive(Debug, Parser)]
#[command(name = "mosmon", version)]
pub struct Args {
    /// Print one snapshot as text and end
    #[arg(long)]
    once: bool,
    /// The jobs and migrations of all nodes, not only of this one (the key `c`)
    #[arg(short = 'c', long)]
    cluster: bool,
    /// The batch queue: what is reserved on each node, and the first jobs (the key `b`)
    #[arg(short = 'b', long)]
    queue: bool,
    /// Services, routes, and the busiest connections (the key `n`)
    #[arg(short = 'n', long, conflicts_with = "queue")]
    network: bool,
    #[command(flatten)]
    common: arguments::Common,
}

/// Entry point of `mosmon`.
pub fn main() -> ExitCode {
    let args: Args = arguments::parse();
    // JSON is for programs, so it is one document, not a screen.
    let result = if args.once || args.common.json {
        once(&args)
    } else {
        let pane = if args.queue {
            Pane::Jobs
        } else if args.network {
            Pane::Network
        } else {
            Pane::Processes
        };
        screen::run(&args.common.socket, args.cluster, pane)
    };
    output::end("mosmon", result)
}

fn once(args: &Args) -> Result<(), ApiError> {
    if args.network {
        return match args.common.json {
            true => network::json(&args.common.socket).map(|found| output::json(&found)),
            false => network::text(&args.common.socket).map(|text| output::raw(&text)),
        };
    }
    if args.queue {
        let view = queue::View::ask(&queue::connect(&args.common.socket)?)?;
        if args.common.json {
            output::json(&serde_json::json!({ "overview": view.overview, "entries": view.entries }));
        } else {
            output::raw(&view.text());
        }
        return Ok(());
    }
    let mut client = args.common.socket.connect()?;
    if args.cluster {
        let found = cluster::look(&mut client)?;
        if args.common.json {
            output::json(&found);
        } else {
            output::raw(&text(&found.snapshot));
        }
        return cluster::is_whole(&found);
    }
    let answer = client.call(&Request::Snapshot)?;
    let Response::Snapshot(snapshot) = answer else { return Err(output::unexpected(&answer)) };
    if args.common.json {
        output::json(&snapshot);
    } else {
        output::raw(&text(&snapshot));
    }
    Ok(())
}

/// A snapshot as text.
fn text(snapshot: &Snapshot) -> String {
    let headings =
        [" #", "NODE", "STATE", " LOAD", " SPEED", " CPUS", " CPU%", " MEM USED", " OF", " OUT", " IN"];
    let nodes: Vec<Vec<String>> = snapshot.nodes.iter().map(node_row).collect();
    let mut text = output::table(&headings, &nodes);
    let rows: Vec<Vec<String>> = snapshot.processes.iter().map(processes::row).collect();
    text.push('\n');
    text.push_str(&output::table(&processes::HEADINGS, &rows));
    if !snapshot.migrations.is_empty() {
        text.push('\n');
    }
    for migration in &snapshot.migrations {
        let line = output::clean(&moves::in_words(migration));
        text.push_str(&format!("{:<10} {line}\n", output::clean(&migration.phase)));
    }
    text
}

fn node_row(node: &NodeInfo) -> Vec<String> {
    vec![
        node.number.to_string(),
        node.name.clone(),
        node.state.clone(),
        format!("{:.2}", node.load),
        node.speed.to_string(),
        format!("{:.2}", node.cpus),
        format!("{:.0}", node.cpu_pct),
        quantity::bytes_short(measures::used(node)),
        quantity::bytes_short(node.mem_total_bytes),
        node.guests_out.to_string(),
        node.guests_in.to_string(),
    ]
}
