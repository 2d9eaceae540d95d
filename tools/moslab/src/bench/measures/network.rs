//! Measures servers and MPI ranks that are away. Servers have their home on node 1, move to node 2, and have their clients on node 3.

use super::Session;
use crate::bench::cluster::Cluster;
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use crate::bench::stats;
use crate::bench::subject::PATIENCE;
use crate::wait;
use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::process::{Child, Stdio};
use std::time::Duration;

const PAUSES: &str = include_str!("../programs/pauses.py");
const RANKS: [&str; 2] = [include_str!("../programs/ranks.c"), include_str!("../programs/ranks.sh")];

/// Time for which a server is watched before and after a move.
const SETTLE: Duration = Duration::from_millis(150);

pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Network, "Redis and two ranks of Open MPI, as their clients and peers see them");
    match has(session, "redis-server redis-benchmark python3") {
        true => servers(session, &mut measure)?,
        false => session.skip(Topic::Network, "Redis", "it is not installed".into()),
    }
    ranks(session, Topic::Network, &mut measure).map(|()| measure)
}

pub fn trusted(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Trusted, "two ranks of Open MPI, with the setting `trusted_network`");
    ranks(session, Topic::Trusted, &mut measure).map(|()| measure)
}

pub fn has(session: &Session<'_>, programs: &str) -> bool {
    run(session.cluster, 1, &format!("for one in {programs}; do command -v $one; done")).is_ok()
}

pub fn run(cluster: &Cluster, node: usize, script: &str) -> Result<String> {
    let ran = cluster.exec(node).args(["bash", "-euc", script]).output()?;
    ensure!(ran.status.success(), "`{script}` has failed: {}", String::from_utf8_lossy(&ran.stderr));
    Ok(String::from_utf8(ran.stdout)?)
}

/// Redis as the job `db`, which ends when this is dropped.
pub struct Redis<'a> {
    cluster: &'a Cluster,
    address: Ipv4Addr,
    job: Child,
}

impl Redis<'_> {
    /// `own`: its own address. `others`: the number of further processes in its job.
    pub fn start(cluster: &Cluster, own: Option<Ipv4Addr>, others: u32) -> Result<Redis<'_>> {
        let server = "exec redis-server --protected-mode no --save '' --maxclients 12000";
        let script =
            format!("ulimit -n 16384; cd /srv; for _ in $(seq {others}); do sleep inf & done; {server}");
        let mut command = cluster.exec(1);
        command
            .args(["mosrun", "-J", "db"])
            .args(own.map(|own| format!("--address={own}")))
            .args(["bash", "-c", &script]);
        let redis = Redis {
            cluster,
            address: own.unwrap_or(cluster.address(1)),
            job: command.stdout(Stdio::null()).spawn()?,
        };
        let answers = || run(cluster, 3, &format!("redis-cli -h {} ping", redis.address)).ok();
        wait::until(PATIENCE, 50, answers).context("Redis has not started").map(|_| redis)
    }

    fn move_to(&self, node: usize) -> Result<()> {
        self.cluster.migrate("db", self.cluster.name(node)).map(drop)
    }

    /// Requests a second of ten clients.
    pub fn rate(&self, requests: u32) -> Result<f64> {
        let said = run(
            self.cluster,
            3,
            &format!("redis-benchmark -h {} -t get -c 10 -n {requests} --csv", self.address),
        )?;
        said.lines()
            .last()
            .and_then(|line| line.split('"').nth(3)?.parse().ok())
            .context("redis-benchmark has told no rate")
    }

    /// The longest wait of a client while the server leaves home, ms.
    fn pause_ms(&self, connections: u32) -> Result<f64> {
        let mut command = self.cluster.exec(3);
        command.args(["python3", "-c", PAUSES, &self.address.to_string(), &connections.to_string()]);
        let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(client.stdout.take().context("no output")?).lines();
        lines.next();
        std::thread::sleep(SETTLE);
        let moved = self.move_to(2);
        std::thread::sleep(SETTLE);
        // This closes the client's input.
        ensure!(client.wait()?.success(), "a client has lost its connection");
        moved.and_then(|()| self.move_to(1))?;
        Ok(lines.next().context("the client has told no time")??.parse()?)
    }
}

