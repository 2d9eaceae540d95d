//! The verbs of `mosctl` that only print.

use super::snapshot;
use api::client::Client;
use api::{ApiError, DoctorCheck, ErrorKind, NodeInfo, Request, Response, Snapshot, WhyCandidate};
use command_line::arguments::Socket;
use command_line::moves::in_words;
use command_line::output::{self, unexpected};
use command_line::quantity;
use std::path::Path;
use std::time::Duration;

/// Prints this node in a few lines.
pub fn status(client: &mut Client, json: bool) -> Result<(), ApiError> {
    let snapshot = snapshot(client)?;
    let here = snapshot.nodes.iter().find(|node| node.name == snapshot.node);
    let up = snapshot.nodes.iter().filter(|node| node.state == "up").count();
    let moving = snapshot.migrations.iter().filter(|m| m.ended_unix_ms == 0).count();
    if json {
        output::json(&serde_json::json!({
            "node": snapshot.node,
            "this": here,
            "nodes_up": up,
            "processes": snapshot.processes.len(),
            "migrations_in_flight": moving,
            "remarks": snapshot.remarks,
        }));
        return Ok(());
    }
    output::line(&format!("node        {}", snapshot.node));
    if let Some(node) = here {
        output::line(&format!("address     {}", node.address));
        output::line(&format!(
            "load        {:.2} on {:.2} CPUs of speed {}",
            node.load, node.cpus, node.speed
        ));
        let free = quantity::bytes(node.mem_available_bytes);
        output::line(&format!("memory      {free} available of {}", quantity::bytes(node.mem_total_bytes)));
        output::line(&format!("guests      {} out, {} in", node.guests_out, node.guests_in));
        let switches = switches(node);
        if !switches.is_empty() {
            output::line(&format!("switches    {}", switches.join(", ")));
        }
    }
    output::line(&format!("cluster     {up} of {} nodes up", snapshot.nodes.len()));
    output::line(&format!("processes   {}, {moving} moving", snapshot.processes.len()));
    for remark in &snapshot.remarks {
        output::line(&format!("attention   {remark}"));
    }
    Ok(())
}

/// Prints all nodes.
pub fn nodes(snapshot: &Snapshot, json: bool) -> Result<(), ApiError> {
    if json {
        output::json(&snapshot.nodes);
        return Ok(());
    }
    let headings = [
        " #", "NODE", "ADDRESS", "STATE", " LOAD", " SPEED", " CPUS", " FREE", " OUT", " IN", "SWITCHES",
        "CLASSES",
    ];
    let rows: Vec<Vec<String>> = snapshot.nodes.iter().map(row).collect();
    output::raw(&output::table(&headings, &rows));
    Ok(())
}

/// The names of the switches that are on, as far as the node reports them.
fn switches(node: &NodeInfo) -> Vec<&'static str> {
    let all = [
        (node.blocked, "block"),
        (node.stay, "stay"),
        (node.lstay, "lstay"),
        (node.quiet, "quiet"),
        (node.draining, "drain"),
        (node.reserved, "reserved"),
    ];
    all.into_iter().filter_map(|(on, name)| on.then_some(name)).collect()
}

fn row(node: &NodeInfo) -> Vec<String> {
    vec![
        node.number.to_string(),
        node.name.clone(),
        node.address.clone(),
        node.state.clone(),
        format!("{:.2}", node.load),
        node.speed.to_string(),
        format!("{:.2}", node.cpus),
        quantity::bytes(node.mem_available_bytes),
        node.guests_out.to_string(),
        node.guests_in.to_string(),
        switches(node).join(","),
        node.classes.join(","),
    ]
}

/// Prints one node.
pub fn whois(snapshot: &Snapshot, wanted: &str, json: bool) -> Result<(), ApiError> {
    let Some(node) = api::node_list::find(&snapshot.nodes, &snapshot.node, wanted) else {
        let what = format!("no node is called {wanted}");
        return Err(output::error(ErrorKind::Failed, &what, "it is not a member", "see `mosctl nodes`"));
    };
    if json {
        output::json(node);
    } else {
        output::line(&format!("{} {} {} {}", node.number, node.name, node.address, node.state));
    }
    Ok(())
}

/// Prints what the kernel and the host support, and what is wrong. Without a daemon, the tool checks by itself.
pub fn doctor(socket: &Socket, config: Option<&Path>, json: bool) -> Result<(), ApiError> {
    let checks = match socket.connect() {
        Ok(mut client) => match client.call(&Request::Doctor) {
            Ok(Response::Doctor { checks }) => checks,
            Ok(other) => return Err(unexpected(&other)),
            Err(error) => by_itself(error),
        },
        Err(error) => [setup::doctor::installation(config), by_itself(error)].concat(),
    };
    if json {
        output::json(&checks);
    } else {
        for check in &checks {
            output::line(&format!("{:<9} {:<28} {}", check.status, check.name, check.found));
            if !check.next.is_empty() {
                output::line(&format!("          next: {}", check.next));
            }
        }
    }
    // Without a daemon, the reason why it cannot start comes before the fact that it does not run.
    match checks.iter().find(|check| check.status == "missing") {
        Some(check) => Err(output::error(
            ErrorKind::Failed,
            "something this node needs is missing",
            &format!("{}: {}", check.name, check.found),
            &check.next,
        )),
        None => Ok(()),
    }
}

