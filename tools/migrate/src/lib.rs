//! `migrate`: moves a process by hand.
//!
//! The daemon makes the move. A client that is interrupted (Ctrl-C) calls the move off, and reports what has become of
//! it.

#![forbid(unsafe_code)]

use api::client::Client;
use api::move_options::{Manner, PostCopy};
use api::{ApiError, ErrorKind, MigrateRequest, MigrationInfo, Request, Response};
use clap::Parser;
use command_line::moves::{explained, in_words};
use command_line::output::unexpected;
use command_line::progress::{self, Progress};
use command_line::{arguments, call_off, output, quantity};
use std::process::ExitCode;
use std::time::Duration;

/// Move a process by hand. It goes on where it was if anything fails
#[derive(Debug, Parser)]
#[command(
    name = "migrate",
    version,
    after_help = "Exit codes: 0 moved, 1 failed, 2 usage, 3 refused by policy or permission, 4 not \
                  migratable (the reason is printed), 5 node down or unreachable. Unless it is 0, the \
                  process runs on where it was."
)]
pub struct Args {
    /// PID on its home node, or job:NAME
    what: String,
    /// A node's name, number or address; home, best, here or balance
    to: String,
    /// List everything that would stop it, and what it would cost; move nothing
    #[arg(long, conflicts_with_all = ["dry_run", "no_wait"])]
    explain: bool,
    /// Do everything but commit: it is frozen and copied, and goes on where it is
    #[arg(long)]
    dry_run: bool,
    /// Freeze it for the whole transfer
    #[arg(long, conflicts_with = "live")]
    stop: bool,
    /// Copy while it runs, and freeze it for what is left (default)
    #[arg(long)]
    live: bool,
    /// Copy its memory when it runs at the target already (on its way out from home; on other ways it is as --live)
    #[arg(long, conflicts_with_all = ["stop", "no_post_copy"])]
    post_copy: bool,
    /// Copy all of its memory before it runs at the target, however long it stands
    #[arg(long)]
    no_post_copy: bool,
    /// Slow it down if it changes its memory faster than it can be sent (on its way out from home)
    #[arg(long, conflicts_with_all = ["stop", "post_copy"])]
    throttle: bool,
    /// Wait until it has moved (the default)
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
    /// Return as soon as the move has begun
    #[arg(long)]
    no_wait: bool,
    /// Give up after this time, such as 30s (default: enough for its memory on a slow link)
    #[arg(long, value_name = "DUR", value_parser = quantity::duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    common: arguments::Common,
}

/// Entry point of `migrate`.
pub fn main() -> ExitCode {
    let args: Args = arguments::parse();
    output::end("migrate", run(&args))
}

fn manner(args: &Args) -> Manner {
    let post_copy = match (args.post_copy, args.no_post_copy) {
        (true, _) => PostCopy::AtOnce,
        (_, true) => PostCopy::Never,
        _ => PostCopy::Remainder,
    };
    Manner { stop: args.stop, post_copy, throttle: args.throttle, ..Manner::default() }
}

fn run(args: &Args) -> Result<(), ApiError> {
    let mut client = args.common.socket.connect()?;
    if args.explain {
        return explain(args, &mut client);
    }
    let request = Request::Migrate(MigrateRequest {
        what: args.what.clone(),
        to: args.to.clone(),
        dry_run: args.dry_run,
        manner: manner(args),
        no_wait: args.no_wait,
        timeout_ms: args.timeout.map(|limit| limit.as_millis() as u64),
        progress: progress::is_seen(),
    });
    if !args.no_wait
        && let Err(why) = call_off::at_signal("migrate", &client)
    {
        let what = "signals cannot be waited for";
        return Err(output::error(ErrorKind::Failed, what, &why.to_string(), "try again"));
    }
    let progress = Progress::begin(format!("moving {} to {}", args.what, args.to));
    let answer = client.stream(&request, |line| {
        if let Response::Progress(flight) = line {
            let MigrationInfo { pid, from, to, phase, bytes, .. } = flight;
            // The daemon may not have a figure before the first round has ended.
            let sent =
                if *bytes == 0 { String::new() } else { format!(", {} so far", quantity::bytes(*bytes)) };
            progress.set(format!("process {pid} {from} -> {to}: {phase}{sent}"));
        }
        true
    });
    drop(progress);
    let reports = match answer? {
        Some(Response::Migrated { reports }) => reports,
        Some(Response::Done) | None => Vec::new(),
        Some(other) => return Err(unexpected(&other)),
    };
    if args.common.json {
        output::json(&reports);
    } else if args.no_wait {
        output::line(&format!("{} is asked to move to {}; see `mosps`", args.what, args.to));
    } else if reports.is_empty() {
        output::line(&format!("{} stays: it is where it should be", args.what));
    } else {
        let dry = if args.dry_run { "dry run: " } else { "" };
        reports.iter().for_each(|report| output::line(&format!("{dry}{}", in_words(report))));
        let reasons = reports.iter().flat_map(|report| &report.through_home);
        reasons.for_each(|why| output::line(&format!("through home: {why}")));
        if reports.iter().any(|report| report.was_pinned) {
            output::line(
                "it was pinned (`mosrun -h`, `-L` or `mosctl pin`), and is pinned where it has arrived",
            );
        }
    }
    match reports.iter().find_map(|report| report.error.as_deref().map(|why| (report, why))) {
        None => Ok(()),
        Some((report, why)) => {
            let what = format!("process {} was not moved to {}", report.pid, report.to);
            let next = "it runs on where it was; see `mosctl history`";
            Err(output::error(ErrorKind::Failed, &what, why, next))
        }
    }
}

fn explain(args: &Args, client: &mut Client) -> Result<(), ApiError> {
    let answer = client.call(&Request::Explain { what: args.what.clone(), to: args.to.clone() })?;
    let Response::Explain(found) = answer else { return Err(unexpected(&answer)) };
    if args.common.json {
        output::json(&found);
    } else {
        explained(&found).iter().for_each(|line| output::line(line));
    }
    if found.blockers.is_empty() {
        return Ok(());
    }
    let what = format!("process {} cannot move to {}", found.pid, found.to);
    let why = match found.blockers.len() {
        1 => "one thing blocks it, listed above".to_string(),
        n => format!("{n} things block it, listed above"),
    };
    let next = format!("{}; nothing was stopped", found.next);
    Err(output::error(ErrorKind::NotMigratable, &what, &why, &next))
}
