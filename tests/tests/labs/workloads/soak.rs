//! Moves real programs again and again at random moments among three nodes. Every output must be that of an undisturbed
//! run. A short form runs with all tests; for hours:
//!
//! ```sh
//! SOAK_ROUNDS=200 SOAK_SEED=7 tests/run soak:: --no-capture
//! ```
//!
//! With `SOAK_LOSSES=1` the jobs have checkpoints, and the shepherds of a host are killed now and then. With
//! `SOAK_LOSSES=2` it is those at home.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use systest::lab::{Lab, wait_until};
use systest::setting;

/// The programs, which all run at once on node 1. Each reads the files of [`inputs`], and prints one result. `JOB` stands
/// where a command does not begin with the job.
const PROGRAMS: [(&str, &str); 22] = [
    (
        "unpacker",
        "sh -ec 'cd /srv/tmp; mkdir u; tar c -C /usr/include linux | tar x -C u; rsync -a u/linux/netfilter u; \
         cp -a u/linux u/copy; \
         tar c --sort=name u/*; rm -r u' | sha256sum",
    ),
    ("managers", "python3 /srv/managers.py"),
    (
        "walker",
        "sh -c 'for i in 1 2 3; do tar c -C /usr/include linux | md5sum; grep -rc ioctl /usr/include/linux; done' | sha256sum",
    ),
    ("xz", "xz -9 -T1 -c /srv/text | sha256sum"),
    ("xz-threads", "xz -4 -T3 --block-size=1MiB -c /srv/text | sha256sum"),
    ("gzip", "gzip -9 -c /srv/text | sha256sum"),
    ("sort", "sort -S 4M --parallel=2 -T /srv/tmp /srv/text /srv/text /srv/text | sha256sum"),
    (
        "perl",
        "perl -ne '$n{$_}++ for /(\\w+)/g; END { print \"$_ $n{$_}\\n\" for sort keys %n }' /srv/text | sha256sum",
    ),
    (
        "awk",
        "awk '{ for (i = 1; i <= NF; i++) n[$i]++; if (NR % 1000 == 0) print NR, length(n) }' /srv/text | sha256sum",
    ),
    (
        "python",
        "python3 -c \"import hashlib; d = {i: str(i * i) for i in range(400000)}; \
         h = hashlib.sha256(); [h.update(d[i].encode()) for i in range(400000)]; print(h.hexdigest())\"",
    ),
    ("shell", "sh -c 'i=0; while [ $i -lt 150 ]; do i=$((i + 1)); expr $i \\* $i; done' | sha256sum"),
    ("make", "sh -c 'make -s -C /srv/make clean; exec make -s -C /srv/make -j8' | sha256sum"),
    (
        "pipeline",
        "sh -c 'for i in 1 2 3 4; do seq 60000 | tr 0-9 a-j | sort | rev | uniq | md5sum; done' | sha256sum",
    ),
    ("commits", "bash /srv/commits.sh | sha256sum"),
    ("attributes", "bash /srv/attributes.sh"),
    ("edits", "bash /srv/edits.sh"),
    ("spawn", "python3 /srv/spawn.py | sha256sum"),
    ("files", "python3 /srv/files.py /srv/changed 1500 | sha256sum"),
    ("locks", "python3 /srv/locks.py /srv/counters 600"),
    ("chain", "python3 /srv/chain.py 4 soak | sha256sum"),
    ("web", "sh -c 'cd /srv/web && exec python3 /srv/web.py' | sha256sum"),
    ("terminal", "script -qec 'JOB bash /srv/jobcontrol.sh /srv/tmp/work' /dev/null < /dev/null"),
];

/// The programs of the short form. The tests of real programs move the other ones, or their like.
const SHORT: &str = "make,pipeline,terminal,web,files,unpacker,commits,edits,locks,xz-threads";
/// Moves in one round, after which a job counts as hung. A round has some dozens.
const HUNG_AFTER: u32 = 1500;
/// The soak goes on until it has made so many moves. On a quick machine, a round ends after a few.
const LEAST_MOVES: u32 = 10;
/// The soak fails if it has too few moves after so many further rounds.
const SPARE_ROUNDS: u64 = 20;
const NODES: [&str; 3] = ["node1", "node2", "node3"];
/// Prints what the daemon holds, to be compared between a short run and a long one.
const DAEMON: &str = "cd /proc/$(pgrep -ox migd); echo $(ls fd | wc -l) descriptors, $(grep RssAnon status)";

fn is_long() -> bool {
    setting("SOAK_ROUNDS", 1) > 1 || setting("SOAK_MINUTES", 0) > 0
}

fn inputs(lab: &Lab, random: &mut SmallRng) {
    let mut text = String::new();
    while text.len() < if is_long() { 6 << 20 } else { 2 << 20 } {
        let words: Vec<String> = (0..random.random_range(3..12))
            .map(|_| format!("w{:x}", random.random_range(0..50_000u32)))
            .collect();
        text.push_str(&words.join(" "));
        text.push('\n');
    }
    lab.put("text", text);
    for folder in ["tmp", "make", "web"] {
        std::fs::create_dir_all(lab.srv("node1", folder)).expect("made");
    }
    for (name, text) in [
        ("make/Makefile", include_str!("../../../programs/workloads/soak/eight.mk")),
        ("commits.sh", include_str!("../../../programs/workloads/soak/commits.sh")),
        ("attributes.sh", include_str!("../../../programs/workloads/soak/attributes.sh")),
        ("edits.sh", include_str!("../../../programs/workloads/soak/edits.sh")),
        ("spawn.py", include_str!("../../../programs/workloads/soak/spawn.py")),
        ("files.py", include_str!("../../../programs/files.py")),
        ("chain.py", include_str!("../../../programs/workloads/soak/chain.py")),
        ("managers.py", include_str!("../../../programs/workloads/soak/managers.py")),
        ("locks.py", include_str!("../../../programs/workloads/soak/locks.py")),
        ("web.py", include_str!("../../../programs/works/web.py")),
        ("jobcontrol.sh", include_str!("../../../programs/workloads/soak/jobcontrol.sh")),
    ] {
        lab.put(name, text);
    }
}

