//! Measures where jobs run that start on a busy home, with idle nodes beside it and nobody's help: the part of their CPU
//! time that they spend at home. The jobs are what people start: scripts, builds, pools, databases, servers with clients.

use super::Session;
use super::balancer::{Busy, has};
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use crate::bench::stats;
use anyhow::{Context, Result, bail, ensure};
use std::fs;
use std::time::Duration;

/// Greatest part of the CPU time that a job may spend at home, and that part for a single process.
const WANTED: f64 = 0.1;
const WANTED_OF_ONE: f64 = 0.05;
/// Files that the jobs use, in node 1's `/srv`. `STEPS` stands for the amount of work of one turn.
const FILES: [(&str, &str); 15] = [
    ("short.sh", "for n in $(seq $((STEPS / 400))); do seq $n 30000 | sort -r | md5sum; done\n"),
    (
        "held.py",
        "import fcntl\nfile = open('held', 'w')\nfcntl.lockf(file, fcntl.LOCK_EX)\nn = 0\n\
         for i in range(STEPS * 720): n = (n * 31 + i) % 65521\n",
    ),
    ("work.exs", "IO.puts Enum.reduce(1..(STEPS * 4000), 0, fn i, x -> rem(x * 31 + i, 65521) end)\n"),
    (
        "scene.pov",
        "camera { location <0, 2, -5> look_at y } light_source { <4, 6, -4> rgb 1 }\n\
         plane { y, 0 pigment { checker rgb 0 rgb 1 } finish { reflection 0.3 } }\n\
         sphere { y, 1 pigment { rgbf <1, 0.9, 0.9, 0.7> } finish { reflection 0.3 } interior { ior 1.5 } }\n",
    ),
    ("work.pl", "$x = ($x * 31 + $_) % 65521 for 1..STEPS * 900; print $x\n"),
    (
        "build.ninja",
        "rule work\n command = for n in 1 2 3; do sh work.sh; done\nbuild a: work\nbuild b: work\nbuild c: work\n\
         build d: work\nbuild e: work\nbuild f: work\nbuild g: work\nbuild h: work\n",
    ),
    (
        "workers.R",
        "work <- function(n) { for (i in 1:(STEPS * 5)) n <- (n * 31 + i) %% 65521; n }\n\
         cat(unlist(parallel::mclapply(1:24, work)))\n",
    ),
    (
        "work.erl",
        "\n-mode(compile).\nmain(_) -> io:write(work(STEPS * 4000, 0)).\n\
         work(0, X) -> X;\nwork(I, X) -> work(I - 1, (X * 31 + I) rem 65521).\n",
    ),
    ("work.sh", "i=0; while [ $i -lt STEPS ]; do i=$((i + 1)); x=$(((x * 31 + i) % 65521)); done; echo $x\n"),
    ("Makefile", "all: 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19 20 21 22 23 24\n%:\n\t@sh work.sh\n"),
    ("children.py", "import subprocess\nfor n in range(24): subprocess.run(['sh', 'work.sh'])\n"),
    (
        "pool.py",
        "from multiprocessing import Pool\ndef work(n):\n    for i in range(STEPS * 30): n = (n * 31 + i) % 65521\n    return n\n\
         if __name__ == '__main__': print(sum(Pool(2).map(work, range(24))))\n",
    ),
    (
        "locks.py",
        "import fcntl\nfile = open('lock', 'w')\nfor n in range(24):\n    fcntl.lockf(file, fcntl.LOCK_EX)\n\
         \x20   for i in range(STEPS * 30): n = (n * 31 + i) % 65521\n    fcntl.lockf(file, fcntl.LOCK_UN)\n",
    ),
    (
        "database.py",
        "import sqlite3\nbase = sqlite3.connect('base')\nbase.execute('create table if not exists t (n)')\n\
         for n in range(24):\n    for i in range(STEPS * 30): n = (n * 31 + i) % 65521\n\
         \x20   base.execute('insert into t values (?)', (n,)); base.commit()\n",
    ),
    (
        "server.py",
        "import os, socket\nserver = socket.create_server(('127.0.0.1', 0))\nif os.fork() == 0:\n\
         \x20   client = socket.create_connection(server.getsockname())\n    for n in range(24):\n\
         \x20       client.sendall(str(n).encode()); client.recv(100)\n    os._exit(0)\n\
         one, _ = server.accept()\nwhile word := one.recv(100):\n    n = int(word)\n\
         \x20   for i in range(STEPS * 30): n = (n * 31 + i) % 65521\n    one.sendall(str(n).encode())\nos.wait()\n",
    ),
];
const ONE_PROCESS: &str = "one process";
/// The jobs: name, the program that must be installed, and the command, which `sh -c` runs in `/srv`.
pub const JOBS: [(&str, &str, &str); 19] = [
    (ONE_PROCESS, "perl", "exec perl work.pl"),
    ("a script", "sh", "for n in $(seq 24); do sh work.sh; done"),
    ("make -j4", "make", "exec make -j4"),
    ("xargs -P4", "xargs", "seq 24 | xargs -P4 -n1 sh work.sh"),
    ("GNU parallel", "parallel", "seq 24 | parallel -j4 sh work.sh"),
    ("a pipeline", "gzip", "for n in $(seq 24); do sh work.sh; seq 30000; done | sort | gzip -9 | md5sum"),
    ("python3 with subprocess", "python3", "exec python3 children.py"),
    ("python3 with a pool", "python3", "exec python3 pool.py"),
    ("flock", "flock", "for n in $(seq 24); do flock lock sh work.sh; done"),
    ("lockf", "python3", "exec python3 locks.py"),
    ("sqlite3 on disk", "python3", "exec python3 database.py"),
    ("a server and its client", "python3", "exec python3 server.py"),
    ("ninja", "ninja", "exec ninja -j4 >/dev/null"),
    ("R with mclapply", "Rscript", "exec Rscript workers.R"),
    ("Erlang", "escript", "exec escript work.erl"),
    ("rsync", "rsync", "for n in $(seq 24); do sh work.sh >sum; rsync -c sum work.sh copies/; done"),
    ("Elixir", "elixir", "exec elixir work.exs"),
    ("a script of short programs", "sh", "exec sh short.sh"),
    ("lockf, held", "python3", "exec python3 held.py"),
];
/// Further programs of one process, each with its arguments. They take 5 to 40 s of CPU time, so `--short` leaves them out.
const PROGRAMS: [(&str, &str); 18] = [
    ("lua5.4", "-e 'x = 0 for i = 1, 6e8 do x = (x * 31 + i) % 65521 end'"),
    (
        "sbcl",
        "--non-interactive --eval '(let ((x 0)) (dotimes (i 1000000000) (setf x (mod (+ (* x 31) i) 65521))))'",
    ),
    ("octave-cli", "-q --eval 'x = 0; for i = 1:4e6 x = mod(x * 31 + i, 65521); end'"),
    ("Rscript", "-e 'x = 0; for (i in 1:8e7) x = (x * 31 + i) %% 65521'"),
    ("gnuplot", "-e 'x = sum [i=1:120000000] sin(i)'"),
    // Above 128 MB, POV-Ray rewrites its picture in a file all the time, and belongs at home.
    ("povray", "-D +WT1 +W1280 +H960 +A0.01 +R5 scene.pov 2>povray.log"),
    ("clang", "-O2 -c loops.c"),
    ("gzip", "-c numbers numbers"),
    ("bzip2", "-c numbers"),
    ("xz", "-T1 -3 -c numbers"),
    ("zstd", "--single-thread -16 -c numbers"),
    ("ruby", "-e 'x = 0; 1.upto(240_000_000) { |i| x = (x * 31 + i) % 65521 }'"),
    ("php", "-r 'for ($x = $i = 0; $i < 1e9; $i++) $x = ($x * 31 + $i) % 65521;'"),
    ("gawk", "'BEGIN { for (i = 0; i < 1e8; i++) x = (x * 31 + i) % 65521 }'"),
    ("guile", "-c '(do ((i 0 (+ i 1)) (x 0 (modulo (+ (* x 31) i) 65521))) ((> i 50000000)))'"),
    ("bc", "-l <pi.bc"),
    ("node", "-e 'for (let x = 0, i = 0; i < 1.3e9; i++) x = (x * 31 + i) % 65521'"),
    ("python3", "-c 'sum(i * i % 7 for i in range(200_000_000))'"),
];
/// Makes the large inputs of these programs.
const INPUTS: &str = "cd /srv; seq 12000000 | rev >numbers; echo 'scale = 4000; 4 * a(1)' >pi.bc
seq 1500 | sed 's/.*/int f&(int *a, int n) { int s = 0; while (n--) s += a[n] * n % &; return s; }/' >loops.c";
/// Steps of one turn, in a full run and with `--short`. They take some 0.3 s of CPU time, and 3 ms.
const STEPS: (usize, usize) = (200_000, 2_000);

