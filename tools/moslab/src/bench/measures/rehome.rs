//! Measures for how long a victim stands still when it changes its home, against a move of a like one.

use super::Session;
use crate::bench::cluster::Cluster;
use crate::bench::memory::Kind;
use crate::bench::plan::Topic;
use crate::bench::queues::SHARED;
use crate::bench::record::Record;
use crate::bench::results::Measure;
use crate::bench::stats;
use crate::bench::subject::{PATIENCE, Spec};
use crate::bench::victim::unix_ns;
use crate::wait;
use anyhow::{Context, Result, bail, ensure};
use std::time::Duration;

/// Greatest freeze of a change of home ÷ that of a move.
const WANTED_RATIO: f64 = 2.0;
/// Time for which a victim is left alone before and after.
const SETTLE: Duration = Duration::from_millis(300);

/// Measures the two freezes in turns.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Rehome, "the longest gap in the victim's own clock; ÷ that of a move");
    let spec = Spec { dirty_mb_per_s: 5, ..Spec::synthetic(Kind::Random, session.plan.size_mib) };
    if !session.cluster.exec(1).args(["findmnt", "-n", "-t", "overlay,btrfs"]).output()?.stdout.is_empty() {
        session.leave_out(Topic::Rehome, &spec, "no job gets another home beside an overlay or btrfs".into());
        return Ok(measure);
    }
    let pair = |_| {
        Ok((
            freeze_ms(session.cluster, &spec, "migrate")?,
            freeze_ms(session.cluster, &spec, "mosctl rehome")?,
        ))
    };
    let pairs = session.attempt(Topic::Rehome, &spec, || (0..session.plan.repeat).map(pair).collect())?;
    let Some::<(Vec<f64>, Vec<f64>)>((moves, changes)) = pairs else { return Ok(measure) };
    let ratios = Vec::from_iter(
        changes.iter().zip(&moves).filter_map(|(change, moved)| stats::ratio(*change, *moved)),
    );
    let row = measure.row(spec.to_string()).about(&spec);
    row.value("move_ms", stats::median(&moves)).value("rehome_ms", stats::median(&changes));
    row.ratios("rehome_to_move", &ratios);
    measure.show(format!("freeze of a change of home, {spec}, ms"), stats::median(&changes));
    measure.want(format!("that ÷ freeze of a move, {spec}"), stats::median(&ratios), WANTED_RATIO);
    Ok(measure)
}

/// Starts a detached victim, and has a command take it to node 2.
fn freeze_ms(cluster: &Cluster, spec: &Spec, command: &str) -> Result<f64> {
    let run = |script: &str| {
        let ran = cluster.exec(1).args(["sh", "-c", &format!("cd {SHARED} && {script}")]).output()?;
        ensure!(ran.status.success(), "`{script}` has failed: {}", String::from_utf8_lossy(&ran.stderr));
        Ok(String::from_utf8(ran.stdout)?)
    };
    // A job that reads its program from a folder of the node's own stays.
    let (seed, victim) = (cluster.fresh_number(), "cp -n $(command -v moslab) .; PATH=$PWD:$PATH");
    let job = run(&format!("{victim} mosrun --detach -L -o victim.out {}", spec.command(seed)))?;
    let job = format!("job:{}", job.trim());
    let measured = (|| {
        wait::until(PATIENCE, 50, || run("grep ready victim.out").ok())
            .context("the victim has not started")?;
        std::thread::sleep(SETTLE);
        let from_ns = unix_ns();
        run(&format!("{command} {job} {}", cluster.name(2)))?;
        std::thread::sleep(SETTLE);
        anyhow::Ok((from_ns, unix_ns()))
    })();
    let said =
        run(&format!("mosctl kill {job} >/dev/null; mosctl wait {job}; sed -n 's/^record //p' victim.out"));
    let ((from_ns, until_ns), said) = (measured?, said?);
    let record: Record = serde_json::from_str(&said).context("the victim's last words")?;
    if let Some(wrong) = &record.wrong {
        bail!("the victim's memory is not what it should be: {wrong}");
    }
    Ok(record.longest_gap_ms(from_ns, until_ns))
}
