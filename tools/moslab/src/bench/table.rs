//! The results as text: one table for each measure, followed by its goals. And the goals alone as a page of Markdown.

use super::results::{Goal, Measure, Missing, Results, Row};
use command_line::output;
use std::fmt::Write as _;

/// All results as text.
pub fn text(results: &Results) -> String {
    let mut text = String::new();
    for measure in &results.measures {
        text.push_str(&of_measure(measure));
        text.push('\n');
    }
    for (word, missing) in [("skipped", &results.skipped), ("FAILED", &results.failed)] {
        missing.iter().for_each(|one| text.push_str(&of_missing(word, one)));
    }
    let goals =
        || results.measures.iter().flat_map(|measure| &measure.goals).filter(|goal| goal.wanted.is_some());
    let count = |reached| goals().filter(|goal| goal.reached == reached).count();
    let _ = writeln!(
        text,
        "{} wanted: {} reached, {} not reached, {} not measured; {} skipped, {} failed{}",
        goals().count(),
        count(Some(true)),
        count(Some(false)),
        count(None),
        results.skipped.len(),
        results.failed.len(),
        if results.short { " (--short: these figures only say that it works)" } else { "" },
    );
    text
}

fn of_missing(word: &str, missing: &Missing) -> String {
    let name = missing.measure.word();
    let subject = if missing.subject.is_empty() { String::new() } else { format!(" {}", missing.subject) };
    format!("{word}: {name}{subject}: {}\n", output::clean(&missing.reason))
}

fn of_measure(measure: &Measure) -> String {
    let mut text = format!("{}: {}\n", measure.name.word(), measure.what);
    let columns = columns(&measure.rows);
    let headings: Vec<String> = columns.iter().map(|name| format!(" {name}")).collect();
    let headings: Vec<&str> = std::iter::once("subject").chain(headings.iter().map(String::as_str)).collect();
    let rows: Vec<Vec<String>> = measure
        .rows
        .iter()
        .map(|row| {
            let cells = columns.iter().map(|name| figure(row, name).map_or_else(|| "-".into(), number));
            std::iter::once(row.name.clone()).chain(cells).collect()
        })
        .collect();
    text.push_str(&output::table(&headings, &rows));
    measure.goals.iter().for_each(|goal| text.push_str(&of_goal(goal)));
    text
}

/// Names of all figures in the order of their first appearance, and then the numbers of the reports that explain them.
fn columns(rows: &[Row]) -> Vec<String> {
    let mut columns: Vec<String> = Vec::new();
    let own = rows.iter().flat_map(|row| row.values.iter().map(|(name, _)| (*name).to_string()));
    let reported = rows.iter().flat_map(|row| row.report.keys().filter(|name| explains(name)).cloned());
    for name in own.chain(reported) {
        if !columns.contains(&name) {
            columns.push(name);
        }
    }
    columns
}

fn explains(name: &str) -> bool {
    name != "freeze_ms"
        && (name.starts_with("freeze") || name.contains("fault") || name.starts_with("rounds"))
}

fn figure(row: &Row, name: &str) -> Option<f64> {
    let own = row.values.iter().find(|(own, _)| *own == name).map(|(_, value)| *value);
    own.or_else(|| row.report.get(name).copied())
}

/// The value with as many digits as are of use.
fn number(value: f64) -> String {
    match value.abs() {
        _ if value == value.trunc() && value.abs() < 1e6 => format!("{value}"),
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        small if small >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.4}"),
    }
}

/// The value of a goal, and what was wanted of it.
fn cells(goal: &Goal) -> (String, String) {
    let wanted = goal.wanted.map(|wanted| {
        let missed = if goal.reached == Some(false) { ": NOT reached" } else { "" };
        format!("{} {}{missed}", if goal.is_least { "≥" } else { "≤" }, number(wanted))
    });
    (goal.value.map_or("not measured".into(), number), wanted.unwrap_or_default())
}

fn of_goal(goal: &Goal) -> String {
    let (value, wanted) = cells(goal);
    format!("  {}: {value}{}{wanted}\n", goal.what, if wanted.is_empty() { "" } else { "; wanted " })
}

/// The page `docs/figures.md`. `command` has made the results on `machine`.
pub fn markdown(results: &Results, command: &str, machine: &str) -> String {
    let mut rows = String::new();
    for measure in &results.measures {
        let _ = writeln!(rows, "| `{}` | *{}* | | |", measure.name.word(), measure.what);
        for goal in &measure.goals {
            let (value, wanted) = cells(goal);
            let _ = writeln!(rows, "| | {} | {value} | {wanted} |", goal.what);
        }
    }
    for (word, missing) in [("skipped", &results.skipped), ("FAILED", &results.failed)] {
        for one in missing {
            let _ = writeln!(rows, "| | {} | | |", of_missing(word, one).trim_end().replace('|', "\\|"));
        }
    }
    format!(
        include_str!("figures.md"),
        command = command,
        machine = machine,
        repeat = results.repeat,
        rows = rows
    )
}

#[cfg(test)]
mod tests {
    use super::super::plan::Topic;
    use super::*;

    #[test]
    fn a_measure_is_a_table_with_what_was_wanted() {
        let mut measure = Measure::new(Topic::Total, "all");
        let mut row = Row::new("64 MiB");
        row.value("total_ms", Some(123.4)).value("total_to_raw", Some(1.25));
        row.report.insert("rounds.count".into(), 3.0);
        measure.rows.push(row);
        measure.rows.push(Row::new("1 GiB"));
        measure.want("total", Some(1.25), 1.3);
        measure.want("other", None, 2.0);
        let wanted = "total: all\n\
                      subject  total_ms  total_to_raw  rounds.count\n\
                      64 MiB        123          1.25             3\n\
                      1 GiB           -             -             -\n  \
                      total: 1.25; wanted ≤ 1.30\n  \
                      other: not measured; wanted ≤ 2\n";
        assert_eq!(of_measure(&measure), wanted);
    }

    #[test]
    fn the_page_has_a_row_for_each_figure() {
        let mut measure = Measure::new(Topic::Make, "a build");
        measure.want_at_least("speed-up", Some(2.0), 2.2);
        measure.show("time, s", Some(35.0));
        let page =
            markdown(&Results { measures: vec![measure], ..Results::default() }, "moslab bench", "a box");
        let rows =
            "| `make` | *a build* | | |\n| | speed-up | 2 | ≥ 2.20: NOT reached |\n| | time, s | 35 |  |\n";
        assert!(page.contains(rows) && page.contains("a box"), "{page}");
    }

    #[test]
    fn what_is_missing_is_counted() {
        let missing = Missing { measure: Topic::Freeze, subject: "4 GiB".into(), reason: "no memory".into() };
        let results = Results { skipped: vec![missing], ..Results::default() };
        let text = text(&results);
        assert!(text.starts_with("skipped: freeze 4 GiB: no memory\n0 wanted: "), "{text}");
        assert!(text.ends_with("; 1 skipped, 0 failed\n"), "{text}");
    }
}
