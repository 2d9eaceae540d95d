//! Many jobs on three nodes move all the time, while one daemon after the other is restarted. The long form:
//!
//! ```sh
//! CROWD_JOBS=200 CROWD_SECONDS=600 tests/run crowd:: --no-capture
//! ```

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};
use systest::lab::{Lab, wait_until};
use systest::setting;

const NODES: [&str; 3] = ["node1", "node2", "node3"];
const DAEMON: &str = "-f '^[^ ]*migd --name'";
/// A job numbers the lines of its log until there is a file `go`, and then prints how many there are.
const JOB: &str =
    r#"$| = 1; do { print ++$n, "\n"; select undef, undef, undef, 2 } until -e "/srv/go"; print "$n\n""#;

/// The memory of a node's daemon, and the most that one of its shepherds has, KiB.
fn memory(lab: &Lab, node: &str) -> String {
    let most = |which: &str| {
        format!(
            "$(for pid in $(pgrep {which}); do grep -s RssAnon /proc/$pid/status; done | tr -dc '0-9\\n' | sort -n | tail -1)"
        )
    };
    lab.sh(node, &format!("echo daemon {} shepherd {}", most(DAEMON), most("-f '[s]hepherd ho'"))).ok()
}

#[test]
fn no_job_is_lost_to_moves_and_restarts() {
    let (jobs, seconds) = (setting("CROWD_JOBS", 12), setting("CROWD_SECONDS", 4));
    let (pause, restart_every) =
        if seconds < 60 { (Duration::from_millis(100), 1) } else { (Duration::from_secs(1), 30) };
    let lab = lab!(3, "--cpus-per-node", "0");
    let home_of = |job: u64| NODES[job as usize % NODES.len()];
    let start = |node: &str| {
        let own: Vec<String> =
            (0..jobs).filter(|&job| home_of(job) == node).map(|job| job.to_string()).collect();
        let each = format!("{{ mosrun -J j$job perl -e '{JOB}' > /srv/$job.log; echo $?; }} &");
        lab.start(node, &format!("for job in {}; do {each} done; wait", own.join(" ")))
    };
    let running = NODES.map(start);
    (0..jobs).for_each(|job| wait_until("a log", || lab.srv(home_of(job), &format!("{job}.log")).exists()));
    let (mut random, begun, mut moves, mut restarts) = (SmallRng::seed_from_u64(1), Instant::now(), 0, 0);
    while begun.elapsed().as_secs() < seconds {
        let (next, job) = (Instant::now() + pause, random.random_range(0..jobs));
        let moves_to = |node: usize| {
            let to = NODES[node % NODES.len()];
            lab.sh(home_of(job), &format!("migrate job:j{job} {to}")).stdout.contains(" -> ")
        };
        // The job may be on the first node already.
        let node = random.random_range(0..NODES.len());
        moves += u32::from(moves_to(node) || moves_to(node + 1));
        if begun.elapsed().as_secs() >= (restarts + 1) * restart_every {
            let node = NODES[restarts as usize % NODES.len()];
            print!("after {:.0?}, KiB on {node}: {}", begun.elapsed(), memory(&lab, node));
            // Every other daemon ends in order, and the others are killed.
            if restarts % 2 == 1 {
                lab.sh(node, &format!("pkill {DAEMON}; while pgrep {DAEMON}; do sleep 0.05; done")).ok();
            }
            lab.verb("restart", &["--daemon", node]).ok();
            restarts += 1;
        }
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    println!("{moves} moves, {restarts} restarts");
    assert!(moves > 0, "no job has moved");
    NODES.iter().for_each(|node| drop(lab.sh(node, "touch /srv/go").ok()));
    let statuses: String = running.into_iter().map(|node| node.end().ok()).collect();
    assert_eq!(statuses, "0\n".repeat(jobs as usize));
    for job in 0..jobs {
        let log = std::fs::read_to_string(lab.srv(home_of(job), &format!("{job}.log"))).expect("is there");
        let count = log.lines().count() - 1;
        assert_eq!(
            log,
            (1..=count).chain([count]).map(|n| format!("{n}\n")).collect::<String>(),
            "job {job}"
        );
    }
}
