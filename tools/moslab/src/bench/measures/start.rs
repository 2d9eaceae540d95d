//! Measures the time that `mosrun` adds to the start of a program.

use super::Session;
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use anyhow::{Result, bail};

/// Measures the start with and without `mosrun`.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let what = "a program that ends at once, from its start to its end, medians of 40";
    let mut measure = Measure::new(Topic::Start, what);
    let (plain, mosrun) = (start_ms(session, &["true"])?, start_ms(session, &["mosrun", "true"])?);
    measure
        .row("true")
        .value("plain_ms", Some(plain))
        .value("mosrun_ms", Some(mosrun))
        .value("mosrun_adds_ms", Some(mosrun - plain));
    measure.show("time that `mosrun` adds, ms", Some(mosrun - plain));
    Ok(measure)
}

fn start_ms(session: &Session<'_>, command: &[&str]) -> Result<f64> {
    let output = session.cluster.exec(1).args(["moslab", "__start-time"]).args(command).output()?;
    if !output.status.success() {
        bail!("`{}` cannot be timed: {}", command.join(" "), String::from_utf8_lossy(&output.stderr));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().parse()?)
}
