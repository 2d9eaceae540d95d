//! Measures for how long the victim does not run, by its own clock, for different sizes, dirty rates, threads and
//! contents.

use super::Session;
use crate::bench::memory::Kind;
use crate::bench::moves::{Look, Moved, PLAIN, Runs};
use crate::bench::plan::{ONE_SIZE_MIB, Plan, Topic};
use crate::bench::results::{Measure, Row};
use crate::bench::stats;
use crate::bench::subject::Spec;
use anyhow::Result;

/// Greatest freeze ÷ raw copy of the memory, for victims that write little.
const WANTED_RATIO: f64 = 0.01;
const HARDLY_DIRTY_MB_PER_S: u64 = 5;
/// Greatest growth of the freeze with memory, ms a GiB.
const WANTED_GROWTH: f64 = 2.0;
const MANY_THREADS: u32 = 16;

/// Measures the freezes.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(
        Topic::Freeze,
        "the longest gap in the victim's own clock, less that of a twin that stays; ÷ raw copy of its memory",
    );
    let mut found = Vec::new();
    for spec in specs(session.plan) {
        let Some(runs) = session.runs(Topic::Freeze, &spec, Look { twin: true, ..PLAIN })? else { continue };
        let ratio = stats::median(ratios(&runs));
        let freeze_ms = runs.median(Moved::freeze_ms);
        measure.rows.push(row(&spec, &runs));
        measure.show(format!("freeze, {spec}, ms"), freeze_ms);
        found.push((spec, freeze_ms, ratio));
    }
    want_ratios(&mut measure, session.plan, &found);
    want_growth(&mut measure, session.plan, &found);
    Ok(measure)
}

type Found = (Spec, Option<f64>, Option<f64>);

/// Victims of all sizes and rates, and at one size also victims with many threads and with other contents.
fn specs(plan: &Plan) -> Vec<Spec> {
    let random = |mib, rate| Spec { dirty_mb_per_s: rate, ..Spec::synthetic(Kind::Random, mib) };
    let by_size = plan.sizes.iter().flat_map(|mib| plan.rates.iter().map(|rate| random(*mib, *rate)));
    let mut specs: Vec<Spec> = by_size.collect();
    let highest = plan.rates.iter().copied().max().unwrap_or(0);
    let with_threads = plan.rates.iter().filter(|rate| !plan.short || **rate == highest);
    specs.extend(with_threads.map(|rate| Spec { threads: MANY_THREADS, ..random(plan.size_mib, *rate) }));
    if !plan.short {
        let dirty_mb_per_s = highest.min(HARDLY_DIRTY_MB_PER_S);
        let other = |kind| Spec { dirty_mb_per_s, ..Spec::synthetic(kind, plan.size_mib) };
        specs.extend([Kind::Text, Kind::HalfZero].map(other));
    }
    specs
}

fn ratios(runs: &Runs) -> Vec<f64> {
    runs.ratios(Moved::freeze_ms, |raw| raw.ms)
}

fn row(spec: &Spec, runs: &Runs) -> Row {
    let mut row = Row::of(spec, runs);
    let freezes: Vec<f64> = runs.moves().map(Moved::freeze_ms).collect();
    row.value("felt_ms", runs.median(Moved::felt_ms))
        .value("twin_ms", runs.median(|moved| moved.twin_ms.map_or(0.0, |(longest, _)| longest)))
        .value("freeze_ms", stats::median(&freezes))
        .value("worst_freeze_ms", stats::worst(&freezes))
        .value("held_up_ms", runs.median(Moved::held_up_ms))
        .value("mover_freeze_ms", runs.median_reported("freeze_ms"))
        .value("total_ms", runs.median(Moved::total_ms))
        .value("reached_mb_per_s", runs.median(|moved| moved.record.pages_per_s * 4096.0 / 1e6))
        .value("raw_ms", runs.raw_median(|raw| raw.ms))
        .ratios("freeze_to_raw", &ratios(runs));
    row
}

fn plain(spec: &Spec, rate: u64) -> bool {
    spec.dirty_mb_per_s == rate && spec.threads == 1 && spec.raw_kind() == Kind::Random
}

/// Adds the goals for the size of 1 GiB, or for the largest measured size below it.
fn want_ratios(measure: &mut Measure, plan: &Plan, found: &[Found]) {
    for &rate in plan.rates.iter().filter(|rate| **rate <= HARDLY_DIRTY_MB_PER_S) {
        let fitting = found.iter().filter(|(spec, ..)| plain(spec, rate) && spec.size_mib <= ONE_SIZE_MIB);
        let Some((spec, _, ratio)) = fitting.max_by_key(|(spec, ..)| spec.size_mib) else { continue };
        measure.want(format!("freeze ÷ raw copy, {spec}"), *ratio, WANTED_RATIO);
    }
}

fn want_growth(measure: &mut Measure, plan: &Plan, found: &[Found]) {
    for &rate in &plan.rates {
        let points: Vec<(u64, f64)> = found
            .iter()
            .filter(|(spec, ..)| plain(spec, rate))
            .filter_map(|(spec, freeze_ms, _)| Some((spec.size_mib, (*freeze_ms)?)))
            .collect();
        let sizes = points.iter().map(|(mib, _)| *mib);
        let (Some(small), Some(large)) = (sizes.clone().min(), sizes.max()) else { continue };
        let what = format!("growth of the freeze, ms per GiB, {small} to {large} MiB, {rate} MB/s");
        measure.want(what, stats::growth_per_gib(&points), WANTED_GROWTH);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_size_has_every_rate() {
        let plan = Plan::new(false, None, None, None);
        let specs = specs(&plan);
        for &mib in &plan.sizes {
            for &rate in &plan.rates {
                assert!(specs.iter().any(|spec| spec.size_mib == mib && plain(spec, rate)), "{mib} {rate}");
            }
        }
        assert_eq!(specs.iter().filter(|spec| spec.threads == MANY_THREADS).count(), plan.rates.len());
        let names: std::collections::BTreeSet<String> = specs.iter().map(Spec::to_string).collect();
        assert_eq!(names.len(), specs.len(), "none twice");
    }

    #[test]
    fn goals_are_of_the_sizes_that_were_measured() {
        let plan = Plan::new(false, None, Some(vec![64, 1024, 4096]), Some(vec![0, 50]));
        let found: Vec<Found> = [(64, 0, 4.0), (1024, 0, 5.0), (4096, 0, 10.0), (64, 50, 4.0)]
            .map(|(mib, rate, ms)| {
                let spec = Spec { dirty_mb_per_s: rate, ..Spec::synthetic(Kind::Random, mib) };
                (spec, Some(ms), Some(ms / 1000.0))
            })
            .to_vec();
        let mut measure = Measure::new(Topic::Freeze, "");
        want_ratios(&mut measure, &plan, &found);
        want_growth(&mut measure, &plan, &found);
        let values: Vec<Option<f64>> = measure.goals.iter().map(|goal| goal.value).collect();
        assert_eq!(values, [Some(0.005), Some(6.0 / 3.9375), None]);
    }
}
