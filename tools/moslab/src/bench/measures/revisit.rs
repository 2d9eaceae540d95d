//! Measures the second visit to a node, which still has most of the process' memory.

use super::Session;
use crate::bench::cluster::Asked;
use crate::bench::memory::Kind;
use crate::bench::plan::Topic;
use crate::bench::report;
use crate::bench::results::{Measure, Row};
use crate::bench::stats;
use crate::bench::subject::{Spec, Subject};
use anyhow::Result;

const WANTED: f64 = 0.15;

/// The two ways out of a victim that came home in between.
struct Visits {
    first: Asked,
    second: Asked,
}

/// Measures the second visits.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let what = "out, home, 5 % of its pages changed, out again to the same node; second ÷ first way out";
    let mut measure = Measure::new(Topic::Revisit, what);
    let spec = Spec { quiet: true, ..Spec::synthetic(Kind::Random, session.plan.size_mib) };
    let all = || (0..session.plan.repeat).map(|_| visits(session, &spec)).collect::<Result<Vec<_>>>();
    let Some(all) = session.attempt(Topic::Revisit, &spec, all)? else { return Ok(measure) };
    let median = |of: fn(&Visits) -> f64| stats::median(all.iter().map(of));
    let ratios: Vec<f64> = all.iter().filter_map(|v| stats::ratio(v.second.ms, v.first.ms)).collect();
    let mut row = Row::new(spec.to_string());
    row.subject = Some(spec.clone());
    row.report = report::medians(all.iter().map(|visits| &visits.second.report));
    let on_wire_mib = row.report.get("wire_bytes").map(|bytes| bytes / 1_048_576.0);
    row.value("first_ms", median(|visits| visits.first.ms))
        .value("second_ms", median(|visits| visits.second.ms))
        .value("second_on_wire_mib", on_wire_mib)
        .ratios("second_to_first", &ratios);
    measure.rows.push(row);
    measure.want(format!("second ÷ first visit, {spec}"), stats::median(&ratios), WANTED);
    Ok(measure)
}

fn visits(session: &Session<'_>, spec: &Spec) -> Result<Visits> {
    let (cluster, away) = (session.cluster, session.cluster.name(2));
    let mut subject = Subject::start(cluster, spec)?;
    let first = cluster.migrate(&subject.job, away)?;
    cluster.migrate(&subject.job, "home")?;
    subject.change()?;
    let second = cluster.migrate(&subject.job, away)?;
    subject.end()?;
    Ok(Visits { first, second })
}
