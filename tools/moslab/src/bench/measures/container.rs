//! Measures for how long a container stands still when it moves, against the time that its dump and its restore take.

use super::Session;
use crate::bench::cluster::Cluster;
use crate::bench::memory::Kind;
use crate::bench::plan::Topic;
use crate::bench::record::Record;
use crate::bench::results::Measure;
use crate::bench::stats;
use crate::bench::subject::Spec;
use anyhow::{Context, Result, bail, ensure};

/// Greatest freeze of a move ÷ the time of a dump and a restore.
const WANTED_RATIO: f64 = 0.05;
const SCRIPT: &str = include_str!("../programs/container.sh");

pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(
        Topic::Container,
        "a victim in bubblewrap: the longest gap in its own clock; ÷ that of `migckpt dump` and `restore`",
    );
    let spec = Spec { dirty_mb_per_s: 5, ..Spec::synthetic(Kind::Random, session.plan.size_mib) };
    if !session
        .cluster
        .exec(1)
        .args(["sh", "-c", "bwrap --unshare-all --bind / / true"])
        .output()?
        .status
        .success()
    {
        session.leave_out(Topic::Container, &spec, "bubblewrap does not run here".into());
        return Ok(measure);
    }
    let all = || (0..session.plan.repeat).map(|_| gaps_ms(session.cluster, &spec)).collect();
    let Some::<(Vec<f64>, Vec<f64>)>((moves, images)) = session.attempt(Topic::Container, &spec, all)? else {
        return Ok(measure);
    };
    let ratios =
        Vec::from_iter(moves.iter().zip(&images).filter_map(|(moved, saved)| stats::ratio(*moved, *saved)));
    let row = measure.row(spec.to_string()).about(&spec);
    row.value("move_ms", stats::median(&moves)).value("image_ms", stats::median(&images));
    row.ratios("move_to_image", &ratios);
    measure.show(format!("dump and restore of a container, {spec}, ms"), stats::median(&images));
    measure.show(format!("freeze of a container, {spec}, ms"), stats::median(&moves));
    measure.want(format!("that ÷ dump and restore, {spec}"), stats::median(&ratios), WANTED_RATIO);
    Ok(measure)
}

/// The longest gaps of one victim during a move, and during a dump and a restore.
fn gaps_ms(cluster: &Cluster, spec: &Spec) -> Result<(f64, f64)> {
    let command = spec.command(cluster.fresh_number());
    let words = ["bash", "-euc", SCRIPT, "bash", cluster.name(2)].into_iter().chain(command.split(' '));
    let ran = cluster.exec(1).args(words).output()?;
    ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    let (times, record): ([u64; 4], Record) =
        serde_json::from_slice(&ran.stdout).context("the victim's last words")?;
    if let Some(wrong) = &record.wrong {
        bail!("the victim's memory is not what it should be: {wrong}");
    }
    Ok((record.longest_gap_ms(times[0], times[1]), record.longest_gap_ms(times[2], times[3])))
}
