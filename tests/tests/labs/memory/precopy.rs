//! Tests live moves: victims that change and check their memory all the time go round three nodes.
//!
//! | variable | effect |
//! |---|---|
//! | `LIVE_MOVES=200` | moves of each victim (default 3) |
//! | `LIVE_CASES=writer,forks` | only these victims |
//! | `LIVE_SEED=7` | the same moments again |
//! | `LIVE_WAY=--stop` | every move with this option |
//! | `LIVE_NODES=2` | moves between home and one other node, which retains the memory |
//!
//! Some moves use post-copy: on the way out, the victim runs on the other node while its memory still comes.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::fs;
use std::time::Duration;
use systest::build::binaries;
use systest::lab::{Lab, Running, report};
use systest::setting;
use systest::skip;

/// The victims, by what they do all the time (`checkpoint/examples/victim/busy.rs`).
const CASES: [&str; 14] = [
    "writer", "threads", "mapper", "replace", "mremap", "brk", "advise", "forks", "files", "stack", "sleeps",
    "protect", "exec", "shared",
];

/// Options of the moves.
const WAYS: [&str; 6] = ["--live", "--post-copy", "--live", "--post-copy", "--no-post-copy", "--throttle"];

/// A lab without a balancer, with the victims' program in node 1.
fn lab() -> Lab {
    let lab = Lab::still(3, &[]);
    fs::copy(binaries().join("examples/victim"), lab.srv("node1", "victim")).expect("copied");
    lab
}

/// Starts a victim as a job of its own, in a folder of its own.
fn start(lab: &Lab, case: &str) -> Running {
    fs::create_dir_all(lab.srv("node1", case)).expect("made");
    let running =
        lab.start("node1", &format!("exec mosrun -h -J {case} /srv/victim busy-{case} /srv/{case}"));
    lab.await_file(&format!("{case}/ready"));
    running
}

/// Moves the job. Returns the report, or the reason why the move is not possible at this moment.
fn migrate(lab: &Lab, job: &str, to: &str, way: usize) -> Result<Value, String> {
    let only = std::env::var("LIVE_WAY").ok();
    let how = only.as_deref().unwrap_or(WAYS[way]);
    let ran = lab.sh("node1", &format!("migrate --json {how} job:{job} {to}"));
    if ran.status != 0 {
        return Err(format!("{}{}", ran.stdout, ran.stderr));
    }
    Ok(report(&ran.stdout))
}

/// Whether an error is no failure of the move. The job may have come home by itself meanwhile (because it forks), may
/// be there already, or may do something that is only possible at home.
fn may_fail(why: &str) -> bool {
    // Some of these errors are about a child that ends during the look at it.
    const KNOWN: [&str; 9] = [
        "already",
        "it is at home",
        "is on its way",
        "retreat",
        "has come home",
        "vfork",
        "it has ended",
        "there is no process",
        // Each program reads such a file as it starts.
        "a file of the process file system",
    ];
    KNOWN.iter().any(|known| why.contains(known))
}

