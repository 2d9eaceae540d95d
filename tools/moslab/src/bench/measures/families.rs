//! Measures what jobs of several processes pay away: for starting a program, for a pipe to home, and in a freeze.

use super::Session;
use super::files::{Case, compare};
use crate::bench::plan::Topic;
use crate::bench::results::Measure;
use crate::bench::stats::median;
use crate::bench::worker::Worker;
use anyhow::{Context, Result, ensure};
use api::MigrationInfo;
use std::time::Instant;

const FAMILY: &str = include_str!("../programs/family.py");
const STARTS: Case =
    Case::again("fork, exec and wait of true", "for ((n = 0; n < COUNT / 20; n++)); do /bin/true; done", 2.0);
/// Runs the job `$0` on a home that claims to be slow. It runs the program `$2` for `$1` times.
const PLACED: &str = r#"export home=$(readlink /proc/self/ns/pid)
export program=$2
speed=$(mosctl status --json | grep -o '"speed": *[0-9]*' | head -n 1 | tr -dc 0-9)
trap 'mosctl setspeed $speed' EXIT
mosctl setspeed 100 && mosrun --spread -J $0 sh -ec 'for n in $(seq $0); do perl -e "$program"; done' $1"#;
/// Sends one byte to and fro between two nodes. The client prints the mean time, µs.
const ROUND_TRIP: &str = "import socket, sys, time
at = sys.argv[2], 7799
if sys.argv[1] == 'server':
    server = socket.create_server(at); server.settimeout(20); print(flush=True); one = server.accept()[0]
    while one.recv(1): one.send(b'x')
else:
    one = socket.create_connection(at); begun = time.time()
    for _ in range(1000): one.send(b'x'); one.recv(1)
    print((time.time() - begun) * 1e3)";

/// Makes all measures.
pub fn measure(session: &Session<'_>) -> Result<Measure> {
    let mut measure = Measure::new(Topic::Families, "jobs of several processes, and with mapped files");
    compare(session, &STARTS, &mut measure)?;
    place(session, &mut measure)?;
    ping_pong(session, &mut measure)?;
    let family = visits(session, 8, "a family of 8, half of its memory shared", &mut measure)?;
    measure.want("freeze of the family on its way out, ms", family.freezes_ms[0], 50.0);
    let mapped = visits(session, 1, "a process with a file mapped shared", &mut measure)?;
    measure.want("freeze with a mapped file on the way home, ms", mapped.freezes_ms[1], 15.0);
    measure.want("second visit ÷ first, with a mapped file", mapped.second_to_first, 0.15);
    started_away(session, &mut measure)?;
    pool(session, &mut measure)?;
    Ok(measure)
}

/// Moves workers whose memory is their parent's and a memfd.
fn pool(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let size = session.plan.size_mib.to_string();
    let [mut grown, mut frozen, mut took]: [Vec<f64>; 3] = Default::default();
    for _ in 0..session.plan.repeat {
        let mut job =
            Worker::start(session.cluster, &["python3", "-c", include_str!("../programs/pool.py"), &size])?;
        let before: f64 = job.ask("")?.parse()?;
        let moved = job.move_to(2)?;
        grown.push(job.ask("")?.parse::<f64>()? / before);
        frozen.extend(moved.report.get("freeze_ms"));
        took.push(moved.ms);
    }
    measure
        .row("a pool of 5 with a memfd, out")
        .value("move_ms", median(&took))
        .value("freeze_ms", median(&frozen))
        .value("memory_to_before", median(&grown));
    Ok(())
}

/// Brings a script home with a large program that it has started away.
fn started_away(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    const SCRIPT: &str = r#"echo; read go; python3 -c "$0" 1 $1; exit"#;
    let (size, mut frozen, mut took) = (session.plan.size_mib.to_string(), Vec::new(), Vec::new());
    for _ in 0..session.plan.repeat {
        let mut job = Worker::start(session.cluster, &["sh", "-c", SCRIPT, FAMILY, &size])?;
        job.move_to(2)?;
        job.ask("")?;
        let moved = job.move_to(1)?;
        frozen.extend(moved.report.get("freeze_ms"));
        took.push(moved.ms);
    }
    measure
        .row("a script with a program that it has started away, home")
        .value("move_ms", median(&took))
        .value("freeze_ms", median(&frozen));
    Ok(())
}

