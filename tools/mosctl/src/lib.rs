//! `mosctl`: administers a node and its cluster.

#![forbid(unsafe_code)]

mod checkpoints;
mod cluster;
mod decisions;
mod homes;
mod jobs;
mod routes;
mod services;
mod show;
mod traffic;
mod wait;

use api::{ApiError, ErrorKind, NodeSwitch, Request, Response};
use clap::{Parser, Subcommand};
use command_line::cluster::snapshot;
use command_line::output::unexpected;
use command_line::{arguments, call_off, output, quantity, signal};
use nix::sys::signal::Signal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Administer a node and its cluster
#[derive(Debug, Parser)]
#[command(name = "mosctl", version)]
pub struct Args {
    #[command(flatten)]
    common: arguments::Common,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// This node in a few lines
    Status,
    /// All nodes
    Nodes,
    /// One node: its name, number and address
    Whois {
        /// Name, number or address
        node: String,
    },
    /// What this kernel and host support, and what to do about what is missing; without a daemon, what keeps it from
    /// starting or joining
    Doctor {
        /// The daemon's settings, for when it does not run
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Read the settings' file again; if it cannot be used, nothing is changed and the line is named
    Reload,
    /// Hold a process where it is, or on a node
    Pin {
        /// PID on its home node, or job:NAME
        what: String,
        /// Move it there first
        node: Option<String>,
    },
    /// Let the balancer move it again
    Unpin {
        /// PID on its home node, or job:NAME
        what: String,
    },
    /// The balancer's last decision about a process, with its numbers
    Why {
        /// PID on its home node, or job:NAME
        pid: String,
    },
    /// Send a signal to all processes of a job, wherever they run
    Kill {
        #[command(flatten)]
        target: jobs::Target,
        /// The signal's name or number
        #[arg(short, long, default_value = "TERM", value_parser = signal::number)]
        signal: i32,
    },
    /// Stop all processes of a job
    Stop(jobs::Target),
    /// Let a stopped job go on
    Cont(jobs::Target),
    /// Wait for the end of a job, and end with its status; with 121 if it was lost, with 125 if this command fails
    Wait {
        /// job:NAME or job:NUMBER
        what: String,
        /// The job's home [default: any; this node for the number of a job that is not detached]
        #[arg(long, value_name = "NODE")]
        home: Option<String>,
    },
    /// Give a detached job another home while it runs
    Rehome {
        /// job:NAME or job:NUMBER
        what: String,
        /// Name, number, address or `best`
        node: String,
    },
    /// The jobs of the last week: status, CPU time, nodes, and where their output went
    Jobs(jobs::Listing),
    /// Take a checkpoint of a process with its descendants, or of a job, wherever it runs; it runs on
    Checkpoint {
        /// PID on its home node, or job:NAME
        what: String,
        /// Where it goes [default: where the job's checkpoints go, else ~/.local/state/mos/checkpoints]
        #[arg(long, value_name = "DIR")]
        to: Option<PathBuf>,
    },
    /// Checkpoints on the disk
    Checkpoints {
        #[command(subcommand)]
        verb: checkpoints::Verb,
    },
    /// Commands that are kept running
    Service {
        #[command(subcommand)]
        verb: services::Verb,
    },
    /// Ports of all nodes that lead to services
    Route {
        #[command(subcommand)]
        verb: routes::Verb,
    },
    /// The TCP connections of your jobs, wherever they run
    Flows(traffic::Flows),
    /// Write the packets of one of your jobs as a pcap file, until interrupted
    Capture(traffic::Capture),
    /// What happens on this node, one JSON object a line, until interrupted
    Events {
        /// Begin with the events of this long
        #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
        since: Option<Duration>,
        /// Print past events only, and end
        #[arg(long)]
        no_follow: bool,
    },
    /// Print a link that opens the web page as you; it can be used once
    Web,
    /// No process leaves this node by the balancer's choice
    Stay,
    /// Undo `stay`
    Nostay,
    /// No local process leaves by the balancer's choice
    Lstay,
    /// Undo `lstay`
    Nolstay,
    /// No guest arrives
    Block,
    /// Undo `block`
    Noblock,
    /// Send no load information
    Quiet,
    /// Undo `quiet`
    Noquiet,
    /// Send all guests home and wait; implies `block`
    Expel {
        /// Who cannot be home by then is left, the small ones go first
        #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
        deadline: Option<Duration>,
    },
    /// Move all guests of a node to others and let none in; waits, and names the jobs that a reboot would end
    Drain {
        /// Name, number, address or `here`
        node: String,
        /// Who cannot be away by then is left: as many as possible leave in time
        #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
        deadline: Option<Duration>,
    },
    /// Drain a node and give its jobs other homes. Status 0: it can be switched off; 4: names what would end with it
    Evacuate {
        /// Name, number, address or `here`
        node: String,
    },
    /// Let guests in again
    Undrain {
        /// Name, number, address or `here`
        node: String,
    },
    /// Bring all own processes back and wait; implies `lstay`
    Bring,
    /// The speed this node claims (10000 is the standard node)
    Setspeed {
        /// The new speed
        speed: u32,
    },
    /// The balancer's settings
    Policy {
        #[command(subcommand)]
        verb: PolicyVerb,
    },
    /// Past migrations, or what the balancer has decided
    History {
        /// Only those of this long
        #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
        since: Option<Duration>,
        /// Each change of the balancer's mind, with the reason
        #[arg(long)]
        decisions: bool,
    },
    /// Keys and membership
    Cluster {
        #[command(subcommand)]
        verb: cluster::Verb,
    },
}

#[derive(Debug, Subcommand)]
enum PolicyVerb {
    /// All settings
    Show,
    /// Change one
    Set {
        /// KEY=VALUE
        setting: String,
    },
    /// What other settings would have decided, with what was known each time that the balancer changed its mind
    Simulate {
        /// `history` for this node's own, or a file of such decisions
        #[arg(long, value_name = "FILE|history", default_value = "history")]
        from: String,
        /// A setting to change; repeatable
        #[arg(long = "set", value_name = "KEY=VALUE", required = true)]
        settings: Vec<String>,
        /// Only decisions of this long
        #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
        since: Option<Duration>,
    },
}

/// Entry point of `mosctl`.
pub fn main() -> ExitCode {
    let args: Args = arguments::parse();
    if let Verb::Wait { what, home } = &args.verb {
        return wait::main(&args.common.socket, what, home.as_deref(), args.common.json);
    }
    output::end("mosctl", run(&args))
}

fn run(args: &Args) -> Result<(), ApiError> {
    if let Verb::Cluster { verb } = &args.verb
        && let Some(result) = cluster::without_daemon(verb, &args.common.socket, args.common.json)
    {
        return result;
    }
    let json = args.common.json;
    if let Verb::Doctor { config } = &args.verb {
        return show::doctor(&args.common.socket, config.as_deref(), json);
    }
    if let Verb::Checkpoints { verb } = &args.verb {
        return checkpoints::on_disk(verb, json);
    }
    match &args.verb {
        Verb::Service { verb } => return services::run(verb, &args.common),
        Verb::Route { verb } => return routes::run(verb, &args.common),
        Verb::Flows(flows) => return flows.run(&args.common),
        Verb::Capture(capture) => return capture.run(&args.common),
        _ => {}
    }
    let mut client = args.common.socket.connect()?;
    if let Some(switch) = switch(&args.verb) {
        return done(client.call(&Request::NodeSwitch { switch })?, json);
    }
    match &args.verb {
        Verb::Status => show::status(&mut client, json),
        Verb::Nodes | Verb::Cluster { .. } => show::nodes(&snapshot(&mut client)?, json),
        Verb::Whois { node } => show::whois(&snapshot(&mut client)?, node, json),
        Verb::Reload => show::reloaded(client.call(&Request::Reload)?, json),
        Verb::Why { pid } => show::why(&mut client, pid, json),
        Verb::Pin { what, node } => {
            let request = Request::Pin { what: what.clone(), node: node.clone() };
            done(client.call(&request)?, json)
        }
        Verb::Kill { target, signal } => jobs::send(&mut client, target, *signal, json),
        Verb::Stop(target) => jobs::send(&mut client, target, Signal::SIGSTOP as i32, json),
        Verb::Cont(target) => jobs::send(&mut client, target, Signal::SIGCONT as i32, json),
        Verb::Checkpoint { what, to } => checkpoints::take(&mut client, what, to.as_deref(), json),
        Verb::Jobs(listing) => jobs::list(&mut client, listing, json),
        Verb::Events { since, no_follow } => jobs::events(&mut client, *since, !no_follow),
        Verb::Web => show::link(client.call(&Request::WebLogin)?, json),
        Verb::Unpin { what } => done(client.call(&Request::Unpin { what: what.clone() })?, json),
        Verb::Expel { deadline } => {
            // If this fails, Ctrl-C ends the program without a word, as with any other verb.
            let _ = call_off::at_signal("mosctl", &client);
            done(client.call(&Request::Expel { deadline_ms: deadline.map(millis) })?, json)
        }
        Verb::Drain { node, deadline } => {
            let request = Request::Drain { node: node.clone(), deadline_ms: deadline.map(millis) };
            done(client.call(&request)?, json)?;
            jobs::name_own(&mut client, node, args.common.socket.socket.as_deref())
        }
        Verb::Rehome { what, node } => {
            homes::change(&mut client, &Request::Rehome { what: what.clone(), to: node.clone() }, node, json)
        }
        Verb::Evacuate { node } => homes::change(&mut client, &Request::Evacuate.at(node), node, json),
        Verb::Undrain { node } => done(client.call(&Request::Undrain { node: node.clone() })?, json),
        Verb::Bring => done(client.call(&Request::Bring)?, json),
        Verb::Setspeed { speed } => done(client.call(&Request::SetSpeed { speed: *speed })?, json),
        Verb::Policy { verb: PolicyVerb::Show } => show::policy(&mut client, json),
        Verb::Policy { verb: PolicyVerb::Set { setting } } => {
            let (key, value) = key_value(setting)?;
            let answer = client.call(&Request::PolicySet { key: key.clone(), value: value.clone() })?;
            if !json {
                output::line(&format!(
                    "{key}={value} until migd restarts; for good: below [policy] in its settings"
                ));
            }
            done(answer, json)
        }
        Verb::Policy { verb: PolicyVerb::Simulate { from, settings, since } } => {
            let changes = settings.iter().map(|setting| key_value(setting)).collect::<Result<Vec<_>, _>>()?;
            decisions::simulate(&mut client, from, &changes, *since, json)
        }
        Verb::History { since, decisions: true } => decisions::history(&mut client, *since, json),
        Verb::History { since, .. } => show::history(&mut client, *since, json),
        _ => Ok(()),
    }
}

fn key_value(setting: &str) -> Result<(String, String), ApiError> {
    let pair = setting.split_once('=').map(|(key, value)| (key.trim().to_string(), value.trim().to_string()));
    pair.ok_or_else(|| {
        let why = format!("`{setting}` is not KEY=VALUE");
        output::error(ErrorKind::Usage, "nothing was set", &why, "see `mosctl policy show`")
    })
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

fn switch(verb: &Verb) -> Option<NodeSwitch> {
    Some(match verb {
        Verb::Stay => NodeSwitch::Stay,
        Verb::Nostay => NodeSwitch::Nostay,
        Verb::Lstay => NodeSwitch::Lstay,
        Verb::Nolstay => NodeSwitch::Nolstay,
        Verb::Block => NodeSwitch::Block,
        Verb::Noblock => NodeSwitch::Noblock,
        Verb::Quiet => NodeSwitch::Quiet,
        Verb::Noquiet => NodeSwitch::Noquiet,
        _ => return None,
    })
}

/// Prints an answer that has no content.
fn done(response: Response, json: bool) -> Result<(), ApiError> {
    let Response::Done = response else { return Err(unexpected(&response)) };
    if json {
        output::json(&serde_json::json!({ "done": true }));
    }
    Ok(())
}
