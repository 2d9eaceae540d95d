//! Measures work on home's files: the same command in a shell that is away, and in one at home, in the order A-B-B-A.

use super::super::plan::Topic;
use super::super::results::{Measure, Row};
use super::super::stats::median;
use super::super::worker::Worker;
use super::{Session, balancer};
use anyhow::Result;

/// A command that is timed. It runs in `/srv`. `COUNT` stands for 10,000 and `MIB` for the plan's size, or for less with
/// `--short`.
pub struct Case {
    name: &'static str,
    command: &'static str,
    /// Whether the shell has run the command before.
    is_repeated: bool,
    /// Greatest time away ÷ time at home; `None`: the link sets the limit, or nothing is wanted.
    wanted: Option<f64>,
}

impl Case {
    /// A command that has run before.
    pub const fn again(name: &'static str, command: &'static str, wanted: f64) -> Case {
        Case { name, command, is_repeated: true, wanted: Some(wanted) }
    }

    const fn first(name: &'static str, command: &'static str, wanted: Option<f64>) -> Case {
        Case { name, command, is_repeated: false, wanted }
    }
}

/// Hosts keep no copy of a file that only its owner may read, so each first read of `large` crosses the link.
const PREPARE: &str = "head -c MIBM /dev/urandom >large && chmod 600 large && tar cf tree.tar --exclude .git tree && head -n 100 program.c >small.c \
    && mkdir flat && seq $((COUNT * 20)) | split -a 3 -l 100 - flat/ && sync -f .";
const CASES: [Case; 27] = [
    Case::again("computing", "perl -e '$x = ($x * 31 + $_) % 65521 for 1..COUNT * 1000'", 1.01),
    Case::first("read a large file", "cat large", None),
    Case::again("read it again", "cat large", 1.05),
    Case::again(
        "read a file that the host has too",
        "yes /usr/bin/perl | head -n $((COUNT / 50)) | xargs cat",
        1.05,
    ),
    Case::first("write a large file", "dd if=/dev/zero of=out bs=1M count=MIB status=none", None),
    Case::again(
        "stat, open and read small files",
        "perl -e 'for (1..COUNT) { $f = q(tree/0/files/) . $_ % 20 . q(.txt); stat $f; open F, $f or die; sysread F, $_, 9999 }'",
        2.0,
    ),
    Case::first("unpack and remove a tree", "mkdir out && tar xf tree.tar -C out && rm -r out", Some(1.5)),
    Case::first("git status", "git -C tree status", Some(3.0)),
    Case::again("git status again", "git -C tree status", 1.3),
    Case::first("find", "find tree/* -size +100k", Some(3.0)),
    Case::again("find again", "find tree/* -size +100k", 1.3),
    Case::first("grep -r", "! grep -r nothing tree/*", Some(3.0)),
    Case::again("grep -r again", "! grep -r nothing tree/*", 1.3),
    Case::again("cc -O2", "cc -O2 -c small.c -o out", 1.1),
    Case::again(
        "sqlite3 transactions",
        "seq -f 'insert into t values (%g);' $((COUNT / 50)) | sqlite3 -cmd 'create table t (n)' out",
        1.5,
    ),
    Case::first(
        "sqlite3 queries",
        "yes 'select * from t;' | head -n $((COUNT / 5)) | sqlite3 -cmd 'create table t (n)' out",
        None,
    ),
    Case::again("a log, line by line", "perl -e 'open F, q(>>out); syswrite F, qq($_\\n) for 1..COUNT'", 1.5),
    Case::again(
        "a log, ten times as long",
        "perl -e 'open F, q(>>out); syswrite F, qq($_\\n) for 1..COUNT * 10'",
        1.5,
    ),
    Case::again("a log without O_APPEND", "perl -e 'syswrite STDOUT, qq($_\\n) for 1..COUNT * 10' >out", 1.5),
    Case::first(
        "a log, opened for each line",
        "for ((n = 0; n < COUNT / 5; n++)); do echo line $n >>out; done",
        None,
    ),
    Case::first("cp -r and rm -r", "cp -r flat out && rm -r out", None),
    Case::first(
        "new files of python3",
        "mkdir out && python3 -c 'for n in range(COUNT // 5): open(f\"out/{n}\", \"w\").write(n * \"x\")' && rm -r out",
        None,
    ),
    Case::first("cd and back", "for ((n = 0; n < COUNT / 10; n++)); do cd tree; cd ..; done", None),
    Case::first("cat of a pattern", "cat flat/*", None),
    Case::first("sed -i of a pattern", "sed -i y/12/21/ flat/*", None),
    Case::first("start of python3", "python3 -c 'import ssl, asyncio'", Some(1.3)),
    Case::again("start of python3 again", "python3 -c 'import ssl, asyncio'", 1.3),
];

/// Measures all commands.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(Topic::Files, "work on home's files: time away ÷ time at home");
    balancer::prepare(session)?;
    Worker::shell(session.cluster, 1)?.time(&filled(session, PREPARE))?;
    for case in &CASES {
        match ["git", "cc", "sqlite3"].into_iter().find(|program| case.name.starts_with(program)) {
            Some(program) if !balancer::has(session, program)? => {
                session.skip(Topic::Files, case.name, format!("there is no {program}"))
            }
            _ => compare(session, case, &mut measure)?,
        }
    }
    Ok(measure)
}

fn filled(session: &Session<'_>, command: &str) -> String {
    let count = if session.plan.short { "200" } else { "10000" };
    command.replace("COUNT", count).replace("MIB", &session.plan.size_mib.to_string())
}

/// Times a command in new shells at home and away, and adds its row and its goal.
pub fn compare(session: &Session<'_>, case: &Case, measure: &mut Measure) -> Result<()> {
    eprintln!("moslab: {}: {}, {} times", measure.name.word(), case.name, session.plan.repeat);
    let command = filled(session, case.command);
    let mut times = [Vec::new(), Vec::new()];
    for turn in 0..session.plan.repeat as usize {
        for side in [turn % 2, 1 - turn % 2] {
            let mut shell = Worker::shell(session.cluster, side + 1)?;
            if case.is_repeated {
                shell.time(&format!("rm -f out; {command}"))?;
            }
            times[side].push(shell.time("rm -f out").and_then(|_| shell.time(&command))?);
            shell.time("rm -f out")?;
        }
    }
    let [home, away] = times;
    let ratios: Vec<f64> = away.iter().zip(&home).map(|(away, home)| away / home).collect();
    let mut row = Row::new(case.name);
    row.value("home_ms", median(&home)).value("away_ms", median(&away)).ratios("away_to_home", &ratios);
    match case.wanted {
        Some(wanted) => _ = measure.want(format!("away ÷ home, {}", case.name), median(&ratios), wanted),
        None if !case.name.ends_with("a large file") => {}
        None => {
            _ = row
                .value("mbit_per_s", median(&away).map(|ms| (session.plan.size_mib << 23) as f64 / ms / 1e3))
        }
    }
    measure.rows.push(row);
    Ok(())
}
