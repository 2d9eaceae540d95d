//! The results of a benchmark: figures, goals, and measures that are missing.

use super::moves::Runs;
use super::plan::Topic;
use super::report;
use super::stats;
use super::subject::Spec;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;

/// All results. The fields are those of `--json`.
#[derive(Debug, Default, Serialize)]
pub struct Results {
    /// `--short`: the figures show that everything works, not how well.
    pub short: bool,
    /// Number of runs of each measure.
    pub repeat: u32,
    /// The measures that were made.
    pub measures: Vec<Measure>,
    /// Measures that were left out, with the reasons.
    pub skipped: Vec<Missing>,
    /// Measures that failed, with the reasons.
    pub failed: Vec<Missing>,
}

/// A measure, or a part of one, that is missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Missing {
    /// The measure.
    pub measure: Topic,
    /// The victim; empty: the whole measure is missing.
    pub subject: String,
    /// The reason, in words.
    pub reason: String,
}

/// The results of one measure.
#[derive(Debug, Serialize)]
pub struct Measure {
    /// The topic of the measure.
    pub name: Topic,
    /// Description of the measure.
    pub what: &'static str,
    /// One row for each victim.
    pub rows: Vec<Row>,
    /// The goals of the measure.
    pub goals: Vec<Goal>,
}

impl Measure {
    /// A measure without results.
    pub fn new(name: Topic, what: &'static str) -> Measure {
        Measure { name, what, rows: Vec::new(), goals: Vec::new() }
    }

    /// Adds a row without figures.
    pub fn row(&mut self, name: impl Into<String>) -> &mut Row {
        self.rows.push_mut(Row::new(name))
    }

    /// Adds a goal: the value is to be at most `wanted`.
    pub fn want(&mut self, what: impl Into<String>, value: Option<f64>, wanted: f64) {
        let reached = value.map(|value| value <= wanted);
        self.goals.push(Goal { what: what.into(), value, wanted: Some(wanted), is_least: false, reached });
    }

    /// Adds a goal: the value is to be at least `wanted`.
    pub fn want_at_least(&mut self, what: impl Into<String>, value: Option<f64>, wanted: f64) {
        let reached = value.map(|value| value >= wanted);
        self.goals.push(Goal { what: what.into(), value, wanted: Some(wanted), is_least: true, reached });
    }

    /// Adds a figure for the summary, of which nothing is wanted.
    pub fn show(&mut self, what: impl Into<String>, value: Option<f64>) {
        self.goals.push(Goal { what: what.into(), value, wanted: None, is_least: false, reached: None });
    }
}

/// The figures of one victim.
#[derive(Debug, Serialize)]
pub struct Row {
    /// The victim in words.
    pub name: String,
    /// The kind of victim.
    pub subject: Option<Spec>,
    /// Figures by name. The names end with the units.
    #[serde(serialize_with = "in_order")]
    pub values: Vec<(&'static str, f64)>,
    /// Medians of all numbers in the mover's reports.
    pub report: BTreeMap<String, f64>,
}

impl Row {
    /// A row without figures.
    pub fn new(name: impl Into<String>) -> Row {
        Row { name: name.into(), subject: None, values: Vec::new(), report: BTreeMap::new() }
    }

    /// A row with the medians of a victim's reports.
    pub fn of(spec: &Spec, runs: &Runs) -> Row {
        let report = report::medians(runs.moves().map(|moved| moved.report()));
        Row { subject: Some(spec.clone()), report, ..Row::new(spec.to_string()) }
    }

    /// Names the kind of victim.
    pub fn about(&mut self, spec: &Spec) -> &mut Row {
        self.subject = Some(spec.clone());
        self
    }

    /// Adds a figure, unless it is absent.
    pub fn value(&mut self, name: &'static str, value: Option<f64>) -> &mut Row {
        self.values.extend(value.map(|value| (name, value)));
        self
    }

    /// Adds the median of ratios, and the best and the worst ratio.
    pub fn ratios(&mut self, name: &'static str, ratios: &[f64]) -> &mut Row {
        let best = ratios.iter().copied().min_by(f64::total_cmp);
        self.value(name, stats::median(ratios)).value("best", best).value("worst", stats::worst(ratios))
    }
}

fn in_order<S: Serializer>(values: &[(&'static str, f64)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(values.iter().copied())
}

/// A figure of the summary, with its goal if it has one.
#[derive(Debug, Serialize)]
pub struct Goal {
    /// The quantity, in words.
    pub what: String,
    /// The measured value, if there is one.
    pub value: Option<f64>,
    /// The value is to be at most this.
    pub wanted: Option<f64>,
    /// The value is to be at least `wanted` instead.
    pub is_least: bool,
    /// Whether the goal was reached, if there is a value.
    pub reached: Option<bool>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_goal_is_reached_missed_or_not_measured() {
        let mut measure = Measure::new(Topic::Total, "");
        for (value, reached) in [(Some(1.3), Some(true)), (Some(1.31), Some(false)), (None, None)] {
            measure.want("x", value, 1.3);
            assert_eq!(measure.goals.pop().expect("a goal").reached, reached);
        }
        measure.want_at_least("x", Some(1.31), 1.3);
        assert_eq!(measure.goals[0].reached, Some(true));
    }

    #[test]
    fn json_has_names_and_no_figure_that_was_not_measured() {
        let mut row = Row::new("x");
        row.value("total_ms", Some(2.0)).value("raw_ms", None).ratios("total_to_raw", &[3.0, 1.0, 2.0]);
        let json = serde_json::to_value(&row).expect("json");
        let wanted = serde_json::json!({"total_ms": 2.0, "total_to_raw": 2.0, "best": 1.0, "worst": 3.0});
        assert_eq!(json["values"], wanted);
        assert!(serde_json::to_string(&row).expect("json").contains(r#"{"total_ms":2.0,"total_to_raw""#));
    }
}