/// The checks that the tool can make by itself when the daemon does not answer.
fn by_itself(error: ApiError) -> Vec<DoctorCheck> {
    let mut checks = vec![setup::doctor::check("daemon", "missing", error.why, error.next)];
    checks.extend(setup::doctor::host());
    if !nix::unistd::geteuid().is_root() {
        // Without root, the tool's own capabilities say nothing of the daemon's.
        checks.retain(|check| !setup::doctor::OF_RIGHTS.contains(&check.name.as_str()));
    }
    checks
}

/// Prints the balancer's last decision on a process.
pub fn why(client: &mut Client, pid: &str, json: bool) -> Result<(), ApiError> {
    let answer = client.call(&Request::Why { what: pid.into() })?;
    let Response::Why(report) = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&report);
        return Ok(());
    }
    // The target of a process that stays is the best of the other nodes, which the table names.
    let target = report.target.as_ref().filter(|_| report.decision == "move");
    let target = target.map_or(String::new(), |node| format!(" to {node}"));
    output::line(&format!("process {}: {}{target}: {}", report.pid, report.decision, report.reason));
    for (name, value) in &report.numbers {
        output::line(&format!("  {name:<28} {value:.3}"));
    }
    if !report.candidates.is_empty() {
        let rows: Vec<Vec<String>> = report.candidates.iter().map(candidate).collect();
        output::raw(&output::table(&["NODE", " CPU IT WOULD GET", " COST TO ALL"], &rows));
    }
    Ok(())
}

fn candidate(one: &WhyCandidate) -> Vec<String> {
    vec![one.node.clone(), format!("{:.0} %", one.rate * 100.0), format!("{:.1} s", one.cost_ms / 1000.0)]
}

/// Prints the balancer's settings.
pub fn policy(client: &mut Client, json: bool) -> Result<(), ApiError> {
    let answer = client.call(&Request::PolicyShow)?;
    let Response::Policy { settings, remarks } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&settings);
    } else {
        settings.iter().for_each(|(key, value)| output::line(&format!("{key}={value}")));
        remarks.iter().for_each(|remark| output::line(&format!("# {remark}")));
    }
    Ok(())
}

/// Prints the settings that the reload has changed.
pub fn reloaded(answer: Response, json: bool) -> Result<(), ApiError> {
    let Response::Reloaded { changed, needs_restart } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&serde_json::json!({ "changed": changed, "needs_restart": needs_restart }));
        return Ok(());
    }
    match changed.is_empty() {
        true => output::line("nothing has changed"),
        false => changed.iter().for_each(|setting| output::line(setting)),
    }
    if !needs_restart.is_empty() {
        let names = needs_restart.join(", ");
        output::line(&format!("read at a start only: {names} (`systemctl restart migd` costs no job)"));
    }
    Ok(())
}

/// The time since `unix_ms`, in words.
pub fn when(unix_ms: u64) -> String {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    let secs = (now.as_millis() as u64).saturating_sub(unix_ms) / 1000;
    let text = match secs {
        0..120 => format!("{secs} s ago"),
        120..7200 => format!("{} min ago", secs / 60),
        7200..172_800 => format!("{} h ago", secs / 3600),
        _ => format!("{} d ago", secs / 86_400),
    };
    format!("{text:>10}")
}

/// A Unix time as date and time of day in the user's zone.
pub fn clock(unix_ms: u64) -> String {
    linux::local_time::text((unix_ms / 1000) as i64).unwrap_or_else(|| "?".into())
}

/// Prints the link to the web page.
pub fn link(answer: Response, json: bool) -> Result<(), ApiError> {
    let Response::WebLogin { url, valid_secs } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&serde_json::json!({ "url": url, "valid_secs": valid_secs }));
    } else {
        output::line(&url);
    }
    Ok(())
}

/// Prints past migrations.
pub fn history(client: &mut Client, since: Option<Duration>, json: bool) -> Result<(), ApiError> {
    let answer = client.call(&Request::History { since_secs: since.map(|d| d.as_secs()) })?;
    let Response::History { migrations } = answer else { return Err(unexpected(&answer)) };
    if json {
        output::json(&migrations);
        return Ok(());
    }
    let row = |one: &api::MigrationInfo| {
        vec![clock(one.ended_unix_ms), one.job.clone(), one.cause.clone(), in_words(one)]
    };
    let rows: Vec<Vec<String>> = migrations.iter().map(row).collect();
    output::raw(&output::table(&["ENDED", "JOB", "CAUSE", "MOVE"], &rows));
    Ok(())
}
