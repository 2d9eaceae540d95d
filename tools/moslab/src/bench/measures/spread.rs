//! Measures how well three nodes are used by work that starts on one of them, with nobody's help.

use super::{Session, balancer, shares};
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use crate::bench::stats::median;
use anyhow::{Result, ensure};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

const NODES: f64 = 3.0;
const JOBS: usize = 12;

/// Measures a build with `--spread`.
pub fn make(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(Topic::Make, "a build that starts on one of three nodes");
    let Some(package) = &session.plan.package else {
        session.skip(Topic::Make, "make -j6", "no package was named with --package".into());
        return Ok(measure);
    };
    session.cluster.balance(true)?;
    let ratio = build(session, package, &mut measure)?;
    measure.want_at_least("make -j6: time on one node ÷ time with --spread", ratio.map(f64::recip), 2.2);
    session.cluster.balance(false)?;
    Ok(measure)
}

/// Measures a dozen jobs at once.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(Topic::Spread, "jobs that start on one of three nodes");
    session.cluster.balance(true)?;
    let ratio = dozen(session, &mut measure)?;
    measure.want("twelve jobs ÷ a third of their time on one node", ratio.map(|ratio| ratio * NODES), 1.25);
    session.cluster.balance(false)?;
    Ok(measure)
}

fn build(session: &Session<'_>, package: &Path, measure: &mut Measure) -> Result<Option<f64>> {
    let folder = session.cluster.file("package");
    compare(session, "make -j6", measure, |spreads| {
        let copied = Command::new("cp").arg("-aT").args([package, &folder]).status()?;
        ensure!(copied.success(), "{} cannot be copied", package.display());
        let (ms, _) =
            run_all(session, if spreads { "--spread" } else { "--home" }, &["exec make -s -j6 -C package"])?;
        let (_, sums) =
            run_all(session, "--home", &["find package -name '*.o' | sort | xargs md5sum; rm -r package"])?;
        Ok((ms, sums))
    })
}

fn dozen(session: &Session<'_>, measure: &mut Measure) -> Result<Option<f64>> {
    shares::prepare(session)?;
    let there =
        shares::JOBS.iter().filter(|(_, program, _)| balancer::has(session, program).unwrap_or(false));
    let commands: Vec<&str> = there.map(|(.., command)| *command).cycle().take(JOBS).collect();
    compare(session, "twelve jobs", measure, |moves| {
        run_all(session, if moves { "--unlock" } else { "--home" }, &commands)
    })
}

/// The time of some work, ms, and its outputs.
type Ran = (f64, Vec<Vec<u8>>);

/// Runs work on all nodes and on one, with the same results. Adds its row, and returns the median of the ratios.
fn compare(
    session: &Session<'_>,
    name: &str,
    measure: &mut Measure,
    run: impl Fn(bool) -> Result<Ran>,
) -> Result<Option<f64>> {
    eprintln!("moslab: spread: {name}, {} times", session.plan.repeat);
    let (mut one, mut all) = (Vec::new(), Vec::new());
    for _ in 0..session.plan.repeat {
        let (alone, together) = (run(false)?, run(true)?);
        ensure!(alone.1 == together.1, "{name}: the results differ");
        one.push(alone.0);
        all.push(together.0);
    }
    let ratios: Vec<f64> = all.iter().zip(&one).map(|(all, one)| all / one).collect();
    measure
        .row(name)
        .value("one_node_ms", median(&one))
        .value("three_nodes_ms", median(&all))
        .ratios("three_to_one", &ratios);
    Ok(median(&ratios))
}

/// Starts jobs at once with this option of `mosrun`, and waits for all of them.
fn run_all(session: &Session<'_>, option: &str, commands: &[&str]) -> Result<Ran> {
    let begun = Instant::now();
    let start = |command: &&str| {
        session
            .cluster
            .exec(1)
            .args(["env", "-C", "/srv", "mosrun", option, "sh", "-c", command])
            .stdout(Stdio::piped())
            .spawn()
    };
    let running: Vec<_> = commands.iter().map(start).collect::<Result<_, _>>()?;
    let mut outputs = Vec::new();
    for (job, command) in running.into_iter().zip(commands) {
        let ended = job.wait_with_output()?;
        ensure!(ended.status.success(), "`{command}` ended with {}", ended.status);
        outputs.push(ended.stdout);
    }
    Ok((begun.elapsed().as_secs_f64() * 1e3, outputs))
}
