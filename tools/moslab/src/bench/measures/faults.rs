//! Measures what checkpoints cost a job, and how soon a job goes on after a fault.

use super::Session;
use crate::bench::memory::Kind;
use crate::bench::observe::cpu_beside_ms;
use crate::bench::plan::Topic;
use crate::bench::record::{Record, freeze_ms};
use crate::bench::results::Measure;
use crate::bench::stats::{median, ratio};
use crate::bench::subject::{Spec, Subject};
use crate::bench::victim::unix_ns;
use crate::bench::worker::Worker;
use crate::control::Order;
use anyhow::Result;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The node that is cut off and killed. No other measure of its lab follows.
const DOOMED: usize = 3;
const FOLDER: &str = "checkpoints";

/// Makes all measures.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Faults, "checkpoints, and the time until a job goes on after a fault");
    for node in [1, 2] {
        freezes(session, node, &mut measure)?;
    }
    cost(session, &mut measure)?;
    recoveries(session, &mut measure)?;
    Ok(measure)
}

/// Starts a victim that gets checkpoints on request, and its twin, lets `watch` look at them, and ends them.
fn with_victim<T>(
    session: &Session<'_>,
    spec: &Spec,
    watch: impl FnOnce(&Subject<'_>) -> Result<T>,
) -> Result<Option<(T, Record, Record)>> {
    let options = format!("-A 1h -N 1 -C /srv/{FOLDER}");
    // A twin that computed would take the CPU on which the checkpoints are written.
    let twin = Spec { busy: false, quiet: spec.busy, ..spec.at_most(64) };
    let watched = session.attempt(Topic::Faults, spec, || {
        let [victim, twin] = Subject::start_with_twin(session.cluster, spec, &options, &twin)?;
        Ok((watch(&victim)?, victim.end()?, twin.end()?))
    });
    // They are large.
    let _ = std::fs::remove_dir_all(session.cluster.file(FOLDER));
    watched
}

fn freezes(session: &Session<'_>, node: usize, measure: &mut Measure) -> Result<()> {
    let (cluster, plan) = (session.cluster, session.plan);
    let spec = Spec { dirty_mb_per_s: 5, ..Spec::synthetic(Kind::Random, plan.size_mib) };
    let watched = with_victim(session, &spec, |victim| {
        cluster.migrate(&victim.job, cluster.name(node))?;
        cluster.checkpoint(&victim.job)?;
        let one = |_| {
            sleep(Duration::from_millis(if plan.short { 100 } else { 1000 }));
            Ok((unix_ns(), cluster.checkpoint(&victim.job)?, unix_ns()))
        };
        (0..plan.repeat).map(one).collect::<Result<Vec<_>>>()
    })?;
    let Some((taken, victim, twin)) = watched else { return Ok(()) };
    let felt = |&(from, _, until): &(u64, _, u64)| {
        freeze_ms(victim.longest_gap_ms(from, until), twin.longest_gap_ms(from, until))
    };
    let felt = median(taken.iter().map(felt));
    let told = median(taken.iter().map(|(_, one, _)| one.freeze_ms));
    let added = median(taken.iter().map(|(_, one, _)| one.bytes as f64 / 1e6));
    let name = format!("{spec}, {}", if node == 1 { "at home" } else { "away" });
    measure.want(format!("freeze of an incremental checkpoint, {name}, ms"), felt, 10.0);
    measure.row(name).value("freeze_ms", felt).value("told_ms", told).value("added_mb", added);
    Ok(())
}

/// Compares the time that a job with checkpoints has for its work with the same before its first checkpoint. The CPU time
/// of the writing is told apart: the job loses that too if no other CPU is free.
fn cost(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let every = Duration::from_millis(if session.plan.short { 1000 } else { 30_000 });
    let spec =
        Spec { dirty_mb_per_s: 50, busy: true, ..Spec::synthetic(Kind::Random, session.plan.size_mib) };
    let watched = with_victim(session, &spec, |victim| {
        let begun = unix_ns();
        sleep(every);
        let first = unix_ns();
        session.cluster.checkpoint(&victim.job)?;
        let beside_ms = || cpu_beside_ms(session.cluster, victim.pid);
        let (from, used_ms) = (unix_ns(), beside_ms());
        // A victim's record holds nine intervals with their checkpoints.
        for _ in 0..session.plan.repeat.min(7) {
            sleep(every);
            session.cluster.checkpoint(&victim.job)?;
        }
        let until = unix_ns();
        Ok(([(begun, first), (from, until)], ratio(beside_ms() - used_ms, (until - from) as f64 / 1e6)))
    })?;
    let Some(((times, beside), victim, _)) = watched else { return Ok(()) };
    let [before, with] = times.map(|(from, until)| victim.share_at_work(from, until));
    let slower_pct =
        before.zip(with).and_then(|(before, with)| ratio(with, before)).map(|part| (1.0 - part) * 100.0);
    measure
        .row(format!("{spec}, every {every:?}"))
        .value("slower_pct", slower_pct)
        .value("cpu_beside_pct", beside.map(|part| part * 100.0));
    measure.want("cost of checkpoints for a job that dirties 50 MB/s, per cent", slower_pct, 2.0);
    Ok(())
}

fn recoveries(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let (cluster, mut healed, mut killed) = (session.cluster, Vec::new(), Vec::new());
    let node = || cluster.name(DOOMED).to_string();
    let answer_ms = |echo: &mut Worker<'_>, order: Order| -> Result<f64> {
        let begun = Instant::now();
        cluster.order(&order)?;
        echo.ask("")?;
        Ok(begun.elapsed().as_secs_f64() * 1e3)
    };
    for _ in 0..session.plan.repeat.min(3) {
        let command = ["-A", "5s", "-C", FOLDER, "sh", "-c", "echo; exec cat 2>/dev/null"];
        let mut echo = Worker::start(cluster, &command)?;
        cluster.await_up(DOOMED)?;
        echo.move_to(DOOMED)?;
        echo.ask("")?;
        cluster.order(&Order::Partition { nodes: vec![node()] })?;
        sleep(Duration::from_millis(if session.plan.short { 500 } else { 5000 }));
        healed.push(answer_ms(&mut echo, Order::Heal)?);
        killed.push(answer_ms(&mut echo, Order::Kill { node: node() })?);
        cluster.order(&Order::Restart { node: node(), daemon_only: false })?;
    }
    measure
        .row("cat, with pipes to home")
        .value("link_back_ms", median(&healed))
        .value("host_killed_ms", median(&killed));
    measure.want("from the link's return to the job's next output, ms", median(&healed), 500.0);
    measure.want("from the host's death to the job's next output, ms", median(&killed), 3000.0);
    Ok(())
}
