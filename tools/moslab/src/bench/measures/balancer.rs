//! Measures whether the balancer slows jobs down. One job at a time runs on a busy home with idle nodes beside it, with
//! the balancer on and off.
//!
//! Four loops that are no jobs keep the home busy. A job that needs its files, or starts programs all the time, is best
//! off at home, and must not end later because of the balancer. A job that computes must leave, and gain by it. The
//! balancer is switched in the order off, on, on, off, so that a machine with other users is equally busy in both
//! cases.

use super::Session;
use crate::bench::cluster::signal;
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use crate::bench::stats;
use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use std::fs;
use std::process::{Child, Stdio};
use std::time::Instant;

/// Number of loops that keep the home busy.
const LOOPS: usize = 4;
/// Greatest time with the balancer ÷ time without it, for jobs that need their home, and for jobs that compute.
const WANTED: f64 = 1.1;
const WANTED_COMPUTING: f64 = 1.0;
/// Number of files in each folder of the tree.
const IN_FOLDER: usize = 100;

/// One kind of job.
struct Kind {
    name: &'static str,
    /// The program that must be installed.
    needs: &'static str,
    computes: bool,
    /// The command, which `sh -c` runs in `/srv`. `TREES` stands for the tree's name, [`Kind::amount`] times, and `N`
    /// for that number.
    command: &'static str,
    /// The amount of work, in a full run and with `--short`.
    amount: (usize, usize),
}

const KINDS: [Kind; 11] = [
    kind("cp", "cp", "exec cp -a tree copy", (1, 1)),
    kind("tar", "tar", "exec tar cf out TREES", (20, 1)),
    kind("find", "find", "exec find TREES -size +100k", (150, 2)),
    kind("grep", "grep", "exec grep -r nothing TREES", (25, 1)),
    kind("git", "git", "i=0; while [ $i -lt N ]; do git -C tree status --short; i=$((i+1)); done", (120, 2)),
    kind("script", "sh", "i=0; while [ $i -lt N ]; do /bin/true; i=$((i+1)); done", (3000, 50)),
    kind("sqlite3", "sqlite3", "exec sqlite3 data < inserts", (6000, 50)),
    kind(
        "writer",
        "perl",
        "exec perl -e 'open F, q(>out); syswrite F, qq($_\\n) for 1..N'",
        (3_000_000, 20_000),
    ),
    kind("build", "cc", "i=0; while [ $i -lt N ]; do cc -O2 -c program.c -o out; i=$((i+1)); done", (12, 1)),
    Kind { computes: true, ..kind("xz", "xz", "exec xz -6 -T1 -c text", (40, 1)) },
    Kind {
        computes: true,
        ..kind("perl", "perl", "exec perl -e '$x = ($x * 31 + $_) % 65521 for 1..N'", (60_000_000, 1_000_000))
    },
];

const fn kind(
    name: &'static str,
    needs: &'static str,
    command: &'static str,
    amount: (usize, usize),
) -> Kind {
    Kind { name, needs, computes: false, command, amount }
}

/// Time and moves of one run.
#[derive(Clone, Copy)]
struct Run {
    ms: f64,
    moves: usize,
    retreats: usize,
}

/// Busy loops that end when this value is dropped.
pub struct Busy(Vec<Child>);

impl Busy {
    /// Starts the loops, which are no jobs, on node 1. The works of a short run end before anybody could move them, and get none.
    pub fn start(session: &Session<'_>) -> Result<Busy> {
        let loops = if session.plan.short { 0 } else { LOOPS };
        let spin = || session.cluster.exec(1).args(["sh", "-c", "while :; do :; done"]).spawn();
        Ok(Busy((0..loops).map(|_| spin()).collect::<Result<_, _>>()?))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        for child in &mut self.0 {
            signal(child, Signal::SIGTERM);
            let _ = child.wait();
        }
    }
}

