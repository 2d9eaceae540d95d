//! Measures `mosctl flows`. Redis runs on node 1, has its clients on node 3, and is watched from node 2.

use super::Session;
use super::network::{Redis, has, run};
use crate::bench::cluster::signal;
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use crate::bench::stats;
use crate::bench::subject::PATIENCE;
use crate::wait;
use anyhow::{Context, Result};
use nix::sys::signal::Signal;
use std::process::Stdio;

const LOOK: &str = "mosctl flows --cluster --json";

/// Does `work` while a script runs on a node.
fn beside<T>(
    session: &Session<'_>,
    node: usize,
    script: &str,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let mut child = session.cluster.exec(node).args(["bash", "-c", script]).stdout(Stdio::null()).spawn()?;
    let done = work();
    signal(&child, Signal::SIGTERM);
    child.wait()?;
    done
}

pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(Topic::Flows, "`mosctl flows --cluster` of Redis");
    if !has(session, "redis-server redis-benchmark") {
        session.skip(Topic::Flows, "Redis", "it is not installed".into());
        return Ok(measure);
    }
    let (cluster, repeat) = (session.cluster, session.plan.repeat);
    let (connections, requests) = if session.plan.short { (100, 2000) } else { (10_000, 200_000) };
    let redis = Redis::start(cluster, None, 0)?;

    let watched = || beside(session, 2, &format!("while {LOOK}; do sleep 1; done"), || redis.rate(requests));
    let turn = |_| {
        let (first, second) = (redis.rate(requests)?, watched()?);
        let (third, fourth) = (watched()?, redis.rate(requests)?);
        Ok((first + fourth) / (second + third))
    };
    let ratios: Vec<f64> = (0..repeat).map(turn).collect::<Result<_>>()?;
    measure.row("a busy Redis").ratios("watched_to_unwatched", &ratios);
    measure.want("time of a busy Redis, watched each second ÷ unwatched", stats::median(&ratios), 1.02);

    // Each turn has new connections, so that nothing is known of them. Those of the last one must not keep their ports.
    run(cluster, 3, "echo 0 >/proc/sys/net/ipv4/tcp_max_tw_buckets")?;
    let idle = format!("ulimit -n 16384; exec redis-benchmark -h {} -I -c {connections}", cluster.address(1));
    let all_are_there = format!(
        "redis-cli -h {} info clients | grep ^connected_clients:{}",
        cluster.address(1),
        connections + 1
    );
    let look = || {
        wait::until(PATIENCE, 100, || run(cluster, 3, &all_are_there).ok())
            .context("the clients have not connected")?;
        let timed = format!(
            "TIMEFORMAT=%R; {{ time {LOOK} >/srv/flows; }} 2>&1; test $(grep -o '\"job\"' /srv/flows | wc -l) -ge {connections}"
        );
        Ok(run(cluster, 2, &timed)?.trim().parse()?)
    };
    let secs: Vec<f64> = (0..repeat).map(|_| beside(session, 3, &idle, look)).collect::<Result<_>>()?;
    measure.want(format!("first look at {connections} connections, s"), stats::median(&secs), 0.3);
    Ok(measure)
}
