//! Measures what a move takes of both nodes: CPU time and memory.

use super::Session;
use crate::bench::memory::Kind;
use crate::bench::moves::{Look, Moved, PLAIN};
use crate::bench::plan::Topic;
use crate::bench::results::{Measure, Row};
use crate::bench::stats;
use crate::bench::subject::Spec;
use anyhow::Result;

const WANTED: f64 = 2.0;

/// Measures the CPU time.
pub fn cpu(session: &Session<'_>) -> Result<Measure> {
    let what = "CPU time of all processes of both nodes during a move; ÷ that of both ends of the raw copy";
    let mut measure = Measure::new(Topic::Cpu, what);
    let spec = Spec { quiet: true, ..Spec::synthetic(Kind::Random, session.plan.size_mib) };
    let runs = session.runs(Topic::Cpu, &spec, Look { costs: true, ..PLAIN })?;
    let ratios = runs.as_ref().map_or_else(Vec::new, |runs| runs.ratios(cpu_ms, |raw| raw.cpu_ms));
    measure.want(format!("CPU time ÷ that of the raw copy, {spec}"), stats::median(&ratios), WANTED);
    if let Some(runs) = runs {
        let mut row = Row::of(&spec, &runs);
        row.value("cpu_ms", runs.median(cpu_ms))
            .value("raw_cpu_ms", runs.raw_median(|raw| raw.cpu_ms))
            .ratios("cpu_to_raw", &ratios);
        measure.rows.push(row);
    }
    Ok(measure)
}

fn cpu_ms(moved: &Moved) -> f64 {
    // NaN stands for a move that was not observed. No median counts it.
    moved.cost.map_or(f64::NAN, |cost| cost.cpu_ms)
}

const WANTED_MIB: f64 = 64.0;

/// Measures the memory on either node, which should not depend on the victim's size.
pub fn memory(session: &Session<'_>) -> Result<Measure> {
    let what =
        "memory of daemons and shepherds during a move, at most, less that before it; the worst of all runs";
    let mut measure = Measure::new(Topic::Memory, what);
    for &size_mib in &session.plan.sizes {
        let spec = Spec { dirty_mb_per_s: 50, ..Spec::synthetic(Kind::Random, size_mib) };
        let look = Look { costs: true, ..PLAIN };
        let Some(all) = session.moves(Topic::Memory, &spec, look)? else { continue };
        let [home, host] = [0, 1].map(|node| most_mib(&all, node));
        measure.row(spec.to_string()).about(&spec).value("home_mib", home).value("host_mib", host);
        let worst = stats::worst([home, host].into_iter().flatten());
        measure.want(format!("extra memory on either side, MiB, {spec}"), worst, WANTED_MIB);
    }
    Ok(measure)
}

fn most_mib(all: &[Moved], node: usize) -> Option<f64> {
    let extra = all.iter().filter_map(|moved| Some(moved.cost?.extra_bytes[node] as f64 / 1_048_576.0));
    stats::worst(extra)
}
