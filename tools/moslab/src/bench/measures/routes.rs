//! Measures routes. Nodes 1 to 3 have the copies, and node 4 is drained and has the clients.

use super::Session;
use super::network::{has, run};
use crate::bench::cluster::Cluster;
use crate::bench::plan::Topic;
use crate::bench::queues::SHARED;
use crate::bench::results::Measure;
use crate::bench::stats;
use crate::bench::subject::PATIENCE;
use crate::control::Order;
use crate::wait;
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::process::Stdio;
use std::time::Duration;

const PROGRAMS: [(&str, &str); 3] = [
    ("routes.sh", include_str!("../programs/routes.sh")),
    ("application.py", include_str!("../programs/application.py")),
    ("outage.py", include_str!("../programs/outage.py")),
];
const CLIENTS: usize = 4;

fn sh(cluster: &Cluster, node: usize, script: &str) -> Result<String> {
    run(cluster, node, &format!("cd {SHARED}; {script}"))
}

/// Calls a function of `routes.sh` outside of the node's share of the CPUs, where the cluster's proxy is too.
fn unlimited(cluster: &Cluster, node: usize, words: &str) -> Result<String> {
    let ran = cluster
        .exec_unlimited(node)
        .args(["bash", "-c", &format!("cd {SHARED}; bash routes.sh {words}")])
        .output()?;
    ensure!(ran.status.success(), "`{words}` has failed: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?)
}

/// The requests a second and the 99th percentile in ms at a port of node 1. Each connection pauses between two requests.
fn load(cluster: &Cluster, port: u16, connections: u32, secs: u32, pause_ms: u32) -> Result<[f64; 2]> {
    let words = format!("load {}:{port} {connections} {secs} {pause_ms}", cluster.address(1));
    serde_json::from_str(&unlimited(cluster, CLIENTS, &words)?).context("the words of wrk")
}

pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let (cluster, mut measure) =
        (session.cluster, Measure::new(Topic::Routes, "three copies of a web server behind a route"));
    if !has(session, "haproxy nginx wrk python3") {
        session.skip(Topic::Routes, "HAProxy, nginx and wrk", "one is not installed".into());
        return Ok(measure);
    }
    for (name, text) in PROGRAMS {
        std::fs::write(cluster.file(name), text)?;
    }
    let address = Ipv4Addr::from_bits(cluster.address(1).to_bits() & !0xff | 200);
    sh(cluster, 1, &format!("cp /srv/*.sh /srv/*.py .; mosctl drain {}", cluster.name(CLIENTS)))?;
    sh(
        cluster,
        1,
        "mosctl service start quick -n 3 -- bash -c 'exec bash routes.sh quick $PORT'; mosctl route add 8080 quick",
    )?;
    throughput(session, &mut measure)?;
    crowded(session, &mut measure)?;
    deaths(session, address, &mut measure).map(|()| measure)
}

fn throughput(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let (cluster, secs) = (session.cluster, if session.plan.short { 1 } else { 3 });
    // These copies get into the proxy as later ones do: through its runtime API.
    sh(cluster, 1, "mosctl service restart quick")?;
    unlimited(cluster, 1, "by_hand 9080 $(bash routes.sh copies quick)")?;
    let rate = |port| load(cluster, port, 32, secs, 0).map(|[rate, _]| rate);
    let turn = |_| {
        let [ours, by_hand, by_hand_again, ours_again] = [rate(8080)?, rate(9080)?, rate(9080)?, rate(8080)?];
        Ok((ours + ours_again) / (by_hand + by_hand_again))
    };
    let ratios: Vec<f64> = (0..session.plan.repeat).map(turn).collect::<Result<_>>()?;
    measure.row("nginx").ratios("route_to_by_hand", &ratios);
    measure.want_at_least("requests a second ÷ HAProxy configured by hand", stats::median(&ratios), 0.95);
    sh(cluster, 1, "kill $(cat /srv/9080.pid)").map(drop)
}

