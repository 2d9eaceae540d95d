//! Measures work in a shared folder, which a guest uses on its host's own mount, and what that work costs home.

use super::files::{self, Case, filled};
use super::{Session, balancer};
use crate::bench::observe::cpu_beside_ms;
use crate::bench::plan::Topic;
use crate::bench::queues::SHARED;
use crate::bench::results::Measure;
use crate::bench::worker::Worker;
use anyhow::{Result, ensure};
use std::process::Command;

const WANTED: f64 = 1.2;

const PREPARE: &str = "cp -a /srv/tree . && tar cf tree.tar --exclude .git tree && head -n 100 /srv/program.c >small.c \
    && { [ ! -d /srv/numpy ] || { cp -a /srv/numpy . && python3 -m compileall -q numpy; }; } \
    && { [ ! -d /srv/conda ] || cp -a /srv/conda .; } && sync -f .";
/// The case whose locks home holds.
const LOCKING: &str = "sqlite3";

/// The program or the option that each case needs, its name, and its command.
const CASES: [(&str, &str, &str); 7] = [
    (
        "perl",
        "small files",
        "mkdir out && perl -e 'open F, qq(>out/$_) and print F 0 x 500 for 1..COUNT; open F, qq(out/$_) and <F> for 1..COUNT' && rm -r out",
    ),
    ("git", "git status", "git -C tree status"),
    ("tar", "unpack and remove a tree", "mkdir out && tar xf tree.tar -C out && rm -r out"),
    (
        "sqlite3",
        "sqlite3 transactions",
        "seq -f 'insert into t values (%g);' $((COUNT / 50)) | sqlite3 -cmd 'create table t (n)' out && rm out",
    ),
    ("cc", "cc -O2", "cc -O2 -c small.c -o out && rm out"),
    ("conda", "import numpy, conda's Python", "conda/bin/python -c 'import numpy'"),
    ("numpy", "import numpy, home's Python", "PYTHONPATH=numpy python3 -c 'import numpy'"),
];

/// The time of some cases away, and home's part in them.
#[derive(Default)]
struct Cost {
    time_ms: f64,
    cpu_ms: f64,
    bytes: u64,
}

pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Shared, "work in a shared folder, in a shell that has done it before");
    balancer::prepare(session)?;
    let given = [("numpy", &session.plan.numpy), ("conda", &session.plan.conda)];
    for (option, folder) in given.iter().filter_map(|(option, folder)| Some((option, folder.as_ref()?))) {
        let copied = Command::new("cp").arg("-aT").args([folder, &session.cluster.file(option)]).status()?;
        ensure!(copied.success(), "{} cannot be copied", folder.display());
    }
    let inside = |command: &str| format!("cd {SHARED} && {command}");
    Worker::shell(session.cluster, 1)?.time(&inside(PREPARE))?;
    let mut costs = [("all but sqlite3", Cost::default()), (LOCKING, Cost::default())];
    for (need, name, command) in CASES {
        let lack = match given.iter().find(|(option, _)| *option == need) {
            Some((_, folder)) => folder.is_none().then(|| format!("no folder was named with --{need}")),
            None => (!balancer::has(session, need)?).then(|| format!("there is no {need}")),
        };
        if let Some(lack) = lack {
            session.skip(Topic::Shared, name, lack);
            continue;
        }
        let command = inside(command);
        files::compare(session, &Case::again(name, &command, WANTED), &mut measure)?;
        let (mut shell, command) = (Worker::shell(session.cluster, 2)?, filled(session, &command));
        shell.time(&command)?;
        let before = (cpu_beside_ms(session.cluster, 0), traffic(session)?);
        let (_, cost) = &mut costs[usize::from(need == LOCKING)];
        cost.time_ms += shell.time(&command)?;
        cost.cpu_ms += cpu_beside_ms(session.cluster, 0) - before.0;
        cost.bytes += traffic(session)? - before.1;
    }
    for (cases, cost) in costs.into_iter().filter(|(_, cost)| cost.time_ms > 0.0) {
        measure.show(format!("home's CPU time ÷ the time away, {cases}"), Some(cost.cpu_ms / cost.time_ms));
        measure.show(format!("home's traffic, {cases}, KiB"), Some(cost.bytes as f64 / 1024.0));
    }
    Ok(measure)
}

/// The bytes that node 1 has received and sent (proc_pid_net(5)).
fn traffic(session: &Session<'_>) -> Result<u64> {
    let table = std::fs::read_to_string(session.cluster.proc_folder(1).join("1/net/dev"))?;
    let devices =
        table.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| name.trim() != "lo");
    Ok(devices.flat_map(|(_, counts)| counts.split_whitespace().step_by(8)).flat_map(str::parse::<u64>).sum())
}
