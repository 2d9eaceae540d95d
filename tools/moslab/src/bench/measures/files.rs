//! Measures work on home's files: the same command in a shell that is away, and in one at home, in the order A-B-B-A.

use super::{Session, balancer};
use crate::bench::plan::Topic;
use crate::bench::results::{Measure, Row};
use crate::bench::stats::median;
use crate::bench::worker::Worker;
use anyhow::Result;

/// A command that is timed. It runs in `/srv`. `COUNT` stands for 10,000 and `MIB` for the plan's size, or for less with
/// `--short`.
pub struct Case<'a> {
    name: &'a str,
    command: &'a str,
    /// Whether the shell has run the command before.
    is_repeated: bool,
    /// Greatest time away ÷ time at home, if anything is wanted.
    wanted: Option<f64>,
}

impl<'a> Case<'a> {
    /// A command that has run before.
    pub const fn again(name: &'a str, command: &'a str, wanted: f64) -> Self {
        Case { name, command, is_repeated: true, wanted: Some(wanted) }
    }

    const fn first(name: &'a str, command: &'a str) -> Self {
        Case { name, command, is_repeated: false, wanted: None }
    }

    const fn second(name: &'a str, command: &'a str) -> Self {
        Case { name, command, is_repeated: true, wanted: None }
    }
}

/// Hosts keep no copy of a file that only its owner may read, so each first read of `large` crosses the link.
const PREPARE: &str = "head -c MIBM /dev/urandom >large && chmod 600 large && tar cf tree.tar --exclude .git tree && head -n 100 program.c >small.c \
    && mkdir flat && seq $((COUNT * 20)) | split -a 3 -l 100 - flat/ && sync -f .";
/// The least part of the link's rate at which a large file is read and written.
const OF_THE_LINK: f64 = 0.85;

const LARGE: &[Case] = &[
    Case::first("read a large file", "cat large"),
    Case::first("write a large file", "dd if=/dev/zero of=out bs=1M count=MIB status=none"),
];
const CC: &[Case] = &[Case::again("cc -O2", "cc -O2 -c small.c -o out", 1.2)];
const PYTHON: &[Case] = &[
    Case::first("start of python3", "python3 -c 'import ssl, asyncio'"),
    Case::again("start of python3 again", "python3 -c 'import ssl, asyncio'", 1.5),
];
const WALKS: &[Case] = &[
    Case::first("git status", "git -C tree status"),
    Case::again("git status again", "git -C tree status", 3.0),
    Case::first("find", "find tree/* -size +100k"),
    Case::again("find again", "find tree/* -size +100k", 3.0),
];
const OTHERS: &[Case] = &[
    Case::second("computing", "perl -e '$x = ($x * 31 + $_) % 65521 for 1..COUNT * 1000'"),
    Case::second("read a large file again", "cat large"),
    Case::second(
        "read a file that the host has too",
        "yes /usr/bin/perl | head -n $((COUNT / 50)) | xargs cat",
    ),
    Case::first("grep -r", "! grep -r nothing tree/*"),
    Case::second("grep -r again", "! grep -r nothing tree/*"),
    Case::first("unpack and remove a tree", "mkdir out && tar xf tree.tar -C out && rm -r out"),
    Case::first("cp -r and rm -r", "cp -r flat out && rm -r out"),
    Case::second(
        "sqlite3 transactions",
        "seq -f 'insert into t values (%g);' $((COUNT / 50)) | sqlite3 -cmd 'create table t (n)' out",
    ),
    Case::second("a log, line by line", "perl -e 'open F, q(>>out); syswrite F, qq($_\\n) for 1..COUNT'"),
];

/// Measures the commands of a topic.
pub fn measure(session: &Session<'_>, topic: Topic) -> Result<Measure> {
    let (what, cases) = match topic {
        Topic::Large => ("a large file of home's, from away", LARGE),
        Topic::Cc => ("a compile in home's files", CC),
        Topic::Python => ("the start of an interpreter of home's", PYTHON),
        Topic::Walks => ("walks through a tree of 12,000 files of home's", WALKS),
        _ => ("other work on home's files", OTHERS),
    };
    let mut measure = Measure::new(topic, what);
    balancer::prepare(session)?;
    if !session.cluster.file("flat").exists() {
        Worker::shell(session.cluster, 1)?.time(&filled(session, PREPARE))?;
    }
    for case in cases {
        match ["git", "cc", "sqlite3"].into_iter().find(|program| case.name.starts_with(program)) {
            Some(program) if !balancer::has(session, program)? => {
                session.skip(topic, case.name, format!("there is no {program}"))
            }
            _ => compare(session, case, &mut measure)?,
        }
    }
    Ok(measure)
}

pub fn filled(session: &Session<'_>, command: &str) -> String {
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
    let what = format!("time away ÷ time at home, {}", case.name);
    if measure.name == Topic::Large {
        let rate = median(&away).map(|ms| (session.plan.size_mib << 23) as f64 / ms / 1e3);
        measure.show(format!("{}, Mbit/s", case.name), rate);
        if let Some(link) = session.plan.link_mbit_per_s {
            measure.want_at_least("the same ÷ the link's rate", rate.map(|rate| rate / link), OF_THE_LINK);
        }
    } else if let Some(wanted) = case.wanted {
        measure.want(what, median(&ratios), wanted);
    } else {
        measure.show(what, median(&ratios));
    }
    measure.rows.push(row);
    Ok(())
}
