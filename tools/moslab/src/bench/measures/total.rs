//! Measures whole moves, against raw copies over the same link.

use super::Session;
use crate::bench::memory::Kind;
use crate::bench::moves::{self, Moved, PLAIN, Runs};
use crate::bench::plan::Topic;
use crate::bench::results::{Measure, Row};
use crate::bench::subject::{Content, Spec, Subject};
use crate::bench::{raw, stats};
use anyhow::Result;
use std::process::Stdio;

const WANTED: f64 = 1.3;

/// Measures moves over a fast link.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let what = "from the question to the answer; ÷ raw copy of its memory over the same link";
    let mut measure = Measure::new(Topic::Total, what);
    for kind in [Kind::Random, Kind::Text, Kind::HalfZero] {
        let spec = Spec { quiet: true, ..Spec::synthetic(kind, session.plan.size_mib) };
        let runs = session.runs(Topic::Total, &spec, PLAIN)?;
        if kind == Kind::Random {
            measure.want(format!("total ÷ raw copy, {spec}"), ratio(runs.as_ref()), WANTED);
        }
        measure
            .show(format!("total, {spec}, ms"), runs.as_ref().and_then(|runs| runs.median(Moved::total_ms)));
        measure.rows.extend(runs.map(|runs| row(&spec, &runs)));
    }
    Ok(measure)
}

/// The median of total ÷ raw copy, if it was measured.
fn ratio(runs: Option<&Runs>) -> Option<f64> {
    stats::median(ratios(runs?))
}

fn ratios(runs: &Runs) -> Vec<f64> {
    runs.ratios(Moved::total_ms, |raw| raw.ms)
}

/// The row with the figures of whole moves.
fn row(spec: &Spec, runs: &Runs) -> Row {
    let mib = |name| runs.median_reported(name).map(|bytes: f64| bytes / 1_048_576.0);
    let mut row = Row::of(spec, runs);
    row.value("total_ms", runs.median(Moved::total_ms))
        .value("sent_mib", mib("bytes"))
        .value("on_wire_mib", mib("wire_bytes"))
        .value("raw_ms", runs.raw_median(|raw| raw.ms))
        .ratios("total_to_raw", &ratios(runs));
    row
}

const WANTED_ON_SLOW_LINK: f64 = 1.0 / 2.5;

/// Measures a move over a slow link.
pub fn link(session: &Session<'_>) -> Result<Measure> {
    let what =
        "over a slow link (tbf, --bandwidth), from the question to the answer; ÷ raw copy over the same link";
    let mut measure = Measure::new(Topic::Link, what);
    let spec = Spec { quiet: true, ..Spec::synthetic(Kind::Text, session.plan.link_mib) };
    let runs = session.runs(Topic::Link, &spec, PLAIN)?;
    measure.want(format!("total ÷ raw copy, {spec}"), ratio(runs.as_ref()), WANTED_ON_SLOW_LINK);
    measure.rows.extend(runs.map(|runs| row(&spec, &runs)));
    Ok(measure)
}

const WANTED_OF_HEAPS: f64 = 0.6;

/// Measures real programs at work: `python3` with many objects, and `sqlite3` in memory.
pub fn heaps(session: &Session<'_>) -> Result<Measure> {
    let what = "real programs at work, from the question to the answer; ÷ raw copy of their resident memory";
    let mut measure = Measure::new(Topic::Heaps, what);
    for memory in [Content::Python, Content::Sqlite] {
        let spec = Spec::new(memory, session.plan.heap_mib);
        if !can_run(session, &spec)? {
            continue;
        }
        let found = session.attempt(Topic::Heaps, &spec, || heap_runs(session, &spec))?;
        let ratio = ratio(found.as_ref().map(|(runs, _)| runs));
        measure.want(format!("total ÷ raw copy, {spec}"), ratio, WANTED_OF_HEAPS);
        let Some((runs, rss_bytes)) = found else { continue };
        let mut row = row(&spec, &runs);
        row.value("resident_mib", Some(rss_bytes as f64 / 1_048_576.0));
        measure.rows.push(row);
    }
    Ok(measure)
}

/// Starts a first victim to learn its resident size, which the raw copies need. The next victims differ only in the
/// numbers that they hold.
fn heap_runs(session: &Session<'_>, spec: &Spec) -> Result<(Runs, u64)> {
    let (cluster, plan) = (session.cluster, session.plan);
    let first = Subject::start(cluster, spec)?;
    let bytes = first.rss_bytes()?;
    first.end()?;
    let copy = || raw::copy(cluster, bytes, Kind::Random);
    let runs = Runs::make(plan.repeat, plan.short, copy, || moves::out(cluster, spec, PLAIN))?;
    Ok((runs, bytes))
}

fn can_run(session: &Session<'_>, spec: &Spec) -> Result<bool> {
    let module = if spec.memory == Content::Sqlite { "sqlite3" } else { "json" };
    let mut look = session.cluster.exec(1);
    look.args(["python3", "-c", &format!("import {module}")]).stdout(Stdio::null()).stderr(Stdio::null());
    if look.status()?.success() {
        return Ok(true);
    }
    session.leave_out(Topic::Heaps, spec, format!("python3 with its module {module} is not installed"));
    Ok(false)
}