#[test]
fn what_changes_all_the_time_arrives_whole() {
    require_labs!();
    let moves = setting("LIVE_MOVES", 3u64);
    let seed = setting("LIVE_SEED", rand::random());
    let only = std::env::var("LIVE_CASES").ok();
    println!("LIVE_SEED={seed}");
    let mut random = SmallRng::seed_from_u64(seed);
    let nodes = setting("LIVE_NODES", 3u64).clamp(2, 3);
    let lab = lab();
    let wanted = |case: &&str| only.as_ref().is_none_or(|only| only.split(',').any(|name| name == *case));
    for case in CASES.into_iter().filter(wanted) {
        let mut running = start(&lab, case);
        let (mut moved, mut rounds, mut late, mut refused) = (0, 0, 0, Vec::new());
        let mut at = 0;
        for _ in 0..moves * 3 {
            if moved == moves {
                break;
            }
            std::thread::sleep(Duration::from_millis(random.random_range(0..150)));
            at = (at + 1 + random.random_range(0..nodes - 1)) % nodes;
            let to = ["home", "node2", "node3"][at as usize];
            match migrate(&lab, case, to, random.random_range(0..WAYS.len())) {
                Ok(report) => {
                    moved += 1;
                    late += report["post_copy"]["pages"].as_u64().unwrap_or(0);
                    rounds += report["rounds"].as_u64().expect("rounds");
                }
                Err(why) => {
                    assert!(running.runs(), "{case} has ended after {moved} moves: {why}{:?}", running.end());
                    // An error about a victim that forks concerns a child that is gone by then. Only the victim must go
                    // on.
                    assert!(case == "forks" || may_fail(&why), "{case}: {why}");
                    refused.push(why);
                }
            }
        }
        lab.put(&format!("{case}/go"), b"");
        let ran = running.end();
        assert_eq!(ran.status, 0, "{case} after {moved} moves: {}{}", ran.stdout, ran.stderr);
        println!(
            "{case}: {moved} moves, {rounds} rounds, {late} pages came late, {} not possible",
            refused.len()
        );
        assert!(moved * 3 >= moves, "{case}: only {moved} of {moves} moves: {refused:#?}");
        let ahead = !std::env::var("LIVE_WAY").is_ok_and(|way| way == "--stop");
        // On a busy machine, these victims may be in the middle of a fork or exec each time. Then they are copied while
        // they stand still.
        let never_rests = ["exec", "forks"].contains(&case);
        assert!(!ahead || rounds > moved || never_rests, "{case}: nothing was sent ahead in {moved} moves");
    }
}

#[test]
fn mappings_of_all_kinds_that_change_at_random_arrive_whole() {
    require_labs!();
    let lab = lab();
    lab.put("mappings.c", include_str!("../../../programs/memory/precopy/mappings.c"));
    lab.sh("node1", "cd /srv && cc -o mappings mappings.c").ok();
    let mut random = SmallRng::seed_from_u64(setting("LIVE_SEED", 7));
    for steps_of_children in [0, 200] {
        let job = format!("m{steps_of_children}");
        let running = lab.start_job(
            &job,
            &format!("cd /srv; rm -f end; exec mosrun -J {job} ./mappings {steps_of_children}"),
        );
        let nodes = ["node2", "home", "node2", "node3", "home"].into_iter().cycle();
        let moves = 2 * setting("LIVE_MOVES", 3u64) as usize;
        let refused: Vec<String> = nodes
            .take(moves)
            .filter_map(|to| migrate(&lab, &job, to, random.random_range(0..WAYS.len())).err())
            .collect();
        lab.put("end", b"");
        running.end().ok();
        // A child may end during the look at it.
        assert!(refused.len() <= moves / 4, "{refused:#?}");
    }
}

/// A program that asks for huge pages, writes all over them until it is told to stop, and then checks them.
const HUGE: &str = include_str!("../../../programs/memory/precopy/huge.py");

#[test]
fn huge_pages_stay_huge() {
    require_labs!();
    let lab = lab();
    lab.put("huge.py", HUGE);
    let huge_mib = |node: &str| {
        let sum = "awk '/^AnonHugePages/ { sum += $2 } END { print int(sum / 1024) }' /proc/[0-9]*/smaps";
        lab.sh(node, &format!("{sum} 2>/dev/null")).stdout.trim().parse::<u64>().expect("a number")
    };
    let running = lab.start("node1", "exec mosrun -h -J huge python3 /srv/huge.py");
    lab.await_file("ready");
    let at_home = huge_mib("node1");
    lab.migrate("huge", "node2");
    let away = huge_mib("node2");
    // If the kernel gives no huge pages, there are none to preserve.
    if at_home < 32 {
        skip("this kernel gives no transparent huge pages");
    } else {
        assert!(away >= at_home / 2, "{at_home} MiB were in huge pages at home, {away} are at node2");
    }
    for to in ["node3", "home", "--post-copy node2", "home", "--stop node3", "node2"] {
        lab.sh("node1", &format!("migrate job:huge {to}")).ok();
    }
    lab.put("go", b"");
    assert_eq!(running.end().ok(), "0 wrong\n");
}