/// Times small programs of a job that is spread, one after the other. Only the first needs a new sandbox.
///
/// A program begins at home, and runs there for most of its move. Its own clock tells what it loses meanwhile.
fn place(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    let (cluster, count) = (session.cluster, (1 + 3 * session.plan.repeat).to_string());
    let job = format!("placed-{}", cluster.fresh_number());
    let ended = cluster
        .exec(1)
        .args(["sh", "-c", PLACED, &job, &count, include_str!("../programs/placed.pl")])
        .output()?;
    ensure!(ended.status.success(), "programs were not placed: {}", String::from_utf8_lossy(&ended.stderr));
    let said = String::from_utf8(ended.stdout)?;
    let lost = |column| {
        let figure = |line: &str| line.strip_prefix("lost ")?.split(' ').nth(column)?.parse::<f64>().ok();
        median(said.lines().filter_map(figure).skip(1))
    };
    let mut moves = cluster.history_of(&job)?;
    moves.sort_by_key(|one| one.id);
    let of_later = |time: fn(&MigrationInfo) -> f64| median(moves.iter().skip(1).map(time));
    measure
        .row("programs placed by --spread")
        .value("first_ms", moves.first().map(|one| one.total_ms))
        .value("move_ms", of_later(|one| one.total_ms))
        .value("freeze_ms", of_later(|one| one.freeze_ms))
        .value("lost_ms", lost(0))
        .value("lost_in_move_ms", lost(1));
    measure.want(
        "move of a program that --spread places after an earlier one, ms",
        of_later(|one| one.total_ms),
        15.0,
    );
    measure.want("time that it loses around that move by its own clock, ms", lost(1), 15.0);
    Ok(())
}

fn ping_pong(session: &Session<'_>, measure: &mut Measure) -> Result<()> {
    const TURNS: u32 = 1000;
    let (cluster, mut moves, mut pipe, mut link) = (session.cluster, Vec::new(), Vec::new(), Vec::new());
    let address = cluster.address(1).to_string();
    for _ in 0..session.plan.repeat {
        let mut echo = Worker::start(cluster, &["sh", "-c", "echo; exec cat"])?;
        echo.ask("")?;
        moves.push(echo.move_to(2)?.ms);
        let begun = Instant::now();
        (0..TURNS).try_for_each(|_| echo.ask("").map(drop))?;
        pipe.push((begun.elapsed() / TURNS).as_secs_f64() * 1e6);
        let _server = Worker::start(cluster, &["python3", "-c", ROUND_TRIP, "server", &address])?;
        let said = cluster.exec(2).args(["python3", "-c", ROUND_TRIP, "client", &address]).output()?.stdout;
        link.push(
            String::from_utf8(said)?.trim().parse::<f64>().context("the link's round trip is unknown")?,
        );
    }
    measure
        .row("cat, with pipes to home")
        .value("move_ms", median(&moves))
        .value("ping_pong_us", median(&pipe))
        .value("round_trip_us", median(&link));
    let beyond = median(&pipe).zip(median(&link)).map(|(pipe, link)| pipe - 2.0 * link);
    measure.want("one byte to and fro through pipes, beyond two round trips, µs", beyond, 40.0);
    Ok(())
}

/// Medians of a job that goes out, home, and out again.
struct Visits {
    /// The mover's count, for the way out and the way home.
    freezes_ms: [Option<f64>; 2],
    second_to_first: Option<f64>,
}

fn visits(session: &Session<'_>, processes: u32, name: &str, measure: &mut Measure) -> Result<Visits> {
    eprintln!("moslab: families: {name}, {} times", session.plan.repeat);
    let (processes, size) = (processes.to_string(), session.plan.size_mib.to_string());
    let [mut felt, mut frozen, mut took]: [[Vec<f64>; 3]; 3] = Default::default();
    for _ in 0..session.plan.repeat {
        let mut job = Worker::start(session.cluster, &["python3", "-c", FAMILY, &processes, &size])?;
        for (way, node) in [2, 1, 2].into_iter().enumerate() {
            job.ask("")?;
            let moved = job.move_to(node)?;
            felt[way].push(job.ask("")?.parse()?);
            frozen[way].extend(moved.report.get("freeze_ms"));
            took[way].push(moved.ms);
        }
    }
    for (way, word) in ["out", "home", "out again"].into_iter().enumerate() {
        measure
            .row(format!("{name}, {word}"))
            .value("move_ms", median(&took[way]))
            .value("freeze_ms", median(&frozen[way]))
            .value("longest_gap_ms", median(&felt[way]));
    }
    let ratios: Vec<f64> = took[2].iter().zip(&took[0]).map(|(second, first)| second / first).collect();
    Ok(Visits { freezes_ms: [median(&frozen[0]), median(&frozen[1])], second_to_first: median(&ratios) })
}