/// Both sides have the same application on three nodes. Each is loaded from the tenth second of the crowd on.
fn crowded(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let (cluster, secs) = (session.cluster, if session.plan.short { 1 } else { 8 });
    sh(
        cluster,
        1,
        "mosctl service start app -n 3 -- sh -c 'exec python3 application.py $PORT'; mosctl route add 8081 app",
    )?;
    for node in 1..=3 {
        sh(cluster, node, "python3 application.py 7000 >/dev/null 2>&1 & echo $! >/srv/static.pid")?;
    }
    let fixed = [1, 2, 3].map(|node| format!("{}:7000", cluster.address(node))).join(" ");
    unlimited(cluster, 1, &format!("by_hand 9081 {fixed}"))?;
    sh(
        cluster,
        3,
        "mosrun --detach -h -J crowd -o /dev/null sh -c 'for _ in 1 2 3 4 5 6; do yes & done; wait'",
    )?;
    std::thread::sleep(Duration::from_secs(10));
    let turn = |_| Ok([load(cluster, 8081, 6, secs, 20)?[1], load(cluster, 9081, 6, secs, 20)?[1]]);
    let turns: Result<Vec<[f64; 2]>> = (0..session.plan.repeat).map(turn).collect();
    sh(cluster, 3, "mosctl kill job:crowd; mosctl service stop app")?;
    (1..=3).try_for_each(|node| {
        sh(cluster, node, "kill $(cat /srv/static.pid /srv/9081.pid 2>/dev/null)").map(drop)
    })?;
    let turns = turns?;
    let [ours, theirs] = [0, 1].map(|at| stats::median(turns.iter().map(|turn| turn[at])));
    measure.row("a crowded node").value("p99_ms", ours).value("static_p99_ms", theirs);
    let ratio = stats::median(turns.iter().map(|[ours, theirs]| ours / theirs));
    measure.want("99th percentile beside a crowded node ÷ static `leastconn`", ratio, 0.5);
    Ok(())
}

/// Node 2 has the route's address and a copy, and falls silent under load.
fn deaths(session: &Session<'_>, address: Ipv4Addr, measure: &mut Measure) -> Result<()> {
    let (cluster, [first, victim, third]) =
        (session.cluster, [1, 2, 3].map(|node| session.cluster.name(node)));
    let until = |script: &str| {
        wait::until(PATIENCE, 200, || sh(cluster, 1, script).ok())
            .with_context(|| format!("`{script}` keeps failing"))
    };
    sh(cluster, 1, &format!("mosctl route add 8082 quick --address {address}"))?;
    let turn = |_| {
        sh(cluster, 1, &format!("mosctl drain {first}; mosctl drain {third}"))?;
        until(&format!("mosctl route list | grep 'on {victim}'"))?;
        sh(cluster, 1, &format!("mosctl undrain {first}; mosctl undrain {third}"))?;
        until(&format!("mosctl service list | grep 'healthy *{victim}'"))?;
        let mut command = cluster.exec(CLIENTS);
        command.args([
            "python3",
            &format!("{SHARED}/outage.py"),
            &format!("{}:8080", cluster.address(1)),
            &format!("{address}:8082"),
        ]);
        let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(client.stdout.take().context("no output")?).lines();
        lines.next();
        std::thread::sleep(Duration::from_secs(2));
        cluster.order(&Order::Partition { nodes: vec![victim.into()] })?;
        cluster.order(&Order::Kill { node: victim.into() })?;
        let restored = sh(cluster, 1, &format!("timeout 60 bash routes.sh restored quick {victim}"));
        // This closes the client's input.
        client.wait()?;
        let [at_node, at_address]: [f64; 2] =
            serde_json::from_str(&lines.next().context("the client has told nothing")??)?;
        cluster.order(&Order::Restart { node: victim.into(), daemon_only: false })?;
        cluster.order(&Order::Heal)?;
        cluster.await_up(2)?;
        Ok([at_node, at_address, restored?.trim().parse()?])
    };
    let turns: Vec<[f64; 3]> = (0..session.plan.repeat).map(turn).collect::<Result<_>>()?;
    let worst = |at: usize| stats::worst(turns.iter().map(|turn| turn[at]));
    measure.want("longest time in which new requests fail after a node's death, s", worst(0), 1.0);
    measure.want("the same at the route's address, which that node has had, s", worst(1), 1.0);
    measure.want("longest time from `down` until all copies answer again, s", worst(2), 5.0);
    Ok(())
}