impl Drop for Redis<'_> {
    fn drop(&mut self) {
        let _ = run(self.cluster, 1, "mosctl kill -s KILL job:db");
        let _ = self.job.wait();
    }
}

fn servers(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let (cluster, turns) = (session.cluster, 0..session.plan.repeat);
    let requests = if session.plan.short { 2000 } else { 40_000 };
    let own = Ipv4Addr::from_bits(cluster.address(1).to_bits() & !0xff | 200);
    for (own, what, wanted) in [(None, "home's address", 0.25), (Some(own), "its own address", 0.9)] {
        let redis = Redis::start(cluster, own, 0)?;
        let turn = |_| {
            let at_home = redis.rate(requests)?;
            let away = redis.move_to(2).and_then(|()| redis.rate(requests))?;
            redis.move_to(1).map(|()| away / at_home)
        };
        let ratios: Vec<f64> = turns.clone().map(turn).collect::<Result<_>>()?;
        measure.row(format!("Redis at {what}")).ratios("away_to_home", &ratios);
        measure.want_at_least(
            format!("requests of Redis away ÷ at home, {what}"),
            stats::median(&ratios),
            wanted,
        );
        for (connections, wanted) in
            [(100, 25.0), (1000, 100.0)].into_iter().take(if session.plan.short { 1 } else { 2 })
        {
            let pauses: Vec<f64> =
                turns.clone().map(|_| redis.pause_ms(connections)).collect::<Result<_>>()?;
            measure.want(
                format!("a client's pause in a move, {what}, {connections} connections, ms"),
                stats::median(&pauses),
                wanted,
            );
        }
    }
    let redis = Redis::start(cluster, None, 19)?;
    let pauses: Vec<f64> = turns.map(|_| redis.pause_ms(1)).collect::<Result<_>>()?;
    measure.want("a client's pause in a move of 20 processes, ms", stats::median(&pauses), 50.0);
    Ok(())
}

fn ranks(session: &Session<'_>, topic: Topic, measure: &mut Measure) -> Result<()> {
    if !has(session, "mpicc.openmpi mpiexec.openmpi") {
        session.skip(topic, "Open MPI", "it is not installed".into());
        return Ok(());
    }
    let (cluster, part) = (session.cluster, if session.plan.short { "32" } else { "1" });
    for node in 1..=3 {
        let compile = r#"printf %s "$0" | mpicc.openmpi -O2 -DPART=$1 -x c -o /srv/ranks -"#;
        let compiled = cluster.exec(node).args(["sh", "-c", compile, RANKS[0], part]).status()?;
        ensure!(compiled.success(), "the ranks' program cannot be compiled");
    }
    let turn = |_| {
        let mut listener = cluster.exec(2).args(["/srv/ranks", "listen"]).stdout(Stdio::null()).spawn()?;
        let plain_us: f64 = run(cluster, 3, &format!("/srv/ranks {}", cluster.address(2)))?.trim().parse()?;
        listener.wait()?;
        let said = run(cluster, 1, &format!("set {} {}\n{}", cluster.name(2), cluster.name(3), RANKS[1]))?;
        let [pause_ms, trip_us, mbit]: [f64; 3] =
            serde_json::from_str(&said).context("the ranks' last words")?;
        Ok([pause_ms, trip_us, trip_us / plain_us, mbit])
    };
    let all: Vec<[f64; 4]> = (0..session.plan.repeat).map(turn).collect::<Result<_>>()?;
    let [pause_ms, trip_us, ratio, mbit] =
        [0, 1, 2, 3].map(|at| stats::median(all.iter().map(|one| one[at])));
    measure
        .row("two ranks")
        .value("pause_ms", pause_ms)
        .value("round_trip_us", trip_us)
        .value("mbit_per_s", mbit);
    measure.show("round trip of two ranks on two hosts, µs", trip_us);
    measure.want("that ÷ TCP between these nodes", ratio, if topic == Topic::Trusted { 1.5 } else { 10.0 });
    match session.plan.link_mbit_per_s {
        Some(link) => {
            measure.want_at_least("their bandwidth ÷ the link's", mbit.map(|mbit| mbit / link), 0.9)
        }
        None => measure.show("their bandwidth, Mbit/s", mbit),
    }
    measure.want("a rank's pause when its peer with 256 MiB moves, ms", pause_ms, 50.0);
    Ok(())
}