/// The command without mosrun. It fails with its program: one that fails at home and away alike would show nothing.
fn unmoved(command: &str) -> String {
    match command.strip_suffix(" | sha256sum") {
        Some(program) => format!("{{ {program} || kill $$; }} | sha256sum"),
        None => command.replace("JOB ", ""),
    }
}

/// The command with mosrun for its program, but not for the rest of its pipeline.
fn as_job(name: &str, command: &str) -> String {
    let checkpoints = if setting("SOAK_LOSSES", 0) > 0 { " -A 500ms -N 1 -C /srv/checkpoints" } else { "" };
    let job = format!("mosrun -J {name}{checkpoints}");
    if command.contains("JOB ") { command.replace("JOB", &job) } else { format!("{job} {command}") }
}

/// The processes and mounts of a node. Its fork server starts with the first move, and stays.
fn traces(lab: &Lab, node: &str) -> String {
    lab.sh(node, "ps -eo args >/tmp/all; grep -v fork-server /tmp/all; cut -d' ' -f2 /proc/mounts").ok()
}

/// The reason in a refusal, without numbers and the name of the job.
fn why(stderr: &str) -> String {
    let line = stderr.lines().find(|line| line.trim_start().starts_with("why:")).unwrap_or(stderr);
    line.chars().filter(|letter| !letter.is_ascii_digit()).collect()
}

#[test]
fn programs_that_never_rest_stay_what_they_are() {
    let (rounds, seed) = (setting("SOAK_ROUNDS", 1), setting("SOAK_SEED", 1));
    let mut random = SmallRng::seed_from_u64(seed);
    let lab = lab!(3, "--cpus-per-node", "0");
    inputs(&lab, &mut random);
    // `SOAK_ONLY=make,web` gives these programs all the moves.
    let only = std::env::var("SOAK_ONLY").ok().or((!is_long()).then(|| SHORT.into()));
    let is_wanted = |name: &str| only.as_ref().is_none_or(|only| only.split(',').any(|one| one == name));
    let programs: Vec<_> = PROGRAMS.into_iter().filter(|(name, _)| is_wanted(name)).collect();
    let expected: Vec<String> =
        programs.iter().map(|(_, command)| lab.sh("node1", &unmoved(command)).ok()).collect();
    let before = NODES.map(|node| traces(&lab, node));
    let end = Instant::now() + Duration::from_secs(60 * setting("SOAK_MINUTES", 0));
    let mut all_moves = 0;
    for round in 0.. {
        if round >= rounds && Instant::now() >= end {
            if all_moves >= LEAST_MOVES {
                break;
            }
            assert!(round < rounds + SPARE_ROUNDS, "only {all_moves} moves in {round} rounds");
        }
        let mut running: Vec<_> = programs
            .iter()
            .map(|(name, command)| (*name, lab.start("node1", &as_job(name, command))))
            .collect();
        let (mut moves, mut refused) = (0u32, BTreeMap::<String, u32>::new());
        while running.iter_mut().any(|(_, job)| job.runs()) {
            if moves > HUNG_AFTER {
                panic!("a job hangs, seed {seed}, round {round}:\n{}", lab.sh("node1", "mosps; ps -ef").ok());
            }
            // The jobs that have ended give the others a rest.
            std::thread::sleep(Duration::from_millis(random.random_range(0..150)));
            let which = random.random_range(0..running.len());
            let (name, job) = &mut running[which];
            if !job.runs() {
                continue;
            }
            let to = ["node1", "node2", "node3", "home"][random.random_range(0..4)];
            if setting("SOAK_LOSSES", 0) == 1 && random.random_range(0..3) == 0 {
                lab.sh(NODES[random.random_range(1..3)], "pkill -9 -f '[s]hepherd host'");
            }
            if setting("SOAK_LOSSES", 0) == 2 && random.random_range(0..12) == 0 {
                // A job that has just left has no checkpoint on the disk yet.
                lab.sh("node1", "sleep 2; pkill -9 -f '[s]hepherd home'");
            }
            // The job may have ended, or may be there already.
            let moved = lab.sh("node1", &format!("migrate job:{name} {to}"));
            match moved.status {
                0 => moves += 1,
                _ => *refused.entry(why(&moved.stderr)).or_default() += 1,
            }
        }
        eprintln!("round {round}: {moves} moves; not possible: {refused:#?}");
        for ((name, job), expected) in running.into_iter().zip(&expected) {
            let ran = job.end();
            assert_eq!(&ran.clone().ok(), expected, "{name}, seed {seed}, round {round}: {}", ran.stderr);
        }
        all_moves += moves;
    }

    let restarts = lab.sh("node1", "mosctl history").ok().matches("restarted").count();
    eprintln!("{all_moves} moves and {restarts} restarts in all");
    for (node, before) in NODES.into_iter().zip(before) {
        wait_until(&format!("{node} to have only:\n{before}"), || traces(&lab, node) == before);
        eprint!("{node}: {}", lab.sh(node, DAEMON).ok());
    }
}
