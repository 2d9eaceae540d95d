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
    && { [ ! -d /srv/numpy ] || { cp -a /srv/numpy . && python3 -m compileall -q numpy; }; } && sync -f .";

/// The program that each case needs, its name, and its command.
const CASES: [(&str, &str, &str); 6] = [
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
    ("python3", "import numpy", "PYTHONPATH=numpy python3 -c 'import numpy'"),
];

pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure =
        Measure::new(Topic::Shared, "work in a shared folder, in a shell that has done it before");
    balancer::prepare(session)?;
    if let Some(numpy) = &session.plan.numpy {
        let copied = Command::new("cp").arg("-aT").args([numpy, &session.cluster.file("numpy")]).status()?;
        ensure!(copied.success(), "{} cannot be copied", numpy.display());
    }
    let inside = |command: &str| format!("cd {SHARED} && {command}");
    Worker::shell(session.cluster, 1)?.time(&inside(PREPARE))?;
    let (mut time_ms, mut cpu_ms, mut bytes) = (0.0, 0.0, 0);
    for (program, name, command) in CASES {
        if !balancer::has(session, program)? {
            session.skip(Topic::Shared, name, format!("there is no {program}"));
            continue;
        }
        if program == "python3" && session.plan.numpy.is_none() {
            session.skip(Topic::Shared, name, "no folder was named with --numpy".into());
            continue;
        }
        let command = inside(command);
        files::compare(session, &Case::again(name, &command, WANTED), &mut measure)?;
        let (mut shell, command) = (Worker::shell(session.cluster, 2)?, filled(session, &command));
        shell.time(&command)?;
        let before = (cpu_beside_ms(session.cluster, 0), traffic(session)?);
        time_ms += shell.time(&command)?;
        cpu_ms += cpu_beside_ms(session.cluster, 0) - before.0;
        bytes += traffic(session)? - before.1;
    }
    measure.show("home's CPU time ÷ the time of all these away", Some(cpu_ms / time_ms));
    measure.show("home's traffic for them, KiB", Some(bytes as f64 / 1024.0));
    Ok(measure)
}

/// The bytes that node 1 has received and sent (proc_pid_net(5)).
fn traffic(session: &Session<'_>) -> Result<u64> {
    let table = std::fs::read_to_string(session.cluster.proc_folder(1).join("1/net/dev"))?;
    let devices =
        table.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| name.trim() != "lo");
    Ok(devices.flat_map(|(_, counts)| counts.split_whitespace().step_by(8)).flat_map(str::parse::<u64>).sum())
}