/// Measures all kinds of jobs.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let what = "jobs on a busy home with idle nodes beside it: time with the balancer on ÷ time with it off";
    let mut measure = Measure::new(Topic::Balancer, what);
    prepare(session)?;
    let _busy = Busy::start(session)?;
    for kind in &KINDS {
        if !has(session, kind.needs)? {
            session.skip(Topic::Balancer, kind.name, format!("there is no {}", kind.needs));
            continue;
        }
        eprintln!("moslab: balancer: {}, {} times", kind.name, session.plan.repeat);
        let (mut with, mut without) = (Vec::new(), Vec::new());
        for turn in 0..session.plan.repeat {
            for on in [turn % 2 == 1, turn % 2 == 0] {
                let run = run(session, kind, on).with_context(|| format!("the job {}", kind.name))?;
                if on { with.push(run) } else { without.push(run) }
            }
        }
        let ratios: Vec<f64> =
            with.iter().zip(&without).map(|(with, without)| with.ms / without.ms).collect();
        let mean = |count: fn(&Run) -> usize| stats::mean(with.iter().map(|run| count(run) as f64));
        let median = |runs: &[Run]| stats::median(runs.iter().map(|run| run.ms));
        measure
            .row(kind.name)
            .value("off_ms", median(&without))
            .value("on_ms", median(&with))
            .ratios("on_to_off", &ratios)
            .value("moves", mean(|run| run.moves))
            .value("retreats", mean(|run| run.retreats));
        let wanted = if kind.computes { WANTED_COMPUTING } else { WANTED };
        let ratio = stats::ratio(median(&with).unwrap_or(f64::NAN), median(&without).unwrap_or(f64::NAN));
        measure.want(format!("time with the balancer ÷ time without it, {}", kind.name), ratio, wanted);
    }
    Ok(measure)
}

/// Makes a tree of small files, a text and a program, all in node 1's `/srv`, unless an earlier measure has.
pub fn prepare(session: &Session<'_>) -> Result<()> {
    if session.cluster.file("tree").exists() {
        return Ok(());
    }
    let (files, lines) = if session.plan.short { (200, 20_000) } else { (12_000, 600_000) };
    for number in 0..files {
        let folder = session.cluster.file(&format!("tree/{}/files", number / IN_FOLDER));
        if number % IN_FOLDER == 0 {
            fs::create_dir_all(&folder)?;
        }
        fs::write(
            folder.join(format!("{number}.txt")),
            format!("file {number}\n").repeat(10 + number % 300),
        )?;
    }
    let mut seed = 1_u64;
    let text: String = (0..lines)
        .map(|line| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            format!("{line} {:x}\n", seed >> 20)
        })
        .collect();
    fs::write(session.cluster.file("text"), text)?;
    let function = |number: usize| {
        format!(
            "int f{number}(int x) {{ for (int i = 0; i < x; i++) x = x * {number} + i % 7; return x; }}\n"
        )
    };
    let functions: String = (1..=if session.plan.short { 20 } else { 2000 }).map(function).collect();
    fs::write(
        session.cluster.file("program.c"),
        format!("#include <stdio.h>\n#include <stdlib.h>\n{functions}"),
    )?;
    if has(session, "git")? {
        let script = "cd /srv/tree && git init -q && git config gc.auto 0 && git add . && git -c user.name=a -c user.email=a@b commit -qm a";
        let made = session.cluster.exec(1).args(["sh", "-c", script]).stdout(Stdio::null()).status()?;
        ensure!(made.success(), "there is no repository to look at: git ended with {made}");
    }
    Ok(())
}

pub fn has(session: &Session<'_>, program: &str) -> Result<bool> {
    let mut ask = session.cluster.exec(1);
    Ok(ask.args(["sh", "-c", &format!("command -v {program}")]).stdout(Stdio::null()).status()?.success())
}

/// Runs one job to its end.
fn run(session: &Session<'_>, kind: &Kind, balance: bool) -> Result<Run> {
    let cluster = session.cluster;
    for left in ["copy", "out", "data"].map(|name| cluster.file(name)) {
        // Files of an earlier run. Mostly there are none.
        let _ = if left.is_dir() { fs::remove_dir_all(left) } else { fs::remove_file(left) };
    }
    let amount = if session.plan.short { kind.amount.1 } else { kind.amount.0 };
    if kind.name == "sqlite3" {
        let inserts: String =
            (0..amount).map(|number| format!("insert into t values ({number});\n")).collect();
        fs::write(
            cluster.file("inserts"),
            format!("pragma synchronous=off; create table t (n);\n{inserts}"),
        )?;
    }
    let command = kind.command.replace("TREES", &"tree ".repeat(amount)).replace('N', &amount.to_string());
    cluster.balance(balance)?;
    let job = format!("{}-{}", kind.name, cluster.fresh_number());
    let mut start = cluster.exec(1);
    start.args(["sh", "-c", &format!("cd /srv && exec mosrun -J {job} sh -c \"$0\" > /dev/null"), &command]);
    let started = Instant::now();
    let status = start.status()?;
    let ms = started.elapsed().as_secs_f64() * 1e3;
    // grep(1) ends with an error if it has found nothing.
    if !status.success() && kind.name != "grep" {
        bail!("it ended with {status}");
    }
    let (moves, retreats) = cluster.moves_of(&job)?;
    Ok(Run { ms, moves, retreats })
}
