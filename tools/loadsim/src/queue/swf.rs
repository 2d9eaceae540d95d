//! Traces in the Standard Workload Format: a job a line, with 18 numbers, of which -1 means unknown.

use super::{BYTES_PER_CPU, Job};
use anyhow::{Context, Result, ensure};
use std::path::Path;

const MOST_BYTES: u64 = 128 << 20;
const FIELDS: usize = 18;
/// No field that is used may be larger: as seconds, three centuries.
const LARGEST: f64 = 1e10;

/// The jobs that ran, in the order of submission, and the number of all jobs in the file.
pub fn read(path: &Path) -> Result<(Vec<Job>, usize)> {
    let text = api::files::read_text(path, MOST_BYTES)
        .with_context(|| format!("{} cannot be read", path.display()))?;
    parse(&text, path)
}

fn parse(text: &str, path: &Path) -> Result<(Vec<Job>, usize)> {
    let (mut jobs, mut listed) = (Vec::new(), 0);
    for (number, line) in text.trim_start_matches('\u{feff}').lines().enumerate() {
        let line = line.split([';', '#']).next().unwrap_or_default();
        if !line.trim().is_empty() {
            jobs.extend(job(line).with_context(|| format!("{}, line {}", path.display(), number + 1))?);
            listed += 1;
        }
    }
    jobs.sort_by_key(|job| job.at_ms);
    Ok((jobs, listed))
}

/// The job of a line. `None`: its submission, length or width is unknown, as for one that was cancelled.
fn job(line: &str) -> Result<Option<Job>> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    ensure!(fields.len() == FIELDS, "a job has {FIELDS} fields, not {}", fields.len());
    let field = |number: usize, name: &str| {
        let value = fields[number - 1]
            .parse::<f64>()
            .ok()
            .filter(|&value| value == -1.0 || (0.0..=LARGEST).contains(&value));
        let value = value
            .with_context(|| format!("field {number}, {name}, must be -1 or a number from 0 to {LARGEST}"))?;
        anyhow::Ok((value >= 0.0).then_some(value))
    };
    let (at, run) = (field(2, "the submit time")?, field(4, "the run time")?);
    let widths = [field(5, "the allocated processors")?, field(8, "the requested processors")?];
    let (used_kib, limit) = (field(7, "the used memory")?, field(9, "the requested time")?);
    let user = field(12, "the user")?.map_or(0, |user| user as u32);
    let (Some(at), Some(run), Some(cpus)) = (at, run, widths.into_iter().flatten().find(|&cpus| cpus >= 1.0))
    else {
        return Ok(None);
    };
    let ms = |secs: f64| (secs * 1000.0) as u64;
    let (cpus, run_ms) = (cpus as u32, ms(run).max(1));
    let used_bytes = used_kib.map_or(BYTES_PER_CPU, |kib| (kib * 1024.0) as u64).saturating_mul(cpus.into());
    Ok(Some(Job { user, at_ms: ms(at), run_ms, limit_ms: limit.map_or(0, ms).max(run_ms), cpus, used_bytes }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REST: &str = "-1 1 7 1 -1 1 -1 -1 -1";

    #[test]
    fn comments_unknown_fields_and_windows_files_are_read() {
        let text = format!(
            "\u{feff}; Version: 2\r\n\r\n1 5 0 10 -1 -1 2 4 -1 {REST}\r\n2 6 0 -1 1 -1 -1 1 9 {REST}\r\n"
        );
        let job = Job { user: 7, at_ms: 5000, run_ms: 10_000, limit_ms: 10_000, cpus: 4, used_bytes: 8192 };
        assert_eq!(parse(&text, Path::new("a")).expect("a trace"), (vec![job], 2));
    }

    #[test]
    fn errors_name_the_line_and_the_field() {
        let error =
            |line: &str| format!("{:#}", parse(&format!(";\n{line}"), Path::new("a")).expect_err("bad"));
        assert_eq!(error("1 2 3"), "a, line 2: a job has 18 fields, not 3");
        for bad in ["ten", "NaN", "-2", "1e30"] {
            assert!(
                error(&format!("1 5 0 {bad} 1 -1 2 4 -1 {REST}"))
                    .starts_with("a, line 2: field 4, the run time")
            );
        }
    }
}
