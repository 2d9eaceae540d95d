//! Measures how much slower a job is while its memory is copied: work done for each second of its own CPU time, before
//! the move ÷ during the part of it in which the job runs.
//!
//! The job's own CPU time counts because the mover takes a core of the same machine here. It includes the cost of
//! writes that the kernel has to track. It also includes what any neighbour costs (caches, a hypervisor that takes the
//! CPU away). The same job beside a raw copy, without a move, shows how much that is.

use super::Session;
use crate::bench::memory::Kind;
use crate::bench::moves::{Look, Moved, PLAIN};
use crate::bench::plan::Topic;
use crate::bench::raw;
use crate::bench::record::Record;
use crate::bench::results::Measure;
use crate::bench::stats;
use crate::bench::subject::{Spec, Subject};
use crate::bench::victim::unix_ns;
use anyhow::Result;
use std::time::Duration;

const WANTED: f64 = 1.08;
/// Dirty rate of the victim: 10,000 pages a second.
const DIRTY_MB_PER_S: u64 = 41;
/// A shorter part of a move gives no usable figure.
const SHORTEST_NS: u64 = 50_000_000;

/// Measures the slow-down.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let what =
        "work per second of the victim's own CPU time, before the move ÷ during it, until it is frozen";
    let mut measure = Measure::new(Topic::Slowdown, what);
    let spec = Spec {
        busy: true,
        dirty_mb_per_s: DIRTY_MB_PER_S,
        ..Spec::synthetic(Kind::Random, session.plan.size_mib)
    };
    let before = Duration::from_millis(if session.plan.short { 500 } else { 2000 });
    let Some(all) = session.moves(Topic::Slowdown, &spec, Look { before, ..PLAIN })? else {
        return Ok(measure);
    };
    let beside = || (0..session.plan.repeat).map(|_| beside_raw_copy(session, &spec, before)).collect();
    let beside: Option<Vec<Option<f64>>> = session.attempt(Topic::Slowdown, &spec, beside)?;
    let ratios: Vec<f64> = all.iter().filter_map(|moved| slowdown(moved, before)).collect();
    let running: Vec<f64> = all.iter().map(|moved| running_ns(moved) as f64 / 1e6).collect();
    if ratios.is_empty() {
        let reason =
            "the job was frozen before anything could be measured: the move did not copy while it ran";
        session.leave_out(Topic::Slowdown, &spec, reason.into());
    }
    measure
        .row(spec.to_string())
        .about(&spec)
        .value("running_ms", stats::median(&running))
        .ratios("before_to_during", &ratios)
        .value("beside_raw_copy", stats::median(beside.into_iter().flatten().flatten()));
    measure.want(format!("slow-down, {spec}"), stats::median(&ratios), WANTED);
    Ok(measure)
}

/// Time from the request to the freeze, which is the longest gap.
fn running_ns(moved: &Moved) -> u64 {
    let asked = &moved.asked;
    let freeze = moved.record.longest_gap(asked.from_ns, asked.until_ns);
    freeze.map_or(asked.until_ns, |gap| gap.start_ns).saturating_sub(asked.from_ns)
}

fn slowdown(moved: &Moved, before: Duration) -> Option<f64> {
    let (from_ns, running_ns) = (moved.asked.from_ns, running_ns(moved));
    if running_ns < SHORTEST_NS {
        return None;
    }
    before_to_during(&moved.record, before, from_ns, from_ns + running_ns)
}

fn before_to_during(record: &Record, before: Duration, from_ns: u64, until_ns: u64) -> Option<f64> {
    let before = record.work_per_cpu_s(from_ns.saturating_sub(before.as_nanos() as u64), from_ns)?;
    stats::ratio(before, record.work_per_cpu_s(from_ns, until_ns)?)
}

/// The slow-down of a job that stays, while as many bytes are copied beside it.
fn beside_raw_copy(session: &Session<'_>, spec: &Spec, before: Duration) -> Result<Option<f64>> {
    let subject = Subject::start(session.cluster, spec)?;
    std::thread::sleep(before);
    let from_ns = unix_ns();
    raw::copy(session.cluster, spec.size_mib << 20, spec.raw_kind())?;
    let until_ns = unix_ns();
    Ok(before_to_during(&subject.end()?, before, from_ns, until_ns))
}
