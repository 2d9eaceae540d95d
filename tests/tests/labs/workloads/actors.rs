//! Tests families that make calls of many kinds at random (`actors.py` and its like). Each result must be that of a run that is never moved.

use crate::steps::as_user;
use systest::setting;

const STEPS: u64 = 800;
const ALL_WAYS: &str = "node2 node3 node2 node3 node1";

/// Runs the family at home, and then under moves of all manners. It prints the first lines that differ.
const COMPARE: &str = r#"cd /srv/jobs; mkdir -m 777 home$seed away$seed
run() { (cd $1$seed && setsid -w $as_user $2 /usr/bin/python3 -S ../actors.py $seed $steps >../$1.out 2>&1); }
run home
run away 'timeout 120 mosrun -J actors --on node2' & job=$!
while kill -0 $job 2>/dev/null; do
    migrate $(shuf -n1 -e -- '' '' --stop --post-copy) job:actors node$(shuf -n1 -i1-3) >/dev/null 2>&1 && echo moved >&2
done
diff home.out away.out | head -4"#;

#[test]
fn random_calls_of_a_family_have_the_results_that_they_have_at_home() {
    let (first, runs) = (setting("ACTORS_SEED", 1), setting("ACTORS_RUNS", 2));
    let lab = still_lab!(3);
    lab.put("jobs/actors.py", include_str!("../../../programs/workloads/actors/actors.py"));
    let mut moves = 0;
    for seed in first..first + runs {
        let as_user = if seed % 2 == 0 { as_user(&lab) } else { String::new() };
        let ran = lab.sh("node1", &format!("seed={seed} steps={STEPS} as_user=\"{as_user}\"; {COMPARE}"));
        moves += ran.stderr.matches("moved").count();
        assert_eq!(ran.ok(), "", "seed {seed}");
        let said = lab.read("jobs/away.out");
        assert!(
            said.lines().count() as u64 > STEPS / 2 && !said.contains("Traceback"),
            "seed {seed}: {said}"
        );
    }
    assert!(moves > 0, "the family was never moved");
}

/// Runs a program with a seed and a length, first by itself and then as a job that moves its workers to these nodes.
fn compare_apart(program: &str, length: u64, nodes: &str) {
    let (first, runs) = (setting("ACTORS_SEED", 1), setting("ACTORS_RUNS", 1));
    let lab = still_lab!(3);
    lab.put("jobs/job.py", program);
    for seed in first..first + runs {
        let user = if seed % 2 == 1 { lab.user() } else { "root".into() };
        let run = |how: &str, nodes: &str| {
            let command = format!("{how} /usr/bin/python3 -S ../job.py {seed} {length} {nodes}");
            lab.sh_as(&user, "node1", &format!("cd $(mktemp -d -p /srv/jobs) && {command}"))
        };
        let (at_home, apart) = (run("", "").ok(), run("mosrun", nodes));
        assert!(apart.stderr.contains("node1 -> "), "no worker has left: {}", apart.stderr);
        let apart = apart.ok();
        assert_eq!(at_home.lines().zip(apart.lines()).find(|(one, other)| one != other), None, "seed {seed}");
        assert!(apart.len() == at_home.len() && apart.lines().count() as u64 >= length - 1, "seed {seed}");
    }
}

#[test]
fn workers_on_several_nodes_have_the_results_that_they_have_at_home() {
    compare_apart(include_str!("../../../programs/workloads/actors/apart.py"), STEPS, ALL_WAYS);
}

#[test]
fn workers_that_treat_many_files_alike_have_the_results_that_they_have_at_home() {
    compare_apart(include_str!("../../../programs/workloads/actors/habits.py"), 120, ALL_WAYS);
}

#[test]
fn a_guest_that_has_heard_of_a_change_finds_it() {
    compare_apart(include_str!("../../../programs/workloads/actors/news.py"), 300, "node2");
}
