//! The mover's report, with the names of `migrate --json`. Figures that a report lacks are absent here, and new ones
//! appear by themselves.

use super::stats;
use anyhow::Result;
use api::MigrationInfo;
use serde_json::Value;
use std::collections::BTreeMap;

/// Numeric fields that identify a move and measure nothing.
const NO_FIGURES: [&str; 3] = ["id", "pid", "ended_unix_ms"];

/// All numbers of a report. A number inside an object has the object's name and a dot before its own. A list gives its
/// length (`rounds.count`) and the sums of its entries' numbers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Report(BTreeMap<String, f64>);

impl Report {
    /// Extracts the numbers of a report.
    pub fn new(info: &MigrationInfo) -> Result<Report> {
        Ok(Report::of(&serde_json::to_value(info)?))
    }

    fn of(value: &Value) -> Report {
        let mut numbers = BTreeMap::new();
        collect("", value, &mut numbers);
        numbers.retain(|name, _| !NO_FIGURES.contains(&name.as_str()));
        Report(numbers)
    }

    /// One number, by its name.
    pub fn get(&self, name: &str) -> Option<f64> {
        self.0.get(name).copied()
    }
}

fn collect(name: &str, value: &Value, numbers: &mut BTreeMap<String, f64>) {
    let below = |key: &str| if name.is_empty() { key.to_string() } else { format!("{name}.{key}") };
    match value {
        Value::Number(number) => {
            *numbers.entry(name.to_string()).or_default() += number.as_f64().unwrap_or(0.0)
        }
        Value::Object(fields) => fields.iter().for_each(|(key, value)| collect(&below(key), value, numbers)),
        Value::Array(entries) if entries.iter().all(Value::is_object) && !entries.is_empty() => {
            numbers.insert(below("count"), entries.len() as f64);
            entries.iter().for_each(|entry| collect(name, entry, numbers));
        }
        _ => {}
    }
}

/// The median of every number that any of the reports has.
pub fn medians<'a>(reports: impl Iterator<Item = &'a Report>) -> BTreeMap<String, f64> {
    let mut all: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    for (name, value) in reports.flat_map(|report| &report.0) {
        all.entry(name).or_default().push(*value);
    }
    all.into_iter().filter_map(|(name, values)| Some((name.to_string(), stats::median(&values)?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn numbers_of_today_and_tomorrow() {
        let report = Report::of(&json!({
            "pid": 7, "pids": [7, 8], "total_ms": 12.5, "from": "node1", "error": null,
            "freeze": {"stop_ms": 1.0, "commit_ms": 2.0},
            "rounds": [{"pages": 100, "ms": 3.0}, {"pages": 20, "ms": 1.0}],
        }));
        let names: Vec<&str> = report.0.keys().map(String::as_str).collect();
        let wanted =
            ["freeze.commit_ms", "freeze.stop_ms", "rounds.count", "rounds.ms", "rounds.pages", "total_ms"];
        assert_eq!(names, wanted);
        assert_eq!((report.get("rounds.pages"), report.get("faults")), (Some(120.0), None));
    }

    #[test]
    fn medians_are_of_those_that_have_it() {
        let reports =
            [json!({"a": 1.0}), json!({"a": 3.0, "b": 5.0}), json!({"a": 2.0})].map(|v| Report::of(&v));
        let found = medians(reports.iter());
        assert_eq!(found, BTreeMap::from([("a".to_string(), 2.0), ("b".to_string(), 5.0)]));
    }
}