/// Measures all jobs, one at a time.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let what =
        "jobs on a busy home with idle nodes beside it: part of their CPU time that they spend at home";
    let mut measure = Measure::new(Topic::Shares, what);
    prepare(session)?;
    let programs = if session.plan.short { &[] } else { &PROGRAMS[..] };
    if !programs.is_empty() && !session.cluster.exec(1).args(["sh", "-ec", INPUTS]).status()?.success() {
        bail!("the inputs of the programs could not be written to /srv of node 1");
    }
    let _busy = Busy::start(session)?;
    session.cluster.balance(true)?;
    let leave_out = |name: &str, reason: String| session.skip(Topic::Shares, name, reason);
    let jobs = JOBS.iter().map(|&(name, program, command)| (name, program, command.to_string()));
    let singles = programs.iter().map(|&(name, arguments)| (name, name, format!("exec {name} {arguments}")));
    for (name, program, command) in jobs.chain(singles) {
        if !has(session, program)? {
            leave_out(name, format!("there is no {program}"));
            continue;
        }
        eprintln!("moslab: shares: {name}, {} times", session.plan.repeat);
        let runs: Result<Vec<_>> = (0..session.plan.repeat).map(|_| run(session, &command)).collect();
        let runs = runs.with_context(|| format!("the job {name}"))?;
        let (cpu_ms, runs): (Vec<f64>, Vec<f64>) = runs.into_iter().flatten().unzip();
        if runs.is_empty() {
            leave_out(name, "it ended before it was seen at work".into());
            continue;
        }
        // All jobs take over ten minutes, and a run that is interrupted has no report.
        eprintln!("moslab: shares: {name}: at home {runs:.2?}");
        // Each job spends its first one or two seconds at home, so the part depends on its length.
        measure.row(name).value("at_home", stats::median(&runs)).value("cpu_ms", stats::median(&cpu_ms));
        let wanted = if name == ONE_PROCESS || programs.iter().any(|(single, _)| name == *single) {
            WANTED_OF_ONE
        } else {
            WANTED
        };
        measure.want(format!("part of the CPU time at home, {name}"), stats::median(&runs), wanted);
    }
    session.cluster.balance(false)?;
    Ok(measure)
}

