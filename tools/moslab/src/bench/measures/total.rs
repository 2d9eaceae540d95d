//! Measures a whole move over a fast link, against a raw copy.

use super::super::memory::Kind;
use super::super::moves::{Moved, PLAIN, Runs};
use super::super::plan::Topic;
use super::super::results::{Measure, Row};
use super::super::stats;
use super::super::subject::Spec;
use super::Session;
use anyhow::Result;

const WANTED: f64 = 1.3;

/// Measures the moves.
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
pub fn ratio(runs: Option<&Runs>) -> Option<f64> {
    stats::median(&ratios(runs?))
}

fn ratios(runs: &Runs) -> Vec<f64> {
    runs.ratios(Moved::total_ms, |raw| raw.ms)
}

/// The row with the figures of whole moves.
pub fn row(spec: &Spec, runs: &Runs) -> Row {
    let mib = |name| runs.median_reported(name).map(|bytes: f64| bytes / 1_048_576.0);
    let mut row = Row::of(spec, runs);
    row.value("total_ms", runs.median(Moved::total_ms))
        .value("sent_mib", mib("bytes"))
        .value("on_wire_mib", mib("wire_bytes"))
        .value("raw_ms", runs.raw_median(|raw| raw.ms))
        .ratios("total_to_raw", &ratios(runs));
    row
}