/// Writes the files that the jobs use.
pub fn prepare(session: &Session<'_>) -> Result<()> {
    let steps = if session.plan.short { STEPS.1 } else { STEPS.0 };
    for (name, text) in FILES {
        fs::write(session.cluster.file(name), text.replace("STEPS", &steps.to_string()))?;
    }
    Ok(())
}

/// Runs one job to its end. Returns its CPU time, ms, and the part of that at home. `None`: it has ended before anybody
/// saw it at work, as with `--short`.
///
/// The daemon's count is taken, and not the CPU use in its lists. That is an average, which a process takes along to its next
/// node, and which a placed program has only after a second.
fn run(session: &Session<'_>, command: &str) -> Result<Option<(f64, f64)>> {
    let cluster = session.cluster;
    let job = format!("share-{}", cluster.fresh_number());
    let mut start = cluster.exec(1);
    start.args(["sh", "-c", &format!("cd /srv && exec mosrun -J {job} sh -c \"$0\" > /dev/null"), command]);
    let status = start.status()?;
    ensure!(status.success(), "it ended with {status}");
    if session.plan.short {
        return Ok(None);
    }
    let logged = crate::wait::until(Duration::from_secs(10), 250, || cpu_times(&cluster.log().ok()?, &job));
    let (all, away) =
        logged.context("the daemon has not logged its CPU time; leave MIGD_LOG unset, or at info")?;
    Ok((all > 0.0).then(|| (all, 1.0 - away / all)))
}

/// The CPU time of a job that has ended, on all nodes and away, ms.
fn cpu_times(log: &str, job: &str) -> Option<(f64, f64)> {
    let (_, rest) = log.rsplit_once(&format!("a job has ended job={job:?} cpu_ms="))?;
    let (all, away) = rest.split_once('\n')?.0.split_once(" away_ms=")?;
    Some((all.parse().ok()?, away.parse().ok()?))
}
